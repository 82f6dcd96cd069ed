//! Updates the table with facts about a daemon's process, such as its start, health checks and exit.

use std::time::Duration;

use wk_config::Orphans;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::{Action, EndStep, Ending, Fact, LastEnd, Measure, Outcome, Probe, Rest, Run, Table};
use crate::limits::MIN_READY;
use crate::observe::timing::micros;
use crate::table::backoff::{Crash, Time};
use crate::table::cause::{Cause, Exit};

impl Table {
    pub(super) fn fact(&mut self, now: Time, name: InstanceName, fact: Fact) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        match fact {
            Fact::Spawned { pid, incarnation, began, exec, reads } => {
                instance.rest = Rest::Idle;
                instance.last_incarnation = incarnation;
                let bound = self.spec.daemons.get(&name.daemon).is_some_and(|s| s.policy.orphans == Orphans::Kill);
                let mut run = Run { bound, reads: Some(reads), ..Run::new(pid, incarnation, began, exec) };
                run.times.retry = instance.start_crashes > 0;
                instance.run = Some(run);
            }
            Fact::SpawnFailed(cause) => {
                instance.rest = Rest::Idle;
                self.crashed(now, name, cause, None);
            }
            Fact::Exited(exit) => self.exited(now, name, exit),
            other => self.run_fact(now, name, other),
        }
    }

    fn run_fact(&mut self, now: Time, name: InstanceName, fact: Fact) {
        let failures = self.spec.policy(name.daemon).liveness.failures.0;
        let Some(run) = self.instances.get_mut(&name).and_then(|i| i.run.as_mut()) else { return };
        match fact {
            Fact::HealthUp => {
                run.unconfirmed = None;
                run.times.up.get_or_insert(now);
            }
            Fact::Serving(serving) => {
                run.unconfirmed = None;
                run.times.up.get_or_insert(now);
                run.serving = serving;
                run.lost = if serving { None } else { run.times.ready.map(|_| run.lost.unwrap_or(now)) };
                self.first_ready(now, name);
            }
            Fact::Alive(Probe::Answered) => run.misses = 0,
            Fact::Alive(missed) => {
                run.misses = run.misses.saturating_add(1);
                self.out.push(Action::Measured(name, Measure::Missed));
                if u16::from(run.misses) >= failures {
                    run.stopped = missed == Probe::Stopped;
                    let how = if run.stopped { "stopped, liveness checks unanswered" } else { "liveness checks unanswered" };
                    self.end(now, name, Some(Cause::Hang(how.into())), EndStep::Abort);
                }
            }
            Fact::Probed(Probe::Answered) => run.probing = false,
            Fact::Probed(probe) => {
                (run.probing, run.stopped) = (false, probe == Probe::Stopped);
                self.out.push(Action::Measured(name, Measure::Missed));
                let how = if run.stopped { "stopped, no answer to a probe" } else { "no answer to a probe" };
                self.end(now, name, Some(Cause::Hang(how.into())), EndStep::Abort);
                self.abort_soon(now, name);
            }
            Fact::HealthLost => self.end(now, name, Some(Cause::Hang("health connection lost".into())), EndStep::Abort),
            Fact::Identity(text) => self.end(now, name, Some(Cause::Identity(text)), EndStep::Kill),
            Fact::Halted => self.probe(name),
            Fact::Means(means) => run.means = means,
            Fact::Exchanged(outcome) => self.exchanged(now, name, outcome),
            Fact::Work(work) => run.progress.look(now, work),
            Fact::Waits(why) => self.waits(now, name, why),
            Fact::LeftBehind => run.left_behind = true,
            Fact::Spawned { .. } | Fact::SpawnFailed(_) | Fact::Exited(_) => {}
        }
    }

    /// Records when the instance first became ready, that is activated and serving.
    pub(super) fn first_ready(&mut self, now: Time, name: InstanceName) {
        let Some(run) = self.instances.get_mut(&name).and_then(|i| i.run.as_mut()) else { return };
        if run.ready() && run.times.ready.is_none() {
            run.times.ready = Some(now);
            self.out.push(Action::Measured(name, Measure::Started(run.times)));
            let text = format!("ready after {:.1} ms", (now.saturating_sub(run.times.spawn)).as_secs_f64() * 1e3);
            self.note(name, false, text);
        }
    }

    /// Shortens the time for writing a core dump, because another daemon waits for this one.
    fn abort_soon(&mut self, now: Time, name: InstanceName) {
        let run = self.instances.get_mut(&name).and_then(|i| i.run.as_mut());
        if let Some(ending) = run.and_then(|r| r.ending.as_mut()).filter(|e| e.step == EndStep::Abort) {
            ending.deadline = ending.deadline.min(now + wk_node::probe::ABORT_GRACE);
        }
    }

    /// Handles a report that a connection to this instance makes no progress. Probes the instance, unless the report is about an earlier process.
    pub fn stall(&mut self, name: InstanceName, incarnation: u64) {
        let name = InstanceName { daemon: self.spec.host(name.daemon), ..name };
        if self.instances.get(&name).and_then(|i| i.run.as_ref()).is_some_and(|r| r.incarnation == incarnation) {
            self.probe(name);
        }
    }

    fn probe(&mut self, name: InstanceName) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let generation = instance.generation;
        if let Some(run) = instance.run.as_mut().filter(|r| !r.probing && r.ending.is_none()) {
            run.probing = true;
            self.out.push(Action::Probe(name, generation));
        }
    }

    fn exited(&mut self, now: Time, name: InstanceName, exit: Exit) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let Some(run) = instance.run.take() else { return };
        let generation = instance.generation;
        let planned = run.ending.is_some();
        // If the supervisor ended a process because of a fault, blame the process, unless someone had sent it SIGSTOP.
        let killed = match &run.ending {
            Some(Ending { cause: Some(_), .. }) => run.stopped,
            _ => matches!(exit, Exit::OutOfMemory | Exit::Signal { signal: 9, .. }),
        };
        let sent = run.sent.filter(|sent| sent.explains(exit));
        let end = LastEnd { generation, exit, at: now, up: now.saturating_sub(run.times.spawn), planned, killed, sent };
        let ended = end.text();
        instance.last_end = Some(end);
        instance.rest = Rest::Idle;
        let took = run.ending.as_ref().map_or(Duration::ZERO, |e| now.saturating_sub(e.began));
        let asked = matches!(exit, Exit::Signal { signal: 15, .. });
        let outcome = match &run.ending {
            Some(Ending { cause: None, step: EndStep::Term, .. }) if exit == Exit::Code(0) => Outcome::Clean,
            // It was ended before it could handle signals, so it had not begun any work.
            Some(Ending { cause: None, step: EndStep::Term, .. }) if asked && run.times.up.is_none() => Outcome::Clean,
            Some(Ending { cause: None, step, .. }) if *step > EndStep::Term => Outcome::Forced,
            _ => Outcome::Gone,
        };
        match run.ending {
            Some(Ending { cause: None, .. }) => {
                self.out.push(Action::Measured(name, Measure::Stopped(took)));
                self.note(name, outcome != Outcome::Clean, format!("stopped ({ended})"));
            }
            // A daemon that restarts because another node has taken over its work has not crashed. But if it was ready only for a moment,
            // count a crash, because such restarts could repeat without end.
            None if exit == Exit::ANEW && run.times.ready.is_some_and(|at| now >= at + MIN_READY) => {
                self.note(name, false, exit.to_string())
            }
            ending => {
                let daemonised = exit == Exit::Code(0) && run.left_behind && run.times.ready.is_none();
                let own = if daemonised { Cause::Daemonised } else { Cause::Exit(exit) };
                let cause = ending.and_then(|e| e.cause).unwrap_or(own);
                self.crashed(now, name, cause, run.times.ready.map(|at| now.saturating_sub(at)));
            }
        }
        let row = pb::StopRow { name: name.to_string(), outcome: outcome.name().into(), took_us: micros(took) };
        for op in self.ops.of_mut(name) {
            op.stopped(outcome, row.clone());
        }
    }

    fn crashed(&mut self, now: Time, name: InstanceName, cause: Cause, ready_for: Option<Duration>) {
        if self.spec.daemons.get(&name.daemon).is_some_and(|s| s.ends_well(&cause)) {
            let Some(instance) = self.instances.get_mut(&name) else { return };
            instance.rest = Rest::Exited;
            let text = format!("{}; its restart policy does not restart it", instance.cause_text(&cause));
            self.note(name, false, text);
            return self.observe_one(now, name);
        }
        let (jitter, policy) = (self.restarts.jitter(), self.spec.policy(name.daemon).backoff);
        let Some(instance) = self.instances.get_mut(&name) else { return };
        instance.restarts += 1;
        instance.last_restart = Some(now);
        let killed = instance.killed.take().filter(|(generation, _)| *generation == instance.generation).map(|(_, back_after)| back_after);
        if ready_for.is_none() && killed.is_none() {
            instance.start_crashes += 1;
        }
        let before = instance.backoff.crash_loop();
        let crash = Crash { at: now, ready_for, heavy: cause.heavy(), jitter };
        let delay = killed.unwrap_or_else(|| instance.backoff.on_crash(crash, &policy));
        let given_up = cause.permanent()
            || self.spec.daemons.get(&name.daemon).is_some_and(|s| killed.is_none() && s.gives_up(instance.backoff.in_a_row()));
        let end = instance.ended_for(&cause);
        let (text, rest) = if given_up {
            (format!("{end}; not restarted"), Rest::Failed(cause.clone()))
        } else {
            let text = format!("{end}; next try in {:.1} s", delay.as_secs_f64());
            (text, Rest::Backoff { until: now + delay, cause: cause.clone() })
        };
        instance.rest = rest;
        let looping = instance.backoff.crash_loop().is_some() && before.is_none();
        let cause_text = instance.cause_text(&cause);
        self.note(name, true, text);
        self.ops.of_mut(name).for_each(|op| op.add_failure(name, cause_text.clone()));
        // One bad item can crash a whole pool. Report only the first crash loop of a daemon.
        let told = self.of(name.daemon).any(|i| i.name != name && i.backoff.crash_loop().is_some());
        if looping && !told {
            self.out.push(Action::Looping(name, cause.clone()));
        }
        self.out.push(Action::Crashed(name, cause));
        self.observe_one(now, name);
    }
}
