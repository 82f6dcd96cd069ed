//! Sending ends of all links to one kind of daemon. Items are routed by bucket, and each receiver has its own task
//! (module `stream`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_os::memory::ScaledLimit;
use wk_rpc::{NodeTableWatch, Table};
use wk_types::{Bucket, ConnId, Daemon, Incarnation, InstanceName, NodeId, ProcessAddr};

use crate::item::{Kind, Kinds};
use crate::item_header::Attempt;
use crate::outbox::{Completion, Outbox, Outgoing, Position, RetainUntil, Window};
use crate::quarantine::Quarantine;
use crate::refusal::RefusedItem;
use crate::routes::{ResponseValidity, Routes, WaitingItem};

mod dial;
mod expiry;
mod failed_checks;
mod handover;
mod lag;
mod moves;
mod recall;
mod stream;

pub use handover::SenderHandover;
use stream::LastReceiver;

/// Default size limit of the items in an outbox. Unit: bytes.
const OUTBOX_BYTES_DEFAULT: ScaledLimit = ScaledLimit::new(64 << 20);

/// Items that a new run of a receiver must get before the items of the outbox.
pub trait Preamble: Send + Sync {
    /// Returns the items for the receiver at this address, in order. Called when its stream is open, before anything
    /// else is sent.
    fn items(&self, to: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)>;
    /// Returns the items that a new owner needs before buckets move to it. Called after the sending of items for these
    /// buckets has stopped.
    fn items_for_move(&self, to: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        let _ = to;
        Vec::new()
    }
}

/// Callback for the tokens of items that are done.
pub type OnDone = Arc<dyn Fn(&[u64]) + Send + Sync>;
/// Callback for items that will never be done.
pub type OnLost = Arc<dyn Fn(Vec<LostItem>) + Send + Sync>;
/// Callback for items that their receiver has refused.
pub type OnRefused = Arc<dyn Fn(Vec<RefusedItem>) + Send + Sync>;
/// Callback for items that have crashed a receiver twice.
pub type OnPoison = Arc<dyn Fn(PoisonedItem) + Send + Sync>;

/// Preamble and callbacks of the owner of the links.
#[derive(Clone)]
pub struct LinkHooks {
    /// Preamble for each new run of a receiver.
    pub preamble: Option<Arc<dyn Preamble>>,
    /// Called for items that are done.
    pub on_done: OnDone,
    /// Called for refused items, before they are reported as done.
    pub on_refused: Option<OnRefused>,
    /// Called for items that will never be done: they were meant for one receiver that will not return, or it does not
    /// support their kind. Without this callback, [`LinkHooks::on_done`] is called for them.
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

/// An item that was removed from its outbox because it has crashed a receiver twice.
#[derive(Debug)]
pub struct PoisonedItem {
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
pub struct LostItem {
    /// Address of the receiver.
    pub receiver: ProcessAddr,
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
    /// Address of the receiver, as a number. For a receiver on this node it equals the slot.
    pub raw_addr: u16,
    /// Position of the item on the link to that receiver.
    pub position: Position,
}

/// Settings of the links to one kind of daemon.
#[derive(Debug, Clone)]
pub struct LinkSetConfig {
    /// Kind of the receivers.
    pub target: Daemon,
    /// Instance name of this process.
    pub instance: InstanceName,
    /// Incarnation of this process.
    pub incarnation: Incarnation,
    /// [`LinkSet::is_congested`] returns true when an outbox has this many items.
    pub outbox_items_max: usize,
    /// [`LinkSet::is_congested`] returns true when an outbox has items of this size. For other nodes it is at least the
    /// default. Unit: bytes.
    pub outbox_bytes_max: usize,
    /// Credit of each link.
    pub window: Window,
    /// After a batch, SENDs and RECVACKs wait for the next multiple of this interval, so that the batches of all links
    /// leave together. Zero: they do not wait.
    pub batch_interval: Duration,
    /// The owner calls [`LinkSet::recall`], so every item is kept until it is settled.
    pub allows_recall: bool,
}

impl LinkSetConfig {
    /// Creates settings with the usual limits for each link: 65,536 items, or 64 MiB on a large machine.
    pub fn new(target: Daemon, instance: InstanceName, incarnation: Incarnation) -> Self {
        Self {
            target,
            instance,
            incarnation,
            outbox_items_max: 65_536,
            outbox_bytes_max: OUTBOX_BYTES_DEFAULT.get(),
            window: Window::default(),
            batch_interval: Duration::ZERO,
            allows_recall: false,
        }
    }

