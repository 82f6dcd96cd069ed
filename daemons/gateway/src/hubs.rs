//! The hubs of all reactors, and their interface to the main thread, which runs the links to the workers.
//!
//! Each reactor calls its own hub, so there is no thread or lock that every message has to pass. This module only routes each message from a worker
//! to the reactor that has the connection. The main thread accesses the hubs for work that concerns all connections: snapshots for new workers,
//! connection lists, and drains. So each hub has a lock, which its reactor holds while it runs the hub.
//!
//! INVARIANT: a hub holds its lock while it changes a session and queues the item that reports the change. So a new worker learns of every change:
//! either from the snapshot, or from an item after the snapshot.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use smallvec::{SmallVec, smallvec};
use wk_link::Kind;
use wk_link::item::{self, Body as _};
use wk_link::sender::Poisoned;
use wk_types::{Bucket, ConnId, Place, Pool};

use crate::exchange::{Budget, Command, Event, EventHandler, Heard, Mailbox, Posted, Shared};
use crate::finder::Finder;
use crate::hub::{Hub, Parts, Told};
use crate::limits::POSTED_BYTES_MAX;
use crate::metrics::Metrics;
use crate::uplink::Uplink;

mod handover;

pub use handover::Left;

/// Status that reactors report to the main thread.
#[derive(Debug, Default)]
pub struct Reports {
    /// Number of reactors that have stopped accepting since the last [`Command::StopAccept`].
    pub accept_stopped: u32,
    /// Reactors that have ended after their drain.
    pub drained: Vec<u16>,
    /// Error of a reactor whose driver failed.
    pub failed: Option<String>,
}

/// The messages into which one item is split, each with its target reactor; `None`: all reactors.
type Shares = SmallVec<[(Option<usize>, Heard); 1]>;

pub struct Hubs {
    shared: Arc<Shared>,
    metrics: Metrics,
    finder: Finder,
    hubs: Vec<Mutex<Hub>>,
    /// Mailboxes of the reactors. Set when the reactors have started.
    reactors: OnceLock<Vec<Arc<Mailbox<Posted>>>>,
    /// Links to the workers, once they exist.
    uplink: OnceLock<Arc<dyn Uplink>>,
    /// Reused buffers that group a batch of worker messages by reactor. They are empty between two batches.
    sorted: Mutex<Vec<Vec<Posted>>>,
    /// Size of the worker messages that are still in the mailboxes of reactors.
    posted: Budget,
    /// Time when the last item from a worker arrived. Unit: monotonic ms.
    last_item_ms: AtomicU64,
    reports: Mutex<Reports>,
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
    pub fn new(parts: &Parts, reactors: u16, wake: impl Fn() + Send + Sync + 'static) -> Self {
        let count = usize::from(reactors.max(1));
        Self {
            shared: Arc::clone(&parts.shared),
            metrics: parts.metrics.clone(),
            finder: Finder::new(count),
            hubs: (0..count).map(|_| Mutex::new(Hub::new(parts.clone()))).collect(),
            reactors: OnceLock::new(),
            uplink: OnceLock::new(),
            sorted: Mutex::new((0..count).map(|_| Vec::new()).collect()),
            posted: Budget::default(),
            last_item_ms: AtomicU64::new(0),
            reports: Mutex::default(),
            wake: Box::new(wake),
        }
    }

    /// Attaches the reactors that hold connections, in the order of their index.
    pub fn attach_reactors(&self, mailboxes: &[Arc<Mailbox<Posted>>]) {
        debug_assert_eq!(mailboxes.len(), self.hubs.len(), "each has its hub");
        self.reactors.get_or_init(|| mailboxes.to_vec());
    }

    /// Attaches the links to the workers.
    pub fn attach_uplink(&self, uplink: &Arc<dyn Uplink>) {
        self.hubs.iter().for_each(|hub| hub.lock().attach_uplink(Arc::clone(uplink)));
        self.uplink.get_or_init(|| Arc::clone(uplink));
    }

