//! The hubs of all reactors, and their interface to the main thread, which runs the links to the workers.
//!
//! Each reactor calls its own hub, so there is no thread or lock that every message has to pass. This module only
//! routes each message from a worker to the reactor that has the connection. The main thread accesses the hubs for work
//! that concerns all connections: snapshots for new workers, connection lists, and drains. So each hub has a lock,
//! which its reactor holds while it runs the hub.
//!
//! INVARIANT: a hub holds its lock while it changes a session and queues the item that reports the change. So a new
//! worker learns of every change: either from the snapshot, or from an item after the snapshot.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use wk_link::Kind;
use wk_link::RefusedItem;
use wk_link::item::{self, Body as _};
use wk_link::sender::PoisonedItem;
use wk_telemetry::Damaged;
use wk_types::{Bucket, ConnId, MessageId, Pool, ProcessAddr};

use crate::hub::{Hub, HubDeps, SessionItem};
use crate::limits::MAILBOX_BYTES_MAX;
use crate::login_admission::BucketOwners;
use crate::messages::{Event, Mailbox, MemoryBudget, SharedState, WorkerMessage};
use crate::metrics::Metrics;
use crate::reactor::{Command, EventHandler, MailboxMessage};
use crate::router::ReactorRouter;
use crate::tokens::{PushToken, SendToken};
use crate::uplink::Uplink;

mod handover;

pub use handover::HubsHandover;

/// Status that reactors report to the main thread.
#[derive(Debug, Default)]
pub struct ReactorReports {
    /// Number of reactors that have stopped accepting since the last [`Command::StopAccept`].
    pub accept_stopped: u32,
    /// Reactors that have ended after their drain.
    pub drained: Vec<u16>,
    /// Error of a reactor whose driver failed.
    pub failed: Option<String>,
}

/// The messages into which one item is split, each with its target reactor; `None`: all reactors.
type RoutedMessages = SmallVec<(Option<usize>, WorkerMessage), 1>;

pub struct Hubs {
    shared: Arc<SharedState>,
    metrics: Metrics,
    router: ReactorRouter,
    hubs: Vec<Mutex<Hub>>,
    /// Mailboxes of the reactors. Set when the reactors have started.
    mailboxes: OnceLock<Vec<Arc<Mailbox<MailboxMessage>>>>,
    /// Links to the workers, once they exist.
    uplink: OnceLock<Arc<dyn Uplink>>,
    /// Reused buffers that group a batch of worker messages by reactor. They are empty between two batches.
    batches: Mutex<Vec<Vec<MailboxMessage>>>,
    /// Size of the worker messages that are still in the mailboxes of reactors.
    mailbox_budget: MemoryBudget,
    /// Time when the last item from a worker arrived. Unit: monotonic ms.
    last_item_ms: AtomicU64,
    reports: Mutex<ReactorReports>,
    /// Wakes the main thread when there is a report, or when a link is full.
    wake: Box<dyn Fn() + Send + Sync>,
}

impl std::fmt::Debug for Hubs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hubs").field("hubs", &self.hubs).finish_non_exhaustive()
    }
}

impl Hubs {
    /// Creates a hub for each reactor. Reactors and links must be attached before the first client comes.
    pub fn new(deps: &HubDeps, reactor_count: u16, wake: impl Fn() + Send + Sync + 'static) -> Self {
        let count = usize::from(reactor_count.max(1));
        Self {
            shared: Arc::clone(&deps.shared),
            metrics: deps.metrics.clone(),
            router: ReactorRouter::new(count),
            hubs: (0..count).map(|_| Mutex::new(Hub::new(deps.clone(), count))).collect(),
            mailboxes: OnceLock::new(),
            uplink: OnceLock::new(),
            batches: Mutex::new((0..count).map(|_| Vec::new()).collect()),
            mailbox_budget: MemoryBudget::default(),
            last_item_ms: AtomicU64::new(0),
            reports: Mutex::default(),
            wake: Box::new(wake),
        }
    }

    /// Attaches the reactors that hold connections, in the order of their index.
    pub fn attach_reactors(&self, mailboxes: &[Arc<Mailbox<MailboxMessage>>]) {
        debug_assert_eq!(mailboxes.len(), self.hubs.len(), "each reactor has one hub");
        self.mailboxes.get_or_init(|| mailboxes.to_vec());
    }

