//! Requests and responses about tags (`http.md` §9). A *tag* is the cached list of a channel's receivers.

use serde::Serialize;

use super::decode::request;

request! {
    /// `POST /tag/remove`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2}))]
    TagRemove as "" of (
        r#"struct { TagKey string "json:\"tag_key\""; ChannelId string "json:\"channel_id\""; "#,
        r#"ChannelType uint8 "json:\"channel_type\""; NodeId uint64 "json:\"node_id\"" }"#
    ) {
        /// Key of the tag. If it is empty, `channel_id` and `channel_type` select the tag.
        tag_key: String,
        /// Internal id.
        channel_id: String,
        /// Channel type.
        channel_type: u8,
        /// 0: all nodes.
        node_id: u64,
    }
}

/// Response of `/tag`.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct TagInfo {
    /// Key of the tag: the channel's type and id in hexadecimal.
    pub key: String,
    /// Internal id.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Receivers by node.
    pub nodes: Vec<TagNode>,
    /// When the receivers were loaded. RFC 3339.
    pub created_at: String,
    /// When the tag was last used for a message. RFC 3339.
    pub last_get_time: String,
    /// Always 0.
    pub node_version: u8,
    /// Number of messages for which the tag was used.
    pub get_count: u64,
}

/// Receivers on one node.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct TagNode {
    /// Node.
    pub leader_id: u16,
    /// Number of receivers. Only `/tags` has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid_count: Option<u32>,
    /// Uids of the receivers. Empty when there are too many for one response.
    pub uids: Vec<String>,
    /// Slots of these users.
    pub slot_ids: Vec<u16>,
}

/// Entry of `/tags`. Times are in UTC, with a precision of one minute.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = TagLine)]
pub struct TagListEntry {
    /// See [`TagInfo`].
    pub key: String,
    /// Internal id.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Receivers by node.
    pub nodes: Vec<TagNode>,
    /// When the receivers were loaded.
    pub created_at: String,
    /// When the tag expires, unless a new message uses it.
    pub expire_at: String,
    /// When the tag was last used for a message.
    pub last_get_at: String,
    /// Always 0.
    pub node_version: u8,
    /// Number of messages for which the tag was used.
    pub get_count: u64,
}
