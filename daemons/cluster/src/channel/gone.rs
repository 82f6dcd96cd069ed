//! Sequence numbers without a message: the message was deleted individually, or the number was skipped. Each deleted message has an index row.
//! Numbers that were skipped together share one index row, whose key contains the last of them. So each number after the oldest kept message either
//! has a message or belongs to an index row.

use std::cmp::Reverse;
use std::ops::Range;

use wk_store::keys::{self, IdxKey};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::Bucket;

use super::rows::{ChanRow, Gone};

/// Maximum number of index rows that are read to calculate the gap after a restore.
/// INVARIANT: the state machine uses this number, so it must be the same on all nodes. A change needs a new version of the command.
const COUNTED_MAX: usize = 1_000;

/// Id of the message that had this sequence number, if it was deleted individually. Nothing else is known about it.
pub(super) fn deleted(db: &DataDb, bucket: Bucket, row: &ChanRow, seq: u64) -> Result<Option<i64>, StoreError> {
    if seq > u64::from(row.gone_seq) {
        return Ok(None);
    }
    let value = db.get(Cf::Idx, keys::idx_gone(bucket, ChannelNumber(row.number), seq))?;
    Ok(value.map(|value| Gone::decode(&value)).transpose()?.and_then(Gone::deleted))
}

/// Number of sequence numbers in `seqs` that have no message.
pub(crate) fn count(db: &DataDb, bucket: Bucket, row: &ChanRow, seqs: &Range<u64>) -> Result<u64, StoreError> {
    let mut count = 0;
    visit(db, bucket, row, seqs.start, Direction::Forward, |_, gone| {
        count += common(&gone, seqs);
        // The next row may begin before the end of the range.
        gone.end < seqs.end
    })?;
    Ok(count)
}

/// Number of sequence numbers from `first` on that have no message. Reads at most `rows` index rows, the newest first. This order ensures that the
/// large gap of a restore is counted even if many deletions precede it.
pub(crate) fn count_from(db: &DataDb, bucket: Bucket, row: &ChanRow, first: u64, rows: usize) -> Result<u64, StoreError> {
    let mut count = 0;
    let mut looked = 0;
    let seqs = first..row.last_seq + 1;
    visit(db, bucket, row, first, Direction::Backward, |_, gone| {
        count += common(&gone, &seqs);
        looked += 1;
        looked < rows
    })?;
    Ok(count)
}

/// Number of sequence numbers in `seqs` that have no message, according to the newest [`COUNTED_MAX`] index rows. `fresh`: rows of the current batch,
/// which are counted with the stored ones. Older deletions count as messages.
pub(super) fn count_newest(
    db: &DataDb,
    bucket: Bucket,
    row: &ChanRow,
    seqs: &Range<u64>,
    fresh: impl Iterator<Item = Range<u64>>,
) -> Result<u64, StoreError> {
    let (mut rows, mut looked): (Vec<_>, _) = (fresh.collect(), 0);
    visit(db, bucket, row, seqs.start, Direction::Backward, |_, gone| {
        rows.push(gone);
        looked += 1;
        looked < COUNTED_MAX
    })?;
    rows.sort_unstable_by_key(|gone| Reverse(gone.end));
    Ok(rows.iter().take(COUNTED_MAX).map(|gone| common(gone, seqs)).sum())
}

/// Number of sequence numbers that are in both ranges.
pub(super) fn common(one: &Range<u64>, other: &Range<u64>) -> u64 {
    one.end.min(other.end).saturating_sub(one.start.max(other.start))
}

/// Sequence number of the oldest among the newest `count` messages. If the channel has fewer messages, returns its first kept sequence number.
pub(crate) fn first_of(db: &DataDb, bucket: Bucket, row: &ChanRow, count: u64) -> Result<u64, StoreError> {
    first_but(db, bucket, row, count, |_| true)
}

/// Like [`first_of`], but individually deleted messages count as messages. Skipped numbers still do not count.
pub(crate) fn first_of_sent(db: &DataDb, bucket: Bucket, row: &ChanRow, count: u64) -> Result<u64, StoreError> {
    first_but(db, bucket, row, count, |gone| gone.deleted().is_none())
}

fn first_but(db: &DataDb, bucket: Bucket, row: &ChanRow, count: u64, is_none: impl Fn(Gone) -> bool) -> Result<u64, StoreError> {
    let (mut end, mut left) = (row.last_seq + 1, count);
    if end.saturating_sub(row.first_seq) > count {
        visit(db, bucket, row, row.first_seq, Direction::Backward, |row, gone| {
            let messages = end.saturating_sub(gone.end);
            // The messages after this gap are enough to reach `count`.
            if messages >= left {
                return false;
            }
            if is_none(row) {
                (end, left) = (gone.start, left - messages);
            }
            true
        })?;
    }
    Ok(end.saturating_sub(left).max(row.first_seq))
}

