//! Protobuf messages between plugins and their host. The field numbers are the same as in the Go kit, which most
//! plugins use.

use std::collections::HashMap;

use prost::Message;

/// A message that is not stored yet.
#[derive(Clone, PartialEq, Message)]
pub struct SendPacket {
    /// Uid of the sender.
    #[prost(string, tag = "1")]
    pub from_uid: String,
    /// Channel id as the client sent it. In a personal chat it is the uid of the receiver.
    #[prost(string, tag = "2")]
    pub channel_id: String,
    /// 1 person, 2 group, …
    #[prost(uint32, tag = "3")]
    pub channel_type: u32,
    /// Payload, which the plugin can change.
    #[prost(bytes = "vec", tag = "4")]
    pub payload: Vec<u8>,
    /// Reason code. 1 allows the message, and so does 0. Any other value refuses it, and is returned to the sender.
    #[prost(uint32, tag = "5")]
    pub reason: u32,
    /// Connection of the sender.
    #[prost(message, optional, tag = "6")]
    pub conn: Option<Conn>,
}

/// A connection of a client.
#[derive(Clone, PartialEq, Message)]
pub struct Conn {
    /// User id.
    #[prost(string, tag = "1")]
    pub uid: String,
    /// Connection id.
    #[prost(int64, tag = "2")]
    pub conn_id: i64,
    /// Device id.
    #[prost(string, tag = "3")]
    pub device_id: String,
    /// 0 app, 1 web, 2 pc.
    #[prost(uint32, tag = "4")]
    pub device_flag: u32,
    /// 0 slave, 1 master.
    #[prost(uint32, tag = "5")]
    pub device_level: u32,
}

/// A message to a user who is bound to the plugin. The plugin answers in the name of this user.
#[derive(Clone, PartialEq, Message)]
pub struct RecvPacket {
    /// Uid of the sender.
    #[prost(string, tag = "1")]
    pub from_uid: String,
    /// Uid of the bound user.
    #[prost(string, tag = "2")]
    pub to_uid: String,
    /// Channel id.
    #[prost(string, tag = "3")]
    pub channel_id: String,
    /// 1 person, 2 group, …
    #[prost(uint32, tag = "4")]
    pub channel_type: u32,
    /// Payload of the message.
    #[prost(bytes = "vec", tag = "5")]
    pub payload: Vec<u8>,
}

impl RecvPacket {
    /// Returns the text of the message: `content` of its JSON payload.
    #[must_use]
    pub fn text(&self) -> String {
        let payload: serde_json::Value = serde_json::from_slice(&self.payload).unwrap_or_default();
        payload["content"].as_str().unwrap_or_default().to_owned()
    }

    /// Returns the channel for an answer.
    pub(crate) fn reply_channel_id(&self) -> String {
        if self.channel_type == 1 { self.from_uid.clone() } else { self.channel_id.clone() }
    }
}

/// A stored message.
#[derive(Clone, PartialEq, Message)]
pub struct Stored {
    /// Message id.
    #[prost(int64, tag = "1")]
    pub message_id: i64,
    /// Sequence number in its channel, from 1.
    #[prost(uint64, tag = "2")]
    pub message_seq: u64,
    /// Message number that the sender chose.
    #[prost(string, tag = "3")]
    pub client_msg_no: String,
    /// Time of storage. Unit: s since 1970.
    #[prost(uint32, tag = "6")]
    pub timestamp: u32,
    /// Uid of the sender.
    #[prost(string, tag = "7")]
    pub from: String,
    /// Channel id. For a personal chat between the users `a` and `b`, it is `a@b`.
    #[prost(string, tag = "8")]
    pub channel_id: String,
    /// 1 person, 2 group, …
    #[prost(uint32, tag = "9")]
    pub channel_type: u32,
    /// Topic.
    #[prost(string, tag = "10")]
    pub topic: String,
    /// Payload of the message.
    #[prost(bytes = "vec", tag = "11")]
    pub payload: Vec<u8>,
}

/// HTTP request to the plugin.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// HTTP method in upper case.
    #[prost(string, tag = "1")]
    pub method: String,
    /// Decoded path, without `/plugins/<no>`.
    #[prost(string, tag = "2")]
    pub path: String,
    /// Headers by name, such as `Content-Type`.
    #[prost(map = "string, string", tag = "3")]
    pub headers: HashMap<String, String>,
    /// Decoded query parameters.
    #[prost(map = "string, string", tag = "4")]
    pub query: HashMap<String, String>,
    /// Body.
    #[prost(bytes = "vec", tag = "5")]
    pub body: Vec<u8>,
}

