//! Ends crash loops. A loop is over when the instance has been Ready for long enough. If a loop lasts too long, the
//! policy of the daemon can stop the whole node (`docs/internals/supervisor.md` §3). This is off by default.

use super::{Action, Instance, ProcessTable};
use crate::process_table::backoff::Time;

impl ProcessTable {
    /// Ends the crash loop of instances that were ready for long enough. If a loop has lasted too long, requests a stop
    /// of the node, only once. The program that started the supervisor decides whether to start it again.
    pub(super) fn check_crash_loops(&mut self, now: Time) {
        for instance in self.instances.values_mut().filter(|i| i.crash_loop_end(&self.spec).is_some_and(|at| at <= now))
        {
            instance.backoff.reset_counters();
        }
        let due = self.instances.values().filter_map(|i| Some((self.escalation_time(i)?, i.name))).min();
        let due = due.filter(|(at, _)| *at <= now);
        if self.restart_limiter.update_escalation(due.is_some())
            && let Some((_, name)) = due
        {
            self.actions.push(Action::Escalate(name));
        }
    }

    /// Next time at which a crash loop ends or leads to the end of the node.
    pub(super) fn next_crash_loop_check(&self) -> Option<Time> {
        let ends = self.instances.values().filter_map(|i| i.crash_loop_end(&self.spec));
        if self.restart_limiter.has_escalated() {
            return ends.min();
        }
        ends.chain(self.instances.values().filter_map(|i| self.escalation_time(i))).min()
    }

    /// Time at which the crash loop of an instance stops the node. `None` if the instance is on hold or should not run.
    fn escalation_time(&self, instance: &Instance) -> Option<Time> {
        let after = self.spec.daemons.get(&instance.name.daemon)?.policy.escalate_after?;
        let applies =
            self.is_wanted(instance.name) && !self.on_hold.contains(&instance.name) && !self.ops.is_taking_node_down();
        if !applies {
            return None;
        }
        Some(instance.backoff.crash_loop_since()? + after)
    }
}
