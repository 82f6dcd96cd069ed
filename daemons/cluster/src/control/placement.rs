//! Runs the planner of the shard map while this node leads the node group, and proposes its changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use wk_base::clock::until_next_tick;
use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_cluster_state::cluster::shard_map_codec;
use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_node::planner::{ClusterView, NodeReport, Planner};
use wk_node::shard_map::MapChange;
use wk_types::NodeId;
use wk_types::features::LEVEL_DISTRIBUTED;

use super::failover::{Liveness, is_restart_overdue};
use super::node_report::{NodeReporter, Observation, is_lagging};
use super::reconciler::{LocalNode, Reconciler};
use crate::limits::{FAILOVER_POLL_INTERVAL, PROCESS_STALL_THRESHOLD, RESTART_GRACE};

/// Keeps the shards on nodes that can work, in equal numbers.
#[derive(Debug)]
pub struct Placement {
    reconciler: Reconciler,
    stable_after: Duration,
    started: Instant,
    liveness: Liveness,
    /// `None`: this node does not lead the node group.
    leader_state: Option<(Planner, NodeReporter)>,
}

impl Placement {
    /// Does nothing until [`Placement::run`] is called.
    pub fn new(reconciler: Reconciler, stable_after: Duration) -> Self {
        Self { reconciler, stable_after, started: Instant::now(), liveness: Liveness::default(), leader_state: None }
    }

    /// Never returns.
    pub async fn run(mut self) {
        let reconciler = self.reconciler.clone();
        let processes = reconciler.links().processes();
        let (mut local_rx, mut remote_rx) = (processes.subscribe_local(), processes.subscribe_remote());
        let mut members_rx = reconciler.subscribe_members();
        let (mut previous_round, mut paused_until) = (Instant::now(), Instant::now());
        loop {
            let members = members_rx.borrow_and_update().clone();
            self.liveness.update(&members, reconciler.links());
            // After a stall of this process all other nodes seem silent, so they get time to answer.
            if std::mem::replace(&mut previous_round, Instant::now()).elapsed() > PROCESS_STALL_THRESHOLD {
                paused_until = Instant::now() + PROCESS_STALL_THRESHOLD;
            }
            if !reconciler.local().node_group.is_leader() {
                self.leader_state = None;
            } else if let Some(change) = (paused_until <= Instant::now()).then(|| self.next_change(&members)).flatten()
            {
                self.propose(change).await;
            }
            let is_moving =
                members.shard_map().is_some_and(|map| map.pools.iter().any(|pool| pool.nodes != map.targets));
            let is_urgent = self.liveness.has_suspects() || (is_moving && self.leader_state.is_some());
            // Errors are impossible: the senders live as long as the reconciler.
            tokio::select! {
                // Without processes, nothing else would tell the leader that this node has applied the change.
                _ = members_rx.changed() => processes.notify_local_change(),
                _ = local_rx.changed() => {}
                _ = remote_rx.changed() => {}
                () = sleep(if is_urgent { FAILOVER_POLL_INTERVAL } else { until_next_tick(PEER_STATE_INTERVAL) }) => {}
            }
        }
    }

    fn next_change(&mut self, members: &Members) -> Option<MemberChange> {
        let (serving_node, reconciler) = (members.serving_node()?, &self.reconciler);
        let LocalNode { node: local_node, shards, .. } = reconciler.local();
        let observations: Vec<Observation> = {
            let (local_state, clocks) = (Arc::new(reconciler.links().local_state()), reconciler.clock_offsets());
            let observe = |member: &Member| {
                let peer = self.liveness.peer(member.id);
                let state = if member.id == *local_node { Some(&local_state) } else { peer.last_state.as_ref() };
                let state = state.cloned().unwrap_or_default();
                let cannot_start = is_restart_overdue(peer, reconciler.links().raft_lease())
                    || (state.starting && member.is_synced && self.liveness.known_for(member.id) > RESTART_GRACE);
                Observation {
                    is_lost: member.id != *local_node && (self.liveness.is_lost(member.id) || cannot_start),
                    is_lagging: is_lagging(&state.applied, &local_state.applied),
                    has_wrong_clock: clocks.is_outlier(member.id),
                    has_other_settings: !reconciler.links().differing_settings(member.id, serving_node).is_empty(),
                    state,
                }
            };
            members.list().iter().map(observe).collect()
        };
        let Some(map) = members.shard_map() else {
            let is_supported = shards.feature_level() >= LEVEL_DISTRIBUTED
                && observations.iter().all(|seen| seen.state.features >= LEVEL_DISTRIBUTED && !seen.state.starting);
            return is_supported.then(|| MemberChange::Distribute { shard_count: shards.shard_count() });
        };
        let (planner, reporter) =
            self.leader_state.get_or_insert_with(|| (Planner::new(self.stable_after), NodeReporter::default()));
        let report = |(member, seen)| reporter.report(Instant::now(), members, member, seen);
        let nodes: Vec<NodeReport> = members.list().iter().zip(&observations).map(report).collect();
        let replicas = reconciler.replica_view(members);
        let shard_voters = |shard| {
            let [slot_voters, mut voters]: [Vec<NodeId>; 2] =
                [slot_group_id(shard), channel_group_id(shard)].map(|id| replicas.voters_of(shards, id));
            voters.retain(|id| slot_voters.contains(id));
            voters
        };
        let voters: Vec<Vec<NodeId>> = (0..shards.shard_count()).map(shard_voters).collect();
        let view = ClusterView {
            now: self.started.elapsed(),
            local_node: *local_node,
            serving_node,
            nodes: &nodes,
            voters: &voters,
        };
        planner.next_change(map, &view).map(|change| MemberChange::ShardMap { epoch: map.epoch, change })
    }

    /// Proposes a change. If that fails, the planner returns it again.
    async fn propose(&self, change: MemberChange) {
        let proposal = self.reconciler.local().node_group.propose(change.encode());
        // Without a majority the proposal gets no answer. If it succeeds later, it still counts only once.
        let result = timeout(self.reconciler.links().raft_lease(), proposal).await;
        match (result, &change) {
            (Ok(Ok(proposed)), _) if proposed.response != b"1"[..] => {}
            (Ok(Ok(_)), MemberChange::ShardMap { change: MapChange::Down { node, .. }, .. }) => {
                tracing::warn!(%node,
                    "a node is marked as down: the others take over its shards, and its clients reconnect");
            }
            (Ok(Ok(_)), MemberChange::ShardMap { change, .. }) => {
                tracing::info!(change = shard_map_codec::describe_change(change), "the shard map has changed");
            }
            (Ok(Ok(_)), _) => tracing::info!("from now on the shards are distributed over the nodes"),
            (failure, _) => tracing::debug!(?failure, "proposal failed, will retry"),
        }
    }
}
