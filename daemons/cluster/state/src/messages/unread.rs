//! Finds the sequence numbers that do not count as unread, without reading messages: those without a message, and on
//! request those of *silent* messages, which lack the red dot.
//!
//! Consecutive silent messages form a run. The newest run is in the row of the channel, which each append writes
//! anyway. So a channel with only one kind of message needs no index row. Earlier runs and missing numbers are counted
//! with the [`SeqIndex`]. Until the [counts](super::counts) of a channel are complete, their own rows are scanned.

use std::cmp::Reverse;
use std::ops::Range;

use wk_store::keys::{self, IdxKey};
use wk_store::{Batch, Cf, ChannelNumber, Direction, StoreError};
use wk_types::Bucket;

use super::message_log::MessageLog;
use super::rows::{ChannelRow, SilentRun, decode_seq, seq_u32};
use super::seq_index::{Layer, SeqIndex};
use super::tombstones::{self, overlap};
use crate::limits::UNREAD_INDEX_ROWS_MAX;

/// Bit in the flags of a message.
const RED_DOT_FLAG: u8 = 0x2;

/// Counts the messages of one channel. It keeps the rows that it has read, so further counts cost little.
#[derive(Debug)]
pub(crate) struct UnreadCounter<'a> {
    log: &'a MessageLog<'a>,
    /// Whether silent messages are excluded.
    red_dot_only: bool,
    index: SeqIndex,
    /// Result of [`excluded_ranges`] from `scanned_seq` on, for a channel without complete counts.
    scanned: Vec<Range<u64>>,
    scanned_seq: u64,
}

impl<'a> UnreadCounter<'a> {
    pub(crate) fn new(log: &'a MessageLog<'a>, red_dot_only: bool) -> Self {
        let index = SeqIndex::new(log.bucket, log.row.channel_number);
        Self { log, red_dot_only, index, scanned: Vec::new(), scanned_seq: u64::MAX }
    }

    pub(super) fn log(&self) -> &'a MessageLog<'a> {
        self.log
    }

    /// Number of messages from `first_seq` on that count as unread.
    pub(super) fn count_messages(&mut self, first_seq: u64) -> Result<u64, StoreError> {
        Ok((self.log.row.last_seq + 1).saturating_sub(first_seq + self.count_excluded(first_seq)?))
    }

    /// Number of sequence numbers from `first_seq` on that do not count as unread. `first_seq` must not be trimmed.
    pub(super) fn count_excluded(&mut self, first_seq: u64) -> Result<u64, StoreError> {
        let MessageLog { db, row, .. } = self.log;
        let seqs = first_seq..row.last_seq + 1;
        if !row.has_counts {
            if first_seq < self.scanned_seq {
                self.scanned = excluded_ranges(self.log, first_seq, self.red_dot_only)?;
                self.scanned_seq = first_seq;
            }
            return Ok(self.scanned.iter().map(|excluded| overlap(excluded, &seqs)).sum());
        }
        let missing_end = u64::from(row.last_tombstone_seq) + 1;
        if !self.red_dot_only || u64::from(row.silent_run.last_seq) < first_seq {
            return self.index.count(db, Layer::Missing, first_seq..missing_end);
        }
        // The index has the earlier runs, and only missing numbers can follow the newest one.
        let run = first_seq.max(row.silent_run.first_seq.into())..u64::from(row.silent_run.last_seq) + 1;
        let before = self.index.count(db, Layer::MissingOrSilent, first_seq..run.start)?;
        let after = self.index.count(db, Layer::Missing, run.end..missing_end)?;
        Ok(before + (run.end - run.start) + after)
    }

    /// Sequence number of the oldest among the newest `count` messages that count as unread. If the channel has fewer,
    /// returns its first kept sequence number. `count` must not be 0.
    pub(super) fn first_seq_of_newest(&mut self, count: u64) -> Result<u64, StoreError> {
        let row = &self.log.row;
        let end = row.last_seq + 1;
        let mut high = (end + 1).saturating_sub(count);
        let mut low = end.saturating_sub(count).max(row.first_seq);
        // The window grows, so that a small count reads few rows.
        while self.count_messages(low)? < count {
            if low == row.first_seq {
                return Ok(low);
            }
            high = low;
            low = end.saturating_sub((end - low) * 8).max(row.first_seq);
        }
        while low + 1 < high {
            let middle = low.midpoint(high);
            if self.count_messages(middle)? < count { high = middle } else { low = middle }
        }
        Ok(low)
    }
}

pub(super) fn is_silent(flags: u8) -> bool {
    flags & RED_DOT_FLAG == 0
}

/// Records that the newest message of the channel is silent. If it begins a run, returns the previous one.
pub(super) fn record_silent(batch: &mut Batch, bucket: Bucket, row: &mut ChannelRow) -> Option<Range<u64>> {
    let seq = seq_u32(row.last_seq);
    let run = &mut row.silent_run;
    let mut ended_run = None;
    if run.last_seq == 0 {
        run.first_seq = seq;
    } else if run.last_seq + 1 < seq {
        let key = keys::idx_silent_run(bucket, ChannelNumber(row.channel_number), run.last_seq.into());
        batch.put(Cf::Idx, key, u64::from(run.first_seq).to_be_bytes());
        ended_run = Some(run.first_seq.into()..u64::from(run.last_seq) + 1);
        run.first_seq = seq;
    }
    run.last_seq = seq;
    ended_run
}

/// Disjoint ranges from `first_seq` on that do not count as unread, the newest first.
fn excluded_ranges(log: &MessageLog<'_>, first_seq: u64, red_dot_only: bool) -> Result<Vec<Range<u64>>, StoreError> {
    let mut ranges = tombstones::newest_ranges(log.db, log.bucket, &log.row, first_seq, UNREAD_INDEX_ROWS_MAX)?;
    if red_dot_only {
        ranges.extend(silent_runs(log, first_seq)?);
        ranges.sort_by_key(|seqs| Reverse(seqs.end));
    }
    // A deleted message may also be part of a run.
    let mut end = log.row.last_seq + 1;
    ranges.retain_mut(|seqs| {
        *seqs = seqs.start.max(first_seq)..seqs.end.min(end);
        end = end.min(seqs.start);
        seqs.start < seqs.end
    });
    Ok(ranges)
}

/// The newest runs that end at or after `first_seq`.
fn silent_runs(log: &MessageLog<'_>, first_seq: u64) -> Result<Vec<Range<u64>>, StoreError> {
    let SilentRun { first_seq: newest_first, last_seq: newest_last } = log.row.silent_run;
    let mut runs = Vec::new();
    if u64::from(newest_last) >= first_seq {
        runs.push(newest_first.into()..u64::from(newest_last) + 1);
    }
    let mut outcome = Ok(());
    if u64::from(newest_first) > first_seq {
        let key = |seq| keys::idx_silent_run(log.bucket, ChannelNumber(log.row.channel_number), seq);
        log.db.scan(Cf::Idx, &key(first_seq), &key(newest_first.into()), Direction::Backward, |key, value| {
            match (keys::idx_decode(key), decode_seq(value)) {
                (Some(IdxKey::SilentRun { seq, .. }), Ok(start)) => runs.push(start..seq + 1),
                _ => outcome = Err(StoreError::Malformed { what: "index of messages without the red dot" }),
            }
            outcome.is_ok() && runs.len() < UNREAD_INDEX_ROWS_MAX
        })?;
    }
    outcome.map(|()| runs)
}
