//! Encodes RECVs (`docs/reference/client.md` §11.4).

use wk_link::item::{Audience, ClientProtocol, Deliver, OfflineNotice, Receivers};
use wk_types::channel::{SYSTEM_UID, external_id};
use wk_types::{ChannelType, JsonDialect, MessageSeq};
use wk_wire::jsonrpc::notices;
use wk_wire::{EncodeError, Flags, RecvRef, Setting, StreamRef, encode};

use super::frames::ReceiverView;
use super::sessions::Conn;

/// Parts of a RECV that are the same for all receivers of a Deliver.
#[derive(Debug, Clone, Copy)]
pub struct RecvTemplate<'a> {
    /// Sender as receivers see it; empty for the system account.
    from_uid: &'a str,
    /// Channel id as the sender wrote it.
    sender_channel_id: &'a str,
    flags: Flags,
    setting: Setting,
    timestamp: i32,
    deliver: &'a Deliver<'a>,
}

impl<'a> RecvTemplate<'a> {
    pub fn new(deliver: &'a Deliver<'a>) -> Self {
        let message = &deliver.message;
        Self {
            from_uid: if message.from_uid == SYSTEM_UID { "" } else { message.from_uid },
            sender_channel_id: external_id(
                deliver.channel_type,
                deliver.channel_id,
                deliver.sender_channel_id,
                message.from_uid,
            ),
            flags: Flags::from_byte(message.flags),
            setting: Setting::from_byte(message.setting),
            timestamp: i32::try_from(deliver.timestamp_s).unwrap_or(i32::MAX),
            deliver,
        }
    }

