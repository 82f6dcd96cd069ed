//! Restarts a daemon that is alive but has reported for too long that it cannot take work (`faults.md`, row 11).
//! This only happens if its policy sets `unreadyRestart`.

use wk_types::InstanceName;

use super::backoff::Time;
use super::cause::FailureCause;
use super::demand::Demand;
use super::instances::Instances;
use super::outbox::Outbox;
use super::termination::Terminator;
use super::{Instance, LiveProcess, TerminationStep};
use crate::spec::NodeSpec;

pub(super) struct UnreadyHandler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) accepts_clients: bool,
    pub(super) instances: &'a mut Instances,
    pub(super) outbox: &'a mut Outbox,
}

impl UnreadyHandler<'_> {
    /// Restarts daemons that have reported "not ready" for longer than `unreadyRestart`. Time in which a required
    /// daemon is missing does not count, because a restart would not help then.
    pub(super) fn restart_unready(&mut self, now: Time) {
        let demand = self.demand;
        if demand.spec.daemons.values().all(|d| d.policy.unready_restart.is_none()) {
            return;
        }
        let names: Vec<InstanceName> = self.instances.names().collect();
        for name in names {
            let is_unready = self.is_unready(name);
            let Some(instance) = self.instances.existing_mut(name) else { continue };
            if let Some(process) = &mut instance.process {
                process.unready_since = is_unready.then(|| process.unready_since.unwrap_or(now));
            }
            if deadline(&demand.spec, instance).is_some_and(|at| at <= now) {
                let mut terminator = Terminator { demand, outbox: self.outbox };
                terminator.fail(now, instance, FailureCause::Unready, TerminationStep::Term);
            }
        }
    }

    fn is_unready(&self, name: InstanceName) -> bool {
        let has_policy = self.demand.spec.daemons.get(&name.daemon).is_some_and(|d| d.policy.unready_restart.is_some());
        has_policy
            && self.instances.process(name).is_some_and(LiveProcess::reports_unready)
            && !self.demand.marks.is_on_hold(name)
            && self.demand.requirements_ready(self.instances, name.daemon, self.accepts_clients)
    }
}

/// Next time at which a daemon is restarted for this reason.
pub(super) fn next_deadline(spec: &NodeSpec, instances: &Instances) -> Option<Time> {
    instances.iter().filter_map(|instance| deadline(spec, instance)).min()
}

fn deadline(spec: &NodeSpec, instance: &Instance) -> Option<Time> {
    let process = instance.process.as_ref().filter(|p| p.termination.is_none())?;
    Some(process.unready_since? + spec.daemons.get(&instance.name.daemon)?.policy.unready_restart?)
}
