//! Queue of frames for a plugin. Answers to heartbeats skip the queue, because a plugin disconnects if it gets no answer for two seconds.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::frames::HEARTBEAT;
use crate::limits::{OUTBOX_BYTES, WRITE_BYTES};

/// Too many frames are waiting, because the plugin does not read them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Full;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Whether a heartbeat must be answered. One answer is enough for several heartbeats.
    heartbeat: bool,
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl Outbox {
    pub(crate) fn push(&self, frame: Bytes) -> Result<(), Full> {
        let mut state = self.state.lock();
        if state.bytes + frame.len() > OUTBOX_BYTES {
            return Err(Full);
        }
        state.bytes += frame.len();
        state.frames.push_back(frame);
        drop(state);
        self.wake.notify_one();
        Ok(())
    }

    /// Requests an answer to a heartbeat.
    pub(crate) fn heartbeat(&self) {
        self.state.lock().heartbeat = true;
        self.wake.notify_one();
    }

    /// Waits for frames, and moves them into `out`. Several small frames are taken together, and no frame is split.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub(crate) async fn next(&self, out: &mut BytesMut) {
        loop {
            let woken = self.wake.notified();
            self.state.lock().fill(out);
            if !out.is_empty() {
                return;
            }
            woken.await;
        }
    }
}

impl State {
    fn fill(&mut self, out: &mut BytesMut) {
        if std::mem::take(&mut self.heartbeat) {
            out.extend_from_slice(&HEARTBEAT);
        }
        while self.frames.front().is_some_and(|frame| out.is_empty() || out.len() + frame.len() <= WRITE_BYTES) {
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
    async fn a_heartbeat_overtakes_what_waits() {
        let (outbox, mut out) = (Outbox::default(), BytesMut::new());
        let large = Bytes::from(vec![1; WRITE_BYTES]);
        outbox.push(large.clone()).unwrap();
        outbox.push(Bytes::from_static(b"small")).unwrap();
        outbox.heartbeat();
        outbox.next(&mut out).await;
        assert_eq!(out.split(), HEARTBEAT.as_slice());
        outbox.next(&mut out).await;
        assert_eq!(out.split(), large);
        outbox.next(&mut out).await;
        assert_eq!(out.split(), b"small".as_slice());
    }

    #[test]
    fn what_nobody_reads_is_bounded() {
        let outbox = Outbox::default();
        let frame = Bytes::from(vec![0; 8 << 20]);
        let taken = (0..100).take_while(|_| outbox.push(frame.clone()).is_ok()).count();
        assert_eq!(taken, OUTBOX_BYTES / frame.len());
    }
}
