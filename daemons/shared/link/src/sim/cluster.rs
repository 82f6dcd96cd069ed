//! Model of the cluster daemons. The leader of the node group runs the planner. All nodes apply its changes, publish
//! tables to their processes, and report what these have acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_node::planner::{ClusterView, Fitness, NodeReport, Planner};
use wk_node::shard_map::{MapChange, ShardMap};
use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as pb;
use wk_types::{Daemon, Incarnation, NodeId, Pool};

use super::Protection;
use super::process::{Pid, Process};
use super::simulator::{Action, MS, Simulator, Time, Violation};

pub(super) const SHARDS: usize = 6;
/// A node is lost when it was silent for this time.
const SILENCE_TIMEOUT: Time = 2_000 * MS;
/// Time until the node group has a new leader.
const ELECTION_TIMEOUT: Time = 1_300 * MS;
/// It is short, so that the first moves happen under load and meet the faults.
const STABLE_AFTER: Duration = Duration::from_millis(400);

const WORKERS: [Daemon; 2] = [Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel)];

/// State that the nodes have agreed on through raft.
#[derive(Debug, Clone)]
struct ClusterState {
    /// It has epoch 0 on a node that has not yet heard from the leader.
    map: ShardMap,
    /// For each node, how often the cluster has dropped its sessions.
    session_losses: BTreeMap<u16, u64>,
}

impl Default for ClusterState {
    fn default() -> Self {
        Self { map: ShardMap { epoch: 0, ..ShardMap::new(NodeId(0), SHARDS) }, session_losses: BTreeMap::new() }
    }
}

impl ClusterState {
    fn session_losses(&self, node: u16) -> u64 {
        self.session_losses.get(&node).copied().unwrap_or(0)
    }
}

/// Status report of a node.
#[derive(Clone)]
struct StatusReport {
    table: pb::Table,
    session_losses: u64,
    /// Epoch of the map that all processes of the node have acknowledged.
    acked_epoch: u64,
    /// Gateways that all processes of the node know.
    known_gateways: Vec<Incarnation>,
    silent_nodes: Vec<NodeId>,
}

#[derive(Default)]
pub(super) struct Node {
    /// Increases with each start of the node.
    pub(super) incarnation: u64,
    pub(super) running: bool,
    pub(super) hangs_until: Time,
    pub(super) drained_until: Time,
    cluster_state: ClusterState,
    /// Additional time that the node needs to apply the agreed state.
    pub(super) map_lag: Time,
    table_epoch: u64,
    peer_reports: BTreeMap<u16, StatusReport>,
    last_heard: BTreeMap<u16, Time>,
    /// Number of log entries that this node has applied. It does not increase before `lags_until`.
    pub(super) applied_entries: usize,
    pub(super) lags_until: Time,
    /// Responses that wait until this number of entries is applied.
    pub(super) pending_responses: Vec<(usize, Action)>,
    pub(super) processes: BTreeMap<Daemon, Process>,
}

/// Model of the node group. Its leader is also the serving node.
pub(super) struct ControlGroup {
    cluster_state: ClusterState,
    planner: Planner,
    pub(super) leader: u16,
    /// Last time at which the leader had a majority.
    last_quorum: Time,
}

impl Default for ControlGroup {
    fn default() -> Self {
        let cluster_state = ClusterState { map: ShardMap::new(NodeId(1), SHARDS), session_losses: BTreeMap::new() };
        Self { cluster_state, planner: Planner::new(STABLE_AFTER), leader: 1, last_quorum: 0 }
    }
}

impl ControlGroup {
    pub(super) fn is_down(&self, node: u16) -> bool {
        self.cluster_state.map.is_down(NodeId(node))
    }
}

impl Simulator {
    /// Starts a node. Its processes start when it learns that it is up.
    pub(super) fn boot(&mut self, id: u16) {
        let incarnation = self.nodes.get(&id).map_or(1, |node| node.incarnation + 1);
        let last_heard = self.other_nodes(id).into_iter().map(|other| (other, self.now)).collect();
        self.nodes.insert(id, Node { incarnation, running: true, last_heard, ..Node::default() });
        if incarnation == 1 {
            self.apply_cluster_state(id, self.control_group.cluster_state.clone());
        }
        self.schedule(id, 1, move |sim| sim.run_status_loop(id));
        self.schedule(id, 1, move |sim| sim.run_clients(id));
    }

