//! Model of the cluster daemons. They choose the serving node, tell the other nodes about it, and drop the sessions of
//! unreachable nodes.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as pb;
use wk_types::{Daemon, Pool};

use super::Protection;
use super::process::{Pid, Process};
use super::simulator::{Action, MS, Simulator, Time, Violation};

/// A node is lost when it was silent for this time.
const SILENCE_TIMEOUT: Time = 2_000 * MS;

const WORKERS: [Daemon; 2] = [Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel)];

/// State that the nodes have agreed on through raft.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterState {
    /// Number of changes.
    version: u64,
    serving_node: u16,
    /// Increases each time the serving node changes.
    serving_term: u64,
    /// For each node, how often the cluster has dropped its sessions.
    session_losses: BTreeMap<u16, u64>,
}

impl ClusterState {
    fn session_losses(&self, node: u16) -> u64 {
        self.session_losses.get(&node).copied().unwrap_or(0)
    }

    /// Returns the current term if `node` is the serving node.
    fn term_for(&self, node: u16) -> Option<u64> {
        (self.serving_node == node).then_some(self.serving_term)
    }
}

/// Status report of a node.
#[derive(Clone)]
struct StatusReport {
    table: pb::Table,
    active_term: Option<u64>,
    session_losses: u64,
}

#[derive(Default)]
pub(super) struct Node {
    /// Increases with each start of the node.
    pub(super) incarnation: u64,
    pub(super) running: bool,
    pub(super) hangs_until: Time,
    cluster_state: ClusterState,
    /// Term in which the workers of this node have begun.
    active_term: Option<u64>,
    /// Value of `ClusterState::session_losses` for this node when its gateway started.
    session_losses: u64,
    peer_reports: BTreeMap<u16, StatusReport>,
    /// Number of log entries that this node has applied. It does not increase before `lags_until`.
    pub(super) applied_entries: usize,
    pub(super) lags_until: Time,
    /// Responses that wait until this number of entries is applied.
    pub(super) pending_responses: Vec<(usize, Action)>,
    pub(super) processes: BTreeMap<Daemon, Process>,
}

/// Model of the raft group that manages the nodes.
pub(super) struct ControlGroup {
    cluster_state: ClusterState,
    /// Nodes that are silent, and since when. `None`: the sessions of the node have already been dropped.
    silent: BTreeMap<u16, Option<Time>>,
}

impl Default for ControlGroup {
    fn default() -> Self {
        Self {
            cluster_state: ClusterState {
                version: 1,
                serving_node: 1,
                serving_term: 1,
                session_losses: BTreeMap::new(),
            },
            silent: BTreeMap::new(),
        }
    }
}

impl ControlGroup {
    /// Returns the serving node.
    pub(super) fn serving_node(&self) -> u16 {
        self.cluster_state.serving_node
    }
}

impl Simulator {
    /// Starts a node. Its processes start when it learns which node is the serving node.
    pub(super) fn boot(&mut self, id: u16) {
        let incarnation = self.nodes.get(&id).map_or(1, |node| node.incarnation + 1);
        self.nodes.insert(id, Node { incarnation, running: true, ..Node::default() });
        if incarnation == 1 {
            self.apply_cluster_state(id, self.control_group.cluster_state.clone());
        }
        self.run_status_loop(id);
        self.schedule(id, 1, move |sim| sim.run_clients(id));
    }

