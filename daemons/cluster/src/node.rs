//! The node: its identity, the node group, the groups of each bucket, the members of the cluster, and the first start after a restore.

pub mod identity;
mod lacks;
pub mod machine;
pub(crate) mod opening;
pub mod restored;
pub mod shards;
pub mod snapshot;
pub mod vacant;

pub mod around;
pub mod clocks;
mod company;
pub mod members;
pub mod steward;
pub mod takeover;
pub(crate) mod troubles;

pub use identity::{DataLock, Identity, IdentityError};
pub use machine::{Layout, NodeMachine, SharedLayout, describe};
pub use members::{Member, Members};
pub use shards::Shards;
pub use steward::Steward;
pub use takeover::Takeover;

use wk_store::GroupId;
use wk_types::Bucket;

/// Raft group of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupPlace {
    pub group: GroupId,
    /// Shard that the group serves.
    pub shard: u16,
    pub shards: u16,
}

impl GroupPlace {
    /// Buckets of the shard.
    pub fn buckets(self) -> impl Iterator<Item = Bucket> {
        Bucket::all().skip(usize::from(self.shard)).step_by(usize::from(self.shards))
    }
}

/// Raft group that agrees on layout and members of the cluster.
pub const NODE_GROUP: GroupId = GroupId(0);

/// Slot group of a shard. Source: `docs/cluster.md` §2.
pub fn slot_group(shard: u16) -> GroupId {
    GroupId(1 + 2 * u32::from(shard))
}

/// Channel group of a shard. Source: `docs/cluster.md` §2.
pub fn channel_group(shard: u16) -> GroupId {
    GroupId(2 + 2 * u32::from(shard))
}
