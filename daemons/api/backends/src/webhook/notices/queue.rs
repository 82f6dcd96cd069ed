//! Decides how one type of notice (`msg.offline` or `user.onlinestatus`) is sent to one endpoint. No I/O, no clocks:
//! the driver reports results, calls [`NoticeQueue::poll`], and carries out the [`Action`]s.
//!
//! A [`DeliveryUnit`] is one message or event. It *fails alone* if a request with only this unit fails. Other units are
//! then sent as *probes*, to find out whether the unit or the endpoint is at fault.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wk_business::fault_injection::InjectedBug;
use wk_journal::Failure;
use wk_journal::batch_sizer::BatchSizer;
use wk_journal::poison_detector::RequestSeqs;
use wk_journal::spool::RowPosition;
use wk_proto::cluster::v1 as pb;

use super::UnsettledNotice;
use super::batch::{Batch, Batches};
use super::requests::{DeliveryUnit, EncodeResult, Notice, NoticeLocation, RequestRules};
use super::store::NewRow;
use super::waiting::{NextStep, WaitingNotices};
use crate::limits::{WAITING_BYTES_MAX, WAITING_NOTICES_MAX, WEBHOOK_BODY_BYTES_MAX, WEBHOOK_ISOLATED_NOTICES_MAX};
use crate::webhook::lag::Bottleneck;
use corrections::LastEvents;
use dead_letters::{AbandonedUnit, DeadLetters};
pub(super) use refresh_step::Refresh;
use refresh_step::SharedRefresh;
use spool_reads::SpoolReader;
use spool_rows::SpoolRows;
use spool_writes::SpoolWriter;

mod corrections;
mod dead_letters;
mod refresh_step;
mod spool_reads;
mod spool_rows;
mod spool_writes;

/// While the endpoint accepts nothing, the queue pauses after this many probes.
const PROBES_PER_BACKOFF: usize = 3;
/// After this many failed probes, [`PROBE_PAGE_NOTICES`] more notices may wait in memory.
const PROBES_PER_PAGE: usize = 3 * PROBES_PER_BACKOFF;
const PROBE_PAGE_NOTICES: usize = 64;
/// An endpoint that has accepted nothing for this time counts as down.
const DOWN_AFTER: Duration = Duration::from_secs(60);
/// Delay before a failed call to the store is repeated.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) struct QueueConfig {
    pub(super) rules: RequestRules,
    /// Maximum number of requests in flight, without those of units that have failed alone.
    pub(super) concurrency: usize,
    pub(super) refusals_max: u32,
    /// See [`super::refresh::RefreshContext::unread_window`].
    pub(super) unread_window: Duration,
    /// A known bug that tests can turn on, to check that they detect it.
    pub(super) injected_bug: Option<InjectedBug>,
}

/// The clocks and the state of the cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub(super) instant: Instant,
    pub(super) unix_ms: u64,
    /// Time of the last edit or removal of any message. Unit: ms since 1970.
    pub(super) last_change_ms: i64,
    pub(super) is_disk_low: bool,
}

/// Work for the driver. Requests and calls to the store run concurrently.
pub(super) enum Action {
    Send {
        id: RequestId,
        bodies: Vec<Bytes>,
        isolated: bool,
    },
    Refresh(Refresh, Vec<pb::MessageCopy>),
    /// Asks for the present connections of these users.
    ReadConns(Vec<String>),
    ReadRows {
        after: Option<RowPosition>,
        limit: u32,
    },
    WriteRows(Vec<NewRow>),
    DeleteRows(Vec<RowPosition>),
    /// They lack the names of the endpoint and of the event.
    StoreDeadLetters(Vec<pb::DeadLetter>),
    Settle(UnsettledNotice),
    ClearRefusal,
    CountAccepted(usize),
    CountDropped(usize),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RequestId {
    batch_id: u64,
    /// Number of this request, and of the newest one that was accepted before it began.
    seqs: RequestSeqs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// The process stops. Requests in flight may end, but none starts.
    Draining,
    /// The remaining notices are written to the spool, without retries.
    Flushing,
}

/// Result of the requests since the last accepted one.
enum EndpointState {
    Accepting,
    /// Requests have failed, but no unit has failed alone.
    Unavailable,
    /// A unit has failed alone.
    Suspect(Probes),
}

struct Probes {
    /// Batch of the last probe.
    batch_id: Option<u64>,
    failed_count: usize,
    next_at: Instant,
    backoff: BatchSizer,
}

/// State of one kind of call to the store. Each kind has at most one call in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum CallState {
    #[default]
    Idle,
    InFlight,
    RetryAt(Instant),
}

