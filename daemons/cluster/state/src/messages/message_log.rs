//! Reads the messages of one channel by sequence number and by time.

use bytes::Bytes;
use wk_link::codec::DecodeError;
use wk_link::record::{Message, decode_row};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;
use wk_types::message_ids::EPOCH_MS;

use super::rows::{ChannelRow, decode_seq};
use super::seq_index::{Layer, SeqIndex};
use super::seq_range::SeqRange;
use super::tombstones;
use crate::limits::SAME_MSG_NO_ROWS_MAX;

/// Maximum amount by which the timestamp of a message may be earlier than that of the previous message. This happens
/// with messages imported from the original server, which assigned timestamps before sequence numbers. Unit: s.
pub(crate) const TIME_REGRESSION_MAX_S: i64 = 60;

/// Number of low bits in a message id that are not part of its time.
pub(crate) const ID_TIME_SHIFT: u32 = 22;

/// A message: sequence number and row.
pub(crate) type SeqRow = (u64, Bytes);

#[derive(Debug, Clone, Copy)]
pub struct MessageLog<'a> {
    pub db: &'a DataDb,
    pub bucket: Bucket,
    pub row: ChannelRow,
}

pub(crate) fn malformed_row(_: DecodeError) -> StoreError {
    StoreError::Malformed { what: "message row" }
}

/// Decodes a row, and returns the time of storage (in s since 1970) and the message.
pub fn decode_message(row: &[u8]) -> Result<(i64, Message<'_>), StoreError> {
    let (time_s, bytes) = decode_row(row).map_err(malformed_row)?;
    Ok((time_s, Message::decode(bytes).map_err(malformed_row)?))
}

