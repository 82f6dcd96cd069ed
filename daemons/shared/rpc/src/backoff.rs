//! Exponential backoff for reconnecting to a process.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::Duration;

use crate::limits::{RECONNECT_DELAY_MAX, RECONNECT_DELAY_MIN};

/// Delay with jitter that doubles from [`RECONNECT_DELAY_MIN`] to [`RECONNECT_DELAY_MAX`].
#[derive(Debug, Clone)]
pub struct Backoff {
    next: Duration,
    jitter: RandomState,
    attempt: u64,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { next: RECONNECT_DELAY_MIN, jitter: RandomState::new(), attempt: 0 }
    }
}

impl Backoff {
    /// Returns the delay before the next attempt: a random time between half and all of the current step. The step then
    /// doubles.
    pub fn next_delay(&mut self) -> Duration {
        let attempt = self.next;
        self.next = (attempt * 2).min(RECONNECT_DELAY_MAX);
        self.attempt += 1;
        let mut hasher = self.jitter.build_hasher();
        hasher.write_u64(self.attempt);
        let jitter_permille = u32::try_from(hasher.finish() % 1000).unwrap_or(0);
        attempt / 2 + (attempt / 2) * jitter_permille / 1000
    }

    /// Resets the delay to the shortest one.
    pub fn reset(&mut self) {
        self.next = RECONNECT_DELAY_MIN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_to_the_maximum_and_resets() {
        let mut backoff = Backoff::default();
        let delays: Vec<_> = (0..10).map(|_| backoff.next_delay()).collect();
        assert!(delays[0] >= RECONNECT_DELAY_MIN / 2 && delays[0] <= RECONNECT_DELAY_MIN);
        assert!(delays.iter().all(|p| *p <= RECONNECT_DELAY_MAX));
        assert!(delays[9] >= RECONNECT_DELAY_MAX / 2);
        backoff.reset();
        assert!(backoff.next_delay() <= RECONNECT_DELAY_MIN);
    }
}
