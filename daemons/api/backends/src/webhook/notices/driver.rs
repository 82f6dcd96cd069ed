//! Carries out the actions of a [`NoticeQueue`], and reports their results. Each request and each call to the store has
//! its own task, so none waits for another.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use wk_business::metrics::ApiMetrics;
use wk_journal::Failure;
use wk_journal::spool::{RowPage, RowPosition, WriteError};
use wk_link::Kind;
use wk_link::item::{Body as _, OnlineNotice};
use wk_os::clock::{unix_ms_u64, unix_s};
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_telemetry::LogRateLimiter;

use super::UnsettledNotice;
use super::queue::{Action, NoticeQueue, Now, Phase, QueueConfig, Refresh, RequestId};
use super::store::{NoticeStore, PresentConns};
use crate::webhook::endpoint::Endpoint;
use crate::webhook::sender::WebhookRequest;

/// Time for requests in flight to finish when the process stops.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Notices that are taken from the links in one round.
const NOTICES_PER_ROUND_MAX: usize = 256;

static FAILURE_LOG_LIMIT: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));
static DROP_LOG_LIMIT: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Result of an action.
enum Completion {
    /// With the duration of an accepted request.
    Response(RequestId, Result<Duration, Failure>),
    Refreshed(Refresh, Result<Vec<pb::CurrentMessage>, CallError>),
    Conns(PresentConns),
    Read(Result<RowPage, CallError>),
    Written(Result<(), WriteError>),
    Deleted(Vec<RowPosition>, Result<(), CallError>),
    DeadLettersStored(Result<(), CallError>),
}

pub(super) struct Driver {
    event: &'static str,
    queue: NoticeQueue,
    store: Arc<dyn NoticeStore>,
    endpoint: Arc<Endpoint>,
    metrics: ApiMetrics,
    requests: JoinSet<Completion>,
    reads: JoinSet<Completion>,
    writes: JoinSet<Completion>,
}

impl Driver {
    pub(super) fn new(
        event: &'static str,
        config: QueueConfig,
        store: Arc<dyn NoticeStore>,
        endpoint: Arc<Endpoint>,
        metrics: ApiMetrics,
    ) -> Self {
        Self {
            event,
            queue: NoticeQueue::new(config, Instant::now()),
            store,
            endpoint,
            metrics,
            requests: JoinSet::new(),
            reads: JoinSet::new(),
            writes: JoinSet::new(),
        }
    }

    /// Sends notices until `stop`. At the end each notice is in the spool, or is still kept by its worker.
    pub(super) async fn run(mut self, mut incoming: mpsc::Receiver<UnsettledNotice>, stop: CancellationToken) {
        let mut skips = self.endpoint.subscribe_skips();
        let mut arrived = Vec::new();
        while !stop.is_cancelled() {
            let wake_at = self.poll();
            // Cancel-safe: notices and results are taken whole or not at all.
            tokio::select! {
                count = incoming.recv_many(&mut arrived, NOTICES_PER_ROUND_MAX), if self.queue.accepts_notices() => {
                    if count == 0 {
                        break;
                    }
                    arrived.drain(..).for_each(|notice| self.on_notice(notice));
                }
                () = self.handle_completions(wake_at) => {}
                Ok(()) = skips.changed() => self.queue.skip_all(),
                () = stop.cancelled() => {}
            }
        }
        self.shut_down().await;
    }

    async fn shut_down(mut self) {
        let deadline = Instant::now() + STOP_GRACE;
        self.queue.set_phase(Phase::Draining, Instant::now());
        while !self.requests.is_empty() && Instant::now() < deadline {
            let wake_at = self.poll().map_or(deadline, |at| at.min(deadline));
            self.handle_completions(Some(wake_at)).await;
        }
        self.queue.set_phase(Phase::Flushing, Instant::now());
        self.poll();
        while !self.writes.is_empty() {
            self.handle_completions(None).await;
            self.poll();
        }
    }

    fn now(&self) -> Now {
        Now {
            instant: Instant::now(),
            unix_ms: unix_ms_u64(),
            last_change_ms: self.store.last_change_ms(),
            is_disk_low: self.store.is_disk_low(),
        }
    }

    /// Starts the work that is due. Returns the latest time for the next call.
    fn poll(&mut self) -> Option<Instant> {
        let (actions, wake_at) = self.queue.poll(self.now(), || self.store.next_position());
        actions.into_iter().for_each(|action| self.execute(action));
        self.endpoint.update_lag(self.event, |meter, now| meter.set(self.queue.bottleneck(now), now));
        wake_at
    }

    fn on_notice(&mut self, notice: UnsettledNotice) {
        if notice.kind == Kind::Online
            && let Ok(OnlineNotice { last_spooled_ms: spooled_ms @ 1.., .. }) = OnlineNotice::decode(&notice.body)
        {
            self.store.advance_past(spooled_ms);
            self.queue.on_spooled_by_worker(&notice.worker_name);
        }
        self.queue.on_notice(notice, Instant::now());
    }

