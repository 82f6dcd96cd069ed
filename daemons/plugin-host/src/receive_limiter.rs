//! Limits the number of messages that a plugin has in progress, because the Go kit silently drops messages above its
//! own limit. Plugins do not report when they have finished a message. So each message counts as in progress for a
//! fixed time, the longest that it may take.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::RECEIVE_IN_PROGRESS_MAX;

/// Start times of the recent messages to a plugin.
#[derive(Debug, Default)]
pub(crate) struct ReceiveLimiter {
    start_times: VecDeque<Instant>,
}

impl ReceiveLimiter {
    /// Reserves capacity for the next message, and returns the time at which to send it. `time_per_message`: longest
    /// time that a message may take.
    pub(crate) fn reserve(&mut self, now: Instant, time_per_message: Duration) -> Instant {
        let is_full = self.start_times.len() >= RECEIVE_IN_PROGRESS_MAX;
        let oldest = if is_full { self.start_times.pop_front() } else { None };
        let send_at = oldest.map_or(now, |oldest| now.max(oldest + time_per_message));
        self.start_times.push_back(send_at);
        send_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_messages_over_the_in_progress_limit() {
        let mut limiter = ReceiveLimiter::default();
        let now = Instant::now();
        let time_per_message = Duration::from_secs(10);
        let delays: Vec<_> =
            (0..2 * RECEIVE_IN_PROGRESS_MAX + 1).map(|_| limiter.reserve(now, time_per_message) - now).collect();
        assert!(delays[..RECEIVE_IN_PROGRESS_MAX].iter().all(Duration::is_zero), "a burst goes at once");
        assert!(
            delays[RECEIVE_IN_PROGRESS_MAX..2 * RECEIVE_IN_PROGRESS_MAX].iter().all(|delay| *delay == time_per_message)
        );
        assert_eq!(delays[2 * RECEIVE_IN_PROGRESS_MAX], 2 * time_per_message);
        assert_eq!(
            limiter.reserve(now + 5 * time_per_message, time_per_message),
            now + 5 * time_per_message,
            "what is done makes room"
        );
    }
}