impl CallState {
    fn after(is_ok: bool, now: Instant) -> Self {
        if is_ok { Self::Idle } else { Self::RetryAt(now + STORE_RETRY_DELAY) }
    }

    /// Ends a delay that has passed. Returns the end of one that has not.
    fn expire(&mut self, now: Instant) -> Option<Instant> {
        match *self {
            Self::RetryAt(at) if at > now => return Some(at),
            Self::RetryAt(_) => *self = Self::Idle,
            Self::Idle | Self::InFlight => {}
        }
        None
    }
}

/// INVARIANT: from oldest to newest, the notices of a key are in: `batches`, `waiting`, the unread rows of the spool,
/// and the deferred notices of `reader`.
pub(super) struct NoticeQueue {
    config: QueueConfig,
    phase: Phase,
    endpoint_state: EndpointState,
    last_accepted_at: Option<Instant>,
    request_seqs: RequestSeqs,
    requests_in_flight: usize,
    failed_requests: u64,
    batches: Batches,
    last_batch_id: u64,
    waiting: WaitingNotices,
    shared_refresh: SharedRefresh,
    rows: SpoolRows,
    reader: SpoolReader,
    writer: SpoolWriter,
    dead_letters: DeadLetters,
    last_events: LastEvents,
    actions: Vec<Action>,
}

impl NoticeQueue {
    pub(super) fn new(config: QueueConfig, now: Instant) -> Self {
        Self {
            config,
            phase: Phase::Running,
            endpoint_state: EndpointState::Accepting,
            last_accepted_at: None,
            request_seqs: RequestSeqs::default(),
            requests_in_flight: 0,
            failed_requests: 0,
            batches: Batches::default(),
            last_batch_id: 0,
            waiting: WaitingNotices::default(),
            shared_refresh: SharedRefresh::default(),
            rows: SpoolRows::default(),
            reader: SpoolReader::new(now),
            writer: SpoolWriter::default(),
            dead_letters: DeadLetters::default(),
            last_events: LastEvents::default(),
            actions: Vec::new(),
        }
    }

    /// Starts the work that is due. Returns it, and the latest time for the next call.
    pub(super) fn poll(&mut self, now: Now, new_row: impl Fn() -> RowPosition) -> (Vec<Action>, Option<Instant>) {
        let mut wake_at = None;
        let mut wake_by = |time: Option<Instant>| wake_at = wake_at.into_iter().chain(time).min();
        if self.phase == Phase::Running {
            wake_by(self.expire_retry_delays(now.instant));
            wake_by(self.start_requests(now));
            self.start_shared_refresh(now);
            wake_by(self.start_read(now.instant));
            wake_by(self.start_comparison(now.instant));
        }
        self.start_dead_letters(now.unix_ms);
        wake_by(self.start_write(now.instant, new_row));
        self.start_delete();
        wake_by(self.settle_sent(now.instant));
        (std::mem::take(&mut self.actions), wake_at)
    }

    pub(super) fn set_phase(&mut self, phase: Phase, now: Instant) {
        self.phase = phase;
        self.expire_retry_delays(now + STORE_RETRY_DELAY);
    }

    pub(super) fn on_notice(&mut self, mut unsettled: UnsettledNotice, now: Instant) {
        if self.config.injected_bug == Some(InjectedBug::AckNoticeEarly) {
            std::mem::replace(&mut unsettled.settle, Box::new(|| {}))();
        }
        if !self.config.rules.is_wanted(&unsettled.body) {
            return self.actions.push(Action::Settle(unsettled));
        }
        self.writer.on_arrival(&unsettled);
        let body = unsettled.body.clone();
        self.enqueue(Notice::new(unsettled.kind, body, NoticeLocation::Worker(unsettled), self.config.rules), now);
    }

