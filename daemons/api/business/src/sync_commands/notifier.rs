//! Limits the rate of commands to each channel. The first change is announced at once. All further changes within
//! [`NOTICE_INTERVAL`] share one notice at its end.
//!
//! Only the serving node sends these notices, so the limit holds for the whole cluster.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_types::ChannelKey;

use crate::limits::{NOTICE_FLUSH_TIMEOUT, NOTICE_INTERVAL};

/// Collects the changes of channels for [`Notifier::run`]. `C` has the changes that one notice announces.
#[derive(Debug, Default)]
pub(crate) struct Notifier<C>(Arc<Shared<C>>);

#[derive(Debug, Default)]
struct Shared<C> {
    state: Mutex<State<C>>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State<C> {
    /// Channels with recent changes. `None`: all of them were announced.
    active: HashMap<ChannelKey, Option<C>>,
    /// Those of them that the task has not seen yet.
    added: Vec<ChannelKey>,
}

impl<C> Clone for Notifier<C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<C: Default> Notifier<C> {
    /// Whether a change of this channel would leave at most `channels_max` channels active.
    pub(crate) fn has_space_for(&self, channel: &ChannelKey, channels_max: usize) -> bool {
        let active = &self.0.state.lock().active;
        active.len() < channels_max || active.contains_key(channel)
    }

    /// Schedules a notice for a channel, and lets `add` extend its changes. The caller limits their size.
    pub(crate) fn schedule(&self, channel: &ChannelKey, add: impl FnOnce(&mut C)) {
        let mut state = self.0.state.lock();
        if !state.active.contains_key(channel) {
            state.added.push(channel.clone());
            self.0.wake.notify_one();
        }
        add(state.active.entry(channel.clone()).or_default().get_or_insert_default());
    }

    /// Sends notices until `stop`, and then the pending ones. Those of one channel are sent one after the other.
    pub(crate) async fn run<F: Future<Output = ()>>(
        &self,
        send: impl Fn(ChannelKey, C) -> F,
        stop: &CancellationToken,
    ) {
        let notify_channel = async |channel: ChannelKey| {
            while let Some(changes) = self.take_pending(&channel) {
                // Boxed, so that a channel needs little memory during its pause.
                Box::pin(send(channel.clone(), changes)).await;
                stop.run_until_cancelled(sleep(NOTICE_INTERVAL)).await;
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
        if timeout(NOTICE_FLUSH_TIMEOUT, channels.count()).await.is_err() {
            tracing::info!("the last notices to channels were not sent");
        }
    }

    /// Changes that need a notice. If there are none, the channel stops being active.
    fn take_pending(&self, channel: &ChannelKey) -> Option<C> {
        let active = &mut self.0.state.lock().active;
        let changes = active.get_mut(channel)?.take();
        if changes.is_none() {
            active.remove(channel);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::direct_node::fixtures::group;

    #[tokio::test(start_paused = true)]
    async fn burst_gives_two_notices_and_stop_flushes_the_pending_one() {
        let notifier = Notifier::<u32>::default();
        let stop = CancellationToken::new();
        let started = Instant::now();
        let notices = Mutex::new(Vec::new());
        let send = |channel: ChannelKey, count: u32| {
            notices.lock().push(format!("{} {} {count}", channel.id, started.elapsed().as_millis()));
            std::future::ready(())
        };
        let change = async |id, pause_ms| {
            notifier.schedule(&group(id), |count| *count += 1);
            sleep(Duration::from_millis(pause_ms)).await;
        };
        let changes = async {
            for _ in 0..1_000 {
                change("busy", 1).await;
            }
            assert!(notifier.has_space_for(&group("busy"), 1));
            assert!(!notifier.has_space_for(&group("quiet"), 1));
            change("quiet", 9_000).await;
            assert!(notifier.0.state.lock().active.is_empty());
            change("busy", 10).await;
            change("busy", 10).await;
            stop.cancel();
        };
        tokio::join!(notifier.run(send, &stop), changes);
        assert_eq!(*notices.lock(), ["busy 0 1", "quiet 1000 1", "busy 1500 999", "busy 10000 1", "busy 10020 1"]);
    }
}
