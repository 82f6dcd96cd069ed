//! Tracks whether the api accepts requests, and reports which components are not ready.

use serde::Serialize;
use tokio::sync::watch;
use wk_business::node::gather::Lack;
use wk_node::graph::required;
use wk_rpc::{RowState, Table};
use wk_types::Daemon;

/// State of the daemon for new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The node has not admitted traffic yet: requests are answered with 503.
    Starting,
    /// Requests are accepted.
    Open,
    /// Stopping: new requests are answered with 503, those in flight are finished.
    Quiescing,
}

/// The phase, shared by listeners, routes and the lifecycle. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Gate {
    phase: watch::Sender<Phase>,
}

impl Default for Gate {
    fn default() -> Self {
        Self { phase: watch::channel(Phase::Starting).0 }
    }
}

impl Gate {
    /// Returns the current phase.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Accepts requests from now on. After [`Gate::quiesce`] it does nothing, because a stop cannot be undone.
    pub fn open(&self) {
        self.phase.send_if_modified(|phase| {
            let opens = *phase == Phase::Starting;
            if opens {
                *phase = Phase::Open;
            }
            opens
        });
    }

    /// Refuses all new requests from now on.
    pub fn quiesce(&self) {
        self.phase.send_replace(Phase::Quiescing);
    }
}

/// Body of `/readyz`.
#[derive(Debug, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct Readiness {
    /// `ready`, `starting`, `quiescing`, or `degraded`. The last one means that a daemon which clients need is unavailable.
    pub status: &'static str,
    /// Components that are not ready. A ready node may also have an entry here, if a disk is nearly full.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blocking: Vec<Blocking>,
}

/// One component that is not ready, or cannot do everything.
#[derive(Debug, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct Blocking {
    /// Instance: `worker.user@0`, or `node table`.
    pub component: String,
    /// State of the component, or a description of its problem.
    pub state: String,
}

/// Returns the answer of `/readyz`. The node is ready when requests are accepted and all daemons that clients need are available.
#[must_use]
pub fn readiness(phase: Phase, table: &Table) -> Readiness {
    let status = match phase {
        Phase::Open if !table.quiescing => {
            let blocking = away(table);
            return Readiness { status: if blocking.is_empty() { "ready" } else { "degraded" }, blocking };
        }
        Phase::Starting => "starting",
        Phase::Open | Phase::Quiescing => "quiescing",
    };
    let mut blocking: Vec<Blocking> = table
        .instances()
        .filter(|row| !matches!(row.state, RowState::Ready | RowState::Degraded))
        .map(|row| Blocking { component: row.name.to_string(), state: state_name(row.state) })
        .collect();
    if table.epoch == 0 {
        blocking.push(Blocking { component: "node table".into(), state: "out of reach".into() });
    }
    Readiness { status, blocking }
}

/// Like [`readiness`], for a node that only keeps a copy. Its gateway uses the workers of the serving node. It does not matter whether the serving
/// node accepts clients itself. `takes_clients`: the cluster daemon allows this node to accept clients.
#[must_use]
pub fn readiness_of_copy(takes_clients: bool, table: &Table) -> Readiness {
    let mut blocking: Vec<Blocking> = Vec::new();
    for daemon in Daemon::ALL.into_iter().filter(|daemon| required(*daemon)) {
        let works_here = matches!(daemon, Daemon::Gateway | Daemon::Cluster);
        let rows = table.everywhere(daemon).filter(|(place, _)| place.is_here() == works_here).map(|(_, row)| row.state);
        // The processes of an unresponsive node have the state `Suspect`.
        blocking.extend(missing(daemon, rows, |state| is_gone(state) || (!works_here && state == RowState::Suspect)));
    }
    if blocking.is_empty() && !takes_clients {
        blocking.push(Blocking {
            component: Daemon::Gateway.to_string(),
            state: "takes no clients: no node that serves delivers to it now, or the disk of this node is too slow".into(),
        });
    }
    Readiness { status: if blocking.is_empty() { "ready" } else { "degraded" }, blocking }
}

/// Returns the required daemons that are unavailable: an operator has stopped them, or they will not restart at once. A daemon that is restarting is
/// not included.
fn away(table: &Table) -> Vec<Blocking> {
    let needed = Daemon::ALL.into_iter().filter(|daemon| table.admitted && required(*daemon));
    needed.filter_map(|daemon| missing(daemon, table.instances_of(daemon).map(|row| row.state), is_gone)).collect()
}

fn is_gone(state: RowState) -> bool {
    matches!(state, RowState::Down | RowState::Exited | RowState::Backoff | RowState::Failed | RowState::Blocked | RowState::Stuck)
}

/// Reports the daemon as blocking if all its processes are gone.
fn missing(daemon: Daemon, rows: impl Iterator<Item = RowState>, gone: impl Fn(RowState) -> bool) -> Option<Blocking> {
    let mut first = None;
    for state in rows {
        if !gone(state) {
            return None;
        }
        first.get_or_insert(state);
    }
    Some(Blocking { component: daemon.to_string(), state: state_name(first.unwrap_or(RowState::Down)) })
}

