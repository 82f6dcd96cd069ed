//! Frames for the receivers of one item. Connections that need the same bytes share a frame: it is encoded once, and each gateway gets it once
//! with the list of its connections.

use bytes::Bytes;
use wk_link::item::Encoder;
use wk_types::{ConnId, Place};
use wk_wire::crypto::SessionKeys;
use wk_wire::{EncodeError, Version};

use super::cache::Conn;
use super::handle::Out;
use crate::limits::SHARED_BYTES_MAX;

/// Properties of a receiver that change the frame of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct View {
    /// The user has sent the message.
    pub is_sender: bool,
    /// The user is the addressee in a person channel, so the frame has the sender's uid as its channel id.
    pub is_named: bool,
}

/// Connections with the same `Form` share a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Form {
    gateway: Place,
    version: Version,
    json: bool,
    snake_case: bool,
    encrypted: bool,
    view: View,
}

/// Connection that gets a frame.
#[derive(Debug, Clone, Copy)]
pub struct To {
    /// Index in [`Frames::frames`].
    frame: usize,
    pub conn: ConnId,
    /// UNTIL 0.4: only `out::sealed` needs `version` and `keys`.
    pub version: Version,
    pub keys: Option<SessionKeys>,
}

impl To {
    #[must_use]
    pub fn new(conn: &Conn) -> Self {
        Self { frame: 0, conn: conn.id, version: conn.version, keys: conn.keys.filter(|_| !conn.json) }
    }
}

/// Frames that are being gathered. Keeps its memory for the next item.
#[derive(Debug, Default)]
pub struct Frames {
    frames: Vec<(Form, Bytes)>,
    to: Vec<To>,
    scratch: Vec<u8>,
    encoder: Encoder,
}

impl Frames {
    /// Adds a connection. `encode` writes the frame, if no connection before needed the same one. Returns the size of the frame.
    ///
    /// # Errors
    /// The frame cannot be encoded. Then the connection gets nothing.
    pub fn add(
        &mut self,
        conn: &Conn,
        view: View,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
    ) -> Result<usize, EncodeError> {
        let Conn { version, json, snake_case, .. } = *conn;
        let form = Form { gateway: conn.gateway.place, version, json, snake_case, encrypted: conn.keys.is_some(), view };
        let known = self.frames.iter().enumerate().find(|(_, (known, _))| *known == form);
        let (frame, bytes) = match known {
            Some((frame, (_, bytes))) => (frame, bytes.len()),
            None => {
                self.scratch.clear();
                encode(&mut self.scratch)?;
                self.frames.push((form, self.encoder.copy(&self.scratch)));
                (self.frames.len() - 1, self.scratch.len())
            }
        };
        self.to.push(To { frame, ..To::new(conn) });
        Ok(bytes)
    }

    /// Sends all frames. Returns the number of items sent. For each item, `token` is reported when its gateway has received the item.
    pub fn send(&mut self, token: u64, out: &mut impl Out) -> u32 {
        let mut items = 0;
        self.to.sort_unstable_by_key(|to| to.frame);
        for (to, (_, frame)) in self.to.chunk_by(|a, b| a.frame == b.frame).zip(&self.frames) {
            for part in to.chunks((SHARED_BYTES_MAX / frame.len().max(1)).max(1)) {
                out.frame(part, frame, token);
                items += 1;
            }
        }
        self.to.clear();
        self.frames.clear();
        items
    }
}
