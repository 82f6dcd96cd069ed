//! Limits parallel requests to the old server: the limit drops by one after each failure, and rises by one after a series of successes.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};

/// After this many successes in a row, allow one more parallel request.
const WELL: usize = 50;

/// Permits for parallel requests.
#[derive(Debug)]
pub(super) struct Turns {
    free: Semaphore,
    most: usize,
    /// Number of permits that were removed after failures.
    away: AtomicUsize,
    /// Number of successes since the last failure.
    well: AtomicUsize,
}

/// Permit for one request.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    permit: Option<SemaphorePermit<'a>>,
}

impl Turns {
    /// `most`: maximum number of parallel requests, at least one.
    pub(super) fn new(most: usize) -> Self {
        let most = most.max(1);
        Self { free: Semaphore::new(most), most, away: AtomicUsize::new(0), well: AtomicUsize::new(0) }
    }

    /// Waits for a permit.
    pub(super) async fn take(&self) -> Turn<'_> {
        // INVARIANT: the semaphore is never closed.
        Turn { turns: self, permit: self.free.acquire().await.ok() }
    }
}

impl Turn<'_> {
    /// Records a success.
    pub(super) fn went_well(self) {
        let turns = self.turns;
        if (turns.well.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(WELL) {
            let back = turns.away.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |away| away.checked_sub(1));
            turns.free.add_permits(usize::from(back.is_ok()));
        }
    }

    /// Records a failure. Removes this permit, unless it is the last one.
    pub(super) fn failed(self) {
        let turns = self.turns;
        turns.well.store(0, Ordering::Relaxed);
        let taken = turns.away.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |away| (away + 1 < turns.most).then_some(away + 1));
        if let (Ok(_), Some(permit)) = (taken, self.permit) {
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failures_leave_one_turn_and_answers_bring_the_others_back() {
        let turns = Turns::new(3);
        for left in [2, 1, 1, 1] {
            turns.take().await.failed();
            assert_eq!(turns.free.available_permits(), left);
        }
        for _ in 0..WELL {
            turns.take().await.went_well();
        }
        assert_eq!(turns.free.available_permits(), 2);
        for _ in 0..3 * WELL {
            turns.take().await.went_well();
        }
        assert_eq!(turns.free.available_permits(), 3, "never more than at the beginning");
    }
}
