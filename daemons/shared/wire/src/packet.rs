//! Frames as structs (client.md §6). Frequent frames borrow their data ([`SendRef`], [`RecvRef`], [`Sendack`],
//! [`Event`]). The others own their strings.

use wk_types::{ChannelType, DeviceFlag, Reason};

use crate::{Flags, Setting};

/// CONNECT (client.md §6.1), the same in all versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connect {
    /// Version of the client; see [`crate::Version::negotiate`].
    pub version: u8,
    /// Kind of device.
    pub device_flag: DeviceFlag,
    /// Device id.
    pub device_id: String,
    /// User id; check it with [`crate::ids::check_uid`].
    pub uid: String,
    /// Token of the user; may be empty. Do not log it.
    pub token: String,
    /// Clock of the client, in milliseconds since 1970. Go clients send seconds.
    pub client_timestamp: i64,
    /// Public X25519 key of the client in base64, or empty.
    pub client_key: String,
}

/// CONNACK (client.md §6.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connack {
    /// Negotiated version. Sent only in version 4 and later; 0 in frames of older versions.
    pub server_version: u8,
    /// Server time minus the client's timestamp. Unit: ms.
    pub time_diff: i64,
    /// Result of the login.
    pub reason: Reason,
    /// Public X25519 key of the server in base64, or empty.
    pub server_key: String,
    /// The 16 ASCII characters of the IV, or empty.
    pub salt: String,
    /// Node that has the connection. Sent only in version 4 and later; 0 in frames of older versions.
    pub node_id: u64,
}

/// Stream fields of a message. They are sent in versions 2 to 4 if [`Setting::STREAM`] is set, and in JSON-RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamRef<'a> {
    /// RECV only: 0 start, 1 middle, 2 end.
    pub flag: u8,
    /// Number of the stream.
    pub no: &'a str,
    /// RECV only: message id of this piece.
    pub id: u64,
}

/// SEND (client.md §6.3), borrowed from the receive buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendRef<'a> {
    /// Flags of the frame, copied into the SENDACK.
    pub flags: Flags,
    /// Setting.
    pub setting: Setting,
    /// Sequence number that the client chose. The SENDACK repeats it. Always 0 for JSON-RPC.
    pub client_seq: u32,
    /// Unique message number that the client chose; may be empty.
    pub client_msg_no: &'a str,
    /// Number of the stream, usually empty.
    pub stream_no: &'a str,
    /// Channel id as the sender wrote it. For a person it is the other uid.
    pub channel_id: &'a str,
    /// Type of the channel.
    pub channel_type: ChannelType,
    /// Lifetime, 0 = unlimited. Unit: s.
    pub expire: u32,
    /// Message key, a keyed checksum: 32 hex characters, or empty (client.md §10.3).
    pub msg_key: &'a str,
    /// Topic; only with [`Setting::TOPIC`].
    pub topic: &'a str,
    /// Payload in wire format: base64 of the ciphertext, or plain bytes (client.md §10).
    pub payload: &'a [u8],
}

impl SendRef<'_> {
    /// Copies the frame into one that owns its data.
    #[must_use]
    pub fn to_owned(&self) -> Send {
        Send {
            flags: self.flags,
            setting: self.setting,
            client_seq: self.client_seq,
            client_msg_no: self.client_msg_no.to_owned(),
            stream_no: self.stream_no.to_owned(),
            channel_id: self.channel_id.to_owned(),
            channel_type: self.channel_type,
            expire: self.expire,
            msg_key: self.msg_key.to_owned(),
            topic: self.topic.to_owned(),
            payload: self.payload.to_vec(),
        }
    }
}

