//! Circuit breaker: if half of the recent calls to a plugin have failed, it is not called for a while. No I/O.

use std::time::Duration;

use tokio::time::Instant;
use wk_os::backoff::Backoff;

/// Number of recent calls over which the failure rate is measured.
const WINDOW_CALLS: u32 = 20;
/// Minimum number of calls before the breaker can open.
const CALLS_MIN: u32 = 10;
/// First cooldown.
const COOLDOWN_MIN: Duration = Duration::from_secs(5);
/// Length of the cooldowns. It doubles after each failed trial call.
const COOLDOWN_BACKOFF: Backoff = Backoff::new(COOLDOWN_MIN, Duration::from_secs(60));

/// Circuit breaker of one plugin.
#[derive(Debug, Default)]
pub(crate) struct CircuitBreaker {
    /// Results of the recent calls as bits, the newest in the lowest bit. 1: failed.
    failure_bits: u32,
    /// Number of results in `failure_bits`.
    calls: u32,
    cooldown: Option<Cooldown>,
}

#[derive(Debug, Clone, Copy)]
struct Cooldown {
    until: Instant,
    /// Number of cooldowns in a row, including this one.
    count: u32,
    /// True while a trial call is in flight. Its result decides whether the cooldown ends.
    trial_in_flight: bool,
}

impl Cooldown {
    fn new(count: u32, now: Instant) -> Self {
        Self { until: now + COOLDOWN_BACKOFF.delay_after(count), count, trial_in_flight: false }
    }
}

impl CircuitBreaker {
    /// True when the plugin may be called now. After a cooldown only one trial call is allowed, until its result is
    /// known.
    pub(crate) fn allow_call(&mut self, now: Instant) -> bool {
        match &mut self.cooldown {
            None => true,
            Some(cooldown) if cooldown.trial_in_flight || now < cooldown.until => false,
            Some(cooldown) => {
                cooldown.trial_in_flight = true;
                true
            }
        }
    }

    /// Records the result of a call.
    pub(crate) fn record(&mut self, failed: bool, now: Instant) {
        self.failure_bits = (self.failure_bits << 1 | u32::from(failed)) & ((1 << WINDOW_CALLS) - 1);
        self.calls = (self.calls + 1).min(WINDOW_CALLS);
        match &mut self.cooldown {
            Some(cooldown) if cooldown.trial_in_flight && failed => {
                *cooldown = Cooldown::new(cooldown.count.saturating_add(1), now);
            }
            Some(cooldown) if cooldown.trial_in_flight => *self = Self::default(),
            // This call began before the cooldown, so its result does not matter.
            Some(_) => {}
            None if self.calls >= CALLS_MIN && self.failure_bits.count_ones() * 2 >= self.calls => {
                self.cooldown = Some(Cooldown::new(1, now));
            }
            None => {}
        }
    }

    /// True while the breaker is open, which means that calls to the plugin are paused.
    pub(crate) fn is_open(&self) -> bool {
        self.cooldown.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_at_half_failures_and_closes_after_good_trial() {
        let mut breaker = CircuitBreaker::default();
        let now = Instant::now();
        for _ in 0..9 {
            breaker.record(true, now);
        }
        assert!(breaker.allow_call(now), "too few calls to open the breaker");
        breaker.record(false, now);
        assert!(!breaker.allow_call(now));
        assert!(breaker.is_open());
        let later = now + COOLDOWN_MIN;
        assert!(breaker.allow_call(later), "one trial");
        assert!(!breaker.allow_call(later), "one trial");
        breaker.record(true, later);
        assert!(!breaker.allow_call(later + COOLDOWN_MIN));
        assert!(breaker.allow_call(later + 2 * COOLDOWN_MIN));
        breaker.record(false, later + 2 * COOLDOWN_MIN);
        assert!(breaker.allow_call(later + 2 * COOLDOWN_MIN));
        assert!(!breaker.is_open());
    }

    #[test]
    fn stays_closed_below_failure_threshold() {
        let mut breaker = CircuitBreaker::default();
        let now = Instant::now();
        for call in 0..100 {
            breaker.record(call % 5 > 2, now);
        }
        assert!(breaker.allow_call(now));
    }
}
