//! A *cursor* is the position up to which a consumer has read the journal. Cursors determine which journal rows can be
//! removed.
//!
//! A cursor prevents the removal of journal rows only while its bucket has newer rows. So a consumer need not move the
//! cursors of quiet buckets. The first message of a bucket creates its dispatch cursor, so nothing is removed before
//! the first dispatcher starts.
//!
//! From time to time a summary of the journal is stored, so that a start reads only the rows after it.

use std::collections::BTreeMap;

use super::changes::ChangeRow;
use super::command::CursorChange;
use wk_store::keys::{self, SysKind};
use wk_store::{Cf, DataDb, Direction, GroupId, StoreError};

use super::rows::{CursorRow, CursorsRow, JournalSummaryRow, decode_journal};
use crate::limits::{CURSORS_PER_GROUP_MAX, JOURNAL_SUMMARY_STEP, JOURNAL_TRUNCATE_STEP};

/// Consumer that distributes messages. It has one cursor for each bucket.
pub const DISPATCH_CONSUMER: &str = "dispatch";
/// Consumer in the api that announces expired messages. It reads only the rows about changes.
const EXPIRY_CONSUMER: &str = "expiry-notices";
/// Bucket number of a cursor for the whole group.
pub const WHOLE_GROUP: u16 = 0xffff;

/// Cursors of one group, with the newest journal row of each bucket.
#[derive(Debug, Default)]
pub struct Cursors {
    /// Consumer → bucket → position.
    positions: BTreeMap<Box<str>, BTreeMap<u16, u64>>,
    /// Journal rows up to this index were removed.
    truncated_upto: u64,
    /// Newest journal row of each bucket. Rows that were removed may be missing.
    newest_by_bucket: BTreeMap<u16, u64>,
    /// Newest journal row.
    newest_index: u64,
    /// Journal index up to which `newest_by_bucket` was saved.
    summary_upto: u64,
    /// Whether something has changed since the cursors were last saved.
    dirty: bool,
}

impl Cursors {
    /// Reads the cursors of a group. From the journal, it reads only the rows after the saved summary.
    pub fn load(db: &DataDb, group: GroupId) -> Result<Self, StoreError> {
        let read_sys_row = |kind| db.get(Cf::Sys, keys::sys(kind, group));
        let mut cursors = Self::from_row(
            read_sys_row(SysKind::Cursors)?.map_or(Ok(CursorsRow::default()), |value| CursorsRow::decode(&value))?,
        );
        let summary = read_sys_row(SysKind::JournalHeads)?
            .map_or(Ok(JournalSummaryRow::default()), |value| JournalSummaryRow::decode(&value))?;
        cursors.summary_upto = summary.upto;
        for (bucket, index) in summary.newest {
            cursors.record_row(bucket, index);
        }
        let from = keys::jrnl(group, cursors.truncated_upto.max(summary.upto) + 1);
        let mut result = Ok(());
        db.scan(Cf::Jrnl, &from, &keys::jrnl(group, u64::MAX), Direction::Forward, |key, value| {
            result = cursors.replay_row(key, value);
            result.is_ok()
        })?;
        result.map(|()| cursors)
    }