    /// Returns the addresses of the receivers in a table that this process connects to.
    fn reachable_addrs(&self, table: &Table) -> BTreeSet<ProcessAddr> {
        table.addrs(self.target).into_iter().filter(|addr| table.is_active_on(self.target, addr.node())).collect()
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
    table: NodeTableWatch,
    hooks: LinkHooks,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// True while buckets move. During that time `item_done` is notified of every finished item.
    buckets_moving: AtomicBool,
    /// Notified when an item is done while buckets move.
    item_done: Notify,
    /// Kinds that all receivers support, as [`Kinds::bits`]. 0 until one has announced its kinds.
    common_kinds: AtomicU64,
    /// Cached result of [`wk_rpc::Table::cluster_node_id`], as a number.
    cluster_node_id: AtomicU16,
}

/// Locked for reading while an item is pushed, and for writing while a table is applied, so that no item misses a move.
#[derive(Default)]
struct Routing {
    routes: Routes<WaitingItem>,
    links: BTreeMap<ProcessAddr, Arc<Link>>,
}

/// Sending end of one link.
struct Link {
    addr: ProcessAddr,
    /// True when the receiver will not return, so that pushed items are lost. Written while the outbox is locked.
    is_receiver_gone: AtomicBool,
    /// Kinds that the last process at this address supported, as [`Kinds::bits`]. 0: there was none.
    supported_kinds: AtomicU64,
    outbox: Mutex<Outbox>,
    /// Run of the receiver that was last connected.
    last_receiver: Mutex<LastReceiver>,
    wake: Notify,
}

impl std::fmt::Debug for LinkSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkSet").field("target", &self.shared.config.target).finish_non_exhaustive()
    }
}

impl LinkSet {
    /// Starts to follow the node table and to connect to every process of the target. Must be called inside a tokio
    /// runtime. The tasks end with `stop`.
    pub fn start(
        config: LinkSetConfig,
        table: NodeTableWatch,
        hooks: LinkHooks,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self::resume(SenderHandover::default(), config, table, hooks, tasks, stop)
    }

    /// Like [`LinkSet::start`], with the items that the previous program of this process left.
    #[must_use]
    pub fn resume(
        handover: SenderHandover,
        config: LinkSetConfig,
        table: NodeTableWatch,
        hooks: LinkHooks,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let routing = RwLock::default();
        let tracker = tasks.clone();
        let buckets_moving = AtomicBool::new(false);
        let item_done = Notify::new();
        let common_kinds = AtomicU64::new(0);
        let cluster_node_id = AtomicU16::new(0);
        let shared = Arc::new(Shared {
            config,
            routing,
            table,
            hooks,
            tasks: tracker,
            stop,
            buckets_moving,
            item_done,
            common_kinds,
            cluster_node_id,
        });
        shared.restore_links(handover);
        shared.apply_table();
        tasks.spawn(moves::follow_table(Arc::clone(&shared)));
        Self { shared }
    }

    /// Sends an item to the owner of `bucket`. While the bucket moves, the item waits for its next owner, and there is
    /// no ticket. The done callback gets `token`; 0: no token.
    pub fn push(
        &self,
        bucket: Bucket,
        kind: Kind,
        body: Bytes,
        retain_until: RetainUntil,
        token: u64,
    ) -> Option<Ticket> {
        let completion = if token == 0 { Completion::Ignore } else { Completion::Token(token) };
        self.push_to_owner(Outgoing { bucket, kind, body, retain_until }, completion, Attempt::First, Link::push_routed)
    }

    /// Like [`LinkSet::push`], for an item that passes on a received one, whose `attempt` it inherits. It is kept until
    /// it is settled.
    pub fn forward(&self, bucket: Bucket, kind: Kind, body: Bytes, attempt: Attempt, token: u64) {
        let item = Outgoing { bucket, kind, body, retain_until: RetainUntil::Settled };
        self.push_to_owner(item, Completion::Token(token), attempt, Link::push_routed);
    }

