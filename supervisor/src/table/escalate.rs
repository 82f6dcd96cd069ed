//! Ends crash loops. A loop is over when the instance has been Ready for long enough. If a loop lasts too long, the policy of the daemon
//! can stop the whole node (`docs/supervisor.md` §3). This is off by default.

use super::{Action, Instance, Table};
use crate::table::backoff::Time;

impl Table {
    /// Ends the crash loop of instances that were ready for long enough. If a loop has lasted too long, requests a stop of the node, only
    /// once. The program that started the supervisor decides whether to start it again.
    pub(super) fn loops(&mut self, now: Time) {
        for instance in self.instances.values_mut().filter(|i| i.crash_loop_end(&self.spec).is_some_and(|at| at <= now)) {
            instance.backoff.settle();
        }
        let due = self.instances.values().filter_map(|i| Some((self.escalation(i)?, i.name))).min();
        let due = due.filter(|(at, _)| *at <= now);
        if self.restarts.escalate(due.is_some())
            && let Some((_, name)) = due
        {
            self.out.push(Action::Escalate(name));
        }
    }

    /// Next time at which a crash loop ends or leads to the end of the node.
    pub(super) fn next_loop(&self) -> Option<Time> {
        let ends = self.instances.values().filter_map(|i| i.crash_loop_end(&self.spec));
        let escalations = self.instances.values().filter(|_| !self.restarts.has_escalated()).filter_map(|i| self.escalation(i));
        ends.chain(escalations).min()
    }

    /// Time at which the crash loop of an instance stops the node. `None` if the instance is on hold or should not run.
    fn escalation(&self, instance: &Instance) -> Option<Time> {
        let after = self.spec.daemons.get(&instance.name.daemon)?.policy.escalate_after?;
        let counts = self.wanted(instance.name) && !self.held.contains(&instance.name) && !self.ops.leave();
        instance.backoff.crash_loop().filter(|_| counts).map(|since| since + after)
    }
}
