//! Deletion of messages, and how long messages are kept (`docs/reference/http.md` §7).

use serde::Serialize;

use super::RequestedId;
use super::decode::request;

request! {
    /// `POST /messages/delete`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group9", "channel_type": 2, "message_seqs": [1]}))]
    DeleteMessages as "" {
        /// For a person channel (type 1): one of its two users. `channel_id` is the other one.
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Sequences.
        message_seqs: Vec<u32>,
        /// Ids, as text or as numbers. A number that may have been rounded is refused when it could mean several
        /// messages.
        message_ids: Vec<RequestedId>,
        /// More ids. The name matches `message_idstr` in responses.
        #[schema(required = false)]
        message_idstrs: Vec<RequestedId>,
        /// Client numbers of the messages.
        client_msg_nos: Vec<String>,
    }
}

request! {
    /// `POST /channel/messages/clear`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group9", "channel_type": 2, "before_seq": 100}))]
    ClearMessages as "" {
        /// For a person channel (type 1): one of its two users. `channel_id` is the other one.
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Deletes the messages below this sequence. 0 deletes nothing.
        before_seq: Option<u64>,
        /// Deletes the messages that were stored before this time, which must be in the past. Unit: s since 1970. If
        /// this field and `before_seq` are both missing, all messages are deleted.
        before_time: Option<i64>,
    }
}

request! {
    /// `POST /channel/retention`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group9", "channel_type": 2, "max_count": 1000}))]
    ChannelRetention as "" {
        /// For a person channel (type 1): one of its two users. `channel_id` is the other one.
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Older messages are deleted. Unit: s. For each of the three limits, 0 means no limit, and a missing field
        /// means that the configuration applies. If all three are 0, the channel keeps everything.
        max_age: Option<u64>,
        /// Maximum number of messages. The oldest ones are deleted first.
        max_count: Option<u64>,
        /// Maximum size of the messages on disk. The oldest ones are deleted first. Unit: bytes.
        max_bytes: Option<u64>,
    }
}

/// Limits of one channel. A missing limit was not set. 0 means no limit.
#[derive(Debug, Clone, Copy, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = Limits)]
pub struct RetentionLimits {
    /// Older messages are deleted. Unit: s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_age: Option<u64>,
    /// Maximum number of messages. The oldest ones are deleted first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_count: Option<u64>,
    /// Maximum size of the messages on disk. The oldest ones are deleted first. Unit: bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

/// Response of `GET /channel/retention`.
#[derive(Debug, Clone, Copy, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = ChannelLimits)]
pub struct ChannelRetentionInfo {
    /// Always 200.
    pub status: u32,
    /// Limits that were set for this channel.
    pub set: RetentionLimits,
    /// Limits in effect. They include the configured limits for this channel type and for all channels.
    pub holds: RetentionLimits,
}

/// Result of a deletion.
#[derive(Debug, Clone, Copy, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct DeletedMessages {
    /// Always 200.
    pub status: u32,
    /// Number of messages that this request has deleted.
    pub deleted: u64,
}
