//! Sends webhook events (*notices*) to the api of the serving node, which passes them on to the backend.
//!
//! The api settles a notice when the backend has it, or when it is stored. If the api is down or stuck and has not
//! settled a notice after one second, the worker stores it itself. It does so at once when the node of the api is down
//! or no longer serves. If the event type must stay in order, later notices are stored too, until all earlier ones are
//! stored.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::{Instant, sleep};
use wk_config::events::USER_ONLINE_STATUS;
use wk_journal::spool::{ROW_BYTES_MAX, Spool, SpoolItem, split_into_rows};
use wk_link::sender::{LostItem, OnDone, OnLost, Ticket};
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil};
use wk_proto::cluster::v1::Code;
use wk_rpc::CallError;
use wk_rpc::limits::FAILOVER_DEADLINE;
use wk_telemetry::LogRateLimiter;
use wk_types::Bucket;

use crate::limits::{NOTICE_SETTLE_TIMEOUT_MS, NOTICE_SPOOL_QUEUE_MAX, NOTICE_SPOOL_TIMEOUT};

/// Delay before a retry of a failed store.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Token of a notice for which nothing waits. It is not 0, because a link returns only lost items that have a token.
/// The pools decode it like 0.
pub(crate) const UNUSED_TOKEN: u64 = u64::MAX;

static FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Notice in flight to the api.
#[derive(Debug)]
struct InFlightNotice {
    ticket: Ticket,
    sent_ms: u64,
    notice: Notice,
}

impl InFlightNotice {
    /// True when the notice was not settled in time, or went to another api than the one at `api_addr`.
    fn is_overdue(&self, api_addr: u16, now_ms: u64) -> bool {
        self.ticket.raw_addr != api_addr || self.sent_ms.saturating_add(NOTICE_SETTLE_TIMEOUT_MS) <= now_ms
    }
}

/// Notice with the token that is returned when it is done.
#[derive(Debug)]
struct Notice {
    item: SpoolItem,
    token: u64,
}

/// State shared with the task that stores notices.
#[derive(Debug, Default)]
struct SpoolState {
    /// Notices that are not stored yet.
    queued: AtomicUsize,
    /// Time of the newest stored row. Reset to 0 when a notice has reported it to the api. Unit: ms since 1970.
    newest_ms: AtomicU64,
}

/// Queue of the task that stores notices.
#[derive(Clone)]
struct SpoolQueue {
    state: Arc<SpoolState>,
    tx: mpsc::Sender<Notice>,
    on_done: OnDone,
}

impl SpoolQueue {
    /// Number of notices that are not stored yet.
    fn queued(&self) -> usize {
        self.state.queued.load(Ordering::Acquire)
    }

    fn push(&self, notice: Notice) {
        self.state.queued.fetch_add(1, Ordering::AcqRel);
        if let Err(TrySendError::Full(notice) | TrySendError::Closed(notice)) = self.tx.try_send(notice) {
            self.state.queued.fetch_sub(1, Ordering::AcqRel);
            log_lost(1, "too many wait");
            (self.on_done)(&[notice.token]);
        }
    }
}

/// Notices of one event type.
pub struct NoticeSender {
    api_links: LinkSet,
    ordered: bool,
    in_flight: VecDeque<InFlightNotice>,
    spool_queue: SpoolQueue,
}

impl std::fmt::Debug for NoticeSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NoticeSender")
            .field("in_flight", &self.in_flight.len())
            .field("spool_state", &self.spool_queue.state)
            .finish_non_exhaustive()
    }
}

impl NoticeSender {
    /// Returns the sender for notices of `event`, and a task that stores notices in the `spools`, one for each webhook
    /// endpoint. The task ends when the sender is dropped and its links have ended. `start_links` starts the links to
    /// the apis, with the given callback for lost items. `on_done` is called with the tokens of the notices that the
    /// task has finished.
    pub fn new<F: FnOnce(OnLost) -> LinkSet>(
        start_links: F,
        event: &str,
        spools: Vec<Spool>,
        on_done: OnDone,
    ) -> (Self, BoxFuture<'static, ()>) {
        let (spool_tx, spool_rx) = mpsc::channel(NOTICE_SPOOL_QUEUE_MAX);
        let spool_state = Arc::new(SpoolState::default());
        let ordered = event == USER_ONLINE_STATUS;
        let task = run_spooler(spools, spool_rx, Arc::clone(&spool_state), Arc::clone(&on_done));
        let spool_queue = SpoolQueue { state: spool_state, tx: spool_tx, on_done };
        let lost_queue = spool_queue.clone();
        let api_links = start_links(Arc::new(move |lost_items: Vec<LostItem>| {
            for LostItem { kind, body, token, .. } in lost_items {
                lost_queue.push(Notice { item: (kind, body), token });
            }
        }));
        (Self { api_links, ordered, in_flight: VecDeque::new(), spool_queue }, Box::pin(task))
    }

