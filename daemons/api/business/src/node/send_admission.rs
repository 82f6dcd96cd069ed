//! Admission control for the messages of backends.

use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use wk_admission::Admission;
use wk_os::clock::monotonic_ms;
use wk_telemetry::IntCounter;

use crate::limits::SENDBATCH_CONCURRENCY;

/// Decides which messages are refused during overload. Clones share their state.
#[derive(Debug, Clone)]
pub struct SendAdmission {
    /// `None`: every message is admitted.
    state: Option<Arc<Mutex<Admission>>>,
    shed_total: IntCounter,
}

impl SendAdmission {
    pub fn new(is_enabled: bool, shed_total: IntCounter) -> Self {
        let state = || Admission::new(u32::try_from(SENDBATCH_CONCURRENCY).unwrap_or(u32::MAX));
        Self { state: is_enabled.then(|| Arc::new(Mutex::new(state()))), shed_total }
    }

    /// Records a change of the node table. The delays of a failover or roll are no overload.
    pub fn on_table_changed(&self) {
        self.state.iter().for_each(|state| state.lock().set_disrupted_at(monotonic_ms()));
    }

    /// Returns whether a message of this user is admitted.
    pub(super) fn admit(&self, from_uid: &str, now_ms: u64) -> bool {
        let Some(state) = &self.state else { return true };
        let is_admitted = state.lock().admit(from_uid, now_ms);
        self.shed_total.inc_by(u64::from(!is_admitted));
        is_admitted
    }

    /// Waits for the response to an admitted message, and records it. An error means that none came in time.
    ///
    /// # Cancel safety
    /// The wait continues in a task. A message loads the node until its response, also if its backend has disconnected.
    pub(super) async fn wait_for_response<T: Send + 'static, E: Send + 'static>(
        &self,
        admitted_ms: u64,
        response: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let Some(state) = self.state.clone() else { return response.await };
        let record = move |_: &T| state.lock().on_response(admitted_ms, monotonic_ms());
        let mut unfinished = SpawnOnDrop(None);
        let result = unfinished.0.insert(Box::pin(async { response.await.inspect(record) })).await;
        unfinished.0 = None;
        result
    }
}

struct SpawnOnDrop<T: Send + 'static>(Option<Pin<Box<dyn Future<Output = T> + Send>>>);

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let Some(future) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(future);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cancelled_requests_count_until_their_responses() {
        let admission = SendAdmission::new(true, IntCounter::new("shed", "shed").unwrap());
        let now_ms = monotonic_ms();
        let is_loaded = || admission.state.as_ref().unwrap().lock().is_loaded(now_ms);
        for _ in 0..2_000 {
            assert!(admission.admit("ann", now_ms));
            let response = sleep(Duration::from_secs(1)).map(Ok::<(), ()>);
            assert_eq!(admission.wait_for_response(now_ms, response).now_or_never(), None);
        }
        assert!(is_loaded());
        sleep(Duration::from_secs(2)).await;
        assert!(!is_loaded());
    }
}
