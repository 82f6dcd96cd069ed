//! Table of the processes on other nodes, as the daemons of this node need it. Pure functions.
//!
//! One node of the cluster serves: its workers and its api process handle all requests. The other nodes run gateways
//! for clients, and forward HTTP requests. So these nodes need the processes of the serving node, and the serving node
//! needs all gateways. Each such process is reached through a local socket.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use wk_proto::cluster::v1::{ClusterTable, Homes};
use wk_proto::node::v1::{Instance, State as InstanceState, Table};
use wk_proto::peer::v1::State;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId};

use super::members::{Member, Members};
use crate::limits::SERVING_NODE_SUSPECT_AFTER;
use crate::peer::processes::is_gateway;
use crate::peer::{PeerStatus, RemoteProcessId};

/// Table of processes, with the local sockets that lead to them.
#[derive(Debug, Default, PartialEq)]
pub struct RemoteProcesses {
    /// Table for the other daemons. Empty: there are no other nodes.
    pub table: ClusterTable,
    /// Paths of the local sockets, by remote process.
    pub sockets: HashMap<RemoteProcessId, PathBuf>,
    /// Number of members that have sent no state since this process started. Their processes may still run.
    pub unreported_nodes: usize,
}

/// Name of a process that other nodes can connect to.
fn connectable_name(instance: &Instance) -> Option<InstanceName> {
    instance.name.parse().ok().filter(|_| !instance.link_socket.is_empty())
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
        let pooled_daemons =
            Daemon::ALL.into_iter().filter(|daemon| !matches!(daemon, Daemon::Gateway | Daemon::Cluster));
        let pools =
            pooled_daemons.map(|daemon| Homes { daemon: daemon.to_string(), nodes: vec![serving_node.0.into()] });
        let table = ClusterTable {
            epoch: members.serving_term() + 1,
            pools: pools.collect(),
            nodes: Vec::new(),
            met: u64::MAX,
        };
        let mut remote = Self { table, ..Self::default() };
        let others = members
            .list()
            .iter()
            .filter(|member| member.id != local_id && (serving_node == local_id || member.id == serving_node));
        for Member { id, session_losses, .. } in others {
            let PeerStatus {
                last_state:
                    Some(State {
                        table: Some(mut table), losses: reported_losses, met: applied_epochs, begins: false, ..
                    }),
                silence,
                ..
            } = peer_status(*id)
            else {
                remote.unreported_nodes += 1;
                continue;
            };
            if *id == serving_node {
                if silence.is_none_or(|silence| silence > SERVING_NODE_SUSPECT_AFTER) {
                    // New logins wait until a node serves again.
                    table.instances.iter_mut().for_each(|instance| instance.set_state(InstanceState::Suspect));
                }
                remote.add_node(*id, table, socket_dir, |instance| connectable_name(instance).is_some());
            } else if reported_losses == u64::from(*session_losses) {
                // The counters differ if the clients of the node were declared lost and the node does not know this
                // yet. Its gateway is not listed then: it will restart, and get new clients.
                if table.instances.iter().any(is_gateway) {
                    remote.table.met =
                        remote.table.met.min(applied_epochs.get(&local_id.0.into()).copied().unwrap_or(0));
                }
                remote.add_node(*id, Table { pools: Vec::new(), ..table }, socket_dir, is_gateway);
            }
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

    fn add_node(&mut self, node: NodeId, mut table: Table, socket_dir: &Path, filter: impl Fn(&Instance) -> bool) {
        table.instances.retain(filter);
        table.settings.clear();
        for instance in &mut table.instances {
            instance.health_socket.clear();
            instance.pid = 0;
            if let Some(name) = connectable_name(instance) {
                let socket = socket_dir.join(format!("{node}.{name}.sock"));
                instance.link_socket = socket.display().to_string();
                self.sockets.insert((node, name), socket);
            }
        }
        self.table.nodes.push(table);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_proto::node::v1::PoolSlots;

    use super::super::members::MemberChange;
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
            losses: session_losses,
            met: HashMap::from([(1, applied_epoch)]),
            ..State::default()
        };
        PeerStatus { last_state: Some(state), silence: Some(Duration::ZERO), ..PeerStatus::default() }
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
            (listed_sockets(&on_serving_node), on_serving_node.table.met, on_serving_node.table.epoch),
            (vec![gateway(2), gateway(3)], 2, 1)
        );
        assert_eq!(on_serving_node.sockets.len(), 2);
        let on_follower = build(&members_with(1), 2, 0);
        assert_eq!(
            listed_sockets(&on_follower),
            [(1, vec!["/run/1.gateway@0.sock".to_owned(), "/run/1.worker.user@0.sock".to_owned()])]
        );
        assert_eq!((on_follower.table.nodes[0].pools.len(), on_follower.table.met), (1, u64::MAX));
    }

    #[test]
    fn processes_of_silent_serving_node_are_suspect() {
        let states = |silence| {
            let status_of = |id| PeerStatus { silence: Some(silence), ..peer_status(id, 0, 0) };
            let remote = RemoteProcesses::build(&members_with(1), NodeId(2), Path::new("/run"), status_of);
            remote.table.nodes[0].instances.iter().map(Instance::state).collect::<Vec<_>>()
        };
        assert_eq!(states(Duration::ZERO), [InstanceState::Unspecified; 2]);
        assert_eq!(states(Duration::from_secs(2)), [InstanceState::Suspect; 2]);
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
}
