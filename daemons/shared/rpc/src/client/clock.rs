//! What the cluster daemon knows about the clocks of the nodes.

use wk_os::clock::unix_ms;

/// A stored time that is further ahead than this was taken from a wrong clock. Unit: ms.
const AHEAD_MS_MAX: i64 = 600_000;

/// State of the clocks. The default trusts the local clock and all stored times.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterClock {
    /// Offset of the time on which the other nodes agree. 0: the local clock is not known to be wrong. Unit: ms.
    pub correction_ms: i64,
    /// Since this time, no clock is known to have been ahead. 0: one may be ahead now. Unit: ms since 1970.
    pub valid_since_ms: i64,
}

impl ClusterClock {
    /// Current time, from the other nodes if the local clock is wrong. Unit: ms since 1970.
    pub fn now_ms(self) -> i64 {
        unix_ms().saturating_add(self.correction_ms)
    }

    /// Whether a stored time was taken from a clock that was ahead. Unit: ms since 1970.
    pub fn is_future(stored_ms: i64, now_ms: i64) -> bool {
        stored_ms > now_ms.saturating_add(AHEAD_MS_MAX)
    }

    /// Replaces a stored time that lies in the future by the latest time at which it can have been taken. Unit: ms
    /// since 1970.
    pub fn limit_to_past(self, stored_ms: i64, now_ms: i64) -> i64 {
        let is_wrong = Self::is_future(stored_ms, now_ms) && (1..=now_ms).contains(&self.valid_since_ms);
        if is_wrong { self.valid_since_ms } else { stored_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_time_is_limited_once_the_clocks_are_valid() {
        let limit = |valid_since_ms, stored_ms| {
            ClusterClock { correction_ms: 0, valid_since_ms }.limit_to_past(stored_ms, 9_000)
        };
        assert_eq!((limit(5_000, 7_000), limit(5_000, 60_000), limit(5_000, 900_000)), (7_000, 60_000, 5_000));
        assert_eq!((limit(0, 900_000), limit(800_000, 900_000)), (900_000, 900_000), "a clock may still be wrong");
    }
}
