//! Sending ends of all links to one kind of daemon. Items are routed by bucket, and each receiver has its own task (module `stream`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_rpc::{Table, TableWatch};
use wk_types::{Bucket, ConnId, Daemon, Incarnation, InstanceName, NodeId, Place};

use crate::item::{Kind, Kinds};
use crate::quarantine::Quarantine;
use crate::ring::{Keep, Outgoing, Position, Ring, Then, Window};
use crate::routes::{Routes, Waiting, Word};

mod behind;
mod dial;
mod handover;
mod moves;
mod stream;

pub use handover::Left;
use stream::Met;

/// Default size limit of the items in a ring. Unit: bytes.
const RING_BYTES: usize = 64 << 20;

/// Items that a new run of a receiver must get before the items of the ring.
pub trait Preamble: Send + Sync {
    /// Returns the items for the receiver at this place, in order. Called when its stream is open, before anything else is sent.
    fn items(&self, to: Place) -> Vec<(Kind, Bucket, Bytes)>;
    /// Returns the items that a new owner needs before buckets move to it. Called after the sending of items for these buckets has stopped.
    fn moving(&self, to: Place) -> Vec<(Kind, Bucket, Bytes)> {
        let _ = to;
        Vec::new()
    }
}

/// Callback for the tokens of items that are done.
pub type OnDone = Arc<dyn Fn(&[u64]) + Send + Sync>;
/// Callback for items that will never be done.
pub type OnLost = Arc<dyn Fn(Vec<Lost>) + Send + Sync>;
/// Callback for items that have crashed a receiver twice.
pub type OnPoison = Arc<dyn Fn(Poisoned) + Send + Sync>;

/// Preamble and callbacks of the owner of the links.
#[derive(Clone)]
pub struct LinkHooks {
    /// Preamble for each new run of a receiver.
    pub preamble: Option<Arc<dyn Preamble>>,
    /// Called for items that are done.
    pub on_done: OnDone,
    /// Called for items that will never be done: they were meant for one receiver that will not return, or it does not support their kind. Without
    /// this callback, [`LinkHooks::on_done`] is called for them.
    pub on_lost: Option<OnLost>,
    /// Storage for items that have crashed a receiver twice. `None`: they are not stored.
    pub quarantine: Option<Quarantine>,
    /// Called for each item that has crashed a receiver twice, after it was stored. The item is not sent again.
    pub on_poison: OnPoison,
}

impl std::fmt::Debug for LinkHooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkHooks").field("preamble", &self.preamble.is_some()).finish_non_exhaustive()
    }
}

/// An item that was removed from its ring because it has crashed a receiver twice.
#[derive(Debug)]
pub struct Poisoned {
    /// Slot of the receiver.
    pub slot: u16,
    /// Kind of the item.
    pub kind: Kind,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
    /// Token of the item; 0: none.
    pub token: u64,
}

/// An item that is returned because its receiver will never settle it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lost {
    /// Place of the receiver.
    pub from: Place,
    /// Kind of the item.
    pub kind: Kind,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
    /// Token of the item; 0: none.
    pub token: u64,
}

/// Location of a pushed item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    /// Place of the receiver, as a number. For a receiver on this node it equals the slot.
    pub slot: u16,
    /// Position of the item on the link to that receiver.
    pub position: Position,
}

/// Settings of the links to one kind of daemon.
#[derive(Debug, Clone)]
pub struct LinkSetConfig {
    /// Kind of the receivers.
    pub target: Daemon,
    /// Instance name of this process.
    pub me: InstanceName,
    /// Incarnation of this process.
    pub incarnation: Incarnation,
    /// [`LinkSet::congested`] returns true when a ring has this many items.
    pub ring_items: usize,
    /// [`LinkSet::congested`] returns true when a ring has items of this size. For other nodes it is at least 64 MiB. Unit: bytes.
    pub ring_bytes: usize,
    /// Credit of each link.
    pub window: Window,
}

impl LinkSetConfig {
    /// Creates settings with the usual limits for each link: 65,536 items or 64 MiB.
    pub fn new(target: Daemon, me: InstanceName, incarnation: Incarnation) -> Self {
        Self { target, me, incarnation, ring_items: 65_536, ring_bytes: RING_BYTES, window: Window::default() }
    }

    /// Returns the places of the receivers in a table that this process connects to. Plugin hosts connect only to workers on their own node.
    fn reach(&self, table: &Table) -> BTreeSet<Place> {
        let stays = [self.me.daemon, self.target].contains(&Daemon::PluginHost);
        let meets = |place: &Place| table.works(self.target, place.node()) && (place.is_here() || !stays);
        table.places(self.target).into_iter().filter(meets).collect()
    }
}

/// Links to all processes of one kind of daemon. Cheap to clone. No method blocks.
#[derive(Clone)]
pub struct LinkSet {
    shared: Arc<Shared>,
}

