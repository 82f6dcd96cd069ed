//! Queue that sends one type of notice (`msg.offline` or `user.onlinestatus`) to one endpoint. Notices that have to
//! wait are stored in the cluster's *spool*.
//!
//! A [`DeliveryUnit`] is one message or event. It *fails alone* if a request with only this unit fails. Other units are
//! then sent as *probes*, to find out whether the unit or the endpoint is at fault.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use wk_business::fault_injection::InjectedBug;
use wk_business::metrics::ApiMetrics;
use wk_journal::Failure;
use wk_journal::batch_sizer::BatchSizer;
use wk_journal::poison_detector::RequestSeqs;
use wk_journal::spool::RowPosition;
use wk_link::Kind;
use wk_link::item::{Body as _, OnlineNotice};
use wk_telemetry::LogRateLimiter;

use super::batch::Batch;
use super::requests::{DeliveryUnit, EncodeResult, NextStep, Notice, NoticeLocation, RequestRules};
use super::store::NoticeStore;
use super::{SPILL_DELAY, UnsettledNotice, refresh};
use crate::limits::{SPOOL_READ_AHEAD_MAX, WEBHOOK_BODY_BYTES_MAX, WEBHOOK_ISOLATED_NOTICES_MAX};
use crate::webhook::endpoint::Endpoint;
use crate::webhook::sender::WebhookRequest;

mod refresh_step;
mod spooling;

/// Time for requests in flight to finish when the process stops. After this time, their notices are written to the
/// spool.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// While the endpoint accepts nothing, the queue pauses after this many probes.
const PROBES_PER_BACKOFF: usize = 3;
/// After this many failed probes, [`PROBE_PAGE_NOTICES`] more notices may be read into memory.
const PROBES_PER_PAGE: usize = 3 * PROBES_PER_BACKOFF;
const PROBE_PAGE_NOTICES: usize = 64;
/// Interval at which the spool is checked for rows that are too old or too many, and for rows that other processes
/// left.
const SPOOL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

static FAILURE_LOG_LIMIT: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Result of a request.
struct RequestResult {
    batch_id: u64,
    /// Sequence number of this request.
    request_seq: u64,
    /// Sequence number of the newest request that was already accepted when this one began.
    accepted_seq: u64,
    outcome: Result<(), Failure>,
    elapsed: Duration,
}

/// A unit that was refused while others were accepted. It becomes a dead letter.
struct AbandonedUnit {
    notices: DeliveryUnit,
    attempts: u32,
    reason: String,
}

/// INVARIANT: from oldest to newest, the notices are in: `batches`, `queue`, the unread rows of the spool, `deferred`.
pub(super) struct NoticeQueue {
    event: &'static str,
    rules: RequestRules,
    refusals_max: u32,
    incoming: mpsc::Receiver<UnsettledNotice>,
    store: Arc<dyn NoticeStore>,
    endpoint: Arc<Endpoint>,
    metrics: ApiMetrics,
    skip_rx: watch::Receiver<u64>,
    /// Requests in flight.
    in_flight: JoinSet<RequestResult>,
    /// Comparisons with the stored messages that are in flight.
    refreshes: JoinSet<refresh_step::RefreshResult>,
    /// See [`refresh::RefreshContext::unread_window`].
    pub(super) unread_window: Duration,
    batches: BTreeMap<u64, Batch>,
    last_batch_id: u64,
    /// Sequence numbers of the last request and of the newest accepted one.
    request_seqs: RequestSeqs,
    /// A unit failed alone, and nothing was accepted since.
    is_failing: bool,
    /// Time of the last accepted request.
    last_accepted_at: Option<Instant>,
    /// The current probe: the id of its batch, and how many notices with the same key were ahead of it in the queue.
    probe: Option<(u64, usize)>,
    /// Earliest time of the next probe.
    next_probe_at: Instant,
    /// Probes since the last accepted request, and the backoff between them.
    probe_count: usize,
    probe_backoff: BatchSizer,
    queue: VecDeque<Notice>,
    /// Notices that arrived while older ones are in the spool.
    deferred: VecDeque<Notice>,
    /// True if a request could start, but `queue` has nothing to send.
    is_idle: bool,
    /// Units to store as dead letters.
    abandoned: Vec<AbandonedUnit>,
    /// The spool may have rows that are not in `queue`.
    has_spool_backlog: bool,
    /// Last row that was read. `None`: the next read begins with the oldest row, because other processes may have
    /// written some.
    read_cursor: Option<RowPosition>,
    /// Number of unfinished notices for each row that was read. At 0 the row can be removed.
    row_refcounts: HashMap<RowPosition, usize>,
    /// Rows to remove.
    rows_to_delete: Vec<RowPosition>,
    /// Arrival time of the oldest notice that a worker still keeps. The value may be too early; `spill` corrects it.
    oldest_unsettled_at: Option<Instant>,
    /// After a failure, the spool is not used until this time.
    store_retry_at: Instant,
    /// While the disk is full, notices are not written until this time. Rows are still read and removed.
    spill_retry_at: Instant,
    dead_letter_retry_at: Instant,
    next_check_at: Instant,
    /// Rows from before this time have expired, as of the last read of the spool. Unit: ms since 1970.
    expiry_cutoff_ms: u64,
    /// A known bug that tests can turn on, to check that they detect it.
    pub(super) injected_bug: Option<InjectedBug>,
}

