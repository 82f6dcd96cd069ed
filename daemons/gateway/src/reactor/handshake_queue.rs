//! TLS handshakes whose next step was postponed, because a reactor does only a few in each round.

use std::collections::VecDeque;

use wk_telemetry::IntGauge;
use wk_types::ConnId;

use super::io_op::EntryKey;
use crate::metrics::GaugeShare;
use crate::wait_queue::WaitQueue;

pub(super) struct HandshakeQueue {
    /// Handshakes that have begun. They come first, because their work is lost if the client gives up.
    started: VecDeque<EntryKey>,
    new: WaitQueue<EntryKey>,
    gauge: GaugeShare,
}

impl HandshakeQueue {
    /// `gauge` counts the handshakes that wait to begin.
    pub(super) fn new(gauge: &IntGauge) -> Self {
        Self { started: VecDeque::new(), new: WaitQueue::default(), gauge: GaugeShare::new(gauge) }
    }

    pub(super) fn push_started(&mut self, key: EntryKey) {
        self.started.push_back(key);
    }

    pub(super) fn push_new(&mut self, conn: ConnId, key: EntryKey, now_ms: u64) {
        self.new.push(conn, now_ms, key);
        self.gauge.set(self.new.len());
    }

    /// Takes the handshake whose turn it is. Its connection may have ended.
    pub(super) fn pop(&mut self, now_ms: u64) -> Option<EntryKey> {
        if let Some(key) = self.started.pop_front() {
            return Some(key);
        }
        let (_, key) = self.new.pop(now_ms)?;
        self.gauge.set(self.new.len());
        Some(key)
    }

    pub(super) fn on_conn_ended(&mut self, conn: ConnId) {
        self.new.remove(conn);
        self.gauge.set(self.new.len());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.started.is_empty() && self.new.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn started_handshakes_come_first_and_ended_ones_are_dropped() {
        let gauge = IntGauge::new("queued", "queued").unwrap();
        let mut queue = HandshakeQueue::new(&gauge);
        for index in 1..=2 {
            queue.push_new(ConnId(index.into()), EntryKey { index, generation: 0 }, 0);
        }
        queue.push_started(EntryKey { index: 3, generation: 0 });
        queue.on_conn_ended(ConnId(1));
        assert_eq!(gauge.get(), 1);
        let order: Vec<u32> = std::iter::from_fn(|| queue.pop(0)).map(|key| key.index).collect();
        assert_eq!(order, [3, 2]);
        assert_eq!(gauge.get(), 0);
    }
}
