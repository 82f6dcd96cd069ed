//! Items about messages: from clients to channels and receivers, and the responses.

use bytes::{BufMut, Bytes, BytesMut};
use wk_proto::cluster::v1::Code;
use wk_types::{ChannelType, ConnId, MessageId, MessageSeq, Reason};

use super::{Body, Device};
use crate::codec::{DecodeError, Reader, TailField, put_text};
use crate::impl_body;
use crate::record::Message;

/// A SEND of a client with its fields decoded. Payload and msgKey are still as the client sent them. Settled when the
/// response has reached the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Send<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// Message id assigned by the gateway.
    pub message_id: MessageId,
    /// Time of acceptance, in monotonic ms of the node. `SEND_DEADLINE` counts from it.
    pub accepted_ms: u64,
    /// Header flags.
    pub flags: u8,
    /// Setting byte.
    pub setting: u8,
    /// Client counter.
    pub client_seq: u32,
    /// Lifetime of the message. Unit: s.
    pub expire: u32,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Uid of the sender, from the login.
    pub uid: &'a str,
    /// Channel id as the sender wrote it.
    pub channel_id: &'a str,
    /// Message number that the client chose.
    pub client_msg_no: &'a str,
    /// Stream number.
    pub stream_no: &'a str,
    /// Topic.
    pub topic: &'a str,
    /// msgKey, 32 characters or empty.
    pub msg_key: &'a str,
    /// Payload as the client sent it: base64 of the ciphertext for the binary protocol, plain for JSON-RPC and
    /// noEncrypt.
    pub payload: &'a [u8],
}

impl_body!(
    Send<'a>: conn, message_id, accepted_ms, flags, setting, client_seq, expire, channel_type, uid, channel_id,
    client_msg_no, stream_no, topic, msg_key,
    ..payload
);

/// Response to a [`Send`], or to a [`ChannelSend`] of the api. The gateway already has the other fields of the client's
/// response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sendack {
    /// Message id that the gateway or api daemon assigned. It identifies the waiting request.
    pub message_id: MessageId,
    /// Message id for the client. For a duplicate it is the id of the first message.
    pub stored_id: MessageId,
    /// Sequence number; 0 when the message was refused or is not stored.
    pub message_seq: MessageSeq,
    /// Success, or the reason for the refusal.
    pub reason: Reason,
}

impl_body!(Sendack: message_id, stored_id, message_seq, reason);

/// A [`Sendack`] for the api, which also says why the cluster did not store the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ApiSendack {
    /// The response.
    pub ack: Sendack,
    /// Error of the cluster; `Unspecified`: there was none.
    pub code: Code,
}

impl<'a> Body<'a> for ApiSendack {
    fn encode(&self, out: &mut BytesMut) {
        self.ack.encode(out);
        out.put_u8(u8::try_from(i32::from(self.code)).unwrap_or(0));
    }

    fn read(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        let ack = Sendack::read(r, field)?;
        Ok(Self { ack, code: Code::try_from(i32::from(r.u8("code")?)).unwrap_or_default() })
    }
}

/// A message for a channel, decrypted and with the internal channel id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelSend<'a> {
    /// Connection that gets the response; `NONE` for the api.
    pub conn: ConnId,
    /// Time of acceptance, in monotonic ms of the node.
    pub accepted_ms: u64,
    /// True for a message of the HTTP API (sender device `____device`): it gets no SENDACK, and the sender's
    /// permissions are not checked.
    pub system_device: bool,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Internal channel id, with the command suffix for a command channel.
    pub channel_id: &'a str,
    /// Channel id as the sender wrote it, if it cannot be derived (agent channels); else empty.
    pub sender_channel_id: &'a str,
    /// Receivers of the message; empty: the members of the channel. Only for messages that are not stored. See also
    /// [`Self::EXCLUDED_PREFIX`].
    pub receivers: Receivers<'a>,
    /// The message.
    pub message: Message<'a>,
}

impl_body!(ChannelSend<'a>: conn, accepted_ms, system_device, channel_type, channel_id, sender_channel_id, receivers,
    message);

impl<'a> ChannelSend<'a> {
    /// In a command channel, receivers with this prefix mean all members except these users. No user can log in under
    /// such a name, so a worker that does not know the prefix delivers nothing.
    pub const EXCLUDED_PREFIX: char = '#';

