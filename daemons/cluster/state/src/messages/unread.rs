//! Finds the sequence numbers that do not count as unread, without reading messages: those without a message, and on
//! request those of *silent* messages, which lack the red dot.
//!
//! Consecutive silent messages form a run. The newest run is in the row of the channel, which each append writes
//! anyway. So a channel with only one kind of message needs no index row.

use std::cmp::Reverse;
use std::ops::Range;

use wk_store::keys::{self, IdxKey};
use wk_store::{Batch, Cf, ChannelNumber, Direction, StoreError};
use wk_types::Bucket;

use super::message_log::MessageLog;
use super::rows::{ChannelRow, SilentRun, decode_seq, seq_u32};
use super::tombstones;
use crate::limits::UNREAD_INDEX_ROWS_MAX;

/// Bit in the flags of a message.
const RED_DOT_FLAG: u8 = 0x2;

/// Records the newest message of the channel, if it is silent.
pub(super) fn record_message(batch: &mut Batch, bucket: Bucket, row: &mut ChannelRow, flags: u8) {
    if flags & RED_DOT_FLAG != 0 {
        return;
    }
    let seq = seq_u32(row.last_seq);
    let run = &mut row.silent_run;
    if run.last_seq == 0 {
        run.first_seq = seq;
    } else if run.last_seq + 1 < seq {
        let key = keys::idx_silent_run(bucket, ChannelNumber(row.channel_number), run.last_seq.into());
        batch.put(Cf::Idx, key, u64::from(run.first_seq).to_be_bytes());
        run.first_seq = seq;
    }
    run.last_seq = seq;
}

/// Number of sequence numbers from `first_seq` on that do not count as unread.
pub(super) fn count_excluded(log: &MessageLog<'_>, first_seq: u64, red_dot_only: bool) -> Result<u64, StoreError> {
    Ok(excluded_ranges(log, first_seq, red_dot_only)?.iter().map(|seqs| seqs.end - seqs.start).sum())
}

/// Sequence number of the oldest among the newest `count` messages with the red dot. If the channel has fewer, returns
/// its first kept sequence number. `count` must not be 0.
pub(super) fn first_seq_of_newest(log: &MessageLog<'_>, count: u64) -> Result<u64, StoreError> {
    // The window grows, so that a small count does not read the whole index.
    let mut window = count;
    loop {
        window *= 8;
        let end = log.row.last_seq + 1;
        let window_start = end.saturating_sub(window).max(log.row.first_seq);
        let mut start = end.saturating_sub(count);
        for seqs in excluded_ranges(log, window_start, true)? {
            if seqs.end > start {
                start = start.saturating_sub(seqs.end - seqs.start);
            }
        }
        if start >= window_start || window_start == log.row.first_seq {
            return Ok(start.max(window_start));
        }
    }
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use wk_store::{DataDb, Options};

    use super::*;
    use crate::messages::rows::Tombstone;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn counts_agree_with_the_messages(messages in prop::collection::vec(any::<(bool, bool)>(), 1..80)) {
            let dir = tempfile::tempdir().unwrap();
            let db = DataDb::open(dir.path(), &Options::default()).unwrap();
            let bucket = Bucket::for_key("g");
            let mut batch = Batch::new();
            let mut row = ChannelRow { channel_number: 7, first_seq: 1, ..ChannelRow::default() };
            let mut counted = Vec::new();
            for (is_silent, is_deleted) in messages {
                row.last_seq += 1;
                record_message(&mut batch, bucket, &mut row, if is_silent { 0 } else { RED_DOT_FLAG });
                if is_deleted {
                    let key = keys::idx_tombstone(bucket, ChannelNumber(7), row.last_seq);
                    batch.put(Cf::Idx, key, Tombstone::Deleted(1).encode());
                    row.last_tombstone_seq = seq_u32(row.last_seq);
                } else if !is_silent {
                    counted.push(row.last_seq);
                }
            }
            db.write(&batch).unwrap();
            let log = MessageLog { db: &db, bucket, row };
            for (index, number) in (1..=row.last_seq + 1).enumerate() {
                let excluded = (number..=row.last_seq).filter(|seq| !counted.contains(seq)).count();
                assert_eq!(count_excluded(&log, number, true).unwrap(), excluded as u64);
                assert_eq!(first_seq_of_newest(&log, number).unwrap(), *counted.iter().nth_back(index).unwrap_or(&1));
            }
        }
    }
}
