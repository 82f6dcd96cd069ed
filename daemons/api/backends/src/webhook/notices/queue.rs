//! Queue that sends one type of notice (`msg.offline` or `user.onlinestatus`) to one endpoint. Notices that have to wait are stored in the cluster's
//! *spool*.
//!
//! A [`Unit`] is one message or event. It *fails alone* if a request with only this unit fails. Other units are then sent as *probes*, to find out
//! whether the unit or the endpoint is at fault.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use wk_business::fault::Bug;
use wk_business::metrics::ApiMetrics;
use wk_journal::Failure;
use wk_journal::spool::Place;
use wk_journal::suspect::Requests;
use wk_journal::trial::Trial;
use wk_link::Kind;
use wk_link::item::{Body as _, Online};
use wk_rpc::clock::unix_ms;
use wk_telemetry::RateLimited;

use super::batch::Batch;
use super::body::{Encoded, Keeper, Next, Notice, Rules, Unit};
use super::store::Store;
use super::{HELD_MAX, Held, refresh};
use crate::limits::{SPOOL_READ_MAX, WEBHOOK_BODY_BYTES_MAX, WEBHOOK_IN_DOUBT_MAX};
use crate::webhook::endpoint::Endpoint;
use crate::webhook::sender::Post;

mod keeping;
mod refreshing;

/// Time for requests in flight to finish when the process stops. After this time, their notices are written to the spool.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// While the endpoint accepts nothing, the queue pauses after this many probes.
const PROBES: usize = 3;
/// After this many failed probes, [`UNSURE_READ`] more notices may be read into memory.
const PROBES_PER_PAGE: usize = 3 * PROBES;
const UNSURE_READ: usize = 64;
/// Interval at which the spool is checked for rows that are too old or too many, and for rows that other processes left.
const LOOK_EVERY: Duration = Duration::from_secs(60);

static FAILURES: RateLimited = RateLimited::every(Duration::from_secs(5));

/// Result of a request.
struct Answer {
    batch: u64,
    /// Number of this request.
    number: u64,
    /// Number of the newest request that was already accepted when this one began.
    taken: u64,
    outcome: Result<(), Failure>,
    took: Duration,
}

/// A unit that was refused while others were accepted. It becomes a dead letter.
struct Dead {
    unit: Unit,
    attempts: u32,
    reason: String,
}

/// INVARIANT: from oldest to newest, the notices are in: `batches`, `queue`, the unread rows of the spool, `later`.
pub(super) struct NoticeQueue {
    event: &'static str,
    rules: Rules,
    refusals_max: u32,
    incoming: mpsc::Receiver<Held>,
    store: Arc<dyn Store>,
    endpoint: Arc<Endpoint>,
    metrics: ApiMetrics,
    skips: watch::Receiver<u64>,
    /// Requests in flight.
    posts: JoinSet<Answer>,
    /// Comparisons with the stored messages that are in flight.
    comparisons: JoinSet<refreshing::Comparison>,
    /// See [`refresh::Moment::unread_for`].
    pub(super) unread_for: Duration,
    batches: BTreeMap<u64, Batch>,
    last_batch: u64,
    /// Numbers of the last request and of the newest accepted one.
    requests: Requests,
    /// A unit failed alone, and nothing was accepted since.
    only_fails: bool,
    /// Time of the last accepted request.
    taken_at: Option<Instant>,
    /// The current probe: the number of its batch, and how many notices with the same key were ahead of it in the queue.
    probe: Option<(u64, usize)>,
    /// Earliest time of the next probe.
    probe_at: Instant,
    /// Probes since the last accepted request, and the pauses between them.
    probes: usize,
    pauses: Trial,
    queue: VecDeque<Notice>,
    /// Notices that arrived while older ones are in the spool.
    later: VecDeque<Notice>,
    /// True if a request could start, but `queue` has nothing to send.
    is_idle: bool,
    /// Units to store as dead letters.
    dead: Vec<Dead>,
    /// The spool may have rows that are not in `queue`.
    behind: bool,
    /// Last row that was read. `None`: the next read begins with the oldest row, because other processes may have written some.
    read_upto: Option<Place>,
    /// Number of unfinished notices for each row that was read. At 0 the row can be removed.
    open: HashMap<Place, usize>,
    /// Rows to remove.
    gone: Vec<Place>,
    /// Arrival time of the oldest notice that a worker still keeps. The value may be too early; `keep` corrects it.
    held_since: Option<Instant>,
    /// After a failure, the spool is not used until this time.
    store_at: Instant,
    /// While the disk is full, notices are not written until this time. Rows are still read and removed.
    keep_at: Instant,
    store_dead_at: Instant,
    look_at: Instant,
    /// Rows from before this time have expired, as of the last read of the spool. Unit: ms since 1970.
    too_old_ms: u64,
    /// A known bug that tests can turn on, to check that they detect it.
    pub(super) bug: Option<Bug>,
}

