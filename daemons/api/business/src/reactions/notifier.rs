//! Tells channels that their reactions have changed. The first change is announced at once. All further changes within
//! [`REACTION_NOTICE_INTERVAL`] share one notice at its end.
//!
//! Only the serving node changes reactions, so this limit holds for the whole cluster. A crash loses the waiting
//! notices, and devices then get these changes with their next request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_telemetry::LogRateLimiter;
use wk_types::ChannelKey;

use crate::limits::{REACTION_NOTICE_CHANNELS_MAX, REACTION_NOTICE_FLUSH_TIMEOUT, REACTION_NOTICE_INTERVAL};
use crate::node::Node;
use crate::sync_commands::SyncCommand;

static DROP_WARNINGS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Collects the changed channels for [`ReactionNotifier::run`]. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ReactionNotifier(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Channels with recent changes.
    active: HashMap<ChannelKey, Notice>,
    /// Those of them that the task has not seen yet.
    added: Vec<ChannelKey>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Notice {
    Pending,
    Sent,
}

impl ReactionNotifier {
    /// Schedules a notice for a channel. Call it when the change can be read.
    pub(super) fn schedule(&self, channel: &ChannelKey) {
        let mut state = self.0.state.lock();
        if let Some(notice) = state.active.get_mut(channel) {
            *notice = Notice::Pending;
        } else if state.active.len() < REACTION_NOTICE_CHANNELS_MAX {
            state.active.insert(channel.clone(), Notice::Pending);
            state.added.push(channel.clone());
            self.0.wake.notify_one();
        } else if let Some(suppressed) = DROP_WARNINGS.check() {
            tracing::warn!(
                channel = &*channel.id,
                suppressed,
                "too many channels have new reactions: a notice is dropped"
            );
        }
    }

    /// Sends notices until `stop`, and then the pending ones.
    pub async fn run(self, node: Arc<dyn Node>, stop: CancellationToken) {
        self.run_with(
            |channel| {
                let node = &*node;
                async move { SyncCommand::Reactions.send(node, &channel, "").await }
            },
            &stop,
        )
        .await;
    }

    async fn run_with<F: Future<Output = ()>>(&self, send: impl Fn(ChannelKey) -> F, stop: &CancellationToken) {
        let notify_channel = async |channel: ChannelKey| {
            while self.take_pending(&channel) {
                send(channel.clone()).await;
                stop.run_until_cancelled(sleep(REACTION_NOTICE_INTERVAL)).await;
            }
        };
        let mut channels = FuturesUnordered::new();
        loop {
            let is_stopping = stop.is_cancelled();
            channels.extend(std::mem::take(&mut self.0.state.lock().added).into_iter().map(&notify_channel));
            if is_stopping {
                break;
            }
            // Cancel-safe: a notification is kept, and the futures of the channels stay in the set.
            tokio::select! {
                () = self.0.wake.notified() => {}
                Some(()) = channels.next() => {}
                () = stop.cancelled() => {}
            }
        }
        if timeout(REACTION_NOTICE_FLUSH_TIMEOUT, channels.count()).await.is_err() {
            tracing::info!("the last notices of reactions were not sent");
        }
    }

    /// Whether a channel needs a notice. If not, it stops being active.
    fn take_pending(&self, channel: &ChannelKey) -> bool {
        let active = &mut self.0.state.lock().active;
        let is_pending = active.insert(channel.clone(), Notice::Sent) == Some(Notice::Pending);
        if !is_pending {
            active.remove(channel);
        }
        is_pending
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::direct_node::fixtures::group;

    #[tokio::test(start_paused = true)]
    async fn burst_gives_two_notices_and_stop_flushes_the_pending_one() {
        let notifier = ReactionNotifier::default();
        let stop = CancellationToken::new();
        let started = Instant::now();
        let notices = Mutex::new(Vec::new());
        let send = |channel: ChannelKey| {
            notices.lock().push(format!("{} {}", channel.id, started.elapsed().as_millis()));
            std::future::ready(())
        };
        let react = async |id, pause_ms| {
            notifier.schedule(&group(id));
            sleep(Duration::from_millis(pause_ms)).await;
        };
        let changes = async {
            for _ in 0..1_000 {
                react("busy", 1).await;
            }
            react("quiet", 9_000).await;
            assert!(notifier.0.state.lock().active.is_empty());
            react("busy", 10).await;
            react("busy", 10).await;
            stop.cancel();
        };
        tokio::join!(notifier.run_with(send, &stop), changes);
        assert_eq!(*notices.lock(), ["busy 0", "quiet 1000", "busy 1500", "busy 10000", "busy 10020"]);
    }
}