impl Readiness {
    /// Returns the answer while the cluster daemon has a problem. When the disk is full, logins, reads and deletions still work, so the node stays
    /// ready.
    pub fn without(lack: Lack) -> Self {
        let (status, why) = match lack {
            Lack::Room(why) => ("ready", why),
            Lack::Clients(why) => ("degraded", why),
        };
        Self { status, blocking: vec![Blocking { component: Daemon::Cluster.to_string(), state: why }] }
    }
}

/// `STATE_BACKOFF` becomes `backoff`.
fn state_name(state: RowState) -> String {
    state.as_str_name().trim_start_matches("STATE_").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1 as pb;
    use wk_types::Pool;

    use super::*;

    /// A node table in which all other daemons are ready.
    fn table(worker: pb::State) -> Table {
        let row = |daemon: Daemon| {
            let state = if daemon == Daemon::Worker(Pool::User) { worker } else { pb::State::Ready };
            pb::Instance { name: format!("{daemon}@0"), generation: 1, incarnation: 7, state: state.into(), ..Default::default() }
        };
        let instances = Daemon::ALL.map(row).to_vec();
        Table::from(pb::Table { epoch: 1, node_id: 1, admitted: true, instances, ..Default::default() })
    }

    #[test]
    fn a_stop_is_not_taken_back() {
        let gate = Gate::default();
        assert_eq!(gate.phase(), Phase::Starting);
        gate.open();
        assert_eq!(gate.phase(), Phase::Open);
        gate.quiesce();
        gate.open();
        assert_eq!(gate.phase(), Phase::Quiescing);
    }

    #[test]
    fn names_what_blocks() {
        let starting = readiness(Phase::Starting, &table(pb::State::Backoff));
        assert_eq!(starting.status, "starting");
        assert_eq!(starting.blocking, [Blocking { component: "worker.user@0".into(), state: "backoff".into() }]);
        assert_eq!(readiness(Phase::Open, &table(pb::State::Ready)).status, "ready");
        assert_eq!(readiness(Phase::Starting, &Table::default()).blocking[0].component, "node table");
    }

    #[test]
    fn a_node_without_a_daemon_that_clients_need_is_degraded() {
        let worker = |state| readiness(Phase::Open, &table(state));
        let failed = worker(pb::State::Failed);
        assert_eq!(
            (failed.status, failed.blocking),
            ("degraded", vec![Blocking { component: "worker.user".into(), state: "failed".into() }])
        );
        for passing in [pb::State::Starting, pb::State::Degraded, pb::State::Suspect, pb::State::Draining] {
            assert_eq!(worker(passing).status, "ready", "{passing:?}");
        }
        // A daemon that an operator has stopped has no row. The plugin host is not required.
        let left = |gone: &str| {
            let row = |daemon: Daemon| pb::Instance { name: format!("{daemon}@0"), state: pb::State::Ready.into(), ..Default::default() };
            let instances = Daemon::ALL.map(row).into_iter().filter(|row| !row.name.starts_with(gone)).collect();
            readiness(Phase::Open, &pb::Table { epoch: 1, node_id: 1, admitted: true, instances, ..Default::default() }.into())
        };
        assert_eq!((left("gateway").status, left("gateway").blocking[0].state.as_str()), ("degraded", "down"));
        assert_eq!(left("plugin-host").status, "ready");
    }

    #[test]
    fn a_copy_is_ready_while_it_takes_clients_whatever_the_node_that_serves_lacks() {
        use wk_proto::cluster::v1::ClusterTable;
        let row =
            |name: &str, state: pb::State| pb::Instance { name: name.into(), incarnation: 7, state: state.into(), ..Default::default() };
        let copy = |gateway: pb::State, theirs: &[(&str, pb::State)], takes_clients| {
            let own = vec![row("cluster@0", pb::State::Ready), row("gateway@0", gateway), row("api@0", pb::State::Ready)];
            let own = pb::Table { epoch: 1, node_id: 2, admitted: true, instances: own, ..Default::default() };
            let names = ["api@0", "gateway@0", "worker.channel@0", "worker.push@0", "worker.user@0"];
            let state = |name: &str| theirs.iter().find(|(other, _)| *other == name).map_or(pb::State::Ready, |(_, state)| *state);
            let serving =
                pb::Table { epoch: 1, node_id: 1, instances: names.map(|name| row(name, state(name))).to_vec(), ..Default::default() };
            let cluster = ClusterTable { epoch: 1, nodes: vec![serving], ..Default::default() };
            let said = readiness_of_copy(takes_clients, &Table::merged(own, cluster, &Table::default()));
            (said.status, said.blocking.into_iter().map(|one| one.component).collect::<Vec<_>>().join(" "))
        };
        let ready = pb::State::Ready;
        assert_eq!(copy(ready, &[], true), ("ready", String::new()));
        assert_eq!(
            copy(ready, &[("gateway@0", pb::State::Failed)], true),
            ("ready", String::new()),
            "only the clients of the other node are affected"
        );
        assert_eq!(copy(pb::State::Failed, &[], true), ("degraded", "gateway".into()));
        assert_eq!(copy(ready, &[("worker.channel@0", pb::State::Failed)], true), ("degraded", "worker.channel".into()));
        assert_eq!(copy(ready, &[("worker.user@0", pb::State::Suspect)], true).0, "degraded", "the node that serves is not heard");
        assert_eq!(copy(ready, &[], false), ("degraded", "gateway".into()));
    }
}
