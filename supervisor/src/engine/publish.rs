//! Publishes the engine's state for the control thread: status, node table, events.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use wk_base::clock::micros;
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::Engine;
use crate::limits::ADOPT_CONFIRM_TIMEOUT;
use crate::observe::events::new_event;
use crate::observe::snapshot::Snapshot;
use crate::process_table::NodeState;
use crate::process_table::backoff::Time;
use crate::process_table::event_cause::EventCause;
use crate::process_table::timing::StartTiming;
use crate::roles::Actor;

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

    /// Whether the present node table has to stay. `has_unconfirmed`: some adopted process has not answered yet.
    fn is_frozen(&mut self, has_unconfirmed: bool) -> bool {
        self.frozen_until = self.frozen_until.filter(|until| has_unconfirmed && *until > Instant::now());
        self.frozen_until.is_some()
    }

    fn set_node_table(&self, table: node::Table) {
        if **self.node_table.borrow() != table {
            self.node_table.send_replace(Arc::new(table));
        }
    }
}

impl Engine {
    pub(super) fn publish(&mut self) {
        let now = self.now();
        let is_frozen = self.published.is_frozen(self.process_table.has_unconfirmed());
        // Save the assignment of work (buckets) to slots before publishing it, so that the next supervisor knows what
        // was published.
        if self.save_epoch() && !is_frozen {
            let mut table = self.process_table.node_table(now, u32::from(self.config.node_id()), |name, generation| {
                let (health, link) = self.config.socket_paths(name, generation);
                (link.display().to_string(), health.display().to_string())
            });
            table.settings.clone_from(&self.config.shared_settings_hash);
            self.published.set_node_table(table);
        }
        // Pool sizes that commands have set must survive this process.
        self.save_overrides();
        self.published.set_snapshot(self.build_snapshot(now));
        for op in self.process_table.ops() {
            self.operations.publish_progress(op.id(), || self.process_table.blockers(now, op));
        }
    }

    /// Snapshot from which the control thread answers all queries.
    pub(super) fn build_snapshot(&self, now: Time) -> Snapshot {
        let mut node_state = self.process_table.node_state();
        let mut instances = self.process_table.views(now);
        if let Some(wait) = self.address_wait() {
            node_state = NodeState::Starting;
            wait.apply_to(&mut instances);
        }
        Snapshot {
            taken_at: Instant::now(),
            node_state,
            instances,
            node_status: self.node_status(now, node_state),
            allow_kill: self.config.settings.demo.kill,
            stale_instances: self.stale_instances(&self.config),
            start_history: self.start_history.timings().clone(),
        }
    }

    /// Status of the whole node.
    fn node_status(&self, now: Time, overall: NodeState) -> pb::Snapshot {
        let config = &self.config;
        let blockers_for =
            |id| self.process_table.ops().iter().find(|o| o.id() == id).map(|o| self.process_table.blockers(now, o));
        let mut overrides = Vec::new();
        for (daemon, slots) in self.process_table.slot_overrides() {
            let configured = config.slots.get(&daemon).copied().unwrap_or(1);
            overrides.push(pb::Override {
                daemon: daemon.name().into(),
                slots: slots.into(),
                configured: configured.into(),
            });
        }
        pb::Snapshot {
            node_id: config.node_id().into(),
            supervisor_pid: std::process::id(),
            overall: overall.name().into(),
            admitted: self.process_table.accepts_clients(),
            epoch: self.process_table.epoch(),
            config_hash: config.hash.clone(),
            config_file: Some(config.file_path()),
            timing: self.process_table.timing().map(StartTiming::to_proto),
            addresses: self.addresses(),
            data_dir: config.data_dir.display().to_string(),
            runtime_dir: config.runtime_dir.display().to_string(),
            ops: self.operations.list(blockers_for),
            overrides,
            waiting_keys: config.pending_keys.clone(),
            config_refused: config.refusal_reason.clone().unwrap_or_default(),
            risks: config.settings.production_risks().into_iter().map(Into::into).collect(),
            left_out: config.ignored_problems.iter().map(wk_config::Problem::to_ignored_warning).collect(),
            ..Default::default()
        }
    }

    /// Sends an event to the control thread. Never waits for it.
    pub(super) fn record_event(
        &self,
        actor: Option<&Actor>,
        kind: &str,
        cause: EventCause,
        instance: Option<InstanceName>,
        text: String,
    ) {
        self.send_event_for(
            instance,
            new_event(actor.map(Arc::as_ref), kind, cause, text, pb::EventDetails::default()),
        );
    }

    /// Sends an event about an instance, or about the whole node.
    pub(super) fn send_event_for(&self, instance: Option<InstanceName>, event: pb::Event) {
        self.send_event(pb::Event {
            instance: instance.map_or_else(String::new, |n| n.to_string()),
            generation: instance.map_or(0, |name| self.children.generation(name)),
            ..event
        });
    }

    /// Tells systemd that the supervisor is alive.
    pub(crate) fn ping_watchdog(&self) {
        self.notifier.ping();
    }

    pub(super) fn send_event(&self, event: pb::Event) {
        let mono_us = micros(self.clock_origin.elapsed());
        let event = pb::Event { wall_ms: wk_base::clock::unix_ms(), mono_us, ..event };
        if self.events.try_send(event).is_err() {
            self.counters.events_dropped.inc();
        }
    }
}
