//! Items that carry frames to clients, and RECVACKs from clients. One item can cover many connections.

use bytes::{BufMut, BytesMut};
use wk_types::{ConnId, MessageId, MessageSeq};

use super::Body;
use crate::codec::{DecodeError, Reader};

/// Size of an encoded connection id. Unit: bytes.
const CONN_BYTES: usize = 8;

/// Frame for connections of one gateway: a whole binary frame, or one JSON text. The gateway adds WebSocket headers,
/// and encrypts the payload of a RECV for each connection that has keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameOut<'a> {
    /// Connections, as [`ConnId::0`] in little-endian order. Their clients have the same protocol version.
    pub conns: &'a [[u8; CONN_BYTES]],
    /// The frame or text.
    pub frame: &'a [u8],
}

impl FrameOut<'_> {
    /// The connections.
    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.conns.iter().map(|conn| ConnId(u64::from_le_bytes(*conn)))
    }
}

impl<'a> Body<'a> for FrameOut<'a> {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(u32::try_from(self.conns.len()).unwrap_or(u32::MAX));
        out.put_slice(self.conns.as_flattened());
        out.put_slice(self.frame);
    }

    fn read(r: &mut Reader<'a>, _field: &'static str) -> Result<Self, DecodeError> {
        let count = usize::try_from(r.u32("conns")?).map_err(|_| DecodeError::OutOfRange("conns"))?;
        let conns = r.take(count.saturating_mul(CONN_BYTES), "conns")?;
        Ok(Self { conns: conns.as_chunks().0, frame: r.rest() })
    }
}

/// RECVACK of a client. It is not kept for a retry: if it is lost, the message is sent once more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// Connection id.
    pub conn: ConnId,
    /// Message id.
    pub message_id: MessageId,
    /// Sequence number from the client.
    pub message_seq: MessageSeq,
}

impl Receipt {
    /// Encodes the receipt. The body of an item has several, one after the other.
    #[must_use]
    pub fn to_bytes(self) -> [[u8; 8]; 3] {
        [self.conn.0.to_le_bytes(), self.message_id.to_le_bytes(), self.message_seq.to_le_bytes()]
    }

    /// Decodes the body of an item. Bytes after the last whole receipt are ignored.
    pub fn decode_all(body: &[u8]) -> impl Iterator<Item = Self> {
        body.as_chunks::<8>().0.as_chunks::<3>().0.iter().map(|[conn, message_id, message_seq]| Self {
            conn: ConnId(u64::from_le_bytes(*conn)),
            message_id: MessageId::from_le_bytes(*message_id),
            message_seq: MessageSeq::from_le_bytes(*message_seq),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn frame_out_round_trips_its_conns() {
        let one = ConnId(1);
        let two = ConnId(u64::MAX);
        let body = Encoder::default()
            .encode(&FrameOut { conns: &[one.0.to_le_bytes(), two.0.to_le_bytes()], frame: b"frame" });
        let decoded = FrameOut::decode(&body).expect("own bytes");
        assert_eq!((decoded.conns().collect::<Vec<_>>(), decoded.frame), (vec![one, two], &b"frame"[..]));
        assert!((0..body.len() - b"frame".len()).all(|len| FrameOut::decode(&body[..len]).is_err()));
        assert!(FrameOut::decode(&[0xff; 100]).is_err());
    }

    #[test]
    fn several_receipts_round_trip_in_one_body() {
        let receipt = |n| Receipt { conn: ConnId(n), message_id: -7, message_seq: u64::MAX - n };
        let body = [receipt(1), receipt(2)].map(Receipt::to_bytes).concat().concat();
        assert_eq!(Receipt::decode_all(&body).collect::<Vec<_>>(), [receipt(1), receipt(2)]);
        assert_eq!(Receipt::decode_all(&body[..47]).count(), 1);
    }
}
