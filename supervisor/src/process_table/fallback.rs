//! Returns a daemon to its last good program when a newly installed one fails (`docs/internals/supervisor.md` §3).
//!
//! A fallback is desired state. While it lasts, each spawn uses the good program, and processes of the rejected one are
//! replaced. It ends only when an operator or another installed file asks for a new attempt, so a crash that both
//! programs share does not make them alternate.

use wk_proto::supervisor::v1 as pb;
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, InstanceName};

use super::backoff::Time;
use super::cause::{FailureCause, ProcessExit};
use super::demand::Demand;
use super::exit::ExitReport;
use super::instances::Instances;
use super::outbox::Outbox;
use super::program_history::{CandidateCrash, Fault, Probation, ProgramHistory, ProgramId};
use super::reexec::{ReexecHandler, ReexecStatus};
use super::termination::Terminator;
use super::{Action, InactiveState, Instance, LastExit, LineKind, TerminationStep};

pub(super) struct FallbackHandler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) history: &'a mut ProgramHistory,
    pub(super) instances: &'a mut Instances,
    pub(super) outbox: &'a mut Outbox,
}

impl FallbackHandler<'_> {
    pub(super) fn advance(&mut self, now: Time) {
        self.promote_proven(now);
        if self.demand.ops.is_taking_node_down() {
            return;
        }
        for daemon in Daemon::ALL {
            // A roll acts on the finding itself, because it also returns the other daemons that it has replaced.
            if let Some(finding) = self.history.crash_finding(daemon)
                && !is_rolling(self.demand, daemon)
            {
                self.reject(finding.name, finding.reason, Fault::Own);
            }
            self.give_up_if_unusable(daemon);
        }
        self.return_failed(now);
        self.return_next_running(now);
    }

    /// Counts the crash that has just ended a process, unless its program is not to blame.
    pub(super) fn on_crash(&mut self, name: InstanceName, report: &ExitReport) {
        let Some(instance) = self.instances.existing(name) else { return };
        let Some(program) = report.reexec_program.or(instance.program) else { return };
        let Some(cause) = instance.failure() else { return };
        let is_blamed = match cause {
            FailureCause::Spawn { permanent, .. } => *permanent,
            FailureCause::Exit(ProcessExit::FAILOVER_RESTART) => false,
            // A daemon drains and exits with 0 when somebody sends it SIGTERM.
            FailureCause::Exit(ProcessExit::Code(0)) if report.ready_for.is_some() => false,
            FailureCause::Hang(_) if instance.last_exit.as_ref().is_some_and(|exit| exit.killed) => false,
            _ => !instance.last_exit.as_ref().is_some_and(LastExit::is_from_outside),
        };
        let reset_after = self.demand.spec.policy(name.daemon).backoff.reset_after.0;
        if report.ready_for.is_some_and(|ready_for| ready_for >= reset_after) && report.reexec_program.is_none() {
            return;
        }
        if is_blamed && self.demand.is_supervised(name) {
            let is_final =
                report.reexec_program.is_some() || matches!(instance.inactive_state, InactiveState::Failed(_));
            let was_ready = report.ready_for.is_some();
            let crash = CandidateCrash { slot: name.slot, cause: instance.cause_reason(cause), was_ready, is_final };
            self.history.record_crash(name.daemon, program, crash);
        }
    }

    /// Begins the fallback of the daemon of this instance, if it has one. Returns whether it did.
    pub(super) fn reject(&mut self, name: InstanceName, reason: Reason, fault: Fault) -> bool {
        if !self.demand.spec.may_fall_back(name.daemon) {
            return false;
        }
        let Some(fallback) = self.history.reject(name.daemon, reason, fault) else { return false };
        self.outbox.log(&self.demand.ops, name, LineKind::Failure, fallback.reason.to_string());
        self.outbox.push(Action::ReportFallback(name, fallback.reason));
        true
    }

    /// Rejects the new programs that have failed a start. Returns whether one of these instances returns to its
    /// previous program, for which the start should wait.
    pub(super) fn on_start_failures(&mut self, failures: &[(InstanceName, String)]) -> bool {
        let mut is_returning = false;
        for (name, text) in failures {
            if self.demand.marks.is_on_hold(*name) {
                continue;
            }
            self.reject(*name, reasons::fallback_given_up(text.as_str()), Fault::Own);
            if let Some(instance) = self.instances.get(*name) {
                is_returning |= has_rejected_program(self.demand, self.history, instance);
            }
        }
        is_returning
    }

    /// Forgets the good programs that were already replaced when the level rose, because they may not know the new
    /// data. A fallback that is active stays: its program runs at this level anyway.
    pub(super) fn on_feature_level(&mut self, level: u32) {
        if !self.history.set_feature_level(level) {
            return;
        }
        for daemon in Daemon::ALL {
            if self.history.candidate(daemon).is_some() && self.history.fallback(daemon).is_none() {
                self.forget_good(daemon, "the feature level was raised");
            }
        }
    }

    /// Forgets a program that cannot be executed any more.
    pub(super) fn on_program_lost(&mut self, program: ProgramId) {
        for daemon in Daemon::ALL {
            if self.history.good(daemon) == Some(program) {
                self.forget_good(daemon, "its file is gone or was overwritten");
            }
        }
        for instance in self.instances.iter_mut().filter(|instance| instance.program == Some(program)) {
            instance.program = None;
        }
    }

    fn forget_good(&mut self, daemon: Daemon, reason: &str) {
        if self.history.good(daemon).is_some() {
            self.history.forget_good(daemon);
            let text = format!("cannot fall back to its previous program any more: {reason}");
            self.outbox.log(&self.demand.ops, InstanceName { daemon, slot: 0 }, LineKind::Info, text);
        }
    }

    fn promote_proven(&mut self, now: Time) {
        for instance in self.instances.iter() {
            let daemon = instance.name.daemon;
            let Some(program) = instance.program else { continue };
            if proven_at(self.demand, self.history, self.instances, instance).is_some_and(|at| at <= now) {
                self.history.promote(daemon, program);
            }
            // During a reexec, the version may already be that of the next program.
            if let Some(process) = &instance.process
                && !process.capabilities.version.is_empty()
                && !matches!(process.reexec, Some(ReexecStatus::Requested { .. }))
                && self.history.good(daemon) == Some(program)
            {
                self.history.set_good_version(daemon, &process.capabilities.version);
            }
        }
    }

    /// Ends a fallback whose program has failed in a way that no restart repairs. It may refuse a new setting, for
    /// example, while the installed program serves at least for a part of the time. If the installed program has never
    /// failed, it is enough that the previous one does not start.
    fn give_up_if_unusable(&mut self, daemon: Daemon) {
        let Some(fallback) = self.history.fallback(daemon) else { return };
        for instance in self.instances.iter_mut().filter(|instance| instance.name.daemon == daemon) {
            let is_unusable = match fallback.fault {
                Fault::Own => matches!(&instance.inactive_state, InactiveState::Failed(cause) if cause.is_permanent()),
                Fault::OtherDaemon => instance.process.is_none() && instance.failure_reason().is_some(),
            };
            if is_unusable && instance.program == Some(fallback.previous) && self.demand.is_supervised(instance.name) {
                self.history.give_up_fallback(daemon);
                instance.reset_backoff();
                let text = "its previous program cannot run either, so the installed one stays".to_owned();
                self.outbox.log(&self.demand.ops, instance.name, LineKind::Failure, text);
            }
        }
    }

    /// Restarts the instances in which the rejected program has ended or has never become ready. They serve nobody, so
    /// they wait neither for a backoff nor for a drain.
    fn return_failed(&mut self, now: Time) {
        let demand = self.demand;
        for instance in self.instances.iter_mut() {
            if !has_rejected_program(demand, self.history, instance) {
                continue;
            }
            let is_dumping_core = instance.termination().is_some_and(|t| t.step == TerminationStep::Abort);
            match &instance.process {
                None => instance.reset_backoff(),
                Some(process) if process.times.ready.is_none() && !is_dumping_core => {
                    Terminator { demand, outbox: self.outbox }.stop(now, instance, TerminationStep::Kill);
                }
                Some(_) => {}
            }
        }
    }

    /// Replaces the processes that still serve with the rejected program, one at a time, as a roll would.
    fn return_next_running(&mut self, now: Time) {
        let demand = self.demand;
        let Some(name) = self.instances.iter().find(|i| awaits_return(demand, self.history, i)).map(|i| i.name) else {
            return;
        };
        for other in self.instances.iter().filter(|i| self.history.fallback(i.name.daemon).is_some()) {
            // Do not stop a process that serves, while a previous program fails to start.
            let fails_to_start =
                matches!(other.inactive_state, InactiveState::Backoff { .. }) && other.start_crashes > 0;
            if fails_to_start && demand.is_supervised(other.name) {
                return;
            }
            // An instance that lacks a requirement is not awaited, because it may be waiting for this very return.
            if is_changing(demand, other) && demand.requirements_ready(self.instances, other.name.daemon, true) {
                return;
            }
        }
        if let Some(instance) = self.instances.existing_mut(name) {
            ReexecHandler { demand, outbox: self.outbox }.replace(now, instance, &pb::OpRequest::default());
        }
    }
}

