//! Feed of one group: reads its journal, sends batches to the consumer in commit order, and moves the cursor.
//!
//! A message that fails even in a batch of its own blocks only its own channel ([`alone`]).

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::RateLimited;

use crate::consumer::{Failure, Message, Trouble};
use crate::following::{Parts, Place};
use crate::letters::{self, Range};
use crate::limits::{
    BACKLOG_AGE, COUNT_TIME, ENTRIES_MAX, HELD_BYTES_MAX, PASS_OVER_PART, READ_RETRY_PAUSE, READ_WAIT, RELIEVE_EVERY, SETTLED_WAIT,
};
use crate::queue::{Batch, Queue};
use crate::seek;
use crate::suspect::Requests;
use crate::trial::{Next, Trial};
use alone::{Held, Retry};
use refresh::Epoch;

mod alone;
mod refresh;

static FAILURES: RateLimited = RateLimited::every(Duration::from_secs(5));

/// Old messages that were skipped since the consumer last took a message. They share one dead letter.
struct Passed {
    first: Message,
    after: u64,
    messages: u64,
}

/// Feed of one group for a consumer.
pub(crate) struct Feed {
    parts: Arc<Parts>,
    group: u32,
    stop: CancellationToken,
    /// The journal has been read up to this index.
    after: u64,
    /// The feed ends after this index.
    upto: Option<u64>,
    queue: Queue,
    trial: Trial,
    /// Nothing is sent to the consumer before this time.
    resume_at: Option<Instant>,
    /// Time of the first failure since the consumer last took a message.
    failing_since: Option<Instant>,
    /// Blocked channels. The oldest message of each failed in a batch of its own.
    held: Vec<Held>,
    /// Retries of blocked channels that are in flight.
    retries: JoinSet<Option<Retry>>,
    /// Number of rounds in which other messages were sent to test whether the consumer works, since it last took a message.
    rounds: usize,
    passed: Option<Passed>,
    /// Time at which messages were last skipped because a disk was short of space.
    relieved_at: Option<Instant>,
    place: Place,
    epoch: Epoch,
    /// The last batch has left messages of other lanes behind, which have waited long enough.
    is_overdue: bool,
}

impl Feed {
    /// Creates a feed that begins after the index `after`. It runs until `stop`, or until it reaches the index `upto`.
    pub(crate) fn new(parts: Arc<Parts>, group: u32, after: u64, upto: Option<u64>, stop: CancellationToken) -> Self {
        let trial = Trial::new(parts.terms.pace.messages);
        Self {
            parts,
            group,
            stop,
            after,
            upto,
            queue: Queue::default(),
            trial,
            resume_at: None,
            failing_since: None,
            held: Vec::new(),
            retries: JoinSet::new(),
            rounds: 0,
            passed: None,
            relieved_at: None,
            place: Place { after, ..Place::default() },
            epoch: Epoch::default(),
            is_overdue: false,
        }
    }

    pub(crate) async fn run(mut self) {
        self.tell();
        while !self.stop.is_cancelled() && !self.is_done() {
            while let Some(retry) = self.retries.try_join_next() {
                self.retried(retry).await;
            }
            let is_ready = std::mem::take(&mut self.is_overdue) || self.queue.free() >= self.trial.size() || self.due().is_some();
            if self.resume_at.is_some() || !is_ready {
                self.fill().await;
            }
            self.hand_over().await;
            self.skip_deleted();
            self.tell();
        }
        while let Some(retry) = self.retries.join_next().await {
            self.retried(retry).await;
        }
        self.pending(-count(self.queue.messages()));
    }

    fn is_done(&self) -> bool {
        self.queue.messages() == 0 && self.upto.is_some_and(|upto| self.after >= upto)
    }

    /// Reads the journal until a batch is full, the batch interval has passed, a blocked message is due for a retry, or the process stops.
    /// During a backoff it reads until the backoff ends, to have other messages with which to test the consumer.
    async fn fill(&mut self) {
        let (mut paused, mut batch_at) = (None, None);
        while !self.stop.is_cancelled() && !self.is_done() {
            // A retry that ends meanwhile may start a backoff.
            paused = self.resume_at.take().or(paused);
            if self.queue.free() > 0 {
                batch_at.get_or_insert_with(|| Instant::now() + self.parts.terms.pace.interval);
            }
            let hand_over_at = paused.or_else(|| self.retry_times().map(|(_, at)| at).chain(batch_at).min());
            let wait = hand_over_at.map_or(READ_WAIT, |at: Instant| at.saturating_duration_since(Instant::now()));
            let full = self.queue.free() >= self.parts.terms.pace.messages;
            if wait.is_zero() || full && paused.is_none() {
                return;
            }
            if full || self.queue.held_bytes() > HELD_BYTES_MAX || self.upto.is_some_and(|upto| self.after >= upto) {
                self.unless_interrupted(sleep(wait)).await;
            } else {
                self.read(wait).await;
            }
            self.tell();
        }
    }

