//! Decides how far logs are purged. Pure functions.
//!
//! Entries that a reachable node lacks are kept on all nodes, because any of them may become the leader that has to send them. Entries that only
//! absent nodes lack are kept up to a total size. Above it, the largest logs are purged first, and the absent nodes will get snapshots of those
//! groups.

use wk_store::GroupId;
use wk_types::NodeId;

/// Another member of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Other {
    pub node: NodeId,
    /// Last log index that the node is known to have.
    pub has: u64,
    /// Whether the node is reachable.
    pub up: bool,
}

/// Purge limits of a group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) group: GroupId,
    /// Last index that no reachable node needs.
    pub(crate) upto: u64,
    /// Last index that no other node needs, not even an absent one.
    pub(crate) kept: u64,
    /// Size of the entries that are kept only for absent nodes. Unit: bytes.
    pub(crate) bytes: u64,
}

impl Cut {
    /// Calculates the limits of a log. `purged`: index up to which it is already purged; `flushed`: index up to which this node itself no longer
    /// needs it; `bytes`: returns the size of the entries from an index on.
    pub(crate) fn of(group: GroupId, purged: u64, flushed: u64, others: &[Other], bytes: impl Fn(u64) -> u64) -> Self {
        // A node that lacks purged entries needs a snapshot in any case.
        let served = |other: &&Other| other.has >= purged && other.has > 0;
        let needed = |up: bool| others.iter().filter(served).filter(|other| other.up || !up).map(|other| other.has).fold(flushed, u64::min);
        let (upto, kept) = (needed(true), needed(false));
        Self { group, upto, kept, bytes: if kept < upto { bytes(kept + 1) } else { 0 } }
    }
}

/// Returns the index up to which to purge each log. `budget`: maximum size of the entries that are kept for absent nodes. Unit: bytes.
pub(crate) fn within(mut cuts: Vec<Cut>, budget: u64) -> Vec<(GroupId, u64)> {
    let mut used: u64 = cuts.iter().map(|cut| cut.bytes).sum();
    cuts.sort_by_key(|cut| std::cmp::Reverse(cut.bytes));
    let cut = |cut: Cut| {
        let over = used > budget;
        used -= if over { cut.bytes } else { 0 };
        (cut.group, if over { cut.upto } else { cut.kept })
    };
    cuts.into_iter().map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn other(node: u16, has: u64, up: bool) -> Other {
        Other { node: NodeId(node), has, up }
    }

    #[test]
    fn a_log_stays_for_nodes_that_are_up_and_a_while_for_others() {
        let cut = |others: &[Other]| {
            let cut = Cut::of(GroupId(1), 100, 1_000, others, |from| (1_001 - from) * 10);
            (cut.upto, cut.kept, cut.bytes)
        };
        assert_eq!(cut(&[]), (1_000, 1_000, 0));
        assert_eq!(cut(&[other(2, 900, true), other(3, 2_000, true)]), (900, 900, 0));
        assert_eq!(cut(&[other(2, 900, true), other(3, 500, false)]), (900, 500, 5_000));
        assert_eq!(cut(&[other(2, 99, true), other(3, 0, true)]), (1_000, 1_000, 0), "both need a copy");
        assert_eq!(cut(&[other(2, 100, true)]), (100, 100, 0), "the next entry is still there");
    }

    #[test]
    fn the_largest_logs_go_on_without_nodes_that_are_away_when_the_budget_is_used() {
        let cut = |group, bytes| Cut { group: GroupId(group), upto: 50, kept: 10, bytes };
        let all = vec![cut(1, 100), cut(2, 300), cut(3, 0), cut(4, 200)];
        let cut_at = |budget| {
            let mut cuts = within(all.clone(), budget);
            cuts.sort();
            cuts.into_iter().map(|(_, upto)| upto).collect::<Vec<_>>()
        };
        assert_eq!(cut_at(600), [10, 10, 10, 10]);
        assert_eq!(cut_at(599), [10, 50, 10, 10]);
        assert_eq!(cut_at(299), [10, 50, 10, 50]);
        assert_eq!(cut_at(0), [50, 50, 10, 50]);
    }
}
