//! Model of a machine and its supervisor. Daemons stand by until the lease permits their work, and restart when it
//! ends.

use std::collections::BTreeMap;
use std::sync::Arc;

use wk_cluster_state::cluster::members::Members;
use wk_lifecycle::NodeLease;
use wk_proto::cluster::v1::{AppliedTablesRequest, ClusterTable};
use wk_proto::node::v1 as pb;
use wk_raft::GroupId;
use wk_topology::dependencies::dependencies;
use wk_types::features::LEVEL_NEWEST;
use wk_types::{Daemon, Incarnation, NodeId};

use crate::cluster::ClusterDaemon;
use crate::disk::Disk;
use crate::groups::{Committed, group_ids};
use crate::process::{Pid, Process};
use crate::raft::Replica;
use crate::roles::{CHANNEL, USER};
use crate::scenario::Protection;
use crate::sessions::{PUSH, PushWorker};
use crate::simulator::{Event, MS, Simulator, Time};

/// The daemons besides the cluster daemon. The api and the push worker have no [`Process`].
pub(crate) const DAEMONS: [Daemon; 5] = [Daemon::Gateway, Daemon::Api, USER, CHANNEL, PUSH];
const LEASE_POLL_INTERVAL: u64 = 200 * MS;

#[derive(Default)]
pub(crate) struct Node {
    pub(crate) boot_count: u64,
    pub(crate) is_running: bool,
    /// Events that wait while the node hangs. `None`: it does not.
    pub(crate) deferred_events: Option<Vec<Event>>,
    pub(crate) disk: Disk,
    pub(crate) replicas: BTreeMap<GroupId, Replica>,
    /// State of the local replica of the node group.
    pub(crate) members: Arc<Members>,
    pub(crate) daemon: Option<ClusterDaemon>,
    /// Content of the lease file.
    pub(crate) lease: NodeLease,
    /// Last table that the cluster daemon has published.
    pub(crate) cluster_table: Option<ClusterTable>,
    /// The running daemons.
    instances: BTreeMap<Daemon, Instance>,
    table_epoch: u64,
    /// The working daemons that have links.
    pub(crate) processes: BTreeMap<Daemon, Process>,
    pub(crate) push_worker: Option<PushWorker>,
    /// Time since which a worker has waited for the snapshot of a gateway.
    pub(crate) snapshot_waits: BTreeMap<(Pid, Pid), Time>,
}

struct Instance {
    incarnation: Incarnation,
    /// Lease under which it began to work. `None`: it stands by.
    start_lease: Option<NodeLease>,
    /// Epoch and session losses that it has last reported to the running cluster daemon.
    reported: Option<(u64, Option<u64>)>,
}

impl Node {
    pub(crate) fn new(id: NodeId, committed: &Committed) -> Self {
        let replicas = group_ids().map(|group| (group, Replica::new(id, group, committed.membership(group)))).collect();
        Self { replicas, members: committed.members.clone().into(), ..Self::default() }
    }

    /// Whether all daemons work, and have applied the table of this epoch.
    pub(crate) fn works_at(&self, epoch: u64) -> bool {
        let expected = Some((epoch, Some(self.lease.session_losses.into())));
        DAEMONS.iter().all(|daemon| self.instances.get(daemon).is_some_and(|instance| instance.reported == expected))
    }

    fn has_dependencies(&self, daemon: Daemon) -> bool {
        dependencies(daemon).iter().all(|required| match required {
            Daemon::Cluster => self.daemon.is_some(),
            _ => self.instances.contains_key(required),
        })
    }

    /// Returns the table of this node, as its supervisor publishes it.
    fn table(&self, id: NodeId) -> pb::Table {
        let row = |daemon: Daemon| {
            let row = pb::Instance { name: format!("{daemon}@0"), generation: 1, ..pb::Instance::default() };
            match self.instances.get(&daemon) {
                Some(Instance { incarnation, .. }) => pb::Instance {
                    incarnation: *incarnation,
                    pid: 1,
                    state: if self.has_dependencies(daemon) { pb::State::Ready } else { pb::State::Degraded }.into(),
                    link_socket: "link".to_owned(),
                    ..row
                },
                None => pb::Instance { state: pb::State::Backoff.into(), ..row },
            }
        };
        let pool =
            |daemon: Daemon| pb::PoolSlots { daemon: daemon.to_string(), slots: vec![0], ..pb::PoolSlots::default() };
        pb::Table {
            epoch: self.table_epoch,
            node_id: id.0.into(),
            admitted: true,
            instances: DAEMONS.map(row).into(),
            pools: [USER, CHANNEL].map(pool).into(),
            ..pb::Table::default()
        }
    }
}

impl Simulator {
    pub(crate) fn boot(&mut self, id: NodeId) {
        let node = self.node_mut(id);
        (node.boot_count, node.is_running) = (node.boot_count + 1, true);
        let delay = self.rng.in_range(0..LEASE_POLL_INTERVAL);
        self.schedule(id, 0, move |sim| sim.supervise(id));
        self.schedule(id, delay, move |sim| sim.run_supervisor(id));
        self.schedule(id, delay, move |sim| sim.run_clients(id));
    }

    /// Only the disk survives.
    pub(crate) fn crash(&mut self, id: NodeId) {
        self.stop_cluster_daemon(id);
        let Node { boot_count, disk, replicas, members, .. } = std::mem::take(self.node_mut(id));
        *self.node_mut(id) = Node { boot_count, disk, replicas, members, ..Node::default() };
    }

