//! What a node reports about each of its replicas.

use wk_raft::{Group, GroupId};

#[derive(Debug, Clone, Copy)]
pub struct ReplicaSample {
    id: GroupId,
    pub(super) applied: u64,
    /// Index of the last entry if this node leads the group with a valid lease, otherwise 0.
    pub(super) leader_index: u64,
    pub(super) is_intact: bool,
    pub(super) is_stalled: bool,
    pub(super) diverged_at_ms: Option<i64>,
}

impl ReplicaSample {
    pub fn read(group: &Group) -> Self {
        Self {
            id: group.id(),
            applied: group.applied_index(),
            leader_index: group.lease_read_index().map_or(0, |_| group.last_index()),
            is_intact: group.is_replica_intact(),
            is_stalled: group.stall().is_some(),
            diverged_at_ms: group.diverged_at_ms(),
        }
    }
}

/// An index of each group, by group number. It is 0 for missing groups. `replicas` must be sorted.
pub(super) fn indexes_by_group(replicas: &[ReplicaSample], index_of: fn(&ReplicaSample) -> u64) -> Vec<u64> {
    let mut indexes = Vec::with_capacity(replicas.len());
    for replica in replicas {
        indexes.resize(replica.id.0 as usize, 0);
        indexes.push(index_of(replica));
    }
    indexes
}
