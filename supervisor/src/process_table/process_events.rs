//! Applies the events of a living process, such as its start and its health checks. For its end, see [`super::exit`].

use wk_types::InstanceName;

use super::backoff::Time;
use super::cause::FailureCause;
use super::demand::Demand;
use super::outbox::Outbox;
use super::reexec::ReexecHandler;
use super::termination::{Terminator, kills_orphans};
use super::{Action, Instance, LineKind, LiveProcess, Measurement, ProbeResult, ProcessEvent, TerminationStep};
use crate::limits::WAIT_REPORT_INTERVAL;

/// Applies an event to the instance that it is about.
pub(super) struct EventHandler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) outbox: &'a mut Outbox,
}

impl EventHandler<'_> {
    pub(super) fn handle(&mut self, now: Time, instance: &mut Instance, event: ProcessEvent) {
        let name = instance.name;
        if let ProcessEvent::Spawned { pid, incarnation, started_at, exec_time, config_fingerprint } = event {
            let mut process = LiveProcess {
                dies_with_parent: kills_orphans(&self.demand.spec, name.daemon),
                config_fingerprint: Some(config_fingerprint),
                ..LiveProcess::new(pid, incarnation, started_at, exec_time)
            };
            process.times.is_retry = instance.start_crashes > 0;
            instance.set_process(process);
            return;
        }
        // An event can arrive after the end of its process.
        let Some(process) = &mut instance.process else { return };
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
                if serving || process.times.ready.is_none() {
                    process.not_serving_since = None;
                } else {
                    process.not_serving_since.get_or_insert(now);
                }
                self.record_first_ready(now, name, process);
            }
            ProcessEvent::LivenessChecked(ProbeResult::Responded) => process.missed_checks = 0,
            ProcessEvent::LivenessChecked(missed) => {
                process.missed_checks = process.missed_checks.saturating_add(1);
                self.outbox.push(Action::RecordMetric(name, Measurement::CheckMissed));
                if u16::from(process.missed_checks) >= self.demand.spec.policy(name.daemon).liveness.failures.0 {
                    process.stopped_by_signal = missed == ProbeResult::Stopped;
                    let detail = if process.stopped_by_signal {
                        "stopped, liveness checks unanswered"
                    } else {
                        "liveness checks unanswered"
                    };
                    self.abort_hung(now, instance, detail);
                }
            }
            ProcessEvent::Probed(ProbeResult::Responded) => process.probing = false,
            ProcessEvent::Probed(probe_result) => {
                process.probing = false;
                process.stopped_by_signal = probe_result == ProbeResult::Stopped;
                self.outbox.push(Action::RecordMetric(name, Measurement::CheckMissed));
                let detail =
                    if process.stopped_by_signal { "stopped, no answer to a probe" } else { "no answer to a probe" };
                self.abort_hung(now, instance, detail);
                shorten_abort_grace(now, instance);
            }
            ProcessEvent::HealthLost => self.abort_hung(now, instance, "health connection lost"),
            ProcessEvent::IdentityMismatch(text) => {
                self.terminator().fail(now, instance, FailureCause::Identity(text), TerminationStep::Kill);
            }
            ProcessEvent::StoppedBySignal => self.probe(instance),
            ProcessEvent::Activated(capabilities) => process.capabilities = capabilities,
            ProcessEvent::ReexecFinished(outcome) => {
                process.paused_until = None;
                ReexecHandler { demand: self.demand, outbox: self.outbox }.on_finished(now, instance, outcome);
            }
            ProcessEvent::ActivitySampled(sample) => process.progress.record(now, sample),
            ProcessEvent::WaitReason(reason) => self.on_wait_reason(now, name, process, reason),
            ProcessEvent::LeftoversKilled => process.had_leftovers = true,
            ProcessEvent::Spawned { .. } | ProcessEvent::SpawnFailed(_) | ProcessEvent::Exited(_) => {
                wk_telemetry::report_broken_invariant("the start and the end of a process have handlers of their own");
            }
        }
    }

    /// Records when the instance first became ready, that is activated and serving.
    pub(super) fn record_first_ready(&mut self, now: Time, name: InstanceName, process: &mut LiveProcess) {
        if process.is_ready() && process.times.ready.is_none() {
            process.times.ready = Some(now);
            self.outbox.push(Action::RecordMetric(name, Measurement::Started(process.times)));
            // All instances of a start count from its beginning, so that their times show the order.
            let start = self.demand.ops.running().iter().find(|op| op.is_awaiting_start_of(name));
            let since = start.map_or(process.times.spawn, |op| op.record().started_at());
            let text = format!("ready after {:.1} ms", now.saturating_sub(since).as_secs_f64() * 1e3);
            self.outbox.log(&self.demand.ops, name, LineKind::Ready, text);
        }
    }

    /// Requests a probe, unless one is under way or the process is being ended.
    pub(super) fn probe(&mut self, instance: &mut Instance) {
        if let Some(process) = &mut instance.process
            && !process.probing
            && process.termination.is_none()
        {
            process.probing = true;
            self.outbox.push(Action::Probe(instance.name, instance.generation));
        }
    }

    /// Records what the start of an instance waits for. The first reason is reported at once. Later changes are
    /// reported at most every [`WAIT_REPORT_INTERVAL`].
    fn on_wait_reason(&mut self, now: Time, name: InstanceName, process: &mut LiveProcess, reason: String) {
        let is_report_due = process.wait_updated_at.is_none_or(|at| now >= at + WAIT_REPORT_INTERVAL);
        let should_report = !reason.is_empty() && (process.wait_reason.is_empty() || is_report_due);
        if should_report || reason.is_empty() {
            process.wait_updated_at = Some(now);
        }
        process.wait_reason.clone_from(&reason);
        if should_report {
            self.outbox.log(&self.demand.ops, name, LineKind::Info, reason);
        }
    }

    fn abort_hung(&mut self, now: Time, instance: &mut Instance, detail: &'static str) {
        self.terminator().fail(now, instance, FailureCause::Hang(detail.into()), TerminationStep::Abort);
    }

    fn terminator(&mut self) -> Terminator<'_> {
        Terminator { demand: self.demand, outbox: self.outbox }
    }
}

/// Shortens the time for writing a core dump, because another daemon waits for this one.
fn shorten_abort_grace(now: Time, instance: &mut Instance) {
    if let Some(process) = &mut instance.process
        && let Some(termination) = &mut process.termination
        && termination.step == TerminationStep::Abort
    {
        termination.deadline = termination.deadline.min(now + wk_topology::probe::ABORT_GRACE);
    }
}
