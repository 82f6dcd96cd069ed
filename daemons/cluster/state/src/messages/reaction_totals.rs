//! Totals of the reactions to each message.
//!
//! One row, the [`Ranking`], has the most used emoji of a message. Each further emoji has an *overflow* row. So a
//! reader needs one row, and a reaction changes only a few. The ranking holds more emoji than readers get, so that it
//! is seldom refilled from the overflow rows.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use wk_proto::cluster::v1 as pb;
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::rows::row;

/// Number of emoji in the totals of a message.
/// INVARIANT: the state machine uses this number and the next one, so they must be the same on all nodes.
const LISTED_EMOJI_MAX: usize = 20;
const RANKED_EMOJI_MAX: usize = 2 * LISTED_EMOJI_MAX;

/// Number of reactions by emoji.
pub(crate) type EmojiCounts = BTreeMap<Box<str>, u32>;

/// Identifies the totals of one message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TotalsKey {
    pub(crate) bucket: Bucket,
    pub(crate) channel: ChannelNumber,
    pub(crate) message_seq: u64,
}

/// Entry of a [`Ranking`], and value of an overflow row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EmojiTotal {
    count: u32,
    emoji: Box<str>,
}

row!(EmojiTotal, "total of an emoji": count, emoji);

/// Most used emoji of a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ranking {
    /// The most used first. All of them rank before `cutoff`.
    totals: Vec<EmojiTotal>,
    /// No overflow row ranks before it. A count of 0: there are no such rows.
    cutoff: EmojiTotal,
}

row!(Ranking, "ranking of emoji": totals, cutoff);

/// Changes the rows. Holds the changes of the current batch, which cannot be read from the database yet.
#[derive(Debug, Default)]
pub(super) struct TotalsWriter {
    /// By key. `None`: the row is removed.
    pending: BTreeMap<Vec<u8>, Option<Bytes>>,
}

impl TotalsKey {
    /// Key of an overflow row, or of the ranking if `emoji` is empty.
    fn encode(self, emoji: &str) -> Vec<u8> {
        keys::idx_reaction_total(self.bucket, self.channel, self.message_seq, emoji)
    }

    pub(crate) fn read(self, db: &DataDb) -> Result<Ranking, StoreError> {
        db.get(Cf::Idx, self.encode(""))?.map_or(Ok(Ranking::default()), |value| Ranking::decode(&value))
    }
}

impl EmojiTotal {
    /// Sort key: the most used first.
    fn rank(&self) -> (Reverse<u32>, &str) {
        (Reverse(self.count), &self.emoji)
    }
}

impl Ranking {
    /// Ranks all emoji of a message. Also returns those that overflow.
    pub(crate) fn from_counts(counts: EmojiCounts) -> (Self, Vec<EmojiTotal>) {
        Self::from_totals(counts.into_iter().map(|(emoji, count)| EmojiTotal { count, emoji }).collect())
    }

    fn from_totals(mut totals: Vec<EmojiTotal>) -> (Self, Vec<EmojiTotal>) {
        totals.sort_unstable_by(|left, right| left.rank().cmp(&right.rank()));
        let overflow = totals.split_off(totals.len().min(RANKED_EMOJI_MAX));
        (Self { totals, cutoff: overflow.first().cloned().unwrap_or_default() }, overflow)
    }

    pub(crate) fn into_proto(self) -> Vec<pb::EmojiCount> {
        let listed = self.totals.into_iter().take(LISTED_EMOJI_MAX);
        listed.map(|total| pb::EmojiCount { emoji: total.emoji.into(), count: total.count }).collect()
    }

    fn has_overflow(&self) -> bool {
        self.cutoff.count > 0
    }

    /// Adds an emoji that is not in the ranking. Returns the total that needs an overflow row.
    fn insert(&mut self, total: EmojiTotal) -> Option<EmojiTotal> {
        if total.rank() >= self.cutoff.rank() {
            return Some(total);
        }
        let index = self.totals.partition_point(|other| other.rank() < total.rank());
        self.totals.insert(index, total);
        if self.totals.len() <= RANKED_EMOJI_MAX {
            return None;
        }
        self.cutoff = self.totals.pop()?;
        Some(self.cutoff.clone())
    }
}

impl TotalsWriter {
    /// Call it before each batch.
    pub(super) fn clear(&mut self) {
        self.pending.clear();
    }

    pub(super) fn has_channel(&self, bucket: Bucket, channel: ChannelNumber) -> bool {
        let [from, to] = [0, u64::MAX].map(|seq| keys::idx_reaction_total(bucket, channel, seq, ""));
        self.pending.range(from..to).next().is_some()
    }

