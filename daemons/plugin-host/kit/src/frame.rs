//! Frames on the socket to the host. The frame length is big endian, everything inside is little endian.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

const MAGIC: [u8; 6] = *b"WUKONG";
const CONNECT: u8 = 1;
const CONNACK: u8 = 2;
const REQUEST: u8 = 3;
const RESPONSE: u8 = 4;
const HEARTBEAT_KIND: u8 = 5;
const MESSAGE: u8 = 6;
/// Maximum size of the content. Unit: bytes.
const CONTENT_BYTES_MAX: usize = 32 << 20;

/// Heartbeat frame, which has no content.
pub(crate) const HEARTBEAT: [u8; 7] = *b"WUKONG\x05";

/// Frame from the host.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Connack {
        status: u8,
    },
    Request {
        id: u64,
        path: String,
        body: Bytes,
    },
    Response {
        id: u64,
        status: u8,
        body: Bytes,
    },
    Message {
        kind: u32,
        body: Bytes,
    },
    /// A heartbeat, or a frame of an unknown type.
    Other,
}

/// Removes the next frame from the front of the buffer. `None`: more bytes are needed.
pub(crate) fn decode(bytes: &mut BytesMut) -> io::Result<Option<Frame>> {
    let Some((header, rest)) = bytes.split_first_chunk::<7>() else { return Ok(None) };
    let [magic @ .., kind] = *header;
    if magic != MAGIC {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer is not a plugin host"));
    }
    if kind == HEARTBEAT_KIND {
        bytes.advance(header.len());
        return Ok(Some(Frame::Other));
    }
    let Some((length, rest)) = rest.split_first_chunk::<4>() else { return Ok(None) };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > CONTENT_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame is too large"));
    }
    if rest.len() < length {
        return Ok(None);
    }
    bytes.advance(11);
    Ok(Some(decode_content(kind, bytes.split_to(length).freeze()).unwrap_or(Frame::Other)))
}

fn decode_content(kind: u8, mut content: Bytes) -> Result<Frame, TryGetError> {
    let id = content.try_get_u64_le()?;
    Ok(match kind {
        CONNACK => Frame::Connack { status: content.try_get_u8()? },
        REQUEST => {
            let length = content.try_get_u16_le()?.into();
            let path = String::from_utf8_lossy(&get_bytes(&mut content, length)).into_owned();
            Frame::Request { id, path, body: get_body(&mut content)? }
        }
        RESPONSE => {
            let status = content.try_get_u8()?;
            content.try_get_i64_le()?;
            Frame::Response { id, status, body: get_body(&mut content)? }
        }
        MESSAGE => {
            let kind = content.try_get_u32_le()?;
            content.try_get_u64_le()?;
            Frame::Message { kind, body: get_body(&mut content)? }
        }
        _ => Frame::Other,
    })
}

fn get_body(content: &mut Bytes) -> Result<Bytes, TryGetError> {
    let length = content.try_get_u32_le()?;
    Ok(get_bytes(content, usize::try_from(length).unwrap_or(usize::MAX)))
}

fn get_bytes(content: &mut Bytes, length: usize) -> Bytes {
    content.split_to(length.min(content.len()))
}

/// Creates the first frame, which names the plugin. `plugin_no`: its id, such as `com.example.echo`.
pub(crate) fn encode_connect(id: u64, plugin_no: &str) -> Bytes {
    encode_frame(CONNECT, id, &[], |out| {
        put_text(out, plugin_no);
        put_text(out, "");
    })
}

pub(crate) fn encode_request(id: u64, path: &str, body: &[u8]) -> Bytes {
    encode_frame(REQUEST, id, body, |out| put_text(out, path))
}

/// Creates a response frame. `status` is 0 for success, 1 for an error, and 2 for an unknown path. With 1 and 2, the
/// body is an error text.
pub(crate) fn encode_response(id: u64, status: u8, body: &[u8]) -> Bytes {
    encode_frame(RESPONSE, id, body, |out| {
        out.put_u8(status);
        out.put_i64_le(0);
    })
}

fn encode_frame(kind: u8, id: u64, body: &[u8], write_fields: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut content = BytesMut::new();
    content.put_u64_le(id);
    write_fields(&mut content);
    content.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
    content.put_slice(body);
    let mut out = BytesMut::with_capacity(11 + content.len());
    out.put_slice(&MAGIC);
    out.put_u8(kind);
    out.put_u32(u32::try_from(content.len()).unwrap_or(u32::MAX));
    out.put(content);
    out.freeze()
}

fn put_text(out: &mut BytesMut, text: &str) {
    out.put_u16_le(u16::try_from(text.len()).unwrap_or(0));
    out.put_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test vectors are frames that were recorded from plugins built with the Go kit.
    #[test]
    fn frames_match_protocol_vectors() {
        let vectors: serde_json::Value =
            serde_json::from_str(include_str!("../../testdata/protocol/vectors.json")).unwrap();
        let frame = |name: &str| {
            let found = vectors["frames"].as_array().unwrap().iter().find(|frame| frame["name"] == name).unwrap();
            let digits: Vec<u8> = found["frame_hex"]
                .as_str()
                .unwrap()
                .chars()
                .map(|c| c.to_digit(16).unwrap().try_into().unwrap())
                .collect();
            digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect::<Vec<u8>>()
        };
        assert_eq!(encode_connect(1, "wk.plugin.hello"), frame("connect_hello"));
        assert_eq!(HEARTBEAT.as_slice(), frame("heartbeat"));
        let mut bytes = BytesMut::from(frame("connack_ok").as_slice());
        bytes.extend_from_slice(&HEARTBEAT);
        bytes.extend_from_slice(&encode_request(7, "/stop", b"x"));
        let last_byte = bytes.split_off(bytes.len() - 1);
        assert_eq!(decode(&mut bytes).unwrap(), Some(Frame::Connack { status: 0 }));
        assert_eq!(decode(&mut bytes).unwrap(), Some(Frame::Other));
        assert_eq!(decode(&mut bytes).unwrap(), None);
        bytes.unsplit(last_byte);
        assert_eq!(
            decode(&mut bytes).unwrap(),
            Some(Frame::Request { id: 7, path: "/stop".into(), body: Bytes::from_static(b"x") })
        );
        assert!(decode(&mut BytesMut::from(b"GET / HTTP".as_slice())).is_err());
    }
}
