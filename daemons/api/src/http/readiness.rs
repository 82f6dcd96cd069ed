//! Tracks whether the api accepts requests, and reports which components are not ready.

use serde::Serialize;
use tokio::sync::watch;
use wk_business::node::diagnostics::ClusterProblem;
use wk_rpc::{RowState, Table};
use wk_topology::dependencies::is_required;
use wk_types::{Bucket, Daemon, ProcessAddr};

/// State of the daemon for new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The node does not accept clients yet: requests are answered with 503.
    Starting,
    /// Requests are accepted.
    Open,
    /// Stopping: new requests are answered with 503, those in flight are finished.
    Quiescing,
}

/// The phase, shared by listeners, routes and the lifecycle. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RequestGate {
    phase: watch::Sender<Phase>,
}

impl Default for RequestGate {
    fn default() -> Self {
        Self { phase: watch::channel(Phase::Starting).0 }
    }
}

impl RequestGate {
    /// Returns the current phase.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Accepts requests from now on. After [`RequestGate::quiesce`] it does nothing, because a stop cannot be undone.
    pub fn open(&self) {
        self.phase.send_if_modified(|phase| {
            let is_starting = *phase == Phase::Starting;
            if is_starting {
                *phase = Phase::Open;
            }
            is_starting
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
    /// `ready`, `starting`, `quiescing`, or `degraded`. The last one means that a daemon which clients need is
    /// unavailable.
    pub status: &'static str,
    /// Components that are not ready. A ready node may also have an entry here, if a disk is nearly full or a
    /// file is damaged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blocking: Vec<BlockingComponent>,
}

/// A component that is not ready, or is degraded.
#[derive(Debug, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = Blocking)]
pub struct BlockingComponent {
    /// Instance: `worker.user@0`, or `node table`.
    pub component: String,
    /// State of the component, or a description of its problem.
    pub state: String,
}

/// Returns the answer of `/readyz`. The node is ready when requests are accepted and all daemons that clients need are
/// available.
#[must_use]
pub fn readiness(phase: Phase, table: &Table) -> Readiness {
    let status = match phase {
        Phase::Open if !table.quiescing => {
            let blocking = if table.accepts_clients { unavailable_daemons(table) } else { Vec::new() };
            return Readiness { status: if blocking.is_empty() { "ready" } else { "degraded" }, blocking };
        }
        Phase::Starting => "starting",
        Phase::Open | Phase::Quiescing => "quiescing",
    };
    let mut blocking: Vec<BlockingComponent> = table
        .instances()
        .filter(|row| !matches!(row.state, RowState::Ready | RowState::Degraded))
        .map(|row| BlockingComponent { component: row.name.to_string(), state: state_name(row.state) })
        .collect();
    if table.epoch == 0 {
        blocking.push(BlockingComponent { component: "node table".into(), state: "out of reach".into() });
    }
    Readiness { status, blocking }
}

/// Like [`readiness`], for a follower. It does not matter whether the serving node accepts clients itself.
/// `accepts_clients`: the cluster daemon allows this node to accept clients.
#[must_use]
pub fn follower_readiness(accepts_clients: bool, table: &Table) -> Readiness {
    let mut blocking = unavailable_daemons(table);
    if blocking.is_empty() && !accepts_clients {
        blocking.push(BlockingComponent {
            component: Daemon::Gateway.to_string(),
            state:
                "takes no clients: no serving node delivers messages to it now, or the disk of this node is too slow"
                    .into(),
        });
    }
    Readiness { status: if blocking.is_empty() { "ready" } else { "degraded" }, blocking }
}

/// Returns the required daemons that are unavailable: an operator has stopped them, or they will not restart at once. A
/// daemon that is restarting is not included.
fn unavailable_daemons(table: &Table) -> Vec<BlockingComponent> {
    Daemon::ALL
        .into_iter()
        .filter(|daemon| is_required(*daemon))
        .filter_map(|daemon| check_daemon(table, daemon))
        .collect()
}

fn check_daemon(table: &Table, daemon: Daemon) -> Option<BlockingComponent> {
    let state_at = |addr: ProcessAddr| table.row(daemon, addr).map(|row| (addr.is_local(), row.state));
    match daemon {
        // Workers without buckets do not count. One available owner is enough, because the shards of a node
        // without workers move to the others.
        Daemon::Worker(_) if table.cluster_node_id().0 != 0 => {
            let owners = Bucket::all().filter_map(|bucket| table.owner(daemon, bucket));
            blocking_if_all_down(daemon, owners.filter_map(state_at))
        }
        Daemon::Api => blocking_if_all_down(daemon, state_at(table.serving_addr()).into_iter()),
        _ => blocking_if_all_down(daemon, table.local_instances(daemon).map(|row| (true, row.state))),
    }
}

fn is_down(state: RowState) -> bool {
    matches!(
        state,
        RowState::Down | RowState::Exited | RowState::Backoff | RowState::Failed | RowState::Blocked | RowState::Stuck
    )
}

/// Reports the daemon as blocking if all its processes are gone. `states` also tells whether each runs on this node.
fn blocking_if_all_down(daemon: Daemon, states: impl Iterator<Item = (bool, RowState)>) -> Option<BlockingComponent> {
    let mut first_state = None;
    for (is_local, state) in states {
        // The processes of an unresponsive node have the state `Suspect`.
        if !is_down(state) && (is_local || state != RowState::Suspect) {
            return None;
        }
        first_state.get_or_insert(state);
    }
    Some(BlockingComponent { component: daemon.to_string(), state: state_name(first_state.unwrap_or(RowState::Down)) })
}

impl Readiness {
    /// Returns the answer while the start of the node waits for `daemon`.
    pub fn starting(daemon: Daemon, state: &str) -> Self {
        let blocking = vec![BlockingComponent { component: daemon.to_string(), state: state.into() }];
        Self { status: "starting", blocking }
    }

    /// Returns the answer while the cluster daemon has a problem. When the disk is full, logins, reads and deletions
    /// still work, so the node stays ready. So it does with a damaged file.
    pub fn from_problem(problem: ClusterProblem) -> Self {
        let (status, reason) = match problem {
            ClusterProblem::Storage(reason) => ("ready", reason),
            ClusterProblem::NotServing(reason) => ("degraded", reason),
        };
        Self { status, blocking: vec![BlockingComponent { component: Daemon::Cluster.to_string(), state: reason }] }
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
    fn table(user_worker_state: pb::State) -> Table {
        let row = |daemon: Daemon| {
            let state = if daemon == Daemon::Worker(Pool::User) { user_worker_state } else { pb::State::Ready };
            pb::Instance {
                name: format!("{daemon}@0"),
                generation: 1,
                incarnation: 7,
                state: state.into(),
                ..Default::default()
            }
        };
        let instances = Daemon::ALL.map(row).to_vec();
        Table::from(pb::Table { epoch: 1, node_id: 1, admitted: true, instances, ..Default::default() })
    }

    #[test]
    fn gate_cannot_reopen_after_quiesce() {
        let gate = RequestGate::default();
        assert_eq!(gate.phase(), Phase::Starting);
        gate.open();
        assert_eq!(gate.phase(), Phase::Open);
        gate.quiesce();
        gate.open();
        assert_eq!(gate.phase(), Phase::Quiescing);
    }

    #[test]
    fn readiness_lists_blocking_components() {
        let starting = readiness(Phase::Starting, &table(pb::State::Backoff));
        assert_eq!(starting.status, "starting");
        assert_eq!(
            starting.blocking,
            [BlockingComponent { component: "worker.user@0".into(), state: "backoff".into() }]
        );
        assert_eq!(readiness(Phase::Open, &table(pb::State::Ready)).status, "ready");
        assert_eq!(readiness(Phase::Starting, &Table::default()).blocking[0].component, "node table");
    }

    #[test]
    fn missing_required_daemon_degrades_the_node() {
        let with_worker_state = |state| readiness(Phase::Open, &table(state));
        let failed = with_worker_state(pb::State::Failed);
        assert_eq!(
            (failed.status, failed.blocking),
            ("degraded", vec![BlockingComponent { component: "worker.user".into(), state: "failed".into() }])
        );
        for transient in [pb::State::Starting, pb::State::Degraded, pb::State::Suspect, pb::State::Draining] {
            assert_eq!(with_worker_state(transient).status, "ready", "{transient:?}");
        }
        // A daemon that an operator has stopped has no row. The plugin host is not required.
        let without_daemon = |stopped: &str| {
            let row = |daemon: Daemon| pb::Instance {
                name: format!("{daemon}@0"),
                state: pb::State::Ready.into(),
                ..Default::default()
            };
            let instances = Daemon::ALL.map(row).into_iter().filter(|row| !row.name.starts_with(stopped)).collect();
            readiness(
                Phase::Open,
                &pb::Table { epoch: 1, node_id: 1, admitted: true, instances, ..Default::default() }.into(),
            )
        };
        assert_eq!(
            (without_daemon("gateway").status, without_daemon("gateway").blocking[0].state.as_str()),
            ("degraded", "down")
        );
        assert_eq!(without_daemon("plugin-host").status, "ready");
    }

    #[test]
    fn follower_readiness_needs_local_gateway_and_remote_workers() {
        use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
        let row = |name: &str, state: pb::State| pb::Instance {
            name: name.into(),
            incarnation: 7,
            state: state.into(),
            ..Default::default()
        };
        let follower = |gateway: pb::State, remote_states: &[(&str, pb::State)], accepts_clients| {
            // The local worker owns no buckets, so it cannot replace a remote one.
            let mut local = ["cluster@0", "api@0", "worker.channel@0"].map(|name| row(name, pb::State::Ready)).to_vec();
            local.push(row("gateway@0", gateway));
            let local = pb::Table { epoch: 1, node_id: 2, admitted: true, instances: local, ..Default::default() };
            let names = ["api@0", "gateway@0", "worker.channel@0", "worker.push@0", "worker.user@0"];
            let state = |name: &str| {
                remote_states.iter().find(|(other, _)| *other == name).map_or(pb::State::Ready, |(_, state)| *state)
            };
            let workers = ["worker.channel", "worker.push", "worker.user"];
            let slots = |daemon: &str| pb::PoolSlots { daemon: daemon.into(), slots: vec![0], ..Default::default() };
            let shard_owners = |daemon: &str| PoolHomes { daemon: daemon.into(), nodes: vec![1], ..Default::default() };
            let pools = workers.into_iter().chain(["api"]).map(shard_owners).collect();
            let serving = pb::Table {
                pools: workers.map(slots).to_vec(),
                epoch: 1,
                node_id: 1,
                instances: names.map(|name| row(name, state(name))).to_vec(),
                ..Default::default()
            };
            let cluster = ClusterTable { epoch: 1, nodes: vec![serving], pools, ..Default::default() };
            let result = follower_readiness(accepts_clients, &Table::merged(local, cluster, &Table::default()));
            (result.status, result.blocking.into_iter().map(|entry| entry.component).collect::<Vec<_>>().join(" "))
        };
        let ready = pb::State::Ready;
        assert_eq!(follower(ready, &[], true), ("ready", String::new()));
        assert_eq!(
            follower(ready, &[("gateway@0", pb::State::Failed)], true),
            ("ready", String::new()),
            "only the clients of the other node are affected"
        );
        assert_eq!(follower(pb::State::Failed, &[], true), ("degraded", "gateway".into()));
        assert_eq!(
            follower(ready, &[("worker.channel@0", pb::State::Failed)], true),
            ("degraded", "worker.channel".into())
        );
        assert_eq!(
            follower(ready, &[("worker.user@0", pb::State::Suspect)], true).0,
            "degraded",
            "the serving node is unreachable"
        );
        assert_eq!(follower(ready, &[], false), ("degraded", "gateway".into()));
    }
}
