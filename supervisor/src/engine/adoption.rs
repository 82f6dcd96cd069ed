//! Takes over the processes of an earlier supervisor.

use wk_types::Exit;

use super::Engine;
use crate::process_table::event_cause::EventCause;
use crate::process_table::{OpKind, ProcessEvent, Request};
use crate::systemd::notify::PassedFds;
use crate::takeover::adopt::WatchedProcess;
use crate::takeover::predecessor::InheritedState;

impl Engine {
    /// Takes over running processes, finishes an interrupted stop or restart of the node, or starts the node.
    pub(super) fn resume_or_start(&mut self) {
        self.save_config();
        if let Some(text) = self.config.refusal_reason.clone() {
            self.console.print_line(&format!("warning: {text}"));
            self.record_event(None, "supervisor", EventCause::Reload, None, text);
        }
        let InheritedState { children, dead, unfinished_op, first_start_done } = std::mem::take(&mut self.inherited);
        let child_count = children.len();
        for watched in children {
            self.adopt_process(watched);
        }
        for name in self.children.clear_stale_cgroups() {
            self.console.print_line(&format!("ended what was left in the control group of {name}"));
        }
        for (name, exit) in dead {
            let generation = self.process_table.instances().find(|i| i.name == name).map_or(0, |i| i.generation);
            let actions = self.process_table.step(self.now(), name, generation, ProcessEvent::Exited(exit));
            self.run_actions(actions);
        }
        if child_count > 0 {
            self.published.freeze_node_table();
        }
        let adopted = self
            .process_table
            .instances()
            .filter(|i| i.process.as_ref().is_some_and(|p| p.adopted && !p.dies_with_parent))
            .count();
        if adopted > 0 {
            self.counters.adopted.inc_by(adopted as u64);
            self.console.print_line(&format!("adopted {adopted} processes of an earlier supervisor"));
            self.warn_of_pending_changes();
        }
        self.ports.store_in_systemd(&mut self.notifier);
        let daemon_only = self.ports.listeners().daemon_only_labels();
        if !daemon_only.is_empty() {
            self.console.print_line(&format!(
                "warning: {} cannot be copied from the daemon, bound again when it ends",
                daemon_only.join(", ")
            ));
        }
        if let Some(unfinished_op) = unfinished_op {
            self.console.print_line("finishing the stop that an earlier supervisor began");
            self.end_first_start(Exit::Cancelled);
            if let Err(refusal) = self.begin_op(unfinished_op.request()) {
                tracing::error!(%refusal, "cannot finish the stop that the previous supervisor began");
            }
        } else if first_start_done {
            self.end_first_start(Exit::Success);
        } else {
            self.begin_first_start();
        }
    }

    fn adopt_process(&mut self, watched: WatchedProcess) {
        let name = watched.marker.name;
        let generation = watched.marker.generation;
        let process = self.process_table.instances().find(|i| i.name == name).and_then(|i| i.process.as_ref());
        let (was_up, activated, accepts_clients) = process.map_or((false, false, false), |p| {
            (p.times.first_response.is_some(), p.times.activate.is_some(), p.accepts_clients)
        });
        self.children.restore_limits(&self.config, name);
        self.watch_child(watched, was_up);
        // The earlier supervisor may have died before the daemon received this call. A repeated call changes nothing.
        if activated {
            self.children.activate(name, generation);
        }
        if accepts_clients {
            self.children.allow_clients(name, generation);
        }
        // Probe now, so that a daemon that hangs is found at once and not at its next liveness check. A daemon that has
        // never answered is covered by its start timeout.
        if was_up {
            self.children.probe(name, generation);
        }
    }

    /// Watches a new or adopted process. `was_up`: it has answered health checks before.
    pub(super) fn watch_child(&mut self, watched: WatchedProcess, was_up: bool) {
        self.notifier.store_fd(&PassedFds::child_fd_name(watched.marker.name), watched.process.pidfd());
        self.children.watch(&self.config, watched, was_up);
    }

    /// Request for the first start: the whole node, or the instances that the earlier supervisor wanted.
    pub(super) fn start_request(&self) -> Request {
        let wanted: Vec<String> = self
            .process_table
            .instances()
            .filter(|i| self.process_table.is_wanted(i.name))
            .map(|i| i.name.to_string())
            .collect();
        let is_whole_node = wanted.is_empty() || wanted.len() == self.process_table.instances().count();
        Request::new(OpKind::Start, if is_whole_node { Vec::new() } else { wanted })
    }
}
