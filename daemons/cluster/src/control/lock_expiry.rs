//! Frees locks whose duration has passed.
//!
//! Each node measures the duration on its monotonic clock, from the moment at which it first sees a grant or renewal:
//! after it has applied the command, installed a snapshot, or started. All of these come after the holder has sent its
//! request, so a lock may expire late, but never early. Only the leader proposes the expiry. It also stores the time
//! that has passed, so that a node that starts counts only the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use wk_cluster_state::cluster::ClusterState;
use wk_cluster_state::cluster::locks::encode_command;
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::lock_command::Action;
use wk_raft::Group;
use wk_types::features::LEVEL_RECOVERY;

/// Interval at which a node checks whether it leads, while a lock is overdue.
const OVERDUE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval at which the leader stores the running time. A restart prolongs a lock by at most this and its downtime.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Deadline of each lock, by its number and its count of renewals.
#[derive(Debug, Default)]
struct Deadlines(BTreeMap<(u64, u64), Instant>);

impl Deadlines {
    /// Starts the time of new grants and renewals, and forgets the locks that are gone.
    fn update(&mut self, locks: &[pb::Lock], now: Instant) {
        let previous = std::mem::take(&mut self.0);
        for lock in locks {
            let version = (lock.number, lock.renewals);
            let deadline =
                now + Duration::from_secs(lock.seconds).saturating_sub(Duration::from_millis(lock.elapsed_ms));
            self.0.insert(version, previous.get(&version).map_or(deadline, |earlier| deadline.min(*earlier)));
        }
    }

    /// Running time of the locks whose stored one is at least [`PROGRESS_INTERVAL`] behind.
    fn progress(&self, locks: &[pb::Lock], now: Instant) -> pb::LockProgress {
        let mut progress = pb::LockProgress::default();
        for &pb::Lock { number, renewals, seconds, elapsed_ms, .. } in locks {
            let Some(deadline) = self.0.get(&(number, renewals)) else { continue };
            let elapsed = Duration::from_secs(seconds).saturating_sub(deadline.saturating_duration_since(now));
            if elapsed >= Duration::from_millis(elapsed_ms) + PROGRESS_INTERVAL {
                progress.versions.push(pb::LockVersion { number, renewals });
                progress.elapsed_ms.push(millis(elapsed));
            }
        }
        progress
    }

    fn overdue(&self, now: Instant) -> Vec<pb::LockVersion> {
        let overdue = self.0.iter().filter(|(_, deadline)| **deadline <= now);
        overdue.map(|(&(number, renewals), _)| pb::LockVersion { number, renewals }).collect()
    }

    /// Time of the next check. `None`: there are no locks.
    fn next_check(&self, now: Instant) -> Option<Instant> {
        let deadline = *self.0.values().min()?;
        Some(if deadline <= now { now + OVERDUE_POLL_INTERVAL } else { deadline.min(now + PROGRESS_INTERVAL) })
    }
}

/// Runs until `stop`. Without locks it never wakes up.
pub async fn run(node_group: Group, cluster_state: ClusterState, stop: CancellationToken) {
    let mut table = cluster_state.subscribe_locks();
    let mut deadlines = Deadlines::default();
    loop {
        // The order of the arguments matters: the time must be read after the table.
        deadlines.update(table.borrow_and_update().locks(), Instant::now());
        let now = Instant::now();
        let versions = deadlines.overdue(now);
        let progress = deadlines.progress(table.borrow().locks(), now);
        let stores_progress = !progress.versions.is_empty() && cluster_state.feature_level() >= LEVEL_RECOVERY;
        let action = if !versions.is_empty() {
            Some(Action::Expire(pb::ExpireLocks { versions }))
        } else if stores_progress {
            Some(Action::Progress(progress))
        } else {
            None
        };
        if let Some(action) = action
            && node_group.is_leader()
            && let Some(Err(err)) = stop.run_until_cancelled(node_group.propose(encode_command(action))).await
        {
            tracing::debug!(%err, "lock expiry or progress cannot be stored yet");
        }
        let next_check = deadlines.next_check(now);
        // Cancel-safe: all three only wait. The sender of the table lives as long as `cluster_state`.
        tokio::select! {
            _ = table.changed() => {}
            () = sleep_until(next_check.unwrap_or(now)), if next_check.is_some() => {}
            () = stop.cancelled() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_time_adds_up_over_restarts() {
        let start = Instant::now();
        let mut lock = pb::Lock { seconds: 40, ..pb::Lock::default() };
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut before = Deadlines::default();
        before.update(&[lock.clone()], at(0));
        assert!(before.progress(&[lock.clone()], at(4)).versions.is_empty());
        lock.elapsed_ms = before.progress(&[lock.clone()], at(25)).elapsed_ms[0];
        before.update(&[lock.clone()], at(26));
        let mut restarted = Deadlines::default();
        restarted.update(&[lock], at(30));
        assert_eq!([39, 40].map(|seconds| before.overdue(at(seconds)).len()), [0, 1]);
        assert_eq!([44, 45].map(|seconds| restarted.overdue(at(seconds)).len()), [0, 1]);
    }

    #[test]
    fn only_a_grant_or_renewal_starts_the_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let lock = |number, renewals| pb::Lock { number, renewals, seconds: 10, ..pb::Lock::default() };
        let mut deadlines = Deadlines::default();
        deadlines.update(&[lock(2, 0), lock(4, 0)], at(0));
        deadlines.update(&[lock(2, 0), lock(4, 1)], at(6));
        assert!(deadlines.overdue(at(9)).is_empty());
        assert_eq!(deadlines.next_check(at(9)), Some(at(10)));
        assert_eq!(deadlines.overdue(at(10)), [pb::LockVersion { number: 2, renewals: 0 }]);
        assert_eq!(deadlines.next_check(at(10)), Some(at(10) + OVERDUE_POLL_INTERVAL));
        deadlines.update(&[lock(4, 1)], at(11));
        assert_eq!(deadlines.next_check(at(11)), Some(at(16)));
        deadlines.update(&[], at(12));
        assert_eq!(deadlines.next_check(at(12)), None);
    }
}
