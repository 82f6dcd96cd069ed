//! Compares the clocks of the nodes. Pure functions.

use std::time::Duration;

use wk_types::NodeId;

use crate::limits::{CLOCK_APART_MS, CLOCK_KNOWN_FOR, RETENTION_CLOCK_APART_MS};
use crate::peer::Seen;

/// Known clocks, including our own, each with its offset from our own. Unit: ms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Clocks(Vec<(NodeId, i64)>);

impl Clocks {
    /// Collects the clocks of node `us` and of the `others`. A node that has just failed still counts, because it may decide which of the two
    /// remaining clocks is wrong.
    pub fn new(us: NodeId, others: impl Iterator<Item = (NodeId, Seen)>) -> Self {
        // UNTIL 0.5: a cluster daemon of 0.3 reports the time 0 while it starts.
        let has_time = |seen: &Seen| seen.said.as_ref().is_none_or(|said| said.unix_ms != 0);
        let known = others.filter(|(_, seen)| has_time(seen) && seen.silent.unwrap_or(Duration::MAX) < CLOCK_KNOWN_FOR);
        Self(known.map(|(node, seen)| (node, seen.clock_ms)).chain([(us, 0)]).collect())
    }

    /// Whether the clock of a node differs from all others, while at least two of those agree.
    pub fn is_wrong(&self, node: NodeId) -> bool {
        let agrees =
            |node: NodeId, ms: i64| self.0.iter().any(|(id, other)| *id != node && ms.abs_diff(*other) <= CLOCK_APART_MS.unsigned_abs());
        self.0.iter().any(|(id, ms)| *id == node && !agrees(*id, *ms)) && self.0.iter().any(|(id, ms)| agrees(*id, *ms))
    }

    /// Whether a clock differs so much from our own that the age of messages is uncertain.
    pub fn are_far_apart(&self) -> bool {
        self.0.iter().any(|(_, ms)| ms.unsigned_abs() > RETENTION_CLOCK_APART_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clocks as node 1 sees them. Each other node has an offset in ms and a silence in s.
    fn clocks(others: &[(i64, u64)]) -> Clocks {
        let seen = |(clock_ms, silent_s): &(i64, u64)| Seen {
            clock_ms: *clock_ms,
            silent: Some(Duration::from_secs(*silent_s)),
            ..Seen::default()
        };
        Clocks::new(NodeId(1), (2..).map(NodeId).zip(others.iter().map(seen)))
    }

    #[test]
    fn a_clock_is_wrong_only_if_others_agree() {
        let wrong = |others: &[(i64, u64)]| (1..=5).filter(|node| clocks(others).is_wrong(NodeId(*node))).collect::<Vec<_>>();
        assert_eq!(wrong(&[(900, 0), (-900, 0)]), [0; 0]);
        assert_eq!(wrong(&[(0, 0), (-5_000, 0)]), [3]);
        assert_eq!(wrong(&[(5_000, 0), (5_100, 0)]), [1]);
        assert_eq!(wrong(&[(0, 10), (i64::MIN, 0)]), [3], "node 2 has just failed");
        assert_eq!(wrong(&[(0, 86_400), (5_000, 0)]), [0; 0], "the clock of node 2 is no longer known");
        assert_eq!(wrong(&[(5_000, 0), (-5_000, 0)]), [0; 0], "no two clocks agree");
        assert_eq!(wrong(&[(5_000, 0), (0, 0), (-5_000, 0), (0, 0)]), [2, 4]);
    }

    #[test]
    fn a_small_difference_does_not_pause_retention() {
        assert!(!clocks(&[]).are_far_apart() && !clocks(&[(5_000, 0)]).are_far_apart() && !clocks(&[(300_000, 86_400)]).are_far_apart());
        assert!(clocks(&[(0, 0), (-300_000, 0)]).are_far_apart());
    }
}
