//! Ends a failed start: collects the failures, stops what it started, and keeps what was running before
//! (`docs/internals/supervisor.md` §2).

use std::collections::BTreeSet;

use wk_types::{Exit, InstanceName};

use super::phase::Phase;
use super::{InactiveState, LiveProcess, Op, OpKind, ProcessTable, Request};
use crate::limits::{START_ATTEMPTS, START_FAILURE_GRACE};
use crate::process_table::backoff::Time;

impl Op {
    /// Adds a failure to those of a failed start. The first cause of an instance is kept.
    pub(super) fn add_failure(&mut self, name: InstanceName, cause: String) {
        if matches!(self.phase, Phase::Failing { .. }) && self.targets.contains(&name) && !self.has_failed(name) {
            self.failures.push((name, cause));
        }
    }

    /// Whether a failure of this instance makes the operation stop it again.
    fn would_roll_back(&self, name: InstanceName) -> bool {
        let params = &self.request.params;
        matches!(self.phase, Phase::Start { .. })
            && !(params.keep_going || params.no_rollback || self.already_running.contains(&name))
    }

    fn has_failed(&self, name: InstanceName) -> bool {
        self.failures.iter().any(|(failed, _)| *failed == name)
    }
}

impl ProcessTable {
    /// Targets of a start that a rollback must not stop: those that already run, or that should run on a node that
    /// accepts clients.
    pub(super) fn already_running(
        &self,
        request: &Request,
        targets: &BTreeSet<InstanceName>,
    ) -> BTreeSet<InstanceName> {
        if request.kind != OpKind::Start {
            return BTreeSet::new();
        }
        let is_running = |n: &InstanceName| {
            self.is_wanted(*n) && (self.accepts_clients || (!request.is_whole_node() && self.is_live(*n)))
        };
        targets.iter().copied().filter(is_running).collect()
    }

    /// Whether a crashed instance gets no further attempt, because its start is being rolled back or is about to be.
    pub(super) fn is_given_up(&self, name: InstanceName) -> bool {
        let is_required = self.is_required(name.daemon);
        let is_exhausted = self.instances.get(&name).is_some_and(|instance| instance.start_crashes >= START_ATTEMPTS);
        !self.is_wanted(name)
            || (is_required && is_exhausted && self.ops.for_instance(name).any(|op| op.would_roll_back(name)))
    }

    /// Fails a start. Before a rollback, nothing more is spawned or activated, but no process is stopped until the
    /// failures are collected.
    pub(super) fn fail_start(&mut self, now: Time, op: &Op, failures: Vec<(InstanceName, String)>, rollback: bool) {
        if let Some(op) = self.ops.get_mut(op.id) {
            op.failures = failures;
            op.phase = Phase::Failing { until: now + START_FAILURE_GRACE, rollback };
        }
        self.collect_failures(op.id);
        if rollback {
            self.stop_started(op);
        }
    }

    /// Adds the targets that have failed or wait for a retry, including optional ones.
    fn collect_failures(&mut self, id: u64) {
        let Some(op) = self.ops.get(id) else { return };
        let found: Vec<_> = op
            .targets
            .iter()
            .filter_map(|n| Some((*n, self.start_failure(op, *n).or_else(|| self.instances.get(n)?.backoff_cause())?)))
            .collect();
        if let Some(op) = self.ops.get_mut(id) {
            for (name, cause) in found {
                op.add_failure(name, cause);
            }
        }
    }

    /// Whether a target is still starting, and does not wait for another daemon or machine.
    pub(super) fn has_starting_targets(&self, op: &Op) -> bool {
        let mut pending = op.targets.iter().filter(|n| !op.has_failed(**n)).filter_map(|n| self.instances.get(n));
        pending.any(|i| {
            matches!(i.inactive_state, InactiveState::Spawning)
                || i.process.as_ref().is_some_and(LiveProcess::is_starting_unblocked)
        })
    }

    /// Ends the collection of failures, and names all of them in the result.
    pub(super) fn report_failures(&mut self, op: &Op, rollback: bool) {
        self.collect_failures(op.id);
        let Some(running) = self.ops.get_mut(op.id) else { return };
        running.result.failed = running.failures.iter().map(|(name, _)| *name).collect();
        let message = running
            .failures
            .iter()
            .map(|(name, cause)| format!("{name} failed: {cause}"))
            .collect::<Vec<_>>()
            .join("; ");
        if rollback {
            self.roll_back(op, Exit::RolledBack, message);
        } else {
            self.finish_op(op.id, Exit::Incomplete, message);
        }
    }

    /// Turns a start into its rollback: the instances that it started are stopped in reverse order.
    pub(super) fn roll_back(&mut self, op: &Op, exit: Exit, message: String) {
        self.emit_op_text(op.id, None, format!("start failed: {message}; rolling back"));
        self.stop_started(op);
        if let Some(running) = self.ops.get_mut(op.id) {
            running.targets.retain(|name| !op.already_running.contains(name));
            (running.phase, running.result.exit, running.result.message) = (Phase::Rollback, exit, message);
        }
    }

    fn stop_started(&mut self, op: &Op) {
        self.stopped.extend(op.targets.difference(&op.already_running));
        self.disallow_clients(op.is_whole_node() && !op.keeps_accepting);
    }

    /// Stops accepting clients. After a stop, the next start allows them again.
    pub(super) fn disallow_clients(&mut self, is_whole_node: bool) {
        if is_whole_node {
            self.accepts_clients = false;
            for process in self.instances.values_mut().filter_map(|i| i.process.as_mut()) {
                process.accepts_clients = false;
            }
        }
    }

    /// Marks targets of a start as *overdue* if they were ready once, but then reported for a whole start timeout that
    /// they cannot take work. Without this mark the start would wait for them without end. Returns whether any was
    /// newly marked.
    pub(super) fn mark_overdue(&mut self, now: Time, op: &Op) -> bool {
        let overdue: Vec<InstanceName> =
            op.targets.iter().filter(|n| self.start_overdue_at(op, **n).is_some_and(|at| at <= now)).copied().collect();
        if let Some(op) = self.ops.get_mut(op.id) {
            op.overdue.extend(overdue.iter().copied());
        }
        !overdue.is_empty()
    }

    /// Time at which the next target of a start becomes overdue.
    pub(super) fn next_overdue_at(&self, op: &Op) -> Option<Time> {
        op.targets.iter().filter_map(|n| self.start_overdue_at(op, *n)).min()
    }

    /// Whether the instance is overdue and still cannot take work.
    pub(super) fn is_overdue(&self, op: &Op, name: InstanceName) -> bool {
        op.overdue.contains(&name) && self.not_serving_since(name).is_some()
    }

    fn start_overdue_at(&self, op: &Op, name: InstanceName) -> Option<Time> {
        let applies = matches!(op.phase, Phase::Start { .. })
            && self.is_wanted(name)
            && !self.on_hold.contains(&name)
            && !op.overdue.contains(&name);
        if !applies {
            return None;
        }
        let since = self.not_serving_since(name)?;
        Some(since.max(op.started_at) + self.start_timeout(name.daemon))
    }

    /// Time since which an instance that was ready reports that it cannot take work.
    fn not_serving_since(&self, name: InstanceName) -> Option<Time> {
        self.instances
            .get(&name)?
            .process
            .as_ref()
            .filter(|p| p.termination.is_none() && p.unconfirmed_since.is_none())?
            .not_serving_since
    }
}
