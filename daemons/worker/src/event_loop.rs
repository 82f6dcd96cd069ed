//! Event loop shared by all pools. Each round waits for events, takes all of them from the inbox, lets the pool decide,
//! and acknowledges epochs of the node table. Each pool implements [`PoolHandler`].

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use wk_link::sender::{LostItem, PoisonedItem};
use wk_link::{Delivery, Kind, PeerEvent, RefusedItem};
use wk_os::clock::until_next_tick;
use wk_rpc::{EpochAcker, NodeTableWatch, Table};
use wk_telemetry::IntCounter;
use wk_types::{Daemon, InstanceName};

use crate::clock::now;
use crate::gateways::GatewayTracker;
use crate::inbox::{Event, Inbox};
use crate::limits::{DRAIN_TIMEOUT, LEADER_RETRY_DELAY, TICK_INTERVAL};
use crate::peers::Peers;
use crate::state::PoolState;
use crate::types::{Now, SenderInfo, SettleToken};

/// Calls of a pool to the cluster that are in flight.
pub type PendingCalls<R> = FuturesUnordered<BoxFuture<'static, R>>;

/// Callbacks of a pool. None of them waits.
pub trait PoolHandler: Send + 'static {
    /// Control calls.
    type Control: Debug + Send + 'static;
    /// Replies to calls to the cluster.
    type Reply: Send + 'static;

    /// Senders of the pool.
    fn peers(&mut self) -> &mut Peers;
    /// Handles a new node table.
    fn on_table(&mut self, table: &Table, previous: &Table, now: Now);
    /// True for items that complete work in progress. A draining pool still accepts them.
    fn accepts_in_drain(kind: Kind) -> bool {
        let _ = kind;
        false
    }
    /// Handles the first contact with a new incarnation of a sender.
    fn on_new_sender(&mut self, sender: SenderInfo);
    /// Handles one received item.
    fn on_item(&mut self, sender: SenderInfo, item: Delivery, now: Now);
    /// Handles tokens of outgoing items that are settled.
    fn on_settled(&mut self, tokens: &[u64]);
    /// Handles an outgoing item that was settled with a refusal. [`PoolHandler::on_settled`] follows.
    fn on_refused(&mut self, _item: &RefusedItem) {}
    /// Handles outgoing items whose receiver is permanently gone.
    fn on_lost(&mut self, lost_items: Vec<LostItem>) {
        self.on_settled(&lost_items.iter().map(|item| item.token).collect::<Vec<_>>());
    }
    /// Handles an outgoing item that two receivers were handling when they crashed.
    fn on_poisoned(&mut self, item: &PoisonedItem);
    /// Handles a control call.
    fn on_control(&mut self, call: Self::Control, now: Now);
    /// Handles a reply of the cluster.
    fn on_reply(&mut self, reply: Self::Reply, now: Now);
    /// Runs every [`TICK_INTERVAL`].
    fn on_tick(&mut self, now: Now);
    /// The tracker of a pool that waits for the sessions of all gateways.
    fn gateways(&mut self) -> Option<&mut GatewayTracker> {
        None
    }
    /// True while there are retries for which [`TICK_INTERVAL`] is too coarse.
    fn has_retries(&self) -> bool {
        false
    }
    /// Runs every [`LEADER_RETRY_DELAY`] while [`PoolHandler::has_retries`] is true.
    fn on_retry_tick(&mut self, _now: Now) {}
    /// Saves batched state at once, because a sender is lost or this process is about to end.
    fn save_now(&mut self) {}
    /// Sends the output of all events that were handled in this round.
    fn flush(&mut self, calls: &PendingCalls<Self::Reply>, now: Now);
    /// True if the last flush stopped early to give other tasks of the process a turn.
    fn has_more_work(&self) -> bool {
        false
    }
    /// True when the pool can serve requests.
    fn is_ready(&self) -> bool;
    /// True when the pool has finished all work that `table` requires before buckets move.
    fn can_ack_epoch(&self, table: &Table) -> bool;
    /// True when no work is left that a graceful stop has to wait for.
    fn is_idle(&self) -> bool;
    /// Last step of a graceful stop. The process ends about a second after `deadline`.
    fn finish(&mut self, _deadline: Instant) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// State of a pool's task.
#[derive(Debug)]
pub struct EventLoop<P: PoolHandler> {
    pub instance: InstanceName,
    /// Acknowledges epochs of the node table for this pool.
    pub epoch_acker: EpochAcker,
    pub inbox: Arc<Inbox<P::Control>>,
    pub table: NodeTableWatch,
    /// Readiness and counts, read by the process.
    pub state: Arc<PoolState>,
    /// Counts received items.
    pub items_total: IntCounter,
    /// Counts outgoing items that crashed two receivers.
    pub poisoned_total: IntCounter,
    pub pool: P,
}