/// Next time at which a candidate becomes the good program.
pub(super) fn next_deadline(demand: &Demand, history: &ProgramHistory, instances: &Instances) -> Option<Time> {
    instances.iter().filter_map(|instance| proven_at(demand, history, instances, instance)).min()
}

/// Whether the instance still has to return to the good program, or is about to be ready with it.
pub(super) fn is_returning(demand: &Demand, history: &ProgramHistory, instance: &Instance) -> bool {
    let has_ended = instance.process.is_none() && demand.is_wanted(instance.name);
    is_changing(demand, instance)
        || awaits_return(demand, history, instance)
        || (has_ended && has_rejected_program(demand, history, instance))
}

/// Time at which the program of this instance becomes the good one, if it stays ready.
fn proven_at(demand: &Demand, history: &ProgramHistory, instances: &Instances, instance: &Instance) -> Option<Time> {
    let daemon = instance.name.daemon;
    let ready_since = instance.ready_since()?;
    match history.probation(daemon, instance.program?)? {
        Probation::Waived => Some(ready_since),
        // However long a roll takes, its failure can return everything.
        Probation::Full if is_rolling(demand, daemon) => None,
        Probation::Full => {
            // One idle slot proves nothing about the others.
            let mut all_ready_since = ready_since;
            for other in instances.for_daemon(daemon).filter(|other| demand.is_supervised(other.name)) {
                if other.program != instance.program {
                    return None;
                }
                all_ready_since = all_ready_since.max(other.ready_since()?);
            }
            Some(all_ready_since + demand.spec.policy(daemon).backoff.reset_after.0)
        }
    }
}

