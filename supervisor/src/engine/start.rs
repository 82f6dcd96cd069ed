//! Brings the node up: takes over the processes of an earlier supervisor, and begins the attempts of the first start.

use wk_types::Exit;

use super::Engine;
use crate::process_table::event_cause::EventCause;
use crate::process_table::{OpKind, ProcessEvent, ProcessTable, Request};
use crate::takeover::predecessor::InheritedState;

impl Engine {
    /// Takes over running processes, finishes an interrupted stop or restart of the node, or starts the node.
    pub(super) fn resume_or_start(&mut self, inherited: InheritedState) {
        self.config.save();
        if let Some(text) = self.config.get().refusal_reason.clone() {
            self.reporter.report_warning(EventCause::Reload, text);
        }
        let InheritedState { children, dead, unfinished_op, first_start_done, programs } = inherited;
        self.programs.adopt(programs, self.config.get(), &mut self.process_table);
        let child_count = children.len();
        for watched in children {
            self.children.adopt(self.config.get(), watched, &self.process_table, &mut self.notifier);
        }
        for name in self.children.clear_stale_cgroups() {
            self.reporter.console().print_line(&format!("ended what was left in the control group of {name}"));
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
            self.reporter.report_adoption(adopted);
            self.config.warn_of_pending_changes(&self.process_table, self.reporter.console());
        }
        self.ports.store_in_systemd(&mut self.notifier);
        let daemon_only = self.ports.listeners().daemon_only_labels();
        if !daemon_only.is_empty() {
            self.reporter.console().print_line(&format!(
                "warning: {} cannot be copied from the daemon, bound again when it ends",
                daemon_only.join(", ")
            ));
        }
        if let Some(unfinished_op) = unfinished_op {
            self.reporter.console().print_line("finishing the stop that an earlier supervisor began");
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

    /// Begins an attempt of the first start, unless an address is missing.
    pub(super) fn begin_first_start(&mut self) {
        let config = self.config.get();
        let result = match self.first_start.poll_addresses(config, &self.process_table, &self.ports, &mut self.reporter)
        {
            Ok(true) => self.begin_op(start_request(&self.process_table)).map_err(|refusal| refusal.message),
            Ok(false) => return,
            Err(reason) => Err(format!("start failed: {reason}; nothing was started")),
        };
        self.first_start.on_attempt(result, &mut self.reporter, &mut self.shutdown);
    }

    pub(super) fn end_first_start(&mut self, exit: Exit) {
        let now = self.now();
        self.first_start.end(exit, now, self.config.get(), &self.process_table, self.reporter.console());
    }
}

/// Request for the first start: the whole node, or the instances that the earlier supervisor wanted.
fn start_request(table: &ProcessTable) -> Request {
    let wanted: Vec<String> =
        table.instances().filter(|i| table.is_wanted(i.name)).map(|i| i.name.to_string()).collect();
    let is_whole_node = wanted.is_empty() || wanted.len() == table.instances().count();
    Request::new(OpKind::Start, if is_whole_node { Vec::new() } else { wanted })
}
