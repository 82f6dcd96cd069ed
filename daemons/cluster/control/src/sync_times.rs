//! Measures how long the syncs of the log take. The fastest recent one counts, so that a short delay is no slow disk.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::limits::{SYNC_WINDOW, SYNC_WINDOW_SYNCS_MIN};

#[derive(Debug, Default)]
pub struct SyncTimes {
    /// Number and total duration of all syncs at the last check.
    totals: (u64, Duration),
    /// Time, number of new syncs and their average duration, for each check in the window. The oldest comes first.
    checks: VecDeque<(Instant, u64, Duration)>,
}

impl SyncTimes {
    /// Records the totals of the log writer. Returns the sync time, or zero while there are too few syncs.
    pub fn record(&mut self, now: Instant, total_count: u64, total_time: Duration) -> Duration {
        let (previous_count, previous_time) = std::mem::replace(&mut self.totals, (total_count, total_time));
        let count = total_count.saturating_sub(previous_count);
        let average = total_time.saturating_sub(previous_time).checked_div(u32::try_from(count).unwrap_or(u32::MAX));
        self.checks.extend(average.map(|average| (now, count, average)));
        let mut sync_count: u64 = self.checks.iter().map(|(_, count, _)| count).sum();
        while let Some((at, count, _)) = self.checks.front().copied()
            && at + SYNC_WINDOW <= now
            && sync_count - count >= SYNC_WINDOW_SYNCS_MIN
        {
            self.checks.pop_front();
            sync_count -= count;
        }
        if sync_count < SYNC_WINDOW_SYNCS_MIN {
            return Duration::ZERO;
        }
        self.checks.iter().map(|(.., average)| *average).min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each check comes a second after the previous one, and finds this number of syncs of this duration.
    fn sync_times_ms<const N: usize>(checks: [(u32, u64); N]) -> [u128; N] {
        let mut times = SyncTimes::default();
        let mut now = Instant::now();
        let mut count = 0;
        let mut time = Duration::ZERO;
        checks.map(|(syncs, each_ms)| {
            now += Duration::from_secs(1);
            count += u64::from(syncs);
            time += Duration::from_millis(each_ms) * syncs;
            times.record(now, count, time).as_millis()
        })
    }

    #[test]
    fn disk_is_slow_after_a_whole_window_until_a_fast_sync() {
        let checks = [(50, 2), (2, 500), (2, 500), (2, 500), (2, 500), (1, 3)];
        assert_eq!(sync_times_ms(checks), [2, 2, 2, 500, 500, 3]);
    }

    #[test]
    fn single_long_sync_of_an_idle_disk_does_not_count() {
        let idle = (0, 0);
        assert_eq!(
            sync_times_ms([(1, 9_000), idle, idle, idle, idle, (1, 2_000), (1, 2_100)]),
            [0, 0, 0, 0, 0, 0, 2_000]
        );
        assert_eq!(sync_times_ms([(50, 2), idle, idle, idle, idle, (1, 9_000), idle]), [2; 7]);
    }
}
