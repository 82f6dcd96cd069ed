//! Decides when the *counts* of a channel are written, and when they are complete. Counts are the rows of
//! [`super::seq_index`] and [`super::reaction_totals`].
//!
//! The first command of [`COUNTS_VERSION`](super::command::COUNTS_VERSION) switches them on for its group. From then on
//! every command writes them, because a new leader may still propose an older version. Readers use them if the
//! channel's row says that they are complete. For channels with older data, [`backfill`] completes them.

pub mod backfill;

use std::collections::BTreeMap;
use std::ops::Range;

use wk_store::keys::{self, SysKind};
use wk_store::{Batch, Cf, DataDb, Direction, GroupId, StoreError};
use wk_types::Bucket;

use super::rows::{ChannelRow, decode_number, encode_number};
use super::seq_index::{Layer, SeqIndex};

/// State of the counts of a group: value of its `sys` row of kind Counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CountsState {
    /// No counts are written. The group has no such row.
    #[default]
    Off = 0,
    /// Some channels may lack counts.
    Backfilling = 1,
    Complete = 2,
}

/// Changes the index of sequence numbers. Holds the rows of the current batch, so that each is written once.
#[derive(Debug, Default)]
pub(super) struct CountWriter {
    /// Whether the group writes counts.
    pub(super) is_on: bool,
    /// By channel number.
    indexes: BTreeMap<u64, SeqIndex>,
}

impl CountsState {
    pub fn load(db: &DataDb, group: GroupId) -> Result<Self, StoreError> {
        match db.get(Cf::Sys, keys::sys(SysKind::Counts, group))?.map(|value| decode_number(&value)).transpose()? {
            None => Ok(Self::Off),
            Some(1) => Ok(Self::Backfilling),
            Some(2) => Ok(Self::Complete),
            Some(_) => Err(StoreError::Malformed { what: "state of counts" }),
        }
    }

    pub(super) fn write(self, batch: &mut Batch, group: GroupId) {
        batch.put(Cf::Sys, keys::sys(SysKind::Counts, group), encode_number(self as u64));
    }
}

impl CountWriter {
    /// Call it before each batch.
    pub(super) fn clear(&mut self) {
        self.indexes.clear();
    }

    /// Call it before a change that may be the first one of the channel to need counts.
    pub(super) fn prepare(&self, row: &mut ChannelRow) {
        row.has_counts |= self.is_on && !row.needs_counts();
    }

    /// Adds sequence numbers to a layer. Trimmed ones are left out, because each replica drops their rows at another
    /// time.
    pub(super) fn insert(
        &mut self,
        db: &DataDb,
        bucket: Bucket,
        row: &ChannelRow,
        layer: Layer,
        seqs: Range<u64>,
    ) -> Result<(), StoreError> {
        if !self.is_on {
            return Ok(());
        }
        let index = self.indexes.entry(row.channel_number).or_insert_with(|| SeqIndex::new(bucket, row.channel_number));
        index.insert(db, layer, seqs.start.max(row.first_seq)..seqs.end.min(row.last_seq + 1))
    }

    /// Drops the changes of a channel that is removed.
    pub(super) fn forget(&mut self, channel_number: u64) {
        self.indexes.remove(&channel_number);
    }

    /// Call it at the end of each batch.
    pub(super) fn write(&self, batch: &mut Batch) {
        for index in self.indexes.values() {
            index.write(batch);
        }
    }
}

/// Removes all counts, so that the backfill derives them again from the rows that a salvage has saved. No group may be
/// open. Blocking.
pub fn reset(db: &DataDb) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    let [from, to] = [0, u32::MAX].map(|group| keys::sys(SysKind::Counts, GroupId(group)));
    for (key, _) in db.range(Cf::Sys, from, to, Direction::Forward, usize::MAX)? {
        batch.delete(Cf::Sys, key);
    }
    for bucket in Bucket::all() {
        let prefix = bucket.index().to_be_bytes();
        for (key, value) in db.range(Cf::Chan, prefix, keys::prefix_end(&prefix), Direction::Forward, usize::MAX)? {
            let row = ChannelRow::decode(&value)?;
            if row.has_counts {
                batch.put(Cf::Chan, key, ChannelRow { has_counts: false, ..row }.encode());
            }
        }
        for prefix in keys::idx_count_prefixes(bucket) {
            db.scan(Cf::Idx, &prefix, &keys::prefix_end(&prefix), Direction::Forward, |key, _| {
                batch.delete(Cf::Idx, key);
                true
            })?;
        }
        db.write(&batch)?;
        batch.clear();
    }
    Ok(())
}