    /// Reads one stored journal row.
    fn replay_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let (_, index) = keys::jrnl_decode(key).ok_or(StoreError::Malformed { what: "journal key" })?;
        if ChangeRow::decode(value)?.is_some() {
            self.record_change(index);
        }
        decode_journal(value)?.iter().for_each(|item| self.record_row(item.bucket, index));
        Ok(())
    }

    /// Loads the stored cursors. The caller must still add the newest journal rows.
    fn from_row(row: CursorsRow) -> Self {
        let mut positions: BTreeMap<Box<str>, BTreeMap<u16, u64>> = BTreeMap::new();
        for cursor in row.cursors {
            positions.entry(cursor.consumer).or_default().insert(cursor.bucket, cursor.index);
        }
        Self { positions, truncated_upto: row.truncated_upto, ..Self::default() }
    }

    /// Records that the journal has a row at `index` with messages of `bucket`.
    pub fn record_row(&mut self, bucket: u16, index: u64) {
        self.newest_by_bucket.insert(bucket, index);
        self.newest_index = self.newest_index.max(index);
    }

    /// Records that the journal has a row about a change at `index`. Only cursors of the whole group keep it, because
    /// dispatchers skip such rows.
    pub fn record_change(&mut self, index: u64) {
        self.record_row(WHOLE_GROUP, index);
    }

    /// Records that a row is being written at `index`. Like [`Cursors::record_row`], but also creates the dispatch
    /// cursor of the bucket.
    pub fn record_write(&mut self, bucket: u16, index: u64) {
        self.record_row(bucket, index);
        if self.positions.get(DISPATCH_CONSUMER).is_none_or(|buckets| !buckets.contains_key(&bucket)) {
            self.positions.entry(DISPATCH_CONSUMER.into()).or_default().insert(bucket, index.saturating_sub(1));
            self.dirty = true;
        }
    }

    /// Applies a change at the log index `index`. Positions never decrease, and are capped at `index`. Returns false if
    /// there is no space for a new cursor.
    #[must_use]
    pub fn apply_change(&mut self, change: &CursorChange<'_>, index: u64) -> bool {
        self.dirty = true;
        if change.remove {
            if let Some(buckets) = self.positions.get_mut(change.consumer) {
                buckets.remove(&change.bucket);
            }
            return true;
        }
        let position = change.index.min(index);
        if let Some(old) = self.positions.get_mut(change.consumer).and_then(|buckets| buckets.get_mut(&change.bucket)) {
            *old = position.max(*old);
            return true;
        }
        if self.positions.values().map(BTreeMap::len).sum::<usize>() >= CURSORS_PER_GROUP_MAX {
            return false;
        }
        self.positions.entry(change.consumer.into()).or_default().insert(change.bucket, position);
        true
    }

    /// Journal index up to which every consumer has read all rows of its buckets.
    pub fn consumed_upto(&self) -> u64 {
        self.slowest_position(self.positions.values())
    }

    /// Like [`Self::consumed_upto`], for the consumers that read new messages.
    pub fn messages_consumed_upto(&self) -> u64 {
        let readers = self.positions.iter().filter(|(consumer, _)| &***consumer != EXPIRY_CONSUMER);
        self.slowest_position(readers.map(|(_, buckets)| buckets))
    }

    fn slowest_position<'a>(&self, consumers: impl Iterator<Item = &'a BTreeMap<u16, u64>>) -> u64 {
        let blocking = consumers.flatten().filter(|(bucket, position)| self.has_rows_after(**bucket, **position));
        blocking.map(|(_, position)| *position).min().unwrap_or(self.newest_index)
    }

    fn has_rows_after(&self, bucket: u16, position: u64) -> bool {
        let newest = if bucket == WHOLE_GROUP {
            self.newest_index
        } else {
            self.newest_by_bucket.get(&bucket).copied().unwrap_or(0)
        };
        // Rows up to `truncated_upto` are already removed, so no cursor needs them. After a restart they are missing
        // from `newest_by_bucket`.
        newest > self.truncated_upto.max(position)
    }

    /// Newest journal row.
    pub fn newest_index(&self) -> u64 {
        self.newest_index
    }

    /// Returns a summary of the journal up to `index`, if the previous summary is at least [`JOURNAL_SUMMARY_STEP`]
    /// entries old. A node that starts reads only the rows after it. The caller must have reported all rows up to
    /// `index` with [`Self::record_row`] or [`Self::record_write`].
    pub fn take_summary(&mut self, index: u64) -> Option<JournalSummaryRow> {
        if index < self.summary_upto + JOURNAL_SUMMARY_STEP {
            return None;
        }
        self.summary_upto = index;
        let retained = self.newest_by_bucket.iter().filter(|(_, newest)| **newest > self.truncated_upto);
        Some(JournalSummaryRow { upto: index, newest: retained.map(|(bucket, newest)| (*bucket, *newest)).collect() })
    }

    /// Returns the range `from..=to` of journal rows that can be removed now: no cursor needs them, and there are
    /// enough of them to justify a range tombstone.
    pub fn take_truncation(&mut self) -> Option<(u64, u64)> {
        let to = self.consumed_upto();
        if to < self.truncated_upto + JOURNAL_TRUNCATE_STEP {
            return None;
        }
        let from = self.truncated_upto + 1;
        self.truncated_upto = to;
        self.dirty = true;
        Some((from, to))
    }

    /// Cursors to be stored, if something has changed since the last call.
    pub fn take_dirty_row(&mut self) -> Option<CursorsRow> {
        if !std::mem::take(&mut self.dirty) {
            return None;
        }
        let mut cursors = Vec::new();
        for (consumer, buckets) in &self.positions {
            cursors.extend(buckets.iter().map(|(bucket, index)| CursorRow {
                consumer: consumer.clone(),
                bucket: *bucket,
                index: *index,
            }));
        }
        Some(CursorsRow { truncated_upto: self.truncated_upto, cursors })
    }

    /// Journal rows up to this index were removed.
    pub fn truncated_upto(&self) -> u64 {
        self.truncated_upto
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_of_expiry_notices_keeps_journal_rows_but_no_messages() {
        let mut cursors = Cursors::default();
        cursors.record_row(1, 9);
        for (consumer, index) in [(EXPIRY_CONSUMER, 2), ("webhook", 5)] {
            assert!(cursors.apply_change(&CursorChange { consumer, bucket: WHOLE_GROUP, index, remove: false }, 9));
        }
        assert_eq!(cursors.consumed_upto(), 2);
        assert_eq!(cursors.messages_consumed_upto(), 5);
    }

    fn cursor_change(consumer: &str, bucket: u16, index: u64) -> CursorChange<'_> {
        CursorChange { consumer, bucket, index, remove: false }
    }

    #[test]
    fn slowest_cursor_with_unread_rows_limits_truncation() {
        let mut cursors = Cursors::default();
        for index in 1..=1000 {
            cursors.record_write(if index == 1 { 7 } else { 8 }, index);
        }
        assert_eq!(cursors.take_truncation(), None, "both dispatch cursors are still at the start");
        assert!(cursors.apply_change(&cursor_change(DISPATCH_CONSUMER, 8, 900), 1001));
        assert_eq!(cursors.take_truncation(), None, "bucket 7 has a row at 1");
        assert!(cursors.apply_change(&cursor_change(DISPATCH_CONSUMER, 7, 1), 1002));
        assert_eq!(
            cursors.take_truncation(),
            Some((1, 900)),
            "bucket 7 has no newer rows, so its cursor does not prevent the removal"
        );
        assert!(cursors.apply_change(&cursor_change(DISPATCH_CONSUMER, 8, 5), 1003), "a smaller position is accepted");
        assert!(cursors.apply_change(&cursor_change(DISPATCH_CONSUMER, 8, 9_999_999), 1004));
        let row = cursors.take_dirty_row().expect("changed");
        assert_eq!(row.truncated_upto, 900);
        assert_eq!(row.cursors.iter().map(|c| (c.bucket, c.index)).collect::<Vec<_>>(), [(7, 1), (8, 1004)]);
        assert!(cursors.take_dirty_row().is_none());
    }

    #[test]
    fn whole_group_cursor_blocks_truncation_until_removed() {
        let mut cursors = Cursors::default();
        assert!(cursors.apply_change(&cursor_change("webhook", WHOLE_GROUP, 0), 1));
        (2..600).for_each(|index| cursors.record_write(3, index));
        assert!(cursors.apply_change(&cursor_change(DISPATCH_CONSUMER, 3, 599), 600));
        assert_eq!(cursors.take_truncation(), None);
        assert!(cursors.apply_change(&CursorChange { remove: true, ..cursor_change("webhook", WHOLE_GROUP, 0) }, 601));
        assert_eq!(cursors.take_truncation(), Some((1, 599)));
    }
}
