//! Counts refused messages for operators.

use crate::limits::STATUS_HOLD_MS;

/// Follows a counter of refused messages.
#[derive(Debug, Default)]
pub struct ShedStatus {
    total: u64,
    /// Value of the counter before the current overload, and the time of the last refusal.
    overload: Option<(u64, u64)>,
}

impl ShedStatus {
    /// Reads the counter. Returns true if [`ShedStatus::refused`] has changed.
    pub fn update(&mut self, total: u64, now_ms: u64) -> bool {
        let previous = std::mem::replace(&mut self.total, total);
        if total == previous {
            return self.overload.take_if(|(_, last_ms)| now_ms >= *last_ms + STATUS_HOLD_MS).is_some();
        }
        self.overload = Some((self.overload.map_or(previous, |(before, _)| before), now_ms));
        true
    }

    /// Number of messages that were refused in the current overload. `None`: there is none.
    pub fn refused(&self) -> Option<u64> {
        Some(self.total.saturating_sub(self.overload?.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_overload_from_zero_and_ends_after_a_quiet_period() {
        let mut status = ShedStatus::default();
        assert!(!status.update(0, 0));
        assert!(status.update(3, 500));
        assert!(status.update(10, 1_000));
        assert!(!status.update(10, 10_999));
        assert_eq!(status.refused(), Some(10));
        assert!(status.update(10, 11_000));
        assert!(status.refused().is_none());
        assert!(status.update(12, 12_000));
        assert_eq!(status.refused(), Some(2));
    }
}
