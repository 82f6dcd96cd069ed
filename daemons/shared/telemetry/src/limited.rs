//! Rate limit for a log message that a peer can trigger.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Lets one event through in each period and counts the others. Use it as a `static` beside the log call.
///
/// ```
/// use std::time::Duration;
/// static BAD_FRAME: wk_telemetry::RateLimited = wk_telemetry::RateLimited::every(Duration::from_secs(1));
/// if let Some(suppressed) = BAD_FRAME.pass() {
///     tracing::warn!(suppressed, "malformed frame");
/// }
/// ```
#[derive(Debug)]
pub struct RateLimited {
    period: Duration,
    /// Time from which the next event passes. Unit: µs since `start()`.
    next_us: AtomicU64,
    suppressed: AtomicU64,
}

impl RateLimited {
    /// Allows one event in each `period`. The first one passes at once.
    pub const fn every(period: Duration) -> Self {
        Self { period, next_us: AtomicU64::new(0), suppressed: AtomicU64::new(0) }
    }

    /// `Some(n)`: log this event; `n` events were suppressed since the last logged one. `None`: suppress this event.
    pub fn pass(&self) -> Option<u64> {
        self.pass_at(micros(start().elapsed()))
    }

    fn pass_at(&self, now_us: u64) -> Option<u64> {
        let next = self.next_us.load(Ordering::Relaxed);
        let after = now_us.saturating_add(micros(self.period)).max(1);
        // When several threads see that the period is over, only one wins the exchange.
        if now_us < next || self.next_us.compare_exchange(next, after, Ordering::Relaxed, Ordering::Relaxed).is_err() {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

fn start() -> Instant {
    static START: OnceLock<Instant> = OnceLock::new();
    *START.get_or_init(Instant::now)
}

fn micros(d: Duration) -> u64 {
    u64::try_from(d.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_what_it_holds_back() {
        let limit = RateLimited::every(Duration::from_micros(100));
        assert_eq!(limit.pass_at(0), Some(0));
        assert_eq!(limit.pass_at(99), None);
        assert_eq!(limit.pass_at(99), None);
        assert_eq!(limit.pass_at(100), Some(2));
        assert_eq!(limit.pass_at(150), None);
    }
}