    /// Kills a node without a warning, and restarts it later.
    pub(super) fn kill(&mut self, id: u16, downtime: Time) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.running = false;
        self.other_nodes(id).into_iter().for_each(|other| self.disconnect(id, other));
        self.schedule(0, downtime, move |sim| sim.boot(id));
    }

    /// Sends the status report of a node every 250 ms. The leader also repeats the agreed state.
    fn run_status_loop(&mut self, id: u16) {
        self.broadcast_status(id);
        if id == self.control_group.leader {
            self.replicate_cluster_state();
        }
        self.schedule(id, 250 * MS, move |sim| sim.run_status_loop(id));
    }

    pub(super) fn broadcast_status(&mut self, id: u16) {
        let (report, applied_entries) = (self.nodes[&id].status(id, self.now), self.nodes[&id].applied_entries);
        for other in self.other_nodes(id) {
            let report = report.clone();
            let receive = move |sim: &mut Self| {
                let Some(node) = sim.nodes.get_mut(&other) else { return };
                node.last_heard.insert(id, sim.now);
                let table_epoch = report.table.epoch;
                if node.peer_reports.insert(id, report).is_none_or(|previous| previous.table.epoch != table_epoch) {
                    sim.publish(other);
                }
                sim.replicate_to(other, applied_entries);
            };
            self.send(id, other, Box::new(receive));
        }
    }

    /// One step of the raft groups: elects leaders, and proposes the next change of the map.
    pub(super) fn tick(&mut self) {
        self.elect_shard_leaders();
        if self.has_majority(self.control_group.leader, |_| true) {
            self.control_group.last_quorum = self.now;
            self.run_planner();
        } else if self.control_group.last_quorum + ELECTION_TIMEOUT <= self.now
            && let Some(leader) = self.nodes.keys().copied().find(|id| self.has_majority(*id, |_| true))
        {
            self.log_event(format!("node {leader} leads the node group"));
            (self.control_group.leader, self.control_group.planner) = (leader, Planner::new(STABLE_AFTER));
        }
        self.schedule(0, 20 * MS, |sim| sim.tick());
    }

    fn run_planner(&mut self) {
        let ControlGroup { cluster_state, planner, leader, .. } = &mut self.control_group;
        let (leader, epoch) = (*leader, cluster_state.map.epoch);
        let own_status = self.nodes[&leader].status(leader, self.now);
        let report = |(id, node): (&u16, &Node)| {
            let status = if *id == leader { Some(&own_status) } else { self.nodes[&leader].peer_reports.get(id) };
            Some(NodeReport {
                id: NodeId(*id),
                is_lost: own_status.silent_nodes.contains(&NodeId(*id)),
                has_restarted: status?.session_losses == cluster_state.session_losses(*id),
                has_applied_map: status?.acked_epoch == epoch,
                fitness: if node.drained_until > self.now { Fitness::Drained } else { Fitness::Fit },
                faulty_links: status?.silent_nodes.clone(),
                ..NodeReport::default()
            })
        };
        let Some(nodes) = self.nodes.iter().map(report).collect::<Option<Vec<_>>>() else { return };
        let voters = vec![nodes.iter().map(|node| node.id).collect(); SHARDS];
        let (now, local_node) = (Duration::from_micros(self.now), NodeId(leader));
        let view = ClusterView { now, local_node, serving_node: local_node, nodes: &nodes, voters: &voters };
        if let Some(change) = planner.next_change(&cluster_state.map, &view) {
            let delay = self.local_delay();
            self.schedule(leader, delay, move |sim| sim.commit_change(leader, epoch, &change));
        }
    }

    fn commit_change(&mut self, proposer: u16, epoch: u64, change: &MapChange) {
        if !self.has_majority(proposer, |_| true) || !self.control_group.cluster_state.map.apply(epoch, change) {
            return;
        }
        self.log_event(format!("epoch {}: {change:?}", epoch + 1));
        if let MapChange::Down { node, .. } = change {
            *self.control_group.cluster_state.session_losses.entry(node.0).or_default() += 1;
        }
        if matches!(change, MapChange::Down { .. } | MapChange::Up(_) | MapChange::Hold(Pool::User)) {
            self.client_burst();
        }
        // A node that fails now is marked as down at about the time when this move is cancelled.
        if *change == MapChange::Hold(Pool::User) && self.disabled.is_none() && self.rng.chance(40) {
            let delay = self.rng.in_range(0..60) * MS;
            self.schedule(0, delay, Self::inject_fault);
        }
        self.replicate_cluster_state();
    }

    /// Sends the agreed state from the leader to all nodes, each of which takes some time to apply it.
    fn replicate_cluster_state(&mut self) {
        let leader = self.control_group.leader;
        for id in self.other_nodes(0) {
            let cluster_state = self.control_group.cluster_state.clone();
            let delay = self.nodes[&id].map_lag + self.local_delay();
            let apply =
                move |sim: &mut Self| sim.schedule(id, delay, move |sim| sim.apply_cluster_state(id, cluster_state));
            if id == leader { apply(self) } else { self.send(leader, id, Box::new(apply)) }
        }
    }

    /// Applies the agreed state at a node. Its processes end if its sessions were dropped, and start when it is up.
    fn apply_cluster_state(&mut self, id: u16, cluster_state: ClusterState) {
        let incarnation = self.next_id();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.map().epoch < cluster_state.map.epoch) else {
            return;
        };
        let previous = std::mem::replace(&mut node.cluster_state, cluster_state);
        if previous.session_losses(id) != node.cluster_state.session_losses(id) {
            let keeps_gateway = self.disabled == Some(Protection::GatewayRestart);
            node.processes.retain(|daemon, _| keeps_gateway && *daemon == Daemon::Gateway);
            node.table_epoch = incarnation;
        }
        for daemon in WORKERS.into_iter().chain([Daemon::Gateway]) {
            if !node.map().is_down(NodeId(id)) && !node.processes.contains_key(&daemon) {
                node.processes.insert(daemon, Process::new(Pid { node: id, daemon, incarnation }));
                node.table_epoch = incarnation;
            }
        }
        let newly_down: Vec<NodeId> = node.map().down.difference(&previous.map.down).copied().collect();
        newly_down.into_iter().filter(|down| down.0 != id).for_each(|down| self.disconnect(id, down.0));
        self.publish(id);
        self.broadcast_status(id);
    }

    /// Publishes a table to the processes of a node. It lists all nodes that are up.
    fn publish(&mut self, id: u16) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.map().is_down(NodeId(id))) else { return };
        let listed = node.peer_reports.iter().filter(|(other, report)| {
            !node.map().is_down(NodeId(**other)) && report.session_losses == node.cluster_state.session_losses(**other)
        });
        let table = cluster::ClusterTable {
            epoch: node.map().epoch,
            pools: node.map().to_proto().collect(),
            nodes: listed.map(|(_, report)| report.table.clone()).collect(),
            applied_epoch: u64::MAX,
            distributed: true,
        };
        let local_table = node.table(id);
        let pids: Vec<Pid> = node
            .processes
            .values_mut()
            .filter_map(|process| process.publish(local_table.clone(), table.clone()).then_some(process.pid))
            .collect();
        for pid in pids {
            let delay = self.local_delay();
            self.schedule(id, delay, move |sim| sim.apply_table(pid));
        }
    }

    /// True when all nodes that are up have reported that they know this gateway.
    pub(super) fn admits_clients(&self, gateway: Pid) -> bool {
        let node = &self.nodes[&gateway.node];
        let knows_gateway = |other: &u16| {
            node.map().is_down(NodeId(*other))
                || node
                    .peer_reports
                    .get(other)
                    .is_some_and(|report| report.known_gateways.contains(&gateway.incarnation))
        };
        self.disabled == Some(Protection::ClientAdmission) || self.other_nodes(gateway.node).iter().all(knows_gateway)
    }

    /// True when node `id` has applied that `peer` is down, or does not know the map yet.
    pub(super) fn refuses(&self, id: u16, peer: u16) -> bool {
        let map = self.nodes[&id].map();
        id != peer && (map.epoch == 0 || map.is_down(NodeId(peer)))
    }

    /// True when processes of two nodes can connect to each other.
    pub(super) fn has_tunnel(&self, one: u16, other: u16) -> bool {
        !self.is_partitioned(one, other) && !self.refuses(one, other) && !self.refuses(other, one)
    }

    /// True when a node, together with the other nodes that it reaches and that `accept` it, is a majority.
    pub(super) fn has_majority(&self, id: u16, accept: impl Fn(u16) -> bool) -> bool {
        let is_alive = |id: u16| self.nodes[&id].running && self.nodes[&id].hangs_until <= self.now;
        let votes = |other: &&u16| is_alive(**other) && !self.is_partitioned(id, **other) && accept(**other);
        is_alive(id) && self.nodes.keys().filter(votes).count() > self.nodes.len() / 2
    }

    pub(super) fn other_nodes(&self, id: u16) -> Vec<u16> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    /// Checks that all nodes are up and have shards, that no move is left, and that no client waits.
    pub(super) fn check_converged(&self) -> Result<(), Violation> {
        let map = &self.control_group.cluster_state.map;
        let is_done = |id: &u16| self.nodes[id].acked_epoch() == map.epoch && map.home_count(NodeId(*id)) > 0;
        let lagging: Vec<&u16> = self.nodes.keys().filter(|id| !is_done(id)).collect();
        let waiting: usize =
            self.nodes.values().flat_map(|node| node.processes.values()).map(Process::waiting_count).sum();
        if lagging.is_empty() && waiting == 0 && map.pools.iter().all(|pool| pool.nodes == map.targets) {
            Ok(())
        } else {
            Err(Violation::Stuck(format!("late: {lagging:?}, {waiting} items wait, {map:?}")))
        }
    }
}

