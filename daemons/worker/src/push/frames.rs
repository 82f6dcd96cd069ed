//! Frames for the receivers of one item. Connections that need the same bytes share a frame: it is encoded once, and
//! each gateway gets it once with the list of its connections.

use bytes::Bytes;
use wk_link::item::{ClientProtocol, Encoder};
use wk_types::{ConnId, ProcessAddr};
use wk_wire::{EncodeError, Version};

use super::handler::Output;
use super::job_id::JobId;
use super::sessions::Conn;
use crate::limits::FAN_OUT_ITEM_BYTES_MAX;

/// Properties of a receiver that change the frame of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReceiverView {
    /// The user has sent the message.
    pub is_sender: bool,
    /// The user is the addressee in a person channel, so the frame has the sender's uid as its channel id.
    pub is_addressee: bool,
}

/// Connections with the same `FrameKey` share a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FrameKey {
    gateway: ProcessAddr,
    protocol: ClientProtocol<Version>,
    view: ReceiverView,
}

/// Connection that gets a frame.
#[derive(Debug, Clone, Copy)]
pub struct FrameTarget {
    /// Index in [`FrameBatch::frames`].
    frame_index: usize,
    pub conn: ConnId,
}

impl FrameTarget {
    #[must_use]
    pub fn new(conn: &Conn) -> Self {
        Self { frame_index: 0, conn: conn.id }
    }
}

/// Frames that are being gathered. Keeps its memory for the next item.
#[derive(Debug, Default)]
pub struct FrameBatch {
    frames: Vec<(FrameKey, Bytes)>,
    targets: Vec<FrameTarget>,
    scratch: Vec<u8>,
    encoder: Encoder,
}

impl FrameBatch {
    /// Adds a connection. `encode` writes the frame, if no connection before needed the same one. Returns the size of
    /// the frame.
    ///
    /// # Errors
    /// The frame cannot be encoded. Then the connection gets nothing.
    pub fn add(
        &mut self,
        conn: &Conn,
        view: ReceiverView,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
    ) -> Result<usize, EncodeError> {
        let key = FrameKey { gateway: conn.gateway.addr, protocol: conn.protocol, view };
        let existing = self.frames.iter().enumerate().find(|(_, (frame_key, _))| *frame_key == key);
        let (frame_index, frame_bytes) = match existing {
            Some((frame_index, (_, frame))) => (frame_index, frame.len()),
            None => {
                self.scratch.clear();
                encode(&mut self.scratch)?;
                self.frames.push((key, self.encoder.copy(&self.scratch)));
                (self.frames.len() - 1, self.scratch.len())
            }
        };
        self.targets.push(FrameTarget { frame_index, conn: conn.id });
        Ok(frame_bytes)
    }

    /// Sends all frames. Returns the number of items sent. `job` waits until the gateways have received them.
    pub fn send(&mut self, job: Option<JobId>, output: &mut impl Output) -> u32 {
        let mut items = 0;
        self.targets.sort_unstable_by_key(|target| target.frame_index);
        for (targets, (_, frame)) in self.targets.chunk_by(|a, b| a.frame_index == b.frame_index).zip(&self.frames) {
            for chunk in targets.chunks((FAN_OUT_ITEM_BYTES_MAX / frame.len().max(1)).max(1)) {
                output.send_frame(chunk, frame, job);
                items += 1;
            }
        }
        self.targets.clear();
        self.frames.clear();
        items
    }
}
