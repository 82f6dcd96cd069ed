//! Runs the [`PlacementController`].

use std::time::{Duration, Instant};

use tokio::time::sleep;
use wk_cluster_control::PlacementController;
use wk_topology::planner::Delays;

use super::actions::{execute, next_round_delay};
use super::reconciler::Reconciler;

/// Never returns.
pub async fn run(reconciler: Reconciler, stable_after: Duration) {
    let groups = reconciler.local().shards.groups();
    let processes = reconciler.links().processes();
    let mut local_rx = processes.subscribe_local();
    let mut remote_rx = processes.subscribe_remote();
    let mut members_rx = reconciler.subscribe_members();
    let delays = Delays { stable_after, replace_after: reconciler.replace_after() };
    let mut controller = PlacementController::new(Instant::now(), delays);
    loop {
        members_rx.mark_unchanged();
        let seen = reconciler.observe();
        let decision = controller.step(&seen);
        execute(groups, decision.actions, seen.proposal_timeout()).await;
        // Errors are impossible: the senders live as long as the reconciler.
        tokio::select! {
            // Without processes, nothing else would tell the leader that this node has applied the change.
            _ = members_rx.changed() => processes.notify_local_change(),
            _ = local_rx.changed() => {}
            _ = remote_rx.changed() => {}
            () = sleep(next_round_delay(decision.is_urgent)) => {}
        }
    }
}
