//! Server side of WebSocket framing (RFC 6455), without I/O: a streaming decoder, and an encoder for the headers of
//! outgoing frames.
//!
//! Payload bytes are passed on as they arrive, so a message is never buffered here. Fragments need no reassembly,
//! because the client protocol is a byte stream (client.md §2.2). Only control frames, which have at most 125 bytes,
//! are buffered.

use wk_proto::gateway::v1 as pb;

use crate::limits::WS_MESSAGE_BYTES_MAX;

/// Largest payload of a control frame. Source: RFC 6455 §5.5. Unit: bytes.
const CONTROL_BYTES_MAX: usize = 125;
/// Largest header of a masked frame. Unit: bytes.
const HEADER_BYTES_MAX: usize = 14;

/// Result of one call of [`Decoder::next`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WsEvent {
    /// All input was consumed, and more is needed.
    NeedMore,
    /// The output buffer has the next unmasked payload bytes of a data message.
    Data,
    /// The last frame of a data message has ended.
    MessageEnd,
    /// A PING; its payload is in the output buffer.
    Ping,
    /// A PONG.
    Pong,
    /// A CLOSE; its payload (empty, or status and text) is in the output buffer. Everything after it is ignored.
    Close,
}

/// Bytes that no client may send. The connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WsError {
    /// A frame without mask.
    #[error("websocket frame is not masked")]
    Unmasked,
    /// A reserved bit is set; no extension was agreed on.
    #[error("reserved bit of a websocket frame is set")]
    Reserved,
    /// An opcode that does not exist.
    #[error("unknown websocket opcode {0}")]
    Opcode(u8),
    /// A control frame that is fragmented or longer than 125 bytes.
    #[error("malformed websocket control frame")]
    Control,
    /// A continuation frame outside a message, or a new message before the previous one has ended.
    #[error("websocket fragments out of order")]
    Fragments,
    /// The message is longer than the limit.
    #[error("websocket message over the limit")]
    TooLong,
}

/// Frame that is being read.
#[derive(Debug, Clone, Copy)]
struct Frame {
    fin: bool,
    opcode: u8,
    mask: [u8; 4],
    /// Number of payload bytes consumed so far. It determines the position in the mask.
    consumed: u64,
    remaining: u64,
}

/// Decoder of one connection.
#[derive(Debug, Default)]
pub struct Decoder {
    header: [u8; HEADER_BYTES_MAX],
    header_len: usize,
    frame: Option<Frame>,
    /// A data message has begun and not ended.
    in_message: bool,
    /// Total payload size of the current message's frames so far.
    message_bytes: u64,
    control_payload: Vec<u8>,
}