    /// Hub of the reactor to which a connection belongs.
    pub fn of(&self, conn: ConnId) -> MutexGuard<'_, Hub> {
        self.hubs[self.finder.of_conn(conn)].lock()
    }

    pub fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock()
    }

    /// Handles a batch of items of the worker at `from`.
    pub fn deliver(&self, now_ms: u64, from: Place, items: impl IntoIterator<Item = (Kind, Bytes)>) {
        self.last_item_ms.store(now_ms, Ordering::Relaxed);
        self.sort(items.into_iter().flat_map(|(kind, body)| match (kind, self.finder.of_item(kind, &body)) {
            (Kind::FrameOut, _) => self.share(&body),
            (_, Some(reactor)) => smallvec![(Some(reactor), Heard::Item(from, kind, body))],
            (_, None) => smallvec![(None, Heard::AnySendack(body))],
        }));
    }

    /// Splits a frame for many connections into one message for each reactor.
    fn share(&self, body: &Bytes) -> Shares {
        let mut shares = Shares::new();
        let Ok(out) = item::FrameOut::decode(body) else {
            self.metrics.item_errors.inc();
            tracing::error!("frame of a push worker cannot be read");
            return shares;
        };
        for conn in out.conns() {
            let reactor = Some(self.finder.of_conn(conn));
            match shares.iter_mut().find(|(of, _)| *of == reactor) {
                Some((_, Heard::Frame(_, conns))) => conns.push(conn),
                _ => shares.push((reactor, Heard::Frame(body.slice_ref(out.frame), smallvec![conn]))),
            }
        }
        shares
    }

    /// False while the mailboxes of the reactors hold too much output. The links from push workers are then not read. This cannot deadlock, because
    /// reactors never wait for a worker.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.posted.get() < POSTED_BYTES_MAX
    }

    /// Handles tokens of items that a push worker has received.
    pub fn on_push_done(&self, tokens: &[u64]) {
        // Tokens of SUBs go to all hubs. They are rare, so a table that maps them to reactors is not worth it.
        let of = |token: u64| (token > self.shared.last_sub()).then(|| self.finder.of_conn(ConnId(token)));
        self.sort(tokens.iter().map(|token| (of(*token), Heard::Received(*token))));
    }

    /// Handles the tokens of SENDs that a user worker has finished (settled).
    pub fn on_user_done(&self, tokens: &[u64]) {
        let ids = tokens.iter().map(|token| token.cast_signed());
        self.sort(ids.map(|id| (self.finder.of_send(id), Heard::Settled(id))));
    }

    /// Refuses an item that is in quarantine because two workers crashed on it.
    pub fn on_poison(&self, item: &Poisoned) {
        self.metrics.poisoned.inc();
        self.each(|hub| hub.on_poison(item));
    }

    /// Posts each message to its reactor, or to all reactors.
    fn sort(&self, all: impl Iterator<Item = (Option<usize>, Heard)>) {
        let (mut sorted, mut bytes) = (self.sorted.lock(), 0);
        for (reactor, heard) in all {
            if let Some(batch) = reactor.and_then(|reactor| sorted.get_mut(reactor)) {
                bytes += heard.len();
                batch.push(Posted::Heard(heard));
            } else {
                bytes += heard.len() * sorted.len();
                sorted.iter_mut().for_each(|batch| batch.push(Posted::Heard(heard.clone())));
            }
        }
        self.shared.output.add(bytes);
        self.posted.add(bytes);
        for (reactor, batch) in self.mailboxes().iter().zip(sorted.iter_mut()) {
            reactor.post(batch);
        }
    }

    fn mailboxes(&self) -> &[Arc<Mailbox<Posted>>] {
        self.reactors.get().map_or(&[], Vec::as_slice)
    }

    /// Runs `work` on each hub on this thread, and posts the resulting commands to its reactor.
    fn each(&self, work: impl Fn(&mut Hub)) {
        for (hub, reactor) in self.hubs.iter().zip(self.mailboxes()) {
            let mut commands = Vec::new();
            {
                let mut hub = hub.lock();
                work(&mut hub);
                hub.finish(&mut commands);
            }
            reactor.post_all(commands);
        }
        self.flush();
    }

    /// Posts a command to every reactor that holds connections.
    pub fn broadcast(&self, command: impl Fn() -> Command) {
        self.mailboxes().iter().for_each(|reactor| reactor.post_one(command()));
    }

    /// Returns the snapshot for a worker that has just started: the sessions in the buckets that it owns. Sessions with unanswered SENDs come first.
    pub fn snapshot(&self, pool: Pool, owned: &dyn Fn(Bucket) -> bool) -> Vec<Told> {
        let mark = |kind| std::iter::once((kind, Bucket::default(), Bytes::new()));
        mark(Kind::SnapshotBegin).chain(self.sessions_of(pool, owned)).chain(mark(Kind::SnapshotEnd)).collect()
    }

    /// Encodes the sessions in these buckets as items for the workers of `pool`. Sessions with unanswered SENDs come first.
    #[must_use]
    pub fn sessions_of(&self, pool: Pool, buckets: &dyn Fn(Bucket) -> bool) -> Vec<Told> {
        let (mut all, mut others) = (Vec::new(), Vec::new());
        for hub in &self.hubs {
            let [mut first, mut then] = hub.lock().sessions_of(pool, buckets);
            all.append(&mut first);
            others.append(&mut then);
        }
        all.append(&mut others);
        all
    }

    /// Flushes the links. If one is full, holds SENDs back.
    fn flush(&self) {
        let Some(uplink) = self.uplink.get() else { return };
        uplink.flush();
        if uplink.congested() && !self.shared.hold.swap(true, Ordering::Relaxed) {
            self.metrics.held.set(1);
            (self.wake)();
        }
    }

    /// True while SENDs are held back because a link is full. [`Hubs::look_after`] must then be called soon.
    pub fn is_holding(&self) -> bool {
        self.shared.hold.load(Ordering::Relaxed)
    }

    /// Does the work of the main thread: resumes SENDs when the links have room again, and handles the messages for reactors that have ended.
    pub fn look_after(&self, now_ms: u64) {
        if self.is_holding() && !self.uplink.get().is_some_and(|uplink| uplink.congested()) {
            self.shared.hold.store(false, Ordering::Relaxed);
            self.metrics.held.set(0);
            self.broadcast(|| Command::Resume);
        }
        let drained = self.reports().drained.clone();
        for reactor in drained {
            let Some(mailbox) = self.mailboxes().get(usize::from(reactor)) else { continue };
            let mut posted = Vec::new();
            mailbox.take(&mut posted);
            // The reactor's connections are closed, but workers may still answer their last SENDs.
            self.turn(reactor, now_ms, &mut Vec::new(), &mut posted, &mut Vec::new());
        }
    }

    /// True when every SEND and CONNECT is answered, and no worker has sent anything for `quiet_ms`.
    pub fn is_quiet(&self, now_ms: u64, quiet_ms: u64) -> bool {
        self.open_work() == 0 && now_ms >= self.last_item_ms.load(Ordering::Relaxed).saturating_add(quiet_ms)
    }

    /// Returns the larger of two counts: items that workers have not acknowledged (settled), and unanswered SENDs.
    #[must_use]
    pub fn unsettled(&self) -> u64 {
        let open = self.hubs.iter().map(|hub| hub.lock().sends_open()).sum();
        self.uplink.get().map_or(0, |uplink| uplink.unsettled()).max(open)
    }

    /// Number of unanswered SENDs and CONNECTs.
    #[must_use]
    pub fn open_work(&self) -> u64 {
        self.hubs.iter().map(|hub| hub.lock().open_work()).sum()
    }

    /// Number of connections that have not sent their CONNECT.
    pub fn newcomers(&self) -> u64 {
        self.shared.newcomers()
    }

    /// Number of sessions, including those whose login is not complete.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.hubs.iter().map(|hub| hub.lock().sessions()).sum()
    }

    fn report(&self, event: Event) {
        {
            let mut reports = self.reports();
            match event {
                Event::AcceptStopped(_) => reports.accept_stopped += 1,
                Event::Drained(reactor) => reports.drained.push(reactor),
                Event::Failed(reactor, text) => reports.failed = Some(format!("reactor {reactor}: {text}")),
                _ => return,
            }
        }
        (self.wake)();
    }
}

