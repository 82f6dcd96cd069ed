//! System clocks, and durations as integers. Read the clocks at the edges of the program and pass the time on.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

/// Milliseconds of `CLOCK_MONOTONIC`. The value never decreases and is the same for all processes of a machine. It has
/// no meaning after a reboot or on another node. Used for deadlines in link items.
pub fn monotonic_ms() -> u64 {
    u64::try_from(read_ms(ClockId::CLOCK_MONOTONIC)).unwrap_or(0)
}

/// Identity of the machine's present boot, within which [`monotonic_ms`] can be compared. Empty: unknown.
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Microseconds of `CLOCK_MONOTONIC`, for measurements.
pub fn monotonic_us() -> u64 {
    clock_gettime(ClockId::CLOCK_MONOTONIC)
        .map_or(0, |t| u64::try_from(t.tv_sec() * 1_000_000 + t.tv_nsec() / 1000).unwrap_or(0))
}

/// Milliseconds since 1970 from the system clock, which may jump. For times that people and backends see.
pub fn unix_ms() -> i64 {
    read_ms(ClockId::CLOCK_REALTIME)
}

/// [`unix_ms`] for unsigned fields. A time before 1970 becomes 0.
pub fn unix_ms_u64() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}

/// Seconds since 1970 from the system clock.
pub fn unix_s() -> u64 {
    unix_ms_u64() / 1000
}

/// Time until the next multiple of `period`, counted from a fixed time of this process. Periodic tasks that sleep for
/// this time wake up together. Most of the CPU time of an idle daemon is spent on waking up.
pub fn until_next_tick(period: Duration) -> Duration {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    until_next_multiple(ORIGIN.elapsed(), period)
}

fn until_next_multiple(elapsed: Duration, period: Duration) -> Duration {
    let past_tick_ns = elapsed.as_nanos().checked_rem(period.as_nanos()).and_then(|ns| u64::try_from(ns).ok());
    period.saturating_sub(Duration::from_nanos(past_tick_ns.unwrap_or(0)))
}

/// Whole milliseconds of a duration, at most `u64::MAX`.
#[inline]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Whole milliseconds of a duration, at most `i64::MAX`. For arithmetic with [`unix_ms`].
#[inline]
pub fn millis_i64(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Whole microseconds of a duration, at most `u64::MAX`.
#[inline]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn read_ms(clock: ClockId) -> i64 {
    // Every Linux has both clocks.
    clock_gettime(clock).map_or(0, |t| t.tv_sec() * 1000 + t.tv_nsec() / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_tick_is_in_the_future_and_at_most_a_period_away() {
        let wait_us = |elapsed_us| until_next_multiple(Duration::from_micros(elapsed_us), Duration::from_millis(50));
        assert_eq!(
            [0, 1, 49_999, 50_000, 120_000].map(|us| wait_us(us).as_micros()),
            [50_000, 49_999, 1, 50_000, 30_000]
        );
        assert_eq!(until_next_multiple(Duration::from_secs(1), Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn clocks_return_plausible_values() {
        let before = monotonic_ms();
        assert!(before > 0);
        assert!(monotonic_ms() >= before);
        assert!(monotonic_us() >= before * 1000);
        assert!(unix_ms() > 1_700_000_000_000);
        assert!(unix_ms_u64() > 1_700_000_000_000);
        assert!((1_700_000_000..1_700_000_000_000).contains(&unix_s()));
    }

    #[test]
    fn conversions_round_down_and_saturate() {
        let convert = |duration| (millis(duration), millis_i64(duration), micros(duration));
        assert_eq!(convert(Duration::from_nanos(2_999_999)), (2, 2, 2_999));
        assert_eq!(convert(Duration::MAX), (u64::MAX, i64::MAX, u64::MAX));
    }
}
