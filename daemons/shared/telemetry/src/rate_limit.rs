//! Rate limit for a log message that a peer can trigger.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use wk_os::clock::micros;

/// Lets one event through in each period and counts the others. Use it as a `static` beside the log call.
///
/// ```
/// use std::time::Duration;
/// static BAD_FRAME: wk_telemetry::LogRateLimiter = wk_telemetry::LogRateLimiter::every(Duration::from_secs(1));
/// if let Some(suppressed) = BAD_FRAME.check() {
///     tracing::warn!(suppressed, "malformed frame");
/// }
/// ```
#[derive(Debug)]
pub struct LogRateLimiter {
    period: Duration,
    /// Time from which the next event passes. Unit: µs since `process_start()`.
    next_us: AtomicU64,
    suppressed: AtomicU64,
}

impl LogRateLimiter {
    /// Allows one event in each `period`. The first one passes at once.
    pub const fn every(period: Duration) -> Self {
        Self { period, next_us: AtomicU64::new(0), suppressed: AtomicU64::new(0) }
    }

    /// `Some(n)`: log this event; `n` events were suppressed since the last logged one. `None`: suppress this event.
    pub fn check(&self) -> Option<u64> {
        self.check_at(micros(process_start().elapsed()))
    }

    fn check_at(&self, now_us: u64) -> Option<u64> {
        let next = self.next_us.load(Ordering::Relaxed);
        let new_next = now_us.saturating_add(micros(self.period)).max(1);
        // When several threads see that the period is over, only one wins the exchange.
        if now_us < next || self.next_us.compare_exchange(next, new_next, Ordering::Relaxed, Ordering::Relaxed).is_err()
        {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

fn process_start() -> Instant {
    static START: OnceLock<Instant> = OnceLock::new();
    *START.get_or_init(Instant::now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_suppressed_events() {
        let limit = LogRateLimiter::every(Duration::from_micros(100));
        assert_eq!(limit.check_at(0), Some(0));
        assert_eq!(limit.check_at(99), None);
        assert_eq!(limit.check_at(99), None);
        assert_eq!(limit.check_at(100), Some(2));
        assert_eq!(limit.check_at(150), None);
    }
}
