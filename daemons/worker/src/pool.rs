//! Event loop shared by all pools. Each round waits for events, takes all of them from the inbox, lets the pool decide, and acknowledges epochs of
//! the node table. Each pool implements [`Decisions`].

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use wk_link::sender::{Lost, Poisoned};
use wk_link::{Delivery, Kind, PeerEvent};
use wk_rpc::{Part, Table, TableWatch};
use wk_telemetry::IntCounter;

use crate::clock::now;
use crate::inbox::{Event, Inbox};
use crate::limits::{DRAIN_MAX, TICK};
use crate::origin::{Now, Origin, Sender};
use crate::peers::Peers;
use crate::state::State;

/// Calls of a pool to the cluster that are in flight.
pub type Calls<R> = FuturesUnordered<BoxFuture<'static, R>>;

/// Callbacks of a pool. None of them waits.
pub trait Decisions: Send + 'static {
    /// Control calls.
    type Ask: Debug + Send + 'static;
    /// Replies to calls to the cluster.
    type Reply: Send + 'static;

    /// Senders of the pool.
    fn peers(&mut self) -> &mut Peers;
    /// Handles a new node table; `before` is the previous one.
    fn table(&mut self, table: &Table, before: &Table, now: Now);
    /// True for items that complete work in progress. A draining pool still accepts them.
    fn finishes(kind: Kind) -> bool {
        let _ = kind;
        false
    }
    /// Handles the first contact with a new incarnation of a sender.
    fn met(&mut self, sender: Sender);
    /// Handles one received item.
    fn deliver(&mut self, sender: Sender, item: Delivery, now: Now);
    /// Handles tokens of outgoing items that are settled.
    fn done(&mut self, tokens: &[u64]);
    /// Handles outgoing items whose receiver is permanently gone.
    fn lost(&mut self, lost: Vec<Lost>) {
        self.done(&lost.iter().map(|item| item.token).collect::<Vec<_>>());
    }
    /// Handles an outgoing item that two receivers were handling when they crashed.
    fn poisoned(&mut self, item: &Poisoned);
    /// Handles a control call.
    fn ask(&mut self, ask: Self::Ask, now: Now);
    /// Handles a reply of the cluster.
    fn reply(&mut self, reply: Self::Reply, now: Now);
    /// Runs every [`TICK`].
    fn tick(&mut self, now: Now);
    /// Saves batched state at once, because a sender is lost or this process is about to end.
    fn save_now(&mut self) {}
    /// Sends the output of all events that were handled in this round.
    fn flush(&mut self, calls: &Calls<Self::Reply>, now: Now);
    /// True if the last flush stopped early to give other tasks of the process a turn.
    fn goes_on(&self) -> bool {
        false
    }
    /// True when the pool can serve requests.
    fn is_ready(&self) -> bool;
    /// True when the pool has finished all work that `table` requires before buckets move.
    fn has_let_go(&self, table: &Table) -> bool;
    /// True when no work is left that a graceful stop has to wait for.
    fn is_idle(&self) -> bool;
    /// Last step of a graceful stop.
    fn finish(&mut self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// State of a pool's task.
#[derive(Debug)]
pub struct Task<P: Decisions> {
    /// Acknowledges epochs of the node table for this pool.
    pub part: Part,
    pub inbox: Arc<Inbox<P::Ask>>,
    pub table: TableWatch,
    /// Readiness and counts, read by the process.
    pub state: Arc<State>,
    /// Counts received items.
    pub items: IntCounter,
    /// Counts outgoing items that crashed two receivers.
    pub poisoned: IntCounter,
    pub pool: P,
}

impl<P: Decisions> Task<P> {
    /// Runs until `stop`, then drains: waits until the work in progress is done, at most [`DRAIN_MAX`]. Items that are not done by then stay
    /// unsettled and are replayed after the restart.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut calls = Calls::new();
        let mut events = Vec::new();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut draining = None;
        let (mut table, mut acked) = (self.take_table(&Table::default()), 0);
        loop {
            // Cancel safe: waiting takes nothing out of any queue; a finished call is returned by the same poll that removes it.
            tokio::select! {
                () = self.inbox.wait() => {}
                () = yield_now(), if self.pool.goes_on() => {}
                Some(reply) = calls.next(), if !calls.is_empty() => self.pool.reply(reply, now()),
                _ = tick.tick() => self.pool.tick(now()),
                _ = self.table.changed() => table = self.take_table(&table),
                () = stop.cancelled(), if draining.is_none() => {
                    draining = Some(Instant::now() + DRAIN_MAX);
                    self.pool.save_now();
                }
            }
            self.inbox.take(&mut events);
            let at = now();
            for mut event in events.drain(..) {
                if draining.is_some()
                    && let Event::Items(_, items) = &mut event
                {
                    // Accept nothing new: it is replayed after the restart, in order.
                    items.retain(|item| P::finishes(item.kind));
                }
                self.event(event, at);
            }
            self.pool.flush(&calls, at);
            self.state.set_ready(self.pool.is_ready());
            if acked != table.epoch && self.pool.has_let_go(&table) {
                acked = table.epoch;
                self.part.ack_epoch(acked);
            }
            if draining.is_some_and(|until| self.pool.is_idle() || Instant::now() >= until) {
                break;
            }
        }
        self.pool.finish().await;
        self.pool.peers().drained();
    }

    fn take_table(&mut self, before: &Table) -> Arc<Table> {
        let table = self.table.get();
        self.pool.table(&table, before, now());
        table
    }

    fn event(&mut self, event: Event<P::Ask>, at: Now) {
        match event {
            Event::Items(peer, items) => {
                let sender = self.pool.peers().meet(&peer);
                self.items.inc_by(u64::try_from(items.len()).unwrap_or(0));
                for item in items {
                    self.pool.peers().begin(Origin::new(sender.id, item.position), item.replay);
                    self.pool.deliver(sender, item, at);
                }
                self.pool.peers().rest();
            }
            Event::Peer(peer, PeerEvent::Up { fresh: true }) => {
                let sender = self.pool.peers().meet(&peer);
                self.pool.met(sender);
            }
            Event::Peer(peer, PeerEvent::Gone) => self.pool.peers().gone(&peer),
            Event::Peer(_, PeerEvent::Lost) => self.pool.save_now(),
            Event::Peer(..) => {}
            Event::Done(tokens) => self.pool.done(&tokens),
            Event::Lost(items) => self.pool.lost(items),
            Event::Poisoned(item) => {
                self.poisoned.inc();
                self.pool.poisoned(&item);
            }
            Event::Ask(ask) => self.pool.ask(ask, at),
        }
    }
}
