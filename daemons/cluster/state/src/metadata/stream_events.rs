//! Current state of message streams, built from their events (`docs/reference/semantics.md` §12).
//!
//! A stream has a head row (revision, last sequence number, last event from each api) and one row for each event key.
//! While the text of an event key grows, each save adds a row with only the new piece. When the event key ends, the
//! pieces are joined in its row.
//!
//! The revision of a save must be the stored revision plus one, otherwise it is refused. So a late save by an earlier
//! owner cannot undo changes of its successor.

use std::collections::HashMap;

use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{MetaTable, meta, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_types::Bucket;
use wk_types::limits::ID_BYTES_MAX;

use super::keys;
use super::overlay::Overlay;
use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX, STREAM_SAVE_BYTES_MAX, STREAM_SAVE_KEYS_MAX};

const TABLE: MetaTable = MetaTable::StreamEvents;
const VERSION: u8 = 1;

/// Kind of a row. It comes after the name of the stream in the key.
const KIND_HEAD: u8 = 0;
const KIND_EVENT_KEY: u8 = 1;
const KIND_PIECE: u8 = 2;

/// Prefix of the keys of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamKeys {
    bucket: Bucket,
    encoded_name: Vec<u8>,
}

impl StreamKeys {
    /// Finds the keys of a stream.
    ///
    /// # Errors
    /// The channel or the `client_msg_no` is invalid.
    pub fn new(stream_ref: Option<&pb::StreamRef>) -> Result<Self, RequestRefusal> {
        let stream_ref = stream_ref.ok_or_else(|| RequestRefusal::rejected("events of no stream"))?;
        let channel = stream_ref.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("stream has no channel"))?;
        let mut encoded_name =
            vec![u8::try_from(channel.r#type).map_err(|_| RequestRefusal::rejected("channel type is out of range"))?];
        keys::put_id(&mut encoded_name, &channel.id)?;
        put_text(&mut encoded_name, &stream_ref.client_msg_no)?;
        Ok(Self { bucket: keys::bucket(&channel.id), encoded_name })
    }

    pub fn bucket(&self) -> Bucket {
        self.bucket
    }

    /// Prefix of the keys of all rows of the stream.
    pub fn prefix(&self) -> Vec<u8> {
        meta(self.bucket, TABLE, &self.encoded_name)
    }

    fn kind_prefix(&self, kind: u8) -> Vec<u8> {
        let mut key = self.prefix();
        key.push(kind);
        key
    }

    pub fn head_key(&self) -> Vec<u8> {
        self.kind_prefix(KIND_HEAD)
    }

    /// Key of the row for an event key.
    pub fn event_key(&self, name: &str) -> Vec<u8> {
        let mut key = self.kind_prefix(KIND_EVENT_KEY);
        key.extend_from_slice(name.as_bytes());
        key
    }

    /// Key of a piece of text.
    ///
    /// # Errors
    /// The name of the event key is empty or too long.
    pub fn piece_key(&self, name: &str, number: u32) -> Result<Vec<u8>, RequestRefusal> {
        let mut key = self.kind_prefix(KIND_PIECE);
        put_text(&mut key, name)?;
        key.extend_from_slice(&number.to_be_bytes());
        Ok(key)
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) -> Result<(), RequestRefusal> {
    if text.is_empty() {
        return Err(RequestRefusal::rejected("name of a stream or of its key is empty"));
    }
    let len = match u16::try_from(text.len()) {
        Ok(len) if text.len() <= ID_BYTES_MAX => len,
        _ => return Err(RequestRefusal::too_large("name of a stream or of its key is too long")),
    };
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Checks a save, and finds its bucket.
///
/// # Errors
/// The first problem that was found.
pub fn check_save(change: &pb::EventsChange) -> Result<Bucket, RequestRefusal> {
    let stream_keys = StreamKeys::new(change.stream.as_ref())?;
    let events = change.events.as_ref().ok_or_else(|| RequestRefusal::rejected("save of no events"))?;
    if events.revision == 0 || events.writer == 0 {
        return Err(RequestRefusal::rejected("save without revision or writer"));
    }
    if events.keys.len() > STREAM_SAVE_KEYS_MAX || change.pieces.len() > STREAM_SAVE_KEYS_MAX {
        return Err(RequestRefusal::too_large("too many event keys"));
    }
    if change.encoded_len() > STREAM_SAVE_BYTES_MAX {
        return Err(RequestRefusal::too_large("events are too large"));
    }
    for name in events.keys.iter().map(|key| &key.key).chain(change.pieces.iter().map(|piece| &piece.key)) {
        stream_keys.piece_key(name, 0)?;
    }
    Ok(stream_keys.bucket())
}

/// Whether the revision of a save is the stored revision plus one. `Ok(false)`: this save is already stored.
///
/// # Errors
/// Another owner has saved the stream in the meantime.
pub(super) fn check_revision(
    overlay: &Overlay,
    db: &DataDb,
    change: &pb::EventsChange,
) -> Result<Result<bool, RequestRefusal>, StoreError> {
    let Ok(stream_keys) = StreamKeys::new(change.stream.as_ref()) else {
        return Ok(Err(RequestRefusal::rejected("save of no events")));
    };
    let Some(new) = &change.events else { return Ok(Err(RequestRefusal::rejected("save of no events"))) };
    let old = overlay
        .get(db, &stream_keys.head_key())?
        .map(|value| decode::<pb::Events>(&value))
        .transpose()?
        .unwrap_or_default();
    Ok(if old.revision + 1 == new.revision {
        Ok(true)
    } else if old.revision == new.revision && old.writer == new.writer {
        Ok(false)
    } else {
        Err(RequestRefusal::fenced("another owner has saved the events"))
    })
}

/// Applies a save that [`check_revision`] has accepted.
pub(super) fn save(overlay: &mut Overlay, change: pb::EventsChange) -> Result<(), RequestRefusal> {
    let stream_keys = StreamKeys::new(change.stream.as_ref())?;
    let mut head = change.events.unwrap_or_default();
    for mut row in std::mem::take(&mut head.keys) {
        for number in 0..std::mem::take(&mut row.pieces) {
            overlay.delete(stream_keys.piece_key(&row.key, number)?);
        }
        overlay.put(stream_keys.event_key(&row.key), &encode(&row));
    }
    for piece in change.pieces {
        let mut value = vec![VERSION];
        value.extend_from_slice(piece.text.as_bytes());
        overlay.put(stream_keys.piece_key(&piece.key, piece.number)?, &value);
    }
    overlay.put(stream_keys.head_key(), &encode(&head));
    Ok(())
}

/// Stored state of several streams, in the order of the request. Ends early when the answer gets too large.
pub fn read(db: &DataDb, mut request: pb::EventsRequest) -> Result<pb::EventsReply, RequestRefusal> {
    if request.streams.is_empty() || request.streams.len() > usize::try_from(ROWS_PER_READ_MAX).unwrap_or(usize::MAX) {
        return Err(RequestRefusal::rejected("number of streams is out of range"));
    }
    let mut reply = pb::EventsReply::default();
    let mut bytes = 0;
    for stream_ref in std::mem::take(&mut request.streams) {
        let mut events = read_stream(db, &StreamKeys::new(Some(&stream_ref))?)?;
        request.apply_limits(&mut events);
        bytes += events.encoded_len();
        if bytes > RESPONSE_BYTES_MAX && !reply.events.is_empty() {
            break;
        }
        reply.events.push(events);
    }
    Ok(reply)
}

/// Stored state of one stream. Empty: it has no events.
pub fn load(db: &DataDb, stream_ref: &pb::StreamRef) -> Result<pb::Events, StoreError> {
    StreamKeys::new(Some(stream_ref))
        .map_or_else(|_| Ok(pb::Events::default()), |stream_keys| read_stream(db, &stream_keys))
}

/// `client_msg_no`s of a channel's streams that have events.
pub fn streams_of_channel(db: &DataDb, channel: &pb::ChannelRef) -> Result<Vec<String>, StoreError> {
    let mut encoded_channel = vec![keys::stored_channel_type(channel.r#type)?];
    let mut found = Vec::new();
    let mut outcome = Ok(());
    if keys::put_id(&mut encoded_channel, &channel.id).is_err() {
        return Ok(found);
    }
    let prefix = meta(keys::bucket(&channel.id), TABLE, &encoded_channel);
    db.scan(Cf::Meta, &prefix, &prefix_end(&prefix), Direction::Forward, |key, _| {
        // After the prefix come the length of the `client_msg_no`, its text, and the kind of the row. The key of a head
        // row ends after the kind.
        let rest = key.get(prefix.len()..).unwrap_or_default().split_first_chunk::<2>();
        let split = rest.and_then(|(len, rest)| rest.split_at_checked(usize::from(u16::from_be_bytes(*len))));
        match split.and_then(|(client_msg_no, rest)| Some((std::str::from_utf8(client_msg_no).ok()?, rest))) {
            Some((client_msg_no, [KIND_HEAD])) => found.push(client_msg_no.to_owned()),
            Some(_) => {}
            None => outcome = Err(MALFORMED),
        }
        outcome.is_ok()
    })?;
    outcome.map(|()| found)
}

/// State of a stream, with complete texts. Empty: there are no events.
fn read_stream(db: &DataDb, stream_keys: &StreamKeys) -> Result<pb::Events, StoreError> {
    let prefix = stream_keys.prefix();
    let mut events = pb::Events::default();
    let mut index_by_key = HashMap::new();
    let mut outcome = Ok(());
    db.scan(Cf::Meta, &prefix, &prefix_end(&prefix), Direction::Forward, |key, value| {
        outcome =
            key.get(prefix.len()..).unwrap_or_default().split_first().ok_or(MALFORMED).and_then(|(kind, rest)| {
                match *kind {
                    KIND_HEAD => events = decode(value)?,
                    KIND_EVENT_KEY => {
                        index_by_key.insert(rest.to_vec(), events.keys.len());
                        events.keys.push(decode(value)?);
                    }
                    KIND_PIECE => {
                        // Rows of event keys come first, then the pieces in their order. The key of a piece consists of
                        // the length of the event key's name, the name, and the number of the piece.
                        let name = rest.get(2..rest.len().saturating_sub(4)).ok_or(MALFORMED)?;
                        let row =
                            index_by_key.get(name).and_then(|index| events.keys.get_mut(*index)).ok_or(MALFORMED)?;
                        row.text.push_str(
                            value
                                .split_first()
                                .and_then(|(_, text)| std::str::from_utf8(text).ok())
                                .ok_or(MALFORMED)?,
                        );
                        row.pieces += 1;
                    }
                    _ => return Err(MALFORMED),
                }
                Ok(())
            });
        outcome.is_ok()
    })?;
    outcome.map(|()| events)
}

const MALFORMED: StoreError = StoreError::Malformed { what: "events row" };

fn encode(row: &impl Message) -> Vec<u8> {
    let mut value = vec![VERSION];
    value.extend_from_slice(&row.encode_to_vec());
    value
}

fn decode<T: Message + Default>(value: &[u8]) -> Result<T, StoreError> {
    match value.split_first() {
        Some((&VERSION, row)) => T::decode(row).map_err(|_| MALFORMED),
        _ => Err(MALFORMED),
    }
}

#[cfg(test)]
mod tests;
