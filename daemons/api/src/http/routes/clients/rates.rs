//! Limits for each user: the rate of requests, and the number of requests in flight. A rate limit uses a table of counters with a fixed size.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use wk_business::limits::CLIENT_REQUESTS_AT_ONCE;

use crate::limits::{CLIENT_COUNTERS, CLIENT_REQUEST_EVERY};

/// Limits the rate of requests for each key. Each counter is a time: a request moves it forward by `every`, and is refused if the
/// counter would get too far ahead of the clock.
#[derive(Debug)]
pub(super) struct Rates {
    start: Instant,
    /// Random, so that nobody can choose a name that shares a counter with another one.
    seed: RandomState,
    every: Duration,
    burst: u32,
    /// Unit: µs since `start`.
    over_us: Box<[AtomicU64]>,
}

impl Default for Rates {
    /// Creates the limit for all requests of a user.
    fn default() -> Self {
        Self::new(CLIENT_REQUEST_EVERY, CLIENT_REQUESTS_AT_ONCE)
    }
}

impl Rates {
    pub(super) fn new(every: Duration, burst: u32) -> Self {
        let over_us = (0..CLIENT_COUNTERS).map(|_| AtomicU64::new(0)).collect();
        Self { start: Instant::now(), seed: RandomState::new(), every, burst, over_us }
    }

    /// Counts a request. False: there were too many.
    pub(super) fn take(&self, key: impl Hash) -> bool {
        self.take_at(key, self.start.elapsed())
    }

    /// Whether [`Self::take`] would succeed now.
    pub(super) fn has_left(&self, key: impl Hash) -> bool {
        self.next(self.counter(key).load(Ordering::Relaxed), self.start.elapsed()).is_some()
    }

    fn take_at(&self, key: impl Hash, now: Duration) -> bool {
        self.counter(key).fetch_update(Ordering::Relaxed, Ordering::Relaxed, |over| self.next(over, now)).is_ok()
    }

    fn counter(&self, key: impl Hash) -> &AtomicU64 {
        &self.over_us[usize::try_from(self.seed.hash_one(key) % self.over_us.len() as u64).unwrap_or(0)]
    }

    /// Value of a counter after one more request. `None`: the request is refused.
    fn next(&self, over_us: u64, now: Duration) -> Option<u64> {
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Some(over_us.max(us(now)) + us(self.every)).filter(|over| *over <= us(now + self.every * self.burst))
    }
}

/// Requests in flight, by user.
#[derive(Debug)]
pub(super) struct InFlight {
    /// Maximum number for one user.
    max: usize,
    by_uid: Mutex<HashMap<Box<str>, usize>>,
}

impl InFlight {
    pub(super) fn new(max: usize) -> Self {
        Self { max, by_uid: Mutex::default() }
    }

    /// Counts a request of this user until the result is dropped. `None`: there are too many.
    pub(super) fn begin<'a>(&'a self, uid: &'a str) -> Option<Begun<'a>> {
        let mut by_uid = self.by_uid.lock();
        let count = by_uid.entry(uid.into()).or_default();
        if *count >= self.max {
            return None;
        }
        *count += 1;
        Some(Begun { all: self, uid })
    }
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct Begun<'a> {
    all: &'a InFlight,
    uid: &'a str,
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        let mut by_uid = self.all.by_uid.lock();
        let left = by_uid.get(self.uid).map_or(0, |count| count.saturating_sub(1));
        if left == 0 {
            by_uid.remove(self.uid);
        } else {
            by_uid.insert(self.uid.into(), left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_in_flight_are_counted_for_each_user_and_then_forgotten() {
        let all = InFlight::new(2);
        let (first, second) = (all.begin("ann"), all.begin("ann"));
        assert!(first.is_some() && second.is_some() && all.begin("ann").is_none() && all.begin("ben").is_some());
        drop(first);
        assert!(all.begin("ann").is_some());
        drop(second);
        assert!(all.by_uid.lock().is_empty());
    }

    #[test]
    fn a_hundred_requests_at_once_and_then_twenty_a_second() {
        let (rates, second) = (Rates::default(), Duration::from_secs(1));
        let taken = |now: Duration| (0..1000).filter(|_| rates.take_at("ann", now)).count();
        assert_eq!((taken(second), taken(second), taken(second * 2), taken(second * 4)), (100, 0, 20, 40));
        assert_eq!(taken(second * 3600), 100);
    }
}