/// HTTP response of the plugin.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    /// Status code, 100 to 599.
    #[prost(int32, tag = "1")]
    pub status: i32,
    /// Headers by name.
    #[prost(map = "string, string", tag = "2")]
    pub headers: HashMap<String, String>,
    /// Body.
    #[prost(bytes = "vec", tag = "3")]
    pub body: Vec<u8>,
}

impl Response {
    /// Creates a response with status 200 and a body of this type.
    #[must_use]
    pub fn new(content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        Self { status: 200, headers: [("Content-Type".to_owned(), content_type.to_owned())].into(), body: body.into() }
    }

    /// Creates a response with status 200 and a JSON body.
    #[must_use]
    pub fn json(value: &serde_json::Value) -> Self {
        Self::new("application/json", value.to_string())
    }

    /// Creates a response with status 200 and an HTML page.
    #[must_use]
    pub fn html(page: impl Into<String>) -> Self {
        Self::new("text/html; charset=utf-8", page.into())
    }

    /// Returns the response with another status.
    #[must_use]
    pub fn with_status(self, status: i32) -> Self {
        Self { status, ..self }
    }
}

/// A message to send.
#[derive(Clone, PartialEq, Message)]
pub struct Sending {
    /// Options of the message.
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    /// Unique message number that the plugin chooses. Empty: the server creates one.
    #[prost(string, tag = "2")]
    pub client_msg_no: String,
    /// Uid of the sender. Empty: the system account.
    #[prost(string, tag = "3")]
    pub from_uid: String,
    /// Channel id. In a personal chat it is the uid of the receiver.
    #[prost(string, tag = "4")]
    pub channel_id: String,
    /// 1 person, 2 group, …
    #[prost(uint32, tag = "5")]
    pub channel_type: u32,
    /// Payload of the message.
    #[prost(bytes = "vec", tag = "6")]
    pub payload: Vec<u8>,
}

/// Options of a message.
#[derive(Clone, PartialEq, Message)]
pub struct Header {
    /// The message is not stored.
    #[prost(bool, tag = "1")]
    pub no_persist: bool,
    /// The message counts as unread.
    #[prost(bool, tag = "2")]
    pub red_dot: bool,
    /// The message is a command.
    #[prost(bool, tag = "3")]
    pub sync_once: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub(crate) no: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "3")]
    pub(crate) methods: Vec<String>,
    #[prost(string, tag = "4")]
    pub(crate) version: String,
    #[prost(int32, tag = "5")]
    pub(crate) priority: i32,
    #[prost(bool, tag = "6")]
    pub(crate) persist_after_sync: bool,
    #[prost(message, optional, tag = "8")]
    pub(crate) template: Option<ConfigTemplate>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ConfigTemplate {
    #[prost(message, repeated, tag = "1")]
    pub(crate) fields: Vec<TemplateField>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TemplateField {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) kind: String,
    #[prost(string, tag = "3")]
    pub(crate) label: String,
    #[prost(bool, tag = "100")]
    pub(crate) exposes_texts: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct StartResponse {
    #[prost(uint64, tag = "1")]
    pub(crate) node_id: u64,
    #[prost(bool, tag = "2")]
    pub(crate) success: bool,
    #[prost(string, tag = "3")]
    pub(crate) error: String,
    #[prost(string, tag = "4")]
    pub(crate) folder: String,
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) config: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MessageBatch {
    #[prost(message, repeated, tag = "1")]
    pub(crate) messages: Vec<Stored>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MessageIdResponse {
    #[prost(int64, tag = "1")]
    pub(crate) message_id: i64,
}

/// Request that appends a piece of text to the open stream `stream_no`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StreamWriteRequest {
    #[prost(string, tag = "2")]
    pub(crate) stream_no: String,
    #[prost(string, tag = "4")]
    pub(crate) from_uid: String,
    #[prost(string, tag = "5")]
    pub(crate) channel_id: String,
    #[prost(uint32, tag = "6")]
    pub(crate) channel_type: u32,
    #[prost(bytes = "vec", tag = "7")]
    pub(crate) payload: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct StreamRef {
    #[prost(string, tag = "1")]
    pub(crate) stream_no: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LockRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) holder: String,
    #[prost(uint64, tag = "3")]
    pub(crate) seconds: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LockResponse {
    /// `None`: the lock has another holder.
    #[prost(uint64, optional, tag = "1")]
    pub(crate) number: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct UnlockRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ProblemRequest {
    /// Empty: there is no problem.
    #[prost(string, tag = "1")]
    pub(crate) text: String,
}
