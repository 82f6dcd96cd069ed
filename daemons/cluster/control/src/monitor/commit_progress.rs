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
    /// See [`Self::was_just_late`].
    late_until: Instant,
}

impl CommitProgress {
    pub(super) fn new(now: Instant, applied: u64) -> Self {
        Self { applied, progress_at: now, previous_wait: Duration::ZERO, late_until: now }
    }

    /// Takes the applied and the last index, and returns whether the group commits. A commit that was itself late is no
    /// evidence that the waiting entries will be in time.
    pub(super) fn update(&mut self, now: Instant, applied: u64, last: u64) -> bool {
        if std::mem::replace(&mut self.applied, applied) < applied {
            self.previous_wait = now - self.progress_at;
            self.progress_at = now;
            if self.previous_wait > OUTAGE_AFTER {
                self.late_until = now + self.previous_wait;
            }
        }
        if applied >= last {
            self.progress_at = now;
            return true;
        }
        now - self.progress_at <= COMMIT_INTERVAL_MAX && self.previous_wait <= OUTAGE_AFTER
    }

    /// Whether a commit was late, and less time has passed since then than it took.
    pub(super) fn was_just_late(&self, now: Instant) -> bool {
        now < self.late_until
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
