//! Sequence numbers without a message: the message was deleted individually, or the number was skipped. Each deleted
//! message has an index row. Numbers that were skipped together share one index row, whose key contains the last of
//! them. So each number after the oldest kept message either has a message or belongs to an index row.

use std::cmp::Reverse;
use std::ops::Range;

use wk_store::keys::{self, IdxKey};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::Bucket;

use super::rows::{ChannelRow, Tombstone};

/// Maximum number of index rows that are read to calculate the gap after a restore.
/// INVARIANT: the state machine uses this number, so it must be the same on all nodes. A change needs a new version of
/// the command.
const RESTORE_SCAN_ROWS_MAX: usize = 1_000;

/// Id of the message that had this sequence number, if it was deleted individually. Nothing else is known about it.
pub(super) fn deleted_message_id(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    seq: u64,
) -> Result<Option<i64>, StoreError> {
    if seq > u64::from(row.last_tombstone_seq) {
        return Ok(None);
    }
    let value = db.get(Cf::Idx, keys::idx_tombstone(bucket, ChannelNumber(row.channel_number), seq))?;
    Ok(value.map(|value| Tombstone::decode(&value)).transpose()?.and_then(Tombstone::deleted_id))
}

/// Number of sequence numbers in `seqs` that have no message.
pub(crate) fn count(db: &DataDb, bucket: Bucket, row: &ChannelRow, seqs: &Range<u64>) -> Result<u64, StoreError> {
    let mut count = 0;
    scan(db, bucket, row, seqs.start, Direction::Forward, |_, missing| {
        count += overlap(&missing, seqs);
        // The next row may begin before the end of the range.
        missing.end < seqs.end
    })?;
    Ok(count)
}

/// Ranges without a message that end at or after `first_seq`. Reads at most `rows_max` index rows, the newest first.
/// This order ensures that the large gap of a restore is found even if many deletions precede it.
pub(super) fn newest_ranges(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    first_seq: u64,
    rows_max: usize,
) -> Result<Vec<Range<u64>>, StoreError> {
    let mut ranges = Vec::new();
    scan(db, bucket, row, first_seq, Direction::Backward, |_, missing| {
        ranges.push(missing);
        ranges.len() < rows_max
    })?;
    Ok(ranges)
}

/// Number of sequence numbers in `seqs` that have no message, according to the newest [`RESTORE_SCAN_ROWS_MAX`] index
/// rows. `pending`: rows of the current batch, which are counted with the stored ones. Older deletions count as
/// messages.
pub(super) fn count_missing_in_newest(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    seqs: &Range<u64>,
    pending: impl Iterator<Item = Range<u64>>,
) -> Result<u64, StoreError> {
    let mut rows = newest_ranges(db, bucket, row, seqs.start, RESTORE_SCAN_ROWS_MAX)?;
    rows.extend(pending);
    rows.sort_unstable_by_key(|missing| Reverse(missing.end));
    Ok(rows.iter().take(RESTORE_SCAN_ROWS_MAX).map(|missing| overlap(missing, seqs)).sum())
}

/// Sequence number after the deleted messages with which a channel begins, as long as their ids are `is_old`.
pub fn end_of_deleted_prefix(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    is_old: impl Fn(i64) -> bool,
) -> Result<u64, StoreError> {
    let mut end = row.first_seq;
    scan(db, bucket, row, row.first_seq, Direction::Forward, |tombstone, missing| {
        let extends_prefix = missing.start <= end && tombstone.deleted_id().is_none_or(&is_old);
        if extends_prefix {
            end = missing.end;
        }
        extends_prefix
    })?;
    Ok(end)
}

/// Number of sequence numbers that are in both ranges.
pub(super) fn overlap(left: &Range<u64>, right: &Range<u64>) -> u64 {
    left.end.min(right.end).saturating_sub(left.start.max(right.start))
}

/// Sequence number of the oldest among the newest `count` messages. If the channel has fewer messages, returns its
/// first kept sequence number.
pub fn first_seq_of_newest(db: &DataDb, bucket: Bucket, row: &ChannelRow, count: u64) -> Result<u64, StoreError> {
    first_seq_of_newest_by(db, bucket, row, count, |_| true)
}

/// Like [`first_seq_of_newest`], but individually deleted messages count as messages. Skipped numbers still do not
/// count.
pub(crate) fn first_seq_of_newest_with_deleted(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    count: u64,
) -> Result<u64, StoreError> {
    first_seq_of_newest_by(db, bucket, row, count, |tombstone| tombstone.deleted_id().is_none())
}

fn first_seq_of_newest_by(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    count: u64,
    is_excluded: impl Fn(Tombstone) -> bool,
) -> Result<u64, StoreError> {
    let mut end = row.last_seq + 1;
    let mut remaining = count;
    if end.saturating_sub(row.first_seq) > count {
        scan(db, bucket, row, row.first_seq, Direction::Backward, |tombstone, missing| {
            let messages = end.saturating_sub(missing.end);
            // The messages after this gap are enough to reach `count`.
            if messages >= remaining {
                return false;
            }
            if is_excluded(tombstone) {
                (end, remaining) = (missing.start, remaining - messages);
            }
            true
        })?;
    }
    Ok(end.saturating_sub(remaining).max(row.first_seq))
}