/// Passes each index row from `from` on to `take`, with its sequence numbers, until `take` returns false.
fn visit(
    db: &DataDb,
    bucket: Bucket,
    row: &ChanRow,
    from: u64,
    direction: Direction,
    mut take: impl FnMut(Gone, Range<u64>) -> bool,
) -> Result<(), StoreError> {
    let end = u64::from(row.gone_seq) + 1;
    if end <= from {
        return Ok(());
    }
    let (key, mut fault) = (|seq| keys::idx_gone(bucket, ChannelNumber(row.number), seq), Ok(()));
    db.visit(Cf::Idx, &key(from), &key(end), direction, |key, value| match (keys::idx_decode(key), Gone::decode(value)) {
        (Some(IdxKey::Gone { seq, .. }), Ok(gone)) => take(gone, gone.seqs(seq)),
        (_, gone) => {
            fault = gone.and(Err(StoreError::Shape { what: "key of sequences without a message" }));
            false
        }
    })?;
    fault
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options};

    use super::*;

    #[test]
    fn a_restore_counts_the_newest_rows_wherever_they_are() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        let bucket = Bucket::of("g");
        // 3,000 deletions, then 10,000 skipped sequence numbers.
        let row = ChanRow { number: 7, first_seq: 1, last_seq: 13_000, gone_seq: 13_000, ..ChanRow::default() };
        let gone = |seq| if seq == 13_000 { Gone::Skipped(10_000) } else { Gone::Deleted(9) };
        for (stored, count) in [(0, 999), (1, 999), (2_500, 999), (3_001, 999)] {
            let seqs: Vec<u64> = (1..=3_000).chain([13_000]).collect();
            let mut batch = Batch::new();
            seqs[..stored].iter().for_each(|seq| batch.put(Cf::Idx, keys::idx_gone(bucket, ChannelNumber(7), *seq), gone(*seq).encode()));
            db.write(&batch).unwrap();
            let fresh = seqs[stored..].iter().map(|seq| gone(*seq).seqs(*seq));
            assert_eq!(count_newest(&db, bucket, &row, &(1..13_001), fresh).unwrap(), 10_000 + count, "{stored} are stored");
        }
    }

    #[test]
    fn skipped_sequences_count_where_the_range_has_them() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        let (bucket, mut batch) = (Bucket::of("g"), Batch::new());
        // Messages: 1, 2, 4, 5, 16, 18 to 20.
        for (seq, gone) in [(3, Gone::Deleted(9)), (15, Gone::Skipped(10)), (17, Gone::Deleted(9))] {
            batch.put(Cf::Idx, keys::idx_gone(bucket, ChannelNumber(7), seq), gone.encode());
        }
        db.write(&batch).unwrap();
        let row = ChanRow { number: 7, first_seq: 1, last_seq: 20, gone_seq: 17, ..ChanRow::default() };
        let count = |seqs| count(&db, bucket, &row, &seqs).unwrap();
        assert_eq!([1..21, 1..3, 3..4, 4..8, 8..12, 12..17, 16..17, 18..21].map(count), [12, 0, 1, 2, 4, 4, 0, 0]);
        let count = |(first, rows)| count_from(&db, bucket, &row, first, rows).unwrap();
        assert_eq!([(1, 9), (1, 3), (1, 2), (8, 9), (16, 9), (18, 9)].map(count), [12, 12, 11, 9, 1, 0], "the newest rows count first");
        let first = |messages| first_of(&db, bucket, &row, messages).unwrap();
        assert_eq!([1, 3, 4, 5, 6, 7, 8, 99].map(first), [20, 18, 16, 5, 4, 2, 1, 1]);
        let first = |messages| first_of_sent(&db, bucket, &row, messages).unwrap();
        assert_eq!([1, 3, 4, 5, 6, 7, 8, 9, 10, 99].map(first), [20, 18, 17, 16, 5, 4, 3, 2, 1, 1]);
        let looked = std::cell::Cell::new(0);
        let is_none = |_: Gone| {
            looked.set(looked.get() + 1);
            false
        };
        assert_eq!((first_but(&db, bucket, &row, 3, is_none).unwrap(), looked.get()), (18, 0), "older deletions do not matter");
        let trimmed = ChanRow { first_seq: 9, ..row };
        assert_eq!(first_of(&db, bucket, &trimmed, 9).unwrap(), 9);
    }
}
