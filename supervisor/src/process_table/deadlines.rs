//! Enforces the deadlines of starts and stops, and extends those of daemons that make progress: a start that replays a
//! log, a store that flushes (`faults.md`, rows 10 and 23).
//!
//! The kernel measures progress: CPU time, bytes read and written, threads that wait for a disk. So a daemon need not
//! report its progress, and a daemon that hangs shows none. Waiting for other machines is not progress. A daemon has to
//! report such a wait, and then its start has no deadline. If it hangs during the wait, it fails its liveness checks.

use std::time::Duration;

use wk_types::InstanceName;

use super::backoff::Time;
use super::cause::FailureCause;
use super::demand::Demand;
use super::instances::Instances;
use super::outbox::Outbox;
use super::termination::Terminator;
use super::{Action, Instance, LiveProcess, TerminationStep};
use crate::limits::ACTIVITY_SAMPLE_INTERVAL;

pub(super) struct DeadlineHandler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) outbox: &'a mut Outbox,
}

impl DeadlineHandler<'_> {
    /// Requests a measurement of the processes whose deadlines depend on progress.
    pub(super) fn request_samples(&mut self, now: Time, instances: &mut Instances) {
        for instance in instances.iter_mut() {
            if let Some(process) = &mut instance.process
                && next_sample_at(self.demand, instance.name, process).is_some_and(|at| at <= now)
            {
                process.progress.next_sample_at = now + ACTIVITY_SAMPLE_INTERVAL;
                self.outbox.push(Action::SampleActivity(instance.name, instance.generation));
            }
        }
    }

    /// Extends each deadline that has passed, or takes the next step to end the process.
    pub(super) fn enforce(&mut self, now: Time, instances: &mut Instances) {
        for instance in instances.iter_mut() {
            self.enforce_for(now, instance);
        }
    }

    fn enforce_for(&mut self, now: Time, instance: &mut Instance) {
        let demand = self.demand;
        let name = instance.name;
        let Some(process) = &mut instance.process else { return };
        if deadline(demand, name, process).is_none_or(|at| now < at) {
            return;
        }
        let mut terminator = Terminator { demand, outbox: self.outbox };
        if let Some(termination) = &process.termination {
            let next =
                if termination.step < TerminationStep::Kill { TerminationStep::Kill } else { TerminationStep::Stuck };
            if !try_extend_stop(demand, now, name, process) {
                terminator.stop(now, instance, next);
            }
        } else if !try_extend_start(demand, now, name, process) {
            let should_dump_core = demand.spec.daemons.get(&name.daemon).is_some_and(|d| d.policy.abort_on_timeout);
            let step = if should_dump_core { TerminationStep::Abort } else { TerminationStep::Term };
            terminator.fail(now, instance, FailureCause::StartTimeout, step);
        }
    }
}

/// Next time at which the [`DeadlineHandler`] has something to do.
pub(super) fn next_deadline(demand: &Demand, instances: &Instances) -> Option<Time> {
    let processes = instances.iter().filter_map(|i| Some((i.name, i.process.as_ref()?)));
    processes
        // The start of an instance on hold does not time out.
        .filter(|(name, process)| process.termination.is_some() || !demand.marks.is_on_hold(*name))
        .flat_map(|(name, process)| [deadline(demand, name, process), next_sample_at(demand, name, process)])
        .flatten()
        .min()
}

/// Deadline of the start of a process, or of the present step of its termination.
fn deadline(demand: &Demand, name: InstanceName, process: &LiveProcess) -> Option<Time> {
    match &process.termination {
        Some(termination) if termination.step == TerminationStep::Stuck => None,
        Some(termination) => Some(termination.deadline),
        None => process.start_deadline(demand.start_timeout(name.daemon)),
    }
}

/// Time of the next measurement. `None`: no deadline of this process depends on progress.
fn next_sample_at(demand: &Demand, name: InstanceName, process: &LiveProcess) -> Option<Time> {
    let should_sample = match &process.termination {
        None => !demand.marks.is_on_hold(name) && process.start_deadline(Duration::ZERO).is_some(),
        Some(termination) => termination.step == TerminationStep::Term && hard_stop_timeout(demand, name).is_some(),
    };
    should_sample.then_some(process.progress.next_sample_at)
}

fn hard_stop_timeout(demand: &Demand, name: InstanceName) -> Option<Duration> {
    demand.spec.daemons.get(&name.daemon)?.hard_stop_timeout
}

/// Extends the deadline of a stop if the daemon must not be killed while it works. Returns whether it did.
fn try_extend_stop(demand: &Demand, now: Time, name: InstanceName, process: &mut LiveProcess) -> bool {
    let kill_now = demand.ops.for_instance(name).any(|op| op.params().now);
    if !kill_now
        && process.progress.is_active(now)
        && let Some(termination) = &mut process.termination
        && termination.step == TerminationStep::Term
        && hard_stop_timeout(demand, name).is_some_and(|timeout| now < termination.started_at + timeout)
    {
        termination.deadline = now + ACTIVITY_SAMPLE_INTERVAL;
        return true;
    }
    false
}

/// Extends the deadline of a start while the daemon works, up to the maximum. Returns whether it did.
fn try_extend_start(demand: &Demand, now: Time, name: InstanceName, process: &mut LiveProcess) -> bool {
    let spec = demand.spec.daemons.get(&name.daemon);
    let timeout_max = spec.map_or(Duration::ZERO, |d| d.start_timeout_max.max(d.start_timeout));
    let limit = process.base_start_deadline(timeout_max);
    let extend = process.progress.is_active(now) && limit.is_some_and(|limit| now < limit);
    if extend {
        process.progress.extended_deadline = Some(now + ACTIVITY_SAMPLE_INTERVAL);
    }
    extend
}
