//! Limits for each user: one search in flight, and [`SEARCH_BUDGET`] of search time in any [`SEARCH_BUDGET_WINDOW`].

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::{ApiError, ErrorCode};
use crate::limits::{PLUGIN_SEARCH_DELAY_MAX, PLUGIN_SEARCH_WAIT, SEARCH_BUDGET, SEARCH_BUDGET_WINDOW};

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

/// Allows one user to search. When it is dropped, its whole lifetime is charged, except waits for other searches. So
/// listing the chats and highlighting count too, and disconnecting does not avoid the limit.
#[derive(Debug)]
pub struct SearchPermit {
    usage: OwnedMutexGuard<Usage>,
    started: Instant,
    waited: Duration,
}

impl SearchBudgets {
    /// Returns the permit of a user. Waits up to `wait` for the end of the user's previous search.
    ///
    /// # Errors
    /// Status 503 with `Retry-After`.
    pub async fn acquire(&self, uid: &str, wait: Duration) -> Result<SearchPermit, ApiError> {
        let mut usage = self.lock_usage(uid, wait).await?;
        let Some(delay) = usage.time_until_available(Instant::now()) else {
            return Ok(SearchPermit::new(usage));
        };
        let budget_s = SEARCH_BUDGET.as_secs();
        let window_s = SEARCH_BUDGET_WINDOW.as_secs();
        let retry_after_s = delay.as_secs() + 1;
        let text = format!("this user has searched for {budget_s} s within {window_s} s: retry in {retry_after_s} s");
        Err(ApiError::Throttled { text, retry_after_s })
    }

    /// Like [`Self::acquire`], for callers that never retry. A user over the budget is slowed down instead of refused:
    /// the search starts when the previous one fits the rate of the budget, or after [`PLUGIN_SEARCH_DELAY_MAX`].
    pub(super) async fn acquire_delayed(&self, uid: &str) -> Result<SearchPermit, ApiError> {
        let mut usage = self.lock_usage(uid, PLUGIN_SEARCH_WAIT).await?;
        if usage.time_until_available(Instant::now()).is_some()
            && let Some((charged_at, time)) = usage.0.back()
        {
            let delay = time.mul_f64(SEARCH_BUDGET_WINDOW.div_duration_f64(SEARCH_BUDGET));
            sleep_until(*charged_at + delay.min(PLUGIN_SEARCH_DELAY_MAX)).await;
        }
        Ok(SearchPermit::new(usage))
    }

    async fn lock_usage(&self, uid: &str, wait: Duration) -> Result<OwnedMutexGuard<Usage>, ApiError> {
        let usage = self.0.lock().usage_of(uid);
        timeout(wait, usage.lock_owned()).await.map_err(|_| {
            ApiError::Coded(ErrorCode::Unavailable, "this user already has a search in flight: wait for it".into())
        })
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
    fn new(usage: OwnedMutexGuard<Usage>) -> Self {
        Self { usage, started: Instant::now(), waited: Duration::ZERO }
    }

    pub(super) fn record_wait(&mut self, time: Duration) {
        self.waited += time;
    }
}

impl Drop for SearchPermit {
    fn drop(&mut self) {
        self.usage.charge(Instant::now(), self.started.elapsed().saturating_sub(self.waited));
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
    async fn whole_request_is_charged_except_its_waits() {
        let budgets = SearchBudgets::default();
        for _ in 0..10 {
            let mut permit = budgets.acquire("ann", Duration::ZERO).await.unwrap();
            advance(Duration::from_secs(2)).await;
            permit.record_wait(Duration::from_secs(1));
        }
        let refusal = budgets.acquire("ann", Duration::ZERO).await.unwrap_err();
        assert!(matches!(refusal, ApiError::Throttled { retry_after_s: 43, .. }), "{refusal}");
        advance(Duration::from_secs(43)).await;
        assert!(budgets.acquire("ann", Duration::ZERO).await.is_ok());

        advance(SEARCH_BUDGET_WINDOW).await;
        for uid in ["a", "b", "c"] {
            budgets.acquire(uid, Duration::ZERO).await.unwrap();
        }
        assert!(!budgets.0.lock().by_uid.contains_key("ann"), "idle users are removed");
    }
}
