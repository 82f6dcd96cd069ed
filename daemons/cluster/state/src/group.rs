//! Ids of the raft groups, and the buckets of each group.

use wk_store::GroupId;
use wk_types::Bucket;

/// Raft group of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupPlacement {
    pub group: GroupId,
    /// Shard that the group serves.
    pub shard: u16,
    pub shard_count: u16,
}

impl GroupPlacement {
    /// Buckets of the shard.
    pub fn buckets(self) -> impl Iterator<Item = Bucket> {
        Bucket::all().skip(usize::from(self.shard)).step_by(usize::from(self.shard_count))
    }
}

/// Raft group that agrees on layout and members of the cluster.
pub const NODE_GROUP: GroupId = GroupId(0);

/// Ids of all groups of a cluster, in ascending order.
pub fn all_groups(shard_count: u16) -> impl Iterator<Item = GroupId> {
    (0..=2 * u32::from(shard_count)).map(GroupId)
}

/// Slot group of a shard. Source: `docs/internals/replication.md` §2.
pub fn slot_group_id(shard: u16) -> GroupId {
    GroupId(1 + 2 * u32::from(shard))
}

/// Channel group of a shard. Source: `docs/internals/replication.md` §2.
pub fn channel_group_id(shard: u16) -> GroupId {
    GroupId(2 + 2 * u32::from(shard))
}

/// Shard of a slot or channel group. `None` for the node group.
pub fn shard_of_group(group: GroupId) -> Option<u16> {
    u16::try_from(group.0.checked_sub(1)? / 2).ok()
}

/// Kind of a group by its number.
pub fn group_kind_name(group: u32) -> &'static str {
    match group {
        0 => "node",
        odd if odd % 2 == 1 => "slot",
        _ => "channel",
    }
}
