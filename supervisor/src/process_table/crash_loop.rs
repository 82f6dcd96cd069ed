//! Ends crash loops. A loop is over when the instance has been Ready for long enough. If a loop lasts too long, the
//! policy of the daemon can stop the whole node (`docs/internals/supervisor.md` §3). This is off by default.

use super::backoff::Time;
use super::demand::Demand;
use super::instances::Instances;
use super::outbox::Outbox;
use super::{Action, Instance};

#[derive(Debug, Default)]
pub(super) struct CrashLoopMonitor {
    /// Whether a stop of the node was already requested because of a crash loop.
    has_escalated: bool,
}

impl CrashLoopMonitor {
    /// Ends the crash loop of instances that were ready for long enough. If a loop has lasted too long, requests a stop
    /// of the node, only once. The program that started the supervisor decides whether to start it again.
    pub(super) fn advance(&mut self, now: Time, demand: &Demand, instances: &mut Instances, outbox: &mut Outbox) {
        for instance in instances.iter_mut() {
            if instance.crash_loop_end(&demand.spec).is_some_and(|at| at <= now) {
                instance.backoff.reset_counters();
            }
        }
        let first = instances.iter().filter_map(|i| Some((escalation_time(demand, i)?, i.name))).min();
        let due = first.filter(|(at, _)| *at <= now);
        if !self.has_escalated
            && let Some((_, name)) = due
        {
            outbox.push(Action::Escalate(name));
        }
        self.has_escalated = due.is_some();
    }

    /// Next time at which a crash loop ends or leads to the end of the node.
    pub(super) fn next_deadline(&self, demand: &Demand, instances: &Instances) -> Option<Time> {
        let ends = instances.iter().filter_map(|i| i.crash_loop_end(&demand.spec));
        if self.has_escalated {
            return ends.min();
        }
        ends.chain(instances.iter().filter_map(|i| escalation_time(demand, i))).min()
    }
}

/// Time at which the crash loop of an instance stops the node. `None` if the instance is on hold or should not run.
fn escalation_time(demand: &Demand, instance: &Instance) -> Option<Time> {
    let after = demand.spec.daemons.get(&instance.name.daemon)?.policy.escalate_after?;
    if !demand.is_supervised(instance.name) || demand.ops.is_taking_node_down() {
        return None;
    }
    Some(instance.backoff.crash_loop_since()? + after)
}
