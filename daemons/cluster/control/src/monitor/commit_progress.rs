//! Decides from the indexes at its leader whether a group commits in time.
//!
//! The leader's lease does not show that, because followers answer heartbeats while their disks are stuck.

use std::time::{Duration, Instant};

use crate::limits::{COMMIT_INTERVAL_MAX, OUTAGE_AFTER};

#[derive(Debug)]
pub(super) struct CommitProgress {
    applied: u64,
    /// When `applied` last grew, or was at the end of the log.
    progress_at: Instant,
    /// How long entries had waited when `applied` last grew.
    previous_wait: Duration,
    /// Time of the last late commit, unless one was in time since then.
    late_at: Option<Instant>,
}

impl CommitProgress {
    /// The time until the first update counts as a wait, because the group has no leader.
    pub(super) fn new(now: Instant) -> Self {
        Self { applied: 0, progress_at: now, previous_wait: Duration::ZERO, late_at: None }
    }

    /// Takes the applied and the last index, and returns whether the group commits. A commit that was itself late is no
    /// evidence that the waiting entries will be in time. `late_after` is for [`Self::late_at`].
    pub(super) fn update(&mut self, now: Instant, applied: u64, last: u64, late_after: Duration) -> bool {
        if std::mem::replace(&mut self.applied, applied) < applied {
            self.previous_wait = now - self.progress_at;
            self.progress_at = now;
            // The entries of one late sync may be applied in several steps.
            let same_sync = self.late_at.filter(|at| now - *at <= COMMIT_INTERVAL_MAX);
            self.late_at = if self.previous_wait > late_after { Some(now) } else { same_sync };
        }
        if applied >= last {
            self.progress_at = now;
            return true;
        }
        now - self.progress_at <= COMMIT_INTERVAL_MAX && self.previous_wait <= OUTAGE_AFTER
    }

    /// Time of the last commit, if it was late.
    pub(super) fn late_at(&self) -> Option<Instant> {
        self.late_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each report has its time in ms, the applied index and the last index.
    fn commits<const N: usize>(reports: [(u64, u64, u64); N]) -> [bool; N] {
        let start = Instant::now();
        let mut progress = CommitProgress::new(start);
        reports
            .map(|(ms, applied, last)| progress.update(start + Duration::from_millis(ms), applied, last, OUTAGE_AFTER))
    }

    #[test]
    fn late_commits_do_not_end_an_outage() {
        let reports = [(500, 0, 5), (1_500, 0, 9), (6_000, 5, 20), (12_000, 20, 30), (12_250, 30, 31)];
        assert_eq!(commits(reports), [true, false, false, false, true]);
    }

    #[test]
    fn idle_time_is_no_wait() {
        assert_eq!(commits([(6_000, 5, 5), (60_000, 5, 5), (60_250, 6, 7)]), [true; 3]);
    }
}
