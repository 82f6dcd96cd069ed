//! Limits the deliveries in flight of one channel, so that a burst in a large group waits in its own queue. The links
//! and queues of the push workers are shared by all channels.

use crate::limits::{CHANNEL_RECEIVERS_IN_FLIGHT_MAX, DELIVERY_WINDOW_GROWTH_MS};

/// Unsettled receivers of a channel's messages.
#[derive(Debug, Default)]
pub(super) struct DeliveryWindow {
    receivers: u64,
    /// Receivers of earlier epochs, which have kept the window full for too long.
    overdue_receivers: u64,
    epoch: u32,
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
        self.unsettled_receivers() == 0
    }

    pub(super) fn unsettled_receivers(&self) -> u64 {
        self.receivers + self.overdue_receivers
    }

    /// Adds the receivers of a message. Returns the epoch for [`Self::remove`].
    pub(super) fn add(&mut self, receivers: u64, now_ms: u64) -> u32 {
        if self.receivers >= CHANNEL_RECEIVERS_IN_FLIGHT_MAX {
            self.overdue_receivers += std::mem::take(&mut self.receivers);
            self.epoch = self.epoch.wrapping_add(1);
        }
        self.full_since_ms = now_ms;
        self.receivers += receivers;
        self.epoch
    }

    pub(super) fn remove(&mut self, receivers: u64, epoch: u32) {
        let count = if epoch == self.epoch { &mut self.receivers } else { &mut self.overdue_receivers };
        *count = count.saturating_sub(receivers);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn window_has_its_normal_size_again_after_a_stall() {
        let receivers = CHANNEL_RECEIVERS_IN_FLIGHT_MAX / 10;
        let mut window = DeliveryWindow::default();
        let mut in_flight = VecDeque::new();
        for now_ms in (0..60_000).step_by(10) {
            if now_ms >= 3_000 {
                window.remove(receivers, in_flight.pop_front().unwrap());
            }
            while window.is_open(now_ms) {
                in_flight.push_back(window.add(receivers, now_ms));
            }
        }
        assert_eq!(in_flight.len(), 10);
        in_flight.into_iter().for_each(|epoch| window.remove(receivers, epoch));
        assert!(window.is_empty());
    }
}
