//! Runs a stop, also as the first half of a restart. If the whole node stops while it serves clients, it first
//! *quiesces*: it finishes the accepted work. Then the [`super::reconcile::Reconciler`] drains the targets.

use std::collections::BTreeSet;

use wk_types::{Exit, InstanceName};

use super::admission::Admission;
use super::backoff::Time;
use super::instances::Instances;
use super::marks::InstanceMarks;
use super::op::{OpRecord, Phase, Step};
use super::outbox::Outbox;
use super::start::Start;
use super::{Action, OpKind, Request, TerminationStep};
use crate::limits::{CLOSE_DEADLINE, FAST_STOP_DEADLINE, QUIESCE_DEADLINE};

/// Progress of a stop.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stop {
    Quiesce { until: Time },
    Drain,
}

pub(super) struct StopHandler<'a> {
    pub(super) marks: &'a mut InstanceMarks,
    pub(super) admission: &'a mut Admission,
    pub(super) instances: &'a mut Instances,
}

impl Stop {
    /// Begins the stop of operation `id`.
    pub(super) fn begin(now: Time, id: u64, request: &Request, instances: &Instances, outbox: &mut Outbox) -> Self {
        if !should_quiesce(request, instances) {
            return Self::Drain;
        }
        let fast = request.params.fast;
        let deadline = if fast { FAST_STOP_DEADLINE } else { QUIESCE_DEADLINE };
        outbox.push(Action::Quiesce { op: id, deadline });
        outbox.op_text(id, "quiescing: no new work, what was accepted is finished".into());
        let timeout = if fast { FAST_STOP_DEADLINE } else { QUIESCE_DEADLINE + CLOSE_DEADLINE };
        Self::Quiesce { until: now + timeout }
    }

    pub(super) fn quiesce_until(self) -> Option<Time> {
        match self {
            Self::Quiesce { until } => Some(until),
            Self::Drain => None,
        }
    }

    /// Ends the quiesce at once, or within the deadline of a fast stop.
    pub(super) fn shorten_quiesce(&mut self, now: Time, at_once: bool) {
        if let Self::Quiesce { until } = self {
            *until = shortened(*until, now, at_once);
        }
    }
}

impl StopHandler<'_> {
    pub(super) fn advance(&mut self, now: Time, op: &mut OpRecord, stop: Stop) -> Step {
        match stop {
            Stop::Quiesce { until } if now < until => Step::Wait(Phase::Stop(stop)),
            Stop::Quiesce { .. } => Step::Continue(Phase::Stop(Stop::Drain)),
            Stop::Drain => self.advance_drain(now, op),
        }
    }

    fn advance_drain(&mut self, now: Time, op: &mut OpRecord) -> Step {
        if self.marks.stop(op.targets().iter().copied()) {
            if op.request().is_whole_node() {
                self.admission.disallow_clients(self.instances);
            }
            return Step::Continue(Phase::Stop(Stop::Drain));
        }
        let Some(stuck) = self.instances.unkillable_if_ended(op.targets()) else {
            return Step::Wait(Phase::Stop(Stop::Drain));
        };
        if !stuck.is_empty() {
            return Step::End(Exit::Bug, format!("not killable: {}", stuck.join(", ")));
        }
        if op.request().kind != OpKind::Restart {
            return Step::End(Exit::Success, "stopped".into());
        }
        for name in op.targets().iter().copied() {
            self.marks.start(name);
            if let Some(instance) = self.instances.get_mut(name) {
                instance.reset_backoff();
            }
        }
        op.restart_clock(now);
        Step::Continue(Phase::Start(Start::default()))
    }
}

/// Whether a stop begins with a quiesce.
pub(super) fn should_quiesce(request: &Request, instances: &Instances) -> bool {
    request.is_whole_node() && instances.any_accepts_clients() && !request.params.now
}

/// Brings SIGKILL forward for the targets that are being ended: at once, or within the deadline of a fast stop.
pub(super) fn shorten_terminations(
    now: Time,
    at_once: bool,
    targets: &BTreeSet<InstanceName>,
    instances: &mut Instances,
) {
    for name in targets {
        if let Some(process) = instances.process_mut(*name)
            && let Some(termination) = &mut process.termination
            && termination.step < TerminationStep::Kill
        {
            termination.deadline = shortened(termination.deadline, now, at_once);
        }
    }
}

fn shortened(deadline: Time, now: Time, at_once: bool) -> Time {
    if at_once { now } else { deadline.min(now + FAST_STOP_DEADLINE) }
}