    /// Like [`LinkSet::push`], but the item can wait until [`LinkSet::flush`]. So a thread outside the runtime wakes
    /// the runtime only once for many items.
    pub fn push_buffered(&self, item: Outgoing, attempt: Attempt, token: u64) -> Option<Ticket> {
        let completion = if token == 0 { Completion::Ignore } else { Completion::Token(token) };
        self.push_to_owner(item, completion, attempt, Link::buffer_routed)
    }

    /// Sends the items of [`LinkSet::push_buffered`].
    pub fn flush(&self) {
        let routing = self.shared.routing.read();
        routing.links.values().filter(|link| link.outbox.lock().can_send()).for_each(|link| link.wake.notify_one());
    }

    /// Exempts the waiting items from [`LinkSetConfig::batch_interval`]. Call [`LinkSet::flush`] afterwards.
    pub fn expedite(&self) {
        self.shared.routing.read().links.values().for_each(|link| link.outbox.lock().expedite());
    }

    /// Like [`LinkSet::push`], but returns a oneshot channel. It completes when the item is done, and fails when the
    /// item can never be done.
    pub fn push_to_owner_acked(&self, item: Outgoing) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.push_to_owner(item, Completion::Waiter(sender), Attempt::First, Link::push_routed);
        receiver
    }

    fn push_to_owner(
        &self,
        item: Outgoing,
        completion: Completion,
        attempt: Attempt,
        push_fn: fn(&Link, Outgoing, Completion, Attempt) -> Ticket,
    ) -> Option<Ticket> {
        let bucket = item.bucket;
        {
            let routing = self.shared.routing.read();
            if let Some(link) = routing.routes.active_owner(bucket).and_then(|owner| routing.links.get(&owner)) {
                return Some(push_fn(link, item, completion, attempt));
            }
        }
        let mut routing = self.shared.routing.write();
        // The bucket may have been opened between the two locks.
        if let Some(link) = routing.routes.active_owner(bucket).and_then(|owner| routing.links.get(&owner)) {
            return Some(push_fn(link, item, completion, attempt));
        }
        routing.routes.push_waiting(bucket, (item, completion, attempt));
        None
    }

    /// Returns the address of the api or the plugin host of the serving node.
    pub fn serving_addr(&self) -> ProcessAddr {
        self.shared.table.get().serving_addr()
    }

    /// Sends an item to the gateway of a connection.
    pub fn push_to_conn(&self, conn: ConnId, item: Outgoing, token: u64) -> Ticket {
        self.push_to(conn.gateway_addr(NodeId(self.shared.cluster_node_id.load(Ordering::Relaxed))), item, token)
    }

    /// Sends an item to the process at an address.
    pub fn push_to(&self, addr: ProcessAddr, item: Outgoing, token: u64) -> Ticket {
        let completion = if token == 0 { Completion::Ignore } else { Completion::Token(token) };
        self.push_with_completion(addr, item, completion)
    }

