//! Reports the processes of this node to the other nodes, whose processes then connect to them.
//!
//! Each message has the whole state and is repeated. So a lost message or an ended process has no lasting effect.

use std::collections::HashMap;
use std::path::PathBuf;

use parking_lot::Mutex;
use tokio::sync::watch;
use wk_lifecycle::NodeLease;
use wk_proto::cluster::v1::AppliedTablesRequest;
use wk_proto::node::v1::{Addresses, Instance, Table};
use wk_proto::peer::v1::State;
use wk_types::features::LEVEL_DISTRIBUTED;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId};

use crate::process_problems::process_problems;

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
    /// The running processes of `table`, except the cluster daemon.
    running: Vec<Incarnation>,
    /// Every running process has reported to this cluster daemon once. Processes without a report are then new.
    has_all_reports: bool,
    /// State that was last written to the lease file. `None`: none
    /// yet.
    lease_info: Option<LeaseInfo>,
    /// `None`: the lease allows no clients.
    client_addrs: Option<Addresses>,
    /// Gateways on other nodes to which this node delivers.
    remote_gateways: HashMap<u32, Incarnation>,
    /// Last report of each process, by incarnation. It may arrive after the process has ended.
    epoch_reports: HashMap<Incarnation, AppliedTablesRequest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaseInfo {
    is_serving: bool,
    is_distributed: bool,
    /// How often the clients of this node were declared lost.
    session_losses: u64,
}

/// Whether a row is a gateway that may have clients.
pub fn is_gateway(instance: &Instance) -> bool {
    instance.incarnation != 0 && instance.name.parse::<InstanceName>().is_ok_and(|name| name.daemon == Daemon::Gateway)
}

impl LocalProcesses {
    /// Incarnation of this node's gateway. A node has only one gateway.
    fn gateway_incarnation(&self) -> Option<Incarnation> {
        let mut instances = self.table.iter().flat_map(|table| &table.instances);
        instances.find(|instance| is_gateway(instance) && instance.pid != 0).map(|instance| instance.incarnation)
    }

    /// Report of each running process. `None`: it has not reported yet.
    fn running_reports(&self) -> impl Iterator<Item = Option<&AppliedTablesRequest>> {
        self.running.iter().map(|incarnation| self.epoch_reports.get(incarnation))
    }

    fn update_has_all_reports(&mut self) {
        let is_complete = self.running_reports().all(|report| report.is_some());
        self.has_all_reports |= is_complete;
    }

    /// Describes the processes of a distributed cluster, in which all of them work for the other nodes too.
    fn describe_distributed(&mut self, mut table: Table, session_losses: u64, state: State) -> State {
        self.update_has_all_reports();
        table.client_addrs.clone_from(&self.client_addrs);
        let is_working = |report: &AppliedTablesRequest| {
            report.session_losses == Some(session_losses) && report.features >= LEVEL_DISTRIBUTED
        };
        let is_listed = |instance: &Instance| {
            self.epoch_reports.get(&instance.incarnation).map_or(!self.has_all_reports, is_working)
        };
        table.instances.retain(|instance| is_listed(instance) || !is_gateway(instance));
        for instance in &mut table.instances {
            if !is_listed(instance) {
                instance.link_socket.clear();
            }
        }
        let working = self.running_reports().flatten().filter(|report| is_working(report));
        let applied_epochs = working.map(|report| report.tables.clone()).reduce(|mut lowest, tables| {
            lowest.iter_mut().for_each(|(node, epoch)| *epoch = tables.get(node).map_or(0, |other| *other.min(epoch)));
            lowest
        });
        let epoch = self.running_reports().map(|report| report.map_or(0, |report| report.epoch)).min();
        let oldest_losses =
            self.running_reports().filter_map(|report| report.map_or(Some(0), |report| report.session_losses));
        State {
            table: Some(table),
            session_losses,
            oldest_session_losses: oldest_losses.fold(session_losses, u64::min),
            applied_epochs: applied_epochs.unwrap_or_default(),
            epoch: epoch.unwrap_or(u64::MAX),
            starting: !self.has_all_reports,
            ..state
        }
    }

