//! Events of stream messages (`docs/reference/http.md` §7).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};

use super::RequestedId;
use super::decode::{DecodeError, decode, request};
use super::json::{Json, StringMap, raw_member};

request! {
    /// `POST /message/event`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "from_uid": "u1", "client_msg_no": "number1",
        "event_id": "event1", "event_type": "stream.delta", "payload": {"kind": "text", "delta": "hello"}}))]
    MessageEvent as "eventAppendReq" {
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Sender. If it is empty, the sender of the message is used.
        from_uid: String,
        /// Message id, as text or as a number. If it is 0, the message is found by `client_msg_no`.
        message_id: RequestedId as "int64",
        /// The message id under the name that it has in responses. It takes precedence over `message_id`.
        message_idstr: Option<RequestedId>,
        /// Client number of the message.
        #[schema(min_length = 1)]
        client_msg_no: String,
        /// Id of the event. Repeating the latest event with the same id has no effect.
        #[schema(min_length = 1)]
        event_id: String,
        /// `stream.delta`, `stream.close`, `stream.error`, `stream.cancel`, `stream.finish`, `stream.snapshot`, or any
        /// other.
        #[schema(min_length = 1)]
        event_type: String,
        /// A message can have several texts, each under its own *key*. This is the key of the event. Empty means
        /// `main`.
        event_key: String,
        /// `public`, `private` or `restricted`.
        visibility: String,
        /// Time of the event. 0 means now. Unit: ms since 1970.
        occurred_at: i64 as "int64",
        /// Any JSON. `{"kind":"text","delta":"..."}` appends to the text.
        #[schema(value_type = serde_json::Value)]
        payload: Json,
        /// Not used.
        #[schema(value_type = std::collections::HashMap<String, String>)]
        headers: StringMap,
    }
}

impl MessageEvent {
    /// Reads a body, with the payload as it was written.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn parse(body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { payload: raw_member(body, "payload"), ..decode(body)? })
    }
}

request! {
    /// `POST /message/eventsync`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "client_msg_no": "number1"}))]
    EventSync as "eventSyncReq" {
        /// Channel; for type 1 the other user, or the internal id without `from_uid`.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Sender of the message.
        from_uid: String,
        /// Client number of the message.
        #[schema(min_length = 1)]
        client_msg_no: String,
        /// Only this key.
        event_key: String,
        /// Only events with a higher `msg_event_seq` than this.
        from_msg_event_seq: u64,
        /// Maximum number of events, at most 2,000. 0 means 200.
        limit: i64,
        /// 1: also return private and restricted events.
        include_private: i64,
    }
}

/// Response with data.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = WithData)]
pub struct DataResponse<T> {
    /// Always 200.
    pub status: u32,
    /// The result.
    pub data: T,
}

impl<T> DataResponse<T> {
    /// A response with this data.
    pub fn new(data: T) -> Self {
        Self { status: 200, data }
    }
}

/// Result of an accepted event.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = TakenEvent)]
pub struct AcceptedEvent {
    /// Client number of the message.
    pub client_msg_no: String,
    /// Key to which the event belongs.
    pub event_key: String,
    /// Id of this event, or of the earlier event that has decided the status.
    pub event_id: String,
    /// Sequence of the event within its message. Deltas are not counted.
    pub msg_event_seq: u64,
    /// `open`, `closed`, `error`, `cancelled`, or empty.
    pub stream_status: String,
    /// Copied from the request.
    pub channel_id: String,
    /// Copied from the request.
    pub channel_type: u8,
    /// Sender.
    pub from_uid: String,
}

/// Latest event of each key.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct SyncedEvents {
    /// Copied from the request.
    pub client_msg_no: String,
    /// Copied from the request.
    pub from_msg_event_seq: u64,
    /// Value of `from_msg_event_seq` for the next page.
    pub next_msg_event_seq: u64,
    /// 1: there are more.
    pub more: u8,
    /// In ascending order of `msg_event_seq`.
    pub events: Vec<SyncedEvent>,
    /// Copied from the request.
    pub filtered_by_event_key: String,
}

/// Latest event of a key.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct SyncedEvent {
    /// Sequence of the event within its message. Deltas are not counted.
    pub msg_event_seq: u64,
    /// Id of the event.
    pub event_id: String,
    /// Key.
    pub event_key: String,
    /// Event type, in lower case.
    pub event_type: String,
    /// Visibility, as the backend has sent it.
    pub visibility: String,
    /// Unit: ms since 1970.
    pub occurred_at: i64,
    /// Current value of the key. If it has none: its status and end reason.
    #[schema(value_type = serde_json::Value)]
    pub payload: EventSnapshot,
}

/// Current value of a key, after all its deltas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventSnapshot {
    /// A text: `{"kind":"text","text":"..."}`.
    Text(String),
    /// JSON as the backend has sent it.
    Json(Json),
}

impl Serialize for EventSnapshot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Text<'a> {
            kind: &'static str,
            text: &'a str,
        }
        match self {
            Self::Text(text) => Text { kind: "text", text }.serialize(serializer),
            Self::Json(json) => json.serialize(serializer),
        }
    }
}

/// Fields of a stream message that come from its events. Other messages lack them, so all are optional.
#[derive(Debug, Clone, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct StreamFields {
    /// 1: the key `main` has ended.
    #[serde(skip_serializing_if = "is_zero")]
    pub end: u8,
    /// End reason that the backend has sent.
    #[serde(skip_serializing_if = "is_zero")]
    pub end_reason: u8,
    /// Error text, if the stream ended with an error.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// Current value of the key `main`, in base64.
    #[serde(serialize_with = "serialize_base64", skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = String, format = Byte)]
    pub stream_data: Vec<u8>,
    /// All keys.
    #[schema(required = false)]
    pub event_meta: EventMeta,
    /// Values for a request to `/message/eventsync`.
    #[schema(required = false)]
    pub event_sync_hint: EventSyncHint,
}

/// All keys of a stream message.
#[derive(Debug, Clone, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct EventMeta {
    /// Always true.
    pub has_events: bool,
    /// There was a `stream.finish`.
    pub completed: bool,
    /// Highest `last_msg_event_seq` of all keys.
    #[serde(skip_serializing_if = "is_zero")]
    pub event_version: u64,
    /// Equal to `event_version`.
    #[serde(skip_serializing_if = "is_zero")]
    pub last_msg_event_seq: u64,
    /// Number of keys.
    #[serde(skip_serializing_if = "is_zero")]
    pub event_count: usize,
    /// Number of keys that are still open.
    #[serde(skip_serializing_if = "is_zero")]
    pub open_event_count: usize,
    /// The keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventKeyMeta>,
}

/// One key.
#[derive(Debug, Clone, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct EventKeyMeta {
    /// Name of the key.
    pub event_key: String,
    /// `open`, `closed`, `error`, `cancelled`, or empty.
    pub status: String,
    /// Sequence of the key's latest event. Deltas are not counted.
    #[serde(skip_serializing_if = "is_zero")]
    pub last_msg_event_seq: u64,
    /// Current value of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<serde_json::Value>)]
    pub snapshot: Option<EventSnapshot>,
    /// End reason that the backend has sent.
    #[serde(skip_serializing_if = "is_zero")]
    pub end_reason: u8,
    /// Error text, if the key ended with an error.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// Values for a request to `/message/eventsync`.
#[derive(Debug, Clone, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct EventSyncHint {
    /// Client number of the message.
    pub client_msg_no: String,
    /// Always 0.
    pub from_msg_event_seq: u64,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

fn serialize_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}