    /// Kills a node without a warning, and restarts it later.
    pub(super) fn kill(&mut self, id: u16, downtime: Time) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.running = false;
        self.other_nodes(id).into_iter().for_each(|other| self.disconnect(id, other));
        self.schedule(0, downtime, move |sim| sim.boot(id));
    }

    /// Sends the status report of a node every 250 ms.
    fn run_status_loop(&mut self, id: u16) {
        self.broadcast_status(id);
        self.schedule(id, 250 * MS, move |sim| sim.run_status_loop(id));
    }

    fn broadcast_status(&mut self, id: u16) {
        let Some(node) = self.nodes.get(&id) else { return };
        let report =
            StatusReport { table: node.table(id), active_term: node.active_term, session_losses: node.session_losses };
        let cluster_state = node.cluster_state.clone();
        let applied_entries = node.applied_entries;
        for other in self.other_nodes(id) {
            let (report, cluster_state) = (report.clone(), cluster_state.clone());
            let receive = move |sim: &mut Self| {
                if let Some(node) = sim.nodes.get_mut(&other) {
                    node.peer_reports.insert(id, report);
                }
                sim.apply_cluster_state(other, cluster_state);
                sim.publish(other);
                sim.replicate_to(other, applied_entries);
            };
            self.send(id, other, Box::new(receive));
        }
    }

    /// One step of the raft group: drops the sessions of lost nodes, and replaces the serving node if it is lost.
    pub(super) fn tick(&mut self) {
        let serving_node = self.control_group.serving_node();
        let is_up = |id: &u16| self.nodes.get(id).is_some_and(|node| node.running && node.hangs_until <= self.now);
        let is_reachable = |id: &u16| {
            is_up(id)
                && if *id == serving_node {
                    self.has_majority(serving_node)
                } else {
                    !is_up(&serving_node) || !self.is_partitioned(*id, serving_node)
                }
        };
        let (reachable, silent): (Vec<u16>, Vec<u16>) = self.nodes.keys().copied().partition(is_reachable);
        self.control_group.silent.retain(|id, _| !reachable.contains(id));
        let next = reachable.iter().copied().find(|id| self.has_majority(*id));
        for id in silent {
            let since = self.control_group.silent.entry(id).or_insert(Some(self.now));
            if since.is_none_or(|since| since + SILENCE_TIMEOUT > self.now) || (id == serving_node && next.is_none()) {
                continue;
            }
            *since = None;
            self.drop_sessions(id);
            if let Some(next) = next.filter(|_| id == serving_node) {
                self.fail_over_to(next);
            }
        }
        self.schedule(0, 20 * MS, |sim| sim.tick());
    }

    fn drop_sessions(&mut self, id: u16) {
        *self.control_group.cluster_state.session_losses.entry(id).or_default() += 1;
        self.commit_change(format!("the others continue without the clients of node {id}"));
    }

    /// Makes `next` the serving node.
    pub(super) fn fail_over_to(&mut self, next: u16) {
        (self.control_group.cluster_state.serving_node, self.control_group.cluster_state.serving_term) =
            (next, self.control_group.cluster_state.serving_term + 1);
        self.commit_change(format!("node {next} serves"));
        self.client_burst();
    }

    fn commit_change(&mut self, description: String) {
        self.log_event(description);
        self.control_group.cluster_state.version += 1;
        let (serving_node, cluster_state) =
            (self.control_group.serving_node(), self.control_group.cluster_state.clone());
        for id in self.other_nodes(serving_node) {
            let cluster_state = cluster_state.clone();
            self.send(serving_node, id, Box::new(move |sim| sim.apply_cluster_state(id, cluster_state)));
        }
        self.schedule(serving_node, 100, move |sim| sim.apply_cluster_state(serving_node, cluster_state));
    }

    /// Applies the agreed state at a node. Its workers run only if it is the serving node, and its gateway restarts if
    /// its sessions were dropped.
    fn apply_cluster_state(&mut self, id: u16, cluster_state: ClusterState) {
        let skip_restart = self.disabled == Some(Protection::GatewayRestart);
        let incarnation = self.next_id();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.cluster_state.version < cluster_state.version)
        else {
            return;
        };
        let start_process = |node: &mut Node, daemon| {
            drop(node.processes.insert(daemon, Process::new(Pid { node: id, daemon, incarnation })))
        };
        if !node.processes.contains_key(&Daemon::Gateway)
            || (node.session_losses != cluster_state.session_losses(id) && !skip_restart)
        {
            start_process(node, Daemon::Gateway);
        }
        node.session_losses = cluster_state.session_losses(id);
        if node.active_term != cluster_state.term_for(id) {
            node.active_term = cluster_state.term_for(id);
            WORKERS.iter().for_each(|daemon| drop(node.processes.remove(daemon)));
            if node.active_term.is_some() {
                WORKERS.into_iter().for_each(|daemon| start_process(node, daemon));
            }
        }
        node.cluster_state = cluster_state;
        self.publish(id);
        self.broadcast_status(id);
    }

    /// Publishes a table to the processes of a node. On the serving node it lists every node whose sessions were not
    /// dropped. On other nodes it lists the serving node.
    fn publish(&mut self, id: u16) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let ClusterState { serving_node, serving_term, .. } = node.cluster_state;
        let is_listed = |other: u16, report: &StatusReport| match serving_node == id {
            true => report.session_losses == node.cluster_state.session_losses(other),
            false => other == serving_node && report.active_term == Some(serving_term),
        };
        let pools =
            WORKERS.map(|daemon| cluster::Homes { daemon: daemon.to_string(), nodes: vec![serving_node.into()] });
        let table = cluster::ClusterTable {
            epoch: serving_term + 1,
            pools: pools.into(),
            nodes: node
                .peer_reports
                .iter()
                .filter(|(other, report)| is_listed(**other, report))
                .map(|(_, report)| report.table.clone())
                .collect(),
            met: u64::MAX,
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

    /// True when a node can reach more than half of all nodes, including itself.
    pub(super) fn has_majority(&self, id: u16) -> bool {
        let is_up = |id: &u16| self.nodes.get(id).is_some_and(|node| node.running && node.hangs_until <= self.now);
        is_up(&id)
            && self.other_nodes(id).iter().filter(|other| is_up(other) && !self.is_partitioned(id, **other)).count() + 1
                > self.nodes.len() / 2
    }

    pub(super) fn other_nodes(&self, id: u16) -> Vec<u16> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    /// Checks that all nodes agree, and that no client waits.
    pub(super) fn check_converged(&self) -> Result<(), Violation> {
        let version = self.control_group.cluster_state.version;
        let lagging: Vec<u16> =
            self.nodes.iter().filter(|(_, node)| node.cluster_state.version < version).map(|(id, _)| *id).collect();
        let waiting: usize =
            self.nodes.values().flat_map(|node| node.processes.values()).map(Process::waiting_count).sum();
        if lagging.is_empty() && waiting == 0 {
            Ok(())
        } else {
            Err(Violation::Stuck(format!("late: {lagging:?}, {waiting} items wait")))
        }
    }
}

impl Node {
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
            epoch: 1,
            node_id: id.into(),
            admitted: true,
            instances: self.processes.values().map(row).collect(),
            pools: WORKERS.map(pool).into(),
            ..pb::Table::default()
        }
    }
}
