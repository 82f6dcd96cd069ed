//! Limits the deliveries in flight of one channel, so that a burst in a large group waits in its own queue. The links
//! and queues of the push workers are shared by all channels.

use crate::limits::{CHANNEL_RECEIVERS_IN_FLIGHT_MAX, DELIVERY_WINDOW_GROWTH_MS};

/// Unsettled receivers of a channel's messages.
#[derive(Debug, Default)]
pub struct DeliveryWindow {
    receivers: u64,
    /// Time since which `receivers` has not been below the limit. Unit: monotonic ms.
    full_since_ms: u64,
}

impl DeliveryWindow {
    /// True when the next message may be sent.
    pub(super) fn is_open(&self, now_ms: u64) -> bool {
        let periods = now_ms.saturating_sub(self.full_since_ms) / DELIVERY_WINDOW_GROWTH_MS;
        self.receivers < CHANNEL_RECEIVERS_IN_FLIGHT_MAX.saturating_mul(1 + periods)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.receivers == 0
    }

    pub(super) fn add(&mut self, receivers: u64, now_ms: u64) {
        if self.receivers < CHANNEL_RECEIVERS_IN_FLIGHT_MAX {
            self.full_since_ms = now_ms;
        }
        self.receivers += receivers;
    }

    pub(super) fn remove(&mut self, receivers: u64) {
        self.receivers = self.receivers.saturating_sub(receivers);
    }
}
