//! Circuit breaker of the hook. Without it, a hook that is down would delay every message until its timeout.

use std::time::Duration;

use tokio::time::Instant;

/// After this many failed requests in a row, the breaker opens: the hook counts as down. Source: `docs/protocol/webhooks.md` §7.
const FAILURES_MAX: u32 = 20;
/// While the hook counts as down, one message is sent to it at this interval, as a test.
const TEST_EVERY: Duration = Duration::from_secs(5);

/// Number of waiting messages that may be asked about now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum May {
    /// All messages.
    All,
    /// One message, which tests the hook.
    One,
    /// No message.
    Nothing,
}

/// Counts failed requests.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    failures: u32,
    test_at: Option<Instant>,
}

impl Breaker {
    /// Call this before each request.
    pub(super) fn may_ask(&mut self, now: Instant) -> May {
        match self.test_at {
            None => May::All,
            Some(at) if at <= now => {
                self.test_at = Some(now + TEST_EVERY);
                May::One
            }
            Some(_) => May::Nothing,
        }
    }

    /// Records a successful request. Returns true if this closes the breaker.
    pub(super) fn answered(&mut self) -> bool {
        self.failures = 0;
        self.test_at.take().is_some()
    }

    /// Records a failed request. Returns true if this opens the breaker.
    pub(super) fn failed(&mut self, now: Instant) -> bool {
        self.failures = self.failures.saturating_add(1);
        let gives_up = self.failures >= FAILURES_MAX && self.test_at.is_none();
        if gives_up {
            self.test_at = Some(now + TEST_EVERY);
        }
        gives_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hook_that_is_away_is_tested_now_and_then() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        for _ in 1..FAILURES_MAX {
            assert!(!breaker.failed(start));
        }
        // One success in between resets the count.
        assert!(!breaker.answered());
        assert_eq!((0..FAILURES_MAX).filter(|_| breaker.failed(start)).count(), 1);
        assert!(!breaker.failed(start), "a request that was already in flight does not open the breaker again");
        assert_eq!(breaker.may_ask(start), May::Nothing);
        let later = start + TEST_EVERY;
        assert_eq!([breaker.may_ask(later), breaker.may_ask(later)], [May::One, May::Nothing]);
        assert!(!breaker.failed(later));
        assert_eq!(breaker.may_ask(later + TEST_EVERY), May::One);
        assert!(breaker.answered());
        assert_eq!(breaker.may_ask(later), May::All);
    }
}
