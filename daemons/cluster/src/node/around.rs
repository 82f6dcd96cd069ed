//! Table of the processes on other nodes, as the daemons of this node need it. Pure functions.
//!
//! One node of the cluster serves: its workers and its api process handle all requests. The other nodes run gateways for clients, and forward HTTP
//! requests. So these nodes need the processes of the serving node, and the serving node needs all gateways. Each such process is reached through a
//! local socket.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use wk_proto::cluster::v1::{ClusterTable, Homes};
use wk_proto::node::v1::{Instance, State as RowState, Table};
use wk_proto::peer::v1::State;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId};

use super::members::{Member, Members};
use crate::limits::DOUBT_AFTER;
use crate::peer::processes::is_gateway;
use crate::peer::{Far, Seen};

/// Table of processes, with the local sockets that lead to them.
#[derive(Debug, Default, PartialEq)]
pub struct Around {
    /// Table for the other daemons. Empty: there are no other nodes.
    pub table: ClusterTable,
    /// Paths of the local sockets, by remote process.
    pub sockets: HashMap<Far, PathBuf>,
    /// Number of members that have sent no state since this process started. Their processes may still run.
    pub unheard: usize,
}

/// Name of a process that other nodes can connect to.
fn process(row: &Instance) -> Option<InstanceName> {
    row.name.parse().ok().filter(|_| !row.link_socket.is_empty())
}

impl Around {
    /// Builds the table for node `us`. `seen`: the last known state of another node; `folder`: folder of the local sockets.
    #[must_use]
    pub fn of(members: &Members, us: NodeId, folder: &Path, seen: impl Fn(NodeId) -> Seen) -> Self {
        let Some(home) = members.home() else { return Self::default() };
        let work = Daemon::ALL.into_iter().filter(|daemon| !matches!(daemon, Daemon::Gateway | Daemon::Cluster));
        let pools = work.map(|daemon| Homes { daemon: daemon.to_string(), nodes: vec![home.0.into()] });
        let table = ClusterTable { epoch: members.turn() + 1, pools: pools.collect(), nodes: Vec::new(), met: u64::MAX };
        let mut around = Self { table, ..Self::default() };
        let others = members.list().iter().filter(|member| member.id != us && (home == us || member.id == home));
        for Member { id, losses, .. } in others {
            let Seen { said: Some(State { table: Some(mut table), losses: known, met, begins: false, .. }), silent, .. } = seen(*id) else {
                around.unheard += 1;
                continue;
            };
            if *id == home {
                if silent.is_none_or(|silent| silent > DOUBT_AFTER) {
                    // New logins wait until a node serves again.
                    table.instances.iter_mut().for_each(|row| row.set_state(RowState::Suspect));
                }
                around.add(*id, table, folder, |row| process(row).is_some());
            } else if known == u64::from(*losses) {
                // The counters differ if the clients of the node were declared lost and the node does not know this yet. Its gateway is not listed
                // then: it will restart, and get new clients.
                if table.instances.iter().any(is_gateway) {
                    around.table.met = around.table.met.min(met.get(&us.0.into()).copied().unwrap_or(0));
                }
                around.add(*id, Table { pools: Vec::new(), ..table }, folder, is_gateway);
            }
        }
        around
    }

    /// Gateways of other nodes, by node id.
    pub fn gateways(&self) -> HashMap<u32, Incarnation> {
        let rows = self.table.nodes.iter().flat_map(|table| table.instances.iter().map(|row| (table.node_id, row)));
        rows.filter(|(_, row)| is_gateway(row)).map(|(node, row)| (node, row.incarnation)).collect()
    }

    fn add(&mut self, node: NodeId, mut table: Table, folder: &Path, wanted: impl Fn(&Instance) -> bool) {
        table.instances.retain(wanted);
        table.settings.clear();
        for row in &mut table.instances {
            row.health_socket.clear();
            row.pid = 0;
            if let Some(name) = process(row) {
                let socket = folder.join(format!("{node}.{name}.sock"));
                row.link_socket = socket.display().to_string();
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

    use super::super::members::Change;
    use super::*;

    fn members(serves: u16) -> Members {
        let mut members = Members::sample(3);
        assert!(serves == 1 || members.apply(Change::Serve { node: NodeId(serves), turn: 1, handed: false }));
        members
    }

    fn said(id: NodeId, losses: u64, met: u64) -> Seen {
        let row =
            |name: &str| Instance { name: name.into(), incarnation: 7, link_socket: format!("/far/{name}"), pid: 5, ..Instance::default() };
        let pools = vec![PoolSlots { daemon: "worker.user".into(), slots: vec![0], ..PoolSlots::default() }];
        let instances = ["gateway@0", "worker.user@0"].map(row).to_vec();
        let table = Table { epoch: 4, node_id: id.0.into(), instances, pools, ..Table::default() };
        let said = State { table: Some(table), losses, met: HashMap::from([(1, met)]), ..State::default() };
        Seen { said: Some(said), silent: Some(Duration::ZERO), ..Seen::default() }
    }

    /// Each node with the link sockets of its listed processes.
    fn seen(around: &Around) -> Vec<(u32, Vec<String>)> {
        around.table.nodes.iter().map(|node| (node.node_id, node.instances.iter().map(|row| row.link_socket.clone()).collect())).collect()
    }

    #[test]
    fn the_node_that_serves_hears_of_gateways_and_the_others_of_its_processes() {
        let folder = Path::new("/run");
        let of = |members: &Members, us, losses: u64| Around::of(members, NodeId(us), folder, |id| said(id, losses, u64::from(id.0)));
        assert_eq!(Around::of(&Members::default(), NodeId(1), folder, |_| Seen::default()), Around::default(), "a node alone");
        let first = of(&members(1), 1, 0);
        let gateway = |id: u32| (id, vec![format!("/run/{id}.gateway@0.sock")]);
        assert_eq!((seen(&first), first.table.met, first.table.epoch), (vec![gateway(2), gateway(3)], 2, 1));
        assert_eq!(first.sockets.len(), 2);
        let second = of(&members(1), 2, 0);
        assert_eq!(seen(&second), [(1, vec!["/run/1.gateway@0.sock".to_owned(), "/run/1.worker.user@0.sock".to_owned()])]);
        assert_eq!((second.table.nodes[0].pools.len(), second.table.met), (1, u64::MAX));
    }

    #[test]
    fn a_node_that_is_not_heard_takes_no_logins() {
        let states = |silent| {
            let seen = |id| Seen { silent: Some(silent), ..said(id, 0, 0) };
            let around = Around::of(&members(1), NodeId(2), Path::new("/run"), seen);
            around.table.nodes[0].instances.iter().map(Instance::state).collect::<Vec<_>>()
        };
        assert_eq!(states(Duration::ZERO), [RowState::Unspecified; 2]);
        assert_eq!(states(Duration::from_secs(2)), [RowState::Suspect; 2]);
    }

    #[test]
    fn clients_that_have_missed_messages_do_not_count() {
        let seen_of = |id: NodeId, losses| if id == NodeId(1) { said(id, losses, 0) } else { Seen::default() };
        let of = |losses| Around::of(&members(3), NodeId(3), Path::new("/run"), |id| seen_of(id, losses));
        assert_eq!((seen(&of(0)), of(0).unheard), (vec![], 1), "node 1 served before, so its clients are lost; node 2 has sent no state");
        assert_eq!(seen(&of(1)), [(1, vec!["/run/1.gateway@0.sock".to_owned()])]);
    }
}
