//! Follows a *scale*, which changes the number of slots of a pool, until the new slots own their buckets and the old
//! ones are gone.

use wk_types::{Daemon, Exit};

use super::Instance;
use super::backoff::Time;
use super::demand::Demand;
use super::instances::Instances;
use super::op::{OpRecord, Phase, Step};
use crate::limits::{GROW_TIMEOUT, SHRINK_TIMEOUT};

/// Advances a scale. Its targets are the instances that get buckets for the first time.
pub(super) fn advance(now: Time, op: &mut OpRecord, pool: Daemon, demand: &Demand, instances: &Instances) -> Step {
    if give_up_at(op, pool, demand).is_some_and(|at| at <= now) {
        return Step::End(Exit::Cancelled, format!("the buckets of {pool} did not move in time; it is tried later"));
    }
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

/// Time at which an automatic scale is given up, because each attempt to move its buckets delays messages.
pub(super) fn give_up_at(op: &OpRecord, pool: Daemon, demand: &Demand) -> Option<Time> {
    if !op.request().is_automatic() || demand.is_ownership_settled(pool) {
        return None;
    }
    Some(op.started_at() + if op.targets().is_empty() { SHRINK_TIMEOUT } else { GROW_TIMEOUT })
}
