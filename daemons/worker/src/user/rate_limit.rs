//! Limits the messages per second that a user may send over all connections together (`limits.messagesPerSecond`). No
//! I/O, no clocks.
//!
//! Each user has one number: the time until which past messages have used up the allowance (generic cell rate
//! algorithm). Each message moves this time forward: with a limit of 10 per second, by 100 ms. If this time would then
//! be more than one burst in the future, the message is refused and the time stays unchanged.

use std::time::Duration;

use hashbrown::HashMap;
use wk_os::clock::{micros, millis};

/// Size of a burst: a user may send the allowance for this much time at once. This is for clients that were offline and
/// then send their whole queue.
const BURST_WINDOW: Duration = Duration::from_secs(5);
/// Smallest burst, for low limits. Unit: messages.
const BURST_MESSAGES_MIN: u64 = 20;

/// Users who have sent messages recently.
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// Time by which one message moves `used_until_us` forward. 0: no limit. Unit: µs.
    interval_us: u64,
    used_until_us: HashMap<String, u64>,
    next_cleanup_ms: u64,
}

impl RateLimiter {
    /// `per_second`: messages that a user may send in a second; 0: no limit.
    pub fn new(per_second: u32) -> Self {
        Self { interval_us: 1_000_000_u64.checked_div(per_second.into()).unwrap_or(0), ..Self::default() }
    }

    /// True when there is a limit.
    pub fn is_enabled(&self) -> bool {
        self.interval_us > 0
    }

    /// Counts a message that a gateway accepted at `accepted_ms`. Returns false if it exceeds the limit.
    pub fn try_acquire(&mut self, uid: &str, accepted_ms: u64) -> bool {
        let now_us = accepted_ms.saturating_mul(1000);
        let burst_us = micros(BURST_WINDOW).max(self.interval_us * BURST_MESSAGES_MIN);
        let used_until = self.used_until_us.get(uid).copied().unwrap_or(0).max(now_us) + self.interval_us;
        let fits = used_until - now_us <= burst_us;
        if fits {
            // Allocates only for a user who has sent nothing recently.
            *self.used_until_us.entry_ref(uid).or_default() = used_until;
        }
        fits
    }

    /// Periodically drops users who may send a whole burst again.
    pub fn remove_idle(&mut self, now_ms: u64) {
        if now_ms < self.next_cleanup_ms {
            return;
        }
        self.next_cleanup_ms = now_ms.saturating_add(millis(BURST_WINDOW));
        self.used_until_us.retain(|_, used_until| *used_until > now_ms.saturating_mul(1000));
        self.used_until_us.shrink_to(2 * self.used_until_us.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages of `uid` that pass when one comes every `interval_ms` from `from_ms` on.
    fn count_allowed(limiter: &mut RateLimiter, uid: &str, from_ms: u64, interval_ms: u64, count: u64) -> usize {
        (0..count).filter(|n| limiter.try_acquire(uid, from_ms + n * interval_ms)).count()
    }

    #[test]
    fn allows_burst_then_enforces_rate() {
        let mut limiter = RateLimiter::new(10);
        assert_eq!(count_allowed(&mut limiter, "ann", 1_000, 0, 100), 50, "five seconds' worth at once");
        assert_eq!(count_allowed(&mut limiter, "ben", 1_000, 0, 1), 1, "another user");
        assert_eq!(count_allowed(&mut limiter, "ann", 1_000, 10, 1_001), 100, "ten seconds later");
        assert_eq!(count_allowed(&mut limiter, "ann", 30_000, 100, 1_000), 1_000, "nobody below the limit notices it");
        assert_eq!(count_allowed(&mut RateLimiter::new(1), "ann", 0, 0, 100), 20);
        assert_eq!(count_allowed(&mut RateLimiter::new(100_000), "ann", 0, 0, 1_000), 1_000);
        assert!(!RateLimiter::new(0).is_enabled());
    }

    #[test]
    fn idle_users_are_removed() {
        let mut limiter = RateLimiter::new(10);
        count_allowed(&mut limiter, "ann", 1_000, 0, 50);
        count_allowed(&mut limiter, "ben", 1_000, 0, 1);
        limiter.remove_idle(1_500);
        assert_eq!(limiter.used_until_us.len(), 1);
        limiter.remove_idle(7_000);
        assert!(limiter.used_until_us.is_empty());
        assert_eq!(limiter.used_until_us.capacity(), 0);
    }
}
