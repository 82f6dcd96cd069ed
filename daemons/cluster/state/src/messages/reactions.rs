//! Rows of reactions.
//!
//! A user has at most one row for each message. A cleared reaction keeps its row, so that devices learn of the change.
//! Each row has one index row under the position of its last change. Both are removed with their message; those of
//! trimmed messages stay until a compaction, so readers must skip them.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;
use wk_store::keys::{self, IdxKey};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::Bucket;

use super::reaction_totals::{EmojiCounts, TotalsKey, TotalsWriter};
use super::rows::{ChannelRow, encode_location, row};

/// Start of 2026, from which positions count. Unit: s since 1970.
const SEQ_EPOCH_S: i64 = 1_767_225_600;
/// Highest position that a clock can cause. The SDK for Android reads positions as signed 32-bit numbers, so a clock
/// that is far ahead must leave room for later changes.
const CLOCK_SEQ_MAX: i64 = 1 << 30;

/// Value of an [`idx_reaction`](keys::idx_reaction) row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReactionRow {
    /// Position of the last change among the reactions of the channel.
    pub seq: u64,
    pub message_id: i64,
    /// Time of the last change. Unit: s since 1970.
    pub time_s: i64,
    pub uid: Box<str>,
    /// Empty: the reaction was cleared.
    pub emoji: Box<str>,
}

row!(ReactionRow, "reaction row": seq, message_id, time_s, uid, emoji);

impl ReactionRow {
    /// Counts the reaction, unless it was cleared.
    pub(crate) fn add_to(self, counts: &mut EmojiCounts) {
        if !self.emoji.is_empty() {
            *counts.entry(self.emoji).or_default() += 1;
        }
    }

    pub fn into_proto(self, message_seq: u64) -> pb::Reaction {
        let Self { seq, message_id, time_s, uid, emoji } = self;
        pb::Reaction { message_seq, message_id, uid: uid.into(), emoji: emoji.into(), seq, time_s }
    }
}

/// Position of the change after `last_seq`. It also follows the clock, because devices may know positions that a
/// restored backup lacks.
pub(super) fn next_seq(last_seq: u64, now_s: i64) -> u64 {
    now_s.saturating_sub(SEQ_EPOCH_S).clamp(0, CLOCK_SEQ_MAX).unsigned_abs().max(last_seq + 1)
}

/// Identifies the reaction of one user to one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReactionKey {
    pub(crate) bucket: Bucket,
    pub(crate) channel: ChannelNumber,
    pub(crate) message_seq: u64,
    pub(crate) uid_hash: u64,
}

impl ReactionKey {
    pub(crate) fn new(bucket: Bucket, row: &ChannelRow, message_seq: u64, uid_hash: u64) -> Self {
        Self { bucket, channel: ChannelNumber(row.channel_number), message_seq, uid_hash }
    }

    pub(crate) fn decode(key: &[u8]) -> Result<Self, StoreError> {
        match keys::idx_decode(key) {
            Some(IdxKey::Reaction { bucket, channel, seq, uid_hash }) => {
                Ok(Self { bucket, channel, message_seq: seq, uid_hash })
            }
            _ => Err(StoreError::Malformed { what: "key of a reaction" }),
        }
    }

    pub(crate) fn encode(self) -> [u8; 27] {
        keys::idx_reaction(self.bucket, self.channel, self.message_seq, self.uid_hash)
    }

    /// Smallest key of the next message.
    pub(crate) fn next_message(self) -> Self {
        Self { message_seq: self.message_seq.saturating_add(1), uid_hash: 0, ..self }
    }

    pub(crate) fn read(self, db: &DataDb) -> Result<Option<ReactionRow>, StoreError> {
        db.get(Cf::Idx, self.encode())?.map(|value| ReactionRow::decode(&value)).transpose()
    }

    pub(crate) fn totals(self) -> TotalsKey {
        TotalsKey { bucket: self.bucket, channel: self.channel, message_seq: self.message_seq }
    }

    fn change_key(self, reaction_seq: u64) -> [u8; 19] {
        keys::idx_reaction_change(self.bucket, self.channel, reaction_seq)
    }
}

/// Changes the rows. Holds the changes of the current batch, which cannot be read from the database yet.
#[derive(Debug, Default)]
pub(super) struct ReactionWriter {
    /// `None`: the row is removed.
    pending: BTreeMap<ReactionKey, Option<ReactionRow>>,
    pub(super) totals: TotalsWriter,
}

