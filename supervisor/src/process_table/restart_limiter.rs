//! Limits the rate of restarts after crashes, for the whole node.

use std::collections::VecDeque;

use crate::limits::{RESTART_WINDOW, RESTARTS_PER_WINDOW_MAX};
use crate::process_table::backoff::Time;

#[derive(Debug)]
pub(super) struct RestartLimiter {
    /// Times of the last restarts. Without a limit, an event that kills every worker would cause endless restarts of
    /// all of them.
    recent: VecDeque<Time>,
    /// State of the random number generator.
    rng_state: u64,
}

impl RestartLimiter {
    pub(super) fn new(seed: u64) -> Self {
        Self { recent: VecDeque::new(), rng_state: seed | 1 }
    }

    /// Counts a restart. After [`RESTARTS_PER_WINDOW_MAX`] restarts within [`RESTART_WINDOW`], returns `Err` with the
    /// time at which the next one is allowed.
    pub(super) fn try_acquire(&mut self, now: Time) -> Result<(), Time> {
        while self.recent.front().is_some_and(|at| now.saturating_sub(*at) >= RESTART_WINDOW) {
            self.recent.pop_front();
        }
        match self.recent.front() {
            Some(first) if self.recent.len() >= RESTARTS_PER_WINDOW_MAX => Err(*first + RESTART_WINDOW),
            _ => {
                self.recent.push_back(now);
                Ok(())
            }
        }
    }

    /// Next pseudo-random number in -1..1 (xorshift). It only spreads restarts, so its quality does not matter.
    pub(super) fn jitter(&mut self) -> f64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        f64::from(u32::try_from(self.rng_state >> 33).unwrap_or(0)) / f64::from(1u32 << 30) - 1.0
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        if self.recent.len() > RESTARTS_PER_WINDOW_MAX {
            return Err(format!("{} restarts were allowed within one window", self.recent.len()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn restart_over_limit_returns_next_allowed_time() {
        let mut limiter = RestartLimiter::new(1);
        for n in 0..10 {
            assert_eq!(limiter.try_acquire(Duration::from_millis(n)), Ok(()));
        }
        assert_eq!(limiter.try_acquire(Duration::from_secs(1)), Err(Duration::from_secs(10)));
        assert_eq!(limiter.try_acquire(Duration::from_secs(10)), Ok(()));
    }
}
