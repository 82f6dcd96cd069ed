//! Says what an operation waits for.

use wk_ctl::event_format::state_name;
use wk_types::InstanceName;

use super::backoff::Time;
use super::op::Phase;
use super::stop::Stop;
use super::views::Viewer;
use super::{Instance, Op, State};

/// Maximum number of instances that are named.
const SHOWN_MAX: usize = 3;

/// Instances that the operation waits for, with the reason: "api@0 draining: SIGTERM 3.2 s ago, killed in 6.8 s".
pub(super) fn describe(viewer: Viewer<'_>, now: Time, op: &Op) -> Vec<String> {
    if let Phase::Stop(Stop::Quiesce { until }) = op.phase() {
        let report = op.record().result().quiesce_report.unwrap_or_default();
        let remaining = until.saturating_sub(now).as_secs_f64();
        return vec![format!(
            "quiesce: {} unsettled, {} connections, {remaining:.1} s left",
            report.unsettled, report.connections
        )];
    }
    if let Some(text) = bucket_move_text(viewer, op) {
        return vec![text];
    }
    let candidates: Vec<InstanceName> = match op.phase() {
        Phase::Roll(roll) => roll.blockers(viewer.demand, viewer.instances),
        Phase::Scale(_) => viewer.instances.names().filter(|name| op.affects(*name)).collect(),
        _ => op.record().targets().iter().copied().collect(),
    };
    let instances = candidates.into_iter().filter_map(|name| viewer.instances.get(name));
    instances.filter(|i| is_blocker(viewer, op, i)).take(SHOWN_MAX).map(|i| instance_text(viewer, now, i)).collect()
}

/// Whether the operation still waits for this instance.
fn is_blocker(viewer: Viewer<'_>, op: &Op, instance: &Instance) -> bool {
    match op.phase() {
        Phase::Roll(_) => true,
        Phase::Rollback(_) | Phase::Stop(_) => instance.is_live(),
        Phase::Start(_) | Phase::Failing(_) | Phase::FailedRoll(_) | Phase::Scale(_) => {
            !matches!(viewer.state(instance), State::Ready | State::Down)
        }
    }
}

fn instance_text(viewer: Viewer<'_>, now: Time, instance: &Instance) -> String {
    let (state, reason) = viewer.describe(now, instance);
    let reason = if reason.is_empty() { "verifying" } else { reason.as_str() };
    format!("{} {}: {reason}", instance.name, state_name(state.into()))
}

/// Text that says what a scale, or a roll with added slots, waits for while buckets move.
fn bucket_move_text(viewer: Viewer<'_>, op: &Op) -> Option<String> {
    let (pool, to) = viewer.demand.current_move(op.resized_pool()?)?;
    let unacked = viewer.demand.owners.unacked_instances(viewer.instances);
    let names: Vec<String> = unacked.take(SHOWN_MAX).map(|name| name.to_string()).collect();
    let cause = if viewer.demand.owners.is_failing_over() {
        "a failover in the cluster".to_owned()
    } else if names.is_empty() {
        "the next attempt".to_owned()
    } else {
        names.join(", ")
    };
    Some(format!("buckets of {pool} move to {to} workers: waits for {cause}"))
}
