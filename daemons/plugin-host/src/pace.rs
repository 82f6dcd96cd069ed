//! Limits the number of messages that a plugin has in progress, because the Go kit silently drops messages above its own limit. Plugins do not report
//! when they have finished a message. So each message counts as in progress for a fixed time, the longest that it may take.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::RECEIVES_OPEN;

/// Start times of the recent messages to a plugin.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    told: VecDeque<Instant>,
}

impl Pace {
    /// Reserves room for the next message, and returns the time at which to send it. `each`: longest time that a message may take.
    pub(crate) fn next(&mut self, now: Instant, each: Duration) -> Instant {
        let full = self.told.len() >= RECEIVES_OPEN;
        let oldest = if full { self.told.pop_front() } else { None };
        let at = oldest.map_or(now, |oldest| now.max(oldest + each));
        self.told.push_back(at);
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_more_are_in_hand_than_the_kit_takes() {
        let mut pace = Pace::default();
        let now = Instant::now();
        let each = Duration::from_secs(10);
        let times: Vec<_> = (0..2 * RECEIVES_OPEN + 1).map(|_| pace.next(now, each) - now).collect();
        assert!(times[..RECEIVES_OPEN].iter().all(Duration::is_zero), "a burst goes at once");
        assert!(times[RECEIVES_OPEN..2 * RECEIVES_OPEN].iter().all(|after| *after == each));
        assert_eq!(times[2 * RECEIVES_OPEN], 2 * each);
        assert_eq!(pace.next(now + 5 * each, each), now + 5 * each, "what is done makes room");
    }
}