    /// Reads the body. Also returns the bytes of the message, as [`Message::encode`] wrote them, and the bytes after
    /// it: a [`Device`], the reason of a [`RefusedSend`], or nothing.
    ///
    /// # Errors
    /// The bytes are not a valid body.
    pub fn decode_with_message(bytes: &'a [u8]) -> Result<(Self, &'a [u8], &'a [u8]), DecodeError> {
        let mut r = Reader::new(bytes);
        let send = Self::read(&mut r, "send")?;
        let end = bytes.len() - r.rest().len();
        let message = bytes.get(end - send.message.encoded_len()..end).unwrap_or_default();
        Ok((send, message, r.rest()))
    }
}

/// A [`ChannelSend`] with the sender's device, for plugins that ask for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelSendWithDevice<'a> {
    /// The message.
    pub send: ChannelSend<'a>,
    /// Device of the connection.
    pub device: Device<'a>,
}

impl_body!(ChannelSendWithDevice<'a>: send, device);

/// A message that the user worker wants to refuse. Only its channel can tell whether it is stored already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefusedSend<'a> {
    /// The message.
    pub send: ChannelSend<'a>,
    /// Response if it is not stored.
    pub reason: Reason,
}

impl_body!(RefusedSend<'a>: send, reason);

/// The permissions or lists of a user's person channel (type 1) have changed, so the cached permissions of this user
/// are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PersonRulesChanged<'a> {
    /// User whose permissions have changed.
    pub uid: &'a str,
}

impl_body!(PersonRulesChanged<'a>: uid);

/// One message for the receivers that a push worker owns. Settled when the gateways have received all its RECVs, and
/// its offline notices are queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deliver<'a> {
    /// Connections of the receivers that get the message.
    pub audience: Audience,
    /// Sequence number; 0 when the message is not stored.
    pub message_seq: MessageSeq,
    /// Time at which the message was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Channel id as the sender wrote it, if it cannot be derived; else empty.
    pub sender_channel_id: &'a str,
    /// The message.
    pub message: Message<'a>,
    /// Receivers.
    pub receivers: Receivers<'a>,
}

impl Deliver<'_> {
    /// Prefix of the `client_msg_no` of the unstored command that tells phones of a user's edit. Offline receivers are
    /// not reported for it, and connections that get `message_updated` do not get it.
    pub const EDIT_COMMAND_PREFIX: &'static str = "wk.edit.";
    /// Like [`Self::EDIT_COMMAND_PREFIX`], for the command about changed reactions. All connections get it.
    pub const REACTION_COMMAND_PREFIX: &'static str = "wk.reaction.";
    /// Like [`Self::REACTION_COMMAND_PREFIX`], for the command about expired messages. Hooks are not asked about it.
    pub const EXPIRY_COMMAND_PREFIX: &'static str = "wk.reaction.expiry.";
}

/// Selects the connections that get a [`Deliver`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// All except the connection of the sender, which is `NONE` for the API.
    AllExcept(ConnId),
    /// Clients that support EVENTs, because the text of this stream message is still being written.
    StreamStart,
    /// Clients that do not support EVENTs, because the text is complete now. The others already have it.
    StreamEnd,
}

impl Audience {
    // An audience is encoded as a connection id. No connection has one of these.
    const STREAM_START_ID: ConnId = ConnId(u64::MAX);
    const STREAM_END_ID: ConnId = ConnId(u64::MAX - 1);

    /// Connection of the sender. `NONE`: the message has come through the API, as all stream messages do.
    pub fn sender_conn(self) -> ConnId {
        match self {
            Self::AllExcept(sender) => sender,
            Self::StreamStart | Self::StreamEnd => ConnId::NONE,
        }
    }
}

impl From<ConnId> for Audience {
    fn from(sender: ConnId) -> Self {
        Self::AllExcept(sender)
    }
}

impl<'a> Body<'a> for Audience {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::AllExcept(sender) => sender.encode(out),
            Self::StreamStart => Self::STREAM_START_ID.encode(out),
            Self::StreamEnd => Self::STREAM_END_ID.encode(out),
        }
    }

    fn read(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        Ok(match ConnId::read(r, field)? {
            Self::STREAM_START_ID => Self::StreamStart,
            Self::STREAM_END_ID => Self::StreamEnd,
            sender => Self::AllExcept(sender),
        })
    }
}

/// List of uids inside a [`Deliver`] (encoded once for each tag, and copied into each item), a [`ChannelSend`] or a
/// [`super::OfflineNotice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receivers<'a> {
    count: u32,
    bytes: &'a [u8],
}

