//! Publishes the engine's state for the control thread: the status and the node table.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;

use super::address_wait::AddressWait;
use super::operation_log::OperationLog;
use super::ports::Ports;
use super::reload::stale_instances;
use crate::config::Config;
use crate::limits::ADOPT_CONFIRM_TIMEOUT;
use crate::observe::snapshot::Snapshot;
use crate::process_table::backoff::Time;
use crate::process_table::timing::StartTiming;
use crate::process_table::{NodeState, ProcessTable};

/// State that other threads read. It is updated on each change.
#[derive(Debug)]
pub(super) struct PublishedState {
    snapshot: watch::Sender<Arc<Snapshot>>,
    node_table: watch::Sender<Arc<node::Table>>,
    /// The node table of the earlier supervisor stays published until this time.
    frozen_until: Option<Instant>,
}

impl PublishedState {
    pub(super) fn new() -> Self {
        Self {
            snapshot: watch::Sender::new(Arc::new(Snapshot::empty())),
            node_table: watch::Sender::default(),
            frozen_until: None,
        }
    }

    pub(super) fn subscribe(&self) -> (watch::Receiver<Arc<Snapshot>>, watch::Receiver<Arc<node::Table>>) {
        (self.snapshot.subscribe(), self.node_table.subscribe())
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshot.borrow().clone()
    }

    pub(super) fn set_snapshot(&self, snapshot: Snapshot) {
        self.snapshot.send_replace(Arc::new(snapshot));
    }

    /// Keeps the node table of the earlier supervisor until the health of its processes is known, so that the daemons
    /// notice no change.
    pub(super) fn freeze_node_table(&mut self) {
        self.frozen_until = Some(Instant::now() + ADOPT_CONFIRM_TIMEOUT);
    }

    pub(super) fn frozen_until(&self) -> Option<Instant> {
        self.frozen_until
    }

    /// Ends the freeze when all adopted processes have answered, or its time is over.
    pub(super) fn unfreeze_if_due(&mut self, table: &ProcessTable) {
        if self.frozen_until.is_some_and(|until| !table.has_unconfirmed() || until <= Instant::now()) {
            self.frozen_until = None;
        }
    }

    /// Publishes the node table, unless it is frozen or unchanged.
    pub(super) fn update_node_table(&self, now: Time, config: &Config, table: &ProcessTable) {
        if self.frozen_until.is_some() {
            return;
        }
        let mut node_table = table.node_table(now, u32::from(config.node_id()), |name, generation| {
            let (health, link) = config.socket_paths(name, generation);
            (link.display().to_string(), health.display().to_string())
        });
        node_table.settings.clone_from(&config.shared_settings_hash);
        if **self.node_table.borrow() != node_table {
            self.node_table.send_replace(Arc::new(node_table));
        }
    }
}

/// Snapshot from which the control thread answers all queries.
pub(super) fn build_snapshot(
    now: Time,
    config: &Config,
    table: &ProcessTable,
    operations: &OperationLog,
    ports: &Ports,
    address_wait: Option<AddressWait>,
) -> Snapshot {
    let mut node_state = table.node_state();
    let mut instances = table.views(now);
    if let Some(wait) = address_wait {
        node_state = NodeState::Starting;
        wait.apply_to(&mut instances);
    }
    Snapshot {
        taken_at: Instant::now(),
        node_state,
        instances,
        node_status: node_status(now, config, table, operations, ports, node_state),
        allow_kill: config.settings.demo.kill,
        stale_instances: stale_instances(config, table),
        start_history: operations.start_timings().clone(),
        load: Arc::default(),
    }
}

/// Status of the whole node.
fn node_status(
    now: Time,
    config: &Config,
    table: &ProcessTable,
    operations: &OperationLog,
    ports: &Ports,
    overall: NodeState,
) -> pb::Snapshot {
    let blockers_for = |id| table.ops().iter().find(|o| o.id() == id).map(|o| table.blockers(now, o));
    let mut overrides = Vec::new();
    for (daemon, slots) in table.slot_overrides() {
        let configured = config.slots.get(&daemon).copied().unwrap_or(1);
        overrides.push(pb::Override {
            daemon: daemon.name().into(),
            slots: slots.into(),
            configured: configured.into(),
        });
    }
    let mut ranges = Vec::new();
    for (daemon, max) in &config.spec.pool_maxima {
        ranges.push(pb::PoolRange {
            daemon: daemon.name().into(),
            slots: table.slots(*daemon).into(),
            min: config.slots.get(daemon).copied().unwrap_or(1).into(),
            max: (*max).into(),
        });
    }
    pb::Snapshot {
        node_id: config.node_id().into(),
        supervisor_pid: std::process::id(),
        overall: overall.name().into(),
        admitted: table.accepts_clients(),
        epoch: table.epoch(),
        config_hash: config.hash.clone(),
        config_file: Some(config.file_path()),
        timing: table.timing().map(StartTiming::to_proto),
        addresses: ports.addresses(config),
        data_dir: config.data_dir.display().to_string(),
        runtime_dir: config.runtime_dir.display().to_string(),
        ops: operations.list(blockers_for),
        overrides,
        ranges,
        waiting_keys: config.pending_keys.clone(),
        config_refused: config.refusal_reason.clone().unwrap_or_default(),
        ..Default::default()
    }
}
