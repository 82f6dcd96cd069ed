//! Circuit breaker: if half of the recent calls to a plugin have failed, it is not called for a while. No I/O.

use std::time::Duration;

use tokio::time::Instant;

/// Number of recent calls over which the failure rate is measured.
const LAST: u32 = 20;
/// Minimum number of calls before the breaker can open.
const LEAST: u32 = 10;
/// First pause. It doubles after each failed trial call, up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_secs(5);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Circuit breaker of one plugin.
#[derive(Debug, Default)]
pub(crate) struct Breaker {
    /// Results of the recent calls as bits, the newest in the lowest bit. 1: failed.
    outcomes: u32,
    /// Number of results in `outcomes`.
    calls: u32,
    pause: Option<Pause>,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    until: Instant,
    long: Duration,
    /// True while a trial call is in flight. Its result decides whether the pause ends.
    trial: bool,
}

impl Breaker {
    /// True when the plugin may be called now. After a pause only one trial call is allowed, until its result is known.
    pub(crate) fn admit(&mut self, now: Instant) -> bool {
        match &mut self.pause {
            None => true,
            Some(pause) if pause.trial || now < pause.until => false,
            Some(pause) => {
                pause.trial = true;
                true
            }
        }
    }

    /// Records the result of a call.
    pub(crate) fn note(&mut self, failed: bool, now: Instant) {
        self.outcomes = (self.outcomes << 1 | u32::from(failed)) & ((1 << LAST) - 1);
        self.calls = (self.calls + 1).min(LAST);
        match &mut self.pause {
            Some(pause) if pause.trial && failed => {
                let long = (pause.long * 2).min(PAUSE_MAX);
                *pause = Pause { until: now + long, long, trial: false };
            }
            Some(pause) if pause.trial => *self = Self::default(),
            // This call began before the pause, so its result does not matter.
            Some(_) => {}
            None if self.calls >= LEAST && self.outcomes.count_ones() * 2 >= self.calls => {
                self.pause = Some(Pause { until: now + PAUSE, long: PAUSE, trial: false });
            }
            None => {}
        }
    }

    /// True while the breaker is open, which means that calls to the plugin are paused.
    pub(crate) fn pauses(&self) -> bool {
        self.pause.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_calls_have_to_fail_and_one_good_one_ends_the_pause() {
        let (mut breaker, now) = (Breaker::default(), Instant::now());
        for _ in 0..9 {
            breaker.note(true, now);
        }
        assert!(breaker.admit(now), "too few to judge");
        breaker.note(false, now);
        assert!(!breaker.admit(now) && breaker.pauses());
        let later = now + PAUSE;
        assert!(breaker.admit(later) && !breaker.admit(later), "one trial");
        breaker.note(true, later);
        assert!(!breaker.admit(later + PAUSE) && breaker.admit(later + 2 * PAUSE));
        breaker.note(false, later + 2 * PAUSE);
        assert!(breaker.admit(later + 2 * PAUSE) && !breaker.pauses());
    }

    #[test]
    fn some_failures_are_no_reason() {
        let (mut breaker, now) = (Breaker::default(), Instant::now());
        for call in 0..100 {
            breaker.note(call % 5 > 2, now);
        }
        assert!(breaker.admit(now));
    }
}
