//! Follows a start until its instances are ready or one has failed. The [`super::reconcile::Reconciler`] spawns and
//! activates them.

use std::collections::BTreeSet;

use wk_types::InstanceName;

use super::backoff::Time;
use super::demand::Demand;
use super::instances::Instances;
use super::op::OpRecord;
use super::timing::StartTiming;
use super::{InactiveState, Request};
use crate::limits::OPTIONAL_DAEMON_GRACE;

/// Instances that have failed, each with its cause, in the order of their failures.
pub(super) type Failures = Vec<(InstanceName, String)>;

/// Progress of a start. The default is the start that follows the stop of a restart.
#[derive(Debug, Clone, Default)]
pub(super) struct Start {
    /// Targets that were running before. A failed start leaves them as they are.
    already_running: BTreeSet<InstanceName>,
    /// Set for a start on a node that already accepts clients. The node keeps accepting them if the start fails.
    keeps_accepting: bool,
    /// Targets that the start no longer waits for.
    overdue: BTreeSet<InstanceName>,
    /// Since this time, the start only waits for optional daemons.
    required_ready_at: Option<Time>,
}

/// Result of [`Start::advance`].
#[derive(Debug)]
pub(super) enum StartProgress {
    Unchanged,
    Changed,
    Failed {
        failures: Failures,
        rollback: bool,
    },
    /// The start has succeeded, with this message.
    Done(String),
}

impl Start {
    /// Call it before the targets are marked as wanted. A rollback must not stop those that already run, or that should
    /// run on a node that accepts clients.
    pub(super) fn new(
        request: &Request,
        targets: &BTreeSet<InstanceName>,
        demand: &Demand,
        instances: &Instances,
        accepts_clients: bool,
    ) -> Self {
        let is_running = |name: &InstanceName| {
            demand.is_wanted(*name) && (accepts_clients || (!request.is_whole_node() && instances.is_live(*name)))
        };
        let already_running = targets.iter().copied().filter(is_running).collect();
        Self { already_running, keeps_accepting: accepts_clients, ..Self::default() }
    }

    /// Whether the instance was running before the start.
    pub(super) fn was_running(&self, name: InstanceName) -> bool {
        self.already_running.contains(&name)
    }

    /// Whether the node accepts clients even after a rollback.
    pub(super) fn keeps_accepting(&self) -> bool {
        self.keeps_accepting
    }

    pub(super) fn advance(
        &mut self,
        now: Time,
        op: &mut OpRecord,
        demand: &Demand,
        instances: &Instances,
    ) -> StartProgress {
        if self.mark_overdue(now, op, demand, instances) {
            return StartProgress::Changed;
        }
        let params = &op.request().params;
        let targets = op.targets();
        let required: Vec<InstanceName> = targets.iter().copied().filter(|n| demand.is_required(n.daemon)).collect();
        let failures: Failures = required.iter().filter_map(|n| Some((*n, self.failure(instances, *n)?))).collect();
        if !failures.is_empty() && !params.keep_going {
            return StartProgress::Failed { failures, rollback: !params.no_rollback };
        }
        let exited: Vec<InstanceName> = targets.iter().copied().filter(|n| has_exited(instances, *n)).collect();
        let ended: Vec<InstanceName> = failures.iter().map(|(n, _)| *n).chain(exited.iter().copied()).collect();
        if required.iter().any(|n| is_awaited(demand, instances, &ended, *n)) {
            // If a required daemon is no longer ready, the grace time for optional daemons starts again later.
            return match self.required_ready_at.take() {
                Some(_) => StartProgress::Changed,
                None => StartProgress::Unchanged,
            };
        }
        let Some(required_ready_at) = self.required_ready_at else {
            self.required_ready_at = Some(now);
            return StartProgress::Changed;
        };
        if now < required_ready_at + OPTIONAL_DAEMON_GRACE
            && targets
                .iter()
                .any(|n| is_awaited(demand, instances, &ended, *n) && self.failure(instances, *n).is_none())
        {
            return StartProgress::Unchanged;
        }
        let times: Vec<_> = targets.iter().filter_map(|n| Some((*n, instances.process(*n)?.times))).collect();
        op.set_start_result(StartTiming::build(&demand.spec, op.started_at(), &times), ended.is_empty());
        if !failures.is_empty() {
            StartProgress::Failed { failures, rollback: false }
        } else if exited.is_empty() {
            StartProgress::Done("ready".into())
        } else {
            let names: Vec<String> = exited.iter().map(ToString::to_string).collect();
            StartProgress::Done(format!("started; exited with 0 and not restarted by policy: {}", names.join(", ")))
        }
    }

    /// Next time at which a target becomes overdue, or the grace time for optional daemons ends.
    pub(super) fn next_deadline(&self, op: &OpRecord, demand: &Demand, instances: &Instances) -> Option<Time> {
        let grace_end = self.required_ready_at.map(|at| at + OPTIONAL_DAEMON_GRACE);
        op.targets().iter().filter_map(|n| self.overdue_at(op, demand, instances, *n)).chain(grace_end).min()
    }

    /// Reason why a target has failed, as text.
    pub(super) fn failure(&self, instances: &Instances, name: InstanceName) -> Option<String> {
        match instances.get(name)?.failure_reason() {
            None if self.overdue.contains(&name) && not_serving_since(instances, name).is_some() => {
                Some("it says it cannot take work".to_owned())
            }
            reason => reason,
        }
    }

    /// Marks targets as *overdue* if they were ready once, but then reported for a whole start timeout that they cannot
    /// take work. Without this mark the start would wait for them without end. Returns whether any was newly marked.
    fn mark_overdue(&mut self, now: Time, op: &OpRecord, demand: &Demand, instances: &Instances) -> bool {
        let mut changed = false;
        for name in op.targets() {
            if self.overdue_at(op, demand, instances, *name).is_some_and(|at| at <= now) {
                changed |= self.overdue.insert(*name);
            }
        }
        changed
    }

    fn overdue_at(&self, op: &OpRecord, demand: &Demand, instances: &Instances, name: InstanceName) -> Option<Time> {
        if !demand.is_supervised(name) || self.overdue.contains(&name) {
            return None;
        }
        let since = not_serving_since(instances, name)?;
        Some(since.max(op.started_at()) + demand.start_timeout(name.daemon))
    }
}

/// Whether a start waits for this target. It does not wait for one that was removed by a scale or put on hold in the
/// meantime. `ended`: instances that will not become ready, so that those that require them will not either.
fn is_awaited(demand: &Demand, instances: &Instances, ended: &[InstanceName], name: InstanceName) -> bool {
    demand.is_supervised(name)
        && !instances.is_ready(name)
        && !ended.iter().any(|other| *other == name || demand.spec.depends_on(name.daemon, other.daemon))
}

fn has_exited(instances: &Instances, name: InstanceName) -> bool {
    instances.get(name).is_some_and(|i| matches!(i.inactive_state, InactiveState::Exited))
}

/// Time since which an instance that was ready reports that it cannot take work.
fn not_serving_since(instances: &Instances, name: InstanceName) -> Option<Time> {
    instances.process(name).filter(|p| p.termination.is_none() && p.unconfirmed_since.is_none())?.not_serving_since
}
