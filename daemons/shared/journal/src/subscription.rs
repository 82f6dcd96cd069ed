//! A running consumer with its feeds. A *feed* is the task that sends the messages of one group to the consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_rpc::CallError;
use wk_telemetry::{IntCounter, IntGauge};

use crate::consumer::{Consumer, Failure};
use crate::cursors::group_cursor;
use crate::feed::Feed;
use crate::journal::{Journal, no_quorum, require_all_groups};
use crate::limits::{COUNT_TIMEOUT, READ_RETRY_DELAY, STOP_GRACE};
use crate::poison_detector::RequestSeqs;
use crate::queue::Batch;
use crate::registry::{ConsumerRegistry, Registration};
use crate::seek;

/// Tasks of the feeds, and the token that stops them.
#[derive(Debug, Clone, Default)]
pub struct TaskScope {
    /// Tracks the tasks, which are joined at the end.
    pub tasks: TaskTracker,
    /// Stops the tasks.
    pub stop: CancellationToken,
}

/// Settings of a consumer.
#[derive(Debug, Clone)]
pub struct ConsumerConfig {
    /// Batch sizes and intervals.
    pub batch_limits: BatchLimits,
    /// Rules for messages that the consumer does not accept.
    pub dead_letter_policy: DeadLetterPolicy,
    /// Metrics of the feeds.
    pub metrics: FeedMetrics,
}

/// Batch sizes and intervals of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchLimits {
    /// Maximum number of messages in a batch, at least 1.
    pub messages_max: usize,
    /// Maximum size of their bodies. A single message may be larger. Unit: bytes.
    pub bytes_max: usize,
    /// Maximum time for which an incomplete batch waits for more messages.
    pub linger: Duration,
}

/// Rules for giving up on messages that the consumer does not accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterPolicy {
    /// A single message becomes a dead letter after this many refusals, if the consumer accepts other messages in
    /// between. 0: never.
    pub refusals_max: u32,
    /// While the consumer accepts nothing, messages older than this are skipped.
    pub retention: Duration,
    /// Endpoint under which dead letters are stored.
    pub endpoint: String,
    /// Name of the event in dead letters.
    pub event: String,
}

/// Metrics of the feeds of a consumer.
#[derive(Debug, Clone)]
pub struct FeedMetrics {
    /// Number of messages that were read and not accepted yet.
    pub pending: IntGauge,
    /// Number of entries that could not be read.
    pub unreadable: IntCounter,
}

/// Messages that wait for a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lag {
    /// Number of messages. A very long backlog is counted only in part.
    pub messages: u64,
    /// Time at which the oldest one was stored; 0: there is none. Unit: s since 1970.
    pub oldest_timestamp_s: i64,
}

/// Progress of one group.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GroupProgress {
    /// The journal has been read up to this index.
    pub(crate) read_index: u64,
    /// Number of messages that were read and not accepted yet, and the time of the oldest one.
    pub(crate) waiting: u64,
    pub(crate) oldest_timestamp_s: i64,
    /// Number of messages that were accepted, and the time of the last one.
    pub(crate) accepted: u64,
    pub(crate) last_timestamp_s: i64,
}

/// Result of a request. A failure includes request numbers that show whether other requests have succeeded.
pub(crate) type SendResult = Result<(), (Failure, RequestSeqs)>;

/// State that all feeds of a consumer share.
pub(crate) struct SubscriptionState {
    pub(crate) consumers: ConsumerRegistry,
    pub(crate) name: Arc<str>,
    pub(crate) consumer: Arc<dyn Consumer>,
    pub(crate) config: ConsumerConfig,
    progress: Vec<Mutex<GroupProgress>>,
    /// Number of the newest request. Requests are numbered across all batch keys.
    last_request_seq: AtomicU64,
    /// For each batch key, the number of the newest successful request.
    last_accepted_seq: [AtomicU64; 256],
}

impl SubscriptionState {
    pub(crate) fn journal(&self) -> &dyn Journal {
        &*self.consumers.journal
    }

    /// Returns the newest index of a group.
    pub(crate) async fn applied_index(&self, group: u32) -> Result<u64, CallError> {
        self.load_position(group).await.map(|(_, applied)| applied)
    }

    /// Returns the saved cursor in a group, and its newest index.
    async fn load_position(&self, group: u32) -> Result<(Option<u64>, u64), CallError> {
        let loaded = self.journal().load_cursors(&self.name).await?;
        if loaded.stopped_groups.contains(&group) {
            return Err(no_quorum());
        }
        let cursor = loaded.cursors.iter().find(|cursor| cursor.group == group).map(|cursor| cursor.index);
        Ok((cursor, index_of(&loaded.applied, group)))
    }

