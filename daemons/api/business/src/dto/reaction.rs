//! Reactions to messages (`docs/reference/http.md` §7).

use serde::Serialize;
use wk_proto::cluster::v1 as pb;

use super::decode::request;
use super::{NumericString, RequestedId};
use crate::infra::text::rfc3339;

request! {
    /// `POST /message/react`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group1", "channel_type": 2,
        "message_id": "2134882005774475264", "emoji": "👍"}))]
    ReactRequest as "" {
        /// User who reacts.
        #[schema(min_length = 1)]
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Message id, as text or as a number. A number that may have been rounded is refused when it could mean
        /// several messages.
        #[schema(value_type = String, min_length = 1)]
        message_id: RequestedId,
        /// The message id under the name that it has in responses. It takes precedence over `message_id`.
        message_idstr: Option<RequestedId>,
        /// Required. An emoji or the name of one, of at most 64 bytes. It replaces the user's earlier reaction to this
        /// message. An empty text clears that reaction.
        emoji: Option<String>,
    }
}

request! {
    /// `POST /channel/reactions`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group1", "channel_type": 2, "seq": 0}))]
    ListReactions as "" {
        /// User who reads. For a person channel (type 1), `channel_id` is the other user.
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Largest `seq` that the device has stored for this channel. 0: it has none.
        #[schema(value_type = u64)]
        seq: NumericString,
        /// Reactions to messages below this sequence are left out.
        start_message_seq: u64,
        /// Maximum number of rows, at most 200. 0 means 100.
        limit: u32,
    }
}

/// The reaction of one user to one message, in the form in which the SDKs for phones store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct Reaction {
    /// Message id, as text.
    pub message_id: String,
    /// Position of the message in the log of the channel.
    pub message_seq: u64,
    /// Channel; for type 1 the other user.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// User who has reacted.
    pub uid: String,
    /// Always empty, because the server knows no names.
    pub name: String,
    /// Empty if the reaction was cleared.
    pub emoji: String,
    /// Cursor for `/channel/reactions`. It is 0 in the responses of other routes, so that a client which stores them
    /// does not advance its cursor past unseen changes.
    pub seq: u64,
    /// 1: the reaction was cleared.
    pub is_deleted: u8,
    /// Time of the last change, in RFC 3339.
    pub created_at: String,
}

/// The number of users who have reacted to a message with one emoji.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct ReactionTotal {
    /// An emoji or the name of one.
    pub emoji: String,
    /// Number of users.
    pub count: u32,
}

impl From<pb::EmojiCount> for ReactionTotal {
    fn from(pb::EmojiCount { emoji, count }: pb::EmojiCount) -> Self {
        Self { emoji, count }
    }
}

impl Reaction {
    /// Converts a stored reaction for a complete list of changes.
    pub(crate) fn with_cursor(channel_id: &str, channel_type: u8, stored: pb::Reaction) -> Self {
        Self { seq: stored.seq, ..Self::new(channel_id, channel_type, stored) }
    }

    /// Converts a stored reaction, without its cursor.
    pub(crate) fn new(channel_id: &str, channel_type: u8, stored: pb::Reaction) -> Self {
        Self {
            message_id: stored.message_id.to_string(),
            message_seq: stored.message_seq,
            channel_id: channel_id.to_owned(),
            channel_type,
            uid: stored.uid,
            name: String::new(),
            is_deleted: stored.emoji.is_empty().into(),
            emoji: stored.emoji,
            seq: 0,
            created_at: rfc3339(stored.time_s.saturating_mul(1000)),
        }
    }
}