    /// Sends an item to the process at an address and returns a oneshot channel.
    /// The channel completes when the item is done or the process will not return. It fails when the process does not
    /// support this kind of item.
    pub fn push_to_acked(&self, addr: ProcessAddr, item: Outgoing) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.push_with_completion(addr, item, Completion::Waiter(sender));
        receiver
    }

    fn push_with_completion(&self, addr: ProcessAddr, item: Outgoing, completion: Completion) -> Ticket {
        let link = self.shared.get_or_open_link(addr);
        let ticket = link.push(item, completion);
        // The caller may know a newer table than the links, in which the receiver has returned.
        if link.is_receiver_gone.load(Ordering::Relaxed) && self.shared.is_gone(&self.shared.table.get(), addr) {
            // The receiver is gone, for example a gateway whose node is down. Remove the item now, because no later
            // table would.
            let removed = link.clear_if_gone();
            self.shared.notify_lost(link.with_addr(removed).collect());
        }
        ticket
    }

    /// Settles an item that the caller knows to be done, so that it is not sent again. Returns true if it was not done
    /// before. The done callback is not called.
    pub fn settle(&self, ticket: Ticket) -> bool {
        let link = self.shared.routing.read().links.get(&ProcessAddr::from_raw(ticket.raw_addr)).cloned();
        link.is_some_and(|link| {
            let (was_pending, can_send) = {
                let mut outbox = link.outbox.lock();
                (outbox.settle(ticket.position), outbox.can_send())
            };
            if was_pending {
                // Another item may have waited for the free space.
                if can_send {
                    link.wake.notify_one();
                }
                self.shared.notify_item_done();
            }
            was_pending
        })
    }

    /// Returns the addresses of all processes of the target on **all nodes**, including planned ones.
    pub fn addrs(&self) -> BTreeSet<ProcessAddr> {
        self.shared.config.reachable_addrs(&self.shared.table.get())
    }

    /// Returns the process to which items of a bucket are sent now. `None`: there is none, it is not known yet, or the
    /// bucket moves.
    #[must_use]
    pub fn owner(&self, bucket: Bucket) -> Option<ProcessAddr> {
        self.shared.routing.read().routes.active_owner(bucket)
    }

    /// Returns the validity of a response from the process at `from` about keys of this bucket.
    pub fn response_validity(&self, from: ProcessAddr, bucket: Bucket) -> ResponseValidity {
        self.shared.routing.read().routes.response_validity(from, bucket)
    }

    /// True when every process of the target that has announced its kinds supports this one. False until the first
    /// announcement. An item of a kind that its receiver does not support is lost.
    pub fn supports(&self, kind: Kind) -> bool {
        Kinds::from_bits(self.shared.common_kinds.load(Ordering::Relaxed)).contains(kind)
    }

    /// True when an outbox is full. Then the caller should accept no more work.
    pub fn is_congested(&self) -> bool {
        let config = &self.shared.config;
        let routing = self.shared.routing.read();
        routing.routes.waiting_count() >= config.outbox_items_max
            || routing.links.values().any(|link| link.is_full(config))
    }

    /// Returns the processes whose outboxes are full.
    pub fn congested_addrs(&self) -> Vec<ProcessAddr> {
        let routing = self.shared.routing.read();
        routing.links.values().filter(|link| link.is_full(&self.shared.config)).map(|link| link.addr).collect()
    }

    /// Number of items on all links that wait for settlement, including those that wait for an owner.
    #[must_use]
    pub fn unsettled_count(&self) -> u64 {
        let routing = self.shared.routing.read();
        routing.links.values().map(|link| link.outbox.lock().unsettled_count()).sum::<u64>()
            + routing.routes.waiting_count() as u64
    }

    /// Number of items on all links that are not done, whatever their [`RetainUntil`], including those that wait for an
    /// owner.
    #[must_use]
    pub fn pending_count(&self) -> usize {
        let routing = self.shared.routing.read();
        routing.links.values().map(|link| link.outbox.lock().len()).sum::<usize>() + routing.routes.waiting_count()
    }
}

impl Link {
    fn is_full(&self, config: &LinkSetConfig) -> bool {
        // `LagDetector` detects a slow network only after items have waited in the outbox for 20 s, so an outbox to
        // another node needs room for them.
        let bytes_max = if self.addr.is_local() {
            config.outbox_bytes_max
        } else {
            config.outbox_bytes_max.max(OUTBOX_BYTES_DEFAULT.get())
        };
        let outbox = self.outbox.lock();
        outbox.len() >= config.outbox_items_max || outbox.bytes() >= bytes_max
    }

    fn push(&self, item: Outgoing, completion: Completion) -> Ticket {
        let position = self.outbox.lock().push(item, completion);
        self.wake.notify_one();
        Ticket { raw_addr: self.addr.to_raw(), position }
    }

    /// Removes all items if the receiver is still gone. If it has returned meanwhile, the items stay and are sent to
    /// it.
    fn clear_if_gone(&self) -> Vec<(Outgoing, Completion)> {
        let mut outbox = self.outbox.lock();
        if self.is_receiver_gone.load(Ordering::Relaxed) { outbox.clear() } else { Vec::new() }
    }

    /// Adds the address to items that the receiver will never settle.
    fn with_addr(
        &self,
        items: Vec<(Outgoing, Completion)>,
    ) -> impl Iterator<Item = (ProcessAddr, Outgoing, Completion)> {
        let addr = self.addr;
        items.into_iter().map(move |(item, completion)| (addr, item, completion))
    }

    fn push_routed(&self, item: Outgoing, completion: Completion, attempt: Attempt) -> Ticket {
        let ticket = self.buffer_routed(item, completion, attempt);
        self.wake.notify_one();
        ticket
    }

