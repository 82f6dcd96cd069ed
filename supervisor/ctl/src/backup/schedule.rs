//! Decides when `wkctl backup --daily` makes its next attempt.

use std::time::Duration;

const DAY_MS: u64 = 86_400_000;
/// The pause after a failure doubles from the first of these to the second.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// Whether the time of day has passed since the last backup. One from the future was made with a wrong clock.
pub(super) fn is_due(time_of_day_ms: u64, last_ms: u64, now_ms: u64) -> bool {
    let day = |time_ms: u64| time_ms.saturating_sub(time_of_day_ms) / DAY_MS;
    day(last_ms) != day(now_ms)
}

/// Pause after a failure. `previous`: zero if the attempt before it succeeded.
pub(super) fn retry_pause(previous: Duration) -> Duration {
    (previous * 2).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_backup_is_due_each_day() {
        let at = |day: u64, hour: u64| day * DAY_MS + hour * 3_600_000;
        let is_due = |last_ms, now_ms| is_due(at(0, 3), last_ms, now_ms);
        assert!(is_due(0, at(9, 1)), "there is no backup");
        assert!(!is_due(at(9, 3), at(10, 3) - 1));
        assert!(is_due(at(9, 23), at(10, 3)));
        assert!(is_due(at(9, 3), at(11, 2)), "a scheduled backup was missed");
        assert!(is_due(at(99, 3), at(10, 3)), "the clock was ahead");
    }
}