    pub(super) fn on_response(&mut self, id: RequestId, outcome: Result<Duration, Failure>, now: Instant) {
        self.requests_in_flight -= 1;
        if outcome.is_ok() {
            self.on_accepted(id, now);
        } else {
            self.failed_requests += 1;
            if matches!(self.endpoint_state, EndpointState::Accepting) {
                self.endpoint_state = EndpointState::Unavailable;
            }
        }
        // A batch that was skipped is already gone.
        let Some(mut batch) = self.batches.remove(id.batch_id) else { return };
        match outcome {
            Ok(elapsed) => {
                let units = batch.on_accepted(elapsed, now);
                for notice in units.iter().flatten() {
                    self.record_accepted(notice);
                }
                let accepted = self.finish_units(units);
                self.actions.push(Action::CountAccepted(accepted));
            }
            Err(failure) => {
                let failed_alone = batch.on_failed(&failure, now);
                let expired = self.finish_units(batch.remove_expired(self.reader.expiry_cutoff_ms, now));
                if expired > 0 {
                    self.actions.push(Action::CountDropped(expired));
                } else if failed_alone {
                    return self.on_isolated_failure(id, batch, &failure, now);
                }
            }
        }
        self.batches.insert(id.batch_id, batch);
    }

    /// Drops all waiting notices, at the request of an operator. The spool is already empty.
    pub(super) fn skip_all(&mut self) {
        let units = self.batches.remove_all().into_values().flat_map(Batch::into_units).collect();
        self.finish_units(units);
        for notice in self.remove_unsent(|_| true) {
            self.finish(notice);
        }
    }

    fn expire_retry_delays(&mut self, now: Instant) -> Option<Instant> {
        let SpoolWriter { write, delete, .. } = &mut self.writer;
        let calls = [write, delete, &mut self.reader.call, &mut self.dead_letters.call];
        calls.into_iter().filter_map(|call| call.expire(now)).min()
    }

    /// Whether another batch can be sent. Units that failed alone have a separate limit.
    fn can_start_batch(&self) -> bool {
        let isolated = self.batches.isolated_count();
        self.batches.by_id().len() - isolated < self.config.concurrency && isolated < WEBHOOK_ISOLATED_NOTICES_MAX
    }

    /// Whether more notices may wait in memory. During an outage only a few may, because their rows cannot be evicted
    /// when the disk is full. But the endpoint may be refusing only these, so the limit grows with the failed probes.
    fn has_memory_capacity(&self, now: Instant) -> bool {
        let is_down = self.last_accepted_at.is_none_or(|at| now > at + DOWN_AFTER);
        let limit = match &self.endpoint_state {
            EndpointState::Suspect(probes) if is_down && self.batches.isolated_count() > 0 => {
                probes.failed_count / PROBES_PER_PAGE * PROBE_PAGE_NOTICES
            }
            EndpointState::Unavailable if !self.can_start_batch() => 0,
            _ => WAITING_NOTICES_MAX,
        };
        if self.last_events.is_full() {
            return false;
        }
        self.waiting.len() < limit.clamp(1, WAITING_NOTICES_MAX) && self.waiting.bytes() < WAITING_BYTES_MAX.get()
    }

    /// Starts as many requests as allowed. Returns when the next one can start.
    fn start_requests(&mut self, now: Now) -> Option<Instant> {
        while let Some((_, batch_id)) = self.batches.next_scheduled().filter(|(at, _)| *at <= now.instant)
            && let Some(batch) = self.batches.remove(batch_id)
        {
            self.send_batch(batch_id, batch, now);
        }
        let wait_until = loop {
            match self.next_step(now.instant) {
                NextStep::Send(units) => self.send_batch(self.last_batch_id, Batch::new(units, self.config.rules), now),
                NextStep::Wait(deadline) => break Some(deadline),
                NextStep::Empty => break None,
            }
        };
        self.batches.next_scheduled().map(|(at, _)| at).into_iter().chain(wait_until).min()
    }

    /// Returns what notices wait for, after a poll.
    pub(super) fn bottleneck(&self, now: Instant) -> Option<Bottleneck> {
        // Unless requests fail, a batch without a request waits for its comparison with the stored messages.
        let is_refreshing = self.batches.by_id().len() > 2 * self.requests_in_flight;
        let is_reading = self.can_start_batch() && self.wants_page(now);
        match self.waiting.len() {
            _ if is_refreshing || is_reading => Some(Bottleneck::Storage),
            0 => None,
            _ if self.can_start_batch() || matches!(self.config.rules, RequestRules::Online) => Some(Bottleneck::Order),
            _ => Some(Bottleneck::Concurrency),
        }
    }

