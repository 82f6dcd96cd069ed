//! Limits parallel requests to the old server: the limit drops by one after each failure, and rises by one after a
//! series of successes.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};

/// After this many successes in a row, allow one more parallel request.
const SUCCESSES_PER_INCREASE: usize = 50;

/// Permits for parallel requests.
#[derive(Debug)]
pub(super) struct AdaptiveLimiter {
    semaphore: Semaphore,
    permits_max: usize,
    /// Number of permits that were removed after failures.
    withheld: AtomicUsize,
    /// Number of successes since the last failure.
    successes: AtomicUsize,
}

/// Permit for one request.
#[derive(Debug)]
pub(super) struct RequestPermit<'a> {
    limiter: &'a AdaptiveLimiter,
    permit: Option<SemaphorePermit<'a>>,
}

impl AdaptiveLimiter {
    /// `permits_max`: maximum number of parallel requests, at least one.
    pub(super) fn new(permits_max: usize) -> Self {
        let permits_max = permits_max.max(1);
        Self {
            semaphore: Semaphore::new(permits_max),
            permits_max,
            withheld: AtomicUsize::new(0),
            successes: AtomicUsize::new(0),
        }
    }

    /// Waits for a permit.
    pub(super) async fn acquire(&self) -> RequestPermit<'_> {
        // INVARIANT: the semaphore is never closed.
        RequestPermit { limiter: self, permit: self.semaphore.acquire().await.ok() }
    }
}

impl RequestPermit<'_> {
    /// Records a success.
    pub(super) fn record_success(self) {
        let limiter = self.limiter;
        if (limiter.successes.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(SUCCESSES_PER_INCREASE) {
            let restored =
                limiter.withheld.try_update(Ordering::Relaxed, Ordering::Relaxed, |withheld| withheld.checked_sub(1));
            limiter.semaphore.add_permits(usize::from(restored.is_ok()));
        }
    }

    /// Records a failure. Removes this permit, unless it is the last one.
    pub(super) fn record_failure(self) {
        let limiter = self.limiter;
        limiter.successes.store(0, Ordering::Relaxed);
        let reduced = limiter.withheld.try_update(Ordering::Relaxed, Ordering::Relaxed, |withheld| {
            if withheld + 1 < limiter.permits_max { Some(withheld + 1) } else { None }
        });
        if reduced.is_ok()
            && let Some(permit) = self.permit
        {
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn limit_shrinks_on_failures_and_recovers_on_successes() {
        let limiter = AdaptiveLimiter::new(3);
        for expected in [2, 1, 1, 1] {
            limiter.acquire().await.record_failure();
            assert_eq!(limiter.semaphore.available_permits(), expected);
        }
        for _ in 0..SUCCESSES_PER_INCREASE {
            limiter.acquire().await.record_success();
        }
        assert_eq!(limiter.semaphore.available_permits(), 2);
        for _ in 0..3 * SUCCESSES_PER_INCREASE {
            limiter.acquire().await.record_success();
        }
        assert_eq!(limiter.semaphore.available_permits(), 3, "the permits never exceed their initial number");
    }
}
