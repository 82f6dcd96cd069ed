//! Reports the processes of this node to the other nodes, whose processes then connect to them.
//!
//! Each message has the whole state and is repeated. So a lost message or an ended process has no lasting effect.

use std::collections::HashMap;
use std::path::PathBuf;

use parking_lot::Mutex;
use tokio::sync::watch;
use wk_lifecycle::ServingLease;
use wk_proto::cluster::v1::MetRequest;
use wk_proto::node::v1::{Instance, Table};
use wk_proto::peer::v1::State;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId};

use crate::node::process_problems::process_problems;

/// Processes of this node, with signals for changes here and on other nodes.
#[derive(Debug, Default)]
pub struct ProcessDirectory {
    local: Mutex<LocalProcesses>,
    /// Signals that the other nodes should get our state at once.
    local_changed: watch::Sender<()>,
    /// Signals that another node has reported a change.
    remote_changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct LocalProcesses {
    table: Option<Table>,
    /// State that was last written to the file for the other local daemons, see [`crate::serving_node`]. `None`: none
    /// yet.
    lease_info: Option<LeaseInfo>,
    /// Gateways on other nodes to which this node delivers.
    remote_gateways: HashMap<u32, Incarnation>,
    /// Last report of each process, by incarnation. It may arrive after the process has ended.
    epoch_reports: HashMap<Incarnation, MetRequest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaseInfo {
    /// This node serves, so no other node delivers to its gateway.
    is_serving: bool,
    /// How often the clients of this node were declared lost.
    session_losses: u64,
}

/// Whether a row is a gateway that may have clients.
pub(crate) fn is_gateway(instance: &Instance) -> bool {
    instance.incarnation != 0 && instance.name.parse::<InstanceName>().is_ok_and(|name| name.daemon == Daemon::Gateway)
}

impl LocalProcesses {
    /// Incarnation of this node's gateway. A node has only one gateway.
    fn gateway_incarnation(&self) -> Option<Incarnation> {
        let mut instances = self.table.iter().flat_map(|table| &table.instances);
        instances.find(|instance| is_gateway(instance) && instance.pid != 0).map(|instance| instance.incarnation)
    }
}

impl ProcessDirectory {
    /// Sets the table of processes of this node.
    pub fn set_table(&self, table: Table) {
        let mut local = self.local.lock();
        let contains = |table: &Table, incarnation: Incarnation| {
            table.instances.iter().any(|instance| instance.incarnation == incarnation)
        };
        let LocalProcesses { table: previous, epoch_reports, .. } = &mut *local;
        epoch_reports.retain(|incarnation, _| {
            contains(&table, *incarnation)
                || !previous.as_ref().is_some_and(|previous| contains(previous, *incarnation))
        });
        *previous = Some(table);
        drop(local);
        self.local_changed.send_replace(());
    }

    /// Records the state that was just written to the file for the other local daemons. `local_id`: this node.
    pub fn record_lease(&self, lease: &ServingLease, local_id: NodeId) {
        let lease_info = Some(LeaseInfo {
            is_serving: lease.serving_node == local_id.0,
            session_losses: lease.session_losses.into(),
        });
        if std::mem::replace(&mut self.local.lock().lease_info, lease_info) != lease_info {
            self.local_changed.send_replace(());
        }
    }

    /// Records which tables of other nodes a process has applied.
    pub fn record_epoch_report(&self, mut report: MetRequest) {
        let mut local = self.local.lock();
        let previous = local.epoch_reports.get(&report.incarnation).and_then(|previous| previous.losses);
        // UNTIL 0.4: a gateway of an earlier release does not report `losses`.
        report.losses = report.losses.or(previous).or(local.lease_info.map(|lease_info| lease_info.session_losses));
        local.epoch_reports.insert(report.incarnation, report);
        drop(local);
        self.local_changed.send_replace(());
    }

    /// Adds the processes of this node to its state.
    ///
    /// A gateway is listed only if it started after the clients of this node were last declared lost. An older gateway
    /// is about to end. Until then it must get no new messages: its clients will later fetch only messages after their
    /// newest one, so they would never get the messages that they missed.
    pub(super) fn add_processes_to(&self, state: State) -> State {
        let local = self.local.lock();
        let (mut table, gateways) = (local.table.clone(), local.remote_gateways.clone());
        let (troubled_processes, troubles) = local.table.iter().flat_map(process_problems).unzip();
        let state = State { troubles, troubled_processes, ..state };
        let (Some(LeaseInfo { is_serving, session_losses }), Some(local_table)) = (local.lease_info, &mut table) else {
            return State { table, gateways, begins: true, ..state };
        };
        // After a restart of this daemon the gateway has to report `session_losses` again. Until then it is unknown
        // whether its clients were declared lost.
        let gateway = local.gateway_incarnation();
        let gateway_report = gateway.and_then(|incarnation| local.epoch_reports.get(&incarnation));
        let starting = !is_serving && gateway.is_some() && gateway_report.is_none();
        let is_listed =
            starting || is_serving || gateway_report.is_some_and(|report| report.losses == Some(session_losses));
        local_table.instances.retain(|instance| is_listed || !is_gateway(instance));
        let applied_epochs =
            gateway_report.filter(|_| is_listed).map(|report| report.tables.clone()).unwrap_or_default();
        State { table, losses: session_losses, met: applied_epochs, begins: starting, gateways, ..state }
    }

    /// Records the gateways on other nodes to which this node now delivers.
    pub fn set_remote_gateways(&self, gateways: HashMap<u32, Incarnation>) {
        let previous = std::mem::replace(&mut self.local.lock().remote_gateways, gateways.clone());
        if previous != gateways {
            self.local_changed.send_replace(());
        }
    }

    #[must_use]
    pub fn gateway_incarnation(&self) -> Option<Incarnation> {
        self.local.lock().gateway_incarnation()
    }

    /// Link socket of a process on this node.
    pub(super) fn socket_of(&self, process: &str) -> Option<PathBuf> {
        let local = self.local.lock();
        let instance = local
            .table
            .as_ref()?
            .instances
            .iter()
            .find(|instance| instance.name == process && !instance.link_socket.is_empty())?;
        Some(PathBuf::from(&instance.link_socket))
    }

    /// Signals that another node has reported a change.
    pub(super) fn notify_remote_change(&self) {
        self.remote_changed.send_replace(());
    }

    /// Signals when the other nodes should get our state at once.
    pub(super) fn subscribe_local(&self) -> watch::Receiver<()> {
        self.local_changed.subscribe()
    }

    /// Signals when another node has reported a change of its processes.
    #[must_use]
    pub fn subscribe_remote(&self) -> watch::Receiver<()> {
        self.remote_changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_ID: NodeId = NodeId(2);

    /// Returns what this node reports about its gateway: how often its clients were declared lost, its incarnation if
    /// it is listed, and whether the report is still provisional.
    fn summary(processes: &ProcessDirectory) -> (u64, Option<u64>, bool) {
        let State { table, losses: session_losses, begins: starting, .. } =
            processes.add_processes_to(State::default());
        let gateway = table.iter().flat_map(|table| &table.instances).find(|instance| is_gateway(instance));
        (session_losses, gateway.map(|instance| instance.incarnation), starting)
    }

    fn set_gateway(processes: &ProcessDirectory, incarnation: u64) {
        let instance =
            |name: &str, incarnation| Instance { name: name.into(), incarnation, pid: 5, ..Instance::default() };
        processes.set_table(Table {
            instances: vec![instance("api@0", 5), instance("gateway@0", incarnation)],
            ..Table::default()
        });
    }

    fn set_lease(processes: &ProcessDirectory, serving_node: u16, session_losses: u32) {
        processes.record_lease(&ServingLease { serving_node, session_losses, ..ServingLease::default() }, LOCAL_ID);
    }

    fn send_report(processes: &ProcessDirectory, incarnation: u64, session_losses: Option<u64>) {
        processes.record_epoch_report(MetRequest {
            instance: "gateway@0".into(),
            incarnation,
            losses: session_losses,
            ..MetRequest::default()
        });
    }

    #[test]
    fn gateway_is_listed_until_its_sessions_are_lost() {
        let processes = ProcessDirectory::default();
        set_gateway(&processes, 7);
        assert_eq!(summary(&processes), (0, Some(7), true), "nothing is known yet");
        set_lease(&processes, 1, 3);
        assert_eq!(summary(&processes), (3, Some(7), true), "the gateway may be older than this process");
        send_report(&processes, 7, Some(3));
        assert_eq!(summary(&processes), (3, Some(7), false));
        set_lease(&processes, 1, 4);
        assert_eq!(summary(&processes), (4, None, false), "its clients are given up");
        send_report(&processes, 8, Some(4));
        set_gateway(&processes, 8);
        send_report(&processes, 7, Some(3));
        assert_eq!(summary(&processes), (4, Some(8), false), "a late report of an ended gateway is ignored");
    }

    #[test]
    fn gateway_started_after_session_loss_is_listed() {
        let processes = ProcessDirectory::default();
        set_lease(&processes, 1, 0);
        set_gateway(&processes, 7);
        send_report(&processes, 7, Some(0));
        // The node was cut off, so its gateway has ended. The next gateway waits for a serving node. Only then does the
        // log show that the clients were declared lost.
        set_gateway(&processes, 8);
        set_lease(&processes, 1, 1);
        send_report(&processes, 8, Some(1));
        assert_eq!(summary(&processes), (1, Some(8), false));
    }

    #[test]
    fn serving_node_and_legacy_gateways_are_listed() {
        let processes = ProcessDirectory::default();
        set_gateway(&processes, 7);
        set_lease(&processes, LOCAL_ID.0, 0);
        assert_eq!(summary(&processes), (0, Some(7), false));
        set_lease(&processes, 1, 0);
        assert!(summary(&processes).2, "now another node serves");
        send_report(&processes, 7, None);
        assert_eq!(summary(&processes), (0, Some(7), false));
        set_lease(&processes, 1, 1);
        send_report(&processes, 7, None);
        assert_eq!(summary(&processes).1, None);
    }
}
