//! Reads the messages of one channel by sequence number and by time.

use bytes::Bytes;
use wk_link::codec::DecodeError;
use wk_link::record::{Message, decode_row};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use crate::channel::gone;
use crate::channel::rows::{ChanRow, decode_seq};
use crate::ids::EPOCH_MS;
use crate::limits::SAME_NUMBER_MAX;

/// Maximum amount by which the timestamp of a message may be earlier than that of the previous message. This happens with messages imported from the
/// original server, which assigned timestamps before sequence numbers. Unit: s.
const FALL_S: i64 = 60;

/// Number of low bits in a message id that are not part of its time.
pub(super) const ID_TIME_SHIFT: u32 = 22;

/// A message: sequence number and row.
pub(crate) type Row = (u64, Bytes);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Log<'a> {
    pub(crate) db: &'a DataDb,
    pub(crate) bucket: Bucket,
    pub(crate) row: ChanRow,
}

pub(super) fn shape(_: DecodeError) -> StoreError {
    StoreError::Shape { what: "message row" }
}

/// Decodes a row, and returns the time of storage (in s since 1970) and the message.
pub(crate) fn decode(row: &[u8]) -> Result<(i64, Message<'_>), StoreError> {
    let (second, bytes) = decode_row(row).map_err(shape)?;
    Ok((second, Message::decode(bytes).map_err(shape)?))
}

