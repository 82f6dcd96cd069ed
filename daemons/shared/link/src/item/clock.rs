//! Converts times in items from other nodes, because each node has its own monotonic clock.

use bytes::{Bytes, BytesMut};

use super::Kind;

/// Offset of the acceptance time in a body, for kinds that have one.
const fn accepted_ms_offset(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Connect => Some(8),
        Kind::Send => Some(16),
        // No other kind that is sent between nodes has a time.
        _ => None,
    }
}

/// Converts the time in a body to the clock of this node. `clock_offset_ms` is the clock of the other node minus that
/// of this node.
pub fn to_local_clock(kind: Kind, body: Bytes, clock_offset_ms: i64) -> Bytes {
    let Some(offset) = accepted_ms_offset(kind) else { return body };
    let mut body = BytesMut::from(body);
    if let Some(field) = body.get_mut(offset..).and_then(|rest| rest.first_chunk_mut::<8>()) {
        *field = u64::from_le_bytes(*field).saturating_add_signed(clock_offset_ms.saturating_neg()).to_le_bytes();
    }
    body.freeze()
}

#[cfg(test)]
mod tests {
    use wk_types::{ChannelType, ConnId, DeviceFlag};

    use super::super::{Body, Connect, Send};
    use super::*;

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
}
