//! Calculates the age of messages so that a wrong clock never makes them older. No I/O.
//!
//! A *gap* is a period of the system clock that this node cannot confirm: the clock has jumped over it, the machine was
//! off, or another node has not reached it yet. Gaps do not count towards the age of a message. So a message expires
//! late by at most their length, and by at most its own lifetime.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use wk_os::clock::{boot_id, monotonic_ms, unix_ms};

use crate::limits::{EXPIRY_CLOCK_GAPS_MAX, EXPIRY_CLOCK_TOLERANCE_MS};

/// Both clocks of the machine at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClockReading {
    /// Empty: `monotonic_ms` is unknown.
    pub(super) boot_id: String,
    pub(super) monotonic_ms: u64,
    pub(super) unix_ms: i64,
}

impl ClockReading {
    pub(super) fn now() -> Self {
        // Without the id of the boot, readings can be compared only within this process.
        static BOOT_ID: LazyLock<String> = LazyLock::new(|| {
            Some(boot_id()).filter(|id| !id.is_empty()).unwrap_or_else(|| format!("process {}", unix_ms()))
        });
        Self { boot_id: BOOT_ID.clone(), monotonic_ms: monotonic_ms(), unix_ms: unix_ms() }
    }
}

/// Unit: ms since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    from_ms: i64,
    to_ms: i64,
    cause: GapCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum GapCause {
    /// The machine was off, or the data come from another one. Other nodes can confirm this period.
    Downtime,
    /// The clock has jumped ahead, or is ahead of another node.
    Jump,
}

/// The system clock with its gaps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExpiryClock {
    last: ClockReading,
    /// Sorted and disjoint. None ends after `last`.
    gaps: Vec<Gap>,
}

impl ExpiryClock {
    /// Creates a clock that trusts the time up to a reading.
    pub(super) fn new(last: ClockReading) -> Self {
        Self { last, gaps: Vec::new() }
    }

    /// System time of the last reading. Unit: ms since 1970.
    pub(super) fn now_ms(&self) -> i64 {
        self.last.unix_ms
    }

    /// Confirmed time between `stored_ms` and the last reading. Unit: ms.
    pub(super) fn age_ms(&self, stored_ms: i64) -> i64 {
        let unconfirmed_ms: i64 = self.gaps.iter().map(|gap| (gap.to_ms - gap.from_ms.max(stored_ms)).max(0)).sum();
        self.now_ms() - stored_ms - unconfirmed_ms
    }

    /// Advances to a new reading. `slowest_peer_ms`: offset of the slowest clock among the other nodes, if any is
    /// known. Returns the length of a new gap. Unit: ms.
    pub(super) fn observe(&mut self, now: ClockReading, slowest_peer_ms: Option<i64>) -> Option<i64> {
        let is_same_boot = now.boot_id == self.last.boot_id;
        let elapsed_ms = if is_same_boot { now.monotonic_ms.saturating_sub(self.last.monotonic_ms) } else { 0 };
        let previous_ms = self.now_ms();
        let jump_ms = now.unix_ms - previous_ms.saturating_add_unsigned(elapsed_ms);
        let previous_gaps = self.gaps.last().map(|gap| gap.from_ms);
        self.last = now;
        if jump_ms > EXPIRY_CLOCK_TOLERANCE_MS {
            self.add_gap(jump_ms, if is_same_boot { GapCause::Jump } else { GapCause::Downtime });
        } else if jump_ms < -EXPIRY_CLOCK_TOLERANCE_MS
            && let Some(newest) = self.gaps.last_mut()
        {
            // The clock was set back, which undoes that much of the last jump.
            newest.to_ms += jump_ms;
        }
        match slowest_peer_ms {
            Some(offset_ms) if offset_ms < -EXPIRY_CLOCK_TOLERANCE_MS => self.add_gap(-offset_ms, GapCause::Jump),
            Some(_) => self.gaps.retain(|gap| gap.cause != GapCause::Downtime),
            None => {}
        }
        let now_ms = self.now_ms();
        self.gaps.retain_mut(|gap| {
            gap.to_ms = gap.to_ms.min(now_ms);
            gap.from_ms < gap.to_ms
        });
        let gap = self.gaps.last()?;
        let is_new = gap.to_ms == now_ms && previous_gaps.is_none_or(|from_ms| from_ms < gap.from_ms);
        if is_new { Some(gap.to_ms - gap.from_ms) } else { None }
    }