impl ReactionWriter {
    /// Call it before each batch.
    pub(super) fn clear(&mut self) {
        self.pending.clear();
        self.totals.clear();
    }

    pub(super) fn has_channel(&self, bucket: Bucket, channel_number: u64) -> bool {
        self.pending.keys().any(|key| key.channel.0 == channel_number)
            || self.totals.has_channel(bucket, ChannelNumber(channel_number))
    }

    pub(super) fn get(&self, db: &DataDb, key: ReactionKey) -> Result<Option<ReactionRow>, StoreError> {
        self.pending.get(&key).map_or_else(|| key.read(db), |row| Ok(row.clone()))
    }

    /// Writes a row. If it replaces one, call [`Self::remove`] first.
    pub(super) fn put(&mut self, batch: &mut Batch, key: ReactionKey, row: ReactionRow) {
        batch.put(Cf::Idx, key.encode(), row.encode());
        batch.put(Cf::Idx, key.change_key(row.seq), encode_location(key.message_seq, key.uid_hash));
        self.pending.insert(key, Some(row));
    }

    /// Removes a row, if it exists, and returns it. The totals stay as they are.
    pub(super) fn remove(
        &mut self,
        db: &DataDb,
        batch: &mut Batch,
        key: ReactionKey,
    ) -> Result<Option<ReactionRow>, StoreError> {
        let row = self.get(db, key)?;
        if let Some(row) = &row {
            self.delete(batch, key, row);
        }
        Ok(row)
    }

    fn delete(&mut self, batch: &mut Batch, key: ReactionKey, row: &ReactionRow) {
        batch.delete(Cf::Idx, key.encode());
        batch.delete(Cf::Idx, key.change_key(row.seq));
        self.pending.insert(key, None);
    }

    /// Removes all reactions to a message, and their totals.
    pub(super) fn remove_message(
        &mut self,
        db: &DataDb,
        batch: &mut Batch,
        bucket: Bucket,
        row: &ChannelRow,
        message_seq: u64,
    ) -> Result<(), StoreError> {
        if row.last_reaction_seq == 0 {
            return Ok(());
        }
        let from = ReactionKey::new(bucket, row, message_seq, 0);
        let reactions = self.list(db, from)?;
        for (key, reaction) in &reactions {
            self.delete(batch, *key, reaction);
        }
        if reactions.is_empty() { Ok(()) } else { self.totals.replace(db, batch, from.totals(), EmojiCounts::new()) }
    }

    /// Calculates the totals of a message from its reactions.
    pub(super) fn recount(
        &mut self,
        db: &DataDb,
        batch: &mut Batch,
        bucket: Bucket,
        row: &ChannelRow,
        message_seq: u64,
    ) -> Result<(), StoreError> {
        let from = ReactionKey::new(bucket, row, message_seq, 0);
        let mut counts = EmojiCounts::new();
        for (_, reaction) in self.list(db, from)? {
            reaction.add_to(&mut counts);
        }
        self.totals.replace(db, batch, from.totals(), counts)
    }

    /// All rows of the message whose smallest key is `from`.
    fn list(&self, db: &DataDb, from: ReactionKey) -> Result<Vec<(ReactionKey, ReactionRow)>, StoreError> {
        let to = from.next_message();
        let mut rows: Vec<_> =
            self.pending.range(from..to).filter_map(|(key, row)| Some((*key, row.clone()?))).collect();
        for (key, value) in db.range(Cf::Idx, from.encode(), to.encode(), Direction::Forward, usize::MAX)? {
            let key = ReactionKey::decode(&key)?;
            if !self.pending.contains_key(&key) {
                rows.push((key, ReactionRow::decode(&value)?));
            }
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_reaction_row() {
        let row = ReactionRow { seq: 6, message_id: 7, time_s: 8, uid: "ann".into(), emoji: "👍".into() };
        let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/reaction.hex").trim());
        assert_eq!(ReactionRow::decode(&row.encode()).unwrap(), row);
    }

    #[test]
    fn positions_grow_with_any_clock_and_fit_31_bits() {
        assert_eq!(next_seq(0, 0), 1);
        assert_eq!(next_seq(7, SEQ_EPOCH_S + 100), 100);
        assert_eq!(next_seq(100, SEQ_EPOCH_S + 100), 101);
        assert_eq!(next_seq(100, i64::MAX), 1 << 30);
        assert_eq!(next_seq(1 << 30, SEQ_EPOCH_S), (1 << 30) + 1);
    }
}
