//! Callbacks of the push pool. [`PushWorker`] decides.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep};
use wk_link::item::{Body as _, FrameOut};
use wk_link::sender::{LostItem, PoisonedItem};
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_rpc::{ClusterDataClient, Row, Table};
use wk_types::features::CONVERSATIONS;
use wk_types::{Bucket, Daemon, InstanceName};

use super::command_acks::{self, CursorUpdates};
use super::frames::Target;
use super::handler::{Output as _, PushWorker};
use super::output::Links;
use super::retry::RetryPolicy;
use crate::clock::now;
use crate::fault::{Bug, Fault};
use crate::limits::{DRAIN_TIMEOUT, PROPOSE_COMMANDS_MAX, TICK_INTERVAL};
use crate::metrics::PushMetrics;
use crate::origin::{Now, Origin, Sender};
use crate::peers::Peers;
use crate::pool::{Calls, PoolHandler};
use crate::state::PoolState;

/// Push pool. It has no control calls.
#[derive(Debug)]
pub struct PushPool {
    pub instance: InstanceName,
    pub push: PushWorker,
    pub links: Links,
    /// Client for the positions of users in command logs.
    pub cluster: ClusterDataClient,
    /// Rules for resends.
    pub policy: RetryPolicy,
    /// Readiness and counts, read by the process.
    pub state: Arc<PoolState>,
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
    FailedUpdates(CursorUpdates),
    /// State of the messages that are due for a resend. `None`: the call has failed.
    CurrentMessages(Option<Vec<pb::Current>>),
}

/// Number of ticks between two counts of the frames that wait for a RECVACK.
const UNACKED_COUNT_TICKS: u64 = 10;

impl PoolHandler for PushPool {
    type Control = ();
    type Reply = Reply;

    fn peers(&mut self) -> &mut Peers {
        &mut self.links.peers
    }

    fn on_table(&mut self, table: &Table, previous: &Table, now: Now) {
        if table.epoch > 0 {
            self.push.plugin_host(table.instances_of(Daemon::PluginHost).any(Row::is_dialable), now);
        }
        let pool = self.instance.daemon;
        self.push.on_table(table);
        let changed = !table.has_same_owners(previous, pool);
        if !table.is_moving(pool) && (changed || previous.is_moving(pool)) {
            // Drop the sessions of buckets that have moved away, or whose move to this worker was cancelled.
            self.push.retain_owned(|uid| {
                table.owner(pool, Bucket::for_key(uid)).is_none_or(|owner| owner == self.instance.process_addr())
            });
        }
    }

    fn on_new_sender(&mut self, sender: Sender) {
        self.push.on_new_sender(sender);
    }

    fn on_item(&mut self, sender: Sender, item: Delivery, _: Now) {
        let origin = Origin::new(sender.id, item.position);
        self.fault.check(&item.body);
        self.push.on_item(sender, item, &mut self.links);
        if self.bug == Some(Bug::EarlySettlement) {
            self.links.peers.settle(origin);
        }
    }

    fn on_settled(&mut self, tokens: &[u64]) {
        self.push.on_settled(tokens, &mut self.links);
    }

    /// UNTIL 0.4: remove this method. A gateway whose upgrade was rolled back does not support one frame for many
    /// connections. So send the frame again, once for each connection.
    fn on_lost(&mut self, lost_item: Vec<LostItem>) {
        for LostItem { kind, body, token, .. } in lost_item {
            let is_unknown = kind == Kind::FrameOut && !self.links.gateways.supports(kind);
            let frame_out = FrameOut::decode(&body).ok().filter(|_| is_unknown);
            let conns = frame_out
                .iter()
                .flat_map(|frame_out| frame_out.conns())
                .filter_map(|conn| self.push.sessions().get(conn));
            let targets: Vec<Target> = conns.map(Target::new).collect();
            match frame_out {
                Some(frame_out) if !targets.is_empty() => self.links.send_frame(&targets, frame_out.frame, token),
                _ => self.on_settled(&[token]),
            }
        }
    }

