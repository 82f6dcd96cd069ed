//! Replay: sends old messages to a consumer again, in parallel with the new ones.

use tokio::sync::Mutex;
use wk_proto::api::v1 as api;
use wk_rpc::CallError;

use crate::registry::{ConsumerRegistry, Registration};
use crate::subscription::Subscription;

/// Name of the cursors for the replay of a consumer.
pub fn consumer_name(consumer: &str) -> String {
    format!("{consumer}/replay")
}

/// Replay of a consumer. There is one at a time; a new one ends the previous one.
#[derive(Debug)]
pub struct Replay {
    consumers: ConsumerRegistry,
    name: String,
    active: Mutex<Option<ActiveReplay>>,
}

#[derive(Debug)]
struct ActiveReplay {
    /// Start time of the replay. 0: a previous run of the process began it. Unit: ms since 1970.
    from_ms: u64,
    subscription: Subscription,
}

impl Replay {
    /// Creates the replay state of a consumer. `unfinished` is a replay from a previous run of the process that has
    /// been resumed.
    pub fn new(consumers: ConsumerRegistry, consumer: &str, unfinished: Option<Subscription>) -> Self {
        let active = unfinished.map(|subscription| ActiveReplay { from_ms: 0, subscription });
        Self { consumers, name: consumer_name(consumer), active: Mutex::new(active) }
    }

    /// Begins a replay of the messages since `from_ms`. Returns the actual start time, which is later if the older
    /// messages no longer exist. `start_feeds` is called with that time and must start the feeds. Unit: ms since 1970.
    ///
    /// # Errors
    /// The journal could not be read, or the previous replay could not be ended.
    pub async fn begin(
        &self,
        from_ms: u64,
        start_feeds: impl FnOnce(Registration, u64) -> Subscription,
    ) -> Result<u64, CallError> {
        let mut active = self.active.lock().await;
        if let Some(previous) = active.take() {
            previous.subscription.unsubscribe().await?;
        }
        let requested_ms = i64::try_from(from_ms).unwrap_or(i64::MAX);
        let (registration, actual_ms) = self.consumers.register_since(&self.name, requested_ms).await?;
        let from_ms = u64::try_from(actual_ms).unwrap_or(0);
        *active = Some(ActiveReplay { from_ms, subscription: start_feeds(registration, from_ms) });
        Ok(from_ms)
    }

    /// Returns the progress of the replay. `None`: there is none.
    pub async fn progress(&self) -> Option<api::ReplayProgress> {
        let active = self.active.lock().await;
        let ActiveReplay { from_ms, subscription } = active.as_ref().filter(|active| !active.subscription.is_done())?;
        let (messages, last_timestamp_s) = subscription.accepted_stats();
        Some(api::ReplayProgress {
            from_ms: *from_ms,
            at_ms: u64::try_from(last_timestamp_s).unwrap_or(0).saturating_mul(1_000),
            messages,
        })
    }
}