/// SEND (client.md §6.3) that owns its data. Used for JSON-RPC, and by clients that keep a SEND. The fields are the
/// same as in [`SendRef`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Send {
    /// Flags of the frame.
    pub flags: Flags,
    /// Setting.
    pub setting: Setting,
    /// Sequence number that the client chose. Always 0 for JSON-RPC.
    pub client_seq: u32,
    /// Unique message number that the client chose; may be empty.
    pub client_msg_no: String,
    /// Number of the stream, usually empty.
    pub stream_no: String,
    /// Channel id as the sender wrote it.
    pub channel_id: String,
    /// Type of the channel.
    pub channel_type: ChannelType,
    /// Lifetime, 0 = unlimited. Unit: s.
    pub expire: u32,
    /// 32 hex characters or empty; always empty from JSON-RPC.
    pub msg_key: String,
    /// Topic.
    pub topic: String,
    /// Payload. It is in wire format if it comes from a binary frame, and always plain if it comes from JSON-RPC.
    pub payload: Vec<u8>,
}

impl Send {
    /// Returns the borrowed form, which encoders and checks need.
    #[must_use]
    pub fn view(&self) -> SendRef<'_> {
        SendRef {
            flags: self.flags,
            setting: self.setting,
            client_seq: self.client_seq,
            client_msg_no: &self.client_msg_no,
            stream_no: &self.stream_no,
            channel_id: &self.channel_id,
            channel_type: self.channel_type,
            expire: self.expire,
            msg_key: &self.msg_key,
            topic: &self.topic,
            payload: &self.payload,
        }
    }
}

/// SENDACK (client.md §6.3, §16.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sendack<'a> {
    /// Flags of the SEND.
    pub flags: Flags,
    /// Id of the message, also after a failure.
    pub message_id: i64,
    /// `client_seq` of the SEND.
    pub client_seq: u32,
    /// Sequence number in the channel; 0 when the message is not stored. Before version 6 it is sent with 32 bits. This
    /// is enough, because channels refuse messages beyond `u32::MAX` (client.md §11.1).
    pub message_seq: u64,
    /// Result.
    pub reason: Reason,
    /// Client message number of the SEND. Sent only in version 6, if it is not empty.
    pub client_msg_no: &'a str,
}

/// RECV (client.md §6.4), borrowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecvRef<'a> {
    /// Flags; see [`Flags::for_recv`].
    pub flags: Flags,
    /// Setting; see [`Setting::for_recv`].
    pub setting: Setting,
    /// Message key: 32 hex characters, or empty. [`crate::encode::recv_sealed`] ignores this field and computes the key
    /// itself.
    pub msg_key: &'a str,
    /// Uid of the sender; empty for the system account.
    pub from_uid: &'a str,
    /// Channel id as this receiver sees it (client.md §11.4).
    pub channel_id: &'a str,
    /// Type of the channel.
    pub channel_type: ChannelType,
    /// Lifetime, 0 = unlimited. Unit: s.
    pub expire: u32,
    /// Unique message number that the sender chose.
    pub client_msg_no: &'a str,
    /// Stream fields.
    pub stream: StreamRef<'a>,
    /// Id of the message.
    pub message_id: i64,
    /// Sequence number in the channel; 0 when the message is not stored. Before version 6 it is sent with 32 bits.
    pub message_seq: u64,
    /// Time in seconds since 1970.
    pub timestamp: i32,
    /// Topic; sent only with [`Setting::TOPIC`].
    pub topic: &'a str,
    /// Payload: in wire format for [`crate::encode::recv`], plain for [`crate::encode::recv_sealed`] and for JSON-RPC.
    pub payload: &'a [u8],
}

impl RecvRef<'_> {
    /// Copies the frame into one that owns its data, without the stream fields.
    #[must_use]
    pub fn to_owned(&self) -> Recv {
        Recv {
            flags: self.flags,
            setting: self.setting,
            msg_key: self.msg_key.to_owned(),
            from_uid: self.from_uid.to_owned(),
            channel_id: self.channel_id.to_owned(),
            channel_type: self.channel_type,
            expire: self.expire,
            client_msg_no: self.client_msg_no.to_owned(),
            message_id: self.message_id,
            message_seq: self.message_seq,
            timestamp: self.timestamp,
            topic: self.topic.to_owned(),
            payload: self.payload.to_vec(),
        }
    }
}

