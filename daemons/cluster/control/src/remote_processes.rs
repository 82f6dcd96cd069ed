//! Table of the processes on other nodes, as the daemons of this node need it.
//!
//! It lists the working processes of every node that is up. Each such process is reached through a local socket.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use wk_cluster_peer::limits::SUSPECT_AFTER;
use wk_cluster_peer::processes::is_gateway;
use wk_cluster_peer::{PeerStatus, RemoteProcessId};
use wk_cluster_state::cluster::members::{Member, Members};
use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
use wk_proto::node::v1::{Instance, State as InstanceState, Table};
use wk_proto::peer::v1::State;
use wk_topology::tunnel_socket;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId, Pool};

/// Table of processes, with the local sockets that lead to them.
#[derive(Debug, Default, PartialEq)]
pub struct RemoteProcesses {
    /// Table for the other daemons. Empty: there are no other nodes.
    pub table: ClusterTable,
    /// Paths of the local sockets, by remote process.
    pub sockets: HashMap<RemoteProcessId, PathBuf>,
    /// Number of members that are up, but have sent no state since this process started. Their processes may still run.
    pub unreported_nodes: usize,
}

/// Name of a process that other nodes can connect to.
fn connectable_name(instance: &Instance) -> Option<InstanceName> {
    if instance.link_socket.is_empty() { None } else { instance.name.parse().ok() }
}

impl RemoteProcesses {
    /// Builds the table for node `local_id`. `peer_status`: the last known state of another node; `socket_dir`: folder
    /// of the local sockets.
    #[must_use]
    pub fn build(
        members: &Members,
        local_id: NodeId,
        socket_dir: &Path,
        peer_status: impl Fn(NodeId) -> PeerStatus,
    ) -> Self {
        let Some(serving_node) = members.serving_node() else { return Self::default() };
        let mut pools: Vec<PoolHomes> = match members.shard_map() {
            Some(map) => map.to_proto().collect(),
            None => Pool::ALL.map(|pool| single_node_pool(Daemon::Worker(pool), serving_node)).into(),
        };
        pools.push(single_node_pool(Daemon::Api, serving_node));
        pools.push(single_node_pool(Daemon::PluginHost, serving_node));
        let distributed = members.shard_map().is_some();
        let table = ClusterTable {
            epoch: members.table_epoch(),
            pools,
            nodes: Vec::new(),
            applied_epoch: u64::MAX,
            distributed,
            stopped_shards: Vec::new(),
        };
        let mut remote = Self { table, ..Self::default() };
        // COMPAT: a cluster that never ran `wkctl nodes upgrade` has no shard map. There, the other nodes see only the
        // serving node, and that sees only their gateways.
        let is_visible = |id: NodeId| distributed || serving_node == local_id || serving_node == id;
        let others = members.list().iter().filter(|member| member.id != local_id && is_visible(member.id));
        for Member { id, session_losses, is_synced, .. } in others.filter(|member| !members.is_down(member.id)) {
            let PeerStatus { last_state, silence, .. } = peer_status(*id);
            let Some(State {
                table: Some(table),
                session_losses: reported_losses,
                applied_epochs,
                starting: false,
                ..
            }) = last_state.as_deref()
            else {
                remote.unreported_nodes += usize::from(*is_synced || !distributed);
                continue;
            };
            // The counters differ if the sessions of the node were dropped and the node does not know this yet. Its
            // processes are not listed then: they will restart, and get new clients.
            let is_legacy_serving_node = !distributed && *id == serving_node;
            if *reported_losses != u64::from(*session_losses) && !is_legacy_serving_node {
                continue;
            }
            let mut table = table.clone();
            let has_workers = distributed || *id == serving_node;
            table.instances.retain(|row| connectable_name(row).is_some() && (has_workers || is_gateway(row)));
            if !has_workers {
                table.pools.clear();
            } else if silence.is_none_or(|silence| silence > SUSPECT_AFTER) {
                // New logins wait until the node answers again or is replaced.
                let workers = table.instances.iter_mut().filter(|row| !is_gateway(row));
                workers.for_each(|row| row.set_state(InstanceState::Suspect));
            }
            if !applied_epochs.is_empty() || table.instances.iter().any(is_gateway) {
                let waits_for_it = !is_legacy_serving_node && !members.is_down(local_id);
                let applied_epoch = applied_epochs.get(&local_id.0.into()).copied().unwrap_or(0);
                remote.table.applied_epoch =
                    remote.table.applied_epoch.min(if waits_for_it { applied_epoch } else { u64::MAX });
            }
            remote.add_node(*id, table, socket_dir);
        }
        remote
    }

    /// Gateways of other nodes, by node id.
    pub fn gateways(&self) -> HashMap<u32, Incarnation> {
        let instances =
            self.table.nodes.iter().flat_map(|table| table.instances.iter().map(|instance| (table.node_id, instance)));
        instances
            .filter(|(_, instance)| is_gateway(instance))
            .map(|(node, instance)| (node, instance.incarnation))
            .collect()
    }

    fn add_node(&mut self, node: NodeId, mut table: Table, socket_dir: &Path) {
        table.settings.clear();
        for instance in &mut table.instances {
            instance.health_socket.clear();
            instance.pid = 0;
            if let Some(name) = connectable_name(instance) {
                let socket = socket_dir.join(tunnel_socket::file_name(node, name));
                instance.link_socket = socket.display().to_string();
                self.sockets.insert((node, name), socket);
            }
        }
        self.table.nodes.push(table);
    }
}

