//! Handles the end of a process: tells a planned stop from a crash, and decides whether and when to restart it.

use std::time::Duration;

use wk_os::clock::micros;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::backoff::{Crash, Time};
use super::cause::{FailureCause, ProcessExit};
use super::demand::Demand;
use super::op::Phase;
use super::outbox::Outbox;
use super::program_history::ProgramId;
use super::reexec::ReexecStatus;
use super::restart_limiter::RestartLimiter;
use super::{
    Action, InactiveState, Instance, LastExit, LineKind, LiveProcess, Measurement, StopOutcome, Termination,
    TerminationStep,
};
use crate::limits::MIN_READY_TIME;

/// End of a generation, for the operations that change its instance.
#[derive(Debug)]
pub(super) struct ExitReport {
    /// Cause of the crash, as text. `None`: it was no crash.
    pub(super) failure: Option<String>,
    /// Time for which its program had been ready. `None`: it never was.
    pub(super) ready_for: Option<Duration>,
    /// Program of a reexec that was under way.
    pub(super) reexec_program: Option<ProgramId>,
    /// Row for the table of a stop. `None`: there was no process.
    pub(super) stop: Option<(StopOutcome, pb::StopRow)>,
}

/// Handles the end of one generation.
pub(super) struct ExitHandler<'a> {
    pub(super) demand: &'a Demand,
    /// Whether another instance of the same daemon is in a crash loop.
    pub(super) is_pool_in_crash_loop: bool,
    pub(super) instance: &'a mut Instance,
    pub(super) restart_limiter: &'a mut RestartLimiter,
    pub(super) outbox: &'a mut Outbox,
}

