//! Feed of one group: reads its journal, sends batches to the consumer in commit order, and moves the cursor.
//!
//! A message that fails even in a batch of its own blocks only its own channel ([`blocked_channels`]).

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use wk_os::clock::{millis, millis_i64};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, LogRateLimiter};

use crate::batch_sizer::{BatchSizer, NextStep};
use crate::consumer::{Failure, FailureKind, Message};
use crate::dead_letter_builder::{self, EntryRange};
use crate::limits::{
    BACKLOG_AGE_MIN, BLOCKED_BYTES_MAX, BUSY_READ_PAUSE, COUNT_TIMEOUT, LONG_POLL_TIMEOUT, LOW_DISK_SKIP_INTERVAL,
    READ_ENTRIES_MAX, READ_PAUSE_MAX, READ_RETRY_DELAY, REPLAY_POLL_TIMEOUT, SHORT_READ_BYTES_MAX, SKIP_GRACE_DIVISOR,
};
use crate::poison_detector::RequestSeqs;
use crate::queue::{Batch, Queue};
use crate::seek;
use crate::subscription::{GroupProgress, SubscriptionState};
use blocked_channels::{BlockedChannel, RetryResult};
use refresh::ChangeEpoch;

mod blocked_channels;
mod refresh;

static FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Old messages that were skipped since the consumer last accepted a message. They share one dead letter.
struct SkippedRange {
    first: Message,
    after: u64,
    messages: u64,
}

/// Feed of one group for a consumer.
pub(crate) struct Feed {
    shared: Arc<SubscriptionState>,
    group: u32,
    stop: CancellationToken,
    /// The journal has been read up to this index.
    read_index: u64,
    /// The feed ends after this index.
    end_index: Option<u64>,
    queue: Queue,
    sizer: BatchSizer,
    /// Nothing is sent to the consumer before this time.
    resume_at: Option<Instant>,
    /// Time of the first failure since the consumer last accepted a message.
    failing_since: Option<Instant>,
    /// Blocked channels. The oldest message of each failed in a batch of its own.
    blocked_channels: Vec<BlockedChannel>,
    /// Retries of blocked channels that are in flight.
    retries: JoinSet<Option<RetryResult>>,
    /// Number of rounds in which other messages were sent to test whether the consumer works, since it last accepted a
    /// message.
    probe_rounds: usize,
    skipped: Option<SkippedRange>,
    /// Time at which messages were last skipped because a disk was short of space.
    last_disk_skip_at: Option<Instant>,
    progress: GroupProgress,
    change_epoch: ChangeEpoch,
    /// The last batch has left messages of other batch keys behind, which have waited long enough.
    has_overdue_batch_keys: bool,
    /// Pause after a read that has reached the end of the journal. Without it, each entry would cost a read.
    read_pause: Duration,
}

impl Feed {
    /// Creates a feed that begins after the index `read_index`. It runs until `stop`, or until it reaches the index
    /// `end_index`.
    pub(crate) fn new(
        shared: Arc<SubscriptionState>,
        group: u32,
        read_index: u64,
        end_index: Option<u64>,
        stop: CancellationToken,
    ) -> Self {
        let sizer = BatchSizer::new(shared.config.batch_limits.messages_max);
        Self {
            shared,
            group,
            stop,
            read_index,
            end_index,
            queue: Queue::default(),
            sizer,
            resume_at: None,
            failing_since: None,
            blocked_channels: Vec::new(),
            retries: JoinSet::new(),
            probe_rounds: 0,
            skipped: None,
            last_disk_skip_at: None,
            progress: GroupProgress { read_index, ..GroupProgress::default() },
            change_epoch: ChangeEpoch::default(),
            has_overdue_batch_keys: false,
            read_pause: READ_PAUSE_MAX,
        }
    }

    pub(crate) async fn run(mut self) {
        self.publish_progress();
        while !self.stop.is_cancelled() && !self.is_done() {
            while let Some(retry) = self.retries.try_join_next() {
                self.on_retry_finished(retry).await;
            }
            let is_ready = std::mem::take(&mut self.has_overdue_batch_keys)
                || self.queue.unblocked_count() >= self.sizer.size()
                || self.next_due_retry().is_some();
            if self.resume_at.is_some() || !is_ready {
                self.fill_queue().await;
            }
            self.send_next_batch().await;
            self.skip_deleted();
            self.publish_progress();
        }
        while let Some(retry) = self.retries.join_next().await {
            self.on_retry_finished(retry).await;
        }
        self.adjust_pending(-to_i64(self.queue.message_count()));
    }