    fn on_poisoned(&mut self, item: &PoisonedItem) {
        // This frame has crashed two gateways. Its Deliver continues without it.
        self.push.on_settled(&[item.token], &mut self.links);
    }

    fn on_control(&mut self, (): (), _: Now) {}

    fn on_reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::FailedUpdates(failed) => self.push.command_acks.requeue(failed),
            Reply::CurrentMessages(current) => self.push.resend(current.as_deref(), now, &mut self.links),
        }
    }

    fn on_tick(&mut self, now: Now) {
        let mut hasher = self.jitter.build_hasher();
        hasher.write_u64(now.mono_ms);
        let jitter_ms = hasher.finish() % self.policy.scan_interval_ms.max(1);
        self.push.tick(now, jitter_ms, &mut self.links);
        if let Some(notices) = &mut self.links.notices {
            notices.tick(now.mono_ms);
        }
        let unsettled = self.links.peers.unsettled();
        self.ticks += 1;
        if self.ticks.is_multiple_of(UNACKED_COUNT_TICKS) {
            let unacked = u64::try_from(self.push.unacked_count()).unwrap_or(0);
            self.state.retry_entries.store(unacked, Ordering::Relaxed);
        }
        self.state.connections.store(u64::try_from(self.push.sessions().len()).unwrap_or(0), Ordering::Relaxed);
        self.metrics.update(&self.push, unsettled, self.state.retry_entries.load(Ordering::Relaxed));
    }

    fn flush(&mut self, calls: &Calls<Reply>, now: Now) {
        self.push.run(now, &mut self.links);
        if let Some(updates) = self.push.command_acks.take_due(now.mono_ms) {
            calls.push(Box::pin(write_cursors(self.cluster.clone(), updates).map(Reply::FailedUpdates)));
        }
        if let Some(copies) = self.push.resends_to_check() {
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move {
                Reply::CurrentMessages(
                    cluster
                        .current_messages(&copies)
                        .await
                        .inspect_err(|err| tracing::debug!(%err, "resends wait for the cluster"))
                        .ok(),
                )
            }));
        }
    }

    fn has_more_work(&self) -> bool {
        self.push.yielded()
    }

    fn is_ready(&self) -> bool {
        self.push.knows_all_sessions()
    }

    /// At the end of a move, nothing is being delivered, and the sessions of the receivers are known.
    fn can_ack_epoch(&self, table: &Table) -> bool {
        !table.is_pool_held(self.instance.daemon) || (self.push.knows_all_sessions() && self.push.is_idle())
    }

    fn is_idle(&self) -> bool {
        self.push.is_idle() && self.links.gateways.pending_count() == 0
    }

    /// Writes confirmed commands. Reports all missed messages now, because the next process does not know them.
    async fn finish(&mut self) {
        self.push.retain_owned(|_| false);
        let far_future = Now { mono_ms: u64::MAX, ..now() };
        if self.push.report_missed(far_future, &mut self.links) {
            let deadline = Instant::now() + DRAIN_TIMEOUT / 4;
            while let Some(notices) =
                self.links.notices.as_mut().filter(|notices| notices.pending() > 0 && Instant::now() < deadline)
            {
                notices.tick(now().mono_ms);
                sleep(TICK_INTERVAL).await;
            }
        }
        let failed = write_cursors(self.cluster.clone(), self.push.command_acks.take()).await;
        if !failed.is_empty() {
            tracing::warn!(
                positions = failed.len(),
                "confirmations of commands are not saved: users will get these commands again"
            );
        }
    }
}

/// Writes positions. Returns those that could not be written.
async fn write_cursors(cluster: ClusterDataClient, updates: CursorUpdates) -> CursorUpdates {
    let mut failed = Vec::new();
    // A cluster that does not support conversations yet cannot store positions.
    for chunk in updates.chunks(PROPOSE_COMMANDS_MAX).filter(|_| cluster.feature_level() >= CONVERSATIONS) {
        if let Err(err) = cluster.propose(chunk.iter().map(command_acks::to_cluster_command).collect()).await {
            tracing::debug!(%err, "confirmations of commands are not saved yet");
            failed.extend_from_slice(chunk);
        }
    }
    failed
}
