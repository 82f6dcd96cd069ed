//! Carries out the actions that the table returns: starts and signals processes, calls daemons, and reports progress.

use std::collections::{BTreeSet, VecDeque};

use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::Engine;
use crate::observe::events::Cause as EventCause;
use crate::observe::logs;
use crate::observe::timing::Timing;
use crate::table::{Action, End, Fact};

impl Engine {
    /// Carries out actions, and the further actions that result from them.
    pub(super) fn perform(&mut self, actions: Vec<Action>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            if self.act(action) {
                actions.extend(self.table.tick(self.now()));
            }
        }
    }

    /// Returns whether the table has a new fact because of this action, and has to run again.
    fn act(&mut self, action: Action) -> bool {
        match action {
            Action::Spawn(name, generation) => {
                self.spawn(name, generation);
                return true;
            }
            Action::Activate(name, generation) => self.children.activate(name, generation),
            Action::Admit(name, generation) => self.children.admit(name, generation),
            Action::Exchange(name, generation) => return self.exchange(name, generation),
            Action::Probe(name, generation) => self.children.probe(name, generation),
            Action::Look(name, generation) => {
                let Some(pid) = self.children.pid(name) else { return false };
                self.table.hear(self.now(), name, generation, Fact::Work(crate::engine::process::work(pid)));
                return true;
            }
            Action::Signal(name, generation, step) => {
                self.counters.signal(step);
                self.children.signal(name, generation, step);
            }
            Action::Quiesce { op, deadline } => self.children.quiesce(op, deadline),
            Action::OpText { op, instance, text } => self.op_text(op, instance, text),
            Action::OpEnd(op, end) => {
                // Publish the status first, so that it is up to date when the caller learns that the operation has ended.
                self.publish();
                self.op_end(op, *end);
            }
            Action::Note { instance, bad, text } => self.note(instance, bad, &text),
            Action::Crashed(_, cause) => self.counters.crash(&cause),
            Action::Looping(name, cause) => self.looping(name, &cause),
            Action::Escalate(name) => {
                self.escalate(name);
                return true;
            }
            Action::Measured(name, measure) => self.counters.measure(name.daemon, &measure),
            Action::Moved(event) => self.send_event(*event),
        }
        false
    }

    fn note(&mut self, name: InstanceName, bad: bool, text: &str) {
        if bad {
            tracing::warn!(%name, text, "instance");
        } else {
            tracing::info!(%name, text, "instance");
        }
        self.console.instance(name, bad, text);
    }

    fn op_text(&mut self, op: u64, instance: Option<InstanceName>, text: String) {
        if instance.is_none() {
            self.console.line(&text);
        }
        let event = pb::OpEvent { op, instance: instance.map_or_else(String::new, |n| n.to_string()), text, ..Default::default() };
        self.operations.tell(op, event);
    }

    /// Last log lines of one failed instance of each daemon. If there are several daemons, each line begins with its instance.
    fn log_tails(&self, failed: &[InstanceName]) -> Vec<String> {
        let mut daemons = BTreeSet::new();
        let shown: Vec<InstanceName> = failed.iter().filter(|name| daemons.insert(name.daemon)).copied().collect();
        let tail = |name: &InstanceName| {
            let prefix = if failed.len() > 1 { format!("{name}: ") } else { String::new() };
            logs::tail(&self.config.log_path(*name), self.children.log_from(*name)).into_iter().map(move |line| format!("{prefix}{line}"))
        };
        shown.iter().flat_map(tail).collect()
    }

    fn op_end(&mut self, op: u64, end: End) {
        let request = self.operations.request(op).cloned();
        if request.as_ref().is_some_and(crate::table::Request::full) {
            self.children.cancel_quiesce();
        }
        if let Some(request) = &request {
            self.counters.op(request.kind, end.exit, self.operations.age(op));
        }
        let kind = request.as_ref().map_or("operation", |r| r.kind.name());
        let text = format!("operation {op}: {kind} ended with {}: {}", end.code(), end.message);
        self.event(None, "operation", request.as_ref().map_or(EventCause::Supervisor, |r| EventCause::of_op(r.kind)), None, text);
        if let Some(timing) = end.timing.as_ref().filter(|_| request.as_ref().is_some_and(crate::table::Request::full)) {
            self.starts.add(timing.clone());
        }
        let log_tail = self.log_tails(&end.failed);
        let partial = request.as_ref().is_some_and(|r| !r.full());
        let exit = end.exit;
        let end = pb::OpEnd { partial, ..end_to_proto(end, log_tail) };
        self.console.end(&end, &self.addresses());
        self.operations
            .tell(op, pb::OpEvent { op, text: end.message.clone(), end: Some(pb::op_event::End::Done(end)), ..Default::default() });
        if self.first.as_ref().is_some_and(|first| first.is(op)) {
            match exit {
                Exit::Done => {
                    self.first = None;
                    self.console.detached(0);
                }
                Exit::Cancelled => self.first = None,
                _ => self.retry_or_leave(),
            }
        } else if self.leaving.has_begun() && self.table.is_down() {
            self.leaving.finish();
        } else if self.leaving.has_begun() && exit == Exit::Bug {
            self.leaving.exit(Exit::Bug);
        }
    }
}

fn end_to_proto(end: End, log_tail: Vec<String>) -> pb::OpEnd {
    let left = end.report.unwrap_or_default();
    pb::OpEnd {
        code: end.code(),
        message: end.message,
        timing: end.timing.as_ref().map(Timing::to_proto),
        stops: end.stops,
        lost: end.report.map(|report| report.unsettled),
        retry_entries: left.retry_entries,
        pending_webhooks: left.pending_webhooks,
        log_tail,
        partial: false,
    }
}