    fn is_done(&self) -> bool {
        self.queue.message_count() == 0 && self.end_index.is_some_and(|end_index| self.read_index >= end_index)
    }

    /// Reads the journal until a batch is full, the batch interval has passed, a blocked message is due for a retry, or
    /// the process stops. During a backoff it reads until the backoff ends, to have other messages with which to test
    /// the consumer.
    async fn fill_queue(&mut self) {
        let mut backoff_until = None;
        let mut batch_at = None;
        let mut is_caught_up = false;
        while !self.stop.is_cancelled() && !self.is_done() {
            // A retry that ends meanwhile may start a backoff.
            backoff_until = self.resume_at.take().or(backoff_until);
            if self.queue.unblocked_count() > 0 {
                batch_at.get_or_insert_with(|| Instant::now() + self.shared.config.batch_limits.linger);
            }
            let send_at = backoff_until.or_else(|| self.retry_times().map(|(_, at)| at).chain(batch_at).min());
            let timeout = send_at.map_or(LONG_POLL_TIMEOUT, |at: Instant| at.saturating_duration_since(Instant::now()));
            let is_full = self.queue.unblocked_count() >= self.shared.config.batch_limits.messages_max;
            if timeout.is_zero() || is_full && backoff_until.is_none() {
                self.read_pause = if is_full { BUSY_READ_PAUSE } else { READ_PAUSE_MAX };
                return;
            }
            if is_full
                || self.queue.blocked_bytes() > BLOCKED_BYTES_MAX
                || self.end_index.is_some_and(|end_index| self.read_index >= end_index)
            {
                self.run_unless_interrupted(sleep(timeout)).await;
            } else {
                // A read always follows the pause, so the batch gets the messages that have arrived meanwhile.
                let pause =
                    if is_caught_up && batch_at.is_some() { self.read_pause.min(timeout) } else { Duration::ZERO };
                if pause.is_zero() || self.run_unless_interrupted(sleep(pause)).await.is_some() {
                    is_caught_up = self.read_journal(timeout - pause).await;
                }
            }
            self.publish_progress();
        }
    }

    /// Returns whether the read has reached the end of the journal.
    async fn read_journal(&mut self, timeout: Duration) -> bool {
        // With an upper bound, all wanted entries exist already, so there is no need to wait for new ones.
        let long_poll = if self.end_index.is_some() { timeout.min(REPLAY_POLL_TIMEOUT) } else { timeout };
        let request = pb::JournalRequest {
            group: self.group,
            after: self.read_index,
            limit: READ_ENTRIES_MAX,
            wait_ms: millis(long_poll).max(1),
            changes: self.shared.consumer.wants_changes(),
            ..pb::JournalRequest::default()
        };
        let epoch = self.change_epoch.current(self.shared.journal());
        let shared = Arc::clone(&self.shared);
        // Cancel-safe: an abandoned read has no effect.
        let Some(reply) = self.run_unless_interrupted(shared.journal().read(request)).await else { return false };
        match reply {
            Ok(reply) => {
                self.enqueue(&reply, epoch);
                self.read_index = self.read_index.max(reply.upto);
                let bytes: usize = reply.entries.iter().map(|entry| entry.records.len()).sum();
                reply.entries.len() < READ_ENTRIES_MAX as usize && bytes < SHORT_READ_BYTES_MAX
            }
            Err(err) => {
                tracing::debug!(consumer = &*self.shared.name, group = self.group, %err, "journal was not read");
                self.sleep_unless_stopped(READ_RETRY_DELAY.min(timeout)).await;
                false
            }
        }
    }

    fn enqueue(&mut self, reply: &pb::JournalReply, epoch: u64) {
        let count_before = self.queue.message_count();
        for entry in
            reply.entries.iter().filter(|entry| self.end_index.is_none_or(|end_index| entry.index <= end_index))
        {
            let is_wanted = entry.channel.is_none() || self.shared.consumer.wants(entry);
            let messages = if is_wanted { self.shared.consumer.decode_entry(entry) } else { Some(Vec::new()) };
            if messages.is_none() {
                tracing::error!(group = self.group, index = entry.index, "journal entry cannot be read and is skipped");
                self.shared.config.metrics.unreadable.inc();
                Damaged::Row.increment();
            }
            let is_blocked = entry
                .channel
                .as_ref()
                .is_some_and(|channel| self.blocked_channels.iter().any(|blocked| *blocked.channel == *channel));
            let entry_epoch = refresh::entry_epoch(entry, epoch);
            self.queue.push(entry.index, messages.unwrap_or_default(), is_blocked, entry_epoch);
        }
        self.adjust_pending(to_i64(self.queue.message_count() - count_before));
        let new_cursor = self.queue.skip_placeholders();
        self.advance_cursor(new_cursor);
    }

