//! A message as backends see it (`docs/reference/http.md` §2.6).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1::MessageChange;
use wk_types::{ChannelType, SYSTEM_UID};

use super::{Reaction, ReactionTotal, Status, StreamFields};

/// Header flags, 0 or 1 each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct Header {
    /// Not stored.
    pub no_persist: u8,
    /// Counts as unread.
    pub red_dot: u8,
    /// Command message.
    pub sync_once: u8,
}

/// One message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct MessageResp {
    /// Flags.
    pub header: Header,
    /// Setting bits.
    pub setting: u8,
    /// Id; may exceed 2^53.
    pub message_id: i64,
    /// The id as text.
    pub message_idstr: String,
    /// Client number, which the sender has chosen.
    pub client_msg_no: String,
    /// Current state of a stream message. Other messages do not have these fields.
    #[serde(flatten)]
    #[schema(value_type = StreamFields)]
    pub stream: Option<Box<StreamFields>>,
    /// Position in the channel's log; 0: not stored.
    pub message_seq: u64,
    /// Sender; empty for the system account.
    pub from_uid: String,
    /// Channel. For a person channel, the other user.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Topic.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub topic: String,
    /// Unit: s.
    pub expire: u32,
    /// Time at which the message was stored. Unit: s since 1970.
    pub timestamp: i32,
    /// Base64.
    #[serde(serialize_with = "serialize_base64")]
    #[schema(value_type = String, format = Byte)]
    pub payload: Vec<u8>,
    /// Number of edits, as text. Missing: the message was never edited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Time of the last edit. Unit: ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated_at_ms: Option<i64>,
    /// Current reactions. Only histories have them. Missing if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reactions: Vec<Reaction>,
    /// True if `reactions` may be incomplete, because the message has many. `/channel/reactions` lists them all.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub more_reactions: bool,
    /// The 20 most used emoji of all reactions, the most used first. Only histories have them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reaction_totals: Vec<ReactionTotal>,
    /// Reaction of `login_uid`. Only histories have it. Missing if there is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub own_reaction: String,
    /// Whether a client sent the message, and not a backend.
    #[serde(skip)]
    pub is_from_client: bool,
    /// Who made the last edit. Unspecified: the message was not edited, or the editor is unknown.
    #[serde(skip)]
    pub change: MessageChange,
}

/// Response about one message. COMPAT: a missing message is reported with HTTP 200 and the status 404 in the body.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
#[serde(untagged)]
#[schema(as = FoundMessage)]
pub enum MessageLookupResult {
    /// The message.
    Message(Box<MessageResp>),
    /// `{"status":404}`.
    Missing(Status),
}

fn serialize_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}

impl MessageResp {
    /// A stored message of the channel with this internal id.
    pub fn new(channel_id: &str, channel_type: ChannelType, stored: &StoredMessage<'_>) -> Self {
        let from_uid = if stored.message.from_uid == SYSTEM_UID { "" } else { stored.message.from_uid };
        let channel_id = external_channel_id(channel_id, channel_type, from_uid);
        Self { from_uid: from_uid.to_owned(), ..Self::from_stored_verbatim(channel_id, channel_type, stored) }
    }

    /// Converts a message, and leaves the channel id and the sender's uid unchanged.
    pub fn from_stored_verbatim(channel_id: &str, channel_type: ChannelType, stored: &StoredMessage<'_>) -> Self {
        let message = &stored.message;
        let flag = |bit: u8| u8::from(message.flags & bit != 0);
        Self {
            header: Header { no_persist: flag(1), red_dot: flag(2), sync_once: flag(4) },
            setting: message.setting,
            message_id: message.message_id,
            message_idstr: message.message_id.to_string(),
            client_msg_no: message.client_msg_no.to_owned(),
            stream: None,
            message_seq: stored.message_seq,
            from_uid: message.from_uid.to_owned(),
            channel_id: channel_id.to_owned(),
            channel_type: channel_type.0,
            topic: message.topic.to_owned(),
            expire: message.expire,
            timestamp: i32::try_from(stored.timestamp_s).unwrap_or(i32::MAX),
            payload: message.payload.to_vec(),
            version: stored.last_edit.map(|last_edit| last_edit.version.to_string()),
            updated_at_ms: stored.last_edit.map(|last_edit| last_edit.time_ms),
            reactions: Vec::new(),
            more_reactions: false,
            reaction_totals: Vec::new(),
            own_reaction: String::new(),
            is_from_client: message.client_seq != 0,
            change: stored.last_edit.map(|last_edit| last_edit.change).unwrap_or_default(),
        }
    }
}

/// Returns the channel id for responses. COMPAT: for a person channel `a@b`, this is the last part that differs from
/// `from_uid`. For the system account `from_uid` is empty, so the result is always `b`. In a command channel, `b` keeps
/// its suffix.
fn external_channel_id<'a>(channel_id: &'a str, channel_type: ChannelType, from_uid: &str) -> &'a str {
    if channel_type != ChannelType::PERSON || !channel_id.contains('@') {
        return channel_id;
    }
    channel_id.split('@').rfind(|part| *part != from_uid).unwrap_or(channel_id)
}

#[cfg(test)]
mod tests {
    use wk_link::record::Message;

    use super::*;

    fn message<'a>(from_uid: &'a str, flags: u8, payload: &'a [u8]) -> StoredMessage<'a> {
        let message = Message {
            message_id: 9_007_199_254_740_993,
            flags,
            setting: 0x80,
            expire: 7,
            client_seq: 0,
            from_uid,
            client_msg_no: "no",
            topic: "",
            stream_no: "",
            payload,
        };
        StoredMessage { message_seq: 3, timestamp_s: 1_700_000_000, message, last_edit: None }
    }

    #[test]
    fn serializes_fields_in_the_order_of_the_original() {
        let resp = MessageResp::new("u2@u1", ChannelType::PERSON, &message("u1", 2, b"hi"));
        assert_eq!(
            serde_json::to_string(&resp).unwrap(),
            r#"{"header":{"no_persist":0,"red_dot":1,"sync_once":0},"setting":128,"message_id":9007199254740993,"message_idstr":"9007199254740993","client_msg_no":"no","message_seq":3,"from_uid":"u1","channel_id":"u2","channel_type":1,"expire":7,"timestamp":1700000000,"payload":"aGk="}"#
        );
    }

    #[test]
    fn channel_of_a_person_message_is_the_other_user() {
        let id = |channel: &str, from: &str| {
            MessageResp::new(channel, ChannelType::PERSON, &message(from, 0, b"")).channel_id
        };
        assert_eq!(id("u2@u1", "u1"), "u2");
        assert_eq!(id("u2@u1", "u2"), "u1");
        assert_eq!(id("u1@____system", "____system"), "____system");
        assert_eq!(id("u2@u1____cmd", "u2"), "u1____cmd");
        assert_eq!(id("u2@u1____cmd", "u1"), "u1____cmd");
        assert_eq!(id("x@x", "x"), "x@x");
        let group = MessageResp::new("g1____cmd", ChannelType::GROUP, &message("____system", 4, b""));
        assert_eq!((group.channel_id.as_str(), group.from_uid.as_str(), group.header.sync_once), ("g1____cmd", "", 1));
    }
}
