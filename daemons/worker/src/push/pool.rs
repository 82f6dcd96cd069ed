//! Callbacks of the push pool. [`Push`] decides.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep};
use wk_link::item::{Body as _, FrameOut};
use wk_link::sender::{Lost, Poisoned};
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_rpc::{ClusterData, Row, Table};
use wk_types::features::CONVERSATIONS;
use wk_types::{Bucket, Daemon, InstanceName};

use super::commands::{self, Unwritten};
use super::frames::To;
use super::handle::{Out as _, Push};
use super::out::Links;
use super::retry::Policy;
use crate::clock::now;
use crate::fault::{Bug, Fault};
use crate::limits::{DRAIN_MAX, PROPOSE_COMMANDS_MAX, TICK};
use crate::metrics::PushMetrics;
use crate::origin::{Now, Origin, Sender};
use crate::peers::Peers;
use crate::pool::{Calls, Decisions};
use crate::state::State;

/// Push pool. It has no control calls.
#[derive(Debug)]
pub struct PushPool {
    pub me: InstanceName,
    pub push: Push,
    pub links: Links,
    /// Client for the positions of users in command logs.
    pub cluster: ClusterData,
    /// Rules for resends.
    pub policy: Policy,
    /// Readiness and counts, read by the process.
    pub state: Arc<State>,
    pub metrics: PushMetrics,
    /// Fault injection for tests.
    pub fault: Fault,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<Bug>,
    /// Number of ticks so far.
    pub ticks: u64,
    /// Random seed that spreads the resends of several workers over time.
    pub jitter: RandomState,
}

/// Result of a call to the cluster.
#[derive(Debug)]
pub enum Reply {
    /// Positions in command logs that could not be written.
    Unwritten(Unwritten),
    /// State of the messages that are due for a resend. `None`: the call has failed.
    Current(Option<Vec<pb::Current>>),
}

/// Number of ticks between two counts of the frames that wait for a RECVACK.
const COUNT_EVERY: u64 = 10;

impl Decisions for PushPool {
    type Ask = ();
    type Reply = Reply;

    fn peers(&mut self) -> &mut Peers {
        &mut self.links.peers
    }

    fn table(&mut self, table: &Table, before: &Table, now: Now) {
        if table.epoch > 0 {
            self.push.plugin_host(table.instances_of(Daemon::PluginHost).any(Row::dialable), now);
        }
        let pool = self.me.daemon;
        self.push.table(table);
        let changed = !table.same_owners(before, pool);
        if !table.is_moving(pool) && (changed || before.is_moving(pool)) {
            // Drop the sessions of buckets that have moved away, or whose move to this worker was cancelled.
            self.push.keep(|uid| table.owner(pool, Bucket::of(uid)).is_none_or(|owner| owner == self.me.place()));
        }
    }

    fn met(&mut self, sender: Sender) {
        self.push.met(sender);
    }

    fn deliver(&mut self, sender: Sender, item: Delivery, _: Now) {
        let origin = Origin::new(sender.id, item.position);
        self.fault.check(&item.body);
        self.push.deliver(sender, item, &mut self.links);
        if self.bug == Some(Bug::EarlySettlement) {
            self.links.peers.settle(origin);
        }
    }

    fn done(&mut self, tokens: &[u64]) {
        self.push.done(tokens, &mut self.links);
    }

    /// UNTIL 0.4: remove this method. A gateway whose upgrade was rolled back does not support one frame for many connections. So send the frame
    /// again, once for each connection.
    fn lost(&mut self, lost: Vec<Lost>) {
        for Lost { kind, body, token, .. } in lost {
            let is_unknown = kind == Kind::FrameOut && !self.links.gateways.knows(kind);
            let out = FrameOut::decode(&body).ok().filter(|_| is_unknown);
            let conns = out.iter().flat_map(|out| out.conns()).filter_map(|conn| self.push.sessions().get(conn));
            let to: Vec<To> = conns.map(To::new).collect();
            match out {
                Some(out) if !to.is_empty() => self.links.frame(&to, out.frame, token),
                _ => self.done(&[token]),
            }
        }
    }

