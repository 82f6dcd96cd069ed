//! Mutes, pins and badges (`docs/reference/http.md` §8).

use serde::Serialize;

use super::decode::request;

request! {
    /// `POST /conversations/settings`. A value that is left out stays as it is.
    #[schema(example = json!({"uid": "u1", "channel_id": "u2", "channel_type": 1, "muted_until": -1, "pinned_at": 0}))]
    ChangeConversationSettings as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// End of the mute. -1: no end. 0: unmute. Unit: s since 1970.
        muted_until: Option<i64>,
        /// Time by which the app sorts pinned chats. 0: unpin. Unit: s since 1970.
        pinned_at: Option<i64>,
    }
}

request! {
    /// `POST /conversations/settings/list`.
    #[schema(example = json!({"uid": "u1"}))]
    ListConversationSettings as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
    }
}

request! {
    /// `POST /conversations/unread`.
    #[schema(example = json!({"uids": ["u1", "u2"]}))]
    UnreadTotalsRequest as "" {
        /// At most 100 users, in the order of the response.
        uids: Vec<String>,
    }
}

/// A user's mute and pin of one chat.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct ConversationSettings {
    /// Channel; for type 1 the other user.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// End of the mute. -1: no end. 0: not muted. Unit: s since 1970.
    pub muted_until: i64,
    /// 0: not pinned. Unit: s since 1970.
    pub pinned_at: i64,
}

/// The number for the badge on a user's app icon.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct UnreadTotal {
    /// User.
    pub uid: String,
    /// Number of unread messages in the chats that are not muted.
    pub unread: u64,
}
