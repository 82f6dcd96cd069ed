//! Reads the data of a channel from the backend before a user reads the channel. Otherwise the members of a channel
//! without new messages would never change.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use wk_business::channels::ChannelTarget;
use wk_types::{ChannelKey, ChannelType};

use super::{ChannelPuller, log_failure};
use crate::limits::{ON_READ_CHANNELS_MAX, ON_READ_PULL_CONCURRENCY, PULL_TIMEOUT};

/// Time at which the backend was last asked for a channel. It is locked during the request, so that other readers wait
/// for the same response.
type LastPull = Arc<tokio::sync::Mutex<Option<Instant>>>;

/// Requests for channel data on behalf of readers. They have their own limit, so that they cannot delay messages.
pub struct OnReadPuller {
    puller: ChannelPuller,
    permits: Arc<Semaphore>,
    last_pulls: Mutex<HashMap<ChannelKey, LastPull>>,
}

impl std::fmt::Debug for OnReadPuller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OnReadPuller").finish_non_exhaustive()
    }
}

impl OnReadPuller {
    pub(super) fn new(puller: ChannelPuller) -> Arc<Self> {
        Arc::new(Self {
            puller,
            permits: Arc::new(Semaphore::new(ON_READ_PULL_CONCURRENCY)),
            last_pulls: Mutex::default(),
        })
    }

    /// Updates the stored data of those channels for which the backend was not asked within `age_max`. If it does not
    /// answer in time, the stored data stays valid.
    pub async fn refresh(self: &Arc<Self>, channels: impl Iterator<Item = ChannelKey>, age_max: Duration) {
        let refreshes = join_all(channels.filter(is_pullable).map(|channel| self.refresh_one(channel, age_max)));
        if timeout(PULL_TIMEOUT, refreshes).await.is_err() {
            tracing::debug!("the datasource is slow: using the stored members");
        }
    }

    async fn refresh_one(self: &Arc<Self>, channel: ChannelKey, age_max: Duration) {
        let mut pulled_at = self.last_pull(&channel).lock_owned().await;
        if pulled_at.is_some_and(|at| at.elapsed() < age_max) {
            return;
        }
        // The semaphore is never closed.
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let this = Arc::clone(self);
        // A request that fails or times out counts too, so that a backend that is down does not delay every read.
        *pulled_at = Some(Instant::now());
        // In its own task, because a reader who disconnects must not cancel the request.
        let task = tokio::spawn(async move {
            let _guards = (permit, pulled_at);
            if let Err(failure) = this.puller.refresh(ChannelTarget::new_unvalidated(&channel.id, channel.kind.0)).await
            {
                log_failure(&failure, &channel.id, channel.kind.0);
            }
        });
        drop(task.await);
    }

    fn last_pull(&self, channel: &ChannelKey) -> LastPull {
        let mut last_pulls = self.last_pulls.lock();
        if last_pulls.len() >= ON_READ_CHANNELS_MAX {
            last_pulls.clear();
        }
        Arc::clone(last_pulls.entry(channel.clone()).or_default())
    }
}

fn is_pullable(channel: &ChannelKey) -> bool {
    !matches!(channel.kind, ChannelType::PERSON | ChannelType::AGENT | ChannelType::TEMP)
}