impl EventHandler for Hubs {
    fn turn(
        &self,
        reactor: u16,
        now_ms: u64,
        events: &mut Vec<Event>,
        posted: &mut Vec<Posted>,
        commands: &mut Vec<Command>,
    ) -> Option<u64> {
        let index = usize::from(reactor);
        let Some(hub) = self.hubs.get(index) else {
            // This reactor only accepts connections for the others.
            events.drain(..).for_each(|event| self.report(event));
            commands.extend(posted.drain(..).filter_map(Posted::command));
            return None;
        };
        self.metrics.events.set(i64::try_from(events.len()).unwrap_or(i64::MAX));
        let (mut hub, mut bytes) = (hub.lock(), 0);
        for event in events.drain(..) {
            match event {
                Event::AcceptStopped(_) | Event::Drained(_) | Event::Failed(..) => self.report(event),
                _ => {
                    if let Event::Send(send) = &event {
                        self.finder.note_send(send.message_id, index);
                    }
                    hub.on_event(event);
                }
            }
        }
        for posted in posted.drain(..) {
            if let Posted::Heard(heard) = &posted {
                bytes += heard.len();
            }
            hub.on_posted(posted);
        }
        hub.expire(now_ms);
        let (pushed, due_ms) = (hub.finish(commands), hub.next_due_ms());
        drop(hub);
        self.shared.output.sub(bytes);
        self.posted.sub(bytes);
        self.metrics.output_bytes.set(i64::try_from(self.shared.output.get()).unwrap_or(i64::MAX));
        if pushed {
            self.flush();
        }
        due_ms
    }
}

#[cfg(test)]
mod tests;