impl NoticeQueue {
    pub(super) fn new(
        (event, rules, refusals_max): (&'static str, RequestRules, u32),
        incoming: mpsc::Receiver<UnsettledNotice>,
        store: Arc<dyn NoticeStore>,
        endpoint: Arc<Endpoint>,
        metrics: ApiMetrics,
    ) -> Self {
        let now = Instant::now();
        Self {
            event,
            rules,
            refusals_max,
            incoming,
            store,
            skip_rx: endpoint.subscribe_skips(),
            endpoint,
            metrics,
            in_flight: JoinSet::new(),
            refreshes: JoinSet::new(),
            unread_window: refresh::UNREAD_WINDOW,
            batches: BTreeMap::new(),
            last_batch_id: 0,
            request_seqs: RequestSeqs::default(),
            is_failing: false,
            last_accepted_at: None,
            probe: None,
            next_probe_at: now,
            probe_count: 0,
            probe_backoff: BatchSizer::new(1),
            queue: VecDeque::new(),
            deferred: VecDeque::new(),
            is_idle: true,
            abandoned: Vec::new(),
            has_spool_backlog: true,
            read_cursor: None,
            row_refcounts: HashMap::new(),
            rows_to_delete: Vec::new(),
            oldest_unsettled_at: None,
            store_retry_at: now,
            spill_retry_at: now,
            dead_letter_retry_at: now,
            next_check_at: now + SPOOL_CHECK_INTERVAL,
            expiry_cutoff_ms: 0,
            injected_bug: None,
        }
    }

    /// Sends notices until `stop`. At the end each notice is in the spool, or is still kept by its worker.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let next_send_at = self.start_requests();
            if (self.is_idle || self.is_probing())
                && self.has_spool_backlog
                && self.can_read_spool()
                && Instant::now() >= self.store_retry_at
            {
                self.refill().await;
                continue;
            }
            let deadline = self.next_wakeup(next_send_at);
            // Cancel-safe: a whole notice is taken or nothing, and requests run in their own tasks.
            tokio::select! {
                unsettled = self.incoming.recv() => match unsettled {
                    Some(unsettled) => self.enqueue(unsettled),
                    None => break,
                },
                Some(result) = self.in_flight.join_next() => self.on_response(result),
                Some(Ok(refresh_result)) = self.refreshes.join_next() => self.apply_refresh(refresh_result),
                Ok(()) = self.skip_rx.changed() => self.skip_all(),
                () = sleep_until(deadline) => {}
                () = stop.cancelled() => {}
            }
            while let Ok(unsettled) = self.incoming.try_recv() {
                self.enqueue(unsettled);
            }
            self.maintain_spool(SPILL_DELAY).await;
        }
        self.shutdown().await;
    }

    async fn shutdown(mut self) {
        let deadline = Instant::now() + STOP_GRACE;
        while let Ok(Some(result)) = timeout_at(deadline, self.in_flight.join_next()).await {
            self.on_response(result);
        }
        self.store_retry_at = Instant::now();
        (self.spill_retry_at, self.dead_letter_retry_at) = (self.store_retry_at, self.store_retry_at);
        self.maintain_spool(Duration::ZERO).await;
    }

    fn enqueue(&mut self, mut unsettled: UnsettledNotice) {
        if self.injected_bug == Some(InjectedBug::AckNoticeEarly) {
            std::mem::replace(&mut unsettled.settle, Box::new(|| {}))();
        }
        let spooled_until_ms = if unsettled.kind == Kind::Online {
            OnlineNotice::decode(&unsettled.body).map_or(0, |online_notice| online_notice.last_spooled_ms)
        } else {
            0
        };
        if spooled_until_ms > 0 {
            // The worker itself has written its earlier notices to the spool.
            let should_keep = |notice: &Notice| {
                !matches!(&notice.location,
                NoticeLocation::Worker(other) if other.worker_name == unsettled.worker_name)
            };
            self.queue.retain(should_keep);
            self.deferred.retain(should_keep);
            self.store.advance_past(spooled_until_ms);
            (self.has_spool_backlog, self.read_cursor) = (true, None);
        }
        if !self.rules.is_wanted(&unsettled.body) {
            return (unsettled.settle)();
        }
        self.oldest_unsettled_at.get_or_insert(unsettled.received_at);
        let notice = Notice::new(unsettled.kind, unsettled.body.clone(), NoticeLocation::Worker(unsettled), self.rules);
        if self.has_spool_backlog { self.deferred.push_back(notice) } else { self.queue.push_back(notice) }
    }

    /// Whether another batch can be sent. Units that failed alone have a separate limit.
    fn can_start_batch(&self) -> bool {
        let isolated_count = self.isolated_batch_count();
        self.batches.len() - isolated_count < self.rules.concurrency() && isolated_count < WEBHOOK_ISOLATED_NOTICES_MAX
    }

    /// Whether rows of the spool may be read. If nothing was accepted for a minute, only a few are read, because
    /// notices in memory cannot be written back when the disk is full. But the endpoint may be refusing only the
    /// notices in memory, and would accept later ones. So the limit grows after every [`PROBES_PER_PAGE`] failed
    /// probes.
    fn can_read_spool(&self) -> bool {
        let is_down = self.is_probing() && self.last_accepted_at.is_none_or(|at| at.elapsed() > SPOOL_CHECK_INTERVAL);
        let limit =
            if is_down { self.probe_count / PROBES_PER_PAGE * PROBE_PAGE_NOTICES } else { SPOOL_READ_AHEAD_MAX };
        self.queue.is_empty() || self.queue.len() < limit.min(SPOOL_READ_AHEAD_MAX)
    }

    fn isolated_batch_count(&self) -> usize {
        self.batches.values().filter(|batch| batch.is_isolated()).count()
    }

    /// Whether the endpoint may be refusing everything.
    fn is_probing(&self) -> bool {
        self.is_failing && self.isolated_batch_count() > 0
    }

    /// Starts as many requests as allowed. Returns when the next one can start.
    fn start_requests(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let due = self
            .batches
            .iter()
            .filter(|(_, batch)| batch.resume_at().is_some_and(|at| at <= now))
            .map(|(batch_id, _)| *batch_id);
        for batch_id in due.collect::<Vec<_>>() {
            self.send_batch(batch_id);
        }
        let mut wake_at = None;
        self.is_idle = false;
        while self.can_start_batch() {
            match self.next_step(now) {
                NextStep::Send(units) => {
                    self.batches.insert(self.last_batch_id, Batch::new(units, self.rules));
                    self.send_batch(self.last_batch_id);
                }
                NextStep::Wait(deadline) => {
                    wake_at = Some(deadline);
                    break;
                }
                NextStep::Empty => {
                    self.is_idle = true;
                    break;
                }
            }
        }
        self.batches.values().filter_map(Batch::resume_at).chain(wake_at).min()
    }

    /// Returns the units of the next batch.
    fn next_step(&mut self, now: Instant) -> NextStep {
        let busy_keys: HashSet<u64> =
            self.batches.values().flat_map(Batch::notices).map(|notice| notice.ordering_key).collect();
        self.last_batch_id += 1;
        if !self.is_probing() {
            return self.rules.take_next(&mut self.queue, now, busy_keys);
        }
        if self.probe.is_some_and(|(batch_id, _)| self.batches.contains_key(&batch_id)) {
            // The response to the probe wakes this task.
            return NextStep::Wait(now + SPOOL_CHECK_INTERVAL);
        }
        if now < self.next_probe_at {
            return NextStep::Wait(self.next_probe_at);
        }
        let include_blocked = self.batches.values().any(|batch| batch.should_probe(now));
        let Some((unit, same_key_ahead)) =
            RequestRules::take_probe(&mut self.queue, &busy_keys, include_blocked, self.probe_count)
        else {
            return NextStep::Empty;
        };
        self.probe = Some((self.last_batch_id, same_key_ahead));
        NextStep::Send(vec![unit])
    }

    /// Starts the next request of a batch.
    fn send_batch(&mut self, batch_id: u64) {
        let Some(mut batch) = self.batches.remove(&batch_id) else { return };
        while !batch.is_empty() {
            if self.start_refresh(batch_id, &mut batch) {
                self.batches.insert(batch_id, batch);
                return;
            }
            let (encoded, chunk_count) =
                self.rules.encode(&batch.next_request(), batch.chunk_count, WEBHOOK_BODY_BYTES_MAX);
            batch.chunk_count = chunk_count;
            let bodies = match encoded {
                EncodeResult::Bodies(bodies) => bodies,
                EncodeResult::TooLarge => {
                    batch.shrink_request();
                    continue;
                }
                EncodeResult::Empty => {
                    self.complete_units(batch.take_unsent());
                    continue;
                }
            };
            batch.mark_in_flight();
            let isolated = batch.is_isolated();
            self.batches.insert(batch_id, batch);
            self.request_seqs.last_started += 1;
            let RequestSeqs { last_started: request_seq, last_accepted: accepted_seq } = self.request_seqs;
            let event = self.event;
            let endpoint = Arc::clone(&self.endpoint);
            let started = Instant::now();
            self.in_flight.spawn(async move {
                let mut outcome = Ok(());
                for body in bodies {
                    outcome = endpoint
                        .send(&WebhookRequest { event, body, for_agent: false, replay_id: None, isolated })
                        .await;
                    if outcome.is_err() {
                        break;
                    }
                }
                RequestResult { batch_id, request_seq, accepted_seq, outcome, elapsed: started.elapsed() }
            });
            return;
        }
    }

    fn on_response(&mut self, result: Result<RequestResult, JoinError>) {
        let Ok(RequestResult { batch_id, request_seq, accepted_seq, outcome, elapsed }) = result else {
            return;
        };
        let now = Instant::now();
        if outcome.is_ok() {
            self.on_accepted(request_seq, now);
        }
        // A batch that was skipped is already gone.
        let Some(mut batch) = self.batches.remove(&batch_id) else { return };
        match outcome {
            Ok(()) => {
                let accepted = batch.on_accepted(elapsed, now);
                self.metrics.webhook_notices.inc_by(notice_count(&accepted));
                self.complete_units(accepted);
            }
            Err(failure) => {
                if let Some(suppressed) = FAILURE_LOG_LIMIT.check() {
                    let endpoint = self.endpoint.name();
                    let event = self.event;
                    let reason = &failure.reason;
                    tracing::warn!(endpoint, event, reason, suppressed, "webhook failed");
                }
                let failed_alone = batch.on_failed(&failure, now);
                let expired = batch.remove_expired(self.expiry_cutoff_ms, now);
                self.metrics.webhook_notices_dropped.inc_by(notice_count(&expired));
                if failed_alone && expired.is_empty() {
                    return self.on_isolated_failure(
                        batch_id,
                        batch,
                        &failure,
                        RequestSeqs { last_accepted: accepted_seq, ..self.request_seqs },
                    );
                }
                self.complete_units(expired);
            }
        }
        if !batch.is_empty() {
            self.batches.insert(batch_id, batch);
        }
    }

    /// Handles an accepted request. After an outage, batches that failed during it are sent at once.
    fn on_accepted(&mut self, request_seq: u64, now: Instant) {
        self.request_seqs.last_accepted = self.request_seqs.last_accepted.max(request_seq);
        if self.probe_count >= PROBES_PER_BACKOFF {
            self.batches.values_mut().for_each(|batch| batch.cancel_backoff(now));
        }
        self.probe_count = 0;
        self.is_failing = false;
        self.last_accepted_at = Some(now);
        self.probe_backoff.reset_backoff();
    }

    /// Handles a unit that failed when it was sent alone. It stays in its batch and blocks later notices with its key.
    /// If another unit had already failed alone and nothing was accepted since, this one goes back to the queue.
    fn on_isolated_failure(&mut self, batch_id: u64, mut batch: Batch, failure: &Failure, request_seqs: RequestSeqs) {
        let now = Instant::now();
        let same_key_ahead = self
            .probe
            .take_if(|(probe_batch_id, _)| *probe_batch_id == batch_id)
            .map_or(0, |(_, same_key_ahead)| same_key_ahead);
        let was_probing = self.is_probing();
        self.is_failing = true;
        if !batch.is_isolated() && was_probing {
            self.requeue(batch.into_units().collect(), same_key_ahead);
            self.probe_count += 1;
            if self.probe_count.is_multiple_of(PROBES_PER_BACKOFF) {
                self.next_probe_at = now + self.probe_backoff.next_backoff(failure);
            }
            return;
        }
        self.requeue(batch.split_off_rest(), 0);
        match batch.on_isolated_failure(failure, request_seqs, self.refusals_max, now) {
            None => {
                if batch.should_probe(now) {
                    self.next_probe_at = now;
                }
                self.batches.insert(batch_id, batch);
            }
            Some((unit, attempts)) => {
                self.endpoint.clear_refusal();
                self.abandoned.push(AbandonedUnit { notices: unit, attempts, reason: failure.reason.clone() });
            }
        }
    }

    /// Puts units back to the front of the queue, behind `same_key_ahead` notices with the same key.
    fn requeue(&mut self, units: Vec<DeliveryUnit>, same_key_ahead: usize) {
        for notice in units.into_iter().flatten().rev() {
            let same_key = self
                .queue
                .iter()
                .enumerate()
                .filter(|(_, other)| other.ordering_key == notice.ordering_key)
                .map(|(index, _)| index + 1);
            let index = if same_key_ahead == 0 { 0 } else { same_key.take(same_key_ahead).last().unwrap_or(0) };
            self.queue.insert(index, notice);
        }
    }

    /// Finishes units that the endpoint has received, or should not receive any more.
    fn complete_units(&mut self, units: Vec<DeliveryUnit>) {
        for notice in units.into_iter().flatten() {
            match notice.location {
                NoticeLocation::Worker(unsettled) => (unsettled.settle)(),
                NoticeLocation::Spool(position) => {
                    if let Some(refcount) = self.row_refcounts.get_mut(&position) {
                        *refcount = refcount.saturating_sub(1);
                        if *refcount == 0 {
                            self.rows_to_delete.push(position);
                        }
                    }
                }
            }
        }
    }

    /// Drops all waiting notices, at the request of an operator. The spool is already empty.
    fn skip_all(&mut self) {
        self.probe = None;
        let waiting = std::mem::take(&mut self.batches).into_values().flat_map(Batch::into_units);
        let queued = self.queue.drain(..).chain(self.deferred.drain(..)).map(|notice| vec![notice]);
        let all: Vec<DeliveryUnit> = waiting.chain(queued).collect();
        self.complete_units(all);
    }

    fn next_wakeup(&self, wake_at: Option<Instant>) -> Instant {
        let spill_at = self
            .oldest_unsettled_at
            .map(|received_at| (received_at + SPILL_DELAY).max(self.store_retry_at).max(self.spill_retry_at));
        let now = Instant::now();
        let retry_at = [self.store_retry_at, self.dead_letter_retry_at].into_iter().filter(|at| *at > now).min();
        [wake_at, spill_at, retry_at]
            .into_iter()
            .flatten()
            .fold(self.next_check_at.max(self.store_retry_at), Instant::min)
    }

    /// Does the work on the spool and the dead letters that is due.
    async fn maintain_spool(&mut self, spill_delay: Duration) {
        let now = Instant::now();
        if now < self.store_retry_at {
            return;
        }
        if now >= self.dead_letter_retry_at {
            self.store_dead_letters().await;
        }
        if now >= self.spill_retry_at
            && self.oldest_unsettled_at.is_some_and(|received_at| received_at + spill_delay <= now)
        {
            self.spill(spill_delay).await;
        }
        self.delete_finished_rows().await;
        if now >= self.next_check_at {
            self.next_check_at = now + SPOOL_CHECK_INTERVAL;
            (self.has_spool_backlog, self.read_cursor) = (true, None);
            self.evict().await;
        }
    }
}

fn notice_count(units: &[DeliveryUnit]) -> u64 {
    u64::try_from(units.iter().map(Vec::len).sum::<usize>()).unwrap_or(0)
}
