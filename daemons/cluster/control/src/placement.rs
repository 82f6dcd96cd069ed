//! Runs the planner of the shard map while this node leads the node group.
//!
//! The other nodes keep its timers running. So the successor of a node that steps down evicts it without a new delay.

mod step_down;

use std::time::{Duration, Instant};

use wk_cluster_peer::cpu_delay::CpuSupply;
use wk_cluster_state::cluster::members::{Member, MemberChange};
use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_topology::planner::{ClusterView, Delays, NodeReport, Planner, best_mesh};
use wk_types::NodeId;
use wk_types::features::LEVEL_DISTRIBUTED;

use crate::action::{Action, Decision};
use crate::candidates::can_serve_instead;
use crate::defects::defects;
use crate::latency::is_suspect_link;
use crate::limits::{PROCESS_STALL_THRESHOLD, RESTART_GRACE, STEP_DOWN_PAUSE};
use crate::node_report::{MemberState, NodeReporter, is_lagging};
use crate::observation::Observation;
use crate::replicas::replica_capacity;

use step_down::StepDown;

/// Keeps the shards on nodes that can work, in equal numbers.
#[derive(Debug)]
pub struct PlacementController {
    started: Instant,
    /// If the next round begins after this time, this process has stalled.
    next_round_by: Instant,
    paused_until: Instant,
    planner: Planner,
    timers: Timers,
}

/// Timers that start again while the node group is unavailable.
#[derive(Debug, Default)]
struct Timers {
    reporter: NodeReporter,
    step_down: StepDown,
}

impl PlacementController {
    pub fn new(now: Instant, delays: Delays) -> Self {
        Self {
            started: now,
            next_round_by: now + PROCESS_STALL_THRESHOLD,
            paused_until: now,
            planner: Planner::new(delays),
            timers: Timers::default(),
        }
    }

    pub fn step(&mut self, seen: &Observation) -> Decision {
        // After a stall of this process all other nodes seem silent, so they get time to answer.
        if seen.now > self.next_round_by {
            self.paused_until = seen.now + PROCESS_STALL_THRESHOLD;
        }
        // That time counts against no node. Afterwards the nodes get time to answer, as after a stall.
        if is_node_group_unavailable(seen) {
            self.paused_until = seen.now + PROCESS_STALL_THRESHOLD;
            self.planner.reset_timers();
            self.timers = Timers::default();
        }
        let action = if self.paused_until <= seen.now { self.next_action(seen) } else { None };
        // The next round waits for the commit of a proposal.
        let commit_time = if action.is_some() { seen.write_time() } else { Duration::ZERO };
        self.next_round_by = seen.now + commit_time + PROCESS_STALL_THRESHOLD;
        let is_moving =
            seen.members.shard_map().is_some_and(|map| map.pools.iter().any(|pool| pool.nodes != map.targets));
        Decision {
            actions: action.into_iter().collect(),
            is_urgent: (is_moving && seen.leads_node_group()) || seen.has_suspects(),
        }
    }

    fn next_action(&mut self, seen: &Observation) -> Option<Action> {
        let members = &seen.members;
        let serving_node = seen.members.serving_node()?;
        let states = member_states(seen, serving_node);
        let Some(map) = members.shard_map() else {
            let is_supported = seen.feature_level >= LEVEL_DISTRIBUTED
                && states.iter().all(|member| member.state.features >= LEVEL_DISTRIBUTED && !member.state.starting);
            if !is_supported || !seen.leads_node_group() {
                return None;
            }
            return Some(Action::Propose(MemberChange::Distribute { shard_count: seen.shard_count }));
        };
        let report = |(member, state)| self.timers.reporter.report(seen.now, members, member, state);
        let nodes: Vec<NodeReport> = members.list().iter().zip(&states).map(report).collect();
        let view = ClusterView {
            now: seen.now - self.started,
            local_node: seen.local_id,
            serving_node,
            nodes: &nodes,
            commit_time: seen.round_trip + seen.write_time(),
            voters: &if seen.leads_node_group() { shard_voters(seen) } else { Vec::new() },
        };
        if !seen.leads_node_group() {
            self.planner.follow(map, &view);
            self.timers.step_down = StepDown::default();
            return None;
        }
        let would_be_evicted = self.planner.would_evict_local_node(map, &view);
        if let Some(action) = self.timers.step_down.check(seen, &nodes, &best_mesh(map, &view), would_be_evicted) {
            self.paused_until = seen.now + STEP_DOWN_PAUSE;
            return Some(action);
        }
        let (change, blame) = self.planner.next_change(map, &view)?;
        Some(Action::Propose(MemberChange::ShardMap { epoch: map.epoch, change, blame }))
    }
}