impl Decoder {
    /// Takes bytes from the front of `input` until there is something to report. `out` is cleared first.
    ///
    /// # Errors
    /// [`WsError`]; the decoder must not be used any more.
    pub fn next(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<WsEvent, WsError> {
        out.clear();
        loop {
            let frame = match self.frame.take() {
                Some(frame) => frame,
                None => match self.read_header(input)? {
                    Some(frame) => frame,
                    None => return Ok(WsEvent::NeedMore),
                },
            };
            if let Some(event) = self.read_payload(frame, input, out) {
                return Ok(event);
            }
        }
    }

    /// Consumes payload bytes of a frame. Returns `None` at the end of a fragment that is not the last one of its
    /// message.
    fn read_payload(&mut self, mut frame: Frame, input: &mut &[u8], out: &mut Vec<u8>) -> Option<WsEvent> {
        let len = usize::try_from(frame.remaining).unwrap_or(usize::MAX).min(input.len());
        let (payload, remaining) = input.split_at(len);
        *input = remaining;
        let is_control = frame.opcode >= 8;
        unmask(payload, frame.mask, frame.consumed, if is_control { &mut self.control_payload } else { &mut *out });
        frame.consumed += len as u64;
        frame.remaining -= len as u64;
        if frame.remaining > 0 {
            self.frame = Some(frame);
            return Some(if is_control || len == 0 { WsEvent::NeedMore } else { WsEvent::Data });
        }
        if is_control {
            *out = std::mem::take(&mut self.control_payload);
            return Some(match frame.opcode {
                8 => WsEvent::Close,
                9 => WsEvent::Ping,
                _ => WsEvent::Pong,
            });
        }
        if len > 0 {
            // Return the data now. The next call reports the end of the frame, without consuming input.
            self.frame = Some(frame);
            return Some(WsEvent::Data);
        }
        if !frame.fin {
            return None;
        }
        self.in_message = false;
        Some(WsEvent::MessageEnd)
    }

    /// True when no frame or message is incomplete.
    pub fn is_idle(&self) -> bool {
        !self.in_message && self.frame.is_none() && self.header_len == 0
    }

    /// Serializes the decoder for the program that replaces this one in the same process.
    pub fn pack(&self) -> pb::WebSocketState {
        let Self { header, header_len, frame, in_message, message_bytes, control_payload } = self;
        let frame = frame.map(|Frame { fin, opcode, mask, consumed, remaining }| pb::WebSocketFrame {
            fin,
            opcode: opcode.into(),
            mask: u32::from_be_bytes(mask),
            taken: consumed,
            rest: remaining,
        });
        pb::WebSocketState {
            head: header.get(..*header_len).unwrap_or_default().to_vec().into(),
            frame,
            in_message: *in_message,
            message_bytes: *message_bytes,
            control: control_payload.clone().into(),
        }
    }

    /// Restores a decoder; `None`: the state is invalid.
    pub fn unpack(state: pb::WebSocketState) -> Option<Self> {
        let pb::WebSocketState { head: bytes, frame, in_message, message_bytes, control } = state;
        let mut header = [0; HEADER_BYTES_MAX];
        header.get_mut(..bytes.len())?.copy_from_slice(&bytes);
        let frame = match frame {
            Some(pb::WebSocketFrame { fin, opcode, mask, taken: consumed, rest: remaining }) => {
                Some(Frame { fin, opcode: u8::try_from(opcode).ok()?, mask: mask.to_be_bytes(), consumed, remaining })
            }
            None => None,
        };
        Some(Self {
            header,
            header_len: bytes.len(),
            frame,
            in_message,
            message_bytes,
            control_payload: control.into(),
        })
    }

    /// Reads a frame header. Returns `None` if the input ends before the header is complete.
    fn read_header(&mut self, input: &mut &[u8]) -> Result<Option<Frame>, WsError> {
        loop {
            let required = required_header_len(self.header.get(..self.header_len).unwrap_or_default())?;
            if self.header_len == required {
                break;
            }
            let Some((byte, rest)) = input.split_first() else { return Ok(None) };
            *input = rest;
            if let Some(dest) = self.header.get_mut(self.header_len) {
                *dest = *byte;
            }
            self.header_len += 1;
        }
        let frame = self.parse_header()?;
        self.header_len = 0;
        Ok(Some(frame))
    }

    fn parse_header(&mut self) -> Result<Frame, WsError> {
        let [first, second, ..] = self.header;
        let fin = first & 0x80 != 0;
        let opcode = first & 0x0f;
        let [.., a, b, c, d] = *self.header.get(..self.header_len).unwrap_or_default() else {
            return Err(WsError::Unmasked);
        };
        let length = self.header.get(2..self.header_len.saturating_sub(4)).unwrap_or_default();
        let remaining = match second & 0x7f {
            126 | 127 => length.iter().fold(0, |n: u64, byte| n << 8 | u64::from(*byte)),
            small => u64::from(small),
        };
        if opcode >= 8 {
            if !fin || remaining > CONTROL_BYTES_MAX as u64 {
                return Err(WsError::Control);
            }
        } else {
            if (opcode == 0) != self.in_message {
                return Err(WsError::Fragments);
            }
            self.message_bytes = if opcode == 0 { self.message_bytes.saturating_add(remaining) } else { remaining };
            if self.message_bytes > WS_MESSAGE_BYTES_MAX {
                return Err(WsError::TooLong);
            }
            self.in_message = true;
        }
        Ok(Frame { fin, opcode, mask: [a, b, c, d], consumed: 0, remaining })
    }
}

/// Returns the length of the frame header that starts with these bytes, as far as it is known yet. Fails as soon as a
/// byte is invalid.
fn required_header_len(header: &[u8]) -> Result<usize, WsError> {
    let Some(first) = header.first() else { return Ok(2) };
    if first & 0x70 != 0 {
        return Err(WsError::Reserved);
    }
    if !matches!(first & 0x0f, 0..=2 | 8..=10) {
        return Err(WsError::Opcode(first & 0x0f));
    }
    let Some(second) = header.get(1) else { return Ok(2) };
    if second & 0x80 == 0 {
        return Err(WsError::Unmasked);
    }
    Ok(match second & 0x7f {
        126 => 2 + 2 + 4,
        127 => 2 + 8 + 4,
        _ => 2 + 4,
    })
}

/// Unmasks `payload` and appends it to `out`. `offset` is the offset of its first byte in the frame's payload.
fn unmask(payload: &[u8], mask: [u8; 4], offset: u64, out: &mut Vec<u8>) {
    let mut mask = mask;
    mask.rotate_left(usize::try_from(offset % 4).unwrap_or(0));
    let key = u64::from(u32::from_ne_bytes(mask));
    let key = key << 32 | key;
    out.reserve(payload.len());
    let (words, tail) = payload.as_chunks::<8>();
    for word in words {
        out.extend_from_slice(&(u64::from_ne_bytes(*word) ^ key).to_ne_bytes());
    }
    out.extend(tail.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
}

/// Opcode of an outgoing frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Opcode {
    /// JSON-RPC text.
    Text = 1,
    /// One binary frame.
    Binary = 2,
    /// CLOSE.
    Close = 8,
    /// PING.
    Ping = 9,
    /// PONG.
    Pong = 10,
}

/// Appends the header of an unmasked, unfragmented frame with `len` payload bytes.
pub fn write_header(out: &mut Vec<u8>, opcode: Opcode, len: usize) {
    out.push(0x80 | opcode as u8);
    match (u8::try_from(len), u16::try_from(len)) {
        (Ok(len @ 0..=125), _) => out.push(len),
        (_, Ok(len)) => {
            out.push(126);
            out.extend_from_slice(&len.to_be_bytes());
        }
        _ => {
            out.push(127);
            out.extend_from_slice(&(len as u64).to_be_bytes());
        }
    }
}

/// Appends a CLOSE frame. Its status is 1001 if the server is stopping, and 1000 in all other cases (client.md §2.3).
pub fn write_close(out: &mut Vec<u8>, going_away: bool) {
    let status: u16 = if going_away { 1001 } else { 1000 };
    write_header(out, Opcode::Close, 2);
    out.extend_from_slice(&status.to_be_bytes());
}

#[cfg(test)]
mod tests;
