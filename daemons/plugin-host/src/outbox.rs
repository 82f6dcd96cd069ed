//! Queue of frames for a plugin. Responses to heartbeats skip the queue, because a plugin disconnects if it gets no
//! answer for two seconds.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::frames::HEARTBEAT;
use crate::limits::{OUTBOX_BYTES_MAX, WRITE_BYTES_MAX};

/// Too many frames are waiting, because the plugin does not read them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OutboxFull;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Whether a heartbeat must be answered. One response is enough for several heartbeats.
    heartbeat_due: bool,
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl Outbox {
    pub(crate) fn push(&self, frame: Bytes) -> Result<(), OutboxFull> {
        let mut state = self.state.lock();
        if state.bytes + frame.len() > OUTBOX_BYTES_MAX.get() {
            return Err(OutboxFull);
        }
        state.bytes += frame.len();
        state.frames.push_back(frame);
        drop(state);
        self.notify.notify_one();
        Ok(())
    }

    /// Requests a response to a heartbeat.
    pub(crate) fn queue_heartbeat(&self) {
        self.state.lock().heartbeat_due = true;
        self.notify.notify_one();
    }

    /// Waits for frames, and moves them into `out`. Several small frames are taken together, and no frame is split.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub(crate) async fn next_batch(&self, out: &mut BytesMut) {
        loop {
            let notified = self.notify.notified();
            self.state.lock().drain_into(out);
            if !out.is_empty() {
                return;
            }
            notified.await;
        }
    }
}

impl State {
    fn drain_into(&mut self, out: &mut BytesMut) {
        if std::mem::take(&mut self.heartbeat_due) {
            out.extend_from_slice(&HEARTBEAT);
        }
        while self.frames.front().is_some_and(|frame| out.is_empty() || out.len() + frame.len() <= WRITE_BYTES_MAX) {
            let frame = self.frames.pop_front().unwrap_or_default();
            self.bytes -= frame.len();
            out.extend_from_slice(&frame);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn heartbeat_is_sent_before_queued_frames() {
        let outbox = Outbox::default();
        let mut out = BytesMut::new();
        let large = Bytes::from(vec![1; WRITE_BYTES_MAX]);
        outbox.push(large.clone()).unwrap();
        outbox.push(Bytes::from_static(b"small")).unwrap();
        outbox.queue_heartbeat();
        outbox.next_batch(&mut out).await;
        assert_eq!(out.split(), HEARTBEAT.as_slice());
        outbox.next_batch(&mut out).await;
        assert_eq!(out.split(), large);
        outbox.next_batch(&mut out).await;
        assert_eq!(out.split(), b"small".as_slice());
    }

    #[test]
    fn rejects_frames_over_byte_limit() {
        let outbox = Outbox::default();
        let frame = Bytes::from(vec![0; 8 << 20]);
        let accepted = (0..100).take_while(|_| outbox.push(frame.clone()).is_ok()).count();
        assert_eq!(accepted, OUTBOX_BYTES_MAX.get() / frame.len());
    }
}