    /// While a disk is short of space, skips the oldest tenth of the waiting messages once a minute.
    async fn skip_for_disk_space(&mut self) {
        let journal = self.shared.journal();
        if !journal.is_disk_low() || self.last_disk_skip_at.is_some_and(|at| at.elapsed() < LOW_DISK_SKIP_INTERVAL) {
            return;
        }
        let oldest_ms = self.queue.front().map_or(i64::MAX, |(_, front)| front.timestamp_s.saturating_mul(1_000));
        let age = Duration::from_millis(u64::try_from(journal.now_ms().saturating_sub(oldest_ms)).unwrap_or(0));
        if age >= BACKLOG_AGE_MIN {
            self.last_disk_skip_at = Some(Instant::now());
            let reason = "a disk was nearly full, so the oldest waiting messages were skipped".to_owned();
            self.skip_older_than(&Failure { kind: FailureKind::Unavailable, reason, retry_after: None }, age / 10 * 9)
                .await;
        }
    }

    /// Makes one attempt to send the next batch.
    async fn send_next_batch(&mut self) {
        self.skip_for_disk_space().await;
        if let Some(index) = self.next_due_retry() {
            return self.start_retry(index).await;
        }
        if !self.refresh_batch().await {
            return;
        }
        let Some(batch) = self.queue.next_batch(self.sizer.size(), self.shared.config.batch_limits.bytes_max) else {
            return;
        };
        let last_timestamp_s = batch.messages.last().map_or(0, |message| message.timestamp_s);
        let started_at = Instant::now();
        let outcome = self.shared.send_unless_stopped(&batch, &self.stop).await;
        // The block moves the batch, so that its messages are freed before a retry waits.
        let Batch { positions, has_other_batch_keys, .. } = { batch };
        match outcome {
            None => {}
            Some(Ok(())) => {
                self.sizer.record_success(positions.len(), started_at.elapsed());
                self.has_overdue_batch_keys = has_other_batch_keys;
                let new_cursor = self.queue.complete(&positions);
                self.on_accepted(positions.len(), last_timestamp_s, new_cursor);
            }
            Some(Err((failure, request_seqs))) => self.on_failure(positions.len(), &failure, request_seqs).await,
        }
    }

    /// Records that the consumer has accepted messages.
    fn on_accepted(&mut self, message_count: usize, last_timestamp_s: i64, new_cursor: Option<u64>) {
        (self.failing_since, self.skipped, self.probe_rounds) = (None, None, 0);
        self.sizer.reset_backoff();
        self.progress.accepted += u64::try_from(message_count).unwrap_or(0);
        self.progress.last_timestamp_s = last_timestamp_s;
        self.adjust_pending(-to_i64(message_count));
        self.advance_cursor(new_cursor);
    }

    async fn on_failure(&mut self, message_count: usize, failure: &Failure, request_seqs: RequestSeqs) {
        let next_step = self.sizer.record_failure(message_count, failure);
        self.record_failure(message_count, failure);
        if self.stop.is_cancelled() || self.skip_if_expired(failure).await {
            return;
        }
        match next_step {
            NextStep::RetryAfter(delay) if delay.is_zero() => self.resume_at = None,
            NextStep::RetryAfter(delay) => self.resume_at = Some(Instant::now() + delay),
            NextStep::SingleMessageFailed => self.on_single_failure(failure, request_seqs).await,
        }
    }

    fn record_failure(&mut self, messages: usize, failure: &Failure) {
        self.change_epoch.advance();
        if let Some(suppressed) = FAILURE_LOG.check() {
            let consumer = &*self.shared.name;
            let reason = &failure.reason;
            tracing::warn!(consumer, group = self.group, messages, reason, suppressed, "messages were not accepted");
        }
    }