impl MessageLog<'_> {
    /// Passes messages from `from` on in one direction to `on_row`, until it returns false.
    pub fn scan(
        &self,
        from: u64,
        direction: Direction,
        on_row: impl FnMut(u64, &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let seq_range = match direction {
            Direction::Forward => SeqRange::new(self.bucket, &self.row, from, u64::MAX),
            Direction::Backward => SeqRange::new(self.bucket, &self.row, 0, from),
        };
        seq_range.scan(self.db, direction, on_row)
    }

    /// Message with a sequence number.
    pub fn get(&self, seq: u64) -> Result<Option<SeqRow>, StoreError> {
        let is_retained = (self.row.first_seq..=self.row.last_seq).contains(&seq);
        let row = if is_retained {
            self.db.get(Cf::Msg, keys::msg(self.bucket, ChannelNumber(self.row.channel_number), seq))?
        } else {
            None
        };
        Ok(row.map(|row| (seq, row)))
    }

    /// Smallest sequence number that was stored at `time_s` or later. If there is none, returns the last sequence
    /// number plus one. If the clock was set back by more than [`TIME_REGRESSION_MAX_S`], several positions are
    /// possible, and one of them is returned.
    pub fn first_seq_since(&self, time_s: i64) -> Result<u64, StoreError> {
        let approx_seq = self.approx_seq_at(time_s.saturating_sub(TIME_REGRESSION_MAX_S))?;
        Ok(self
            .find_by_time(approx_seq, Direction::Forward, |stored_s| stored_s >= time_s)?
            .unwrap_or(self.row.last_seq + 1))
    }

    /// One more than the largest sequence number that was stored before `time_s`. If there is none, returns the first
    /// sequence number. As with [`Self::first_seq_since`], the result is ambiguous if the clock was set back by more
    /// than [`TIME_REGRESSION_MAX_S`].
    pub fn end_seq_before(&self, time_s: i64) -> Result<u64, StoreError> {
        if self.row.last_time_ms.div_euclid(1000) < time_s {
            return Ok(self.row.last_seq + 1);
        }
        let approx_seq = self.approx_seq_at(time_s.saturating_add(TIME_REGRESSION_MAX_S))?.saturating_sub(1);
        Ok(self
            .find_by_time(approx_seq, Direction::Backward, |stored_s| stored_s < time_s)?
            .map_or(self.row.first_seq, |seq| seq + 1))
    }

    /// Position between messages from before `time_s` and later ones, found by a binary search.
    fn approx_seq_at(&self, time_s: i64) -> Result<u64, StoreError> {
        if self.row.last_time_ms.div_euclid(1000) < time_s {
            return Ok(self.row.last_seq + 1);
        }
        self.partition_point(|row| decode_row(row).map(|(stored_s, _)| stored_s >= time_s).map_err(malformed_row))
    }

    /// First message from `from` on, in one direction, whose time matches.
    fn find_by_time(
        &self,
        from: u64,
        direction: Direction,
        matches: impl Fn(i64) -> bool,
    ) -> Result<Option<u64>, StoreError> {
        let mut found = None;
        let mut result = Ok(());
        self.scan(from, direction, |seq, row| {
            match decode_row(row) {
                Ok((stored_s, _)) => found = matches(stored_s).then_some(seq),
                Err(error) => result = Err(malformed_row(error)),
            }
            found.is_none() && result.is_ok()
        })?;
        result.map(|()| found)
    }

    /// Number of messages between two sequence numbers. `to` is exclusive.
    pub fn count(&self, from: u64, to: u64) -> Result<u64, StoreError> {
        let missing = if self.row.has_counts {
            let seqs = from.max(self.row.first_seq)..to.min(u64::from(self.row.last_tombstone_seq) + 1);
            SeqIndex::new(self.bucket, self.row.channel_number).count(self.db, Layer::Missing, seqs)?
        } else {
            tombstones::count(self.db, self.bucket, &self.row, &(from..to))?
        };
        Ok(to.saturating_sub(from).saturating_sub(missing))
    }

    /// Binary search for the first sequence number whose message satisfies `is_later`. All messages after it must
    /// satisfy `is_later` too. If there is none, returns the last sequence number plus one.
    pub(crate) fn partition_point(
        &self,
        is_later: impl Fn(&[u8]) -> Result<bool, StoreError>,
    ) -> Result<u64, StoreError> {
        let mut low = self.row.first_seq;
        let mut high = self.row.last_seq + 1;
        while low < high {
            let middle = low + (high - low) / 2;
            let later = self.nearest(middle, Direction::Forward)?.map_or(Ok(true), |(_, row)| is_later(&row))?;
            if later { high = middle } else { low = middle + 1 }
        }
        Ok(low)
    }

    /// Nearest message to a sequence number in one direction, including the number itself.
    pub fn nearest(&self, seq: u64, direction: Direction) -> Result<Option<SeqRow>, StoreError> {
        if let Some(row) = self.get(seq)? {
            return Ok(Some(row));
        }
        let mut nearest = None;
        self.scan(seq, direction, |seq, row| {
            nearest = Some((seq, Bytes::copy_from_slice(row)));
            false
        })?;
        Ok(nearest)
    }

    /// Estimated size of messages in files. Messages that are not flushed yet do not count. `to` is exclusive. Unit:
    /// bytes.
    pub fn estimate_bytes(&self, from: u64, to: u64) -> u64 {
        self.db.range_bytes(Cf::Msg, &self.row_key(from), &self.row_key(to))
    }

    fn row_key(&self, seq: u64) -> [u8; 18] {
        keys::msg(self.bucket, ChannelNumber(self.row.channel_number), seq)
    }

    /// Newest message with this sender and `client_msg_no`.
    pub fn find_by_client_msg_no(&self, uid: &str, client_msg_no: &str) -> Result<Option<SeqRow>, StoreError> {
        let msg_no_hash = keys::ClientMsgHash::hash_msg_no(uid, client_msg_no);
        let prefix = keys::idx_client_msg_no_prefix(self.bucket, ChannelNumber(self.row.channel_number), msg_no_hash);
        let rows =
            self.db.range(Cf::Idx, prefix, keys::prefix_end(&prefix), Direction::Forward, SAME_MSG_NO_ROWS_MAX)?;
        let mut seqs = rows.iter().map(|(_, value)| decode_seq(value)).collect::<Result<Vec<_>, _>>()?;
        seqs.sort_unstable();
        for seq in seqs.into_iter().rev() {
            let Some(row) = self.get(seq)? else { continue };
            // The index has only hashes, so the texts are compared here.
            let (_, message) = decode_message(&row.1)?;
            if message.from_uid == uid && message.client_msg_no == client_msg_no {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

/// Time at which a message id was created. Unit: s since 1970.
pub fn id_time_s(id: i64) -> i64 {
    id_time_ms(id).div_euclid(1000)
}

pub(super) fn id_time_ms(id: i64) -> i64 {
    (id >> ID_TIME_SHIFT).saturating_add_unsigned(EPOCH_MS)
}

#[cfg(test)]
mod tests {
    use wk_link::record::encode_row;
    use wk_store::{Batch, Options};

    use super::*;

    #[test]
    fn time_lookup_tolerates_small_timestamp_regressions() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let bucket = Bucket::for_key("g");
        // About one message every 7 s. Each is stored up to a minute after its time was taken.
        let times: Vec<i64> = (1..=300_i64).map(|n| 1_000 + n * 7 - n * n % 61).collect();
        let mut batch = Batch::new();
        for (seq, time) in (1..).zip(&times) {
            batch.put(Cf::Msg, keys::msg(bucket, ChannelNumber(7), seq), encode_row(*time, b""));
        }
        db.write(&batch).unwrap();
        let last_time_ms = times[299] * 1000;
        let log = MessageLog {
            db: &db,
            bucket,
            row: ChannelRow { channel_number: 7, first_seq: 1, last_seq: 300, last_time_ms, ..ChannelRow::default() },
        };
        for time_s in 900..3_200 {
            let since = (1..).zip(&times).find(|(_, time)| **time >= time_s).map_or(301, |(seq, _)| seq);
            let until = (1..).zip(&times).filter(|(_, time)| **time < time_s).last().map_or(1, |(seq, _)| seq + 1);
            assert_eq!(
                (log.first_seq_since(time_s).unwrap(), log.end_seq_before(time_s).unwrap()),
                (since, until),
                "{time_s}"
            );
        }
    }
}
