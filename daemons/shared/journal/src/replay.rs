//! Replay: sends old messages to a consumer again, in parallel with the new ones.

use tokio::sync::Mutex;
use wk_proto::api::v1 as api;
use wk_rpc::CallError;

use crate::followers::{Followers, Registered};
use crate::following::Following;

/// Name of the cursors for the replay of a consumer.
pub fn cursors(consumer: &str) -> String {
    format!("{consumer}/replay")
}

/// Replay of a consumer. There is one at a time; a new one ends the previous one.
#[derive(Debug)]
pub struct Replay {
    followers: Followers,
    name: String,
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    /// Start time of the replay. 0: a previous run of the process began it. Unit: ms since 1970.
    from_ms: u64,
    following: Following,
}

impl Replay {
    /// Creates the replay state of a consumer. `unfinished` is a replay from a previous run of the process that has been resumed.
    pub fn new(followers: Followers, consumer: &str, unfinished: Option<Following>) -> Self {
        let running = unfinished.map(|following| Running { from_ms: 0, following });
        Self { followers, name: cursors(consumer), running: Mutex::new(running) }
    }

    /// Begins a replay of the messages since `from_ms`. Returns the actual start time, which is later if the older messages no longer exist.
    /// `start` is called with that time and must start the feeds. Unit: ms since 1970.
    ///
    /// # Errors
    /// The journal could not be read, or the previous replay could not be ended.
    pub async fn begin(&self, from_ms: u64, start: impl FnOnce(Registered, u64) -> Following) -> Result<u64, CallError> {
        let mut running = self.running.lock().await;
        if let Some(last) = running.take() {
            last.following.end().await?;
        }
        let asked = i64::try_from(from_ms).unwrap_or(i64::MAX);
        let (registered, from) = self.followers.register_since(&self.name, asked).await?;
        let from_ms = u64::try_from(from).unwrap_or(0);
        *running = Some(Running { from_ms, following: start(registered, from_ms) });
        Ok(from_ms)
    }

    /// Returns the progress of the replay. `None`: there is none.
    pub async fn progress(&self) -> Option<api::ReplayProgress> {
        let running = self.running.lock().await;
        let Running { from_ms, following } = running.as_ref().filter(|running| !running.following.is_done())?;
        let (messages, last_s) = following.taken();
        Some(api::ReplayProgress { from_ms: *from_ms, at_ms: u64::try_from(last_s).unwrap_or(0).saturating_mul(1_000), messages })
    }
}
