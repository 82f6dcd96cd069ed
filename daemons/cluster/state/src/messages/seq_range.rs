//! Reads a range of a channel's messages. RocksDB steps over each deleted row until a compaction has dropped it, so
//! long gaps are skipped with the [`SeqIndex`].

use std::ops::Range;

use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::rows::ChannelRow;
use super::seq_index::{SPAN_GAP_MAX, SeqIndex};

/// Sequence numbers of one channel, both ends included.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SeqRange {
    pub(crate) bucket: Bucket,
    pub(crate) channel_number: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Whether the range may have gaps, and the index knows them.
    pub(crate) has_indexed_gaps: bool,
}

impl SeqRange {
    /// Returns the part of `first..=last` that the channel keeps.
    pub(crate) fn new(bucket: Bucket, row: &ChannelRow, first: u64, last: u64) -> Self {
        let first = first.max(row.first_seq);
        let has_indexed_gaps = row.has_counts && u64::from(row.last_tombstone_seq) >= first;
        Self { bucket, channel_number: row.channel_number, first, last: last.min(row.last_seq), has_indexed_gaps }
    }

    /// Passes ranges that together contain all messages to `on_span`, until it returns false.
    pub(crate) fn for_each_span(
        &self,
        db: &DataDb,
        direction: Direction,
        mut on_span: impl FnMut(Range<u64>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut seqs = self.first..self.last.saturating_add(1);
        if seqs.is_empty() {
            return Ok(());
        }
        if !self.has_indexed_gaps || seqs.end - seqs.start <= SPAN_GAP_MAX {
            return on_span(seqs).map(drop);
        }
        let mut index = SeqIndex::new(self.bucket, self.channel_number);
        while let Some(span) = index.take_span(db, &mut seqs, direction)? {
            if !on_span(span)? {
                break;
            }
        }
        Ok(())
    }

    /// Passes the sequence number and the row of each message to `on_row`, until it returns false.
    pub(crate) fn scan(
        &self,
        db: &DataDb,
        direction: Direction,
        mut on_row: impl FnMut(u64, &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let key = |seq| keys::msg(self.bucket, ChannelNumber(self.channel_number), seq);
        self.for_each_span(db, direction, |span| {
            let mut wants_more = true;
            db.scan(Cf::Msg, &key(span.start), &key(span.end), direction, |key, row| {
                wants_more = keys::msg_decode(key).is_none_or(|(_, _, seq)| on_row(seq, row));
                wants_more
            })?;
            Ok(wants_more)
        })
    }
}