    async fn read(&mut self, wait: Duration) {
        // With an upper bound, all wanted entries exist already, so there is no need to wait for new ones.
        let long_poll = if self.upto.is_some() { wait.min(SETTLED_WAIT) } else { wait };
        let request = pb::JournalRequest {
            group: self.group,
            after: self.after,
            limit: ENTRIES_MAX,
            wait_ms: u64::try_from(long_poll.as_millis()).unwrap_or(0).max(1),
            changes: self.parts.consumer.wants_changes(),
            ..pb::JournalRequest::default()
        };
        let epoch = self.epoch.now(self.parts.journal());
        let parts = Arc::clone(&self.parts);
        // Cancel-safe: an abandoned read has no effect.
        let Some(reply) = self.unless_interrupted(parts.journal().read(request)).await else { return };
        match reply {
            Ok(reply) => {
                self.take(&reply, epoch);
                self.after = self.after.max(reply.upto);
            }
            Err(err) => {
                tracing::debug!(consumer = &*self.parts.name, group = self.group, %err, "journal was not read");
                self.pause(READ_RETRY_PAUSE.min(wait)).await;
            }
        }
    }

    fn take(&mut self, reply: &pb::JournalReply, epoch: u64) {
        let before = self.queue.messages();
        for entry in reply.entries.iter().filter(|entry| self.upto.is_none_or(|upto| entry.index <= upto)) {
            let wanted = entry.channel.is_none() || self.parts.consumer.wants(entry);
            let messages = if wanted { self.parts.consumer.messages(entry) } else { Some(Vec::new()) };
            if messages.is_none() {
                tracing::error!(group = self.group, index = entry.index, "journal entry cannot be read and is passed over");
                self.parts.terms.meters.unreadable.inc();
            }
            let held = entry.channel.as_ref().is_some_and(|channel| self.held.iter().any(|held| *held.channel == *channel));
            self.queue.push(entry.index, messages.unwrap_or_default(), held, epoch);
        }
        self.pending(count(self.queue.messages() - before));
        let upto = self.queue.skip_empty();
        self.moved(upto);
    }

    /// While a disk is short of space, skips the oldest tenth of the waiting messages once a minute.
    async fn relieve(&mut self) {
        let journal = self.parts.journal();
        if !journal.disk_is_short() || self.relieved_at.is_some_and(|at| at.elapsed() < RELIEVE_EVERY) {
            return;
        }
        let oldest_ms = self.queue.front().map_or(i64::MAX, |(_, front)| front.timestamp_s.saturating_mul(1_000));
        let age = Duration::from_millis(u64::try_from(journal.now_ms().saturating_sub(oldest_ms)).unwrap_or(0));
        if age >= BACKLOG_AGE {
            self.relieved_at = Some(Instant::now());
            let reason = "a disk was nearly full, so the oldest waiting messages were skipped".to_owned();
            self.pass_over(&Failure { trouble: Trouble::Away, reason, retry_after: None }, age / 10 * 9).await;
        }
    }

    /// Makes one attempt to send the next batch.
    async fn hand_over(&mut self) {
        self.relieve().await;
        if let Some(at) = self.due() {
            return self.try_again(at).await;
        }
        if !self.refresh_batch().await {
            return;
        }
        let Some(batch) = self.queue.batch(self.trial.size(), self.parts.terms.pace.bytes) else { return };
        let last_s = batch.messages.last().map_or(0, |message| message.timestamp_s);
        let began = Instant::now();
        let (outcome, Batch { places, has_other_lanes, .. }) = (self.parts.offer(&batch, &self.stop).await, batch);
        match outcome {
            None => {}
            Some(Ok(())) => {
                self.trial.done(places.len(), began.elapsed());
                self.is_overdue = has_other_lanes;
                let upto = self.queue.taken(&places);
                self.took(places.len(), last_s, upto);
            }
            Some(Err((failure, requests))) => self.failed(places.len(), &failure, requests).await,
        }
    }

    /// Records that the consumer has taken messages.
    fn took(&mut self, messages: usize, last_s: i64, upto: Option<u64>) {
        (self.failing_since, self.passed, self.rounds) = (None, None, 0);
        self.trial.answers();
        self.place.taken += u64::try_from(messages).unwrap_or(0);
        self.place.last_s = last_s;
        self.pending(-count(messages));
        self.moved(upto);
    }

