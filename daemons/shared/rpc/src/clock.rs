//! System clocks. Read them at the edges of the program and pass the time on.

use nix::time::{ClockId, clock_gettime};

/// Milliseconds of `CLOCK_MONOTONIC`. The value never decreases and is the same for all processes of a machine. It has
/// no meaning after a reboot or on another node. Used for deadlines in link items.
pub fn monotonic_ms() -> u64 {
    u64::try_from(read_ms(ClockId::CLOCK_MONOTONIC)).unwrap_or(0)
}

/// Microseconds of the same clock, for measurements.
pub fn monotonic_us() -> u64 {
    clock_gettime(ClockId::CLOCK_MONOTONIC)
        .map_or(0, |t| u64::try_from(t.tv_sec() * 1_000_000 + t.tv_nsec() / 1000).unwrap_or(0))
}

/// Milliseconds since 1970 from the system clock, which may jump. For times that people and backends see.
pub fn unix_ms() -> i64 {
    read_ms(ClockId::CLOCK_REALTIME)
}

/// Seconds since 1970 from the system clock.
pub fn unix_s() -> u64 {
    u64::try_from(unix_ms() / 1000).unwrap_or(0)
}

fn read_ms(clock: ClockId) -> i64 {
    // Every Linux has both clocks.
    clock_gettime(clock).map_or(0, |t| t.tv_sec() * 1000 + t.tv_nsec() / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_return_plausible_values() {
        let before = monotonic_ms();
        assert!(before > 0 && monotonic_ms() >= before);
        assert!(unix_ms() > 1_700_000_000_000);
    }
}