    /// Changes the total of an emoji. It stops at 0, because the backfill may not have counted a reaction yet.
    pub(super) fn add(
        &mut self,
        db: &DataDb,
        batch: &mut Batch,
        key: TotalsKey,
        emoji: &str,
        change: i32,
    ) -> Result<(), StoreError> {
        let mut ranking =
            self.get(db, &key.encode(""))?.map_or(Ok(Ranking::default()), |value| Ranking::decode(&value))?;
        let mut total = EmojiTotal { count: 0, emoji: emoji.into() };
        if let Some(index) = ranking.totals.iter().position(|other| other.emoji == total.emoji) {
            total = ranking.totals.remove(index);
        } else if ranking.has_overflow()
            && let Some(value) = self.get(db, &key.encode(emoji))?
        {
            total = EmojiTotal::decode(&value)?;
            self.set(batch, key.encode(emoji), None);
        }
        total.count = total.count.saturating_add_signed(change);
        // The word of an erased user must not stay behind.
        let is_cutoff_gone = total.count == 0 && total.emoji == ranking.cutoff.emoji;
        if total.count > 0
            && let Some(overflow) = ranking.insert(total)
        {
            self.set(batch, key.encode(&overflow.emoji), Some(overflow.encode().freeze()));
        }
        if is_cutoff_gone || ranking.has_overflow() && ranking.totals.len() < LISTED_EMOJI_MAX {
            ranking = self.refill(db, batch, key, ranking)?;
        }
        self.put_ranking(batch, key, &ranking);
        Ok(())
    }

    /// Replaces all totals of a message.
    pub(super) fn replace(
        &mut self,
        db: &DataDb,
        batch: &mut Batch,
        key: TotalsKey,
        counts: EmojiCounts,
    ) -> Result<(), StoreError> {
        for old in self.read_overflow(db, key)? {
            self.set(batch, key.encode(&old.emoji), None);
        }
        let (ranking, overflow) = Ranking::from_counts(counts);
        for total in overflow {
            self.set(batch, key.encode(&total.emoji), Some(total.encode().freeze()));
        }
        self.put_ranking(batch, key, &ranking);
        Ok(())
    }

    /// Moves the most used emoji of the overflow rows into the ranking.
    fn refill(&mut self, db: &DataDb, batch: &mut Batch, key: TotalsKey, old: Ranking) -> Result<Ranking, StoreError> {
        let kept_count = old.totals.len();
        let mut totals = old.totals;
        totals.extend(self.read_overflow(db, key)?);
        let (ranking, _) = Ranking::from_totals(totals);
        for total in ranking.totals.iter().skip(kept_count) {
            self.set(batch, key.encode(&total.emoji), None);
        }
        Ok(ranking)
    }

    fn read_overflow(&self, db: &DataDb, key: TotalsKey) -> Result<Vec<EmojiTotal>, StoreError> {
        let from = key.encode("\0");
        let to = TotalsKey { message_seq: key.message_seq + 1, ..key }.encode("");
        let stored = db.range(Cf::Idx, &from, &to, Direction::Forward, usize::MAX)?;
        let unchanged = stored.iter().filter(|(key, _)| !self.pending.contains_key(&key[..])).map(|(_, value)| value);
        let changed = self.pending.range(from..to).filter_map(|(_, value)| value.as_ref());
        unchanged.chain(changed).map(|value| EmojiTotal::decode(value)).collect()
    }

    fn put_ranking(&mut self, batch: &mut Batch, key: TotalsKey, ranking: &Ranking) {
        let value = if ranking.totals.is_empty() { None } else { Some(ranking.encode().freeze()) };
        self.set(batch, key.encode(""), value);
    }

    fn get(&self, db: &DataDb, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.pending.get(key).map_or_else(|| db.get(Cf::Idx, key), |value| Ok(value.clone()))
    }

    fn set(&mut self, batch: &mut Batch, key: Vec<u8>, value: Option<Bytes>) {
        match &value {
            Some(value) => batch.put(Cf::Idx, &key, value),
            None => batch.delete(Cf::Idx, &key),
        }
        self.pending.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_rows_of_totals() {
        let total = EmojiTotal { count: 2, emoji: "b".into() };
        let ranking = Ranking { totals: vec![EmojiTotal { count: 3, emoji: "a".into() }], cutoff: total.clone() };
        let hex = |row: &[u8]| row.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/reaction_totals.hex").lines().collect();
        assert_eq!([hex(&ranking.encode()), hex(&total.encode())], *golden);
        assert_eq!(Ranking::decode(&ranking.encode()).unwrap(), ranking);
        assert_eq!(EmojiTotal::decode(&total.encode()).unwrap(), total);
    }
}
