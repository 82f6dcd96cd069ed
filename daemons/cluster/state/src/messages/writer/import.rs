//! Stores messages from another server with their sequence numbers, as `ImportRequest` in
//! `proto/wk/cluster/v1/messages.proto` describes.

use bytes::Bytes;
use wk_link::codec::Reader;
use wk_link::record::{StoredMessage, decode_row};
use wk_store::{Cf, ChannelNumber, StoreError, keys};
use wk_types::Bucket;

use super::{DecodedMessage, MessageWriter, check_message, dedup_key, load_channel, mark_list_changed};
use crate::error::RequestRefusal;
use crate::limits::MESSAGE_SEQ_MAX;
use crate::messages::command::Import;
use crate::messages::expiry_index::end_of_second_ms;
use crate::messages::response::{imported_response, refusal_response};
use crate::messages::rows::{ChannelRow, Tombstone, seq_u32};
use crate::messages::seq_index::Layer;

/// Message from another server.
#[derive(Debug)]
pub struct ImportedMessage<'a> {
    seq: u64,
    time_s: u32,
    /// Row to be stored here.
    row: &'a [u8],
    message: DecodedMessage<'a>,
}

impl ImportedMessage<'_> {
    pub fn has_lifetime(&self) -> bool {
        self.message.0.expire != 0
    }
}

/// Checks the messages of an import without reading stored rows.
///
/// # Errors
/// The first problem that was found.
pub fn check_import<'a>(import: &Import<'a>) -> Result<Vec<ImportedMessage<'a>>, RequestRefusal> {
    let mut messages = Vec::new();
    let mut last = import.after_seq;
    let mut reader = Reader::new(import.records);
    while !reader.is_empty() {
        let (seq, row) =
            StoredMessage::read_row(&mut reader).map_err(|_| RequestRefusal::rejected("messages are broken"))?;
        if seq <= last || seq > MESSAGE_SEQ_MAX {
            return Err(RequestRefusal::rejected("sequences do not grow, or are out of range"));
        }
        let (time_s, bytes) = decode_row(row).map_err(|_| RequestRefusal::rejected("message has no time"))?;
        let time_s =
            u32::try_from(time_s).map_err(|_| RequestRefusal::rejected("time of a message is out of range"))?;
        messages.push(ImportedMessage { seq, time_s, row, message: check_message(bytes)? });
        last = seq;
    }
    Ok(messages)
}

impl MessageWriter<'_> {
    /// Applies an import. COMPAT: `indexes_expiry` is true below feature level 12.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::messages) fn import(
        &mut self,
        import: &Import<'_>,
        indexes_expiry: bool,
    ) -> Result<Bytes, StoreError> {
        let (bucket, messages) =
            match self.check_bucket(import.channel_id).and_then(|bucket| Ok((bucket, check_import(import)?))) {
                Ok(checked) => checked,
                Err(refusal) => return Ok(refusal_response(refusal)),
            };
        let key = keys::chan(bucket, import.channel_type, import.channel_id.as_bytes());
        let mut row = load_channel(self.db, self.cache, &key)?;
        if (row.last_seq, row.last_message_id) != (import.after_seq, import.after_id) {
            let is_applied = messages.last().map_or(Ok(false), |last| self.is_imported(bucket, &row, last))?;
            return Ok(imported_response(is_applied, &row));
        }
        let old_row = row;
        row.claimed_by_import = import.has_more;
        if row.last_seq == 0 && messages.is_empty() && !import.has_more {
            // The channel was claimed, but got no messages.
            self.batch.delete(Cf::Chan, &key);
            row = ChannelRow::default();
            self.cache.put(&key, row);
        } else {
            if row.channel_number == 0 {
                (row.channel_number, row.first_seq) = (*self.next_channel_number, 1);
                *self.next_channel_number += 1;
            }
            // Converts the row. All programs that support imports can read this version.
            row.senders.get_or_insert_default();
            for message in &messages {
                self.put_imported(bucket, &mut row, message)?;
                if self.track_chat_state && indexes_expiry {
                    let channel = (import.channel_type, import.channel_id);
                    self.put_expiry(bucket, channel, &row, &message.message.0, end_of_second_ms(message.time_s.into()));
                }
            }
            self.put_row(&key, row);
        }
        mark_list_changed(self.batch, bucket, &old_row, &row);
        self.batch.record_message_time(bucket, row.last_time_ms);
        Ok(imported_response(true, &row))
    }

    /// Whether a message was already imported.
    fn is_imported(
        &self,
        bucket: Bucket,
        row: &ChannelRow,
        imported: &ImportedMessage<'_>,
    ) -> Result<bool, StoreError> {
        let found = self.find_duplicate(bucket, row, &imported.message, dedup_key(&imported.message))?;
        Ok(found.is_some_and(|found| (found.seq, found.message_id) == (imported.seq, imported.message.0.message_id)))
    }

    fn put_imported(
        &mut self,
        bucket: Bucket,
        row: &mut ChannelRow,
        imported: &ImportedMessage<'_>,
    ) -> Result<(), StoreError> {
        let (message, bytes) = &imported.message;
        if row.first_seq > row.last_seq {
            // The channel has no older messages.
            (row.first_seq, row.first_time_s) = (imported.seq, imported.time_s);
        } else {
            self.skip_seqs(bucket, row, imported.seq)?;
        }
        row.last_seq = imported.seq;
        row.last_message_id = message.message_id;
        row.last_time_ms = i64::from(imported.time_s) * 1000;
        self.batch.put(Cf::Msg, keys::msg(bucket, ChannelNumber(row.channel_number), imported.seq), imported.row);
        self.put_index(bucket, row, message, bytes, dedup_key(&imported.message));
        self.put_sender(bucket, row, message.from_uid);
        if self.track_chat_state {
            self.overlay.mentions.add(self.batch, bucket, row, imported.seq, message);
        }
        Ok(())
    }

    /// Skips the sequence numbers between the channel's last one and `next`. They are never used.
    pub(super) fn skip_seqs(&mut self, bucket: Bucket, row: &mut ChannelRow, next: u64) -> Result<(), StoreError> {
        let last = next - 1;
        let count = next - 1 - row.last_seq;
        if count > 0 {
            let tombstone = Tombstone::Skipped(seq_u32(count));
            self.batch.put(
                Cf::Idx,
                keys::idx_tombstone(bucket, ChannelNumber(row.channel_number), last),
                tombstone.encode(),
            );
            self.overlay.tombstones.insert((row.channel_number, last), tombstone);
            self.overlay.counts.prepare(row);
            (row.last_seq, row.last_tombstone_seq) = (last, seq_u32(last));
            self.overlay.counts.insert(self.db, bucket, row, Layer::Missing, tombstone.seqs(last))?;
        }
        Ok(())
    }
}