impl Log<'_> {
    /// Passes messages from `from` on in one direction to `take`, until it returns false.
    pub(crate) fn visit(&self, from: u64, direction: Direction, mut take: impl FnMut(u64, &[u8]) -> bool) -> Result<(), StoreError> {
        let (first, last) = match direction {
            Direction::Forward => (from.max(self.row.first_seq), self.row.last_seq),
            Direction::Backward => (self.row.first_seq, from.min(self.row.last_seq)),
        };
        if first > last {
            return Ok(());
        }
        let key = |seq| keys::msg(self.bucket, ChannelNumber(self.row.number), seq);
        self.db.visit(Cf::Msg, &key(first), &key(last + 1), direction, |key, row| {
            keys::msg_decode(key).is_none_or(|(_, _, seq)| take(seq, row))
        })
    }

    /// Message with a sequence number.
    pub(crate) fn get(&self, seq: u64) -> Result<Option<Row>, StoreError> {
        let kept = (self.row.first_seq..=self.row.last_seq).contains(&seq);
        let row = if kept { self.db.get(Cf::Msg, keys::msg(self.bucket, ChannelNumber(self.row.number), seq))? } else { None };
        Ok(row.map(|row| (seq, row)))
    }

    /// Smallest sequence number that was stored at `second` or later. If there is none, returns the last sequence number plus one. If the clock was
    /// set back by more than [`FALL_S`], several positions are possible, and one of them is returned.
    pub(crate) fn since(&self, second: i64) -> Result<u64, StoreError> {
        let near = self.about(second.saturating_sub(FALL_S))?;
        Ok(self.find_time(near, Direction::Forward, |stored| stored >= second)?.unwrap_or(self.row.last_seq + 1))
    }

    /// One more than the largest sequence number that was stored before `second`. If there is none, returns the first sequence number. As with
    /// [`Self::since`], the result is ambiguous if the clock was set back by more than [`FALL_S`].
    pub(crate) fn until(&self, second: i64) -> Result<u64, StoreError> {
        if self.row.last_ms.div_euclid(1000) < second {
            return Ok(self.row.last_seq + 1);
        }
        let near = self.about(second.saturating_add(FALL_S))?.saturating_sub(1);
        Ok(self.find_time(near, Direction::Backward, |stored| stored < second)?.map_or(self.row.first_seq, |seq| seq + 1))
    }

    /// Position between messages from before `second` and later ones, found by a binary search.
    fn about(&self, second: i64) -> Result<u64, StoreError> {
        if self.row.last_ms.div_euclid(1000) < second {
            return Ok(self.row.last_seq + 1);
        }
        self.first_where(|row| decode_row(row).map(|(stored, _)| stored >= second).map_err(shape))
    }

    /// First message from `from` on, in one direction, whose time matches.
    fn find_time(&self, from: u64, direction: Direction, is_wanted: impl Fn(i64) -> bool) -> Result<Option<u64>, StoreError> {
        let (mut found, mut fault) = (None, Ok(()));
        self.visit(from, direction, |seq, row| {
            match decode_row(row) {
                Ok((stored, _)) => found = is_wanted(stored).then_some(seq),
                Err(error) => fault = Err(shape(error)),
            }
            found.is_none() && fault.is_ok()
        })?;
        fault.map(|()| found)
    }

    /// Number of messages between two sequence numbers. `to` is exclusive.
    pub(crate) fn count(&self, from: u64, to: u64) -> Result<u64, StoreError> {
        Ok(to.saturating_sub(from).saturating_sub(gone::count(self.db, self.bucket, &self.row, &(from..to))?))
    }

    /// Binary search for the first sequence number whose message satisfies `is_later`. All messages after it must satisfy `is_later` too. If there is
    /// none, returns the last sequence number plus one.
    pub(super) fn first_where(&self, is_later: impl Fn(&[u8]) -> Result<bool, StoreError>) -> Result<u64, StoreError> {
        let (mut low, mut high) = (self.row.first_seq, self.row.last_seq + 1);
        while low < high {
            let middle = low + (high - low) / 2;
            let later = self.nearest(middle, Direction::Forward)?.map_or(Ok(true), |(_, row)| is_later(&row))?;
            if later { high = middle } else { low = middle + 1 }
        }
        Ok(low)
    }

    /// Nearest message to a sequence number in one direction, including the number itself.
    pub(crate) fn nearest(&self, seq: u64, direction: Direction) -> Result<Option<Row>, StoreError> {
        if let Some(row) = self.get(seq)? {
            return Ok(Some(row));
        }
        let mut nearest = None;
        self.visit(seq, direction, |seq, row| {
            nearest = Some((seq, Bytes::copy_from_slice(row)));
            false
        })?;
        Ok(nearest)
    }

    /// Estimated size of messages in files. Messages that are not flushed yet do not count. `to` is exclusive. Unit: bytes.
    pub(crate) fn bytes(&self, from: u64, to: u64) -> u64 {
        let key = |seq| keys::msg(self.bucket, ChannelNumber(self.row.number), seq);
        self.db.range_bytes(Cf::Msg, &key(from), &key(to))
    }

    /// Newest message with this sender and client number.
    pub(crate) fn by_number(&self, uid: &str, client_msg_no: &str) -> Result<Option<Row>, StoreError> {
        let number = keys::ClientNo::number_of(uid, client_msg_no);
        let prefix = keys::idx_client_no_prefix(self.bucket, ChannelNumber(self.row.number), number);
        let rows = self.db.range(Cf::Idx, prefix, keys::prefix_end(&prefix), Direction::Forward, SAME_NUMBER_MAX)?;
        let mut seqs = rows.iter().map(|(_, value)| decode_seq(value)).collect::<Result<Vec<_>, _>>()?;
        seqs.sort_unstable();
        for seq in seqs.into_iter().rev() {
            let Some(row) = self.get(seq)? else { continue };
            // The index has only hashes, so the texts are compared here.
            let (_, message) = decode(&row.1)?;
            if message.from_uid == uid && message.client_msg_no == client_msg_no {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

/// Time at which a message id was created. Unit: s since 1970.
pub(crate) fn id_second(id: i64) -> i64 {
    (id >> ID_TIME_SHIFT).saturating_add_unsigned(EPOCH_MS).div_euclid(1000)
}

#[cfg(test)]
mod tests {
    use wk_link::record::encode_row;
    use wk_store::{Batch, Options};

    use super::*;

    #[test]
    fn times_that_fall_by_seconds_hide_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        let bucket = Bucket::of("g");
        // About one message every 7 s. Each is stored up to a minute after its time was taken.
        let times: Vec<i64> = (1..=300_i64).map(|n| 1_000 + n * 7 - n * n % 61).collect();
        let mut batch = Batch::new();
        for (seq, time) in (1..).zip(&times) {
            batch.put(Cf::Msg, keys::msg(bucket, ChannelNumber(7), seq), encode_row(*time, b""));
        }
        db.write(&batch).unwrap();
        let last_ms = times[299] * 1000;
        let log = Log { db: &db, bucket, row: ChanRow { number: 7, first_seq: 1, last_seq: 300, last_ms, ..ChanRow::default() } };
        for second in 900..3_200 {
            let since = (1..).zip(&times).find(|(_, time)| **time >= second).map_or(301, |(seq, _)| seq);
            let until = (1..).zip(&times).filter(|(_, time)| **time < second).last().map_or(1, |(seq, _)| seq + 1);
            assert_eq!((log.since(second).unwrap(), log.until(second).unwrap()), (since, until), "{second}");
        }
    }
}
