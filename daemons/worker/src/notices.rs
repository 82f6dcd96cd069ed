//! Sends webhook events (*notices*) to the api of the serving node, which passes them on to the backend.
//!
//! The api settles a notice when the backend has it, or when it is stored. If the api is down or stuck and has not
//! settled a notice after one second, the worker stores it itself. It does so at once when the node of the api is down
//! or no longer serves. If the event type must stay in order, later notices are stored too, until all earlier ones are
//! stored.
//!
//! Until then they wait in a bounded `queue`, from which the `spooler` stores them. Their tokens are returned after a
//! few seconds in any case, because unsettled items block moves, and finally appends. At a stop, a `file` passes the
//! queue on to another worker. Every loss is counted (`docs/build/webhooks.md`).

mod file;
mod queue;
mod spooler;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use wk_config::events::USER_ONLINE_STATUS;
use wk_journal::spool::{Spool, SpoolItem};
use wk_link::sender::{LostItem, OnDone, OnLost, Ticket};
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil};
use wk_telemetry::LogRateLimiter;
use wk_types::Bucket;

use crate::limits::NOTICE_SETTLE_TIMEOUT_MS;
use crate::metrics::{NoticeMetrics, set_gauge};
pub use file::NoticeFile;
use spooler::Spooler;

/// Token of a notice for which nothing waits. It is not 0, because a link returns only lost items that have a token.
/// The pools decode it like 0.
pub(crate) const UNUSED_TOKEN: u64 = u64::MAX;

static LOSS_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Notice in flight to the api.
#[derive(Debug)]
struct InFlightNotice {
    ticket: Ticket,
    sent_ms: u64,
    item: SpoolItem,
    token: u64,
}

impl InFlightNotice {
    /// True when the notice was not settled in time, or went to another api than the one at `api_addr`.
    fn is_overdue(&self, api_addr: u16, now_ms: u64) -> bool {
        self.ticket.raw_addr != api_addr || self.sent_ms.saturating_add(NOTICE_SETTLE_TIMEOUT_MS) <= now_ms
    }
}

/// Notices of one event type.
pub struct NoticeSender {
    api_links: LinkSet,
    ordered: bool,
    in_flight: VecDeque<InFlightNotice>,
    spooler: Arc<Spooler>,
    metrics: NoticeMetrics,
}

impl std::fmt::Debug for NoticeSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NoticeSender").field("in_flight", &self.in_flight.len()).finish_non_exhaustive()
    }
}

impl NoticeSender {
    /// Returns the sender for notices of `event`, and a task that stores notices in the `spools`, one for each webhook
    /// endpoint. When the sender is dropped, the task saves the rest in `file`, and ends. `start_links` starts the
    /// links to the apis, with the given callback for lost items. `on_done` is called with the tokens of the notices
    /// that the api has not settled.
    pub fn new<F: FnOnce(OnLost) -> LinkSet>(
        start_links: F,
        event: &str,
        spools: Vec<Spool>,
        file: NoticeFile,
        metrics: NoticeMetrics,
        on_done: OnDone,
    ) -> (Self, BoxFuture<'static, ()>) {
        let spooler = Arc::new(Spooler::new(on_done));
        let task = Arc::clone(&spooler).run(spools, file);
        let lost_spooler = Arc::clone(&spooler);
        let api_links = start_links(Arc::new(move |lost_items: Vec<LostItem>| {
            for LostItem { kind, body, token, .. } in lost_items {
                lost_spooler.push((kind, body), token);
            }
        }));
        let ordered = event == USER_ONLINE_STATUS;
        (Self { api_links, ordered, in_flight: VecDeque::new(), spooler, metrics }, Box::pin(task))
    }

    /// Time of the newest notice in the spool, to be reported with the next notice; 0: nothing to report.
    #[must_use]
    pub fn take_last_spooled_ms(&self) -> u64 {
        if self.spooler.queue.lock().is_empty() { self.spooler.newest_ms.swap(0, Ordering::AcqRel) } else { 0 }
    }

    /// Sends a notice. `token` is returned when the notice would survive a crash of every process, or when it has
    /// waited too long for that; 0 if nothing waits for it.
    pub fn send(&mut self, kind: Kind, body: Bytes, token: u64, now_ms: u64) {
        let api = self.api_links.serving_addr();
        if self.in_flight.back().is_some_and(|entry| entry.ticket.raw_addr != api.to_raw()) {
            // Another node serves now. This notice must not overtake those that were sent to the previous one.
            self.tick(now_ms);
        }
        // A full disk must not stop the notices that the api can deliver. The api corrects the effect of the order.
        if self.ordered && !self.spooler.is_refused.load(Ordering::Relaxed) && !self.spooler.queue.lock().is_empty() {
            return self.spooler.push((kind, body), token);
        }
        let item = (kind, body.clone());
        let outgoing = Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Settled };
        let ticket = self.api_links.push_to(api, outgoing, if token == 0 { UNUSED_TOKEN } else { token });
        self.in_flight.push_back(InFlightNotice { ticket, sent_ms: now_ms, item, token });
    }

    /// Stores notices that the api has not settled in time, or before another node began to serve. Applies the time
    /// limits of the notices that wait to be stored.
    pub fn tick(&mut self, now_ms: u64) {
        self.spooler.update(|queue| queue.tick(now_ms));
        let api = self.api_links.serving_addr().to_raw();
        let mut spooled_any = false;
        while self.in_flight.front().is_some_and(|entry| entry.is_overdue(api, now_ms) || spooled_any && self.ordered) {
            spooled_any |= self.spool_oldest();
        }
        self.update_metrics();
    }

    /// Number of notices whose tokens are not returned yet.
    pub fn pending_count(&self) -> usize {
        self.api_links.pending_count() + self.spooler.queue.lock().held_count()
    }

    /// Takes the oldest notice in flight back from the api. Returns false if it is settled already.
    fn spool_oldest(&mut self) -> bool {
        let Some(entry) = self.in_flight.pop_front() else { return false };
        let is_pending = self.api_links.settle(entry.ticket);
        if is_pending {
            self.spooler.push(entry.item, entry.token);
        }
        is_pending
    }

    fn update_metrics(&self) {
        let mut queue = self.spooler.queue.lock();
        set_gauge(&self.metrics.waiting, queue.len());
        let losses = std::mem::take(&mut queue.losses);
        drop(queue);
        if losses.total() == 0 {
            return;
        }
        for (index, count) in [losses.full, losses.expired, losses.exit].into_iter().enumerate() {
            self.metrics.lost.at(index).inc_by(count);
        }
        self.metrics.last_loss.set(wk_os::clock::unix_s().cast_signed());
        if let Some(suppressed) = LOSS_LOG.check() {
            tracing::error!(?losses, suppressed, "webhook events are lost: neither the api nor the cluster took them");
        }
    }
}

impl Drop for NoticeSender {
    fn drop(&mut self) {
        while !self.in_flight.is_empty() {
            self.spool_oldest();
        }
        self.spooler.stop.cancel();
    }
}
