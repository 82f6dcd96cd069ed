//! Content of the frames between host and plugins, and its encoding (`docs/reference/plugin-protocol.md` §2.3).
//!
//! The frame length is big endian, everything inside is little endian. Bytes after the last field are ignored.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};

use crate::frames::{FrameKind, HEADER_BYTES, HEARTBEAT, MAGIC};

/// Result of a request. If it is not [`Status::OK`], the body is an error text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status(pub(crate) u8);

impl Status {
    pub(crate) const OK: Self = Self(0);
    pub(crate) const ERROR: Self = Self(1);
    pub(crate) const NOT_FOUND: Self = Self(2);
}

/// Decoded content of a frame. Each side chooses the ids of its own requests. A response has the same id as its
/// request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Envelope {
    /// First frame of a plugin. `uid` identifies the plugin, such as `wk.plugin.assistant` (`plugin_no` in the API).
    Connect {
        id: u64,
        uid: String,
        token: String,
        body: Bytes,
    },
    Connack {
        id: u64,
        status: Status,
        body: Bytes,
    },
    Request {
        id: u64,
        path: String,
        body: Bytes,
    },
    Response {
        id: u64,
        status: Status,
        /// Unit: ms since 1970; 0: not given.
        timestamp_ms: i64,
        body: Bytes,
    },
    /// A message that needs no response.
    Message {
        id: u64,
        /// Type of the message.
        kind: u32,
        timestamp_ms: u64,
        body: Bytes,
    },
}

/// The content of a frame does not fit its type. The connection can still be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the content is too short")]
    Truncated,
    #[error("a text is not UTF-8")]
    InvalidUtf8,
    #[error("unknown type {0}")]
    UnknownType(u8),
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

impl Envelope {
    /// Decodes the content of a frame.
    pub(crate) fn decode(kind: u8, mut content: Bytes) -> Result<Self, DecodeError> {
        let buf = &mut content;
        let kinds =
            [FrameKind::Connect, FrameKind::Connack, FrameKind::Request, FrameKind::Response, FrameKind::Message];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind).ok_or(DecodeError::UnknownType(kind))?;
        let id = buf.try_get_u64_le()?;
        Ok(match kind {
            FrameKind::Connect => {
                Self::Connect { id, uid: get_text(buf)?, token: get_text(buf)?, body: get_body(buf)? }
            }
            FrameKind::Connack => Self::Connack { id, status: Status(buf.try_get_u8()?), body: get_body(buf)? },
            FrameKind::Request => Self::Request { id, path: get_text(buf)?, body: get_body(buf)? },
            FrameKind::Response => Self::Response {
                id,
                status: Status(buf.try_get_u8()?),
                timestamp_ms: buf.try_get_i64_le()?,
                body: get_body(buf)?,
            },
            FrameKind::Message => Self::Message {
                id,
                kind: buf.try_get_u32_le()?,
                timestamp_ms: buf.try_get_u64_le()?,
                body: get_body(buf)?,
            },
        })
    }

    /// Encodes the whole frame.
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Connect { id, uid, token, body } => encode_frame(FrameKind::Connect, *id, body, |out| {
                put_text(out, uid);
                put_text(out, token);
            }),
            Self::Connack { id, status, body } => {
                encode_frame(FrameKind::Connack, *id, body, |out| out.put_u8(status.0))
            }
            Self::Request { id, path, body } => encode_frame(FrameKind::Request, *id, body, |out| put_text(out, path)),
            Self::Response { id, status, timestamp_ms, body } => encode_frame(FrameKind::Response, *id, body, |out| {
                out.put_u8(status.0);
                out.put_i64_le(*timestamp_ms);
            }),
            Self::Message { id, kind, timestamp_ms, body } => encode_frame(FrameKind::Message, *id, body, |out| {
                out.put_u32_le(*kind);
                out.put_u64_le(*timestamp_ms);
            }),
        }
    }
}

/// Encodes a frame. `write_fields` writes the fields between the id and the body.
fn encode_frame(frame_kind: FrameKind, id: u64, body: &Bytes, write_fields: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + 64 + body.len());
    out.put_slice(&MAGIC);
    out.put_u8(frame_kind as u8);
    out.put_u32(0);
    out.put_u64_le(id);
    write_fields(&mut out);
    out.put_u32_le(to_u32_len(body.len()));
    out.put_slice(body);
    let content_len = to_u32_len(out.len() - HEADER_BYTES).to_be_bytes();
    if let Some(len) = out.get_mut(HEARTBEAT.len()..HEADER_BYTES) {
        len.copy_from_slice(&content_len);
    }
    out.freeze()
}

fn to_u32_len(len: usize) -> u32 {
    u32::try_from(len).expect("bodies are bounded far below 4 GiB")
}

/// Appends a short text: the name of a plugin, its token, or a path.
fn put_text(out: &mut BytesMut, text: &str) {
    out.put_u16_le(u16::try_from(text.len()).expect("texts are bounded far below 64 KiB"));
    out.put_slice(text.as_bytes());
}

fn get_text(content: &mut Bytes) -> Result<String, DecodeError> {
    let len = content.try_get_u16_le()?.into();
    String::from_utf8(get_bytes(content, len)?.into()).map_err(|_| DecodeError::InvalidUtf8)
}

fn get_body(content: &mut Bytes) -> Result<Bytes, DecodeError> {
    let len = usize::try_from(content.try_get_u32_le()?).unwrap_or(usize::MAX);
    get_bytes(content, len)
}

fn get_bytes(content: &mut Bytes, len: usize) -> Result<Bytes, DecodeError> {
    if len > content.len() { Err(DecodeError::Truncated) } else { Ok(content.split_to(len)) }
}

#[cfg(test)]
mod tests;
