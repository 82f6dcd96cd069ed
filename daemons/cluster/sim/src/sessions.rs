//! Model of the waits for sessions. User and push workers need a snapshot from the gateway of every node that is up,
//! and report a gateway that keeps them waiting.
//!
//! A push worker has the real tracker, but no links: a snapshot arrives as soon as its link could open. The receivers
//! of a message are in the shard of its channel.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_cluster_peer::processes::is_gateway;
use wk_link::gateways::{GatewayIncarnation, GatewayTracker};
use wk_types::{Bucket, Daemon, NodeId, Pool, ProcessAddr};

use crate::node::Node;
use crate::process::Pid;
use crate::roles::{Role, USER};
use crate::scenario::Fault;
use crate::simulator::{Simulator, micros};

pub(crate) const PUSH: Daemon = Daemon::Worker(Pool::Push);

pub(crate) struct PushWorker {
    pid: Pid,
    gateways: GatewayTracker,
}

impl PushWorker {
    pub(crate) fn new(pid: Pid) -> Self {
        Self { pid, gateways: GatewayTracker::default() }
    }
}

/// Gateways of other nodes in the table of a node.
fn remote_gateways(node: &Node) -> Vec<Pid> {
    let mut gateways = Vec::new();
    for table in node.cluster_table.iter().flat_map(|cluster| &cluster.nodes) {
        let Ok(node) = NodeId::try_from(table.node_id) else { continue };
        for row in table.instances.iter().filter(|row| is_gateway(row)) {
            gateways.push(Pid { node, daemon: Daemon::Gateway, incarnation: row.incarnation });
        }
    }
    gateways
}

fn remote_addr(pid: Pid) -> ProcessAddr {
    ProcessAddr::new(pid.node, 0)
}

impl Simulator {
    /// Whether the push worker of a bucket takes messages from this node, and passes them on.
    pub(crate) fn can_push(&mut self, from: NodeId, bucket: Bucket) -> bool {
        let Some(map) = self.nodes[&from].members.shard_map() else { return false };
        let Some((_, owners)) = map.pools().find(|(pool, _)| *pool == Pool::Push) else { return false };
        let owner = owners.nodes[usize::from(bucket.index())];
        self.receive_snapshots(owner);
        let worker = self.nodes[&owner].push_worker.as_ref();
        self.has_tunnel(from, owner) && worker.is_some_and(|worker| worker.gateways.has_all_snapshots())
    }

    /// Finds the gateways for which the workers of a node wait. Call it at intervals.
    pub(crate) fn watch_snapshots(&mut self, id: NodeId) {
        self.receive_snapshots(id);
        let node = &self.nodes[&id];
        let mut trackers = Vec::new();
        if let Some(worker) = &node.push_worker {
            trackers.push((worker.pid, &worker.gateways));
        }
        if let Some(process) = node.processes.get(&USER)
            && let Role::UserWorker(worker) = &process.role
        {
            trackers.push((process.pid, &worker.gateways));
        }
        trackers.retain(|(_, tracker)| !tracker.has_all_snapshots());
        let mut waits = BTreeMap::new();
        for (worker, tracker) in trackers {
            for gateway in remote_gateways(node) {
                if !tracker.has_snapshot(remote_addr(gateway)) {
                    let since = node.snapshot_waits.get(&(worker, gateway)).copied().unwrap_or(self.now);
                    waits.insert((worker, gateway), since);
                }
            }
        }
        if !self.committed.members.is_down(id) {
            for ((_, gateway), since) in &waits {
                self.record_snapshot_wait(gateway.node, self.now - since);
            }
        }
        self.node_mut(id).snapshot_waits = waits;
        self.report_overdue_gateways(id);
    }

    fn report_overdue_gateways(&mut self, id: NodeId) {
        let now = Duration::from_micros(self.now);
        let node = self.node_mut(id);
        let mut overdue = Vec::new();
        if let Some(worker) = &mut node.push_worker {
            overdue.extend(worker.gateways.overdue_gateways(now));
        }
        if let Some(process) = node.processes.get_mut(&USER)
            && let Role::UserWorker(worker) = &mut process.role
        {
            overdue.extend(worker.gateways.overdue_gateways(now));
        }
        if node.members.has_shards(id) {
            for (gateway, waited) in overdue {
                self.report_link_failure(id, gateway.node(), micros(waited));
            }
        }
    }

    /// Gives the push worker of a node its table, and the snapshots that can reach it.
    fn receive_snapshots(&mut self, id: NodeId) {
        let Some(mut worker) = self.node_mut(id).push_worker.take() else { return };
        let gateways = remote_gateways(&self.nodes[&id]);
        worker.gateways.set_live(gateways.iter().map(|pid| (remote_addr(*pid), pid.incarnation)).collect());
        for pid in gateways {
            let gateway = GatewayIncarnation { addr: remote_addr(pid), incarnation: pid.incarnation };
            if !worker.gateways.has_snapshot(gateway.addr) && self.sends_snapshot(pid, worker.pid) {
                worker.gateways.begin_snapshot(gateway);
                worker.gateways.end_snapshot(gateway);
            }
        }
        self.node_mut(id).push_worker = Some(worker);
    }

    fn sends_snapshot(&mut self, gateway: Pid, worker: Pid) -> bool {
        let tables = self.nodes[&gateway.node].cluster_table.iter().flat_map(|cluster| &cluster.nodes);
        let knows_worker = tables.flat_map(|table| &table.instances).any(|row| row.incarnation == worker.incarnation);
        knows_worker
            && self.process(gateway).is_some()
            && !self.has_fault(Fault::Hang(gateway.node))
            && self.has_tunnel(gateway.node, worker.node)
            && self.opens_link(gateway, worker)
    }
}