/// Whether the node group is stopped for a reason that no failover cures: this node reaches no majority, or the
/// node group commits nothing although the serving node is not at fault.
fn is_node_group_unavailable(seen: &Observation) -> bool {
    let Some(serving_node) = seen.members.serving_node() else { return false };
    let is_stopped = seen.health.stopped_serving_term == Some(seen.members.serving_term());
    seen.lacks_majority(seen.local_id, &seen.members.voters()) || (is_stopped && !is_at_fault(seen, serving_node))
}

/// Whether a node has a fault of its own that would explain why its groups commit nothing.
fn is_at_fault(seen: &Observation, id: NodeId) -> bool {
    seen.is_lost(id)
        || seen.health.stalled_nodes.contains(&id)
        || seen.lacks_majority(id, &seen.members.voters())
        || seen.cpu_supply(id) == CpuSupply::OwnShortage
}

/// State of each member, in the order of their list.
fn member_states(direct: &Observation, serving_node: NodeId) -> Vec<MemberState> {
    let seen = &*direct.with_relayed_states();
    let defects = defects(seen);
    let settings = |id| seen.state(id).and_then(|state| state.table.as_ref()).map_or(&[][..], |table| &table.settings);
    let replicas = seen.replica_view();
    let mut states = Vec::new();
    for Member { id, is_synced, .. } in seen.members.list() {
        let state = seen.state(*id).cloned().unwrap_or_default();
        let is_start_overdue =
            state.starting && *is_synced && seen.peers.get(id).is_some_and(|peer| peer.known_for > RESTART_GRACE);
        // Only the leader chooses a mesh.
        let members = if seen.leads_node_group() { seen.members.list() } else { &[] };
        let others = || members.iter().map(|other| other.id).filter(|other| other != id);
        let is_faulty =
            |other: &NodeId| seen.reports_link_fault(*id, *other) || (*id == seen.local_id && direct.is_lost(*other));
        states.push(MemberState {
            is_lost: direct.is_lost(*id) || direct.is_restart_overdue(*id) || is_start_overdue,
            is_relayed: direct.is_lost(*id) && !seen.is_lost(*id),
            can_serve: can_serve_instead(direct, &defects, *id),
            defects: defects.get(id).copied().unwrap_or_default(),
            faulty_links: others().filter(is_faulty).collect(),
            suspect_links: others().filter(|other| is_suspect_link(&state, *other, seen.raft_lease)).collect(),
            faulty_tunnels: others().filter(|other| seen.reports_tunnel_fault(*id, *other)).collect(),
            lacks_cpu: seen.cpu_supply(*id) == CpuSupply::OwnShortage,
            replica_capacity: replica_capacity(&state, replicas.states()),
            is_lagging: is_lagging(&state.applied, &seen.local_state.applied) || seen.health.lagging_nodes.contains(id),
            has_other_settings: !wk_config::differing_settings(settings(*id), settings(serving_node)).is_empty(),
            state,
        });
    }
    states
}

/// For each shard, the nodes that vote in both of its groups.
fn shard_voters(seen: &Observation) -> Vec<Vec<NodeId>> {
    let group_voters = seen.group_voters();
    let mut by_shard = Vec::new();
    for shard in 0..seen.shard_count {
        let slot_voters = group_voters.get(&slot_group_id(shard)).cloned().unwrap_or_default();
        let mut voters = group_voters.get(&channel_group_id(shard)).cloned().unwrap_or_default();
        voters.retain(|id| slot_voters.contains(id));
        by_shard.push(voters);
    }
    by_shard
}