fn is_rolling(demand: &Demand, daemon: Daemon) -> bool {
    demand.ops.running().iter().any(|op| op.has_rolled(daemon))
}

/// Whether the last program of the instance is rejected, and the supervisor may replace it.
fn has_rejected_program(demand: &Demand, history: &ProgramHistory, instance: &Instance) -> bool {
    let name = instance.name;
    history.fallback(name.daemon).is_some_and(|fallback| instance.program == Some(fallback.rejected))
        && demand.spec.may_fall_back(name.daemon)
        && !demand.marks.is_on_hold(name)
}

/// Whether a process of the rejected program waits for its replacement. One whose reexec has failed keeps its clients,
/// and a slot that is being removed needs no other program.
fn awaits_return(demand: &Demand, history: &ProgramHistory, instance: &Instance) -> bool {
    let name = instance.name;
    let Some(process) = &instance.process else { return false };
    has_rejected_program(demand, history, instance)
        && demand.is_wanted(name)
        && name.slot < demand.pool_sizes.get(name.daemon)
        && process.termination.is_none()
        && process.unconfirmed_since.is_none()
        && matches!(process.reexec, None | Some(ReexecStatus::Done(_)))
}

/// Whether the instance is on its way from one program or process to the next.
fn is_changing(demand: &Demand, instance: &Instance) -> bool {
    if !demand.is_supervised(instance.name) || instance.is_stuck() {
        return false;
    }
    let Some(process) = &instance.process else {
        return matches!(instance.inactive_state, InactiveState::Idle | InactiveState::Spawning);
    };
    process.termination.is_some()
        || process.times.ready.is_none()
        || matches!(process.reexec, Some(ReexecStatus::Requested { .. }))
}
