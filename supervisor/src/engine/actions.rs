//! Carries out the actions that the table returns: starts and signals processes, calls daemons, and reports progress.

use std::collections::VecDeque;

use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::Engine;
use super::launcher::Launch;
use crate::process_table::{Action, LineKind, OpResult, ProcessEvent, ReexecOutcome};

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
            Action::Reexec(name, generation) => {
                if let Err(reason) = self.reexec_daemon(name, generation) {
                    let event = ProcessEvent::ReexecFinished(ReexecOutcome::NeedsRestart(reason));
                    self.process_table.apply_event(self.now(), name, generation, event);
                    return true;
                }
            }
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
                self.reporter.counters().record_signal(step);
                self.children.signal(name, generation, step);
            }
            Action::Quiesce { op, deadline } => self.children.quiesce(op, deadline),
            Action::Autoscale(request) => {
                if let Err(refusal) = self.begin_op(*request) {
                    tracing::warn!(%refusal, "automatic scale refused");
                }
                return true;
            }
            Action::OpText { op, instance, text } => {
                if instance.is_none() {
                    self.reporter.console().print_line(&text);
                }
                self.operations.publish_text(op, instance, text, false);
            }
            Action::OpVerified { op, instance, text } => self.operations.publish_text(op, Some(instance), text, true),
            Action::OpEnd(op, end) => {
                // Publish the status first, so that it is up to date when the caller learns that the operation has
                // ended.
                self.publish();
                self.on_op_end(op, *end);
            }
            Action::LogInstance { instance, kind, text } => self.log_instance(instance, kind, &text),
            Action::RecordCrash(_, cause) => self.reporter.counters().record_crash(&cause),
            Action::ReportCrashLoop(name, cause) => {
                self.reporter.report_crash_loop(name, self.children.generation(name), &cause, &self.process_table);
            }
            Action::ReportFallback(name, reason) => {
                self.reporter.report_fallback(name, self.children.generation(name), &reason);
            }
            Action::Escalate(name) => {
                self.escalate(name);
                return true;
            }
            Action::RecordMetric(name, measurement) => {
                self.reporter.counters().record_measurement(name.daemon, &measurement)
            }
            Action::ReportTransition(event) => self.reporter.send_event(*event),
        }
        false
    }

    /// Starts a process and reports the result to the table.
    fn spawn(&mut self, name: InstanceName, generation: u64) {
        let config = self.config.get();
        let previous_program = self.programs.choose(name, config, &mut self.process_table);
        let launch = Launch {
            name,
            generation,
            previous_program: previous_program.and_then(|id| self.programs.fd(id)),
            slots: self.process_table.active_slots(name.daemon),
            last_was_killed: self.process_table.was_killed(name),
            cgroups: self.children.cgroups(),
        };
        let event = match self.launcher.launch(&launch, config, &mut self.state_files, &mut self.ports) {
            Ok((process, event)) => {
                self.children.watch(config, process, false, &mut self.notifier);
                event
            }
            Err(cause) => ProcessEvent::SpawnFailed(cause),
        };
        self.process_table.apply_event(self.now(), name, generation, event);
    }

    /// Begins to replace the program inside a process. `Err`: the reason why that is not possible.
    fn reexec_daemon(&mut self, name: InstanceName, generation: u64) -> Result<(), String> {
        let config = self.config.get();
        let program = self.programs.choose_for_reexec(name, config, &mut self.process_table)?;
        self.children.reexec(config, name, generation, &program)
    }

    /// Ends the node with an orderly stop, because the crash loop of an instance has lasted too long.
    fn escalate(&mut self, name: InstanceName) {
        if self.shutdown.has_started() {
            return;
        }
        self.shutdown.escalate();
        self.first_start.abandon();
        self.notifier.notify_stopping();
        self.reporter.report_escalation(name, self.children.generation(name));
        self.stop_node(pb::OpRequest::default());
    }

    /// Logs a line about an instance and prints it. The console leaves out all log lines of this module when it prints
    /// the logs, so nothing else may be logged here.
    fn log_instance(&mut self, name: InstanceName, kind: LineKind, text: &str) {
        if kind == LineKind::Failure {
            tracing::warn!(%name, text, "instance");
        } else {
            tracing::info!(%name, text, "instance");
        }
        self.reporter.console().print_instance(name, kind, text);
    }

    fn on_op_end(&mut self, op: u64, result: OpResult) {
        if self.operations.is_whole_node(op) {
            self.children.cancel_quiesce();
        }
        self.operations.record_end(op, &result, &self.reporter);
        let exit = result.exit;
        let log_tail = self.launcher.log_tails(self.config.get(), &result.failed);
        let addresses = self.ports.addresses(self.config.get());
        self.operations.publish_end(op, result, log_tail, &addresses, self.reporter.console());
        if self.first_start.is_current_op(op) {
            match exit {
                Exit::Success | Exit::Cancelled => self.end_first_start(exit),
                _ => self.first_start.retry_or_exit(self.reporter.console(), &mut self.shutdown),
            }
        } else if self.shutdown.has_started() && self.process_table.is_down() {
            self.shutdown.finish();
        } else if self.shutdown.has_started() && exit == Exit::Bug {
            self.shutdown.set_exit_code(Exit::Bug);
        }
    }
}
