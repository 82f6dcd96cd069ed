//! Limits for each user: the rate of requests, and the number of requests in flight. A rate limit uses a table of
//! counters with a fixed size.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use wk_business::limits::CLIENT_REQUEST_BURST;
use wk_os::clock::micros;

use crate::limits::{CLIENT_REQUEST_INTERVAL, RATE_LIMIT_COUNTERS};

/// Limits the rate of requests for each key. Each counter is a time: a request moves it forward by `interval`, and is
/// refused if the counter would get too far ahead of the clock.
#[derive(Debug)]
pub(super) struct RateLimiter {
    start: Instant,
    /// Random, so that nobody can choose a name that shares a counter with another one.
    hasher: RandomState,
    interval: Duration,
    burst: u32,
    /// Unit: µs since `start`.
    counters_us: Box<[AtomicU64]>,
}

impl Default for RateLimiter {
    /// Creates the limit for all requests of a user.
    fn default() -> Self {
        Self::new(CLIENT_REQUEST_INTERVAL, CLIENT_REQUEST_BURST)
    }
}

impl RateLimiter {
    pub(super) fn new(interval: Duration, burst: u32) -> Self {
        let counters_us = (0..RATE_LIMIT_COUNTERS).map(|_| AtomicU64::new(0)).collect();
        Self { start: Instant::now(), hasher: RandomState::new(), interval, burst, counters_us }
    }

    /// Counts a request. False: there were too many.
    pub(super) fn try_acquire(&self, key: impl Hash) -> bool {
        self.try_acquire_at(key, self.start.elapsed())
    }

    /// Whether [`Self::try_acquire`] would succeed now.
    pub(super) fn has_capacity(&self, key: impl Hash) -> bool {
        self.advance(self.counter(key).load(Ordering::Relaxed), self.start.elapsed()).is_some()
    }

    fn try_acquire_at(&self, key: impl Hash, now: Duration) -> bool {
        self.counter(key).try_update(Ordering::Relaxed, Ordering::Relaxed, |counter| self.advance(counter, now)).is_ok()
    }

    fn counter(&self, key: impl Hash) -> &AtomicU64 {
        &self.counters_us[usize::try_from(self.hasher.hash_one(key) % self.counters_us.len() as u64).unwrap_or(0)]
    }

    /// Value of a counter after one more request. `None`: the request is refused.
    fn advance(&self, counter_us: u64, now: Duration) -> Option<u64> {
        Some(counter_us.max(micros(now)) + micros(self.interval))
            .filter(|counter| *counter <= micros(now + self.interval * self.burst))
    }
}

/// Requests in flight, by user.
#[derive(Debug)]
pub(super) struct InFlightLimiter {
    /// Maximum number for one user.
    max: usize,
    by_uid: Mutex<HashMap<Box<str>, usize>>,
}

impl InFlightLimiter {
    pub(super) fn new(max: usize) -> Self {
        Self { max, by_uid: Mutex::default() }
    }

    /// Counts a request of this user until the result is dropped. `None`: there are too many.
    pub(super) fn try_acquire<'a>(&'a self, uid: &'a str) -> Option<InFlightGuard<'a>> {
        let mut by_uid = self.by_uid.lock();
        let count = by_uid.entry(uid.into()).or_default();
        if *count >= self.max {
            return None;
        }
        *count += 1;
        Some(InFlightGuard { limiter: self, uid })
    }
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct InFlightGuard<'a> {
    limiter: &'a InFlightLimiter,
    uid: &'a str,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut by_uid = self.limiter.by_uid.lock();
        let remaining = by_uid.get(self.uid).map_or(0, |count| count.saturating_sub(1));
        if remaining == 0 {
            by_uid.remove(self.uid);
        } else {
            by_uid.insert(self.uid.into(), remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_flight_limit_is_per_user_and_released_on_drop() {
        let limiter = InFlightLimiter::new(2);
        let first = limiter.try_acquire("ann");
        let second = limiter.try_acquire("ann");
        assert!(first.is_some());
        assert!(second.is_some());
        assert!(limiter.try_acquire("ann").is_none());
        assert!(limiter.try_acquire("ben").is_some());
        drop(first);
        assert!(limiter.try_acquire("ann").is_some());
        drop(second);
        assert!(limiter.by_uid.lock().is_empty());
    }

    #[test]
    fn allows_burst_of_100_then_20_per_second() {
        let limiter = RateLimiter::default();
        let second = Duration::from_secs(1);
        let accepted = |now: Duration| (0..1000).filter(|_| limiter.try_acquire_at("ann", now)).count();
        assert_eq!((accepted(second), accepted(second), accepted(second * 2), accepted(second * 4)), (100, 0, 20, 40));
        assert_eq!(accepted(second * 3600), 100);
    }
}
