//! Publishes the engine's state for the control thread: status, node table, events.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, InstanceName};

use super::{Engine, Snapshot};
use crate::control::roles::Actor;
use crate::limits::ADOPT_HOLD;
use crate::observe::events::Cause;
use crate::observe::timing::{Timing, micros};
use crate::table::Overall;
use crate::table::backoff::Time;

/// State that other threads read. It is updated on each change.
#[derive(Debug)]
pub(super) struct Published {
    snapshot: watch::Sender<Arc<Snapshot>>,
    nodes: watch::Sender<Arc<node::Table>>,
    /// The node table of the earlier supervisor stays published until this time.
    hold_until: Option<Instant>,
}

impl Published {
    pub(super) fn new() -> Self {
        Self { snapshot: watch::Sender::new(Arc::new(Snapshot::empty())), nodes: watch::Sender::default(), hold_until: None }
    }

    pub(super) fn subscribe(&self) -> (watch::Receiver<Arc<Snapshot>>, watch::Receiver<Arc<node::Table>>) {
        (self.snapshot.subscribe(), self.nodes.subscribe())
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshot.borrow().clone()
    }

    pub(super) fn set_snapshot(&self, snapshot: Snapshot) {
        self.snapshot.send_replace(Arc::new(snapshot));
    }

    /// Keeps the node table of the earlier supervisor until the health of its processes is known, so that the daemons notice no change.
    pub(super) fn hold(&mut self) {
        self.hold_until = Some(Instant::now() + ADOPT_HOLD);
    }

    pub(super) fn hold_until(&self) -> Option<Instant> {
        self.hold_until
    }

    /// Whether the present node table has to stay. `confirming`: some adopted process has not answered yet.
    fn holds(&mut self, confirming: bool) -> bool {
        self.hold_until = self.hold_until.filter(|until| confirming && *until > Instant::now());
        self.hold_until.is_some()
    }

    fn set_nodes(&self, table: node::Table) {
        if **self.nodes.borrow() != table {
            self.nodes.send_replace(Arc::new(table));
        }
    }
}

impl Engine {
    pub(super) fn publish(&mut self) {
        let (now, held) = (self.now(), self.published.holds(self.table.is_confirming()));
        // Save the assignment of work (buckets) to slots before publishing it, so that the next supervisor knows what was published.
        if self.save_epoch() && !held {
            let show = |path: PathBuf| path.display().to_string();
            let mut table = self.table.node_table(now, u32::from(self.config.node_id), |name, generation| {
                let (health, link) = self.config.sockets(name, generation);
                (show(link), show(health))
            });
            table.settings.clone_from(&self.config.marks);
            self.published.set_nodes(table);
        }
        // Pool sizes that commands have set must survive this process.
        self.save_overrides();
        self.published.set_snapshot(self.picture(now));
        for op in self.table.ops() {
            self.operations.progress(op.id(), || self.table.held_up_by(now, op));
        }
    }

    /// Snapshot from which the control thread answers all queries.
    pub(super) fn picture(&self, now: Time) -> Snapshot {
        let overall = self.table.overall();
        Snapshot {
            taken: Instant::now(),
            overall,
            instances: self.table.views(now),
            node: self.node_status(now, overall),
            kill: self.config.settings.demo.kill,
            behind: self.behind(&self.config),
            starts: self.starts.all().clone(),
        }
    }

    /// Status of the whole node.
    fn node_status(&self, now: Time, overall: Overall) -> pb::Snapshot {
        let config = &self.config;
        let state = |id| self.table.ops().iter().find(|o| o.id() == id).map(|o| self.table.held_up_by(now, o));
        let over = |(daemon, slots): (Daemon, u16)| pb::Override {
            daemon: daemon.name().into(),
            slots: slots.into(),
            configured: config.slots.get(&daemon).copied().unwrap_or(1).into(),
        };
        pb::Snapshot {
            node_id: config.node_id.into(),
            supervisor_pid: std::process::id(),
            overall: overall.name().into(),
            admitted: self.table.admitted(),
            epoch: self.table.epoch(),
            config_hash: config.hash.clone(),
            timing: self.table.timing().map(Timing::to_proto),
            addresses: self.addresses(),
            data_dir: config.data_dir.display().to_string(),
            runtime_dir: config.runtime_dir.display().to_string(),
            ops: self.operations.list(state),
            overrides: self.table.overridden().into_iter().map(over).collect(),
            waiting_keys: config.waiting.clone(),
            config_refused: config.refused.clone().unwrap_or_default(),
            left_out: config.left_out.iter().map(wk_config::Problem::as_left_out).collect(),
            ..Default::default()
        }
    }

    /// Sends an event to the control thread. Never waits for it.
    pub(super) fn event(&self, actor: Option<&Actor>, kind: &str, cause: Cause, instance: Option<InstanceName>, text: String) {
        let generation = instance.map_or(0, |name| self.children.generation(name));
        self.send_event(pb::Event {
            actor: actor.map_or_else(String::new, ToString::to_string),
            kind: kind.into(),
            instance: instance.map_or_else(String::new, |n| n.to_string()),
            generation,
            cause: cause.name().into(),
            text,
            ..Default::default()
        });
    }

    /// Tells systemd that the supervisor is alive.
    pub(crate) fn ping(&self) {
        self.notifier.ping();
    }

    pub(super) fn send_event(&self, event: pb::Event) {
        let mono_us = micros(self.zero.elapsed());
        let event = pb::Event { wall_ms: wk_rpc::clock::unix_ms(), mono_us, ..event };
        if self.events.try_send(event).is_err() {
            self.counters.events_dropped.inc();
        }
    }
}
