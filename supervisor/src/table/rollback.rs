//! Ends a failed start: collects the failures, stops what it started, and keeps what was running before (`docs/supervisor.md` §2).

use std::collections::BTreeSet;

use wk_types::{Exit, InstanceName};

use super::phase::Phase;
use super::{Instance, Kind, Op, Request, Rest, Run, Table};
use crate::limits::FAILURE_GRACE;
use crate::table::backoff::Time;

impl Op {
    /// Adds a failure to those of a failed start. The first cause of an instance is kept.
    pub(super) fn add_failure(&mut self, name: InstanceName, cause: String) {
        if matches!(self.phase, Phase::Failing { .. }) && self.targets.contains(&name) && !self.has_failed(name) {
            self.failures.push((name, cause));
        }
    }

    fn has_failed(&self, name: InstanceName) -> bool {
        self.failures.iter().any(|(failed, _)| *failed == name)
    }
}

impl Table {
    /// Targets of a start that a rollback must not stop: those that already run, or that should run on a node that admits clients.
    pub(super) fn ran_before(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> BTreeSet<InstanceName> {
        let starts = request.kind == Kind::Start;
        let ran = |n: &InstanceName| self.wanted(*n) && (self.admitted || (!request.full() && self.live(*n)));
        targets.iter().filter(|n| starts && ran(n)).copied().collect()
    }

    /// Fails a start. Before a rollback, nothing more is spawned or activated, but no process is stopped until the failures are collected.
    pub(super) fn fail_start(&mut self, now: Time, op: &Op, failures: Vec<(InstanceName, String)>, rollback: bool) {
        if let Some(op) = self.ops.get_mut(op.id) {
            op.failures = failures;
            op.phase = Phase::Failing { until: now + FAILURE_GRACE, rollback };
        }
        self.collect_failures(op.id);
        if rollback {
            self.unwant_started(op);
        }
    }

    /// Adds the targets that have failed or wait for a retry, including optional ones.
    fn collect_failures(&mut self, id: u64) {
        let Some(op) = self.ops.get(id) else { return };
        let crash = |name: &InstanceName| match self.instances.get(name)? {
            instance @ Instance { rest: Rest::Backoff { cause, .. }, .. } => Some(instance.cause_text(cause)),
            _ => None,
        };
        let found: Vec<_> = op.targets.iter().filter_map(|n| Some((*n, self.start_failure(op, *n).or_else(|| crash(n))?))).collect();
        if let Some(op) = self.ops.get_mut(id) {
            found.into_iter().for_each(|(name, cause)| op.add_failure(name, cause));
        }
    }

    /// Whether a target is still starting, and does not wait for another daemon or machine.
    pub(super) fn awaits_results(&self, op: &Op) -> bool {
        let starts = |r: &Run| {
            r.ending.is_none() && r.times.ready.is_none() && r.waits.is_empty() && (r.times.up.is_none() || r.times.activate.is_some())
        };
        let mut open = op.targets.iter().filter(|n| !op.has_failed(**n)).filter_map(|n| self.instances.get(n));
        open.any(|i| matches!(i.rest, Rest::Spawning) || i.run.as_ref().is_some_and(starts))
    }

    /// Ends the collection of failures, and names all of them in the result.
    pub(super) fn report_failures(&mut self, op: &Op, rollback: bool) {
        self.collect_failures(op.id);
        let Some(running) = self.ops.get_mut(op.id) else { return };
        running.end.failed = running.failures.iter().map(|(name, _)| *name).collect();
        let message = running.failures.iter().map(|(name, cause)| format!("{name} failed: {cause}")).collect::<Vec<_>>().join("; ");
        if rollback {
            self.roll_back(op, Exit::RolledBack, message);
        } else {
            self.close_op(op.id, Exit::Incomplete, message);
        }
    }

    /// Turns a start into its rollback: the instances that it started are stopped in reverse order.
    pub(super) fn roll_back(&mut self, op: &Op, exit: Exit, message: String) {
        self.op_text(op.id, None, format!("start failed: {message}; rolling back"));
        self.unwant_started(op);
        if let Some(running) = self.ops.get_mut(op.id) {
            running.targets.retain(|name| !op.ran.contains(name));
            (running.phase, running.end.exit, running.end.message) = (Phase::Rollback, exit, message);
        }
    }

    fn unwant_started(&mut self, op: &Op) {
        self.stopped.extend(op.targets.difference(&op.ran));
        self.retract(op.full() && !op.keeps);
    }

    /// Ends the admission of clients. After a stop, the next start admits them again.
    pub(super) fn retract(&mut self, full: bool) {
        if full {
            self.admitted = false;
            for run in self.instances.values_mut().filter_map(|i| i.run.as_mut()) {
                run.admitted = false;
            }
        }
    }

    /// Marks targets of a start as *late* if they were ready once, but then reported for a whole start timeout that they cannot take work.
    /// Without this mark the start would wait for them without end. Returns whether any was newly marked.
    pub(super) fn mark_late(&mut self, now: Time, op: &Op) -> bool {
        let late: Vec<InstanceName> =
            op.targets.iter().filter(|n| self.late_at_start(op, **n).is_some_and(|at| at <= now)).copied().collect();
        if let Some(op) = self.ops.get_mut(op.id) {
            op.late.extend(late.iter().copied());
        }
        !late.is_empty()
    }

    /// Time at which the next target of a start becomes late.
    pub(super) fn next_late(&self, op: &Op) -> Option<Time> {
        op.targets.iter().filter_map(|n| self.late_at_start(op, *n)).min()
    }

    /// Whether the instance is late and still cannot take work.
    pub(super) fn is_late(&self, op: &Op, name: InstanceName) -> bool {
        op.late.contains(&name) && self.lost_since(name).is_some()
    }

    fn late_at_start(&self, op: &Op, name: InstanceName) -> Option<Time> {
        let counts = matches!(op.phase, Phase::Start { .. }) && self.wanted(name) && !self.held.contains(&name) && !op.late.contains(&name);
        let since = self.lost_since(name).filter(|_| counts)?;
        Some(since.max(op.began) + self.start_timeout(name.daemon))
    }

    /// Time since which an instance that was ready reports that it cannot take work.
    fn lost_since(&self, name: InstanceName) -> Option<Time> {
        self.instances.get(&name)?.run.as_ref().filter(|r| r.ending.is_none() && r.unconfirmed.is_none())?.lost
    }
}