impl<'a> Receivers<'a> {
    /// The empty list.
    pub const NONE: Self = Self { count: 0, bytes: &[] };

    /// Creates a list from the output of [`Receivers::encode_list`].
    pub fn new(count: u32, bytes: &'a [u8]) -> Self {
        Self { count, bytes }
    }

    /// Encodes uids for [`Receivers::new`]. Returns their number and bytes.
    pub fn encode_list<'u>(uids: impl IntoIterator<Item = &'u str>) -> (u32, Bytes) {
        let mut out = BytesMut::new();
        let mut count = 0;
        for uid in uids {
            put_text(&mut out, uid);
            count += 1;
        }
        (count, out.freeze())
    }

    /// Number of uids.
    pub fn len(&self) -> u32 {
        self.count
    }

    /// True for an empty list.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The uids in order. Ends early at invalid bytes.
    pub fn iter(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let mut r = Reader::new(self.bytes);
        (0..self.count).map_while(move |_| r.text("receiver").ok())
    }
}

impl<'a> Body<'a> for Receivers<'a> {
    fn encode(&self, out: &mut BytesMut) {
        self.count.encode(out);
        if !self.is_empty() {
            self.bytes.encode(out);
        }
    }

    fn read(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        match r.u32(field)? {
            0 => Ok(Self::NONE),
            count => Ok(Self { count, bytes: r.blob(field)? }),
        }
    }
}

impl<'a> TailField<'a> for Receivers<'a> {
    fn encode_tail(&self, out: &mut BytesMut) {
        self.count.encode(out);
        out.put_slice(self.bytes);
    }

    fn read_tail(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        Ok(Self { count: r.u32(field)?, bytes: r.rest() })
    }
}

impl_body!(Deliver<'a>: audience, message_seq, timestamp_s, channel_type, channel_id, sender_channel_id, message,
    ..receivers);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn api_sendack_is_compatible_with_plain_sendack() {
        let ack = Sendack { message_id: 1, stored_id: 2, message_seq: 3, reason: Reason::SYSTEM_ERROR };
        for code in [Code::Unspecified, Code::DiskFull] {
            let bytes = Encoder::default().encode(&ApiSendack { ack, code });
            assert_eq!(ApiSendack::decode(&bytes), Ok(ApiSendack { ack, code }));
            assert_eq!(Sendack::decode(&bytes), Ok(ack));
        }
    }

    #[test]
    fn decode_with_message_returns_the_encoded_message() {
        let message = Message {
            message_id: 8,
            flags: 2,
            setting: 8,
            expire: 1,
            client_seq: 9,
            from_uid: "ann",
            client_msg_no: "no",
            topic: "t",
            stream_no: "s",
            payload: b"payload",
        };
        let (count, uids) = Receivers::encode_list(["ben", "cat"]);
        for receivers in [Receivers::NONE, Receivers::new(count, &uids)] {
            let send = ChannelSend {
                conn: ConnId(3),
                accepted_ms: 4,
                system_device: false,
                channel_type: ChannelType::AGENT,
                channel_id: "ann@bot",
                sender_channel_id: "bot",
                receivers,
                message,
            };
            let mut body = Encoder::default().encode(&send).to_vec();
            // A later version may append fields.
            body.extend_from_slice(b"more");
            let decoded = ChannelSend::decode_with_message(&body).expect("own bytes");
            assert_eq!(decoded, (send, &*crate::record::encode_message(&message), &b"more"[..]));
            let with_device = ChannelSendWithDevice { send, device: Device { id: "phone", ..Device::default() } };
            assert_eq!(ChannelSendWithDevice::decode(&Encoder::default().encode(&with_device)), Ok(with_device));
        }
    }

    #[test]
    fn audience_has_the_encoding_of_earlier_releases() {
        let cases = [
            (Audience::AllExcept(ConnId(7)), 7),
            (Audience::StreamStart, u64::MAX),
            (Audience::StreamEnd, u64::MAX - 1),
        ];
        for (audience, id) in cases {
            let mut bytes = BytesMut::new();
            audience.encode(&mut bytes);
            assert_eq!(Reader::new(&bytes).u64("id"), Ok(id));
            assert_eq!(Audience::read(&mut Reader::new(&bytes), "audience"), Ok(audience));
        }
    }
}
