//! Decides how far logs are purged. Pure functions.
//!
//! Entries that a reachable node lacks are kept on all nodes, because any of them may become the leader that has to
//! send them. Entries that only absent nodes lack are kept up to a total size. Above it, the largest logs are purged
//! first, and the absent nodes will get snapshots of those groups.

use wk_store::GroupId;
use wk_types::NodeId;

/// Another member of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    pub node: NodeId,
    /// Last log index that the node is known to have.
    pub matched_index: u64,
    /// Whether the node is reachable.
    pub is_reachable: bool,
}

/// Purge limits of a group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PurgeBounds {
    pub(crate) group: GroupId,
    /// Last index that no reachable node needs.
    pub(crate) max_index: u64,
    /// Last index that no other node needs, not even an absent one.
    pub(crate) safe_index: u64,
    /// Size of the entries that are kept only for absent nodes. Unit: bytes.
    pub(crate) retained_bytes: u64,
}

impl PurgeBounds {
    /// Calculates the limits of a log. `purged`: index up to which it is already purged; `flushed`: index up to which
    /// this node itself no longer needs it; `bytes_since`: returns the size of the entries from an index on.
    pub(crate) fn compute(
        group: GroupId,
        purged: u64,
        flushed: u64,
        peers: &[PeerProgress],
        bytes_since: impl Fn(u64) -> u64,
    ) -> Self {
        // A node that lacks purged entries needs a snapshot in any case.
        let can_catch_up = |peer: &&PeerProgress| peer.matched_index >= purged && peer.matched_index > 0;
        let min_matched = |reachable_only: bool| {
            peers
                .iter()
                .filter(can_catch_up)
                .filter(|peer| peer.is_reachable || !reachable_only)
                .map(|peer| peer.matched_index)
                .fold(flushed, u64::min)
        };
        let max_index = min_matched(true);
        let safe_index = min_matched(false);
        Self {
            group,
            max_index,
            safe_index,
            retained_bytes: if safe_index < max_index { bytes_since(safe_index + 1) } else { 0 },
        }
    }
}

/// Returns the index up to which to purge each log. `budget_bytes`: maximum size of the entries that are kept for
/// absent nodes. Unit: bytes.
pub(crate) fn plan_within_budget(mut all_bounds: Vec<PurgeBounds>, budget_bytes: u64) -> Vec<(GroupId, u64)> {
    let mut used_bytes: u64 = all_bounds.iter().map(|bounds| bounds.retained_bytes).sum();
    all_bounds.sort_by_key(|bounds| std::cmp::Reverse(bounds.retained_bytes));
    let mut plan = Vec::with_capacity(all_bounds.len());
    for bounds in all_bounds {
        if used_bytes > budget_bytes {
            used_bytes -= bounds.retained_bytes;
            plan.push((bounds.group, bounds.max_index));
        } else {
            plan.push((bounds.group, bounds.safe_index));
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(node: u16, matched_index: u64, is_reachable: bool) -> PeerProgress {
        PeerProgress { node: NodeId(node), matched_index, is_reachable }
    }

    #[test]
    fn bounds_depend_on_peer_progress_and_reachability() {
        let bounds = |peers: &[PeerProgress]| {
            let bounds = PurgeBounds::compute(GroupId(1), 100, 1_000, peers, |from| (1_001 - from) * 10);
            (bounds.max_index, bounds.safe_index, bounds.retained_bytes)
        };
        assert_eq!(bounds(&[]), (1_000, 1_000, 0));
        assert_eq!(bounds(&[peer(2, 900, true), peer(3, 2_000, true)]), (900, 900, 0));
        assert_eq!(bounds(&[peer(2, 900, true), peer(3, 500, false)]), (900, 500, 5_000));
        assert_eq!(bounds(&[peer(2, 99, true), peer(3, 0, true)]), (1_000, 1_000, 0), "both need a snapshot");
        assert_eq!(bounds(&[peer(2, 100, true)]), (100, 100, 0), "the next entry is still there");
    }

    #[test]
    fn largest_logs_are_purged_first_when_over_budget() {
        let bounds = |group, retained_bytes| PurgeBounds {
            group: GroupId(group),
            max_index: 50,
            safe_index: 10,
            retained_bytes,
        };
        let all = vec![bounds(1, 100), bounds(2, 300), bounds(3, 0), bounds(4, 200)];
        let purge_indexes = |budget_bytes| {
            let mut plan = plan_within_budget(all.clone(), budget_bytes);
            plan.sort();
            plan.into_iter().map(|(_, upto)| upto).collect::<Vec<_>>()
        };
        assert_eq!(purge_indexes(600), [10, 10, 10, 10]);
        assert_eq!(purge_indexes(599), [10, 50, 10, 10]);
        assert_eq!(purge_indexes(299), [10, 50, 10, 50]);
        assert_eq!(purge_indexes(0), [50, 50, 10, 50]);
    }
}
