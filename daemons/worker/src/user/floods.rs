//! Limits the messages per second that a user may send over all connections together (`limits.messagesPerSecond`). No I/O, no clocks.
//!
//! Each user has one number: the time until which past messages have used up the allowance (generic cell rate algorithm). Each message moves this
//! time forward: with a limit of 10 per second, by 100 ms. If this time would then be more than one burst in the future, the message is refused and
//! the time stays unchanged.

use std::time::Duration;

use hashbrown::HashMap;

/// Size of a burst: a user may send the allowance for this much time at once. This is for clients that were offline and then send their whole queue.
const BURST: Duration = Duration::from_secs(5);
/// Smallest burst, for low limits. Unit: messages.
const BURST_MESSAGES_MIN: u64 = 20;

/// Users who have sent messages recently.
#[derive(Debug, Default)]
pub struct Floods {
    /// Time by which one message moves `used_until_us` forward. 0: no limit. Unit: µs.
    share_us: u64,
    used_until_us: HashMap<Box<str>, u64>,
    forget_ms: u64,
}

impl Floods {
    /// `per_second`: messages that a user may send in a second; 0: no limit.
    pub fn new(per_second: u32) -> Self {
        Self { share_us: 1_000_000_u64.checked_div(per_second.into()).unwrap_or(0), ..Self::default() }
    }

    /// True when there is a limit.
    pub fn is_on(&self) -> bool {
        self.share_us > 0
    }

    /// Counts a message that a gateway accepted at `accepted_ms`. Returns false if it exceeds the limit.
    pub fn take(&mut self, uid: &str, accepted_ms: u64) -> bool {
        let now_us = accepted_ms.saturating_mul(1000);
        let burst_us = u64::try_from(BURST.as_micros()).unwrap_or(u64::MAX).max(self.share_us * BURST_MESSAGES_MIN);
        let used = self.used_until_us.get(uid).copied().unwrap_or(0).max(now_us) + self.share_us;
        let fits = used - now_us <= burst_us;
        if fits {
            // Allocates only for a user who has sent nothing recently.
            *self.used_until_us.entry_ref(uid).or_default() = used;
        }
        fits
    }

    /// Periodically drops users who may send a whole burst again.
    pub fn forget(&mut self, now_ms: u64) {
        if now_ms < self.forget_ms {
            return;
        }
        self.forget_ms = now_ms.saturating_add(u64::try_from(BURST.as_millis()).unwrap_or(u64::MAX));
        self.used_until_us.retain(|_, used| *used > now_ms.saturating_mul(1000));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages of `uid` that pass when one comes every `every_ms` from `from_ms` on.
    fn passed(floods: &mut Floods, uid: &str, from_ms: u64, every_ms: u64, count: u64) -> usize {
        (0..count).filter(|n| floods.take(uid, from_ms + n * every_ms)).count()
    }

    #[test]
    fn a_burst_passes_and_then_the_limit_holds() {
        let mut floods = Floods::new(10);
        assert_eq!(passed(&mut floods, "ann", 1_000, 0, 100), 50, "five seconds' worth at once");
        assert_eq!(passed(&mut floods, "ben", 1_000, 0, 1), 1, "another user");
        assert_eq!(passed(&mut floods, "ann", 1_000, 10, 1_001), 100, "ten seconds later");
        assert_eq!(passed(&mut floods, "ann", 30_000, 100, 1_000), 1_000, "nobody below the limit notices it");
        assert_eq!(passed(&mut Floods::new(1), "ann", 0, 0, 100), 20);
        assert_eq!(passed(&mut Floods::new(100_000), "ann", 0, 0, 1_000), 1_000);
        assert!(!Floods::new(0).is_on());
    }

    #[test]
    fn who_is_quiet_is_forgotten() {
        let mut floods = Floods::new(10);
        passed(&mut floods, "ann", 1_000, 0, 50);
        passed(&mut floods, "ben", 1_000, 0, 1);
        floods.forget(1_500);
        assert_eq!(floods.used_until_us.len(), 1);
        floods.forget(7_000);
        assert!(floods.used_until_us.is_empty());
    }
}
