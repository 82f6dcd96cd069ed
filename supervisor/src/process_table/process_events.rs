//! Updates the table with events of a daemon's process, such as its start, health checks and exit.

use std::time::Duration;

use wk_base::clock::micros;
use wk_config::Orphans;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::{
    Action, InactiveState, LastExit, LineKind, LiveProcess, Measurement, ProbeResult, ProcessEvent, ProcessTable,
    StopOutcome, Termination, TerminationStep,
};
use crate::limits::MIN_READY_TIME;
use crate::process_table::backoff::{Crash, Time};
use crate::process_table::cause::{FailureCause, ProcessExit};
use crate::process_table::phase::Phase;

impl ProcessTable {
    pub(super) fn handle_event(&mut self, now: Time, name: InstanceName, event: ProcessEvent) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        match event {
            ProcessEvent::Spawned { pid, incarnation, started_at, exec_time, config_fingerprint } => {
                instance.inactive_state = InactiveState::Idle;
                instance.last_incarnation = incarnation;
                let dies_with_parent =
                    self.spec.daemons.get(&name.daemon).is_some_and(|s| s.policy.orphans == Orphans::Kill);
                let mut process = LiveProcess {
                    dies_with_parent,
                    config_fingerprint: Some(config_fingerprint),
                    ..LiveProcess::new(pid, incarnation, started_at, exec_time)
                };
                process.times.is_retry = instance.start_crashes > 0;
                instance.process = Some(process);
            }
            ProcessEvent::SpawnFailed(cause) => {
                instance.inactive_state = InactiveState::Idle;
                self.on_crash(now, name, cause, None);
            }
            ProcessEvent::Exited(exit) => self.on_exit(now, name, exit),
            other => self.handle_running_event(now, name, other),
        }
    }

    fn handle_running_event(&mut self, now: Time, name: InstanceName, event: ProcessEvent) {
        let misses_max = self.spec.policy(name.daemon).liveness.failures.0;
        let Some(process) = self.instances.get_mut(&name).and_then(|i| i.process.as_mut()) else { return };
        let is_paused = process.paused_until.is_some_and(|until| now < until);
        match event {
            ProcessEvent::LivenessChecked(ProbeResult::NoResponse) if is_paused => {}
            ProcessEvent::Probed(ProbeResult::NoResponse) if is_paused => process.probing = false,
            // The event is repeated while the connection stays lost.
            ProcessEvent::HealthLost
                if is_paused || process.termination.as_ref().is_some_and(|t| t.cause.is_some()) => {}
            ProcessEvent::ReexecStarted { pause } => process.paused_until = Some(now + pause),
            ProcessEvent::HealthUp => {
                process.unconfirmed_since = None;
                process.times.first_response.get_or_insert(now);
            }
            ProcessEvent::Serving(serving) => {
                process.unconfirmed_since = None;
                process.times.first_response.get_or_insert(now);
                process.serving = serving;
                process.not_serving_since =
                    if serving { None } else { process.times.ready.map(|_| process.not_serving_since.unwrap_or(now)) };
                self.record_first_ready(now, name);
            }
            ProcessEvent::LivenessChecked(ProbeResult::Responded) => process.missed_checks = 0,
            ProcessEvent::LivenessChecked(missed) => {
                process.missed_checks = process.missed_checks.saturating_add(1);
                self.actions.push(Action::RecordMetric(name, Measurement::CheckMissed));
                if u16::from(process.missed_checks) >= misses_max {
                    process.stopped_by_signal = missed == ProbeResult::Stopped;
                    let detail = if process.stopped_by_signal {
                        "stopped, liveness checks unanswered"
                    } else {
                        "liveness checks unanswered"
                    };
                    self.terminate(now, name, Some(FailureCause::Hang(detail.into())), TerminationStep::Abort);
                }
            }
            ProcessEvent::Probed(ProbeResult::Responded) => process.probing = false,
            ProcessEvent::Probed(probe_result) => {
                (process.probing, process.stopped_by_signal) = (false, probe_result == ProbeResult::Stopped);
                self.actions.push(Action::RecordMetric(name, Measurement::CheckMissed));
                let detail =
                    if process.stopped_by_signal { "stopped, no answer to a probe" } else { "no answer to a probe" };
                self.terminate(now, name, Some(FailureCause::Hang(detail.into())), TerminationStep::Abort);
                self.shorten_abort_grace(now, name);
            }
            ProcessEvent::HealthLost => self.terminate(
                now,
                name,
                Some(FailureCause::Hang("health connection lost".into())),
                TerminationStep::Abort,
            ),
            ProcessEvent::IdentityMismatch(text) => {
                self.terminate(now, name, Some(FailureCause::Identity(text)), TerminationStep::Kill)
            }
            ProcessEvent::StoppedBySignal => self.probe(name),
            ProcessEvent::Activated(capabilities) => process.capabilities = capabilities,
            ProcessEvent::ReexecFinished(outcome) => {
                process.paused_until = None;
                self.on_reexec_finished(now, name, outcome);
            }
            ProcessEvent::ActivitySampled(sample) => process.progress.record(now, sample),
            ProcessEvent::WaitReason(reason) => self.on_wait_reason(now, name, reason),
            ProcessEvent::LeftoversKilled => process.had_leftovers = true,
            ProcessEvent::Spawned { .. } | ProcessEvent::SpawnFailed(_) | ProcessEvent::Exited(_) => {}
        }
    }

    /// Records when the instance first became ready, that is activated and serving.
    pub(super) fn record_first_ready(&mut self, now: Time, name: InstanceName) {
        let Some(process) = self.instances.get_mut(&name).and_then(|i| i.process.as_mut()) else { return };
        if process.is_ready() && process.times.ready.is_none() {
            process.times.ready = Some(now);
            self.actions.push(Action::RecordMetric(name, Measurement::Started(process.times)));
            // All instances of a start count from its beginning, so that their times show the order.
            let start = self.ops.running().iter().find(|op| op.is_awaiting_start_of(name));
            let since = start.map_or(process.times.spawn, |op| op.started_at);
            let text = format!("ready after {:.1} ms", now.saturating_sub(since).as_secs_f64() * 1e3);
            self.log_line(name, LineKind::Ready, text);
        }
    }

    /// Shortens the time for writing a core dump, because another daemon waits for this one.
    fn shorten_abort_grace(&mut self, now: Time, name: InstanceName) {
        let process = self.instances.get_mut(&name).and_then(|i| i.process.as_mut());
        if let Some(termination) =
            process.and_then(|p| p.termination.as_mut()).filter(|t| t.step == TerminationStep::Abort)
        {
            termination.deadline = termination.deadline.min(now + wk_node::probe::ABORT_GRACE);
        }
    }

    /// Handles a report that a connection to this instance makes no progress. Probes the instance, unless the report is
    /// about an earlier process.
    pub fn on_stall_report(&mut self, name: InstanceName, incarnation: u64) {
        let name = InstanceName { daemon: self.spec.host_for(name.daemon), ..name };
        if self.instances.get(&name).and_then(|i| i.process.as_ref()).is_some_and(|p| p.incarnation == incarnation) {
            self.probe(name);
        }
    }

    fn probe(&mut self, name: InstanceName) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let generation = instance.generation;
        if let Some(process) = instance.process.as_mut().filter(|p| !p.probing && p.termination.is_none()) {
            process.probing = true;
            self.actions.push(Action::Probe(name, generation));
        }
    }

    fn on_exit(&mut self, now: Time, name: InstanceName, exit: ProcessExit) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let Some(process) = instance.process.take() else { return };
        let generation = instance.generation;
        let planned = process.termination.is_some();
        // If the supervisor ended a process because of a fault, blame the process, unless someone had sent it SIGSTOP.
        let killed = match &process.termination {
            Some(Termination { cause: Some(_), .. }) => process.stopped_by_signal,
            _ => matches!(exit, ProcessExit::OutOfMemory | ProcessExit::Signal { signal: 9, .. }),
        };
        let sent_signal = process.sent_signal.filter(|sent_signal| sent_signal.explains(exit));
        let last_exit = LastExit {
            generation,
            exit,
            at: now,
            uptime: now.saturating_sub(process.times.spawn),
            planned,
            killed,
            sent_signal,
        };
        let exit_text = last_exit.text();
        instance.last_exit = Some(last_exit);
        instance.inactive_state = InactiveState::Idle;
        let duration = process.termination.as_ref().map_or(Duration::ZERO, |t| now.saturating_sub(t.started_at));
        let by_sigterm = matches!(exit, ProcessExit::Signal { signal: 15, .. });
        let outcome = match &process.termination {
            Some(Termination { cause: None, step: TerminationStep::Term, .. }) if exit == ProcessExit::Code(0) => {
                StopOutcome::Clean
            }
            // It was ended before it could handle signals, so it had not begun any work.
            Some(Termination { cause: None, step: TerminationStep::Term, .. })
                if by_sigterm && process.times.first_response.is_none() =>
            {
                StopOutcome::Clean
            }
            Some(Termination { cause: None, step, .. }) if *step > TerminationStep::Term => StopOutcome::Forced,
            _ => StopOutcome::Gone,
        };
        match process.termination {
            Some(Termination { cause: None, .. }) => {
                self.actions.push(Action::RecordMetric(name, Measurement::Stopped(duration)));
                self.log_instance(name, outcome != StopOutcome::Clean, format!("stopped ({exit_text})"));
            }
            // A daemon that restarts after a failover to another node has not crashed. But if it was ready only for a
            // moment, count a crash, because such restarts could repeat without end.
            None if exit == ProcessExit::FAILOVER_RESTART
                && process.times.ready.is_some_and(|at| now >= at + MIN_READY_TIME) =>
            {
                instance.lease_restarts += 1;
                instance.last_lease_restart = Some(now);
                self.log_instance(name, false, exit.to_string());
            }
            // On a slow machine this can happen several times during a start, and must not fail it.
            None if exit == ProcessExit::FAILOVER_RESTART
                && self.ops.for_instance(name).any(|op| matches!(op.phase, Phase::Start { .. })) =>
            {
                self.delay_start(now, name, FailureCause::Exit(exit))
            }
            termination => {
                let daemonised = exit == ProcessExit::Code(0) && process.had_leftovers && process.times.ready.is_none();
                let exit_cause = if daemonised { FailureCause::Daemonised } else { FailureCause::Exit(exit) };
                let cause = termination.and_then(|t| t.cause).unwrap_or(exit_cause);
                self.on_crash(now, name, cause, process.times.ready.map(|at| now.saturating_sub(at)));
            }
        }
        let row = pb::StopRow { name: name.to_string(), outcome: outcome.name().into(), took_us: micros(duration) };
        for op in self.ops.for_instance_mut(name) {
            op.record_stop(outcome, row.clone());
        }
    }

    /// Starts the instance again after a delay, without counting a crash or a failed attempt.
    fn delay_start(&mut self, now: Time, name: InstanceName, cause: FailureCause) {
        let jitter = self.restart_limiter.jitter();
        let policy = self.spec.policy(name.daemon).backoff;
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let delay = instance.backoff.delay_restart(&policy, jitter);
        let text = format!("restarts in {:.1} s, because this node has a new id or role", delay.as_secs_f64());
        instance.inactive_state = InactiveState::Backoff { until: now + delay, cause };
        self.log_instance(name, false, text);
        self.report_transition(now, name);
    }

    fn on_crash(&mut self, now: Time, name: InstanceName, cause: FailureCause, ready_for: Option<Duration>) {
        if self.spec.daemons.get(&name.daemon).is_some_and(|s| cause.is_final_clean_exit(s.policy.restart)) {
            let Some(instance) = self.instances.get_mut(&name) else { return };
            instance.inactive_state = InactiveState::Exited;
            let text = format!("{}; its restart policy does not restart it", instance.cause_text(&cause));
            self.log_instance(name, false, text);
            return self.report_transition(now, name);
        }
        let jitter = self.restart_limiter.jitter();
        let policy = self.spec.policy(name.daemon).backoff;
        let Some(instance) = self.instances.get_mut(&name) else { return };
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
        let delay = restart_override.unwrap_or_else(|| instance.backoff.on_crash(crash, &policy));
        let is_final = cause.is_permanent()
            || self.spec.daemons.get(&name.daemon).is_some_and(|s| {
                restart_override.is_none() && s.should_give_up(instance.backoff.consecutive_crashes())
            });
        let end_text = instance.termination_reason(&cause).text;
        instance.inactive_state = match is_final {
            true => InactiveState::Failed(cause.clone()),
            false => InactiveState::Backoff { until: now + delay, cause: cause.clone() },
        };
        let loop_started = instance.backoff.crash_loop_since().is_some() && loop_before.is_none();
        let cause_text = instance.cause_text(&cause);
        let text = match is_final || self.is_given_up(name) {
            true => format!("{end_text}; not restarted"),
            false => format!("{end_text}; next try in {:.1} s", delay.as_secs_f64()),
        };
        self.log_instance(name, true, text);
        for op in self.ops.for_instance_mut(name) {
            op.add_failure(name, cause_text.clone());
        }
        // One bad item can crash a whole pool. Report only the first crash loop of a daemon.
        let already_reported =
            self.instances_for(name.daemon).any(|i| i.name != name && i.backoff.crash_loop_since().is_some());
        if loop_started && !already_reported {
            self.actions.push(Action::ReportCrashLoop(name, cause.clone()));
        }
        self.actions.push(Action::RecordCrash(name, cause));
        self.report_transition(now, name);
    }
}