struct Shared {
    config: LinkSetConfig,
    routing: RwLock<Routing>,
    table: TableWatch,
    hooks: LinkHooks,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// True while buckets move. During that time `freed` is notified of every finished item.
    moving: AtomicBool,
    /// Notified when an item is done while buckets are held.
    freed: Notify,
    /// Kinds that all receivers support, as [`Kinds::bits`]. 0 until each has announced its kinds.
    known: AtomicU64,
    /// Cached result of [`wk_rpc::Table::among`], as a number.
    among: AtomicU16,
}

/// Locked for reading while an item is pushed, and for writing while a table is applied, so that no item misses a move.
#[derive(Default)]
struct Routing {
    routes: Routes<Waiting>,
    links: BTreeMap<Place, Arc<Link>>,
}

/// Sending end of one link.
struct Link {
    place: Place,
    /// True when the receiver will not return, so that pushed items are lost. Written while the ring is locked.
    gone: AtomicBool,
    /// Kinds that the last process at this place supported, as [`Kinds::bits`]. 0: there was none.
    known: AtomicU64,
    ring: Mutex<Ring>,
    /// Run of the receiver that was last connected.
    met: Mutex<Met>,
    wake: Notify,
}

impl std::fmt::Debug for LinkSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkSet").field("target", &self.shared.config.target).finish_non_exhaustive()
    }
}

impl LinkSet {
    /// Starts to follow the node table and to connect to every process of the target. Must be called inside a tokio runtime. The tasks end with
    /// `stop`.
    pub fn start(config: LinkSetConfig, table: TableWatch, hooks: LinkHooks, tasks: &TaskTracker, stop: CancellationToken) -> Self {
        Self::go_on(Left::default(), config, table, hooks, tasks, stop)
    }

    /// Like [`LinkSet::start`], with the items that the previous program of this process left.
    #[must_use]
    pub fn go_on(
        left: Left,
        config: LinkSetConfig,
        table: TableWatch,
        hooks: LinkHooks,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let (routing, tasks_of) = (RwLock::default(), tasks.clone());
        let moving = AtomicBool::new(false);
        let freed = Notify::new();
        let known = AtomicU64::new(0);
        let among = AtomicU16::new(0);
        let shared = Arc::new(Shared { config, routing, table, hooks, tasks: tasks_of, stop, moving, freed, known, among });
        shared.take_over(left);
        shared.apply_table();
        tasks.spawn(moves::follow_table(Arc::clone(&shared)));
        Self { shared }
    }

    /// Sends an item to the owner of `bucket`. While the bucket moves, the item waits for its next owner, and there is no ticket. The done callback
    /// gets `token`; 0: no token.
    pub fn push(&self, bucket: Bucket, kind: Kind, body: Bytes, keep: Keep, token: u64) -> Option<Ticket> {
        let then = if token == 0 { Then::Silence } else { Then::Token(token) };
        self.push_owner(Outgoing { bucket, kind, body, keep }, then, Link::push_routed)
    }

    /// Like [`LinkSet::push`], but the item can wait until [`LinkSet::flush`]. So a thread outside the runtime wakes the runtime only once for many
    /// items.
    pub fn push_quietly(&self, bucket: Bucket, kind: Kind, body: Bytes, keep: Keep, token: u64) -> Option<Ticket> {
        let then = if token == 0 { Then::Silence } else { Then::Token(token) };
        self.push_owner(Outgoing { bucket, kind, body, keep }, then, Link::put_routed)
    }

    /// Sends the items of [`LinkSet::push_quietly`].
    pub fn flush(&self) {
        let routing = self.shared.routing.read();
        routing.links.values().filter(|link| link.ring.lock().may_send()).for_each(|link| link.wake.notify_one());
    }