    fn run_supervisor(&mut self, id: NodeId) {
        self.supervise(id);
        self.watch_snapshots(id);
        self.schedule(id, LEASE_POLL_INTERVAL, move |sim| sim.run_supervisor(id));
    }

    /// Makes one step for each daemon of a node.
    pub(crate) fn supervise(&mut self, id: NodeId) {
        let mut has_changed = false;
        if self.is_dead(id, Daemon::Cluster) {
            self.stop_cluster_daemon(id);
        } else if self.nodes[&id].daemon.is_none() {
            self.start_cluster_daemon(id);
            self.node_mut(id).instances.values_mut().for_each(|instance| instance.reported = None);
            has_changed = true;
        }
        for daemon in DAEMONS {
            has_changed |= self.supervise_daemon(id, daemon);
        }
        if has_changed {
            let epoch = self.next_id();
            let node = self.node_mut(id);
            node.table_epoch = epoch;
            node.daemon.iter().for_each(|daemon| daemon.processes.set_table(node.table(id)));
            self.publish_tables(id);
        }
    }

    /// Returns whether the daemon has started, has begun to work, or has ended.
    fn supervise_daemon(&mut self, id: NodeId, daemon: Daemon) -> bool {
        let is_dead = self.is_dead(id, daemon);
        let has_lease = self.has_lease(id);
        let incarnation = self.next_id();
        let ignores_lease = daemon == Daemon::Gateway && self.scenario.disabled == Some(Protection::GatewayRestart);
        let can_start = !is_dead && self.nodes[&id].has_dependencies(daemon);
        let Node { instances, processes, push_worker, lease, .. } = self.node_mut(id);
        let Some(instance) = instances.get_mut(&daemon) else {
            instances
                .extend(can_start.then_some((daemon, Instance { incarnation, start_lease: None, reported: None })));
            return can_start;
        };
        let has_lost_serving_role =
            |start: &NodeLease| start.serving_node == id.0 && start.serving_term != lease.serving_term;
        let is_superseded = instance.start_lease.as_ref().is_some_and(|start| {
            !has_lease
                || start.session_losses != lease.session_losses
                || (daemon == Daemon::Api && has_lost_serving_role(start))
        });
        if is_dead || (is_superseded && !ignores_lease) {
            instances.remove(&daemon);
            processes.remove(&daemon);
            if daemon == PUSH {
                *push_worker = None;
            }
            self.outcome.gateway_restarts.extend((is_superseded && daemon == Daemon::Gateway).then_some(id));
            return true;
        }
        if !has_lease && !is_superseded {
            return false;
        }
        let begins_work = instance.start_lease.replace(lease.clone()).is_none();
        let pid = Pid { node: id, daemon, incarnation: instance.incarnation };
        if begins_work && daemon == PUSH {
            *push_worker = Some(PushWorker::new(pid));
        } else if begins_work && daemon != Daemon::Api {
            processes.insert(daemon, Process::new(pid));
        }
        begins_work || is_superseded
    }

    fn has_lease(&self, id: NodeId) -> bool {
        self.now / MS < self.nodes[&id].lease.expires_at_ms
    }

    /// Whether the api of a node does the work of the serving node.
    pub(crate) fn serves_backends(&self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        let lease = node.instances.get(&Daemon::Api).and_then(|api| api.start_lease.as_ref());
        node.daemon.is_some() && node.deferred_events.is_none() && lease.is_some_and(|lease| lease.serving_node == id.0)
    }

    /// Sends the tables of the supervisor and of the cluster daemon to the processes of a node.
    pub(crate) fn publish_tables(&mut self, id: NodeId) {
        let node = self.node_mut(id);
        let local_table = node.table(id);
        let publish = |process: &mut Process| {
            process.publish(local_table.clone(), node.cluster_table.clone()?).then_some(process.pid)
        };
        for pid in node.processes.values_mut().filter_map(publish).collect::<Vec<Pid>>() {
            let delay = self.local_delay();
            self.schedule(id, delay, move |sim| sim.apply_table(pid));
        }
        self.report_epochs(id);
    }

    /// Tells the cluster daemon which tables the processes of its node have applied.
    pub(crate) fn report_epochs(&mut self, id: NodeId) {
        let Node { daemon: Some(cluster), instances, processes, cluster_table, .. } = self.node_mut(id) else { return };
        let published_epoch = cluster_table.as_ref().map_or(0, |table| table.epoch);
        for (daemon, Instance { incarnation, start_lease, reported }) in instances {
            let epoch = processes.get(daemon).map_or(published_epoch, |process| process.acked_epoch);
            let session_losses = start_lease.as_ref().map(|lease| lease.session_losses.into());
            if reported.replace((epoch, session_losses)) != *reported {
                cluster.processes.record_epoch_report(AppliedTablesRequest {
                    incarnation: *incarnation,
                    session_losses,
                    epoch,
                    features: LEVEL_NEWEST,
                    ..AppliedTablesRequest::default()
                });
            }
        }
        self.check_local_change(id);
    }

    pub(crate) fn process(&mut self, pid: Pid) -> Option<&mut Process> {
        self.node_mut(pid.node).processes.get_mut(&pid.daemon).filter(|process| process.pid == pid)
    }

    pub(crate) fn pids(&self, daemon: Daemon) -> Vec<Pid> {
        self.nodes.values().filter_map(|node| Some(node.processes.get(&daemon)?.pid)).collect()
    }
}