    /// Time of the newest notice in the spool, to be reported with the next notice; 0: nothing to report.
    #[must_use]
    pub fn take_last_spooled_ms(&self) -> u64 {
        if self.spool_queue.queued() > 0 { 0 } else { self.spool_queue.state.newest_ms.swap(0, Ordering::AcqRel) }
    }

    /// Sends a notice. `token` is returned when the notice would survive a crash of every process; 0 if nothing waits
    /// for it.
    pub fn send(&mut self, kind: Kind, body: Bytes, token: u64, now_ms: u64) {
        let api = self.api_links.serving_addr();
        if self.in_flight.back().is_some_and(|entry| entry.ticket.raw_addr != api.to_raw()) {
            // Another node serves now. This notice must not overtake those that were sent to the previous one.
            self.tick(now_ms);
        }
        let notice = Notice { item: (kind, body.clone()), token };
        if self.ordered && self.spool_queue.queued() > 0 {
            return self.spool_queue.push(notice);
        }
        let item = Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Settled };
        let ticket = self.api_links.push_to(api, item, if token == 0 { UNUSED_TOKEN } else { token });
        self.in_flight.push_back(InFlightNotice { ticket, sent_ms: now_ms, notice });
    }

    /// Stores notices that the api has not settled in time, or before another node began to serve.
    pub fn tick(&mut self, now_ms: u64) {
        let api = self.api_links.serving_addr().to_raw();
        let mut spooled_any = false;
        while self.in_flight.front().is_some_and(|entry| entry.is_overdue(api, now_ms) || spooled_any && self.ordered) {
            let Some(entry) = self.in_flight.pop_front() else { return };
            if self.api_links.settle(entry.ticket) {
                spooled_any = true;
                self.spool_queue.push(entry.notice);
            }
        }
    }

    /// Notices that are neither delivered to the backend nor stored.
    pub fn pending_count(&self) -> usize {
        self.api_links.pending_count() + self.spool_queue.queued()
    }
}

fn log_lost(notices: usize, reason: &str) {
    if let Some(suppressed) = FAILURE_LOG.check() {
        tracing::error!(
            notices,
            reason,
            suppressed,
            "webhook events are lost: neither the api nor the cluster accepts them"
        );
    }
}

/// True for an error that a retry cannot fix, such as a full disk, or a cluster that does not support a spool yet. The
/// notices are then dropped, so that later ones do not wait.
fn is_permanent(err: &CallError) -> bool {
    !err.is_retryable()
}

/// Time for which a failed store is repeated. A missing leader is back after a failover.
fn retry_limit(err: &CallError) -> Duration {
    if matches!(err.code(), Code::NoLeader | Code::NotLeader) { FAILOVER_DEADLINE } else { NOTICE_SPOOL_TIMEOUT }
}

/// Stores notices for every endpoint and returns the time of the newest row. After an error, some endpoints may have
/// them already.
async fn write_spools(spools: &[Spool], items: &[SpoolItem]) -> Result<u64, CallError> {
    let rows = split_into_rows(items);
    let mut newest_ms = 0;
    for spool in spools {
        newest_ms =
            spool.append(&rows).await.map_err(|unwritten| unwritten.err)?.last().map_or(0, |key| key.0).max(newest_ms);
    }
    Ok(newest_ms)
}

async fn run_spooler(
    spools: Vec<Spool>,
    mut queue: mpsc::Receiver<Notice>,
    spool_state: Arc<SpoolState>,
    on_done: OnDone,
) {
    while let Some(first) = queue.recv().await {
        let mut tokens = vec![first.token];
        let mut items = vec![first.item];
        let mut bytes = 0;
        while bytes < ROW_BYTES_MAX
            && let Ok(next) = queue.try_recv()
        {
            bytes += next.item.1.len();
            tokens.push(next.token);
            items.push(next.item);
        }
        let started = Instant::now();
        loop {
            match write_spools(&spools, &items).await {
                Ok(newest_ms) => {
                    spool_state.newest_ms.store(newest_ms, Ordering::Release);
                    break;
                }
                Err(err) if is_permanent(&err) || started.elapsed() >= retry_limit(&err) => {
                    log_lost(items.len(), &err.to_string());
                    break;
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
        spool_state.queued.fetch_sub(items.len(), Ordering::AcqRel);
        tokens.retain(|token| *token != 0);
        on_done(&tokens);
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::Error;

    use super::*;

    #[test]
    fn only_transient_cluster_errors_are_retried() {
        let refused = |code: Code| CallError::from(Error { code: code.into(), ..Error::default() });
        assert!(!is_permanent(&CallError::NotSent));
        assert!(!is_permanent(&CallError::UnknownOutcome));
        assert!(!is_permanent(&refused(Code::Overloaded)));
        // A cluster of an earlier release rejects the command that stores notices.
        assert!(is_permanent(&refused(Code::Rejected)));
        assert!(is_permanent(&refused(Code::DiskFull)));
    }
}