    async fn failed(&mut self, messages: usize, failure: &Failure, requests: Requests) {
        let next = self.trial.failed(messages, failure);
        self.report(messages, failure);
        if self.stop.is_cancelled() || self.is_too_old(failure).await {
            return;
        }
        match next {
            Next::Again(pause) => self.resume_at = (!pause.is_zero()).then(|| Instant::now() + pause),
            Next::Alone => self.failed_alone(failure, requests).await,
        }
    }

    fn report(&mut self, messages: usize, failure: &Failure) {
        self.epoch.advance();
        if let Some(suppressed) = FAILURES.pass() {
            let (consumer, reason) = (&*self.parts.name, &failure.reason);
            tracing::warn!(consumer, group = self.group, messages, reason, suppressed, "messages were not taken");
        }
    }

    /// Skips messages that are too old, if the consumer has taken nothing for a while. True: some were skipped, and the feed continues after a pause.
    async fn is_too_old(&mut self, failure: &Failure) -> bool {
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let keep_for = self.parts.terms.patience.keep_for;
        let passed = failing_for >= keep_for / PASS_OVER_PART && self.pass_over(failure, keep_for).await;
        if passed {
            self.resume_at = Some(Instant::now() + self.trial.longer(failure));
        }
        passed
    }

    /// Skips messages that are older than `keep_for`. False: there are none, or skipping failed.
    async fn pass_over(&mut self, failure: &Failure, keep_for: Duration) -> bool {
        let (journal, patience) = (self.parts.journal(), &self.parts.terms.patience);
        let now_ms = journal.now_ms();
        let too_old_ms = now_ms.saturating_sub(i64::try_from(keep_for.as_millis()).unwrap_or(i64::MAX));
        let Some((index, front)) = self.queue.front().filter(|(_, front)| front.timestamp_s.saturating_mul(1_000) < too_old_ms) else {
            return false;
        };
        let before = index.saturating_sub(1);
        let passed = async {
            let newest = self.parts.applied(self.group).await?;
            let upto = seek::older_than(journal, self.group, before, newest, too_old_ms).await?;
            let until = Instant::now() + COUNT_TIME;
            let mut span = seek::count(journal, &*self.parts.consumer, self.group, before, upto, until).await?;
            let (first, after) = self.passed.as_ref().map_or((front, before), |passed| (&passed.first, passed.after));
            span.messages += self.passed.as_ref().map_or(0, |passed| passed.messages);
            let range = Range { group: self.group, after, upto, span };
            if upto > before {
                journal.put_dead(letters::passed(patience, first, failure, range, now_ms)).await?;
            }
            Ok::<_, wk_rpc::CallError>((Passed { first: first.clone(), after, messages: span.messages }, upto))
        };
        match passed.await {
            Ok((passed, upto)) if upto > before => {
                let consumer = &*self.parts.name;
                let messages = passed.messages;
                let reason = &failure.reason;
                tracing::warn!(consumer, group = self.group, messages, reason, "old messages are passed over");
                self.parts.consumer.gave_up(messages - self.passed.as_ref().map_or(0, |before| before.messages));
                self.pending(-count(self.queue.messages()));
                self.queue = Queue::default();
                self.after = upto;
                self.passed = Some(passed);
                self.held.clear();
                self.retries = JoinSet::new();
                self.trial.gone(usize::MAX);
                self.moved(Some(upto));
                true
            }
            Ok(_) => false,
            Err(err) => {
                tracing::warn!(consumer = &*self.parts.name, %err, "old messages were not passed over");
                false
            }
        }
    }

    /// Runs `future`. `None`: it was dropped, because the process stops, or because a retry has ended and was handled.
    async fn unless_interrupted<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let retry = tokio::select! {
            () = self.stop.cancelled() => return None,
            output = future => return Some(output),
            Some(retry) = self.retries.join_next() => retry,
        };
        self.retried(retry).await;
        None
    }

    async fn pause(&self, time: Duration) {
        // Cancel-safe: both futures only wait.
        tokio::select! {
            () = self.stop.cancelled() => {}
            () = sleep(time) => {}
        }
    }

    fn moved(&self, upto: Option<u64>) {
        if let Some(index) = upto {
            self.parts.followers.cursors.moved(&self.parts.name, self.group, index);
        }
    }

    /// Publishes the position of this group.
    fn tell(&mut self) {
        self.place.after = self.after;
        self.place.waiting = u64::try_from(self.queue.messages()).unwrap_or(0);
        self.place.oldest_s = self.queue.front().map_or(0, |(_, message)| message.timestamp_s);
        self.parts.tell(self.group, self.place);
    }

    fn pending(&self, change: i64) {
        self.parts.terms.meters.pending.add(change);
    }
}

fn count(messages: usize) -> i64 {
    i64::try_from(messages).unwrap_or(i64::MAX)
}