    /// Waits until a group has a quorum again. Returns the start and the end index of its feed.
    async fn wait_for_position(&self, group: u32, has_end: bool) -> (u64, Option<u64>) {
        let registered_ms = self.journal().now_ms();
        loop {
            match self.resolve_position(group, has_end, registered_ms).await {
                Ok(position) => return position,
                Err(err) => tracing::debug!(consumer = &*self.name, group, %err, "feed has not started yet"),
            }
            sleep(READ_RETRY_DELAY).await;
        }
    }

    async fn resolve_position(
        &self,
        group: u32,
        has_end: bool,
        registered_ms: i64,
    ) -> Result<(u64, Option<u64>), CallError> {
        let (cursor, applied) = self.load_position(group).await?;
        let start = match cursor {
            Some(index) => index,
            None if has_end => applied,
            // The group may have stored messages just before this attempt.
            None => seek::last_older_than(self.journal(), group, 0, applied, registered_ms).await?,
        };
        self.consumers.cursors.advance(&self.name, group, start);
        Ok((start, has_end.then_some(applied)))
    }

    /// Sends a batch to the consumer. `None`: the process stopped first.
    pub(crate) async fn send_unless_stopped(&self, batch: &Batch<'_>, stop: &CancellationToken) -> Option<SendResult> {
        // Cancel-safe: the next run of the process sends an abandoned batch again.
        tokio::select! {
            result = self.send(batch) => Some(result),
            () = async { stop.cancelled().await; sleep(STOP_GRACE).await } => None,
        }
    }

    async fn send(&self, batch: &Batch<'_>) -> SendResult {
        let batch_key_seq = &self.last_accepted_seq[usize::from(batch.key())];
        let seq = self.last_request_seq.fetch_add(1, Ordering::Relaxed) + 1;
        let last_accepted = batch_key_seq.load(Ordering::Relaxed);
        match self.consumer.consume(batch).await {
            Ok(()) => {
                batch_key_seq.fetch_max(seq, Ordering::Relaxed);
                Ok(())
            }
            Err(failure) => Err((
                failure,
                RequestSeqs { last_started: self.last_request_seq.load(Ordering::Relaxed), last_accepted },
            )),
        }
    }

    pub(crate) fn set_progress(&self, group: u32, progress: GroupProgress) {
        if let Some(slot) = usize::try_from(group).ok().and_then(|group| self.progress.get(group)) {
            *slot.lock() = progress;
        }
    }

    fn progress(&self) -> impl Iterator<Item = (u32, GroupProgress)> {
        (0..).zip(self.progress.iter().map(|progress| *progress.lock()))
    }
}

/// A consumer whose feeds are running.
pub struct Subscription {
    shared: Arc<SubscriptionState>,
    scope: TaskScope,
    running: tokio::sync::Mutex<RunningFeeds>,
}

/// Feeds that were started together.
struct RunningFeeds {
    feeds: TaskTracker,
    stop: CancellationToken,
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("name", &self.shared.name).finish_non_exhaustive()
    }
}

impl Subscription {
    /// Runs a feed for each group until `scope.stop`. Messages that are not accepted by then stay in the journal for
    /// the next run of the process.
    pub(crate) fn start(
        registration: Registration,
        consumer: Arc<dyn Consumer>,
        config: ConsumerConfig,
        scope: &TaskScope,
    ) -> Self {
        let Registration { consumers, name, start_indexes, end_indexes, stopped_groups } = registration;
        let progress = start_indexes.iter().map(|_| Mutex::default()).collect();
        let last_accepted_seq = std::array::from_fn(|_| AtomicU64::new(0));
        let shared = Arc::new(SubscriptionState {
            consumers,
            name,
            consumer,
            config,
            progress,
            last_request_seq: AtomicU64::new(0),
            last_accepted_seq,
        });
        let running = spawn_feeds(&shared, &start_indexes, end_indexes.as_deref(), &stopped_groups, scope);
        Self { shared, scope: scope.clone(), running: running.into() }
    }

    /// Returns the time of the oldest message that was read and not accepted yet; 0: there is none. Unit: s since 1970.
    pub fn oldest_timestamp_s(&self) -> i64 {
        self.shared
            .progress()
            .map(|(_, progress)| progress.oldest_timestamp_s)
            .filter(|oldest| *oldest > 0)
            .min()
            .unwrap_or(0)
    }

