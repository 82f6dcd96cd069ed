//! Conversations and offline commands (`docs/reference/http.md` §7, §8).

use serde::Serialize;

use super::MessageResp;
use super::decode::{Blob, request};

request! {
    /// `POST /conversation/sync`.
    #[schema(example = json!({"uid": "u1", "msg_count": 1}))]
    ConversationSync as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// If this equals `uid`, all messages have the `channel_id` of their conversation, including those that the
        /// user has received.
        login_uid: String,
        /// Above 0: only conversations with messages that were not read. Send the largest `version` of earlier
        /// responses, to also get the conversations whose state has changed since.
        version: i64 as "int64",
        /// Last sequence that the client has of each channel: entries `channel:type:sequence`, separated by `|`.
        last_msg_seqs: String,
        /// Number of newest messages to return for each conversation. 0: the response is empty.
        msg_count: i64 as "int64",
        /// 1: only conversations with unread messages, as with a `version` above 0.
        only_unread: u8,
        /// Channel types to leave out. Channels in `last_msg_seqs` are returned anyway.
        #[schema(value_type = Vec<u32>)]
        exclude_channel_types: Blob,
        /// Page number, starting at 1. 0: all conversations.
        page: i64,
        /// Conversations on a page, at most 500. 0 means 100.
        page_size: i64,
        /// With a `version`: also return conversations that were deleted or left, with `removed`.
        include_removed: bool,
        /// Leave out stream messages that have not ended, as the SDKs for phones require. Default: while the user
        /// has a connection that gets no events.
        omit_open_streams: Option<bool>,
    }
}

request! {
    /// `POST /conversation/list`.
    #[schema(example = json!({"uid": "u1", "limit": 200}))]
    ListConversations as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// `next_cursor` of the previous page. Empty: the first page.
        cursor: String,
        /// Conversations on a page, at most 500. 0 means 100. Later pages have the size of the first.
        limit: u32,
        /// Leave out stream messages that have not ended, as the SDKs for phones require. Default: while the user
        /// has a connection that gets no events.
        omit_open_streams: Option<bool>,
    }
}

request! {
    /// A channel, with the uid of the other user for type 1.
    #[schema(as = ChannelName)]
    RequestedChannel as "channelReq" {
        /// Channel.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
    }
}

request! {
    /// `POST /conversation/syncByChannels`.
    #[schema(example = json!({"uid": "u1", "channels": [{"channel_id": "group1", "channel_type": 2}], "msg_count": 1}))]
    #[schema(as = ConversationsOfChannels)]
    SyncByChannelsRequest as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Channels, in the order of the response.
        #[schema(min_items = 1)]
        channels: Vec<RequestedChannel>,
        /// Number of newest messages to return for each channel. 0 means 15.
        msg_count: i64,
        /// Leave out stream messages that have not ended, as the SDKs for phones require. Default: while the user
        /// has a connection that gets no events.
        omit_open_streams: Option<bool>,
    }
}

request! {
    /// A channel by its internal id, and the sequence from which to read.
    #[schema(as = RecentOfChannel)]
    ChannelSyncCursor as "channelRecentMessageReq" {
        /// Internal id.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Oldest sequence to return.
        last_msg_seq: u64,
    }
}

request! {
    /// `POST /conversation/syncMessages`.
    #[schema(example = json!({"uid": "u1", "channels": [{"channel_id": "group1", "channel_type": 2}], "msg_count": 1}))]
    #[schema(as = RecentOfChannels)]
    RecentMessagesRequest as "" {
        /// User for whom `user_last_msg_seq` is returned.
        uid: String,
        /// Channels.
        channels: Vec<ChannelSyncCursor>,
        /// Number of messages to return for each channel. 0 means 15.
        msg_count: i64,
        /// 1: return the newest messages, newest first. Otherwise return the oldest ones.
        order_by_last: i64,
        /// Leave out stream messages that have not ended, as the SDKs for phones require. Default: while the user
        /// has a connection that gets no events.
        omit_open_streams: Option<bool>,
    }
}

request! {
    /// `POST /conversation/channels`.
    #[schema(example = json!({"uid": "u1"}))]
    #[schema(as = ConversationChannels)]
    ListChannelsRequest as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
    }
}

request! {
    /// `POST /conversations/clearUnread`.
    #[schema(example = json!({"uid": "u1", "channel_id": "group1", "channel_type": 2}))]
    ClearUnread as "clearConversationUnreadReq" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Ignored.
        message_seq: u32,
    }
}

