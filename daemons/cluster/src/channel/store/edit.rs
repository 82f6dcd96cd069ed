//! Replaces the payload of stored messages. Their sequence numbers, ids and times stay.

use bytes::{Bytes, BytesMut};
use wk_link::record::{EDITED_BYTES, Edited, Message, ROW_HEAD_BYTES, decode_row, sent_payload};
use wk_proto::cluster::v1::MessageChange;
use wk_store::{Cf, ChannelNumber, StoreError, keys};
use wk_types::Bucket;

use super::{Store, channel, check_message};
use crate::channel::changes::ChangeRow;
use crate::channel::command::{Edit, EditResult, StreamEnd, refuse};
use crate::channel::gone;
use crate::channel::rows::ChanRow;
use crate::error::Refusal;

/// Checks an edit without reading stored rows.
///
/// # Errors
/// The first problem that was found.
pub(crate) fn check_edit(edit: &Edit<'_>) -> Result<(), Refusal> {
    let (_, bytes) = decode_row(edit.row).map_err(|_| Refusal::rejected("message has no time"))?;
    let (message, _) = check_message(bytes)?;
    if sent_payload(&message, bytes).is_none() || edit.expected == u32::MAX {
        return Err(Refusal::rejected("message lacks the hash of what was sent, or was edited too often"));
    }
    Ok(())
}

impl Store<'_> {
    /// Applies an edit.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::channel) fn edit(&mut self, edit: &Edit<'_>) -> Result<Bytes, StoreError> {
        let bucket = match check_edit(edit).and_then(|()| self.own_bucket(edit.id)) {
            Ok(bucket) => bucket,
            Err(refusal) => return Ok(refuse(refusal)),
        };
        let key = keys::chan(bucket, edit.kind, edit.id.as_bytes());
        let mut row = channel(self.db, self.cache, &key)?;
        let Some(last) = self.last_edit(bucket, &row, edit.seq)? else { return Ok(EditResult::Missing.encode()) };
        let version = last.map_or(0, |last| last.version);
        if version != edit.expected {
            let again = last.filter(|last| (last.version, last.request) == (edit.expected + 1, edit.request));
            let result = again.map_or(EditResult::Conflict(version), |last| EditResult::Done { version, time_ms: last.time_ms });
            return Ok(result.encode());
        }
        // Clients request the edits after the newest edit time that they know, so each edit needs a later time.
        row.edited_ms = self.restores.time_ms(self.now_ms).max(row.edited_ms + 1);
        // Converts the row to the newest version. All programs that support edits can read it.
        row.senders.get_or_insert_default();
        let edited = Edited { version: version + 1, time_ms: row.edited_ms, request: edit.request, change: edit.change };
        let mut message = BytesMut::with_capacity(edit.row.len() + EDITED_BYTES);
        message.extend_from_slice(edit.row);
        edited.encode(&mut message);
        let (message, number) = (message.freeze(), ChannelNumber(row.number));
        if let Some(last) = last {
            self.batch.delete(Cf::Idx, keys::idx_edited(bucket, number, last.time_ms));
        }
        self.batch.put(Cf::Idx, keys::idx_edited(bucket, number, edited.time_ms), edit.seq.to_be_bytes());
        self.batch.put(Cf::Msg, keys::msg(bucket, number, edit.seq), &message);
        self.overlay.messages.insert((row.number, edit.seq), message.slice(ROW_HEAD_BYTES..));
        self.put_row(&key, row);
        if edit.change != MessageChange::Unspecified {
            self.record_change(edit.change, (edit.kind, edit.id), &row, edit.seq);
        }
        Ok(EditResult::Done { version: edited.version, time_ms: edited.time_ms }.encode())
    }

    /// Records the end of a stream in the journal. The message stays as it is.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::channel) fn end_stream(&mut self, end: &StreamEnd<'_>) -> Result<Bytes, StoreError> {
        let bucket = match self.own_bucket(end.id) {
            Ok(bucket) => bucket,
            Err(refusal) => return Ok(refuse(refusal)),
        };
        let row = channel(self.db, self.cache, &keys::chan(bucket, end.kind, end.id.as_bytes()))?;
        let Some(last) = self.last_edit(bucket, &row, end.seq)? else { return Ok(EditResult::Missing.encode()) };
        self.record_change(MessageChange::StreamEnd, (end.kind, end.id), &row, end.seq);
        let (version, time_ms) = last.map_or((0, 0), |last| (last.version, last.time_ms));
        Ok(EditResult::Done { version, time_ms }.encode())
    }

    fn record_change(&mut self, change: MessageChange, (kind, id): (u8, &str), row: &ChanRow, seq: u64) {
        let time_s = self.now_ms.div_euclid(1000);
        self.overlay.change = Some(ChangeRow { change, time_s, kind, id, number: row.number, seq, deleted: &[] }.encode());
    }

    /// Last edit of a message. `None`: there is no such message. `Some(None)`: it was never edited.
    fn last_edit(&self, bucket: Bucket, row: &ChanRow, seq: u64) -> Result<Option<Option<Edited>>, StoreError> {
        let seqs = seq..seq.saturating_add(1);
        let known = row.number != 0 && (row.first_seq..=row.last_seq).contains(&seq);
        if !known || gone::count(self.db, bucket, row, &seqs)? + self.overlay.count_gone(row.number, &seqs) > 0 {
            return Ok(None);
        }
        let edited = |bytes: &[u8]| {
            let message = Message::decode(bytes).map_err(|_| StoreError::Shape { what: "message row" })?;
            Ok(Some(Edited::read(bytes.get(message.encoded_len()..).unwrap_or_default())))
        };
        if let Some(bytes) = self.overlay.messages.get(&(row.number, seq)) {
            return edited(bytes);
        }
        match self.db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(row.number), seq))? {
            Some(value) => edited(decode_row(&value).map_err(|_| StoreError::Shape { what: "message row" })?.1),
            // The message is in the same batch, and has neither a client number nor an edit.
            None => Ok(Some(None)),
        }
    }
}
