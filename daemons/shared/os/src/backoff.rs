//! Exponential backoff. It only computes delays, so state machines without I/O can use it too.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// Delay that doubles with each failure, from a minimum up to a maximum.
///
/// [`Self::next_delay`] counts the failures itself. A caller that has its own count uses [`Self::delay_after`].
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    has_jitter: bool,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff without jitter.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, has_jitter: false, failures: 0 }
    }

    /// Makes [`Self::next_delay`] return a random time between half and all of the delay, so that several clients do
    /// not retry at the same moment.
    #[must_use]
    pub const fn with_jitter(self) -> Self {
        Self { has_jitter: true, ..self }
    }

    /// Returns the delay after this number of failures in a row, without jitter. It is the minimum for 0 and 1.
    pub fn delay_after(&self, failures: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        let delay = self.delay_after(self.failures);
        if !self.has_jitter {
            return delay;
        }
        // Each `RandomState` has other keys, so the hash is a random number.
        let permille = u32::try_from(RandomState::new().hash_one(self.failures) % 1000).unwrap_or(0);
        delay / 2 + delay / 2000 * permille
    }

    /// Forgets the failures, so that the next delay is the minimum.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::clock::millis;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

    #[test]
    fn delay_doubles_up_to_the_maximum_and_resets() {
        let mut backoff = BACKOFF;
        let delays: Vec<_> = (0..7).map(|_| millis(backoff.next_delay())).collect();
        assert_eq!(delays, [50, 100, 200, 400, 800, 1000, 1000]);
        backoff.reset();
        assert_eq!(millis(backoff.next_delay()), 50);
    }

    #[test]
    fn delay_after_accepts_any_number_of_failures() {
        let delays = [0, 1, 2, 33, u32::MAX].map(|failures| millis(BACKOFF.delay_after(failures)));
        assert_eq!(delays, [50, 50, 100, 1000, 1000]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay_after(9), Duration::MAX);
    }

    #[test]
    fn jitter_varies_between_half_and_all_of_the_delay() {
        let mut backoff = BACKOFF.with_jitter();
        let mut distinct = BTreeSet::new();
        for failures in 1..=100 {
            let delay = backoff.next_delay();
            let full = BACKOFF.delay_after(failures);
            assert!((full / 2..=full).contains(&delay), "{delay:?} after {failures} failures");
            distinct.insert(delay);
        }
        assert!(distinct.len() > 20, "{distinct:?}");
    }
}
