//! Reads the data of a channel from the backend before a user reads the channel. Otherwise the members of a channel without new messages would never
//! change.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use wk_business::channels::Target;
use wk_types::{ChannelKey, ChannelType};

use super::{Rows, complain};
use crate::limits::{PULL_DEADLINE, READER_PULLS_CHANNELS_MAX, READER_PULLS_MAX};

/// Time at which the backend was last asked for a channel. It is locked during the request, so that other readers wait for the same answer.
type LastPull = Arc<tokio::sync::Mutex<Option<Instant>>>;

/// Requests for channel data on behalf of readers. They have their own limit, so that they cannot delay messages.
pub struct ReaderPulls {
    rows: Rows,
    permits: Arc<Semaphore>,
    channels: Mutex<HashMap<ChannelKey, LastPull>>,
}

impl std::fmt::Debug for ReaderPulls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReaderPulls").finish_non_exhaustive()
    }
}

impl ReaderPulls {
    pub(super) fn new(rows: Rows) -> Arc<Self> {
        Arc::new(Self { rows, permits: Arc::new(Semaphore::new(READER_PULLS_MAX)), channels: Mutex::default() })
    }

    /// Updates the stored data of those channels for which the backend was not asked within `age_max`. If it does not answer in time, the stored data
    /// stays valid.
    pub async fn refresh(self: &Arc<Self>, channels: impl Iterator<Item = ChannelKey>, age_max: Duration) {
        let has_rows = |channel: &ChannelKey| !matches!(channel.kind, ChannelType::PERSON | ChannelType::AGENT | ChannelType::TEMP);
        let all = join_all(channels.filter(has_rows).map(|channel| self.refresh_one(channel, age_max)));
        if timeout(PULL_DEADLINE, all).await.is_err() {
            tracing::debug!("a reader gets the stored members, because the datasource is slow");
        }
    }

    async fn refresh_one(self: &Arc<Self>, channel: ChannelKey, age_max: Duration) {
        let mut last = self.last_pull(&channel).lock_owned().await;
        if last.is_some_and(|at| at.elapsed() < age_max) {
            return;
        }
        // The semaphore is never closed.
        let (permit, pulls) = (Arc::clone(&self.permits).acquire_owned().await, Arc::clone(self));
        // A request that fails or times out counts too, so that a backend that is down does not delay every read.
        *last = Some(Instant::now());
        // In its own task, because a reader who disconnects must not cancel the request.
        let request = tokio::spawn(async move {
            let _held = (permit, last);
            if let Err(failure) = pulls.rows.refresh(Target::of_channel(&channel.id, channel.kind.0)).await {
                complain(&failure, &channel.id, channel.kind.0);
            }
        });
        drop(request.await);
    }

    fn last_pull(&self, channel: &ChannelKey) -> LastPull {
        let mut channels = self.channels.lock();
        if channels.len() >= READER_PULLS_CHANNELS_MAX {
            channels.clear();
        }
        Arc::clone(channels.entry(channel.clone()).or_default())
    }
}
