//! Ends processes in steps: SIGTERM or SIGABRT, and SIGKILL at the deadline.

use std::time::Duration;

use wk_config::Orphans;
use wk_types::{Daemon, InstanceName};

use super::backoff::Time;
use super::cause::FailureCause;
use super::demand::Demand;
use super::outbox::Outbox;
use super::{Action, Instance, LineKind, Measurement, Termination, TerminationStep};
use crate::limits::{ABORT_GRACE, FAST_STOP_DEADLINE, KILL_GRACE};
use crate::spec::NodeSpec;

/// Ends the process of one instance. No other handler sends signals.
pub(super) struct Terminator<'a> {
    pub(super) demand: &'a Demand,
    pub(super) outbox: &'a mut Outbox,
}

impl Terminator<'_> {
    /// Ends a process as planned, or escalates its termination to a later step.
    pub(super) fn stop(&mut self, now: Time, instance: &mut Instance, step: TerminationStep) {
        self.terminate(now, instance, None, step);
    }

    /// Ends a process because of a fault, which then counts as a crash.
    pub(super) fn fail(&mut self, now: Time, instance: &mut Instance, cause: FailureCause, step: TerminationStep) {
        // An operator has put the instance on hold, perhaps to debug it. A debugger makes every process look hung.
        if !self.demand.marks.is_on_hold(instance.name) {
            self.terminate(now, instance, Some(cause), step);
        }
    }

    /// Starts to terminate the process if there is one, or escalates to a later step, such as SIGKILL after SIGTERM. It
    /// never returns to an earlier step, so a second call does not restart a drain.
    fn terminate(&mut self, now: Time, instance: &mut Instance, cause: Option<FailureCause>, step: TerminationStep) {
        let name = instance.name;
        let deadline = now + self.step_timeout(name, step);
        let Some(process) = &mut instance.process else { return };
        match &mut process.termination {
            Some(termination) if termination.step >= step => return,
            Some(termination) => {
                termination.step = step;
                termination.deadline = deadline;
                if step == TerminationStep::Kill {
                    self.outbox.push(Action::RecordMetric(name, Measurement::KillEscalated));
                }
            }
            None => {
                let text = match &cause {
                    Some(cause) => cause.to_string(),
                    None => "stopping".to_owned(),
                };
                process.termination = Some(Termination { cause, step, deadline, started_at: now });
                self.outbox.log(&self.demand.ops, name, LineKind::Info, text);
            }
        }
        if step != TerminationStep::Stuck {
            self.outbox.push(Action::Signal(name, instance.generation, step));
        }
    }

    /// Whether the policy of the daemon ends its process when the supervisor that started it is gone. The end counts as
    /// planned, not as a crash, even if the process has already ended. If the process was set to die with the
    /// supervisor, the kernel has sent it SIGTERM. Otherwise it gets SIGTERM now.
    pub(super) fn apply_orphan_policy(&mut self, now: Time, instance: &mut Instance, is_live: bool) -> bool {
        let name = instance.name;
        let Some(process) = &mut instance.process else { return false };
        let should_end = process.dies_with_parent || kills_orphans(&self.demand.spec, name.daemon);
        if !should_end || process.termination.is_some() {
            return false;
        }
        let deadline = now + self.step_timeout(name, TerminationStep::Term);
        process.termination = Some(Termination { cause: None, step: TerminationStep::Term, deadline, started_at: now });
        if is_live && !process.dies_with_parent {
            self.outbox.push(Action::Signal(name, instance.generation, TerminationStep::Term));
        }
        true
    }

    fn step_timeout(&self, name: InstanceName, step: TerminationStep) -> Duration {
        match step {
            TerminationStep::Term if self.demand.ops.for_instance(name).any(|op| op.params().fast) => {
                FAST_STOP_DEADLINE
            }
            TerminationStep::Term => {
                self.demand.spec.daemons.get(&name.daemon).map_or(FAST_STOP_DEADLINE, |d| d.term_deadline)
            }
            TerminationStep::Abort => ABORT_GRACE,
            TerminationStep::Kill | TerminationStep::Stuck => KILL_GRACE,
        }
    }
}

/// Whether the processes of this daemon should end together with the supervisor that started them.
pub(super) fn kills_orphans(spec: &NodeSpec, daemon: Daemon) -> bool {
    spec.daemons.get(&daemon).is_some_and(|spec| spec.policy.orphans == Orphans::Kill)
}