    /// Like [`LinkSet::push`], but returns a oneshot channel. It completes when the item is done, and fails when the item can never be done.
    pub fn push_owner_wait(&self, item: Outgoing) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.push_owner(item, Then::Waiter(sender), Link::push_routed);
        receiver
    }

    fn push_owner(&self, item: Outgoing, then: Then, put: fn(&Link, Outgoing, Then, bool) -> Ticket) -> Option<Ticket> {
        let bucket = item.bucket;
        {
            let routing = self.shared.routing.read();
            if let Some(link) = routing.routes.open_owner(bucket).and_then(|owner| routing.links.get(&owner)) {
                return Some(put(link, item, then, false));
            }
        }
        let mut routing = self.shared.routing.write();
        // The bucket may have been opened between the two locks.
        if let Some(link) = routing.routes.open_owner(bucket).and_then(|owner| routing.links.get(&owner)) {
            return Some(put(link, item, then, false));
        }
        routing.routes.wait(bucket, (item, then, false));
        None
    }

    /// Sends an item to a slot of this node.
    pub fn push_slot(&self, slot: u16, item: Outgoing, token: u64) -> Ticket {
        self.push_to(Place::here(slot), item, token)
    }

    /// Sends an item to the gateway of a connection.
    pub fn push_conn(&self, conn: ConnId, item: Outgoing, token: u64) -> Ticket {
        self.push_to(conn.place(NodeId(self.shared.among.load(Ordering::Relaxed))), item, token)
    }

    /// Sends an item to the process at a place.
    pub fn push_to(&self, place: Place, item: Outgoing, token: u64) -> Ticket {
        let then = if token == 0 { Then::Silence } else { Then::Token(token) };
        self.push_then(place, item, then)
    }

    /// Sends an item to the process at a place and returns a oneshot channel.
    /// The channel completes when the item is done or the process will not return. It fails when the process does not support this kind of item.
    pub fn push_wait(&self, place: Place, item: Outgoing) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.push_then(place, item, Then::Waiter(sender));
        receiver
    }

    fn push_then(&self, place: Place, item: Outgoing, then: Then) -> Ticket {
        let link = self.shared.link(place);
        let ticket = link.push(item, then);
        if link.gone.load(Ordering::Relaxed) {
            // The receiver is gone, for example a gateway whose node is down. Remove the item now, because no later table would.
            let left = link.clear_if_gone();
            self.shared.tell_lost(link.lost(left).collect());
        }
        ticket
    }

    /// Settles an item that the caller knows to be done, so that it is not sent again. Returns true if it was not done before. The done callback is
    /// not called.
    pub fn settle(&self, ticket: Ticket) -> bool {
        let link = self.shared.routing.read().links.get(&Place::from_number(ticket.slot)).cloned();
        link.is_some_and(|link| {
            let (owed, more) = {
                let mut ring = link.ring.lock();
                (ring.settle(ticket.position), ring.may_send())
            };
            if owed {
                // Another item may have waited for the free space.
                if more {
                    link.wake.notify_one();
                }
                self.shared.tell_freed();
            }
            owed
        })
    }

    /// Returns the places of all processes of the target on **all nodes**, including planned ones.
    pub fn places(&self) -> BTreeSet<Place> {
        self.shared.config.reach(&self.shared.table.get())
    }

    /// Returns the slots of the target on **this node**, including planned ones.
    pub fn slots(&self) -> Vec<u16> {
        self.places().into_iter().filter(|place| place.is_here()).map(Place::slot).collect()
    }

    /// Returns the process to which items of a bucket are sent now. `None`: there is none, it is not known yet, or the bucket moves.
    #[must_use]
    pub fn owner(&self, bucket: Bucket) -> Option<Place> {
        self.shared.routing.read().routes.open_owner(bucket)
    }

    /// Returns the validity of an answer from the process at `from` about keys of this bucket.
    pub fn word(&self, from: Place, bucket: Bucket) -> Word {
        self.shared.routing.read().routes.word(from, bucket)
    }

    /// True when every process of the target has announced this kind. An item of a kind that its receiver does not support is lost.
    pub fn knows(&self, kind: Kind) -> bool {
        Kinds::from_bits(self.shared.known.load(Ordering::Relaxed)).has(kind)
    }

    /// True when a ring is full. Then the caller should accept no more work.
    pub fn congested(&self) -> bool {
        let config = &self.shared.config;
        let routing = self.shared.routing.read();
        routing.routes.waiting() >= config.ring_items || routing.links.values().any(|link| link.is_full(config))
    }

    /// Returns the processes whose rings are full.
    pub fn full(&self) -> Vec<Place> {
        let routing = self.shared.routing.read();
        routing.links.values().filter(|link| link.is_full(&self.shared.config)).map(|link| link.place).collect()
    }

    /// Number of items on all links that wait for settlement, including those that wait for an owner.
    #[must_use]
    pub fn unsettled(&self) -> u64 {
        let routing = self.shared.routing.read();
        routing.links.values().map(|link| link.ring.lock().unsettled()).sum::<u64>() + routing.routes.waiting() as u64
    }

    /// Number of items on all links that are not done, of every [`Keep`], including those that wait for an owner.
    #[must_use]
    pub fn owed(&self) -> usize {
        let routing = self.shared.routing.read();
        routing.links.values().map(|link| link.ring.lock().len()).sum::<usize>() + routing.routes.waiting()
    }
}

impl Link {
    fn is_full(&self, config: &LinkSetConfig) -> bool {
        // `Behind` detects a slow network only after items have waited in the ring for 20 s, so a ring to another node needs room for them.
        let bytes_max = if self.place.is_here() { config.ring_bytes } else { config.ring_bytes.max(RING_BYTES) };
        let ring = self.ring.lock();
        ring.len() >= config.ring_items || ring.bytes() >= bytes_max
    }