    /// Attaches the links to the workers.
    pub fn attach_uplink(&self, uplink: &Arc<dyn Uplink>) {
        for hub in &self.hubs {
            hub.lock().attach_uplink(Arc::clone(uplink));
        }
        self.uplink.get_or_init(|| Arc::clone(uplink));
    }

    /// Hub of the reactor to which a connection belongs.
    pub fn hub_for_conn(&self, conn: ConnId) -> MutexGuard<'_, Hub> {
        self.hubs[self.router.route_conn(conn)].lock()
    }

    pub fn reports(&self) -> MutexGuard<'_, ReactorReports> {
        self.reports.lock()
    }

    /// Handles a batch of items of the worker at `from`.
    pub fn deliver(&self, now_ms: u64, from: ProcessAddr, items: impl IntoIterator<Item = (Kind, Bytes)>) {
        self.last_item_ms.store(now_ms, Ordering::Relaxed);
        self.dispatch(items.into_iter().flat_map(|(kind, body)| match (kind, self.router.route_item(kind, &body)) {
            (Kind::FrameOut, _) => self.split_frame(&body),
            (_, Some(reactor)) => SmallVec::from([(Some(reactor), WorkerMessage::Item(from, kind, body))]),
            (_, None) => SmallVec::from([(None, WorkerMessage::UnroutedSendack(body))]),
        }));
        if !self.has_capacity() {
            self.shared.copy_limit.on_congestion(now_ms);
        }
    }

    /// Splits a frame for many connections into one message for each reactor.
    fn split_frame(&self, body: &Bytes) -> RoutedMessages {
        let mut routed = RoutedMessages::new();
        let Ok(out) = item::FrameOut::decode(body) else {
            self.metrics.item_errors.inc();
            Damaged::LinkItem.increment();
            tracing::error!("frame of a push worker cannot be read");
            return routed;
        };
        for conn in out.conns() {
            let reactor = Some(self.router.route_conn(conn));
            match routed.iter_mut().find(|(target, _)| *target == reactor) {
                Some((_, WorkerMessage::Frame(_, conns))) => conns.push(conn),
                _ => routed.push((reactor, WorkerMessage::Frame(body.slice_ref(out.frame), SmallVec::from([conn])))),
            }
        }
        routed
    }

    /// False while the mailboxes of the reactors hold too much output. The links from push workers are then not read.
    /// This cannot deadlock, because reactors never wait for a worker.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.mailbox_budget.used_bytes() < MAILBOX_BYTES_MAX
    }

    /// Handles tokens of items that a push worker has received.
    pub fn on_items_received(&self, tokens: &[u64]) {
        let last_sub = self.shared.last_sub_id();
        let tokens = tokens.iter().filter_map(|raw| PushToken::from_raw(*raw, last_sub));
        self.dispatch(tokens.map(|token| (self.route_received(token), WorkerMessage::ItemReceived(token))));
    }

    /// Reactor that waits for this token; `None`: all reactors.
    fn route_received(&self, token: PushToken) -> Option<usize> {
        match token {
            PushToken::Session(conn) => Some(self.router.route_conn(conn)),
            // SUBs are rare, so a table that maps them to reactors is not worth it.
            PushToken::Sub(_) => None,
        }
    }

    /// Handles the tokens of SENDs that a user worker has finished (settled).
    pub fn on_sends_settled(&self, tokens: &[u64]) {
        let ids = tokens.iter().map(|raw| SendToken::from_raw(*raw).0);
        self.dispatch(ids.map(|id| (self.router.route_send(id), WorkerMessage::SendSettled(id))));
    }

    /// Handles the SENDs that a user worker has settled with a refusal.
    pub fn on_sends_refused(&self, items: &[RefusedItem]) {
        let acks = items.iter().map(|item| item.refusal.to_sendack(SendToken::from_raw(item.token).0));
        self.dispatch(acks.map(|ack| (self.router.route_send(ack.message_id), WorkerMessage::SendRefused(ack))));
    }

    /// Refuses an item that is in quarantine because two workers crashed on it.
    pub fn on_poison(&self, item: &PoisonedItem) {
        self.metrics.poisoned.inc();
        self.for_each_hub(|hub| hub.on_poison(item));
    }

    /// Refuses SENDs that were taken back from their links, because no worker has received them in time.
    pub fn refuse_unsent(&self, ids: &[MessageId]) {
        self.metrics.sends_expired.inc_by(ids.len() as u64);
        self.for_each_hub(|hub| ids.iter().for_each(|id| hub.refuse_unsent(*id)));
    }

    /// Applies a change of the user workers that own the buckets.
    pub fn set_user_workers(&self, owners: &BucketOwners) {
        self.for_each_hub(|hub| hub.set_user_workers(Arc::clone(owners)));
    }

    /// Posts each message to its reactor, or to all reactors.
    fn dispatch(&self, messages: impl Iterator<Item = (Option<usize>, WorkerMessage)>) {
        let mut batches = self.batches.lock();
        let mut bytes = 0;
        for (reactor, message) in messages {
            if let Some(batch) = reactor.and_then(|reactor| batches.get_mut(reactor)) {
                bytes += message.len();
                batch.push(MailboxMessage::Worker(message));
            } else {
                bytes += message.len() * batches.len();
                for batch in batches.iter_mut() {
                    batch.push(MailboxMessage::Worker(message.clone()));
                }
            }
        }
        self.shared.output_budget.add(bytes);
        self.mailbox_budget.add(bytes);
        for (mailbox, batch) in self.mailboxes().iter().zip(batches.iter_mut()) {
            mailbox.post(batch);
        }
    }

    fn mailboxes(&self) -> &[Arc<Mailbox<MailboxMessage>>] {
        self.mailboxes.get().map_or(&[], Vec::as_slice)
    }

    /// Runs `f` on each hub on this thread, and posts the resulting commands to its reactor.
    fn for_each_hub(&self, f: impl Fn(&mut Hub)) {
        for (hub, mailbox) in self.hubs.iter().zip(self.mailboxes()) {
            let mut commands = Vec::new();
            {
                let mut hub = hub.lock();
                f(&mut hub);
                hub.finish_round(&mut commands);
            }
            mailbox.post_all(commands);
        }
        self.flush();
    }

    /// Posts a command to every reactor that holds connections.
    pub fn broadcast(&self, command: impl Fn() -> Command) {
        for mailbox in self.mailboxes() {
            mailbox.post_one(command());
        }
    }

    /// Returns the snapshot for a worker that has just started: the sessions in the buckets that it owns. Sessions with
    /// unanswered SENDs come first.
    pub fn session_snapshot(&self, pool: Pool, is_owned: &dyn Fn(Bucket) -> bool) -> Vec<SessionItem> {
        let mut items = vec![(Kind::SnapshotBegin, Bucket::default(), Bytes::new())];
        items.append(&mut self.session_items(pool, is_owned));
        items.push((Kind::SnapshotEnd, Bucket::default(), Bytes::new()));
        items
    }

    /// Encodes the sessions in these buckets as items for the workers of `pool`. Sessions with unanswered SENDs come
    /// first.
    #[must_use]
    pub fn session_items(&self, pool: Pool, includes: &dyn Fn(Bucket) -> bool) -> Vec<SessionItem> {
        let mut all = Vec::new();
        let mut others = Vec::new();
        for hub in &self.hubs {
            let [mut urgent, mut remaining] = hub.lock().session_items(pool, includes);
            all.append(&mut urgent);
            others.append(&mut remaining);
        }
        all.append(&mut others);
        all
    }

    /// Flushes the links. If one is full, holds SENDs back.
    fn flush(&self) {
        let Some(uplink) = self.uplink.get() else { return };
        uplink.flush();
        if uplink.is_congested() && !self.shared.hold_sends.swap(true, Ordering::Relaxed) {
            self.metrics.sends_held.set(1);
            (self.wake)();
        }
    }

    /// True while SENDs are held back because a link is full. [`Hubs::maintain`] must then be called soon.
    pub fn is_holding_sends(&self) -> bool {
        self.shared.hold_sends.load(Ordering::Relaxed)
    }

    /// Does the work of the main thread: resumes SENDs when the links have capacity again, and handles the messages for
    /// reactors that have ended.
    pub fn maintain(&self, now_ms: u64) {
        if self.is_holding_sends() && !self.uplink.get().is_some_and(|uplink| uplink.is_congested()) {
            self.shared.hold_sends.store(false, Ordering::Relaxed);
            self.metrics.sends_held.set(0);
            self.broadcast(|| Command::Resume);
        }
        let drained = self.reports().drained.clone();
        for reactor in drained {
            let Some(mailbox) = self.mailboxes().get(usize::from(reactor)) else { continue };
            let mut messages = Vec::new();
            mailbox.take_all(&mut messages);
            // The reactor's connections are closed, but workers may still answer their last SENDs.
            self.run_round(reactor, now_ms, &mut Vec::new(), &mut messages, &mut Vec::new());
        }
    }

    /// True when every SEND and CONNECT is answered, and no worker has sent anything for `quiet_ms`.
    pub fn is_quiet(&self, now_ms: u64, quiet_ms: u64) -> bool {
        self.pending_requests() == 0 && now_ms >= self.last_item_ms.load(Ordering::Relaxed).saturating_add(quiet_ms)
    }

    /// Returns the larger of two counts: items that workers have not acknowledged (settled), and unanswered SENDs.
    #[must_use]
    pub fn unsettled(&self) -> u64 {
        let pending_sends = self.hubs.iter().map(|hub| hub.lock().pending_sends()).sum();
        self.uplink.get().map_or(0, |uplink| uplink.unsettled()).max(pending_sends)
    }

    /// Number of unanswered SENDs and CONNECTs.
    #[must_use]
    pub fn pending_requests(&self) -> u64 {
        self.hubs.iter().map(|hub| hub.lock().pending_requests()).sum()
    }

    /// Number of connections that have not sent their CONNECT.
    pub fn pre_login_conns(&self) -> u64 {
        self.shared.pre_login_conns()
    }

    /// Number of sessions, including those whose login is not complete.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.hubs.iter().map(|hub| hub.lock().session_count()).sum()
    }

    fn report(&self, event: Event) {
        {
            let mut reports = self.reports();
            match event {
                Event::AcceptStopped(_) => reports.accept_stopped += 1,
                Event::Drained(reactor) => reports.drained.push(reactor),
                Event::Failed(reactor, error) => reports.failed = Some(format!("reactor {reactor}: {error}")),
                _ => return,
            }
        }
        (self.wake)();
    }
}

