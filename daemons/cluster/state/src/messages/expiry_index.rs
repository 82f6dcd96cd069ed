//! Index of the messages that have the field `expire`, sorted by deadline within each bucket.
//!
//! The state machine never compares a deadline with a clock. The leader does that, and proposes ordinary deletions. A
//! row may outlive its message.
//!
//! COMPAT: below feature level 12, the rows were also written for messages whose `expire` had no effect. So the first
//! command of that level *converts* the index of its group. It keeps these rows only if both the leader and the
//! [data](was_enforced) say that they were enforced.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use wk_link::impl_body;
use wk_store::keys::{self, IdxKey, SysKind};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, GroupId, StoreError};
use wk_types::{BUCKETS, Bucket};

use super::rows::row;
use crate::group::GroupPlacement;

/// Value of an [`idx_expiry`](keys::idx_expiry) row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiryRow {
    /// `expire` of the message. Unit: s.
    pub lifetime_s: u32,
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: Box<str>,
}

row!(ExpiryRow, "expiry row": lifetime_s, channel_type, channel_id);

/// Key and value of an index row, without the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiryEntry {
    /// Unit: ms since 1970.
    pub deadline_ms: i64,
    pub channel_number: u64,
    pub seq: u64,
    pub row: ExpiryRow,
}

impl_body!(ExpiryEntry: deadline_ms, channel_number, seq, row);

impl ExpiryEntry {
    /// Creates the entry of a message that was stored at `stored_ms`.
    pub fn new(stored_ms: i64, channel_number: u64, seq: u64, row: ExpiryRow) -> Self {
        Self { deadline_ms: stored_ms.saturating_add(i64::from(row.lifetime_s) * 1000), channel_number, seq, row }
    }

    /// Time at which the message was stored. Unit: ms since 1970.
    pub fn stored_ms(&self) -> i64 {
        self.deadline_ms - i64::from(self.row.lifetime_s) * 1000
    }

    pub fn key(&self, bucket: Bucket) -> [u8; 27] {
        keys::idx_expiry(bucket, self.deadline_ms, ChannelNumber(self.channel_number), self.seq)
    }
}

/// Latest moment of a second. It stands for the time of a message whose milliseconds are unknown, so that the message
/// never expires early. Unit: ms since 1970.
pub fn end_of_second_ms(time_s: i64) -> i64 {
    time_s.saturating_mul(1000).saturating_add(999)
}

/// Command of the leader that changes the index of a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpiryIndexChange {
    pub bucket: u16,
    /// COMPAT: messages from before feature level 10, which releases 0.6 and 0.7 have added.
    pub added: Vec<ExpiryEntry>,
    /// Messages that are gone.
    pub removed: Vec<ExpiryEntry>,
    /// COMPAT: with `added`, the index covers all messages of the bucket.
    pub completes_backfill: bool,
}

impl_body!(ExpiryIndexChange: bucket, added, removed, completes_backfill);

/// What the conversion does with the rows from below feature level 12.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OldRows {
    Keep,
    Drop,
}

/// Changes the index, and collects the deadlines of the current batch for the [`ExpirySchedule`].
#[derive(Debug, Default)]
pub(super) struct ExpiryWriter {
    deadlines: Vec<(Bucket, i64)>,
    /// Buckets whose backfill the current batch completes.
    backfilled: Vec<Bucket>,
}

impl ExpiryWriter {
    pub(super) fn add(&mut self, batch: &mut Batch, bucket: Bucket, entry: &ExpiryEntry) {
        batch.put(Cf::Idx, entry.key(bucket), entry.row.encode());
        self.deadlines.push((bucket, entry.deadline_ms));
    }

    pub(super) fn apply(&mut self, batch: &mut Batch, bucket: Bucket, change: &ExpiryIndexChange) {
        change.added.iter().for_each(|entry| self.add(batch, bucket, entry));
        change.removed.iter().for_each(|entry| batch.delete(Cf::Idx, entry.key(bucket)));
        if change.completes_backfill {
            batch.put(Cf::Idx, keys::idx_expiry_backfilled(bucket), []);
            self.backfilled.push(bucket);
        }
    }

    pub(super) fn convert(
        &self,
        db: &DataDb,
        batch: &mut Batch,
        placement: GroupPlacement,
        old_rows: OldRows,
    ) -> Result<(), StoreError> {
        batch.put(Cf::Sys, keys::sys(SysKind::Expiry, placement.group), []);
        for bucket in placement.buckets() {
            if old_rows == OldRows::Keep && (self.backfilled.contains(&bucket) || was_enforced(db, bucket)?) {
                continue;
            }
            // Each deleted range slows down reads until a compaction removes it.
            if self.deadlines.iter().any(|(written, _)| *written == bucket) || has_rows(db, bucket)? {
                let [from, to] = key_range(bucket);
                batch.delete_range(Cf::Idx, from, to);
            }
        }
        Ok(())
    }

