//! Replaces the payload of stored messages. Their sequence numbers, ids and times stay.
//!
//! The entry has the whole new row, and the version that the editor expects. The time of the newest edit is stored in
//! the row of the channel. It cannot be taken from the index, because the nodes drop the index rows of trimmed messages
//! at different times.

use bytes::{Bytes, BytesMut};
use wk_link::record::{EDIT_INFO_BYTES_MAX, EditInfo, Message, ROW_HEADER_BYTES, decode_row, original_payload_hash};
use wk_message_text::is_recall_payload;
use wk_proto::cluster::v1::MessageChange;
use wk_store::{Cf, ChannelNumber, StoreError, keys};
use wk_types::Bucket;

use super::{MessageWriter, check_message, load_channel};
use crate::error::RequestRefusal;
use crate::messages::changes::ChangeRow;
use crate::messages::command::{Edit, StreamEnd};
use crate::messages::message_log::decode_message;
use crate::messages::response::{EditResult, refusal_response};
use crate::messages::rows::ChannelRow;
use crate::messages::tombstones;

/// Checks an edit without reading stored rows.
///
/// # Errors
/// The first problem that was found.
pub fn check_edit(edit: &Edit<'_>) -> Result<(), RequestRefusal> {
    let (_, bytes) = decode_row(edit.row).map_err(|_| RequestRefusal::rejected("message has no time"))?;
    let (message, _) = check_message(bytes)?;
    if original_payload_hash(&message, bytes).is_none() || edit.expected_version == u32::MAX {
        return Err(RequestRefusal::rejected("message lacks the hash of what was sent, or was edited too often"));
    }
    Ok(())
}

impl MessageWriter<'_> {
    /// Applies an edit.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::messages) fn edit(&mut self, edit: &Edit<'_>) -> Result<Bytes, StoreError> {
        let bucket = match check_edit(edit).and_then(|()| self.check_bucket(edit.channel_id)) {
            Ok(bucket) => bucket,
            Err(refusal) => return Ok(refusal_response(refusal)),
        };
        let key = keys::chan(bucket, edit.channel_type, edit.channel_id.as_bytes());
        let mut row = load_channel(self.db, self.cache, &key)?;
        let Some(last_edit) = self.last_edit(bucket, &row, edit.seq)? else { return Ok(EditResult::Missing.encode()) };
        let version = last_edit.map_or(0, |last_edit| last_edit.version);
        if version != edit.expected_version {
            let retry = last_edit.filter(|last_edit| {
                (last_edit.version, last_edit.request_hash) == (edit.expected_version + 1, edit.request_hash)
            });
            let result = retry.map_or(EditResult::Conflict(version), |last_edit| EditResult::Done {
                version,
                time_ms: last_edit.time_ms,
            });
            return Ok(result.encode());
        }
        // Clients request the edits after the newest edit time that they know, so each edit needs a later time.
        row.last_edit_ms = self.restores.clamp_time_ms(self.now_ms).max(row.last_edit_ms + 1);
        // Converts the row to the newest version. All programs that support edits can read it.
        row.senders.get_or_insert_default();
        let edit_info = EditInfo {
            version: version + 1,
            time_ms: row.last_edit_ms,
            request_hash: edit.request_hash,
            change: edit.change,
        };
        let mut message = BytesMut::with_capacity(edit.row.len() + EDIT_INFO_BYTES_MAX);
        message.extend_from_slice(edit.row);
        edit_info.encode(&mut message);
        let message = message.freeze();
        let channel_number = ChannelNumber(row.channel_number);
        if let Some(last_edit) = last_edit {
            self.batch.delete(Cf::Idx, keys::idx_edited(bucket, channel_number, last_edit.time_ms));
        }
        self.batch.put(Cf::Idx, keys::idx_edited(bucket, channel_number, edit_info.time_ms), edit.seq.to_be_bytes());
        self.batch.put(Cf::Msg, keys::msg(bucket, channel_number, edit.seq), &message);
        self.overlay.messages.insert((row.channel_number, edit.seq), message.slice(ROW_HEADER_BYTES..));
        self.overlay.mentions.remove(self.db, self.batch, bucket, &row, edit.seq)?;
        let (_, edited) = decode_message(edit.row)?;
        if self.track_chat_state {
            self.overlay.mentions.add(self.batch, bucket, &mut row, edit.seq, &edited);
        }
        if row.last_reaction_seq != 0 && is_recall_payload(edited.payload) {
            self.overlay.reactions.remove_message(self.db, self.batch, bucket, &row, edit.seq)?;
        }
        self.put_row(&key, row);
        if edit.change != MessageChange::Unspecified {
            self.record_change(edit.change, (edit.channel_type, edit.channel_id), &row, edit.seq);
        }
        Ok(EditResult::Done { version: edit_info.version, time_ms: edit_info.time_ms }.encode())
    }

    /// Records the end of a stream in the journal. The message stays as it is.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::messages) fn end_stream(&mut self, end: &StreamEnd<'_>) -> Result<Bytes, StoreError> {
        let bucket = match self.check_bucket(end.channel_id) {
            Ok(bucket) => bucket,
            Err(refusal) => return Ok(refusal_response(refusal)),
        };
        let row = load_channel(self.db, self.cache, &keys::chan(bucket, end.channel_type, end.channel_id.as_bytes()))?;
        let Some(last_edit) = self.last_edit(bucket, &row, end.seq)? else { return Ok(EditResult::Missing.encode()) };
        self.record_change(MessageChange::StreamEnd, (end.channel_type, end.channel_id), &row, end.seq);
        let (version, time_ms) = last_edit.map_or((0, 0), |last_edit| (last_edit.version, last_edit.time_ms));
        Ok(EditResult::Done { version, time_ms }.encode())
    }

    fn record_change(
        &mut self,
        change: MessageChange,
        (channel_type, channel_id): (u8, &str),
        row: &ChannelRow,
        seq: u64,
    ) {
        let time_s = self.now_ms.div_euclid(1000);
        self.overlay.change_row = Some(
            ChangeRow {
                change,
                time_s,
                channel_type,
                channel_id,
                channel_number: row.channel_number,
                seq,
                deleted_records: &[],
            }
            .encode(),
        );
    }

    /// Last edit of a message. `None`: there is no such message. `Some(None)`: it was never edited.
    pub(super) fn last_edit(
        &self,
        bucket: Bucket,
        row: &ChannelRow,
        seq: u64,
    ) -> Result<Option<Option<EditInfo>>, StoreError> {
        let seqs = seq..seq.saturating_add(1);
        let is_retained = row.channel_number != 0 && (row.first_seq..=row.last_seq).contains(&seq);
        if !is_retained
            || tombstones::count(self.db, bucket, row, &seqs)? + self.overlay.count_missing(row.channel_number, &seqs)
                > 0
        {
            return Ok(None);
        }
        if let Some(bytes) = self.overlay.messages.get(&(row.channel_number, seq)) {
            return read_edit(bytes).map(Some);
        }
        match self.db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(row.channel_number), seq))? {
            Some(value) => {
                let (_, bytes) = decode_row(&value).map_err(|_| StoreError::Malformed { what: "message row" })?;
                read_edit(bytes).map(Some)
            }
            // The message is in the same batch, and has neither a `client_msg_no` nor an edit.
            None => Ok(Some(None)),
        }
    }
}

fn read_edit(bytes: &[u8]) -> Result<Option<EditInfo>, StoreError> {
    let message = Message::decode(bytes).map_err(|_| StoreError::Malformed { what: "message row" })?;
    Ok(EditInfo::read(bytes.get(message.encoded_len()..).unwrap_or_default()))
}
