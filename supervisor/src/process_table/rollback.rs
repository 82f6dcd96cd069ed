//! Ends a failed start: collects the failures, stops what it started, and keeps what was running before
//! (`docs/internals/supervisor.md` §2).

use wk_types::{Exit, InstanceName};

use super::admission::Admission;
use super::backoff::Time;
use super::instances::Instances;
use super::marks::InstanceMarks;
use super::op::{OpRecord, Phase, Step};
use super::outbox::Outbox;
use super::start::{Failures, Start};
use super::{InactiveState, LiveProcess};
use crate::limits::START_FAILURE_GRACE;

/// A start that has failed, and collects the failures of the daemons that are still starting.
#[derive(Debug, Clone)]
pub(super) struct FailedStart {
    start: Start,
    /// INVARIANT: each instance is listed once, with its first cause.
    failures: Failures,
    /// End of the collection.
    until: Time,
    /// Whether a rollback follows.
    rollback: bool,
}

/// A failed or cancelled start that waits until the instances that it started have ended.
#[derive(Debug, Clone)]
pub(super) struct Rollback {
    keeps_accepting: bool,
    /// Exit code and message of the operation.
    exit: Exit,
    message: String,
}

pub(super) struct RollbackHandler<'a> {
    pub(super) marks: &'a mut InstanceMarks,
    pub(super) admission: &'a mut Admission,
    pub(super) instances: &'a mut Instances,
    pub(super) outbox: &'a mut Outbox,
}

impl FailedStart {
    pub(super) fn deadline(&self) -> Time {
        self.until
    }

    /// Whether the node must not accept clients, if this is a start of the whole node.
    pub(super) fn ends_admission(&self) -> bool {
        self.rollback && !self.start.keeps_accepting()
    }

    pub(super) fn add_failure(&mut self, name: InstanceName, cause: String) {
        if !self.has_failed(name) {
            self.failures.push((name, cause));
        }
    }

    fn has_failed(&self, name: InstanceName) -> bool {
        self.failures.iter().any(|(failed, _)| *failed == name)
    }

    /// Adds the targets that have failed or wait for a retry, including optional ones.
    fn collect_failures(&mut self, op: &OpRecord, instances: &Instances) {
        for name in op.targets().iter().copied() {
            if let Some(cause) = self.start.failure(instances, name).or_else(|| instances.get(name)?.backoff_cause()) {
                self.add_failure(name, cause);
            }
        }
    }

    /// Whether a target is still starting, and does not wait for another daemon or machine.
    fn has_starting_targets(&self, op: &OpRecord, instances: &Instances) -> bool {
        let mut pending = op.targets().iter().filter(|n| !self.has_failed(**n)).filter_map(|n| instances.get(*n));
        pending.any(|i| {
            matches!(i.inactive_state, InactiveState::Spawning)
                || i.process.as_ref().is_some_and(LiveProcess::is_starting_unblocked)
        })
    }
}

impl Rollback {
    /// Whether the node must not accept clients, if this was a start of the whole node.
    pub(super) fn ends_admission(&self) -> bool {
        !self.keeps_accepting
    }

    pub(super) fn advance(mut self, op: &OpRecord, instances: &Instances) -> Step {
        let Some(stuck) = instances.unkillable_if_ended(op.targets()) else { return Step::Wait(Phase::Rollback(self)) };
        if !stuck.is_empty() {
            self.message = format!("{}; not killable: {}", self.message, stuck.join(", "));
        }
        self.end()
    }

    /// Ends the operation with the reason for its rollback.
    pub(super) fn end(self) -> Step {
        Step::End(self.exit, self.message)
    }
}

impl RollbackHandler<'_> {
    /// Fails a start. Before a rollback, nothing more is spawned or activated, but no process is stopped until the
    /// failures are collected.
    pub(super) fn fail_start(
        &mut self,
        now: Time,
        op: &OpRecord,
        start: Start,
        failures: Failures,
        rollback: bool,
    ) -> Step {
        let mut failed_start = FailedStart { start, failures, until: now + START_FAILURE_GRACE, rollback };
        failed_start.collect_failures(op, self.instances);
        if rollback {
            self.stop_started(op, &failed_start.start);
        }
        Step::Continue(Phase::Failing(failed_start))
    }

    pub(super) fn advance(&mut self, now: Time, op: &mut OpRecord, failed_start: FailedStart) -> Step {
        if now < failed_start.until && failed_start.has_starting_targets(op, self.instances) {
            return Step::Wait(Phase::Failing(failed_start));
        }
        self.report_failures(op, failed_start)
    }

    /// Ends the collection of failures, and names all of them in the result.
    pub(super) fn report_failures(&mut self, op: &mut OpRecord, mut failed_start: FailedStart) -> Step {
        failed_start.collect_failures(op, self.instances);
        let FailedStart { start, failures, rollback, .. } = failed_start;
        op.set_failed(failures.iter().map(|(name, _)| *name).collect());
        let texts: Vec<String> = failures.iter().map(|(name, cause)| format!("{name} failed: {cause}")).collect();
        let message = texts.join("; ");
        if rollback {
            self.roll_back(op, &start, Exit::RolledBack, message)
        } else {
            Step::End(Exit::Incomplete, message)
        }
    }

    /// Turns a start into its rollback: the instances that it started are stopped in reverse order.
    pub(super) fn roll_back(&mut self, op: &mut OpRecord, start: &Start, exit: Exit, message: String) -> Step {
        self.outbox.op_text(op.id(), format!("start failed: {message}; rolling back"));
        self.stop_started(op, start);
        op.retain_targets(|name| !start.was_running(name));
        Step::Continue(Phase::Rollback(Rollback { keeps_accepting: start.keeps_accepting(), exit, message }))
    }

    fn stop_started(&mut self, op: &OpRecord, start: &Start) {
        self.marks.stop(op.targets().iter().copied().filter(|name| !start.was_running(*name)));
        if op.request().is_whole_node() && !start.keeps_accepting() {
            self.admission.disallow_clients(self.instances);
        }
    }
}