/// The pool of a daemon that works on one node only.
fn single_node_pool(daemon: Daemon, node: NodeId) -> PoolHomes {
    PoolHomes { daemon: daemon.to_string(), nodes: vec![node.0.into()], ..PoolHomes::default() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_cluster_state::cluster::members::MemberChange;
    use wk_proto::node::v1::PoolSlots;

    use super::*;

    fn members_with(serving_node: u16) -> Members {
        let mut members = Members::for_test(3);
        assert!(
            serving_node == 1
                || members.apply(MemberChange::SetServing {
                    node: NodeId(serving_node),
                    serving_term: 1,
                    graceful: false
                })
        );
        members
    }

    fn peer_status(id: NodeId, session_losses: u64, applied_epoch: u64) -> PeerStatus {
        let instance = |name: &str| Instance {
            name: name.into(),
            incarnation: 7,
            link_socket: format!("/far/{name}"),
            pid: 5,
            ..Instance::default()
        };
        let pools = vec![PoolSlots { daemon: "worker.user".into(), slots: vec![0], ..PoolSlots::default() }];
        let instances = ["gateway@0", "worker.user@0"].map(instance).to_vec();
        let table = Table { epoch: 4, node_id: id.0.into(), instances, pools, ..Table::default() };
        let state = State {
            table: Some(table),
            session_losses,
            applied_epochs: HashMap::from([(1, applied_epoch)]),
            ..State::default()
        };
        PeerStatus { last_state: Some(state.into()), silence: Some(Duration::ZERO), ..PeerStatus::default() }
    }

    /// Each node with the link sockets of its listed processes.
    fn listed_sockets(remote: &RemoteProcesses) -> Vec<(u32, Vec<String>)> {
        remote
            .table
            .nodes
            .iter()
            .map(|node| (node.node_id, node.instances.iter().map(|instance| instance.link_socket.clone()).collect()))
            .collect()
    }

    #[test]
    fn serving_node_lists_gateways_and_followers_list_its_processes() {
        let socket_dir = Path::new("/run");
        let build = |members: &Members, local_id, session_losses: u64| {
            RemoteProcesses::build(members, NodeId(local_id), socket_dir, |id| {
                peer_status(id, session_losses, u64::from(id.0))
            })
        };
        assert_eq!(
            RemoteProcesses::build(&Members::default(), NodeId(1), socket_dir, |_| PeerStatus::default()),
            RemoteProcesses::default(),
            "a node alone"
        );
        let on_serving_node = build(&members_with(1), 1, 0);
        let gateway = |id: u32| (id, vec![format!("/run/{id}.gateway@0.sock")]);
        assert_eq!(
            (listed_sockets(&on_serving_node), on_serving_node.table.applied_epoch, on_serving_node.table.epoch),
            (vec![gateway(2), gateway(3)], 2, 1)
        );
        assert_eq!(on_serving_node.sockets.len(), 2);
        let on_follower = build(&members_with(1), 2, 0);
        assert_eq!(
            listed_sockets(&on_follower),
            [(1, vec!["/run/1.gateway@0.sock".to_owned(), "/run/1.worker.user@0.sock".to_owned()])]
        );
        assert_eq!((on_follower.table.nodes[0].pools.len(), on_follower.table.applied_epoch), (1, u64::MAX));
    }

    #[test]
    fn processes_of_silent_serving_node_are_suspect() {
        let states = |silence| {
            let status_of = |id| PeerStatus { silence: Some(silence), ..peer_status(id, 0, 0) };
            let remote = RemoteProcesses::build(&members_with(1), NodeId(2), Path::new("/run"), status_of);
            remote.table.nodes[0].instances.iter().map(Instance::state).collect::<Vec<_>>()
        };
        assert_eq!(states(Duration::ZERO), [InstanceState::Unspecified; 2]);
        assert_eq!(states(Duration::from_secs(2)), [InstanceState::Unspecified, InstanceState::Suspect]);
    }

    #[test]
    fn gateway_with_lost_sessions_is_not_listed() {
        let status_of = |id: NodeId, session_losses| {
            if id == NodeId(1) { peer_status(id, session_losses, 0) } else { PeerStatus::default() }
        };
        let build = |session_losses| {
            RemoteProcesses::build(&members_with(3), NodeId(3), Path::new("/run"), |id| status_of(id, session_losses))
        };
        assert_eq!(
            (listed_sockets(&build(0)), build(0).unreported_nodes),
            (vec![], 1),
            "node 1 served before, so its clients are lost; node 2 has sent no state"
        );
        assert_eq!(listed_sockets(&build(1)), [(1, vec!["/run/1.gateway@0.sock".to_owned()])]);
    }

    #[test]
    fn distributed_table_lists_all_nodes_that_are_up() {
        let mut members = Members::distributed_for_test(3, &[1, 2, 3]);
        let build = |members: &Members| {
            RemoteProcesses::build(members, NodeId(1), Path::new("/run"), |id| peer_status(id, 0, u64::from(id.0)))
        };
        let listed = |remote: &RemoteProcesses| -> Vec<(u32, usize)> {
            remote.table.nodes.iter().map(|node| (node.node_id, node.instances.len())).collect()
        };
        let before = build(&members);
        assert_eq!((listed(&before), before.table.applied_epoch), (vec![(2, 2), (3, 2)], 2));
        let successors = [1, 3, 3].map(NodeId).to_vec();
        assert!(members.change_map_for_test(wk_topology::shard_map::MapChange::Down { node: NodeId(2), successors }));
        let after = build(&members);
        assert_eq!(
            (listed(&after), after.table.applied_epoch, after.table.epoch),
            (vec![(3, 2)], 3, before.table.epoch + 1)
        );
        let users = &after.table.pools[0];
        assert_eq!((&users.nodes[..], &users.next[..], users.draining), (&[1, 2, 3][..], &[1, 3, 3][..], false));
    }
}
