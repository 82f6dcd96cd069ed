//! Compares the clocks of the nodes.
//!
//! A node whose clock is wrong stores sign-outs with the time of the others.

use std::time::{Duration, Instant};

use wk_cluster_peer::PeerStatus;
use wk_os::clock::millis_i64;
use wk_types::NodeId;

use crate::limits::{CLOCK_SAMPLE_TTL, CLOCK_SKEW_MS_MAX, RETENTION_SKEW_MS_MAX};

/// Known clocks, including our own, each with its offset from our own. Unit: ms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClockOffsets(Vec<(NodeId, i64)>);

impl ClockOffsets {
    /// Collects the clocks of node `local_id` and of the `peers`. A node that has just failed still counts, because it
    /// may decide which of the two remaining clocks is wrong.
    pub fn new(local_id: NodeId, peers: impl Iterator<Item = (NodeId, PeerStatus)>) -> Self {
        let known = peers.filter(|(_, peer)| peer.silence.unwrap_or(Duration::MAX) < CLOCK_SAMPLE_TTL);
        Self(known.map(|(node, peer)| (node, peer.clock_offset_ms)).chain([(local_id, 0)]).collect())
    }

    /// Whether the clock of a node differs from all others, while at least two of those agree.
    pub fn is_outlier(&self, node: NodeId) -> bool {
        self.0.iter().any(|(id, offset_ms)| *id == node && !self.agrees_with_any(*id, *offset_ms))
            && self.0.iter().any(|(id, offset_ms)| self.agrees_with_any(*id, *offset_ms))
    }

    fn agrees_with_any(&self, node: NodeId, offset_ms: i64) -> bool {
        self.0
            .iter()
            .any(|(id, other_ms)| *id != node && offset_ms.abs_diff(*other_ms) <= CLOCK_SKEW_MS_MAX.unsigned_abs())
    }

    /// Offset of the time on which the other nodes agree, if the clock of node `local_id` is an outlier. Otherwise 0.
    pub fn correction_ms(&self, local_id: NodeId) -> i64 {
        if !self.is_outlier(local_id) {
            return 0;
        }
        let agreed = self.0.iter().filter(|(id, _)| !self.is_outlier(*id));
        let mut offsets: Vec<i64> = agreed.map(|(_, offset_ms)| *offset_ms).collect();
        offsets.sort_unstable();
        offsets.get(offsets.len() / 2).copied().unwrap_or(0)
    }

    /// Offset of the slowest clock of another node. `None`: no such clock is known.
    pub fn slowest_peer_ms(&self) -> Option<i64> {
        // Our own clock is the last one.
        self.0.iter().rev().skip(1).map(|(_, offset_ms)| *offset_ms).min()
    }

    /// Whether a clock differs so much from our own that the age of messages is uncertain.
    pub fn has_large_skew(&self) -> bool {
        self.0.iter().any(|(_, offset_ms)| offset_ms.unsigned_abs() > RETENTION_SKEW_MS_MAX)
    }
}

/// Finds the time since which no clock is known to have been ahead. A stored time that lies in the future was taken
/// before it.
#[derive(Debug, Default)]
pub struct ClockHistory {
    /// Monotonic and system time of the previous step.
    previous: Option<(Instant, i64)>,
    valid_since_ms: i64,
}

impl ClockHistory {
    /// Returns that time, or 0 while the clocks differ ([`ClockOffsets::has_large_skew`]). Unit: ms since 1970.
    pub fn step(&mut self, now: Instant, unix_ms: i64, clocks_differ: bool) -> i64 {
        let previous = self.previous.replace((now, unix_ms));
        let previous_step_ms = unix_ms - previous.map_or(0, |(at, _)| millis_i64(now - at));
        let was_set_back = previous.is_some_and(|(_, old_ms)| old_ms - previous_step_ms > CLOCK_SKEW_MS_MAX);
        if clocks_differ {
            self.valid_since_ms = 0;
        } else if was_set_back || self.valid_since_ms == 0 {
            // Rounded down, because this is compared with times in whole seconds.
            self.valid_since_ms = previous_step_ms / 1_000 * 1_000;
        }
        self.valid_since_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clocks as node 1 sees them. Each other node has an offset in ms and a silence in s.
    fn offsets(peers: &[(i64, u64)]) -> ClockOffsets {
        let to_status = |(clock_offset_ms, silent_s): &(i64, u64)| PeerStatus {
            clock_offset_ms: *clock_offset_ms,
            silence: Some(Duration::from_secs(*silent_s)),
            ..PeerStatus::default()
        };
        ClockOffsets::new(NodeId(1), (2..).map(NodeId).zip(peers.iter().map(to_status)))
    }

    const DAY_MS: i64 = 86_400_000;

    #[test]
    fn only_an_outlier_is_corrected() {
        let correction = |peers: &[(i64, u64)]| offsets(peers).correction_ms(NodeId(1));
        assert_eq!(correction(&[(-DAY_MS, 0), (-DAY_MS, 0)]), -DAY_MS);
        assert_eq!(correction(&[(DAY_MS, 0), (900, 0)]), 0, "another clock is wrong");
        assert_eq!(correction(&[(DAY_MS, 0)]), 0, "of two clocks, either may be right");
    }

    #[test]
    fn clocks_are_valid_since_the_start_or_their_correction() {
        let mut history = ClockHistory::default();
        let start = Instant::now();
        let mut step = |second: u64, unix_ms, peer_offset_ms| {
            history.step(start + Duration::from_secs(second), unix_ms, offsets(&[(peer_offset_ms, 0)]).has_large_skew())
        };
        assert_eq!([step(0, DAY_MS + 500, 0), step(1, DAY_MS + 1_500, 0)], [DAY_MS; 2]);
        assert_eq!([step(2, 7_500, 0), step(3, 8_500, 0)], [6_000; 2], "our clock was set back");
        assert_eq!([step(4, 9_500, DAY_MS), step(5, 10_500, 0)], [0, 9_000], "another clock was ahead");
    }

    #[test]
    fn clock_is_outlier_only_if_others_agree() {
        let outliers =
            |peers: &[(i64, u64)]| (1..=5).filter(|node| offsets(peers).is_outlier(NodeId(*node))).collect::<Vec<_>>();
        assert_eq!(outliers(&[(900, 0), (-900, 0)]), [0; 0]);
        assert_eq!(outliers(&[(0, 0), (-5_000, 0)]), [3]);
        assert_eq!(outliers(&[(5_000, 0), (5_100, 0)]), [1]);
        assert_eq!(outliers(&[(0, 10), (i64::MIN, 0)]), [3], "node 2 has just failed");
        assert_eq!(outliers(&[(0, 86_400), (5_000, 0)]), [0; 0], "the clock of node 2 is no longer known");
        assert_eq!(outliers(&[(5_000, 0), (-5_000, 0)]), [0; 0], "no two clocks agree");
        assert_eq!(outliers(&[(5_000, 0), (0, 0), (-5_000, 0), (0, 0)]), [2, 4]);
    }

    #[test]
    fn small_skew_does_not_pause_retention() {
        assert!(!offsets(&[]).has_large_skew());
        assert!(!offsets(&[(5_000, 0)]).has_large_skew());
        assert!(!offsets(&[(300_000, 86_400)]).has_large_skew());
        assert!(offsets(&[(0, 0), (-300_000, 0)]).has_large_skew());
    }
}
