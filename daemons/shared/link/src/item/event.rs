//! Items about the events of stream messages (`docs/reference/semantics.md` §12).

use bytes::{BufMut, BytesMut};
use wk_types::{ChannelType, Incarnation, MessageId, MessageSeq};

use super::{Body, Receivers};
use crate::codec::{DecodeError, Reader};
use crate::impl_body;

/// An event that a backend sent. Settled when all its changes are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event<'a> {
    /// Number of the event. It increases with each event within one run of the api daemon.
    /// A new owner of the channel uses it to find which events the previous owner has already saved.
    pub event_number: u64,
    /// Hash of the backend's request. It identifies a request that the backend repeats after the api daemon died.
    pub request_hash: u64,
    /// Time of acceptance, in monotonic ms of the node.
    pub accepted_ms: u64,
    /// Time of the event according to the backend; 0: not given. Unit: ms since 1970.
    pub occurred_at_ms: i64,
    /// Id of the message that the event belongs to; 0: not given.
    pub message_id: MessageId,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Channel id as the backend sent it.
    pub sender_channel_id: &'a str,
    /// Uid of the sender; empty: the sender of the message.
    pub from_uid: &'a str,
    /// Client message number of the message, never empty.
    pub client_msg_no: &'a str,
    /// Event id from the backend, never empty.
    pub id: &'a str,
    /// Event type from the backend, never empty.
    pub kind: &'a str,
    /// Key of the state that the event changes, never empty.
    pub key: &'a str,
    /// `public`, `private`, `restricted` or any other text; may be empty.
    pub visibility: &'a str,
    /// JSON text; empty: none.
    pub payload: &'a str,
}

impl_body!(
    Event<'a>: event_number, request_hash, accepted_ms, occurred_at_ms, message_id, channel_type, channel_id,
    sender_channel_id, from_uid, client_msg_no, id, kind, key,
    visibility, ..payload
);

/// Reason why an event changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum EventRefusal {
    /// The state with this key has already been closed.
    KeyClosed = 1,
    /// The stream belongs to another channel.
    OtherChannel = 2,
    /// The stream would exceed its maximum size.
    TooLarge = 3,
    /// The stream would exceed its maximum number of keys.
    TooManyKeys = 4,
    /// The worker has too many unsaved events.
    Busy = 5,
    /// The event cannot be saved, because a disk is nearly full.
    DiskFull = 6,
    /// The event cannot be saved.
    Failed = 7,
    /// The stream needs rows of a damaged file.
    Damaged = 8,
}

impl EventRefusal {
    const ALL: [Self; 8] = [
        Self::KeyClosed,
        Self::OtherChannel,
        Self::TooLarge,
        Self::TooManyKeys,
        Self::Busy,
        Self::DiskFull,
        Self::Failed,
        Self::Damaged,
    ];
}

/// Result of an [`Event`], for the waiting HTTP request. It is not sent again after a restart of the api daemon,
/// because the request has ended then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventDone<'a> {
    /// Run of the api that sent the event.
    pub api_incarnation: Incarnation,
    /// [`Event::event_number`].
    pub event_number: u64,
    /// Reason of a refusal. `None`: the event was accepted, and the fields below have its result.
    pub refusal: Option<EventRefusal>,
    /// `msg_event_seq` of the key; 0: only deltas so far.
    pub seq: u64,
    /// Status of the key; may be empty.
    pub status: &'a str,
    /// Id of the event that decided the status: this one, or an earlier one.
    pub id: &'a str,
    /// Uid of the sender.
    pub from_uid: &'a str,
}

impl Body<'_> for Option<EventRefusal> {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.map_or(0, |refusal| refusal as u8));
    }

    fn read(r: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        match r.u8(field)? {
            0 => Ok(None),
            n => EventRefusal::ALL
                .into_iter()
                .find(|refusal| *refusal as u8 == n)
                .map(Some)
                .ok_or(DecodeError::OutOfRange(field)),
        }
    }
}

impl_body!(EventDone<'a>: api_incarnation, event_number, refusal, seq, status, id, from_uid);

/// An EVENT for the receivers that a push worker owns. It is not retried: a client that misses it gets the final state
/// when it reads the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventOut<'a> {
    /// Time according to the backend. Unit: ms since 1970.
    pub occurred_at_ms: i64,
    /// Event id from the backend.
    pub id: &'a str,
    /// Event type from the backend.
    pub kind: &'a str,
    /// JSON text for the clients.
    pub data: &'a [u8],
    /// Receivers.
    pub receivers: Receivers<'a>,
}

impl_body!(EventOut<'a>: occurred_at_ms, id, kind, data, ..receivers);

/// Notice that a stored message was edited. It is not retried, because clients also ask for edits when a chat is
/// opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EditNotice<'a> {
    /// Time of the edit. Unit: ms since 1970.
    pub updated_at_ms: i64,
    /// Id of the message. It is 0 in channels with many members, and for the end of a stream in a group.
    /// This keeps all clients from reloading their conversation lists at once.
    pub message_id: MessageId,
    /// Sequence of the message.
    pub message_seq: MessageSeq,
    /// Number of edits of the message.
    pub version: u32,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Receivers. Empty when the api daemon sends the item; the channel worker fills them in.
    pub receivers: Receivers<'a>,
}

impl_body!(EditNotice<'a>: updated_at_ms, message_id, message_seq, version, channel_type, channel_id, ..receivers);

/// Messages of a channel were deleted, or an edit has closed a stream, so the state of its streams must be read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessagesDeleted<'a> {
    /// Channel type.
    pub channel_type: ChannelType,
    /// Internal channel id.
    pub channel_id: &'a str,
}

impl_body!(MessagesDeleted<'a>: channel_type, channel_id);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn event_items_round_trip() {
        let event = Event {
            event_number: 1,
            request_hash: 2,
            accepted_ms: 3,
            occurred_at_ms: 4,
            message_id: 5,
            channel_type: ChannelType::GROUP,
            channel_id: "g",
            sender_channel_id: "g",
            from_uid: "bot",
            client_msg_no: "no",
            id: "e",
            kind: "Stream.Delta",
            key: "main",
            visibility: "",
            payload: r#"{"kind":"text","delta":"你"}"#,
        };
        let bytes = Encoder::default().encode(&event);
        assert_eq!(Event::decode(&bytes), Ok(event));
        assert_eq!(Event::decode(&bytes[..bytes.len() - 4]), Err(DecodeError::InvalidUtf8("payload")));
        for refusal in EventRefusal::ALL.map(Some).into_iter().chain([None]) {
            let done = EventDone {
                api_incarnation: 7,
                event_number: 1,
                refusal,
                seq: 2,
                status: "open",
                id: "e",
                from_uid: "bot",
            };
            assert_eq!(EventDone::decode(&Encoder::default().encode(&done)), Ok(done));
        }
        let (count, list) = Receivers::encode_list(["ann", "ben"]);
        let out =
            EventOut { occurred_at_ms: 4, id: "e", kind: "x", data: b"{}", receivers: Receivers::new(count, &list) };
        let bytes = Encoder::default().encode(&out);
        assert_eq!(EventOut::decode(&bytes), Ok(out));
        let notice = EditNotice {
            updated_at_ms: 1,
            message_id: 2,
            message_seq: 3,
            version: 4,
            channel_type: ChannelType::PERSON,
            channel_id: "ben@ann",
            receivers: Receivers::new(count, &list),
        };
        assert_eq!(EditNotice::decode(&Encoder::default().encode(&notice)), Ok(notice));
    }
}