    /// Describes the processes while the serving node does all the work, so that only the gateway matters to it.
    /// COMPAT: a cluster that never ran `wkctl nodes upgrade` stays in this mode.
    fn describe_undistributed(&mut self, mut table: Table, lease_info: LeaseInfo, state: State) -> State {
        let LeaseInfo { is_serving, session_losses, .. } = lease_info;
        self.update_has_all_reports();
        // The shards may only be distributed when every process can work with that.
        let is_upgraded = self.running_reports().all(|report| report.is_some_and(|r| r.features >= LEVEL_DISTRIBUTED));
        let features = if is_upgraded { state.features } else { state.features.min(LEVEL_DISTRIBUTED - 1) };
        // After a restart of this daemon the gateway has to report `session_losses` again. Until then it is unknown
        // whether its clients were declared lost.
        let gateway = self.gateway_incarnation();
        let gateway_report = gateway.and_then(|incarnation| self.epoch_reports.get(&incarnation));
        let starting = !is_serving && gateway.is_some() && gateway_report.is_none();
        let is_listed = starting
            || is_serving
            || gateway_report.is_some_and(|report| report.session_losses == Some(session_losses));
        table.instances.retain(|instance| is_listed || !is_gateway(instance));
        let applied_epochs = match gateway_report {
            Some(report) if is_listed => report.tables.clone(),
            _ => Default::default(),
        };
        State { table: Some(table), session_losses, applied_epochs, starting, features, ..state }
    }
}

impl ProcessDirectory {
    /// Sets the table of processes of this node.
    pub fn set_table(&self, table: Table) {
        let mut local = self.local.lock();
        let rows = wk_rpc::Table::from(table.clone());
        let running = rows.instances().filter(|row| row.is_dialable() && row.name.daemon != Daemon::Cluster);
        local.running = running.map(|row| row.incarnation).collect();
        let LocalProcesses { table: previous, epoch_reports, .. } = &mut *local;
        epoch_reports.retain(|incarnation, _| {
            has_incarnation(&table, *incarnation)
                || !previous.as_ref().is_some_and(|previous| has_incarnation(previous, *incarnation))
        });
        *previous = Some(table);
        drop(local);
        self.local_changed.send_replace(());
    }

    /// Records the state that was just written to the file for the other local daemons. `local_id`: this node.
    pub fn record_lease(&self, lease: &NodeLease, local_id: NodeId) {
        self.local.lock().client_addrs = lease.accepts_clients().then(|| lease.client_addrs.clone());
        let lease_info = Some(LeaseInfo {
            is_serving: lease.serving_node == local_id.0,
            is_distributed: lease.is_distributed,
            session_losses: lease.session_losses.into(),
        });
        if std::mem::replace(&mut self.local.lock().lease_info, lease_info) != lease_info {
            self.local_changed.send_replace(());
        }
    }

    /// Records which tables of other nodes a process has applied.
    pub fn record_epoch_report(&self, mut report: AppliedTablesRequest) {
        let describe = || self.add_processes_to(State { features: LEVEL_DISTRIBUTED, ..State::default() });
        let before = describe();
        let mut local = self.local.lock();
        // A process never returns to its standby, but after a reexec its first report may look like that.
        report.session_losses = report
            .session_losses
            .or(local.epoch_reports.get(&report.incarnation).and_then(|previous| previous.session_losses));
        local.epoch_reports.insert(report.incarnation, report);
        drop(local);
        // All processes report each step of a move, but only the last report changes the state of this node.
        if describe() != before {
            self.local_changed.send_replace(());
        }
    }

    /// Adds the processes of this node to its state.
    ///
    /// A process is listed only if it began to work after the clients of this node were last declared lost. An older
    /// one is about to end. Until then its gateway must get no new messages: its clients will later fetch only messages
    /// after their newest one, so they would never get the messages that they missed.
    pub fn add_processes_to(&self, mut state: State) -> State {
        let mut local = self.local.lock();
        let (troubled_processes, problems): (_, Vec<_>) = local.table.iter().flat_map(process_problems).unzip();
        let problem_texts = problems.iter().map(ToString::to_string).collect();
        if !problems.is_empty() {
            state.reasons.get_or_insert_default().process_problems = problems;
        }
        let state = State {
            process_problems: problem_texts,
            problem_processes: troubled_processes,
            gateways: local.remote_gateways.clone(),
            ..state
        };
        match (local.table.clone(), local.lease_info) {
            (Some(table), Some(lease)) if lease.is_distributed => {
                local.describe_distributed(table, lease.session_losses, state)
            }
            (Some(table), Some(lease)) => local.describe_undistributed(table, lease, state),
            (table, _) => State { table, starting: true, ..state },
        }
    }

    /// Fingerprint of the settings that should be equal on all nodes. Empty: it is not known yet.
    pub(crate) fn settings_fingerprint(&self) -> Vec<u8> {
        self.local.lock().table.as_ref().map(|table| table.settings.clone()).unwrap_or_default()
    }

