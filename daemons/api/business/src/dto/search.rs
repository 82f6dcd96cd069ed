//! Search in messages (`docs/protocol/http.md` §7).

use serde::Serialize;
use serde_json::value::RawValue;

use super::MessageResp;
use super::decode::request;
use super::json::StringMap;

request! {
    /// `POST /message/search`.
    #[schema(example = json!({"uid": "u1", "text": "hello", "limit": 20}))]
    MessageSearch as "" {
        /// The user whose chats are searched.
        #[schema(min_length = 1)]
        uid: String,
        /// Words that must all occur in the payload's `content` or `name`: at most 8, and 256 bytes. Empty: only the
        /// filters apply.
        text: String,
        /// One chat; for type 1 the other user. Empty: all conversations of the user.
        channel_id: String,
        /// Channel type. 0: all types.
        channel_type: u8,
        /// Sender. Empty: all.
        from_uid: String,
        /// Values of the payload's `type`. Empty: all except commands and system notices.
        payload_types: Vec<i64>,
        /// Topic. Empty: all.
        topic: String,
        /// Earliest time, inclusive. Unit: s since 1970.
        start_time: i64,
        /// Latest time, inclusive; 0: none. Unit: s since 1970.
        end_time: i64,
        /// Maximum number of messages, at most 100. 0: 20.
        limit: i64,
        /// `next_cursor` of the previous response. Empty: start with the newest message.
        cursor: String,
    }
}

/// A page of search results.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct SearchPage {
    /// Newest first. The page may be short or empty although the search is not complete.
    pub messages: Vec<MessageResp>,
    /// `cursor` for the next request. Empty: the search is complete.
    pub next_cursor: String,
    /// All newer messages were searched. 0: the search is complete. Unit: s since 1970.
    pub searched_until: i64,
}

request! {
    /// The fields that a request to the original's search plugin has in addition to those of [`MessageSearch`].
    PluginSearch as "" {
        /// Words for each field of the payload. One of the fields must match.
        #[schema(value_type = Object)]
        payload: StringMap,
        /// From 1.
        page: i64,
        /// Fields that are returned as HTML with marked matches, such as `payload.content`.
        highlights: Vec<String>,
    }
}

/// Response of the original's search plugin.
#[derive(Debug, Serialize)]
pub struct PluginSearchPage {
    /// Duration of the search. Unit: ms.
    pub cost: u64,
    /// Number of hits up to the end of this page, plus one if there may be more.
    pub total: usize,
    pub limit: usize,
    pub page: usize,
    pub messages: Vec<PluginSearchHit>,
    /// A limit of time or size ended the search before the page was full.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// A message as the original's search plugin returns it.
#[derive(Debug, Serialize)]
pub struct PluginSearchHit {
    pub message_id: i64,
    pub message_idstr: String,
    pub message_seq: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_msg_no: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub from_uid: String,
    pub channel_id: String,
    pub channel_type: u8,
    /// `payload_json` in base64. Both are missing if the payload is not a JSON object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_json: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub topic: String,
    /// Unit: s since 1970.
    pub timestamp: i32,
}
