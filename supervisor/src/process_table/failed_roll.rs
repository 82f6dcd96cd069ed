//! Last phase of a roll that has failed: waits until its daemons run their previous programs again.
//! [`super::fallback`] replaces the processes, also when this operation has ended.

use std::collections::BTreeSet;

use wk_types::{Daemon, Exit, InstanceName};

use super::backoff::Time;
use super::demand::Demand;
use super::fallback::is_returning;
use super::instances::Instances;
use super::op::{Phase, Step};
use super::program_history::ProgramHistory;

#[derive(Debug, Clone)]
pub(super) struct FailedRoll {
    pub(super) exit: Exit,
    /// Beginning of the message: what has failed.
    pub(super) failure_text: String,
    /// End of the message: what to do.
    pub(super) advice_text: String,
    /// Daemons that fall back.
    pub(super) daemons: BTreeSet<Daemon>,
    /// The operation ends at this time, even if an instance is not back.
    pub(super) deadline: Time,
}

impl FailedRoll {
    pub(super) fn advance(self, now: Time, demand: &Demand, history: &ProgramHistory, instances: &Instances) -> Step {
        if now < self.deadline && !self.blockers(demand, history, instances).is_empty() {
            return Step::Wait(Phase::FailedRoll(self));
        }
        self.end(demand, history, instances)
    }

    /// Instances that the operation waits for.
    fn blockers(&self, demand: &Demand, history: &ProgramHistory, instances: &Instances) -> Vec<InstanceName> {
        let affected = instances.iter().filter(|instance| self.daemons.contains(&instance.name.daemon));
        affected.filter(|instance| is_returning(demand, history, instance)).map(|instance| instance.name).collect()
    }

    /// Ends the operation with a message that says which instances are ready with their previous program.
    pub(super) fn end(self, demand: &Demand, history: &ProgramHistory, instances: &Instances) -> Step {
        let mut back = Vec::new();
        let mut not_back = Vec::new();
        for daemon in &self.daemons {
            let pool_size = demand.pool_sizes.get(*daemon);
            for instance in demand.wanted_instances(instances, *daemon).filter(|i| i.name.slot < pool_size) {
                if instance.is_ready() && instance.program == history.good(*daemon) {
                    back.push(instance.name.to_string());
                } else {
                    not_back.push(instance.name.to_string());
                }
            }
        }
        let mut parts = vec![self.failure_text];
        if !back.is_empty() {
            parts.push(format!("ready with the previous program: {}", back.join(" ")));
        }
        if !not_back.is_empty() {
            parts.push(format!("not back (see `wkctl why`): {}", not_back.join(" ")));
        }
        parts.push(self.advice_text);
        Step::End(self.exit, parts.join("; "))
    }
}
