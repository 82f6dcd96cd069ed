//! The node: its identity, the node group, the groups of each bucket, the members of the cluster, and the first start
//! after a restore.

mod admission;
pub mod empty_folder;
pub mod identity;
mod lost_entries;
pub(crate) mod machines;
pub(crate) mod rejoin;
pub mod restore;
mod shard_map_codec;
pub mod shards;
pub mod snapshot;
pub(crate) mod startup;
pub mod state_machine;

pub mod catch_up;
mod client_admission;
pub mod clocks;
pub mod failover;
pub mod lock_expiry;
pub mod locks;
pub mod members;
mod membership;
mod node_report;
mod placement;
pub(crate) mod process_problems;
pub mod reconciler;
pub mod remote_processes;
pub mod replicas;

pub use failover::Failover;
pub use identity::{DataLock, Identity, IdentityError};
pub use members::{Member, Members};
pub use placement::Placement;
pub use reconciler::Reconciler;
pub use shards::Shards;
pub use state_machine::{ClusterLayout, ClusterState, NodeStateMachine, describe_command};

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

/// Slot group of a shard. Source: `docs/cluster-internals.md` §2.
pub fn slot_group_id(shard: u16) -> GroupId {
    GroupId(1 + 2 * u32::from(shard))
}

/// Channel group of a shard. Source: `docs/cluster-internals.md` §2.
pub fn channel_group_id(shard: u16) -> GroupId {
    GroupId(2 + 2 * u32::from(shard))
}

/// Shard of a slot or channel group. `None` for the node group.
pub fn shard_of_group(group: GroupId) -> Option<u16> {
    u16::try_from(group.0.checked_sub(1)? / 2).ok()
}