impl EventHandler for Hubs {
    fn run_round(
        &self,
        reactor: u16,
        now_ms: u64,
        events: &mut Vec<Event>,
        messages: &mut Vec<MailboxMessage>,
        commands: &mut Vec<Command>,
    ) -> Option<u64> {
        let index = usize::from(reactor);
        let Some(hub) = self.hubs.get(index) else {
            // This reactor only accepts connections for the others.
            for event in events.drain(..) {
                self.report(event);
            }
            commands.extend(messages.drain(..).filter_map(MailboxMessage::into_command));
            return None;
        };
        self.metrics.event_batch_len.set(i64::try_from(events.len()).unwrap_or(i64::MAX));
        let mut hub = hub.lock();
        let mut bytes = 0;
        hub.begin_round(now_ms);
        for event in events.drain(..) {
            match event {
                Event::AcceptStopped(_) | Event::Drained(_) | Event::Failed(..) => self.report(event),
                _ => {
                    if let Event::Send(send) = &event {
                        self.router.record_send(send.message_id, index);
                    }
                    hub.on_event(event);
                }
            }
        }
        for entry in messages.drain(..) {
            if let MailboxMessage::Worker(message) = &entry {
                bytes += message.len();
            }
            hub.on_mailbox_message(entry);
        }
        hub.expire(now_ms);
        let needs_flush = hub.finish_round(commands);
        let due_ms = hub.next_due_ms();
        drop(hub);
        self.shared.output_budget.sub(bytes);
        self.mailbox_budget.sub(bytes);
        self.metrics.output_bytes.set(i64::try_from(self.shared.output_budget.used_bytes()).unwrap_or(i64::MAX));
        if needs_flush {
            self.flush();
        }
        due_ms
    }
}

#[cfg(test)]
mod tests;