    /// Skips messages that are too old, if the consumer has accepted nothing for a while. True: some were skipped, and
    /// the feed continues after a delay.
    async fn skip_if_expired(&mut self, failure: &Failure) -> bool {
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let retention = self.shared.config.dead_letter_policy.retention;
        let has_skipped =
            failing_for >= retention / SKIP_GRACE_DIVISOR && self.skip_older_than(failure, retention).await;
        if has_skipped {
            self.resume_at = Some(Instant::now() + self.sizer.next_backoff(failure));
        }
        has_skipped
    }

    /// Skips messages that are older than `retention`. False: there are none, or skipping failed.
    async fn skip_older_than(&mut self, failure: &Failure, retention: Duration) -> bool {
        let journal = self.shared.journal();
        let policy = &self.shared.config.dead_letter_policy;
        let now_ms = journal.now_ms();
        let cutoff_ms = now_ms.saturating_sub(millis_i64(retention));
        let Some((index, front)) =
            self.queue.front().filter(|(_, front)| front.timestamp_s.saturating_mul(1_000) < cutoff_ms)
        else {
            return false;
        };
        let previous = index.saturating_sub(1);
        let skip = async {
            let newest = self.shared.applied_index(self.group).await?;
            let upto = seek::last_older_than(journal, self.group, previous, newest, cutoff_ms).await?;
            let deadline = Instant::now() + COUNT_TIMEOUT;
            let mut summary =
                seek::count_messages(journal, &*self.shared.consumer, self.group, previous, upto, deadline).await?;
            let (first, after) =
                self.skipped.as_ref().map_or((front, previous), |skipped| (&skipped.first, skipped.after));
            summary.messages += self.skipped.as_ref().map_or(0, |skipped| skipped.messages);
            let entry_range = EntryRange { group: self.group, after, upto, summary };
            if upto > previous {
                journal
                    .put_dead_letter(dead_letter_builder::for_skipped(policy, first, failure, entry_range, now_ms))
                    .await?;
            }
            Ok::<_, wk_rpc::CallError>((SkippedRange { first: first.clone(), after, messages: summary.messages }, upto))
        };
        match skip.await {
            Ok((skipped, upto)) if upto > previous => {
                let consumer = &*self.shared.name;
                let messages = skipped.messages;
                let reason = &failure.reason;
                tracing::warn!(consumer, group = self.group, messages, reason, "old messages are skipped");
                self.shared
                    .consumer
                    .on_dead_lettered(messages - self.skipped.as_ref().map_or(0, |earlier| earlier.messages));
                self.adjust_pending(-to_i64(self.queue.message_count()));
                self.queue = Queue::default();
                self.read_index = upto;
                self.skipped = Some(skipped);
                self.blocked_channels.clear();
                self.retries = JoinSet::new();
                self.sizer.record_removed(usize::MAX);
                self.advance_cursor(Some(upto));
                true
            }
            Ok(_) => false,
            Err(err) => {
                tracing::warn!(consumer = &*self.shared.name, %err, "old messages were not skipped");
                false
            }
        }
    }

    /// Runs `future`. `None`: it was dropped, because the process stops, or because a retry has ended and was handled.
    async fn run_unless_interrupted<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let retry = tokio::select! {
            () = self.stop.cancelled() => return None,
            output = future => return Some(output),
            Some(retry) = self.retries.join_next() => retry,
        };
        self.on_retry_finished(retry).await;
        None
    }

    async fn sleep_unless_stopped(&self, duration: Duration) {
        // Cancel-safe: both futures only wait.
        tokio::select! {
            () = self.stop.cancelled() => {}
            () = sleep(duration) => {}
        }
    }

    fn advance_cursor(&self, new_cursor: Option<u64>) {
        if let Some(index) = new_cursor {
            self.shared.consumers.cursors.advance(&self.shared.name, self.group, index);
        }
    }

    /// Publishes the progress of this group.
    fn publish_progress(&mut self) {
        self.progress.read_index = self.read_index;
        self.progress.waiting = u64::try_from(self.queue.message_count()).unwrap_or(0);
        self.progress.oldest_timestamp_s = self.queue.front().map_or(0, |(_, message)| message.timestamp_s);
        self.shared.set_progress(self.group, self.progress);
    }

    fn adjust_pending(&self, delta: i64) {
        self.shared.config.metrics.pending.add(delta);
    }
}

fn to_i64(messages: usize) -> i64 {
    i64::try_from(messages).unwrap_or(i64::MAX)
}