    /// Returns the number of messages accepted since the start, and the time of the last one; 0: none. Unit: s
    /// since 1970.
    pub fn accepted_stats(&self) -> (u64, i64) {
        let groups = self.shared.progress().map(|(_, progress)| (progress.accepted, progress.last_timestamp_s));
        groups.fold((0, 0), |(total, latest_s), (count, timestamp_s)| (total + count, latest_s.max(timestamp_s)))
    }

    /// True when all feeds have ended.
    pub fn is_done(&self) -> bool {
        self.running.try_lock().is_ok_and(|running| running.feeds.is_empty())
    }

    /// Counts the waiting messages, including those that were not read yet.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn lag(&self) -> Result<Lag, CallError> {
        let journal = self.shared.journal();
        let deadline = Instant::now() + COUNT_TIMEOUT;
        let applied = journal.load_cursors(&self.shared.name).await?.applied;
        let mut lag = Lag::default();
        for ((group, progress), applied) in self.shared.progress().zip(applied) {
            let unread =
                seek::count_messages(journal, &*self.shared.consumer, group, progress.read_index, applied, deadline)
                    .await?;
            lag.messages += progress.waiting + unread.messages;
            let oldest =
                if progress.oldest_timestamp_s > 0 { progress.oldest_timestamp_s } else { unread.first_timestamp_s };
            if oldest > 0 && (lag.oldest_timestamp_s == 0 || oldest < lag.oldest_timestamp_s) {
                lag.oldest_timestamp_s = oldest;
            }
        }
        Ok(lag)
    }

    /// Skips all waiting messages and continues with new ones. Returns what was skipped.
    ///
    /// # Errors
    /// [`CallError`]. Then nothing was skipped.
    pub async fn skip_backlog(&self) -> Result<Lag, CallError> {
        let mut running = self.running.lock().await;
        let lag = self.lag().await?;
        let name = &self.shared.name;
        let applied = require_all_groups(self.shared.journal().load_cursors(name).await?)?.applied;
        // Saved cursors never decrease, so a late save by the old feeds has no effect.
        self.shared
            .journal()
            .save_cursors((0..).zip(&applied).map(|(group, index)| group_cursor(name, group, *index)).collect())
            .await?;
        running.stop.cancel();
        running.feeds.wait().await;
        self.shared.consumers.cursors.discard(name);
        *running = spawn_feeds(&self.shared, &applied, None, &[], &self.scope);
        Ok(lag)
    }

    /// Ends the feeds and removes their cursors, so that the journal keeps nothing for this consumer.
    ///
    /// # Errors
    /// The cursors could not be removed. The feeds have ended in any case.
    pub async fn unsubscribe(&self) -> Result<(), CallError> {
        let running = self.running.lock().await;
        running.stop.cancel();
        running.feeds.wait().await;
        self.shared.consumers.remove(&self.shared.name).await.map(drop)
    }
}

fn index_of(indexes: &[u64], group: u32) -> u64 {
    usize::try_from(group).ok().and_then(|group| indexes.get(group).copied()).unwrap_or(0)
}

/// Starts a feed for each group, from its start index up to its end index, if it has one.
fn spawn_feeds(
    shared: &Arc<SubscriptionState>,
    starts: &[u64],
    ends: Option<&[u64]>,
    stopped_groups: &[u32],
    scope: &TaskScope,
) -> RunningFeeds {
    let feeds = TaskTracker::new();
    let stop = scope.stop.child_token();
    for (group, start_index) in (0_u32..).zip(starts) {
        let shared = Arc::clone(shared);
        let stop = stop.clone();
        let end_index = ends.map(|ends| index_of(ends, group));
        let start_index = *start_index;
        if !stopped_groups.contains(&group) {
            feeds.spawn(Feed::new(shared, group, start_index, end_index, stop).run());
            continue;
        }
        feeds.spawn(async move {
            let position = stop.run_until_cancelled(shared.wait_for_position(group, end_index.is_some())).await;
            if let Some((start_index, end_index)) = position {
                Feed::new(shared, group, start_index, end_index, stop).run().await;
            }
        });
    }
    feeds.close();
    let has_end = ends.is_some();
    let shared = Arc::clone(shared);
    let tracker = feeds.clone();
    let stop_token = stop.clone();
    scope.tasks.spawn(async move {
        tracker.wait().await;
        shared.consumers.cursors.save(shared.journal()).await;
        if has_end && !stop_token.is_cancelled() {
            tracing::info!(consumer = &*shared.name, "the replay is complete");
            if let Err(err) = shared.consumers.remove(&shared.name).await {
                tracing::warn!(consumer = &*shared.name, %err,
                    "cursors of a finished replay were not removed: retrying at the next start");
            }
        }
    });
    RunningFeeds { feeds, stop }
}
