//! Follows a *scale*, which changes the number of slots of a pool, until the new slots own their buckets and the old
//! ones are gone.

use wk_types::{Daemon, Exit};

use super::Instance;
use super::demand::Demand;
use super::instances::Instances;
use super::op::{OpRecord, Phase, Step};

/// Advances a scale. Its targets are the instances that it has added.
pub(super) fn advance(op: &mut OpRecord, pool: Daemon, demand: &Demand, instances: &Instances) -> Step {
    let added = op.targets().iter().copied().filter(|name| demand.is_wanted(*name));
    let failure = added.clone().find_map(|name| Some((name, instances.get(name)?.failure_reason()?)));
    if let Some((name, text)) = failure {
        op.set_failed(vec![name]);
        return Step::End(Exit::Incomplete, format!("{name} failed: {text}"));
    }
    let added_ready = added.clone().all(|name| demand.marks.is_on_hold(name) || instances.is_ready(name));
    // If the pool is stopped, its buckets move after its next start.
    let is_pool_stopped = instances.for_daemon(pool).all(|i| demand.marks.is_stopped(i.name));
    let is_moved = is_pool_stopped || demand.is_ownership_settled(pool);
    let leftovers: Vec<&Instance> = instances.for_daemon(pool).filter(|i| !demand.has_slot(i.name)).collect();
    if !added_ready || !is_moved || leftovers.iter().any(|i| !i.is_stuck()) {
        return Step::Wait(Phase::Scale(pool));
    }
    let message = wk_ctl::names::pool_size_message(pool, demand.pool_sizes.get(pool));
    if leftovers.is_empty() {
        Step::End(Exit::Success, message)
    } else {
        Step::End(Exit::Bug, message + "; one of the old ones cannot be killed")
    }
}