    /// Adds a gap that ends now, and merges it with those that it overlaps.
    fn add_gap(&mut self, length_ms: i64, cause: GapCause) {
        let mut gap = Gap { from_ms: self.now_ms() - length_ms, to_ms: self.now_ms(), cause };
        while let Some(earlier) = self.gaps.pop_if(|earlier| earlier.to_ms >= gap.from_ms) {
            gap.from_ms = gap.from_ms.min(earlier.from_ms);
            if earlier.cause == GapCause::Jump {
                gap.cause = GapCause::Jump;
            }
        }
        if self.gaps.len() == EXPIRY_CLOCK_GAPS_MAX {
            self.gaps.remove(0);
        }
        self.gaps.push(gap);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: i64 = 1_800_000_000_000;
    const DAY_MS: i64 = 86_400_000;

    /// Reading after `elapsed_ms` of a boot, with a system clock that is `error_ms` ahead.
    fn reading(boot_id: &str, elapsed_ms: i64, error_ms: i64) -> ClockReading {
        ClockReading {
            boot_id: boot_id.into(),
            monotonic_ms: elapsed_ms.unsigned_abs(),
            unix_ms: START_MS + elapsed_ms + error_ms,
        }
    }

    fn clock() -> ExpiryClock {
        ExpiryClock::new(reading("first", 0, 0))
    }

    #[test]
    fn time_counts_while_only_the_process_is_down() {
        let mut clock = clock();
        assert_eq!(clock.observe(reading("first", DAY_MS, 0), None), None);
        assert_eq!(clock.age_ms(START_MS), DAY_MS);
    }

    #[test]
    fn jump_ahead_does_not_count_and_can_be_undone() {
        let mut clock = clock();
        assert_eq!(clock.observe(reading("first", 1_000, DAY_MS), None), Some(DAY_MS));
        assert_eq!(clock.observe(reading("first", 5_000, DAY_MS), None), None);
        assert_eq!(clock.age_ms(START_MS), 5_000);
        assert_eq!(clock.age_ms(START_MS + DAY_MS + 2_000), 3_000, "stored after the jump");
        clock.observe(reading("first", 9_000, 0), None);
        assert_eq!(clock.age_ms(START_MS), 9_000);
    }

    #[test]
    fn correction_of_a_slow_clock_does_not_age_its_messages() {
        let mut clock = clock();
        clock.observe(reading("first", 1_000, -DAY_MS), None);
        clock.observe(reading("first", 5_000, 0), None);
        assert_eq!(clock.age_ms(START_MS - DAY_MS + 2_000), 3_000);
        assert!(clock.age_ms(START_MS) <= 5_000);
    }

    #[test]
    fn downtime_counts_only_if_other_nodes_confirm_it() {
        let mut clock = clock();
        assert_eq!(clock.observe(reading("second", 0, DAY_MS), None), Some(DAY_MS));
        assert_eq!(clock.age_ms(START_MS), 0);
        clock.observe(reading("second", 1_000, DAY_MS), Some(-500));
        assert_eq!(clock.age_ms(START_MS), DAY_MS + 1_000);
    }

    #[test]
    fn peers_that_jump_together_confirm_nothing() {
        let mut clock = clock();
        clock.observe(reading("first", 1_000, DAY_MS), Some(0));
        assert_eq!(clock.age_ms(START_MS), 1_000);
    }

    #[test]
    fn nothing_ages_while_a_peer_is_behind() {
        let mut clock = clock();
        assert_eq!(clock.observe(reading("first", 1_000, 0), Some(-DAY_MS)), Some(DAY_MS));
        assert_eq!(clock.observe(reading("first", 2_000, 0), Some(-DAY_MS)), None);
        clock.observe(reading("first", 3_000, 0), Some(0));
        assert_eq!(clock.age_ms(START_MS - DAY_MS + 1_500), 1_000, "stored by the peer");
    }

    #[test]
    fn golden_file_v1() {
        let mut clock = clock();
        clock.observe(reading("first", 1_000, DAY_MS), None);
        let stored = include_str!("../../../testdata/expiry-clock/v1/clock.json");
        assert_eq!(serde_json::from_str::<ExpiryClock>(stored).unwrap(), clock);
    }

    #[test]
    fn gaps_are_bounded() {
        let mut clock = clock();
        for jumps in 1..=100 {
            clock.observe(reading("first", jumps, jumps * DAY_MS), None);
        }
        assert_eq!(clock.gaps.len(), EXPIRY_CLOCK_GAPS_MAX);
    }
}