    fn execute(&mut self, action: Action) {
        let store = Arc::clone(&self.store);
        match action {
            Action::Send { id, bodies, isolated } => {
                let request = send(Arc::clone(&self.endpoint), self.event, bodies, isolated);
                self.requests.spawn(async move { Completion::Response(id, request.await) });
            }
            Action::Refresh(refresh, queries) => {
                self.reads.spawn(async move { Completion::Refreshed(refresh, store.current_messages(&queries).await) });
            }
            Action::ReadConns(uids) => {
                self.reads.spawn(async move { Completion::Conns(store.online_conns(uids).await) });
            }
            Action::ReadRows { after, limit } => {
                self.reads.spawn(async move { Completion::Read(store.read_oldest(after, limit).await) });
            }
            Action::WriteRows(rows) => {
                self.writes.spawn(async move { Completion::Written(store.put(rows).await) });
            }
            Action::DeleteRows(positions) => {
                self.writes.spawn(async move {
                    let result = store.remove(&positions).await;
                    Completion::Deleted(positions, result)
                });
            }
            Action::StoreDeadLetters(dead_letters) => {
                let call = store_dead_letters(store, self.endpoint.name().to_owned(), self.event, dead_letters);
                self.writes.spawn(async move { Completion::DeadLettersStored(call.await) });
            }
            Action::Settle(notice) => (notice.settle)(),
            Action::ClearRefusal => self.endpoint.clear_refusal(),
            Action::CountAccepted(count) => self.metrics.webhook_notices.inc_by(count as u64),
            Action::CountDropped(lost) => {
                self.metrics.webhook_notices_dropped.inc_by(lost as u64);
                self.metrics.webhook_last_loss.set(unix_s().cast_signed());
                if let Some(suppressed) = DROP_LOG_LIMIT.check() {
                    tracing::warn!(
                        endpoint = self.endpoint.name(),
                        event = self.event,
                        lost,
                        disk_is_short = store.is_disk_low(),
                        suppressed,
                        "the oldest waiting events were dropped"
                    );
                }
            }
        }
    }

    /// Waits for a result or for `wake_at`. Then also handles all other responses that have arrived.
    ///
    /// # Cancel safety
    /// Safe.
    async fn handle_completions(&mut self, wake_at: Option<Instant>) {
        // No task ends with an error: none is aborted, and a panic ends the process.
        let mut next = tokio::select! {
            Some(result) = self.requests.join_next() => result.ok(),
            Some(result) = self.reads.join_next() => result.ok(),
            Some(result) = self.writes.join_next() => result.ok(),
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => None,
            else => std::future::pending().await,
        };
        while let Some(completion) = next {
            self.on_completion(completion);
            next = self.requests.try_join_next().and_then(Result::ok);
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        let now = self.now();
        let event = self.event;
        let log = |err: &CallError| {
            if let Some(suppressed) = FAILURE_LOG_LIMIT.check() {
                tracing::warn!(event, %err, suppressed, "webhook spool failed");
            }
        };
        match completion {
            Completion::Response(id, result) => self.queue.on_response(id, result, now.instant),
            Completion::Refreshed(refresh, result) => {
                let result = result.inspect_err(|err| tracing::debug!(%err, "notices could not be refreshed"));
                self.queue.on_refreshed(refresh, result.as_deref().ok(), now);
            }
            Completion::Conns(present) => self.queue.on_conns(&present, now.instant),
            Completion::Read(result) => {
                let page = result.inspect_err(log).ok();
                if let Some(newest) = page.as_ref().and_then(|page| page.rows.last()) {
                    self.store.advance_past(newest.position.0);
                }
                self.queue.on_read(page, now);
            }
            Completion::Written(Ok(())) => self.queue.on_written(Ok(()), now.instant),
            Completion::Written(Err(WriteError { err, positions })) => {
                log(&err);
                self.queue.on_written(Err(&positions), now.instant);
            }
            Completion::Deleted(rows, result) => {
                self.queue.on_deleted(rows, result.inspect_err(log).is_ok(), now.instant)
            }
            Completion::DeadLettersStored(result) => {
                self.queue.on_dead_letters_stored(result.inspect_err(log).is_ok(), now.instant);
            }
        }
    }
}

/// Sends the bodies one after the other. Returns the time that they took.
async fn send(
    endpoint: Arc<Endpoint>,
    event: &'static str,
    bodies: Vec<Bytes>,
    isolated: bool,
) -> Result<Duration, Failure> {
    let started = Instant::now();
    for body in bodies {
        let request = WebhookRequest { event, body, for_agent: false, replay_id: None, isolated };
        endpoint.send(&request).await.inspect_err(|Failure { reason, .. }| {
            if let Some(suppressed) = FAILURE_LOG_LIMIT.check() {
                tracing::warn!(endpoint = endpoint.name(), event, reason, suppressed, "webhook failed");
            }
        })?;
    }
    endpoint.update_lag(event, |meter, now| meter.on_response(now - started, now));
    Ok(started.elapsed())
}

async fn store_dead_letters(
    store: Arc<dyn NoticeStore>,
    endpoint: String,
    event: &'static str,
    mut dead_letters: Vec<pb::DeadLetter>,
) -> Result<(), CallError> {
    for dead_letter in &mut dead_letters {
        event.clone_into(&mut dead_letter.event);
        dead_letter.key.get_or_insert_default().endpoint.clone_from(&endpoint);
    }
    store.put_dead_letters(dead_letters.clone()).await?;
    for pb::DeadLetter { attempts, reason, .. } in dead_letters {
        tracing::warn!(
            endpoint,
            event,
            attempts,
            reason,
            "an event became a dead letter, because the backend accepts the others"
        );
    }
    Ok(())
}