    /// Lets the other nodes get our state at once.
    pub fn notify_local_change(&self) {
        self.local_changed.send_replace(());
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
    pub(crate) fn socket_of(&self, process: &str) -> Option<PathBuf> {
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
    pub(crate) fn notify_remote_change(&self) {
        self.remote_changed.send_replace(());
    }

    /// Signals when the other nodes should get our state at once.
    #[must_use]
    pub fn subscribe_local(&self) -> watch::Receiver<()> {
        self.local_changed.subscribe()
    }

    /// Signals when another node has reported a change of its processes.
    #[must_use]
    pub fn subscribe_remote(&self) -> watch::Receiver<()> {
        self.remote_changed.subscribe()
    }
}

fn has_incarnation(table: &Table, incarnation: Incarnation) -> bool {
    table.instances.iter().any(|instance| instance.incarnation == incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_ID: NodeId = NodeId(2);

    /// Returns what this node reports about its gateway: how often its clients were declared lost, its incarnation if
    /// it is listed, and whether the report is still provisional.
    fn summary(processes: &ProcessDirectory) -> (u64, Option<u64>, bool) {
        let State { table, session_losses, starting, .. } = processes.add_processes_to(State::default());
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
        processes.record_lease(&NodeLease { serving_node, session_losses, ..NodeLease::default() }, LOCAL_ID);
    }

    fn send_report(processes: &ProcessDirectory, incarnation: u64, session_losses: Option<u64>) {
        processes.record_epoch_report(AppliedTablesRequest {
            instance: "gateway@0".into(),
            incarnation,
            session_losses,
            ..AppliedTablesRequest::default()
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
        assert_eq!(summary(&processes), (4, None, false), "the gateway is unlisted after its sessions are lost");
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
    fn gateway_of_serving_node_is_listed_and_standby_gateway_is_not() {
        let processes = ProcessDirectory::default();
        set_gateway(&processes, 7);
        set_lease(&processes, LOCAL_ID.0, 0);
        assert_eq!(summary(&processes), (0, Some(7), false));
        set_lease(&processes, 1, 0);
        assert!(summary(&processes).2, "now another node serves");
        send_report(&processes, 7, None);
        assert_eq!(summary(&processes), (0, None, false));
    }

    #[test]
    fn distributed_node_reports_its_slowest_and_oldest_process() {
        let processes = ProcessDirectory::default();
        let row = |name: &str, incarnation| Instance {
            name: name.into(),
            incarnation,
            state: wk_rpc::RowState::Ready.into(),
            link_socket: "socket".into(),
            ..Instance::default()
        };
        let set_rows = |instances| processes.set_table(Table { instances, ..Table::default() });
        let set_losses = |session_losses| {
            let lease = NodeLease { is_distributed: true, session_losses, ..NodeLease::default() };
            processes.record_lease(&lease, LOCAL_ID);
        };
        let report = |incarnation, losses, epoch| {
            let tables = [(1, epoch)].into();
            let features = LEVEL_DISTRIBUTED;
            processes.record_epoch_report(AppliedTablesRequest {
                incarnation,
                session_losses: losses,
                epoch,
                tables,
                features,
                instance: String::new(),
            });
        };
        let describe = || {
            let state = processes.add_processes_to(State::default());
            let instances = state.table.unwrap().instances.into_iter().filter(|row| !row.link_socket.is_empty());
            let listed: Vec<u64> = instances.map(|row| row.incarnation).collect();
            (listed, state.epoch, state.applied_epochs.get(&1).copied(), state.oldest_session_losses, state.starting)
        };
        set_rows(vec![row("gateway@0", 1), row("worker.user@0", 2)]);
        set_losses(1);
        report(1, Some(1), 9);
        assert_eq!(describe(), (vec![1, 2], 0, Some(9), 0, true), "the worker may be older than this process");
        report(2, Some(1), 8);
        assert_eq!(describe(), (vec![1, 2], 8, Some(8), 1, false));
        let changed_rx = processes.subscribe_local();
        report(1, Some(1), 10);
        assert!(!changed_rx.has_changed().unwrap(), "the worker is still the slowest process");
        report(2, Some(1), 9);
        assert!(changed_rx.has_changed().unwrap());
        set_losses(2);
        assert_eq!(describe(), (vec![], 9, None, 1, false), "the node was marked as down");
        set_rows(vec![row("gateway@0", 3), row("worker.user@0", 4)]);
        report(3, None, 10);
        report(4, Some(2), 11);
        assert_eq!(describe(), (vec![4], 10, Some(11), 2, false), "the gateway is in standby");
    }
}
