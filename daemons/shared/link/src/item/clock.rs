//! Converts times in items from other nodes, because each node has its own monotonic clock.

use bytes::{Bytes, BytesMut};

use super::Kind;

/// Offset of the monotonic time in a body, for kinds that have one: the time of acceptance or login, or a deadline.
const fn time_offset(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Connect | Kind::ChannelSend | Kind::RefusedSend | Kind::Ask => Some(8),
        Kind::Send | Kind::Event => Some(16),
        Kind::SessionUp => Some(44),
        _ => None,
    }
}

/// Returns the time at which a message was accepted. `None`: the item is no message.
pub fn send_accepted_ms(kind: Kind, body: &[u8]) -> Option<u64> {
    if !matches!(kind, Kind::Send | Kind::ChannelSend | Kind::RefusedSend) {
        return None;
    }
    let offset = time_offset(kind)?;
    body.get(offset..)?.first_chunk().map(|field| u64::from_le_bytes(*field))
}

/// Converts the time in a body to the clock of this node. `clock_offset_ms` is the clock of the other node minus that
/// of this node.
pub fn to_local_clock(kind: Kind, body: Bytes, clock_offset_ms: i64) -> Bytes {
    let Some(offset) = time_offset(kind) else { return body };
    let mut body = BytesMut::from(body);
    if let Some(field) = body.get_mut(offset..).and_then(|rest| rest.first_chunk_mut::<8>()) {
        *field = u64::from_le_bytes(*field).saturating_add_signed(clock_offset_ms.saturating_neg()).to_le_bytes();
    }
    body.freeze()
}

#[cfg(test)]
mod tests {
    use wk_types::{ChannelType, ConnId, DeviceFlag};

    use super::super::{Body, ChannelSend, Connect, Device, HookRequest, Receivers, Send, Session};
    use super::*;
    use crate::record::Message;

    fn encode_and_convert(kind: Kind, item: &impl Encode) -> Bytes {
        let mut out = BytesMut::new();
        item.encode_into(&mut out);
        to_local_clock(kind, out.freeze(), 40)
    }

    trait Encode {
        fn encode_into(&self, out: &mut BytesMut);
    }

    impl<'a, T: Body<'a>> Encode for T {
        fn encode_into(&self, out: &mut BytesMut) {
            self.encode(out);
        }
    }

    #[test]
    fn only_the_acceptance_time_is_converted() {
        let connect = Connect {
            conn: ConnId(u64::MAX),
            accepted_ms: 100,
            version: 5,
            json: true,
            device_flag: DeviceFlag(1),
            client_timestamp_ms: -1,
            device_id: "d",
            uid: "u",
            token: "t",
            client_key: "k",
            peer_addr: "p",
            token_requirement: crate::TokenRequirement::Always,
        };
        assert_eq!(
            Connect::decode(&encode_and_convert(Kind::Connect, &connect)),
            Ok(Connect { accepted_ms: 60, ..connect })
        );
        let send = Send {
            conn: ConnId(u64::MAX),
            message_id: -1,
            accepted_ms: 100,
            flags: 255,
            setting: 255,
            client_seq: 7,
            expire: 8,
            channel_type: ChannelType(2),
            uid: "u",
            channel_id: "c",
            client_msg_no: "n",
            stream_no: "",
            topic: "",
            msg_key: "",
            payload: b"hello",
        };
        assert_eq!(Send::decode(&encode_and_convert(Kind::Send, &send)), Ok(Send { accepted_ms: 60, ..send }));
        assert_eq!(to_local_clock(Kind::Send, Bytes::from_static(b"short"), 40), "short");
    }

    #[test]
    fn login_time_is_converted() {
        let blank = Session::read(&mut crate::codec::Reader::new(&[0; 64]), "session").unwrap();
        let session = Session { aes_iv: [255; 16], login_ms: 100, uid: "u", ..blank };
        let body = encode_and_convert(Kind::SessionUp, &session);
        assert!(Session::decode(&body) == Ok(Session { login_ms: 60, ..session }));
    }

    #[test]
    fn times_of_items_between_workers_are_converted() {
        let conn = ConnId(u64::MAX);
        let channel_type = ChannelType(2);
        let channel_id = "c";
        let message = Message {
            message_id: 1,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 3,
            from_uid: "u",
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload: b"p",
        };
        let send = ChannelSend {
            conn,
            accepted_ms: 100,
            system_device: false,
            channel_type,
            channel_id,
            sender_channel_id: "",
            receivers: Receivers::NONE,
            message,
        };
        let body = encode_and_convert(Kind::ChannelSend, &send);
        assert_eq!(ChannelSend::decode(&body), Ok(ChannelSend { accepted_ms: 60, ..send }));
        let device = Device::default();
        let request = HookRequest { request_id: 1, deadline_ms: 100, conn, device, channel_type, channel_id, message };
        let body = encode_and_convert(Kind::Ask, &request);
        assert_eq!(HookRequest::decode(&body), Ok(HookRequest { deadline_ms: 60, ..request }));
    }
}