    fn push(&self, item: Outgoing, then: Then) -> Ticket {
        let position = self.ring.lock().push(item, then);
        self.wake.notify_one();
        Ticket { slot: self.place.number(), position }
    }

    /// Removes all items if the receiver is still gone. If it has returned meanwhile, the items stay and are sent to it.
    fn clear_if_gone(&self) -> Vec<(Outgoing, Then)> {
        let mut ring = self.ring.lock();
        if self.gone.load(Ordering::Relaxed) { ring.clear() } else { Vec::new() }
    }

    /// Adds the place to items that the receiver will never settle.
    fn lost(&self, items: Vec<(Outgoing, Then)>) -> impl Iterator<Item = (Place, Outgoing, Then)> {
        let place = self.place;
        items.into_iter().map(move |(item, then)| (place, item, then))
    }

    fn push_routed(&self, item: Outgoing, then: Then, seen: bool) -> Ticket {
        let ticket = self.put_routed(item, then, seen);
        self.wake.notify_one();
        ticket
    }

    /// Adds an item without waking the sending task.
    fn put_routed(&self, item: Outgoing, then: Then, seen: bool) -> Ticket {
        Ticket { slot: self.place.number(), position: self.ring.lock().push_routed(item, then, seen) }
    }
}

impl Shared {
    /// Returns the link to a place. Creates it if needed, so that items can be pushed before the first table.
    fn link(self: &Arc<Self>, place: Place) -> Arc<Link> {
        if let Some(link) = self.routing.read().links.get(&place) {
            return Arc::clone(link);
        }
        let mut routing = self.routing.write();
        let link = routing.links.entry(place).or_insert_with(|| self.open(place, Met::default(), Ring::new(self.config.window)));
        Arc::clone(link)
    }

    /// Creates the link to a place and starts its task.
    fn open(self: &Arc<Self>, place: Place, met: Met, ring: Ring) -> Arc<Link> {
        // A link to a node that is down is created only to report its items as lost.
        let gone = !place.is_here() && self.is_gone(&self.table.get(), place);
        if !gone {
            self.known.store(0, Ordering::Relaxed);
        }
        let (gone, known) = (AtomicBool::new(gone), AtomicU64::new(0));
        let link = Arc::new(Link { place, gone, known, ring: Mutex::new(ring), met: Mutex::new(met), wake: Notify::new() });
        self.tasks.spawn(stream::run_link(Arc::clone(self), Arc::clone(&link)));
        link
    }

    /// True when the receiver at a place will not return. Before the first table that is unknown, and the result is false.
    fn is_gone(&self, table: &Table, place: Place) -> bool {
        table.epoch > 0 && !table.relies_on(self.config.target, place)
    }

    /// Returns the instance name of a receiver on its node.
    fn name(&self, link: &Link) -> InstanceName {
        InstanceName { daemon: self.config.target, slot: link.place.slot() }
    }

    /// Stores the kinds that a receiver has announced.
    fn heard_of(&self, link: &Link, known: Kinds) {
        // Write under the routing lock, so that concurrent updates cannot leave an outdated value.
        let routing = self.routing.write();
        link.known.store(known.bits(), Ordering::Relaxed);
        self.set_known(&routing);
    }

    /// Computes the kinds that all receivers support. Receivers that will not return are ignored.
    fn set_known(&self, routing: &Routing) {
        let there = routing.links.values().filter(|link| !link.gone.load(Ordering::Relaxed));
        let known = there.map(|link| Kinds::from_bits(link.known.load(Ordering::Relaxed)));
        self.known.store(known.reduce(Kinds::and).map_or(0, Kinds::bits), Ordering::Relaxed);
    }

    fn tell_lost(&self, lost: Vec<(Place, Outgoing, Then)>) {
        let Some(hook) = self.hooks.on_lost.as_ref().filter(|_| !lost.is_empty()) else {
            return self.tell_done(lost.into_iter().map(|(.., then)| then).collect());
        };
        let (mut items, mut others) = (Vec::new(), Vec::new());
        for (from, Outgoing { bucket, kind, body, .. }, then) in lost {
            match then {
                Then::Token(token) => items.push(Lost { from, kind, bucket, body, token }),
                other => others.push(other),
            }
        }
        if !items.is_empty() {
            hook(items);
        }
        self.tell_done(others);
    }

    fn tell_done(&self, done: Vec<Then>) {
        let mut tokens = Vec::with_capacity(done.len());
        for then in done {
            match then {
                Then::Silence => {}
                Then::Token(token) => tokens.push(token),
                // The waiter may be gone.
                Then::Waiter(waiter) => drop(waiter.send(())),
            }
        }
        if !tokens.is_empty() {
            (self.hooks.on_done)(&tokens);
        }
        self.tell_freed();
    }
}