    /// Adds an item without waking the sending task.
    fn buffer_routed(&self, item: Outgoing, completion: Completion, attempt: Attempt) -> Ticket {
        Ticket { raw_addr: self.addr.to_raw(), position: self.outbox.lock().push_routed(item, completion, attempt) }
    }
}

impl Shared {
    /// Returns the link to an address. Creates it if needed, so that items can be pushed before the first table.
    fn get_or_open_link(self: &Arc<Self>, addr: ProcessAddr) -> Arc<Link> {
        if let Some(link) = self.routing.read().links.get(&addr) {
            return Arc::clone(link);
        }
        let mut routing = self.routing.write();
        let link = routing
            .links
            .entry(addr)
            .or_insert_with(|| self.open_link(addr, LastReceiver::default(), Outbox::new(self.config.window)));
        Arc::clone(link)
    }

    /// Creates the link to an address and starts its task.
    fn open_link(self: &Arc<Self>, addr: ProcessAddr, last_receiver: LastReceiver, outbox: Outbox) -> Arc<Link> {
        // A link to a node that is down is created only to report its items as lost.
        let is_receiver_gone = !addr.is_local() && self.is_gone(&self.table.get(), addr);
        let is_receiver_gone = AtomicBool::new(is_receiver_gone);
        let supported_kinds = AtomicU64::new(0);
        let link = Arc::new(Link {
            addr,
            is_receiver_gone,
            supported_kinds,
            outbox: Mutex::new(outbox.with_recall(self.config.allows_recall)),
            last_receiver: Mutex::new(last_receiver),
            wake: Notify::new(),
        });
        self.tasks.spawn(stream::run_link(Arc::clone(self), Arc::clone(&link)));
        link
    }

    /// True when the receiver at an address will not return. Before the first table that is unknown, and the result is
    /// false.
    fn is_gone(&self, table: &Table, addr: ProcessAddr) -> bool {
        table.epoch > 0 && !table.is_expected_active(self.config.target, addr)
    }

    /// Returns the instance name of a receiver on its node.
    fn receiver_name(&self, link: &Link) -> InstanceName {
        InstanceName { daemon: self.config.target, slot: link.addr.slot() }
    }

    /// Stores the kinds that a receiver has announced.
    fn set_supported_kinds(&self, link: &Link, kinds: Kinds) {
        // Write under the routing lock, so that concurrent updates cannot leave an outdated value.
        let routing = self.routing.write();
        link.supported_kinds.store(kinds.bits(), Ordering::Relaxed);
        self.update_common_kinds(&routing);
    }

    /// Computes the kinds that all receivers support. Receivers that will not return are ignored. So are those that
    /// were never connected, so that a node that comes up or a process that cannot start does not affect the others.
    fn update_common_kinds(&self, routing: &Routing) {
        let live_links = routing.links.values().filter(|link| !link.is_receiver_gone.load(Ordering::Relaxed));
        let kinds = live_links.map(|link| Kinds::from_bits(link.supported_kinds.load(Ordering::Relaxed)));
        if let Some(common) = kinds.filter(|kinds| kinds.bits() != 0).reduce(Kinds::intersection) {
            self.common_kinds.store(common.bits(), Ordering::Relaxed);
        }
    }

    fn notify_lost(&self, lost_items: Vec<(ProcessAddr, Outgoing, Completion)>) {
        let Some(hook) = &self.hooks.on_lost else {
            return self.notify_done(lost_items.into_iter().map(|(.., completion)| completion).collect());
        };
        let mut items = Vec::new();
        let mut others = Vec::new();
        for (receiver, Outgoing { bucket, kind, body, .. }, completion) in lost_items {
            match completion {
                Completion::Token(token) => items.push(LostItem { receiver, kind, bucket, body, token }),
                other => others.push(other),
            }
        }
        if !items.is_empty() {
            hook(items);
        }
        self.notify_done(others);
    }

    fn notify_done(&self, done: Vec<Completion>) {
        let mut tokens = Vec::with_capacity(done.len());
        for completion in done {
            match completion {
                Completion::Ignore => {}
                Completion::Token(token) => tokens.push(token),
                // The waiter may be gone.
                Completion::Waiter(waiter) => drop(waiter.send(())),
            }
        }
        if !tokens.is_empty() {
            (self.hooks.on_done)(&tokens);
        }
        self.notify_item_done();
    }
}
