//! Requests and responses of the HTTP API, and how requests are decoded.

mod access;
mod batch_fields;
mod cluster;
mod conversation;
mod conversation_settings;
pub mod decode;
mod edits;
mod erase;
mod event;
pub mod json;
mod list_entries;
mod lock;
mod message;
mod monitoring;
mod operator;
mod plugin;
mod reaction;
mod reader;
mod request;
mod requested_id;
mod restriction;
mod retention;
pub mod scan;
mod search;
pub mod strict;
mod tag;

pub use access::*;
pub use cluster::*;
pub use conversation::*;
pub use conversation_settings::*;
pub use decode::{Blob, Decode, DecodeError, FieldPath, decode, decode_base64};
pub use edits::*;
pub use erase::*;
pub use event::*;
pub use json::Json;
pub use list_entries::*;
pub use lock::*;
pub use message::{Header, MessageLookupResult, MessageResp};
pub use monitoring::*;
pub use operator::*;
pub use plugin::*;
pub use reaction::*;
pub use reader::*;
pub use request::*;
pub use requested_id::RequestedId;
pub use restriction::*;
pub use retention::*;
pub use scan::ScanError;
pub use search::*;
pub use tag::*;

use serde::Serialize;

/// A response with only a status. Some refusals use HTTP 200, and have 404 or a reason code in `status`.
#[derive(Debug, Clone, Copy, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct Status {
    /// 200, or the reason of the refusal.
    pub status: u32,
}

impl Status {
    /// Success.
    pub const OK: Self = Self { status: 200 };
    /// No such message.
    pub const NOT_FOUND: Self = Self { status: 404 };
}

/// Addresses for clients.
#[derive(Debug, Clone, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct Addresses {
    /// `host:port`.
    pub tcp_addr: String,
    /// `ws://host:port`.
    pub ws_addr: String,
    /// `wss://host:port`, empty when off.
    pub wss_addr: String,
    /// `host:port` for TCP with TLS. Missing when it is off. The original server does not have this field.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tls_addr: String,
}

/// Addresses for a set of users.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct BatchAddresses {
    /// `host:port`.
    pub tcp_addr: String,
    /// `ws://host:port`.
    pub ws_addr: String,
    /// `wss://host:port`, empty when off.
    pub wss_addr: String,
    /// `host:port` for TCP with TLS. Missing when it is off. The original server does not have this field.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tls_addr: String,
    /// The users of the request who should connect to these addresses.
    pub uids: Vec<String>,
}

/// One live connection.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct OnlineStatus {
    /// User.
    pub uid: String,
    /// Device class.
    pub device_flag: u32,
    /// Always 1.
    pub online: u8,
}

/// Response of `/message/send`.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = Sent)]
pub struct SendResult {
    /// Always 200.
    pub status: u32,
    /// The message that was sent or refused. Missing when a command was sent to a list of users.
    #[schema(required = false)]
    pub data: SentMessage,
    /// Id of the message; may exceed 2^53. Present together with `data`.
    #[schema(required = false)]
    pub message_id: i64,
    /// Position in the log of the channel; 0: not stored. Present together with `data`.
    #[schema(required = false)]
    pub message_seq: u64,
    /// Reason code, as in SENDACK; 1: the message was accepted. Present together with `data`.
    #[schema(required = false)]
    pub reason: u8,
}

/// Message in the response of `/message/send`.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct SentMessage {
    /// Client number of the message: the caller's, or one that the server has generated.
    pub client_msg_no: String,
    /// Id of the message.
    pub message_id: i64,
    /// The id as a string, for languages that round large numbers, such as JavaScript. The original server does not
    /// have this field.
    pub message_idstr: String,
    /// Reason code of a refusal, as in SENDACK. A refused message is neither stored nor sent. Missing when the message
    /// was accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<u8>,
}

/// Response of `/message/sendbatch`.
#[derive(Debug, Clone, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = SentBatch)]
pub struct BatchSendResult {
    /// Users the message was not sent to.
    pub fail_uids: Vec<String>,
    /// The reason for each of these users, in the same order.
    pub reason: Vec<String>,
}

/// Response of `/channel/messagesync`.
#[derive(Debug, Clone, Default, Serialize, utoipa::ToSchema)]
pub struct SyncedMessages {
    /// Copied from the request.
    pub start_message_seq: u64,
    /// Copied from the request.
    pub end_message_seq: u64,
    /// 1: there may be more messages.
    pub more: u8,
    /// In ascending order of their sequences.
    pub messages: Vec<MessageResp>,
}

/// Response of `/channel/max_message_seq`.
#[derive(Debug, Clone, Copy, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct MaxSeq {
    /// 0 for a channel without a log.
    pub message_seq: u64,
}

/// Row of an allow list.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = AllowRow)]
pub struct AllowlistEntry {
    /// FNV-1a of the uid.
    pub id: u64,
    /// User.
    pub uid: String,
    /// RFC 3339.
    pub created_at: String,
    /// RFC 3339.
    pub updated_at: String,
}