request! {
    /// `POST /conversations/setUnread`.
    #[schema(example = json!({"uid": "u1", "channel_id": "group1", "channel_type": 2, "unread": 1}))]
    SetUnread as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Number of messages that stay unread. Without `mark_unread`, it can only be lowered.
        unread: i64,
        /// Newest sequence that the user has seen. If it is set, `unread` is ignored, and newer messages stay unread.
        read_to_msg_seq: Option<u32>,
        /// The number of unread messages may also rise. Read receipts stay.
        mark_unread: bool,
    }
}

request! {
    /// `POST /conversations/delete`.
    #[schema(example = json!({"uid": "u1", "channel_id": "group9", "channel_type": 2}))]
    DeleteConversation as "deleteChannelReq" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
    }
}

request! {
    /// `POST /message/sync`.
    #[schema(example = json!({"uid": "u1", "limit": 20}))]
    CommandSync as "syncReq" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Ignored.
        message_seq: u64,
        /// Maximum number of messages. 0 means 200.
        limit: i64,
    }
}

request! {
    /// `POST /message/syncack`.
    #[schema(example = json!({"uid": "u1", "last_message_seq": 1}))]
    CommandSyncAck as "syncackReq" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Sequence of the last message that the client has received.
        #[schema(minimum = 1)]
        last_message_seq: u64,
    }
}

/// One conversation of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct Conversation {
    /// Channel; for type 1 the other user.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Number of unread messages.
    pub unread: u32,
    /// Sequence of the first unread message that mentions the user or all members. Missing if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub mention_seq: Option<u32>,
    /// Time at which the newest message was stored, or 0 if there is none. Unit: s since 1970.
    pub timestamp: i64,
    /// Sequence of the newest message, or 0 if there is none.
    pub last_msg_seq: u32,
    /// Client number of the newest message.
    pub last_client_msg_no: String,
    /// Always 0.
    pub offset_msg_seq: i64,
    /// Newest sequence that counts as read.
    pub readed_to_msg_seq: u32,
    /// Time of the newest message, or of the conversation if there is no message. In `/conversation/sync`: the value
    /// for the next sync, which is the time of this one unless it was cut. Unit: ns since 1970.
    pub version: i64,
    /// Newest messages, newest first.
    pub recents: Vec<MessageResp>,
    /// Only with `include_removed`: the app should remove this conversation from its list.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline, nullable = false)]
    pub removed: Option<Removal>,
}

impl Conversation {
    /// Sets the fields that repeat those of the newest message in `recents`.
    pub(crate) fn describe_newest_message(&mut self) {
        let newest = self.recents.first();
        self.timestamp = newest.map_or(0, |message| message.timestamp.into());
        self.last_msg_seq = newest.map_or(0, |message| u32::try_from(message.message_seq).unwrap_or(u32::MAX));
        self.last_client_msg_no = newest.map_or_else(String::new, |message| message.client_msg_no.clone());
    }
}

/// `deleted`: the user has deleted the conversation, or no message is left. `left`: the user was removed from the
/// channel, or put on its deny list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Removal {
    Deleted,
    Left,
}

/// A page of `/conversation/list`.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct ConversationList {
    /// Newest first.
    pub conversations: Vec<ListedConversation>,
    /// Always empty, because each list is complete.
    #[schema(value_type = Vec<Object>)]
    pub deletes: [(); 0],
    /// `cursor` for the next page. Missing on the last one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub next_cursor: String,
    /// This is the last page.
    pub done: bool,
}

/// A conversation in `/conversation/list`.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct ListedConversation {
    /// Channel; for type 1 the other user.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Number of unread messages.
    pub unread: u32,
    /// Sequence of the first unread message that mentions the user or all members. Missing if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub mention_seq: Option<u32>,
    /// Time of the newest message, in whole seconds. Unit: ns since 1970.
    pub active_at: i64,
    /// The newest message.
    pub last_message: ListedMessage,
}

/// A message in `/conversation/list`.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct ListedMessage {
    #[serde(flatten)]
    pub message: MessageResp,
    /// `timestamp` in another unit: ms since 1970.
    pub server_timestamp_ms: i64,
}

/// A channel by its internal id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct InternalChannel {
    /// Internal id. For type 1 it consists of both uids.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
}

/// Messages of one channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct RecentMessages {
    /// Internal id.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Messages.
    pub messages: Vec<MessageResp>,
    /// Sequence of the user's own newest message, or 0 if there is none.
    pub user_last_msg_seq: u64,
}
