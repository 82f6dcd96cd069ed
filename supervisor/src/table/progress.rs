//! Extends deadlines of daemons that make progress: a start that replays a log, a store that flushes (`docs/faults.md`, rows 10 and 23).
//!
//! The kernel measures progress: CPU time, bytes read and written, threads that wait for a disk. So a daemon need not report its progress,
//! and a daemon that hangs shows none. Waiting for other machines is not progress. A daemon has to report such a wait, and then its start
//! has no deadline. If it hangs during the wait, it fails its liveness checks.

use std::time::Duration;

use wk_types::InstanceName;

use super::{Action, EndStep, Run, Table};
use crate::limits::{WAITS_TOLD_EVERY, WORK_EVERY};
use crate::table::backoff::Time;

impl Table {
    /// Requests a measurement of the processes whose deadlines depend on progress.
    pub(super) fn looks(&mut self, now: Time) {
        for name in self.names() {
            let watched = self.watches(name);
            let Some(instance) = self.instances.get_mut(&name) else { continue };
            let generation = instance.generation;
            if let Some(run) = instance.run.as_mut().filter(|r| watched && r.progress.next <= now) {
                run.progress.next = now + WORK_EVERY;
                self.out.push(Action::Look(name, generation));
            }
        }
    }

    /// Next time at which [`Self::looks`] requests a measurement.
    pub(super) fn next_look(&self) -> Option<Time> {
        self.instances.values().filter(|i| self.watches(i.name)).filter_map(|i| i.run.as_ref()).map(|r| r.progress.next).min()
    }

    fn watches(&self, name: InstanceName) -> bool {
        let Some(run) = self.instances.get(&name).and_then(|i| i.run.as_ref()) else { return false };
        match &run.ending {
            None => !self.held.contains(&name) && run.start_deadline(Duration::ZERO).is_some(),
            Some(ending) => ending.step == EndStep::Term && self.hard_stop(name).is_some(),
        }
    }

    fn hard_stop(&self, name: InstanceName) -> Option<Duration> {
        self.spec.daemons.get(&name.daemon).and_then(|d| d.hard_stop)
    }

    /// Records what the start of an instance waits for. The first reason is reported at once. Later changes are reported at most every
    /// [`WAITS_TOLD_EVERY`].
    pub(super) fn waits(&mut self, now: Time, name: InstanceName, why: String) {
        let Some(run) = self.instances.get_mut(&name).and_then(|i| i.run.as_mut()) else { return };
        let again = run.waited.is_none_or(|at| now >= at + WAITS_TOLD_EVERY);
        let told = !why.is_empty() && (run.waits.is_empty() || again);
        if told || why.is_empty() {
            run.waited = Some(now);
        }
        run.waits.clone_from(&why);
        if told {
            self.note(name, false, why);
        }
    }

    /// Extends the deadline of a stop if the daemon must not be killed while it works. Returns whether it did.
    pub(super) fn lets_finish(&mut self, now: Time, name: InstanceName) -> bool {
        let kills = self.ops.of(name).any(|o| o.request.asked.now);
        let hard = self.hard_stop(name);
        let Some(run) = self.instances.get_mut(&name).and_then(|i| i.run.as_mut()) else { return false };
        let recent = run.progress.recent(now);
        match (&mut run.ending, hard) {
            (Some(ending), Some(hard)) if ending.step == EndStep::Term && recent && !kills && now < ending.began + hard => {
                ending.deadline = now + WORK_EVERY;
                true
            }
            _ => false,
        }
    }

    /// Extends the deadline of a start while the daemon works, up to the maximum. Returns whether it did.
    pub(super) fn lets_start(&mut self, now: Time, name: InstanceName) -> bool {
        let (timeout, max) = self.spec.daemons.get(&name.daemon).map_or_else(Default::default, |d| (d.start_timeout, d.start_timeout_max));
        let Some(run) = self.instances.get_mut(&name).and_then(|i| i.run.as_mut()) else { return false };
        let limit = run.first_start_deadline(max.max(timeout));
        let extend = run.progress.recent(now) && limit.is_some_and(|limit| now < limit);
        if extend {
            run.progress.extended = Some(now + WORK_EVERY);
        }
        extend
    }
}

impl Run {
    /// Time at which the start times out. `None`: the daemon waits for required daemons or another machine, or was already ready.
    pub fn start_deadline(&self, timeout: Duration) -> Option<Time> {
        let first = self.first_start_deadline(timeout)?;
        Some(self.progress.extended.map_or(first, |extended| first.max(extended)))
    }
}
