//! Content of the frames between host and plugins, and its encoding (`docs/protocol/plugins.md` §2.3).
//!
//! The frame length is big endian, everything inside is little endian. Bytes after the last field are ignored.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};

use crate::frames::{HEAD_BYTES, HEARTBEAT, Kind, MAGIC};

/// Result of a request. If it is not [`Status::OK`], the body is an error text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status(pub(crate) u8);

impl Status {
    pub(crate) const OK: Self = Self(0);
    pub(crate) const ERROR: Self = Self(1);
    pub(crate) const NOT_FOUND: Self = Self(2);
}

/// Decoded content of a frame. Each side chooses the ids of its own requests. An answer has the same id as its request.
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
    /// A message that needs no answer.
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
pub(crate) enum Malformed {
    #[error("the content is too short")]
    Short,
    #[error("a text is not UTF-8")]
    Text,
    #[error("unknown type {0}")]
    Type(u8),
}

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        Self::Short
    }
}

impl Envelope {
    /// Decodes the content of a frame.
    pub(crate) fn decode(kind: u8, mut content: Bytes) -> Result<Self, Malformed> {
        let c = &mut content;
        let kinds = [Kind::Connect, Kind::Connack, Kind::Request, Kind::Response, Kind::Message];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind).ok_or(Malformed::Type(kind))?;
        let id = c.try_get_u64_le()?;
        Ok(match kind {
            Kind::Connect => Self::Connect { id, uid: text(c)?, token: text(c)?, body: body(c)? },
            Kind::Connack => Self::Connack { id, status: Status(c.try_get_u8()?), body: body(c)? },
            Kind::Request => Self::Request { id, path: text(c)?, body: body(c)? },
            Kind::Response => Self::Response { id, status: Status(c.try_get_u8()?), timestamp_ms: c.try_get_i64_le()?, body: body(c)? },
            Kind::Message => Self::Message { id, kind: c.try_get_u32_le()?, timestamp_ms: c.try_get_u64_le()?, body: body(c)? },
        })
    }

    /// Encodes the whole frame.
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Connect { id, uid, token, body } => frame(Kind::Connect, *id, body, |out| {
                put_text(out, uid);
                put_text(out, token);
            }),
            Self::Connack { id, status, body } => frame(Kind::Connack, *id, body, |out| out.put_u8(status.0)),
            Self::Request { id, path, body } => frame(Kind::Request, *id, body, |out| put_text(out, path)),
            Self::Response { id, status, timestamp_ms, body } => frame(Kind::Response, *id, body, |out| {
                out.put_u8(status.0);
                out.put_i64_le(*timestamp_ms);
            }),
            Self::Message { id, kind, timestamp_ms, body } => frame(Kind::Message, *id, body, |out| {
                out.put_u32_le(*kind);
                out.put_u64_le(*timestamp_ms);
            }),
        }
    }
}

/// Encodes a frame. `fields` writes the fields between the id and the body.
fn frame(kind: Kind, id: u64, body: &Bytes, fields: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::with_capacity(HEAD_BYTES + 64 + body.len());
    out.put_slice(&MAGIC);
    out.put_u8(kind as u8);
    out.put_u32(0);
    out.put_u64_le(id);
    fields(&mut out);
    out.put_u32_le(length(body.len()));
    out.put_slice(body);
    let content = length(out.len() - HEAD_BYTES).to_be_bytes();
    if let Some(len) = out.get_mut(HEARTBEAT.len()..HEAD_BYTES) {
        len.copy_from_slice(&content);
    }
    out.freeze()
}

fn length(len: usize) -> u32 {
    u32::try_from(len).expect("bodies are bounded far below 4 GiB")
}

/// Appends a short text: the name of a plugin, its token, or a path.
fn put_text(out: &mut BytesMut, text: &str) {
    out.put_u16_le(u16::try_from(text.len()).expect("texts are bounded far below 64 KiB"));
    out.put_slice(text.as_bytes());
}

fn text(content: &mut Bytes) -> Result<String, Malformed> {
    let len = content.try_get_u16_le()?.into();
    String::from_utf8(bytes(content, len)?.into()).map_err(|_| Malformed::Text)
}

fn body(content: &mut Bytes) -> Result<Bytes, Malformed> {
    let len = usize::try_from(content.try_get_u32_le()?).unwrap_or(usize::MAX);
    bytes(content, len)
}

fn bytes(content: &mut Bytes, len: usize) -> Result<Bytes, Malformed> {
    if len > content.len() { Err(Malformed::Short) } else { Ok(content.split_to(len)) }
}

#[cfg(test)]
mod tests;
