//! Restarts a daemon that is alive but has reported for too long that it cannot take work (`faults.md`, row 11).
//! This only happens if its policy sets `unreadyRestart`.

use wk_types::InstanceName;

use super::{LiveProcess, ProcessTable, TerminationStep};
use crate::process_table::backoff::Time;
use crate::process_table::cause::FailureCause;

impl ProcessTable {
    /// Restarts daemons that have reported "not ready" for longer than `unreadyRestart`. Time in which a required
    /// daemon is missing does not count, because a restart would not help then.
    pub(super) fn restart_unready(&mut self, now: Time) {
        if self.spec.daemons.values().all(|d| d.policy.unready_restart.is_none()) {
            return;
        }
        for name in self.names() {
            let is_unready = self.is_unready(name);
            if let Some(process) = self.instances.get_mut(&name).and_then(|i| i.process.as_mut()) {
                process.unready_since = is_unready.then(|| process.unready_since.unwrap_or(now));
            }
            if self.unready_deadline(name).is_some_and(|at| at <= now) {
                self.terminate(now, name, Some(FailureCause::Unready), TerminationStep::Term);
            }
        }
    }

    /// Next time at which a daemon is restarted for this reason.
    pub(super) fn next_unready_deadline(&self) -> Option<Time> {
        self.instances.keys().filter_map(|name| self.unready_deadline(*name)).min()
    }

    fn is_unready(&self, name: InstanceName) -> bool {
        let has_policy = self.spec.daemons.get(&name.daemon).is_some_and(|d| d.policy.unready_restart.is_some());
        let process = self.instances.get(&name).and_then(|i| i.process.as_ref());
        has_policy
            && process.is_some_and(LiveProcess::reports_unready)
            && !self.on_hold.contains(&name)
            && self.requirements_ready(name.daemon)
    }

    fn unready_deadline(&self, name: InstanceName) -> Option<Time> {
        let process = self.instances.get(&name)?.process.as_ref().filter(|p| p.termination.is_none())?;
        Some(process.unready_since? + self.spec.daemons.get(&name.daemon)?.policy.unready_restart?)
    }
}
