//! Backoff before a program is restarted.

use std::time::Duration;

use tokio::time::Instant;
use wk_os::backoff::Backoff;

use crate::limits::{CRASH_LOOP_BACKOFF, CRASH_WINDOW, CRASHES_MAX, HEALTHY_AFTER, RESTART_BACKOFF};

/// Times of a program's recent crashes, and the delay before its next restart.
#[derive(Debug)]
pub(crate) struct RestartBackoff {
    backoff: Backoff,
    crash_times: Vec<Instant>,
}

impl Default for RestartBackoff {
    fn default() -> Self {
        Self { backoff: RESTART_BACKOFF, crash_times: Vec::new() }
    }
}

impl RestartBackoff {
    /// Records that the process has ended by itself. `uptime`: how long it ran. Returns the delay before the restart,
    /// and whether this is a crash loop.
    pub(crate) fn record_crash(&mut self, uptime: Duration, now: Instant) -> (Duration, bool) {
        if uptime >= HEALTHY_AFTER {
            self.backoff.reset();
        }
        self.crash_times.retain(|crashed_at| now < *crashed_at + CRASH_WINDOW);
        self.crash_times.push(now);
        if self.crash_times.len() > CRASHES_MAX {
            *self = Self::default();
            return (CRASH_LOOP_BACKOFF, true);
        }
        (self.backoff.next_delay(), false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_crash_loop_and_resets_when_healthy() {
        let mut backoff = RestartBackoff::default();
        let now = Instant::now();
        let in_ms = |delay: (Duration, bool)| (delay.0.as_millis(), delay.1);
        let delays: Vec<_> = (0..6).map(|_| in_ms(backoff.record_crash(Duration::ZERO, now))).collect();
        assert_eq!(delays, [(500, false), (1000, false), (2000, false), (4000, false), (8000, false), (300_000, true)]);
        assert_eq!(in_ms(backoff.record_crash(Duration::ZERO, now)), (500, false));
        assert_eq!(in_ms(backoff.record_crash(Duration::ZERO, now)), (1000, false));
        assert_eq!(in_ms(backoff.record_crash(HEALTHY_AFTER, now + HEALTHY_AFTER)), (500, false));
    }
}
