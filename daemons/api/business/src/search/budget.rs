//! Limits for each user: one search in flight, and [`SEARCH_BUDGET`] of search time in any [`SEARCH_BUDGET_WINDOW`].

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout};

use crate::error::{ApiError, ErrorCode};
use crate::limits::{SEARCH_BUDGET, SEARCH_BUDGET_WINDOW};

/// Charges within this time share an entry, which bounds the entries of a user.
const RESOLUTION: Duration = Duration::from_secs(1);

/// The budgets of all users. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SearchBudgets(Arc<Mutex<Users>>);

#[derive(Debug, Default)]
struct Users {
    /// The search in flight holds the lock.
    by_uid: HashMap<Box<str>, Arc<AsyncMutex<Usage>>>,
    /// Number of entries at which idle users are removed.
    cleanup_len: usize,
}

/// Search time of a user, with the times at which it was charged. Oldest first.
#[derive(Debug, Default)]
struct Usage(VecDeque<(Instant, Duration)>);

/// Allows one user to search until it is dropped.
#[derive(Debug)]
pub struct SearchPermit {
    usage: OwnedMutexGuard<Usage>,
    /// Start of the call to the cluster that is in flight.
    call_started: Option<Instant>,
}

impl SearchBudgets {
    /// Returns the permit of a user. Waits up to `wait` for the end of the user's previous search.
    ///
    /// # Errors
    /// Status 503 with `Retry-After`.
    pub async fn acquire(&self, uid: &str, wait: Duration) -> Result<SearchPermit, ApiError> {
        let usage = self.0.lock().usage_of(uid);
        let mut usage = timeout(wait, usage.lock_owned()).await.map_err(|_| {
            ApiError::Coded(ErrorCode::Unavailable, "this user already has a search in flight: wait for it".into())
        })?;
        let Some(delay) = usage.time_until_available(Instant::now()) else {
            return Ok(SearchPermit { usage, call_started: None });
        };
        let (budget_s, window_s) = (SEARCH_BUDGET.as_secs(), SEARCH_BUDGET_WINDOW.as_secs());
        let retry_after_s = delay.as_secs() + 1;
        let text = format!("this user has searched for {budget_s} s within {window_s} s: retry in {retry_after_s} s");
        Err(ApiError::Throttled { text, retry_after_s })
    }
}

impl Users {
    fn usage_of(&mut self, uid: &str) -> Arc<AsyncMutex<Usage>> {
        if self.by_uid.len() >= self.cleanup_len {
            let now = Instant::now();
            self.by_uid
                .retain(|_, usage| Arc::get_mut(usage).is_none_or(|usage| !usage.get_mut().expire(now).is_zero()));
            self.cleanup_len = 2 * self.by_uid.len();
        }
        Arc::clone(self.by_uid.entry(uid.into()).or_default())
    }
}

impl Usage {
    fn charge(&mut self, now: Instant, time: Duration) {
        match self.0.back_mut() {
            Some((charged_at, sum)) if now < *charged_at + RESOLUTION => *sum += time,
            _ => self.0.push_back((now, time)),
        }
    }

    /// Removes the charges that have left the window, and returns the sum of the others.
    fn expire(&mut self, now: Instant) -> Duration {
        self.0.retain(|(charged_at, _)| now < *charged_at + SEARCH_BUDGET_WINDOW);
        self.0.iter().map(|(_, time)| *time).sum()
    }

    /// `None`: the user may search now.
    fn time_until_available(&mut self, now: Instant) -> Option<Duration> {
        let mut excess = self.expire(now).checked_sub(SEARCH_BUDGET)?;
        let (charged_at, _) =
            self.0.iter().find(|(_, time)| excess.checked_sub(*time).map(|rest| excess = rest).is_none())?;
        Some(*charged_at + SEARCH_BUDGET_WINDOW - now)
    }
}

impl SearchPermit {
    pub(super) fn begin_call(&mut self) {
        self.call_started = Some(Instant::now());
    }

    /// Charges the time that the cluster reports. The wait for a thread is free.
    pub(super) fn end_call(&mut self, busy_us: u64) {
        self.call_started = None;
        self.charge(Duration::from_micros(busy_us));
    }

    pub(super) fn charge(&mut self, time: Duration) {
        self.usage.charge(Instant::now(), time);
    }
}

impl Drop for SearchPermit {
    /// Charges a cancelled search, so that disconnecting does not avoid the limit.
    fn drop(&mut self) {
        if let Some(started) = self.call_started {
            self.charge(started.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn user_has_one_search_in_flight() {
        let budgets = SearchBudgets::default();
        let permit = budgets.acquire("ann", Duration::ZERO).await.unwrap();
        assert!(budgets.acquire("ann", Duration::ZERO).await.is_err());
        assert!(budgets.acquire("ben", Duration::ZERO).await.is_ok());
        let release = async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(permit);
        };
        assert!(tokio::join!(budgets.acquire("ann", Duration::from_secs(2)), release).0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn finished_and_cancelled_searches_use_up_the_budget() {
        let budgets = SearchBudgets::default();
        for is_cancelled in [false, true].repeat(5) {
            let mut permit = budgets.acquire("ann", Duration::ZERO).await.unwrap();
            permit.begin_call();
            advance(Duration::from_secs(1)).await;
            if !is_cancelled {
                permit.end_call(1_000_000);
            }
        }
        let refusal = budgets.acquire("ann", Duration::ZERO).await.unwrap_err();
        assert!(matches!(refusal, ApiError::Throttled { retry_after_s: 52, .. }), "{refusal}");
        advance(Duration::from_secs(52)).await;
        assert!(budgets.acquire("ann", Duration::ZERO).await.is_ok());

        advance(SEARCH_BUDGET_WINDOW).await;
        for uid in ["a", "b", "c"] {
            budgets.acquire(uid, Duration::ZERO).await.unwrap();
        }
        assert!(!budgets.0.lock().by_uid.contains_key("ann"), "idle users are removed");
    }
}