    /// Call it when the batch can be read.
    pub(super) fn publish(&mut self, schedule: &ExpirySchedule) {
        self.backfilled.clear();
        self.deadlines.drain(..).for_each(|(bucket, deadline_ms)| schedule.add(bucket, deadline_ms));
    }
}

/// For each bucket, the deadline at which the next scan of its index must begin. So a bucket without due messages
/// costs no read, and a scan skips the tombstones of earlier rows. Clones share it. Unit: ms since 1970.
#[derive(Debug, Clone)]
pub struct ExpirySchedule(Arc<[AtomicI64]>);

impl Default for ExpirySchedule {
    fn default() -> Self {
        Self((0..BUCKETS).map(|_| AtomicI64::new(0)).collect())
    }
}

impl ExpirySchedule {
    /// Makes the next scan begin at this deadline, or earlier. 0: it covers the whole index.
    pub fn add(&self, bucket: Bucket, deadline_ms: i64) {
        self.cell(bucket).fetch_min(deadline_ms, Ordering::AcqRel);
    }

    /// `i64::MAX`: the bucket needs no scan.
    pub fn next_ms(&self, bucket: Bucket) -> i64 {
        self.cell(bucket).load(Ordering::Acquire)
    }

    /// Returns the start of a scan, which must [add](Self::add) the first deadline that it leaves.
    pub fn take(&self, bucket: Bucket) -> i64 {
        self.cell(bucket).swap(i64::MAX, Ordering::AcqRel)
    }

    fn cell(&self, bucket: Bucket) -> &AtomicI64 {
        &self.0[usize::from(bucket.index())]
    }
}

/// Whether the index of a group is converted to feature level 12.
pub fn is_converted(db: &DataDb, group: GroupId) -> Result<bool, StoreError> {
    Ok(db.get(Cf::Sys, keys::sys(SysKind::Expiry, group))?.is_some())
}

/// Whether release 0.6 or 0.7 has ever deleted the expired messages of a bucket. It then ran a backfill first.
pub fn was_enforced(db: &DataDb, bucket: Bucket) -> Result<bool, StoreError> {
    Ok(db.get(Cf::Idx, keys::idx_expiry_backfilled(bucket))?.is_some())
}

/// Whether the index of a group has rows from below feature level 12.
pub fn needs_conversion(db: &DataDb, placement: GroupPlacement) -> Result<bool, StoreError> {
    if !is_converted(db, placement.group)? {
        for bucket in placement.buckets() {
            if has_rows(db, bucket)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn has_rows(db: &DataDb, bucket: Bucket) -> Result<bool, StoreError> {
    let [from, to] = key_range(bucket);
    Ok(!db.range(Cf::Idx, from, to, Direction::Forward, 1)?.is_empty())
}

/// First key of the index of a bucket, and the key after its last one.
fn key_range(bucket: Bucket) -> [[u8; 27]; 2] {
    [0, i64::MAX].map(|deadline_ms| keys::idx_expiry(bucket, deadline_ms, ChannelNumber(0), 0))
}

/// Passes the entries of a bucket from the key `from` on to `on_entry`, until it returns false.
pub fn scan(
    db: &DataDb,
    bucket: Bucket,
    from: &[u8],
    mut on_entry: impl FnMut(ExpiryEntry) -> bool,
) -> Result<(), StoreError> {
    let [_, to] = key_range(bucket);
    let mut outcome = Ok(());
    db.scan(Cf::Idx, from, &to, Direction::Forward, |key, value| {
        match (keys::idx_decode(key), ExpiryRow::decode(value)) {
            (Some(IdxKey::Expiry { deadline_ms, channel, seq, .. }), Ok(row)) => {
                on_entry(ExpiryEntry { deadline_ms, channel_number: channel.0, seq, row })
            }
            _ => {
                outcome = Err(StoreError::Malformed { what: "index of expiring messages" });
                false
            }
        }
    })?;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_expiry_row() {
        let row = ExpiryRow { lifetime_s: 60, channel_type: 2, channel_id: "g".into() };
        let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/expiry.hex").trim());
        assert_eq!(ExpiryRow::decode(&row.encode()).unwrap(), row);
    }
}