    /// Returns the units of the next batch, whose id is `last_batch_id`.
    fn next_step(&mut self, now: Instant) -> NextStep {
        if !self.can_start_batch() {
            return NextStep::Empty;
        }
        self.last_batch_id += 1;
        let probes = match &mut self.endpoint_state {
            EndpointState::Suspect(probes) if self.batches.isolated_count() > 0 => probes,
            _ => return self.waiting.take_next(self.config.rules.units_per_request(), now),
        };
        if probes.batch_id.is_some_and(|batch_id| self.batches.by_id().contains_key(&batch_id)) {
            return NextStep::Empty;
        }
        if now < probes.next_at {
            return NextStep::Wait(probes.next_at);
        }
        probes.batch_id = Some(self.last_batch_id);
        let include_blocked = self.batches.by_id().values().any(|batch| batch.should_probe(now));
        let probe = self.waiting.take_probe(include_blocked, probes.failed_count);
        probe.map_or(NextStep::Empty, |unit| NextStep::Send(vec![unit]))
    }

    /// Starts the next request of a batch.
    fn send_batch(&mut self, batch_id: u64, mut batch: Batch, now: Now) {
        while !batch.is_empty() {
            if self.needs_refresh(&batch, now) {
                return self.queue_refresh(batch_id, batch, now);
            }
            let (encoded, chunk_count) =
                self.config.rules.encode(&batch.next_request(), batch.chunk_count, WEBHOOK_BODY_BYTES_MAX);
            batch.chunk_count = chunk_count;
            match encoded {
                EncodeResult::TooLarge => batch.shrink_request(),
                EncodeResult::Empty => {
                    self.finish_units(batch.take_unsent());
                }
                EncodeResult::Bodies(bodies) => {
                    self.request_seqs.last_started += 1;
                    self.requests_in_flight += 1;
                    let id = RequestId { batch_id, seqs: self.request_seqs };
                    self.actions.push(Action::Send { id, bodies, isolated: batch.is_isolated() });
                    batch.mark_in_flight();
                    return self.batches.insert(batch_id, batch);
                }
            }
        }
    }

    /// Handles an accepted request. After an outage, batches that failed during it are sent at once.
    fn on_accepted(&mut self, id: RequestId, now: Instant) {
        self.request_seqs.last_accepted = self.request_seqs.last_accepted.max(id.seqs.last_started);
        self.last_accepted_at = Some(now);
        let previous = std::mem::replace(&mut self.endpoint_state, EndpointState::Accepting);
        if matches!(previous, EndpointState::Suspect(probes) if probes.failed_count >= PROBES_PER_BACKOFF) {
            for (batch_id, mut batch) in self.batches.remove_all() {
                batch.cancel_backoff(now);
                self.batches.insert(batch_id, batch);
            }
        }
    }

    /// Handles a unit that failed when it was sent alone. It stays in its batch and blocks later notices with its key.
    /// If another unit had already failed alone and nothing was accepted since, this one waits again.
    fn on_isolated_failure(&mut self, id: RequestId, mut batch: Batch, failure: &Failure, now: Instant) {
        let (mut probes, is_probe) = match std::mem::replace(&mut self.endpoint_state, EndpointState::Unavailable) {
            EndpointState::Suspect(probes) => (probes, !batch.is_isolated() && self.batches.isolated_count() > 0),
            _ => (Probes { batch_id: None, failed_count: 0, next_at: now, backoff: BatchSizer::new(1) }, false),
        };
        probes.batch_id.take_if(|batch_id| *batch_id == id.batch_id);
        if is_probe {
            batch.into_units().for_each(|unit| self.waiting.put_back(unit));
            probes.failed_count += 1;
            if probes.failed_count.is_multiple_of(PROBES_PER_BACKOFF) {
                probes.next_at = now + probes.backoff.next_backoff(failure);
            }
        } else {
            batch.split_off_rest().into_iter().for_each(|unit| self.waiting.put_back(unit));
            let seqs = RequestSeqs { last_accepted: id.seqs.last_accepted, ..self.request_seqs };
            if let Some((notices, attempts)) = batch.on_isolated_failure(failure, seqs, self.config.refusals_max, now) {
                self.waiting.release(&notices);
                self.actions.push(Action::ClearRefusal);
                self.dead_letters.units.push(AbandonedUnit { notices, attempts, reason: failure.reason.clone() });
            } else if batch.should_probe(now) {
                probes.next_at = now;
            }
            self.batches.insert(id.batch_id, batch);
        }
        self.endpoint_state = EndpointState::Suspect(probes);
    }

    /// Finishes units of a batch that the endpoint has received, or should not receive any more. Returns the number of
    /// their notices.
    fn finish_units(&mut self, units: Vec<DeliveryUnit>) -> usize {
        let count = units.iter().map(Vec::len).sum();
        for unit in units {
            self.waiting.release(&unit);
            unit.into_iter().for_each(|notice| self.finish(notice));
        }
        count
    }
}
