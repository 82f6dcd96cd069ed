//! Callbacks of the push pool. [`PushWorker`] decides.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep};
use wk_link::Delivery;
use wk_link::sender::PoisonedItem;
use wk_proto::cluster::v1 as pb;
use wk_rpc::{ClusterDataClient, InstanceRow, Table};
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_CONVERSATIONS};
use wk_types::{Bucket, Daemon, InstanceName};

use super::command_acks::AckedRange;
use super::counters::update_metrics;
use super::handler::PushWorker;
use super::output::Links;
use super::retry::RetryPolicy;
use crate::clock::now;
use crate::event_loop::{PendingCalls, PoolHandler};
use crate::fault::{FaultInjector, InjectedBug};
use crate::gateways::GatewayTracker;
use crate::limits::{DRAIN_TIMEOUT, PROPOSE_COMMANDS_MAX, TICK_INTERVAL};
use crate::metrics::PushMetrics;
use crate::moves::is_planned_move;
use crate::peers::Peers;
use crate::state::PoolState;
use crate::types::{Now, SenderInfo, SettleToken};

/// Push pool. It has no control calls.
#[derive(Debug)]
pub struct PushPool {
    pub instance: InstanceName,
    pub worker: PushWorker,
    pub links: Links,
    /// Client for the cursors of users in command channels.
    pub cluster: ClusterDataClient,
    /// Rules for resends.
    pub policy: RetryPolicy,
    /// Readiness and counts, read by the process.
    pub state: Arc<PoolState>,
    pub metrics: PushMetrics,
    /// Fault injection for tests.
    pub fault: FaultInjector,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<InjectedBug>,
    /// [`InjectedBug::SolePushStalls`] applies at the moment.
    pub is_stalled: bool,
    /// Number of ticks so far.
    pub ticks: u64,
    /// Random seed that spreads the resends of several workers over time.
    pub jitter_seed: RandomState,
}