impl Node {
    /// Newest map that this node has applied.
    pub(super) fn map(&self) -> &ShardMap {
        &self.cluster_state.map
    }

    fn acked_epoch(&self) -> u64 {
        self.processes.values().map(|process| process.acked_epoch).min().unwrap_or(0)
    }

    fn status(&self, id: u16, now: Time) -> StatusReport {
        let gateways = self.processes.values().map(|process| {
            process.io.table.rows_on_all_nodes(Daemon::Gateway).map(|(_, row)| row.incarnation).collect::<Vec<_>>()
        });
        let known_gateways = gateways.reduce(|all, known| all.into_iter().filter(|id| known.contains(id)).collect());
        let silent = self.last_heard.iter().filter(|(_, heard)| **heard + SILENCE_TIMEOUT <= now);
        StatusReport {
            table: self.table(id),
            session_losses: self.cluster_state.session_losses(id),
            acked_epoch: self.acked_epoch(),
            known_gateways: known_gateways.unwrap_or_default(),
            silent_nodes: silent.map(|(other, _)| NodeId(*other)).collect(),
        }
    }

    /// Returns the table of this node, as its supervisor publishes it.
    fn table(&self, id: u16) -> pb::Table {
        let row = |process: &Process| pb::Instance {
            name: format!("{}@0", process.pid.daemon),
            generation: 1,
            incarnation: process.pid.incarnation,
            state: pb::State::Ready.into(),
            link_socket: "link".to_owned(),
            ..pb::Instance::default()
        };
        let pool =
            |daemon: Daemon| pb::PoolSlots { daemon: daemon.to_string(), slots: vec![0], ..pb::PoolSlots::default() };
        pb::Table {
            epoch: self.table_epoch,
            node_id: id.into(),
            admitted: true,
            instances: self.processes.values().map(row).collect(),
            pools: WORKERS.map(pool).into(),
            ..pb::Table::default()
        }
    }
}
