//! Decides from the indexes at its leader whether a group commits in time.
//!
//! The leader's lease does not show that, because followers answer heartbeats while their disks are stuck.

use std::time::{Duration, Instant};

use crate::limits::{COMMIT_INTERVAL_MAX, OUTAGE_AFTER, STALL_TIMEOUT};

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
    pub(super) fn new(now: Instant, applied: u64) -> Self {
        Self { applied, progress_at: now, previous_wait: Duration::ZERO, late_at: None }
    }

    /// Takes the applied and the last index, and returns whether the group commits. A commit that was itself late is no
    /// evidence that the waiting entries will be in time.
    pub(super) fn update(&mut self, now: Instant, applied: u64, last: u64) -> bool {
        if std::mem::replace(&mut self.applied, applied) < applied {
            self.previous_wait = now - self.progress_at;
            self.progress_at = now;
            // The entries of one late sync may be applied in several steps.
            let same_sync = self.late_at.filter(|at| now - *at <= COMMIT_INTERVAL_MAX);
            self.late_at = if self.previous_wait > OUTAGE_AFTER { Some(now) } else { same_sync };
        }
        if applied >= last {
            self.progress_at = now;
            return true;
        }
        now - self.progress_at <= COMMIT_INTERVAL_MAX && self.previous_wait <= OUTAGE_AFTER
    }

    /// Whether the last commit was late, and is recent.
    pub(super) fn was_just_late(&self, now: Instant) -> bool {
        self.late_at.is_some_and(|at| now - at < STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each report has its time in ms, the applied index and the last index.
    fn commits<const N: usize>(reports: [(u64, u64, u64); N]) -> [bool; N] {
        let start = Instant::now();
        let mut progress = CommitProgress::new(start, 0);
        reports.map(|(ms, applied, last)| progress.update(start + Duration::from_millis(ms), applied, last))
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
