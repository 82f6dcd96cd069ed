//! Runs the planner of the shard map while this node leads the node group.

use std::time::{Duration, Instant};

use wk_cluster_state::cluster::members::{Member, MemberChange};
use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_node::planner::{ClusterView, NodeReport, Planner};
use wk_types::NodeId;
use wk_types::features::LEVEL_DISTRIBUTED;

use crate::action::{Action, Decision};
use crate::limits::{PROCESS_STALL_THRESHOLD, RESTART_GRACE};
use crate::node_report::{MemberState, NodeReporter, is_lagging};
use crate::observation::Observation;

/// Keeps the shards on nodes that can work, in equal numbers.
#[derive(Debug)]
pub struct PlacementController {
    stable_after: Duration,
    started: Instant,
    previous_round: Instant,
    paused_until: Instant,
    /// `None`: this node does not lead the node group.
    leader_state: Option<(Planner, NodeReporter)>,
}

impl PlacementController {
    /// `stable_after`: see [`wk_node::planner::STABLE_AFTER`].
    pub fn new(now: Instant, stable_after: Duration) -> Self {
        Self { stable_after, started: now, previous_round: now, paused_until: now, leader_state: None }
    }

    pub fn step(&mut self, seen: &Observation) -> Decision {
        // After a stall of this process all other nodes seem silent, so they get time to answer.
        if seen.now - std::mem::replace(&mut self.previous_round, seen.now) > PROCESS_STALL_THRESHOLD {
            self.paused_until = seen.now + PROCESS_STALL_THRESHOLD;
        }
        if !seen.leads_node_group() {
            self.leader_state = None;
            return Decision { actions: Vec::new(), is_urgent: seen.has_suspects() };
        }
        let change = if self.paused_until <= seen.now { self.next_change(seen) } else { None };
        let is_moving =
            seen.members.shard_map().is_some_and(|map| map.pools.iter().any(|pool| pool.nodes != map.targets));
        Decision {
            actions: change.into_iter().map(Action::Propose).collect(),
            is_urgent: is_moving || seen.has_suspects(),
        }
    }

    fn next_change(&mut self, seen: &Observation) -> Option<MemberChange> {
        let (members, serving_node) = (&seen.members, seen.members.serving_node()?);
        let states = member_states(seen, serving_node);
        let Some(map) = members.shard_map() else {
            let is_supported = seen.feature_level >= LEVEL_DISTRIBUTED
                && states.iter().all(|member| member.state.features >= LEVEL_DISTRIBUTED && !member.state.starting);
            return is_supported.then_some(MemberChange::Distribute { shard_count: seen.shard_count });
        };
        let (planner, reporter) =
            self.leader_state.get_or_insert_with(|| (Planner::new(self.stable_after), NodeReporter::default()));
        let report = |(member, state)| reporter.report(seen.now, members, member, state);
        let nodes: Vec<NodeReport> = members.list().iter().zip(&states).map(report).collect();
        let view = ClusterView {
            now: seen.now - self.started,
            local_node: seen.local_id,
            serving_node,
            nodes: &nodes,
            voters: &shard_voters(seen),
        };
        planner.next_change(map, &view).map(|change| MemberChange::ShardMap { epoch: map.epoch, change })
    }
}

/// State of each member, in the order of their list.
fn member_states(seen: &Observation, serving_node: NodeId) -> Vec<MemberState> {
    let clocks = seen.clock_offsets();
    let settings = |id| seen.state(id).and_then(|state| state.table.as_ref()).map_or(&[][..], |table| &table.settings);
    let state_of = |Member { id, is_synced, .. }: &Member| {
        let state = seen.state(*id).cloned().unwrap_or_default();
        let is_start_overdue =
            state.starting && *is_synced && seen.peers.get(id).is_some_and(|peer| peer.known_for > RESTART_GRACE);
        MemberState {
            is_lost: seen.is_lost(*id) || seen.is_restart_overdue(*id) || is_start_overdue,
            is_lagging: is_lagging(&state.applied, &seen.local_state.applied),
            has_wrong_clock: clocks.is_outlier(*id),
            has_other_settings: !wk_config::differing_settings(settings(*id), settings(serving_node)).is_empty(),
            state,
        }
    };
    seen.members.list().iter().map(state_of).collect()
}

/// For each shard, the nodes that vote in both of its groups.
fn shard_voters(seen: &Observation) -> Vec<Vec<NodeId>> {
    let replicas = seen.replica_view();
    let voters_of = |id| replicas.voters_of(id, || Some(seen.group(id)?.status.voters.clone()));
    let in_both_groups = |shard| {
        let [slot_voters, mut voters] = [slot_group_id(shard), channel_group_id(shard)].map(voters_of);
        voters.retain(|id| slot_voters.contains(id));
        voters
    };
    (0..seen.shard_count).map(in_both_groups).collect()
}