impl ExitHandler<'_> {
    pub(super) fn on_spawn_failed(&mut self, now: Time, cause: FailureCause) -> ExitReport {
        self.instance.inactive_state = InactiveState::Idle;
        ExitReport {
            failure: self.on_unplanned_end(now, cause, None),
            ready_for: None,
            reexec_program: None,
            stop: None,
        }
    }

    /// Returns `None` if the process had already ended.
    pub(super) fn on_exit(&mut self, now: Time, exit: ProcessExit) -> Option<ExitReport> {
        let name = self.instance.name;
        let process = self.instance.process.take()?;
        let last_exit = describe_exit(now, self.instance.generation, &process, exit);
        let exit_text = last_exit.text();
        self.instance.last_exit = Some(last_exit);
        self.instance.inactive_state = InactiveState::Idle;
        let duration = process.termination.as_ref().map_or(Duration::ZERO, |t| now.saturating_sub(t.started_at));
        let outcome = stop_outcome(&process, exit);
        let program_ready_at = match process.reexec {
            Some(ReexecStatus::Done(at)) => Some(at),
            _ => process.times.ready,
        };
        let mut failure = None;
        match process.termination {
            Some(Termination { cause: None, .. }) => {
                self.outbox.push(Action::RecordMetric(name, Measurement::Stopped(duration)));
                let kind = if outcome == StopOutcome::Clean { LineKind::Info } else { LineKind::Failure };
                self.log(kind, format!("stopped ({exit_text})"));
            }
            // A daemon that restarts after a failover to another node has not crashed. But if it was ready only for a
            // moment, count a crash, because such restarts could repeat without end.
            None if exit == ProcessExit::FAILOVER_RESTART
                && process.times.ready.is_some_and(|at| now >= at + MIN_READY_TIME) =>
            {
                self.instance.lease_restarts += 1;
                self.instance.last_lease_restart = Some(now);
                self.log(LineKind::Info, exit.to_string());
            }
            // On a slow machine this can happen several times during a start, and must not fail it.
            None if exit == ProcessExit::FAILOVER_RESTART && self.is_part_of_start(name) => {
                self.delay_start(now, FailureCause::Exit(exit));
            }
            termination => {
                let daemonised = exit == ProcessExit::Code(0) && process.had_leftovers && process.times.ready.is_none();
                let exit_cause = if daemonised { FailureCause::Daemonised } else { FailureCause::Exit(exit) };
                let cause = termination.and_then(|t| t.cause).unwrap_or(exit_cause);
                failure = self.on_unplanned_end(now, cause, process.times.ready.map(|at| now.saturating_sub(at)));
            }
        }
        let row = pb::StopRow { name: name.to_string(), outcome: outcome.name().into(), took_us: micros(duration) };
        Some(ExitReport {
            failure,
            ready_for: program_ready_at.map(|at| now.saturating_sub(at)),
            reexec_program: process.next_program,
            stop: Some((outcome, row)),
        })
    }

    fn is_part_of_start(&self, name: InstanceName) -> bool {
        self.demand.ops.for_instance(name).any(|op| matches!(op.phase(), Phase::Start(_)))
    }

    /// Starts the instance again after a delay, without counting a crash or a failed attempt.
    fn delay_start(&mut self, now: Time, cause: FailureCause) {
        let jitter = self.restart_limiter.jitter();
        let policy = self.demand.spec.policy(self.instance.name.daemon).backoff;
        let delay = self.instance.backoff.delay_restart(&policy, jitter);
        self.instance.inactive_state = InactiveState::Backoff { until: now + delay, cause };
        let text = format!("restarts in {:.1} s, because this node has a new id or role", delay.as_secs_f64());
        self.log(LineKind::Info, text);
    }

    /// Returns the cause as text if the end counts as a crash.
    fn on_unplanned_end(&mut self, now: Time, cause: FailureCause, ready_for: Option<Duration>) -> Option<String> {
        let cause_text = self.instance.cause_text(&cause);
        let spec = self.demand.spec.daemons.get(&self.instance.name.daemon);
        if spec.is_some_and(|s| cause.is_final_clean_exit(s.policy.restart)) {
            self.instance.inactive_state = InactiveState::Exited;
            self.log(LineKind::Info, format!("{cause_text}; its restart policy does not restart it"));
            return None;
        }
        self.on_crash(now, cause, ready_for);
        Some(cause_text)
    }

    fn on_crash(&mut self, now: Time, cause: FailureCause, ready_for: Option<Duration>) {
        let instance = &mut *self.instance;
        let name = instance.name;
        let spec = &self.demand.spec;
        let jitter = self.restart_limiter.jitter();
        instance.restarts += 1;
        instance.last_restart = Some(now);
        let restart_override = instance
            .operator_kill
            .take()
            .filter(|(generation, _)| *generation == instance.generation)
            .map(|(_, restart_delay)| restart_delay);
        if ready_for.is_none() && restart_override.is_none() {
            instance.start_crashes += 1;
        }
        let loop_before = instance.backoff.crash_loop_since();
        let crash = Crash { at: now, ready_for, is_severe: cause.is_severe(), jitter };
        let delay =
            restart_override.unwrap_or_else(|| instance.backoff.on_crash(crash, &spec.policy(name.daemon).backoff));
        let crashes = instance.backoff.consecutive_crashes();
        let is_final = cause.is_permanent()
            || (restart_override.is_none()
                && spec.daemons.get(&name.daemon).is_some_and(|s| s.should_give_up(crashes)));
        let end_text = instance.termination_reason(&cause).text;
        instance.inactive_state = match is_final {
            true => InactiveState::Failed(cause.clone()),
            false => InactiveState::Backoff { until: now + delay, cause: cause.clone() },
        };
        let loop_started = instance.backoff.crash_loop_since().is_some() && loop_before.is_none();
        let text = match is_final || self.demand.is_given_up(instance) {
            true => format!("{end_text}; not restarted"),
            false => format!("{end_text}; next try in {:.1} s", delay.as_secs_f64()),
        };
        self.log(LineKind::Failure, text);
        // One bad item can crash a whole pool. Report only the first crash loop of a daemon.
        if loop_started && !self.is_pool_in_crash_loop {
            self.outbox.push(Action::ReportCrashLoop(name, cause.clone()));
        }
        self.outbox.push(Action::RecordCrash(name, cause));
    }

    fn log(&mut self, kind: LineKind, text: String) {
        self.outbox.log(&self.demand.ops, self.instance.name, kind, text);
    }
}

fn describe_exit(now: Time, generation: u64, process: &LiveProcess, exit: ProcessExit) -> LastExit {
    // If the supervisor ended a process because of a fault, blame the process, unless someone had sent it SIGSTOP.
    let killed = match &process.termination {
        Some(Termination { cause: Some(_), .. }) => process.stopped_by_signal,
        _ => matches!(exit, ProcessExit::OutOfMemory | ProcessExit::Signal { signal: 9, .. }),
    };
    LastExit {
        generation,
        exit,
        at: now,
        uptime: now.saturating_sub(process.times.spawn),
        planned: process.termination.is_some(),
        killed,
        sent_signal: process.sent_signal.clone().filter(|sent_signal| sent_signal.explains(exit)),
    }
}

fn stop_outcome(process: &LiveProcess, exit: ProcessExit) -> StopOutcome {
    let Some(Termination { cause: None, step, .. }) = process.termination else { return StopOutcome::Gone };
    match exit {
        _ if step > TerminationStep::Term => StopOutcome::Forced,
        ProcessExit::Code(0) => StopOutcome::Clean,
        // It was ended before it could handle signals, so it had not begun any work.
        ProcessExit::Signal { signal: 15, .. } if process.times.first_response.is_none() => StopOutcome::Clean,
        _ => StopOutcome::Gone,
    }
}
