//! Limits the rate of restarts after crashes, for the whole node.

use std::collections::VecDeque;

use crate::limits::{RESTART_BUCKET, RESTART_WINDOW};
use crate::table::backoff::Time;

#[derive(Debug)]
pub(super) struct Restarts {
    /// Times of the last restarts. Without a limit, an event that kills every worker would cause endless restarts of all of them.
    taken: VecDeque<Time>,
    /// State of the random number generator.
    random: u64,
    /// Whether a stop of the node was already requested because of a crash loop.
    escalated: bool,
}

impl Restarts {
    pub(super) fn new(seed: u64) -> Self {
        Self { taken: VecDeque::new(), random: seed | 1, escalated: false }
    }

    /// Counts a restart. After [`RESTART_BUCKET`] restarts within [`RESTART_WINDOW`], returns `Err` with the time at which the next one is allowed.
    pub(super) fn take(&mut self, now: Time) -> Result<(), Time> {
        while self.taken.front().is_some_and(|at| now.saturating_sub(*at) >= RESTART_WINDOW) {
            self.taken.pop_front();
        }
        match self.taken.front() {
            Some(first) if self.taken.len() >= RESTART_BUCKET => Err(*first + RESTART_WINDOW),
            _ => {
                self.taken.push_back(now);
                Ok(())
            }
        }
    }

    /// Next pseudo-random number in -1..1 (xorshift). It only spreads restarts, so its quality does not matter.
    pub(super) fn jitter(&mut self) -> f64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        f64::from(u32::try_from(self.random >> 33).unwrap_or(0)) / f64::from(1u32 << 30) - 1.0
    }

    /// Records whether a crash loop lasts too long. Returns true only when that changes from false to true, so that the stop of the node is
    /// requested once.
    pub(super) fn escalate(&mut self, too_long: bool) -> bool {
        !std::mem::replace(&mut self.escalated, too_long) && too_long
    }

    pub(super) fn has_escalated(&self) -> bool {
        self.escalated
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_eleventh_restart_is_refused_with_the_time_of_the_next() {
        let mut restarts = Restarts::new(1);
        for n in 0..10 {
            assert_eq!(restarts.take(Duration::from_millis(n)), Ok(()));
        }
        assert_eq!(restarts.take(Duration::from_secs(1)), Err(Duration::from_secs(10)));
        assert_eq!(restarts.take(Duration::from_secs(10)), Ok(()));
    }
}