/// Passes each index row from `from` on to `on_tombstone`, with its sequence numbers, until `on_tombstone` returns
/// false.
fn scan(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    from: u64,
    direction: Direction,
    mut on_tombstone: impl FnMut(Tombstone, Range<u64>) -> bool,
) -> Result<(), StoreError> {
    let end = u64::from(row.last_tombstone_seq) + 1;
    if end <= from {
        return Ok(());
    }
    let key = |seq| keys::idx_tombstone(bucket, ChannelNumber(row.channel_number), seq);
    let mut result = Ok(());
    db.scan(Cf::Idx, &key(from), &key(end), direction, |key, value| {
        match (keys::idx_decode(key), Tombstone::decode(value)) {
            (Some(IdxKey::Tombstone { seq, .. }), Ok(tombstone)) => on_tombstone(tombstone, tombstone.seqs(seq)),
            (_, tombstone) => {
                result = tombstone.and(Err(StoreError::Malformed { what: "key of sequences without a message" }));
                false
            }
        }
    })?;
    result
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options};

    use super::*;

    #[test]
    fn count_newest_combines_stored_and_pending_rows() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let bucket = Bucket::for_key("g");
        // 3,000 deletions, then 10,000 skipped sequence numbers.
        let row = ChannelRow {
            channel_number: 7,
            first_seq: 1,
            last_seq: 13_000,
            last_tombstone_seq: 13_000,
            ..ChannelRow::default()
        };
        let tombstone_at = |seq| if seq == 13_000 { Tombstone::Skipped(10_000) } else { Tombstone::Deleted(9) };
        for (stored, count) in [(0, 999), (1, 999), (2_500, 999), (3_001, 999)] {
            let seqs: Vec<u64> = (1..=3_000).chain([13_000]).collect();
            let mut batch = Batch::new();
            seqs[..stored].iter().for_each(|seq| {
                batch.put(Cf::Idx, keys::idx_tombstone(bucket, ChannelNumber(7), *seq), tombstone_at(*seq).encode())
            });
            db.write(&batch).unwrap();
            let pending = seqs[stored..].iter().map(|seq| tombstone_at(*seq).seqs(*seq));
            assert_eq!(
                count_missing_in_newest(&db, bucket, &row, &(1..13_001), pending).unwrap(),
                10_000 + count,
                "{stored} are stored"
            );
        }
    }

    #[test]
    fn skipped_seqs_count_only_within_the_range() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let bucket = Bucket::for_key("g");
        let mut batch = Batch::new();
        // Messages: 1, 2, 4, 5, 16, 18 to 20.
        for (seq, tombstone) in [(3, Tombstone::Deleted(9)), (15, Tombstone::Skipped(10)), (17, Tombstone::Deleted(9))]
        {
            batch.put(Cf::Idx, keys::idx_tombstone(bucket, ChannelNumber(7), seq), tombstone.encode());
        }
        db.write(&batch).unwrap();
        let row = ChannelRow {
            channel_number: 7,
            first_seq: 1,
            last_seq: 20,
            last_tombstone_seq: 17,
            ..ChannelRow::default()
        };
        let count = |seqs| count(&db, bucket, &row, &seqs).unwrap();
        assert_eq!([1..21, 1..3, 3..4, 4..8, 8..12, 12..17, 16..17, 18..21].map(count), [12, 0, 1, 2, 4, 4, 0, 0]);
        let count = |(first_seq, rows)| {
            let ranges = newest_ranges(&db, bucket, &row, first_seq, rows).unwrap();
            ranges.iter().map(|missing| overlap(missing, &(first_seq..21))).sum::<u64>()
        };
        assert_eq!(
            [(1, 9), (1, 3), (1, 2), (8, 9), (16, 9), (18, 9)].map(count),
            [12, 12, 11, 9, 1, 0],
            "the newest rows count first"
        );
        let first_seq = |messages| first_seq_of_newest(&db, bucket, &row, messages).unwrap();
        assert_eq!([1, 3, 4, 5, 6, 7, 8, 99].map(first_seq), [20, 18, 16, 5, 4, 2, 1, 1]);
        let first_seq = |messages| first_seq_of_newest_with_deleted(&db, bucket, &row, messages).unwrap();
        assert_eq!([1, 3, 4, 5, 6, 7, 8, 9, 10, 99].map(first_seq), [20, 18, 17, 16, 5, 4, 3, 2, 1, 1]);
        let scanned = std::cell::Cell::new(0);
        let is_excluded = |_: Tombstone| {
            scanned.set(scanned.get() + 1);
            false
        };
        assert_eq!(
            (first_seq_of_newest_by(&db, bucket, &row, 3, is_excluded).unwrap(), scanned.get()),
            (18, 0),
            "older deletions do not matter"
        );
        let trimmed = ChannelRow { first_seq: 9, ..row };
        assert_eq!(first_seq_of_newest(&db, bucket, &trimmed, 9).unwrap(), 9);
    }
}