    /// Channel id as the sender wrote it.
    pub fn sender_channel_id(&self) -> &'a str {
        self.sender_channel_id
    }

    /// Sequence; 0 if not stored.
    pub fn seq(&self) -> MessageSeq {
        self.deliver.message_seq
    }

    /// True when plugins may answer for offline receivers. Commands are for devices, and the system account expects no
    /// answer.
    pub fn allows_plugin_reply(&self) -> bool {
        !self.flags.sync_once() && !self.from_uid.is_empty() && self.deliver.channel_type != ChannelType::AGENT
    }

    /// Notice about the message, for the backend or the plugins of offline receivers.
    pub fn offline_notice<'x>(&self, receivers: Receivers<'x>) -> OfflineNotice<'x>
    where
        'a: 'x,
    {
        OfflineNotice {
            message_seq: self.deliver.message_seq,
            timestamp_s: self.deliver.timestamp_s,
            channel_type: self.deliver.channel_type,
            channel_id: self.sender_channel_id,
            message: self.deliver.message,
            receivers,
        }
    }

    /// True when a RECV of this Deliver is kept until its RECVACK.
    pub fn wants_ack(&self) -> bool {
        !self.flags.no_persist()
    }

    /// True while the text of the message is still being written. Only clients that support EVENTs get it now.
    pub fn is_stream_start(&self) -> bool {
        self.deliver.audience == Audience::StreamStart
    }

    /// True when the message has its whole text now. Clients that support EVENTs got the message at the start of the
    /// stream.
    pub fn is_stream_end(&self) -> bool {
        self.deliver.audience == Audience::StreamEnd
    }

    /// True for the commands that tell online devices of edits, reactions or expired messages.
    pub fn is_sync_command(&self) -> bool {
        self.is_unstored_command(Deliver::EDIT_COMMAND_PREFIX)
            || self.is_unstored_command(Deliver::REACTION_COMMAND_PREFIX)
            || self.is_unstored_command(Deliver::EXPIRY_COMMAND_PREFIX)
    }

    fn is_unstored_command(&self, msg_no_prefix: &str) -> bool {
        self.flags.no_persist()
            && self.flags.sync_once()
            && self.deliver.message.client_msg_no.starts_with(msg_no_prefix)
    }

    /// True when this connection gets no copy from this Deliver. The sender's connection gets none. A streamed message
    /// goes to clients with EVENTs at its start, and to all other clients at its end.
    #[must_use]
    pub fn should_skip(&self, conn: &Conn) -> bool {
        match self.deliver.audience {
            Audience::StreamStart => !conn.supports_events(),
            Audience::StreamEnd => conn.supports_events(),
            Audience::AllExcept(sender) => {
                conn.id == sender && !sender.is_none()
                    || conn.wants_edits && self.is_unstored_command(Deliver::EDIT_COMMAND_PREFIX)
            }
        }
    }

    /// Returns how `uid` sees the message.
    #[must_use]
    pub fn view(&self, uid: &str) -> ReceiverView {
        let is_person = self.deliver.channel_type == ChannelType::PERSON;
        ReceiverView {
            is_sender: uid == self.deliver.message.from_uid,
            is_addressee: is_person && self.sender_channel_id == uid,
        }
    }

    /// Appends the frame (binary) or text (JSON-RPC) for a connection. The gateway encrypts the payload.
    ///
    /// # Errors
    /// The message does not fit into a frame of this connection's version.
    pub fn encode(&self, view: ReceiverView, conn: &Conn, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let message = &self.deliver.message;
        // Only a binary connection without keys needs the flag "not encrypted". JSON-RPC payloads are never encrypted,
        // so they need no flag.
        let protocol = conn.protocol;
        let setting =
            Setting::for_recv(self.setting, protocol.version(), protocol.is_json() || protocol.is_encrypted());
        let stream = if setting.stream() {
            StreamRef {
                no: message.stream_no,
                id: u64::try_from(message.message_id).unwrap_or(0),
                ..StreamRef::default()
            }
        } else {
            StreamRef::default()
        };
        let recv = RecvRef {
            flags: self.flags.for_recv(view.is_sender),
            setting,
            msg_key: "",
            from_uid: self.from_uid,
            channel_id: if view.is_addressee { self.from_uid } else { self.sender_channel_id },
            channel_type: self.deliver.channel_type,
            expire: message.expire,
            client_msg_no: message.client_msg_no,
            stream,
            message_id: message.message_id,
            message_seq: self.deliver.message_seq,
            timestamp: self.timestamp,
            topic: message.topic,
            payload: message.payload,
        };
        match protocol {
            ClientProtocol::Binary { version, .. } => encode::recv(out, &recv, version)?,
            ClientProtocol::JsonRpc { dialect, .. } => match dialect {
                JsonDialect::V2 | JsonDialect::SnakeCase => notices::recv(out, &recv, dialect.into()),
                JsonDialect::V3 => notices::recv_with_object(out, &recv, dialect.into()),
            },
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use wk_link::gateways::GatewayIncarnation;
    use wk_link::item::Receivers;
    use wk_link::record::Message;
    use wk_types::{ConnId, DeviceFlag, DeviceLevel};
    use wk_wire::{Frame, Version, decode_server};

    pub(crate) fn deliver<'a>(channel_id: &'a str, kind: ChannelType, from_uid: &'a str) -> Deliver<'a> {
        Deliver {
            audience: Audience::AllExcept(ConnId::NONE),
            message_seq: 9,
            timestamp_s: 1_700_000_000,
            channel_type: kind,
            channel_id,
            sender_channel_id: "",
            message: Message {
                message_id: 77,
                flags: 0b1010,
                setting: 0,
                expire: 0,
                client_seq: 1,
                from_uid,
                client_msg_no: "no",
                topic: "",
                stream_no: "",
                payload: b"hello",
            },
            receivers: Receivers::new(0, b""),
        }
    }

    pub(crate) fn conn(version: u8, json: bool, encrypted: bool) -> Conn {
        let protocol = ClientProtocol::binary(version).with_encryption(encrypted);
        Conn::new(
            &wk_link::item::Session {
                conn: ConnId(5),
                protocol: if json { protocol.to_json_rpc() } else { protocol },
                has_valid_token: true,
                device_flag: DeviceFlag(0),
                device_level: DeviceLevel::MASTER,
                aes_key: [7; 16],
                aes_iv: [7; 16],
                login_ms: 0,
                uid: "u2",
                device_id: "d",
            },
            GatewayIncarnation::default(),
        )
    }

    fn round_trip(template: &RecvTemplate<'_>, uid: &str, conn: &Conn) -> wk_wire::Recv {
        let mut out = Vec::new();
        template.encode(template.view(uid), conn, &mut out).expect("fits a frame");
        let frame = Frame::next(&out, 1 << 20).expect("own bytes").expect("a whole frame");
        match decode_server(&frame.head, frame.body, conn.protocol.version()).expect("own bytes") {
            wk_wire::ServerFrame::Recv(recv) => recv.to_owned(),
            other => unreachable!("{other:?}"),
        }
    }

    #[test]
    fn person_channel_id_is_the_peer_uid() {
        let deliver = deliver("u2@u1", ChannelType::PERSON, "u1");
        let template = RecvTemplate::new(&deliver);
        let plain_conn = conn(5, false, false);
        let to_peer = round_trip(&template, "u2", &plain_conn);
        assert_eq!((to_peer.channel_id.as_str(), to_peer.from_uid.as_str()), ("u1", "u1"));
        assert!(to_peer.flags.red_dot());
        assert!(!to_peer.flags.dup());
        assert!(to_peer.setting.no_encrypt());
        let to_self = round_trip(&template, "u1", &plain_conn);
        assert_eq!((to_self.channel_id.as_str(), to_self.from_uid.as_str()), ("u2", "u1"));
        assert!(!to_self.flags.red_dot());
    }

    #[test]
    fn system_sender_and_command_suffix_are_hidden() {
        let item = deliver("u1@____system", ChannelType::PERSON, SYSTEM_UID);
        let recv = round_trip(&RecvTemplate::new(&item), "u1", &conn(5, false, false));
        assert_eq!((recv.channel_id.as_str(), recv.from_uid.as_str()), ("", ""));
        let item = deliver("g1____cmd", ChannelType::GROUP, "u1");
        assert_eq!(round_trip(&RecvTemplate::new(&item), "u3", &conn(5, false, false)).channel_id, "g1");
    }

    #[test]
    fn conns_with_keys_get_no_unencrypted_flag() {
        for version in [1, 2, 3, 4, 5, 6] {
            let deliver = deliver("g1", ChannelType::GROUP, "u1");
            let recv = round_trip(&RecvTemplate::new(&deliver), "u2", &conn(version, false, true));
            assert_eq!((recv.message_id, recv.message_seq, recv.timestamp), (77, 9, 1_700_000_000));
            assert!(Version::negotiate(version).get() == version);
            assert!(!recv.setting.no_encrypt());
        }
    }

    #[test]
    fn json_conns_get_recv_notification() {
        let deliver = deliver("u2@u1", ChannelType::PERSON, "u1");
        let mut out = Vec::new();
        let template = RecvTemplate::new(&deliver);
        template.encode(template.view("u2"), &conn(5, true, false), &mut out).expect("a text");
        let text = String::from_utf8(out).expect("JSON is UTF-8");
        assert!(text.contains("\"method\":\"recv\""), "{text}");
        assert!(text.contains("\"payload\":\"aGVsbG8=\""), "{text}");
    }
}