/// Result of a call to the cluster.
#[derive(Debug)]
pub enum Reply {
    /// Cursors in command channels that could not be written.
    FailedAcks(Vec<AckedRange>),
    /// State of the messages that are due for a resend. `None`: the call has failed.
    CurrentMessages(Option<Vec<pb::CurrentMessage>>),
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
            self.worker.set_plugin_host_running(
                table.serving_row(Daemon::PluginHost).is_some_and(InstanceRow::is_dialable),
                now,
            );
        }
        let daemon = self.instance.daemon;
        self.worker.on_table(table);
        self.is_stalled = self.bug == Some(InjectedBug::SolePushStalls)
            && table.owners(daemon).all(|[owner, _]| owner == Some(self.instance.process_addr()));
        let owners_changed = !table.has_same_owners(previous, daemon);
        if !table.is_moving(daemon) && (owners_changed || previous.is_moving(daemon)) {
            // Drop the sessions of buckets that have moved away, or whose move to this worker was cancelled.
            self.worker.retain_owned(|uid| {
                table.owner(daemon, Bucket::for_key(uid)).is_none_or(|owner| owner == self.instance.process_addr())
            });
        }
    }

    fn on_new_sender(&mut self, sender: SenderInfo) {
        self.worker.on_new_sender(sender);
    }

    fn on_item(&mut self, sender: SenderInfo, item: Delivery, _: Now) {
        let settle_token = SettleToken::new(sender.id, item.position);
        self.fault.abort_on_match(&item.body);
        self.worker.on_item(sender, item, &mut self.links);
        if self.bug == Some(InjectedBug::EarlySettlement) {
            self.links.peers.settle(settle_token);
        }
    }

    fn on_settled(&mut self, tokens: &[u64]) {
        self.worker.on_settled(tokens, &mut self.links);
    }

    fn on_poisoned(&mut self, item: &PoisonedItem) {
        // This frame has crashed two gateways. Its Deliver continues without it.
        self.worker.on_settled(&[item.token], &mut self.links);
    }

    fn on_control(&mut self, (): (), _: Now) {}

    fn on_reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::FailedAcks(failed) => self.worker.command_acks.requeue(failed),
            Reply::CurrentMessages(current) => self.worker.resend(current.as_deref(), now, &mut self.links),
        }
    }

    fn on_tick(&mut self, now: Now) {
        let mut hasher = self.jitter_seed.build_hasher();
        hasher.write_u64(now.mono_ms);
        let jitter_ms = hasher.finish() % self.policy.scan_interval_ms.max(1);
        self.worker.tick(now, jitter_ms, &mut self.links);
        if let Some(notices) = &mut self.links.notices {
            notices.tick(now.mono_ms);
        }
        let unsettled = self.links.peers.unsettled();
        self.ticks += 1;
        if self.ticks.is_multiple_of(UNACKED_COUNT_TICKS) {
            let unacked = u64::try_from(self.worker.unacked_count()).unwrap_or(0);
            self.state.unacked_frames.store(unacked, Ordering::Relaxed);
        }
        self.state.connections.store(u64::try_from(self.worker.sessions().len()).unwrap_or(0), Ordering::Relaxed);
        update_metrics(&self.metrics, &self.worker, unsettled, self.state.unacked_frames.load(Ordering::Relaxed));
    }

    fn flush(&mut self, calls: &PendingCalls<Reply>, now: Now) {
        if !self.is_stalled {
            self.worker.process_queue(now, &mut self.links);
        }
        if let Some(updates) = self.worker.command_acks.take_due(now.mono_ms) {
            calls.push(Box::pin(write_acks(self.cluster.clone(), updates).map(Reply::FailedAcks)));
        }
        if let Some(message_refs) = self.worker.resends_to_check() {
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move {
                Reply::CurrentMessages(
                    cluster
                        .current_versions(&message_refs)
                        .await
                        .inspect_err(|err| tracing::debug!(%err, "resends wait for the cluster"))
                        .ok(),
                )
            }));
        }
    }

    fn has_more_work(&self) -> bool {
        self.worker.has_yielded()
    }

    fn gateways(&mut self) -> Option<&mut GatewayTracker> {
        Some(&mut self.worker.gateways)
    }

    fn is_ready(&self) -> bool {
        self.worker.knows_all_sessions()
    }

    /// At the end of a move, nothing is being delivered, and the sessions of the receivers are known. If only buckets
    /// of a node that is down move, no delivery of this worker concerns them.
    fn can_ack_epoch(&self, table: &Table) -> bool {
        let daemon = self.instance.daemon;
        !table.is_pool_draining(daemon)
            || (self.worker.knows_all_sessions() && (self.worker.is_idle() || !is_planned_move(table, daemon)))
    }

    fn is_idle(&self) -> bool {
        self.worker.is_idle() && self.links.gateways.pending_count() == 0
    }

    /// Writes confirmed commands. Reports all missed messages now, because the next process does not know them.
    async fn finish(&mut self, deadline: Instant) {
        self.worker.retain_owned(|_| false);
        let far_future = Now { mono_ms: u64::MAX, ..now() };
        if self.worker.report_missed(far_future, &mut self.links) {
            let deadline = deadline.min(Instant::now() + DRAIN_TIMEOUT / 4);
            while let Some(notices) =
                self.links.notices.as_mut().filter(|notices| notices.pending_count() > 0 && Instant::now() < deadline)
            {
                notices.tick(now().mono_ms);
                sleep(TICK_INTERVAL).await;
            }
        }
        // Dropping the sender saves its waiting notices. It comes first, because the write hangs on a stuck cluster.
        self.links.notices = None;
        let failed = write_acks(self.cluster.clone(), self.worker.command_acks.take()).await;
        if !failed.is_empty() {
            tracing::warn!(
                positions = failed.len(),
                "confirmations of commands are not saved: users will get these commands again"
            );
        }
    }
}

/// Returns the ranges that could not be written.
async fn write_acks(cluster: ClusterDataClient, ranges: Vec<AckedRange>) -> Vec<AckedRange> {
    let mut failed = Vec::new();
    for chunk in ranges.chunks(PROPOSE_COMMANDS_MAX) {
        // A cluster that does not support conversations yet cannot store confirmations.
        if cluster.feature_level() < LEVEL_CONVERSATIONS {
            continue;
        }
        if let Err(err) = write_ack_batch(&cluster, chunk).await {
            tracing::debug!(%err, "confirmations of commands are not saved yet");
            failed.extend_from_slice(chunk);
        }
    }
    failed
}

async fn write_ack_batch(cluster: &ClusterDataClient, ranges: &[AckedRange]) -> Result<(), wk_rpc::CallError> {
    let commands: Vec<_> = if cluster.feature_level() >= LEVEL_CHAT_STATE {
        ranges.iter().map(AckedRange::to_command).collect()
    } else {
        let stored = cluster.lookup(ranges.iter().map(AckedRange::conversation_query).collect()).await?;
        ranges
            .iter()
            .zip(stored)
            .filter_map(|(range, stored)| range.to_position_command(&stored.conversation?))
            .collect()
    };
    if commands.is_empty() { Ok(()) } else { cluster.propose(commands).await.map(drop) }
}
