//! Rolls back a failed start: stops what it started, and keeps what was running before (`docs/supervisor.md` §2).

use std::collections::BTreeSet;

use wk_types::{Exit, InstanceName};

use super::phase::Phase;
use super::{Kind, Op, Request, Table};
use crate::table::backoff::Time;

impl Table {
    /// Targets of a start that a rollback must not stop: those that already run, or that should run on a node that admits clients.
    pub(super) fn ran_before(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> BTreeSet<InstanceName> {
        let starts = request.kind == Kind::Start;
        let ran = |n: &InstanceName| self.wanted(*n) && (self.admitted || (!request.full() && self.live(*n)));
        targets.iter().filter(|n| starts && ran(n)).copied().collect()
    }

    /// Turns a start into its rollback: the instances that it started are stopped in reverse order.
    pub(super) fn fail_start(&mut self, op: &Op, name: Option<InstanceName>, exit: Exit, message: &str) -> bool {
        if let Some(op) = self.ops.get_mut(op.id) {
            op.end.failed = name;
            op.end.exit = exit;
            message.clone_into(&mut op.end.message);
        }
        if op.request.asked.no_rollback {
            self.close_op(op.id, if exit == Exit::RolledBack { Exit::Incomplete } else { exit }, message.to_owned());
            return true;
        }
        self.op_text(op.id, name, format!("start failed: {message}; rolling back"));
        let begun: BTreeSet<InstanceName> = op.targets.difference(&op.ran).copied().collect();
        self.stopped.extend(begun.iter().copied());
        self.retract(op.full() && !op.keeps);
        if let Some(op) = self.ops.get_mut(op.id) {
            op.targets = begun;
            op.phase = Phase::Rollback;
        }
        true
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
