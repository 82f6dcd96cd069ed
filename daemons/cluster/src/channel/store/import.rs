//! Stores messages from another server with their sequence numbers, as `ImportRequest` in `proto/wk/cluster/v1/cluster.proto` describes.

use bytes::Bytes;
use wk_link::codec::Reader;
use wk_link::record::{Stored, decode_row};
use wk_store::{Cf, ChannelNumber, StoreError, keys};
use wk_types::Bucket;

use super::{Decoded, Store, channel, check_message, client_no, touch};
use crate::channel::command::{Import, answer_imported, refuse};
use crate::channel::rows::{ChanRow, Gone, seq_u32};
use crate::error::Refusal;
use crate::limits::MESSAGE_SEQ_MAX;

/// Message from another server.
#[derive(Debug)]
pub(crate) struct Old<'a> {
    seq: u64,
    second: u32,
    /// Row to be stored here.
    row: &'a [u8],
    message: Decoded<'a>,
}

/// Checks the messages of an import without reading stored rows.
///
/// # Errors
/// The first problem that was found.
pub(crate) fn check_import<'a>(import: &Import<'a>) -> Result<Vec<Old<'a>>, Refusal> {
    let mut messages = Vec::new();
    let mut last = import.after_seq;
    let mut r = Reader::new(import.records);
    while !r.is_empty() {
        let (seq, row) = Stored::read_row(&mut r).map_err(|_| Refusal::rejected("messages are broken"))?;
        if seq <= last || seq > MESSAGE_SEQ_MAX {
            return Err(Refusal::rejected("sequences do not grow, or are out of range"));
        }
        let (second, bytes) = decode_row(row).map_err(|_| Refusal::rejected("message has no time"))?;
        let second = u32::try_from(second).map_err(|_| Refusal::rejected("time of a message is out of range"))?;
        messages.push(Old { seq, second, row, message: check_message(bytes)? });
        last = seq;
    }
    Ok(messages)
}

impl Store<'_> {
    /// Applies an import.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::channel) fn import(&mut self, import: &Import<'_>) -> Result<Bytes, StoreError> {
        let (bucket, messages) = match self.own_bucket(import.id).and_then(|bucket| Ok((bucket, check_import(import)?))) {
            Ok(accepted) => accepted,
            Err(refusal) => return Ok(refuse(refusal)),
        };
        let key = keys::chan(bucket, import.kind, import.id.as_bytes());
        let mut row = channel(self.db, self.cache, &key)?;
        if (row.last_seq, row.last_message_id) != (import.after_seq, import.after_id) {
            let done = messages.last().map_or(Ok(false), |last| self.has(bucket, &row, last))?;
            return Ok(answer_imported(done, &row));
        }
        let old = row;
        row.claimed = import.more;
        if row.last_seq == 0 && messages.is_empty() && !import.more {
            // The channel was claimed, but got no messages.
            self.batch.delete(Cf::Chan, &key);
            row = ChanRow::default();
            self.cache.put(&key, row);
        } else {
            if row.number == 0 {
                (row.number, row.first_seq) = (*self.next_number, 1);
                *self.next_number += 1;
            }
            // Converts the row. All programs that support imports can read this version.
            row.senders.get_or_insert_default();
            messages.iter().for_each(|message| self.put_old(bucket, &mut row, message));
            self.put_row(&key, row);
        }
        touch(self.batch, bucket, &old, &row);
        self.batch.wrote(bucket, row.last_ms);
        Ok(answer_imported(true, &row))
    }

    /// Whether a message was already imported.
    fn has(&self, bucket: Bucket, row: &ChanRow, old: &Old<'_>) -> Result<bool, StoreError> {
        let found = self.find(bucket, row, &old.message, client_no(&old.message))?;
        Ok(found.is_some_and(|found| (found.seq, found.message_id) == (old.seq, old.message.0.message_id)))
    }

    fn put_old(&mut self, bucket: Bucket, row: &mut ChanRow, old: &Old<'_>) {
        let (message, bytes) = &old.message;
        if row.first_seq > row.last_seq {
            // The channel has no older messages.
            (row.first_seq, row.first_s) = (old.seq, old.second);
        } else {
            self.skip(bucket, row, old.seq);
        }
        row.last_seq = old.seq;
        row.last_message_id = message.message_id;
        row.last_ms = i64::from(old.second) * 1000;
        self.batch.put(Cf::Msg, keys::msg(bucket, ChannelNumber(row.number), old.seq), old.row);
        self.put_index(bucket, row, message, bytes, client_no(&old.message));
        self.put_sender(bucket, row, message.from_uid);
    }

    /// Skips the sequence numbers between the channel's last one and `next`. They are never used.
    pub(super) fn skip(&mut self, bucket: Bucket, row: &mut ChanRow, next: u64) {
        let (last, count) = (next - 1, next - 1 - row.last_seq);
        if count > 0 {
            let gone = Gone::Skipped(seq_u32(count));
            self.batch.put(Cf::Idx, keys::idx_gone(bucket, ChannelNumber(row.number), last), gone.encode());
            self.overlay.gone.insert((row.number, last), gone);
            (row.last_seq, row.gone_seq) = (last, seq_u32(last));
        }
    }
}
