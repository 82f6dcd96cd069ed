//! Circuit breaker of the hook. Without it, a hook that is down would delay every message until its timeout.

use std::time::Duration;

use tokio::time::Instant;

/// After this many failed requests in a row, the breaker opens: the hook counts as down. Source:
/// `docs/reference/webhook-protocol.md` §7.
const FAILURES_MAX: u32 = 20;
/// While the hook counts as down, one message is sent to it at this interval, as a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of waiting messages that may be asked about now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// All messages.
    All,
    /// One message, which probes the hook.
    Probe,
    /// No message.
    Reject,
}

/// Counts failed requests.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    failures: u32,
    next_probe_at: Option<Instant>,
}

impl Breaker {
    /// Call this before each request.
    pub(super) fn admit(&mut self, now: Instant) -> Admission {
        match self.next_probe_at {
            None => Admission::All,
            Some(at) if at <= now => {
                self.next_probe_at = Some(now + PROBE_INTERVAL);
                Admission::Probe
            }
            Some(_) => Admission::Reject,
        }
    }

    /// Records a successful request. Returns true if this closes the breaker.
    pub(super) fn record_success(&mut self) -> bool {
        self.failures = 0;
        self.next_probe_at.take().is_some()
    }

    /// Records a failed request. Returns true if this opens the breaker.
    pub(super) fn record_failure(&mut self, now: Instant) -> bool {
        self.failures = self.failures.saturating_add(1);
        let should_open = self.failures >= FAILURES_MAX && self.next_probe_at.is_none();
        if should_open {
            self.next_probe_at = Some(now + PROBE_INTERVAL);
        }
        should_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_breaker_probes_periodically_until_a_success() {
        let mut breaker = Breaker::default();
        let start = Instant::now();
        for _ in 1..FAILURES_MAX {
            assert!(!breaker.record_failure(start));
        }
        // One success in between resets the count.
        assert!(!breaker.record_success());
        assert_eq!((0..FAILURES_MAX).filter(|_| breaker.record_failure(start)).count(), 1);
        assert!(!breaker.record_failure(start), "a request that was already in flight does not open the breaker again");
        assert_eq!(breaker.admit(start), Admission::Reject);
        let later = start + PROBE_INTERVAL;
        assert_eq!([breaker.admit(later), breaker.admit(later)], [Admission::Probe, Admission::Reject]);
        assert!(!breaker.record_failure(later));
        assert_eq!(breaker.admit(later + PROBE_INTERVAL), Admission::Probe);
        assert!(breaker.record_success());
        assert_eq!(breaker.admit(later), Admission::All);
    }
}