impl NoticeQueue {
    pub(super) fn new(
        (event, rules, refusals_max): (&'static str, Rules, u32),
        incoming: mpsc::Receiver<Held>,
        store: Arc<dyn Store>,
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
            skips: endpoint.skips(),
            endpoint,
            metrics,
            posts: JoinSet::new(),
            comparisons: JoinSet::new(),
            unread_for: refresh::UNREAD_FOR,
            batches: BTreeMap::new(),
            last_batch: 0,
            requests: Requests::default(),
            only_fails: false,
            taken_at: None,
            probe: None,
            probe_at: now,
            probes: 0,
            pauses: Trial::new(1),
            queue: VecDeque::new(),
            later: VecDeque::new(),
            is_idle: true,
            dead: Vec::new(),
            behind: true,
            read_upto: None,
            open: HashMap::new(),
            gone: Vec::new(),
            held_since: None,
            store_at: now,
            keep_at: now,
            store_dead_at: now,
            look_at: now + LOOK_EVERY,
            too_old_ms: 0,
            bug: None,
        }
    }

    /// Sends notices until `stop`. At the end each notice is in the spool, or is still kept by its worker.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let next = self.post();
            if (self.is_idle || self.is_unsure()) && self.behind && self.has_place() && Instant::now() >= self.store_at {
                self.refill().await;
                continue;
            }
            let deadline = self.deadline(next);
            // Cancel-safe: a whole notice is taken or nothing, and requests run in their own tasks.
            tokio::select! {
                held = self.incoming.recv() => match held {
                    Some(held) => self.arrive(held),
                    None => break,
                },
                Some(answer) = self.posts.join_next() => self.answered(answer),
                Some(Ok(comparison)) = self.comparisons.join_next() => self.refresh(comparison),
                Ok(()) = self.skips.changed() => self.skip(),
                () = sleep_until(deadline) => {}
                () = stop.cancelled() => {}
            }
            while let Ok(held) = self.incoming.try_recv() {
                self.arrive(held);
            }
            self.tidy(HELD_MAX).await;
        }
        self.end().await;
    }

    async fn end(mut self) {
        let until = Instant::now() + STOP_GRACE;
        while let Ok(Some(answer)) = timeout_at(until, self.posts.join_next()).await {
            self.answered(answer);
        }
        self.store_at = Instant::now();
        (self.keep_at, self.store_dead_at) = (self.store_at, self.store_at);
        self.tidy(Duration::ZERO).await;
    }

    fn arrive(&mut self, mut held: Held) {
        if self.bug == Some(Bug::EarlyNotice) {
            std::mem::replace(&mut held.settle, Box::new(|| {}))();
        }
        let behind_ms = if held.kind == Kind::Online { Online::decode(&held.body).map_or(0, |online| online.behind_ms) } else { 0 };
        if behind_ms > 0 {
            // The worker itself has written its earlier notices to the spool.
            let stays = |notice: &Notice| !matches!(&notice.keeper, Keeper::Worker(other) if other.from == held.from);
            self.queue.retain(stays);
            self.later.retain(stays);
            self.store.is_behind(behind_ms);
            (self.behind, self.read_upto) = (true, None);
        }
        if !self.rules.is_wanted(&held.body) {
            return (held.settle)();
        }
        self.held_since.get_or_insert(held.since);
        let notice = Notice::new(held.kind, held.body.clone(), Keeper::Worker(held), self.rules);
        if self.behind { self.later.push_back(notice) } else { self.queue.push_back(notice) }
    }

    /// Whether another batch can be sent. Units that failed alone have a separate limit.
    fn has_room(&self) -> bool {
        let suspects = self.suspects();
        self.batches.len() - suspects < self.rules.requests() && suspects < WEBHOOK_IN_DOUBT_MAX
    }

    /// Whether rows of the spool may be read. If nothing was accepted for a minute, only a few are read, because notices in memory cannot be written
    /// back when the disk is full. But the endpoint may be refusing only the notices in memory, and would accept later ones. So the limit grows after
    /// every [`PROBES_PER_PAGE`] failed probes.
    fn has_place(&self) -> bool {
        let is_away = self.is_unsure() && self.taken_at.is_none_or(|at| at.elapsed() > LOOK_EVERY);
        let most = if is_away { self.probes / PROBES_PER_PAGE * UNSURE_READ } else { SPOOL_READ_MAX };
        self.queue.is_empty() || self.queue.len() < most.min(SPOOL_READ_MAX)
    }

    fn suspects(&self) -> usize {
        self.batches.values().filter(|batch| batch.is_suspect()).count()
    }

    /// Whether the endpoint may be refusing everything.
    fn is_unsure(&self) -> bool {
        self.only_fails && self.suspects() > 0
    }

    /// Starts as many requests as allowed. Returns when the next one can start.
    fn post(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let due = self.batches.iter().filter(|(_, batch)| batch.resume_at().is_some_and(|at| at <= now)).map(|(number, _)| *number);
        for number in due.collect::<Vec<_>>() {
            self.send(number);
        }
        let mut wake = None;
        self.is_idle = false;
        while self.has_room() {
            match self.next(now) {
                Next::Units(units) => {
                    self.batches.insert(self.last_batch, Batch::new(units, self.rules));
                    self.send(self.last_batch);
                }
                Next::Wait(until) => {
                    wake = Some(until);
                    break;
                }
                Next::Empty => {
                    self.is_idle = true;
                    break;
                }
            }
        }
        self.batches.values().filter_map(Batch::resume_at).chain(wake).min()
    }

    /// Returns the units of the next batch.
    fn next(&mut self, now: Instant) -> Next {
        let busy: HashSet<u64> = self.batches.values().flat_map(Batch::notices).map(|notice| notice.key).collect();
        self.last_batch += 1;
        if !self.is_unsure() {
            return self.rules.next(&mut self.queue, now, busy);
        }
        if self.probe.is_some_and(|(number, _)| self.batches.contains_key(&number)) {
            // The answer to the probe wakes this task.
            return Next::Wait(now + LOOK_EVERY);
        }
        if now < self.probe_at {
            return Next::Wait(self.probe_at);
        }
        let any = self.batches.values().any(|batch| batch.needs_others(now));
        let Some((unit, before)) = Rules::probe(&mut self.queue, &busy, any, self.probes) else { return Next::Empty };
        self.probe = Some((self.last_batch, before));
        Next::Units(vec![unit])
    }

    /// Starts the next request of a batch.
    fn send(&mut self, number: u64) {
        let Some(mut batch) = self.batches.remove(&number) else { return };
        while !batch.is_empty() {
            if self.compare(number, &mut batch) {
                self.batches.insert(number, batch);
                return;
            }
            let (encoded, pieces) = self.rules.encode(&batch.next(), batch.pieces, WEBHOOK_BODY_BYTES_MAX);
            batch.pieces = pieces;
            let bodies = match encoded {
                Encoded::Bodies(bodies) => bodies,
                Encoded::TooMuch => {
                    batch.send_fewer();
                    continue;
                }
                Encoded::Nothing => {
                    self.done(batch.take_unsent());
                    continue;
                }
            };
            batch.mark_sent();
            let apart = batch.is_suspect();
            self.batches.insert(number, batch);
            self.requests.begun += 1;
            let Requests { begun, taken } = self.requests;
            let event = self.event;
            let endpoint = Arc::clone(&self.endpoint);
            let began = Instant::now();
            self.posts.spawn(async move {
                let mut outcome = Ok(());
                for body in bodies {
                    outcome = endpoint.send(&Post { event, body, agent: false, replay: None, apart }).await;
                    if outcome.is_err() {
                        break;
                    }
                }
                Answer { batch: number, number: begun, taken, outcome, took: began.elapsed() }
            });
            return;
        }
    }

    fn answered(&mut self, answer: Result<Answer, JoinError>) {
        let Ok(Answer { batch: at, number, taken, outcome, took }) = answer else { return };
        let now = Instant::now();
        if outcome.is_ok() {
            self.takes_again(number, now);
        }
        // A batch that was skipped is already gone.
        let Some(mut batch) = self.batches.remove(&at) else { return };
        match outcome {
            Ok(()) => {
                let taken = batch.taken(took, now);
                self.metrics.webhook_notices.inc_by(notices(&taken));
                self.done(taken);
            }
            Err(failure) => {
                if let Some(suppressed) = FAILURES.pass() {
                    let endpoint = self.endpoint.name();
                    let event = self.event;
                    let reason = &failure.reason;
                    tracing::warn!(endpoint, event, reason, suppressed, "webhook failed");
                }
                let is_alone = batch.failed(&failure, now);
                let expired = batch.expired(self.too_old_ms, now);
                self.metrics.webhook_lost.inc_by(notices(&expired));
                if is_alone && expired.is_empty() {
                    return self.failed_alone(at, batch, &failure, Requests { taken, ..self.requests });
                }
                self.done(expired);
            }
        }
        if !batch.is_empty() {
            self.batches.insert(at, batch);
        }
    }

    /// Handles an accepted request. After an outage, batches that failed during it are sent at once.
    fn takes_again(&mut self, number: u64, now: Instant) {
        self.requests.taken = self.requests.taken.max(number);
        if self.probes >= PROBES {
            self.batches.values_mut().for_each(|batch| batch.hurry(now));
        }
        self.probes = 0;
        self.only_fails = false;
        self.taken_at = Some(now);
        self.pauses.answers();
    }

    /// Handles a unit that failed when it was sent alone. It stays in its batch and blocks later notices with its key. If another unit had already
    /// failed alone and nothing was accepted since, this one goes back to the queue.
    fn failed_alone(&mut self, at: u64, mut batch: Batch, failure: &Failure, requests: Requests) {
        let now = Instant::now();
        let before = self.probe.take_if(|(number, _)| *number == at).map_or(0, |(_, before)| before);
        let others_fail = self.is_unsure();
        self.only_fails = true;
        if !batch.is_suspect() && others_fail {
            self.give_back(batch.into_units().collect(), before);
            self.probes += 1;
            if self.probes.is_multiple_of(PROBES) {
                self.probe_at = now + self.pauses.longer(failure);
            }
            return;
        }
        self.give_back(batch.others(), 0);
        match batch.judge(failure, requests, self.refusals_max, now) {
            None => {
                if batch.needs_others(now) {
                    self.probe_at = now;
                }
                self.batches.insert(at, batch);
            }
            Some((unit, attempts)) => {
                self.endpoint.forget_refusal();
                self.dead.push(Dead { unit, attempts, reason: failure.reason.clone() });
            }
        }
    }

    /// Puts units back to the front of the queue, behind `before` notices with the same key.
    fn give_back(&mut self, units: Vec<Unit>, before: usize) {
        for notice in units.into_iter().flatten().rev() {
            let same = self.queue.iter().enumerate().filter(|(_, other)| other.key == notice.key).map(|(at, _)| at + 1);
            let at = if before == 0 { 0 } else { same.take(before).last().unwrap_or(0) };
            self.queue.insert(at, notice);
        }
    }

    /// Finishes units that the endpoint has received, or should not receive any more.
    fn done(&mut self, units: Vec<Unit>) {
        for notice in units.into_iter().flatten() {
            match notice.keeper {
                Keeper::Worker(held) => (held.settle)(),
                Keeper::Row(place) => {
                    if let Some(open) = self.open.get_mut(&place) {
                        *open = open.saturating_sub(1);
                        if *open == 0 {
                            self.gone.push(place);
                        }
                    }
                }
            }
        }
    }

    /// Drops all waiting notices, at the request of an operator. The spool is already empty.
    fn skip(&mut self) {
        self.probe = None;
        let waiting = std::mem::take(&mut self.batches).into_values().flat_map(Batch::into_units);
        let queued = self.queue.drain(..).chain(self.later.drain(..)).map(|notice| vec![notice]);
        let all: Vec<Unit> = waiting.chain(queued).collect();
        self.done(all);
    }

    fn deadline(&self, wake: Option<Instant>) -> Instant {
        let spool = self.held_since.map(|since| (since + HELD_MAX).max(self.store_at).max(self.keep_at));
        let now = Instant::now();
        let retry = [self.store_at, self.store_dead_at].into_iter().filter(|at| *at > now).min();
        [wake, spool, retry].into_iter().flatten().fold(self.look_at.max(self.store_at), Instant::min)
    }

    /// Does the work on the spool and the dead letters that is due.
    async fn tidy(&mut self, held_max: Duration) {
        let now = Instant::now();
        if now < self.store_at {
            return;
        }
        if now >= self.store_dead_at {
            self.store_dead().await;
        }
        if now >= self.keep_at && self.held_since.is_some_and(|since| since + held_max <= now) {
            self.keep(held_max).await;
        }
        self.remove().await;
        if now >= self.look_at {
            self.look_at = now + LOOK_EVERY;
            (self.behind, self.read_upto) = (true, None);
            self.cut().await;
        }
    }
}

fn notices(units: &[Unit]) -> u64 {
    u64::try_from(units.iter().map(Vec::len).sum::<usize>()).unwrap_or(0)
}

fn now_ms() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