/// RECV (client.md §6.4) that owns its data, for clients that keep it. Fields as in [`RecvRef`], without the stream
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recv {
    /// Flags.
    pub flags: Flags,
    /// Setting.
    pub setting: Setting,
    /// 32 hex characters or empty.
    pub msg_key: String,
    /// Uid of the sender; empty for the system account.
    pub from_uid: String,
    /// Channel id as this receiver sees it.
    pub channel_id: String,
    /// Type of the channel.
    pub channel_type: ChannelType,
    /// Lifetime, 0 = unlimited. Unit: s.
    pub expire: u32,
    /// Unique message number that the sender chose.
    pub client_msg_no: String,
    /// Id of the message.
    pub message_id: i64,
    /// Sequence number in the channel, 0 when the message is not stored.
    pub message_seq: u64,
    /// Time in seconds since 1970.
    pub timestamp: i32,
    /// Topic.
    pub topic: String,
    /// Payload in wire format.
    pub payload: Vec<u8>,
}

impl Recv {
    /// Returns the borrowed form, which encoders and checks need.
    #[must_use]
    pub fn view(&self) -> RecvRef<'_> {
        RecvRef {
            flags: self.flags,
            setting: self.setting,
            msg_key: &self.msg_key,
            from_uid: &self.from_uid,
            channel_id: &self.channel_id,
            channel_type: self.channel_type,
            expire: self.expire,
            client_msg_no: &self.client_msg_no,
            stream: StreamRef::default(),
            message_id: self.message_id,
            message_seq: self.message_seq,
            timestamp: self.timestamp,
            topic: &self.topic,
            payload: &self.payload,
        }
    }
}

/// RECVACK (client.md §6.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recvack {
    /// Flags. Some clients copy those of the RECV, others send 0.
    pub flags: Flags,
    /// Id of the message.
    pub message_id: i64,
    /// Sequence number of the message. Before version 6 it is sent with 32 bits.
    pub message_seq: u64,
}

/// DISCONNECT (client.md §6.7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disconnect {
    /// Reason of the disconnect.
    pub reason: Reason,
    /// Text for the user; may be empty.
    pub text: String,
}

/// Action of a SUB: 0 subscribe, 1 unsubscribe. Other values are kept unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SubAction(pub u8);

impl SubAction {
    /// Subscribe.
    pub const SUBSCRIBE: Self = Self(0);
    /// Unsubscribe.
    pub const UNSUBSCRIBE: Self = Self(1);
}

/// SUB (client.md §6.8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sub {
    /// Setting.
    pub setting: Setting,
    /// Subscription number that the client chose, often empty. The SUBACK repeats it.
    pub sub_no: String,
    /// Channel id.
    pub channel_id: String,
    /// Type of the channel; only [`ChannelType::DATA`] can be subscribed.
    pub channel_type: ChannelType,
    /// Subscribe or unsubscribe.
    pub action: SubAction,
    /// JSON text or empty.
    pub param: String,
}

impl Suback {
    /// Creates the answer to a SUB.
    #[must_use]
    pub fn to(sub: Sub, reason: Reason) -> Self {
        Self {
            sub_no: sub.sub_no,
            channel_id: sub.channel_id,
            channel_type: sub.channel_type,
            action: sub.action,
            reason,
        }
    }
}

/// SUBACK (client.md §6.8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suback {
    /// Subscription number of the SUB.
    pub sub_no: String,
    /// Channel id of the SUB.
    pub channel_id: String,
    /// Channel type of the SUB.
    pub channel_type: ChannelType,
    /// Action of the SUB.
    pub action: SubAction,
    /// Result.
    pub reason: Reason,
}

/// EVENT (client.md §6.9), borrowed. Servers send it to JSON-RPC clients, and to binary clients of version 5 or later:
/// see [`crate::Version::has_event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event<'a> {
    /// Event id; never empty for JSON-RPC.
    pub id: &'a str,
    /// Event type; never empty for JSON-RPC.
    pub kind: &'a str,
    /// Time in milliseconds since 1970.
    pub timestamp: i64,
    /// JSON text.
    pub data: &'a [u8],
}