impl<P: PoolHandler> EventLoop<P> {
    /// Runs until `stop`, then drains: waits until the work in progress is done, at most [`DRAIN_TIMEOUT`]. Items that
    /// are not done by then stay unsettled and are replayed after the restart.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut calls = PendingCalls::new();
        let mut events = Vec::new();
        let mut tick = tokio::time::interval_at(Instant::now() + until_next_tick(TICK_INTERVAL), TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut retry_tick = tokio::time::interval(LEADER_RETRY_DELAY);
        retry_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut drain_deadline = None;
        let mut table = self.apply_table(&Table::default());
        let mut acked_epoch = 0;
        let deadline = loop {
            // Cancel safe: waiting takes nothing out of any queue; a finished call is returned by the same poll that
            // removes it.
            tokio::select! {
                () = self.inbox.wait() => {}
                () = yield_now(), if self.pool.has_more_work() => {}
                Some(reply) = calls.next(), if !calls.is_empty() => self.pool.on_reply(reply, now()),
                _ = tick.tick() => self.tick(&table),
                _ = retry_tick.tick(), if self.pool.has_retries() => self.pool.on_retry_tick(now()),
                _ = self.table.changed() => table = self.apply_table(&table),
                () = stop.cancelled(), if drain_deadline.is_none() => {
                    drain_deadline = Some(Instant::now() + DRAIN_TIMEOUT);
                    self.pool.save_now();
                }
            }
            self.inbox.drain_into(&mut events);
            let round_time = now();
            for mut event in events.drain(..) {
                if drain_deadline.is_some()
                    && let Event::Items(_, items) = &mut event
                {
                    // Accept nothing new: it is replayed after the restart, in order.
                    items.retain(|item| P::accepts_in_drain(item.kind));
                }
                self.dispatch(event, round_time);
            }
            self.pool.flush(&calls, round_time);
            self.state.set_ready(self.pool.is_ready());
            if acked_epoch != table.epoch && self.pool.can_ack_epoch(&table) {
                acked_epoch = table.epoch;
                self.epoch_acker.ack_epoch(acked_epoch);
            }
            if let Some(deadline) = drain_deadline
                && (self.pool.is_idle() || Instant::now() >= deadline)
            {
                break deadline;
            }
        };
        self.pool.finish(deadline).await;
        self.pool.peers().mark_drained();
    }

    /// Also reports the gateways of other nodes that keep this worker waiting. Without buckets, its wait harms nobody.
    fn tick(&mut self, table: &Table) {
        let now = now();
        self.pool.on_tick(now);
        let Some(gateways) = self.pool.gateways() else { return };
        for (addr, duration) in gateways.overdue_gateways(Duration::from_millis(now.mono_ms)) {
            let local_addr = Some(self.instance.process_addr());
            if table.owners(self.instance.daemon).any(|owners| owners.contains(&local_addr)) {
                let watch = self.table.clone();
                let gateway = InstanceName { daemon: Daemon::Gateway, slot: addr.slot() };
                // The task ends with the deadline of its call.
                tokio::spawn(async move { watch.report_link_failure(addr.node(), gateway, duration).await });
            }
        }
    }

    fn apply_table(&mut self, previous: &Table) -> Arc<Table> {
        let table = self.table.get();
        self.pool.on_table(&table, previous, now());
        table
    }

    fn dispatch(&mut self, event: Event<P::Control>, now: Now) {
        match event {
            Event::Items(peer, items) => {
                let sender = self.pool.peers().register(&peer);
                self.items_total.inc_by(u64::try_from(items.len()).unwrap_or(0));
                for item in items {
                    self.pool.peers().begin_item(SettleToken::new(sender.id, item.position), item.attempt.is_replay());
                    self.pool.on_item(sender, item, now);
                }
                self.pool.peers().end_item();
            }
            Event::Peer(peer, PeerEvent::Connected { is_first_stream: true }) => {
                let sender = self.pool.peers().register(&peer);
                self.pool.on_new_sender(sender);
            }
            Event::Peer(peer, PeerEvent::Removed) => self.pool.peers().remove(&peer),
            Event::Peer(_, PeerEvent::Disconnected) => self.pool.save_now(),
            Event::Peer(..) => {}
            Event::Settled(tokens) => self.pool.on_settled(&tokens),
            Event::Refused(items) => items.iter().for_each(|item| self.pool.on_refused(item)),
            Event::Lost(items) => self.pool.on_lost(items),
            Event::Poisoned(item) => {
                self.poisoned_total.inc();
                self.pool.on_poisoned(&item);
            }
            Event::Control(call) => self.pool.on_control(call, now),
        }
    }
}
