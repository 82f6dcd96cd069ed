//! Carries out the actions that the table returns: starts and signals processes, calls daemons, and reports progress.

use std::collections::{BTreeSet, VecDeque};

use wk_ctl::log_files;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::Engine;
use crate::observe::events::new_event;
use crate::process_table::event_cause::EventCause;
use crate::process_table::timing::StartTiming;
use crate::process_table::{Action, LineKind, OpResult, ProcessEvent};

impl Engine {
    /// Carries out actions, and the further actions that result from them.
    pub(super) fn run_actions(&mut self, actions: Vec<Action>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            if self.run_action(action) {
                actions.extend(self.process_table.tick(self.now()));
            }
        }
    }

    /// Returns whether the table has a new event because of this action, and has to run again.
    fn run_action(&mut self, action: Action) -> bool {
        match action {
            Action::Spawn(name, generation) => {
                self.spawn(name, generation);
                return true;
            }
            Action::Activate(name, generation) => self.children.activate(name, generation),
            Action::AllowClients(name, generation) => self.children.allow_clients(name, generation),
            Action::Reexec(name, generation) => return self.reexec_daemon(name, generation),
            Action::Probe(name, generation) => self.children.probe(name, generation),
            Action::SampleActivity(name, generation) => {
                let Some(pid) = self.children.pid(name) else { return false };
                self.process_table.apply_event(
                    self.now(),
                    name,
                    generation,
                    ProcessEvent::ActivitySampled(crate::os::process::measure_activity(pid)),
                );
                return true;
            }
            Action::Signal(name, generation, step) => {
                self.counters.record_signal(step);
                self.children.signal(name, generation, step);
            }
            Action::Quiesce { op, deadline } => self.children.quiesce(op, deadline),
            Action::OpText { op, instance, text } => self.on_op_text(op, instance, text, false),
            Action::OpVerified { op, instance, text } => self.on_op_text(op, Some(instance), text, true),
            Action::OpEnd(op, end) => {
                // Publish the status first, so that it is up to date when the caller learns that the operation has
                // ended.
                self.publish();
                self.on_op_end(op, *end);
            }
            Action::LogInstance { instance, kind, text } => self.log_instance(instance, kind, &text),
            Action::RecordCrash(_, cause) => self.counters.record_crash(&cause),
            Action::ReportCrashLoop(name, cause) => self.report_crash_loop(name, &cause),
            Action::Escalate(name) => {
                self.escalate(name);
                return true;
            }
            Action::RecordMetric(name, measurement) => self.counters.record_measurement(name.daemon, &measurement),
            Action::ReportTransition(event) => self.send_event(*event),
        }
        false
    }

    fn log_instance(&mut self, name: InstanceName, kind: LineKind, text: &str) {
        if kind == LineKind::Failure {
            tracing::warn!(%name, text, "instance");
        } else {
            tracing::info!(%name, text, "instance");
        }
        self.console.print_instance(name, kind, text);
    }

    fn on_op_text(&mut self, op: u64, instance: Option<InstanceName>, text: String, is_verified: bool) {
        if instance.is_none() {
            self.console.print_line(&text);
        }
        let event = pb::OpEvent {
            op,
            instance: instance.map_or_else(String::new, |n| n.to_string()),
            text,
            verified: Some(is_verified),
            ..Default::default()
        };
        self.operations.publish(op, event);
    }

    /// Last log lines of one failed instance of each daemon. If there are several daemons, each line begins with its
    /// instance.
    fn log_tails(&self, failed: &[InstanceName]) -> Vec<String> {
        let mut daemons = BTreeSet::new();
        let mut lines = Vec::new();
        for name in failed.iter().filter(|name| daemons.insert(name.daemon)) {
            let prefix = if failed.len() > 1 { format!("{name}: ") } else { String::new() };
            for line in log_files::tail(&self.config.log_path(*name), self.children.log_start(*name)) {
                lines.push(format!("{prefix}{line}"));
            }
        }
        lines
    }

    fn on_op_end(&mut self, op: u64, result: OpResult) {
        let request = self.operations.request(op).cloned();
        if request.as_ref().is_some_and(crate::process_table::Request::is_whole_node) {
            self.children.cancel_quiesce();
        }
        if let Some(request) = &request {
            self.counters.record_op(request.kind, result.exit, self.operations.age(op));
        }
        let kind = request.as_ref().map_or("operation", |r| r.kind.name());
        let text = format!("operation {op}: {kind} ended with {}: {}", result.code(), result.message);
        let cause = request.as_ref().map_or(EventCause::Supervisor, |r| EventCause::for_op(r.kind));
        let details =
            pb::EventDetails { op, code: Some(result.code()), result: result.message.clone(), ..Default::default() };
        self.send_event(new_event(None, "operation", cause, text, details));
        if let Some(timing) = &result.timing
            && request.as_ref().is_some_and(crate::process_table::Request::is_whole_node)
        {
            self.start_history.add(timing.clone());
        }
        let log_tail = self.log_tails(&result.failed);
        let partial = request.as_ref().is_some_and(|r| !r.is_whole_node());
        let exit = result.exit;
        let is_ready = result.is_ready;
        let op_end = pb::OpEnd { partial, ..op_result_to_proto(result, log_tail) };
        self.console.print_op_end(&op_end, is_ready, &self.addresses());
        self.operations.publish(
            op,
            pb::OpEvent {
                op,
                text: op_end.message.clone(),
                end: Some(pb::op_event::End::Done(op_end)),
                ..Default::default()
            },
        );
        if self.first_start.as_ref().is_some_and(|first_start| first_start.is_current_op(op)) {
            match exit {
                Exit::Success | Exit::Cancelled => self.end_first_start(exit),
                _ => self.retry_or_exit(),
            }
        } else if self.shutdown.has_started() && self.process_table.is_down() {
            self.shutdown.finish();
        } else if self.shutdown.has_started() && exit == Exit::Bug {
            self.shutdown.set_exit_code(Exit::Bug);
        }
    }
}

fn op_result_to_proto(result: OpResult, log_tail: Vec<String>) -> pb::OpEnd {
    let report = result.quiesce_report.unwrap_or_default();
    pb::OpEnd {
        code: result.code(),
        message: result.message,
        timing: result.timing.as_ref().map(StartTiming::to_proto),
        stops: result.stops,
        lost: result.quiesce_report.map(|counts| counts.unsettled),
        retry_entries: report.retry_entries,
        pending_webhooks: report.pending_webhooks,
        log_tail,
        partial: false,
    }
}
