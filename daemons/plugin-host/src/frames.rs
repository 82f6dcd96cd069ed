//! Splits the bytes from a plugin into frames. No I/O (`docs/reference/plugin-protocol.md` §2.2).

use bytes::{Buf as _, Bytes, BytesMut};

/// First bytes of every frame.
pub(crate) const MAGIC: [u8; 6] = *b"WUKONG";
/// Heartbeat frame, which has no length and no content.
pub(crate) const HEARTBEAT: [u8; 7] = *b"WUKONG\x05";
/// Size of magic, type and length. Unit: bytes.
pub(crate) const HEADER_BYTES: usize = 11;

/// Type of a frame with content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum FrameKind {
    Connect = 1,
    Connack = 2,
    Request = 3,
    Response = 4,
    Message = 6,
}

/// A received frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Frame {
    Heartbeat,
    /// Type and content. The type is not checked yet.
    Content(u8, Bytes),
}

/// The peer does not use this protocol, or a frame is too large. The connection cannot be read any further.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("a frame does not start with the magic bytes")]
    BadMagic,
    #[error("a frame has {len} bytes, but the limit is {max}")]
    TooLong { len: usize, max: usize },
}

/// Removes the first frame from `bytes`. `None`: more bytes are needed.
pub(crate) fn decode(bytes: &mut BytesMut, content_bytes_max: usize) -> Result<Option<Frame>, FrameError> {
    let Some((magic, [kind, ..])) = bytes.split_at_checked(MAGIC.len()) else { return Ok(None) };
    if magic != MAGIC {
        return Err(FrameError::BadMagic);
    }
    let kind = *kind;
    if kind == HEARTBEAT[MAGIC.len()] {
        bytes.advance(HEARTBEAT.len());
        return Ok(Some(Frame::Heartbeat));
    }
    let Some(mut len) = bytes.get(HEARTBEAT.len()..HEADER_BYTES) else { return Ok(None) };
    let len = usize::try_from(len.get_u32()).unwrap_or(usize::MAX);
    if len > content_bytes_max {
        return Err(FrameError::TooLong { len, max: content_bytes_max });
    }
    if bytes.len() < HEADER_BYTES + len {
        bytes.reserve(HEADER_BYTES + len - bytes.len());
        return Ok(None);
    }
    bytes.advance(HEADER_BYTES);
    Ok(Some(Frame::Content(kind, bytes.split_to(len).freeze())))
}