    fn poisoned(&mut self, item: &Poisoned) {
        // This frame has crashed two gateways. Its Deliver continues without it.
        self.push.done(&[item.token], &mut self.links);
    }

    fn ask(&mut self, (): (), _: Now) {}

    fn reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::Unwritten(unwritten) => self.push.confirmed.again(unwritten),
            Reply::Current(current) => self.push.resend(current.as_deref(), now, &mut self.links),
        }
    }

    fn tick(&mut self, now: Now) {
        let mut hasher = self.jitter.build_hasher();
        hasher.write_u64(now.mono_ms);
        let jitter_ms = hasher.finish() % self.policy.scan_ms.max(1);
        self.push.tick(now, jitter_ms, &mut self.links);
        if let Some(notices) = &mut self.links.notices {
            notices.tick(now.mono_ms);
        }
        let unsettled = self.links.peers.unsettled();
        self.ticks += 1;
        if self.ticks.is_multiple_of(COUNT_EVERY) {
            let retry = u64::try_from(self.push.unacked()).unwrap_or(0);
            self.state.retry_entries.store(retry, Ordering::Relaxed);
        }
        self.state.connections.store(u64::try_from(self.push.sessions().len()).unwrap_or(0), Ordering::Relaxed);
        self.metrics.update(&self.push, unsettled, self.state.retry_entries.load(Ordering::Relaxed));
    }

    fn flush(&mut self, calls: &Calls<Reply>, now: Now) {
        self.push.run(now, &mut self.links);
        if let Some(confirmed) = self.push.confirmed.due(now.mono_ms) {
            calls.push(Box::pin(write(self.cluster.clone(), confirmed).map(Reply::Unwritten)));
        }
        if let Some(copies) = self.push.resends_to_check() {
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move {
                Reply::Current(cluster.current(&copies).await.inspect_err(|err| tracing::debug!(%err, "resends wait for the cluster")).ok())
            }));
        }
    }

    fn goes_on(&self) -> bool {
        self.push.is_cut()
    }

    fn is_ready(&self) -> bool {
        self.push.complete()
    }

    /// At the end of a move, nothing is being delivered, and the sessions of the receivers are known.
    fn has_let_go(&self, table: &Table) -> bool {
        !table.held(self.me.daemon) || (self.push.complete() && self.push.is_idle())
    }

    fn is_idle(&self) -> bool {
        self.push.is_idle() && self.links.gateways.owed() == 0
    }

    /// Writes confirmed commands. Reports all missed messages now, because the next process does not know them.
    async fn finish(&mut self) {
        self.push.keep(|_| false);
        let after_all = Now { mono_ms: u64::MAX, ..now() };
        if self.push.tell_missed(after_all, &mut self.links) {
            let until = Instant::now() + DRAIN_MAX / 4;
            while let Some(notices) = self.links.notices.as_mut().filter(|notices| notices.owed() > 0 && Instant::now() < until) {
                notices.tick(now().mono_ms);
                sleep(TICK).await;
            }
        }
        let unwritten = write(self.cluster.clone(), self.push.confirmed.take()).await;
        if !unwritten.is_empty() {
            tracing::warn!(positions = unwritten.len(), "confirmations of commands are not saved: users will get these commands again");
        }
    }
}

/// Writes positions. Returns those that could not be written.
async fn write(cluster: ClusterData, confirmed: Unwritten) -> Unwritten {
    let mut unwritten = Vec::new();
    // A cluster that does not support conversations yet cannot store positions.
    for part in confirmed.chunks(PROPOSE_COMMANDS_MAX).filter(|_| cluster.features() >= CONVERSATIONS) {
        if let Err(err) = cluster.propose(part.iter().map(commands::change).collect()).await {
            tracing::debug!(%err, "confirmations of commands are not saved yet");
            unwritten.extend_from_slice(part);
        }
    }
    unwritten
}
