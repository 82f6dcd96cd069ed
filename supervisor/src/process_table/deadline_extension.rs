//! Extends deadlines of daemons that make progress: a start that replays a log, a store that flushes (`faults.md`,
//! rows 10 and 23).
//!
//! The kernel measures progress: CPU time, bytes read and written, threads that wait for a disk. So a daemon need not
//! report its progress, and a daemon that hangs shows none. Waiting for other machines is not progress. A daemon has to
//! report such a wait, and then its start has no deadline. If it hangs during the wait, it fails its liveness checks.

use std::time::Duration;

use wk_types::InstanceName;

use super::{Action, LiveProcess, ProcessTable, TerminationStep};
use crate::limits::{ACTIVITY_SAMPLE_INTERVAL, WAIT_REPORT_INTERVAL};
use crate::process_table::backoff::Time;

impl ProcessTable {
    /// Requests a measurement of the processes whose deadlines depend on progress.
    pub(super) fn request_samples(&mut self, now: Time) {
        for name in self.names() {
            let should_sample = self.should_sample(name);
            let Some(instance) = self.instances.get_mut(&name) else { continue };
            let generation = instance.generation;
            if let Some(process) =
                instance.process.as_mut().filter(|p| should_sample && p.progress.next_sample_at <= now)
            {
                process.progress.next_sample_at = now + ACTIVITY_SAMPLE_INTERVAL;
                self.actions.push(Action::SampleActivity(name, generation));
            }
        }
    }

    /// Next time at which [`Self::request_samples`] requests a measurement.
    pub(super) fn next_sample_at(&self) -> Option<Time> {
        self.instances
            .values()
            .filter(|i| self.should_sample(i.name))
            .filter_map(|i| i.process.as_ref())
            .map(|p| p.progress.next_sample_at)
            .min()
    }

    fn should_sample(&self, name: InstanceName) -> bool {
        let Some(process) = self.instances.get(&name).and_then(|i| i.process.as_ref()) else { return false };
        match &process.termination {
            None => !self.on_hold.contains(&name) && process.start_deadline(Duration::ZERO).is_some(),
            Some(termination) => termination.step == TerminationStep::Term && self.hard_stop_timeout(name).is_some(),
        }
    }

    fn hard_stop_timeout(&self, name: InstanceName) -> Option<Duration> {
        self.spec.daemons.get(&name.daemon).and_then(|d| d.hard_stop_timeout)
    }

    /// Records what the start of an instance waits for. The first reason is reported at once. Later changes are
    /// reported at most every [`WAIT_REPORT_INTERVAL`].
    pub(super) fn on_wait_reason(&mut self, now: Time, name: InstanceName, reason: String) {
        let Some(process) = self.instances.get_mut(&name).and_then(|i| i.process.as_mut()) else { return };
        let is_report_due = process.wait_updated_at.is_none_or(|at| now >= at + WAIT_REPORT_INTERVAL);
        let should_report = !reason.is_empty() && (process.wait_reason.is_empty() || is_report_due);
        if should_report || reason.is_empty() {
            process.wait_updated_at = Some(now);
        }
        process.wait_reason.clone_from(&reason);
        if should_report {
            self.log_instance(name, false, reason);
        }
    }

    /// Extends the deadline of a stop if the daemon must not be killed while it works. Returns whether it did.
    pub(super) fn try_extend_stop(&mut self, now: Time, name: InstanceName) -> bool {
        let kill_now = self.ops.for_instance(name).any(|o| o.request.params.now);
        let hard_timeout = self.hard_stop_timeout(name);
        let Some(process) = self.instances.get_mut(&name).and_then(|i| i.process.as_mut()) else { return false };
        let is_active = process.progress.is_active(now);
        match (&mut process.termination, hard_timeout) {
            (Some(termination), Some(hard_timeout))
                if termination.step == TerminationStep::Term
                    && is_active
                    && !kill_now
                    && now < termination.started_at + hard_timeout =>
            {
                termination.deadline = now + ACTIVITY_SAMPLE_INTERVAL;
                true
            }
            _ => false,
        }
    }

    /// Extends the deadline of a start while the daemon works, up to the maximum. Returns whether it did.
    pub(super) fn try_extend_start(&mut self, now: Time, name: InstanceName) -> bool {
        let (timeout, max) = self
            .spec
            .daemons
            .get(&name.daemon)
            .map_or_else(Default::default, |d| (d.start_timeout, d.start_timeout_max));
        let Some(process) = self.instances.get_mut(&name).and_then(|i| i.process.as_mut()) else { return false };
        let limit = process.base_start_deadline(max.max(timeout));
        let extend = process.progress.is_active(now) && limit.is_some_and(|limit| now < limit);
        if extend {
            process.progress.extended_deadline = Some(now + ACTIVITY_SAMPLE_INTERVAL);
        }
        extend
    }
}

impl LiveProcess {
    /// Time at which the start times out. `None`: the daemon waits for required daemons or another machine, or was
    /// already ready.
    pub fn start_deadline(&self, timeout: Duration) -> Option<Time> {
        let base = self.base_start_deadline(timeout)?;
        Some(self.progress.extended_deadline.map_or(base, |extended_deadline| base.max(extended_deadline)))
    }
}
