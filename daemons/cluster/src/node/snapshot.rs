//! Database rows that belong to a group. They are sent as its snapshot.

use wk_store::keys::{self, SysKind};
use wk_store::{Cf, DataDb, GroupRows};
use wk_types::Bucket;

use crate::node::{GroupPlace, NODE_GROUP};

/// Kind of a group. It determines which column families hold the group's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rows {
    /// Rows of a slot group.
    Metadata,
    /// Rows of a channel group.
    Messages,
}

impl Rows {
    fn families(self) -> &'static [Cf] {
        match self {
            Self::Metadata => &[Cf::Meta],
            Self::Messages => &[Cf::Chan, Cf::Msg, Cf::Idx],
        }
    }

    /// Returns all rows of the group at `place`.
    #[must_use]
    pub fn of(self, db: &DataDb, place: GroupPlace) -> GroupRows {
        let buckets: Vec<Bucket> = place.buckets().collect();
        let mut ranges = Vec::new();
        for bucket in &buckets {
            let prefix = bucket.index().to_be_bytes();
            ranges.extend(self.families().iter().map(|cf| (*cf, prefix.to_vec(), keys::prefix_end(&prefix))));
        }
        if self == Self::Messages {
            ranges.push((Cf::Jrnl, keys::jrnl(place.group, 0).to_vec(), keys::jrnl(place.group, u64::MAX).to_vec()));
        }
        for kind in [SysKind::Allocator, SysKind::Cursors, SysKind::Newest, SysKind::Retired, SysKind::Restored] {
            let key = keys::sys(kind, place.group);
            ranges.push((Cf::Sys, key.to_vec(), keys::prefix_end(&key)));
        }
        GroupRows::new(db, place.group, ranges, buckets)
    }
}

/// Returns all rows of the node group: layout and members.
pub fn of_nodes(db: &DataDb) -> GroupRows {
    let row = |kind| {
        let key = keys::sys(kind, NODE_GROUP);
        (Cf::Sys, key.to_vec(), keys::prefix_end(&key))
    };
    GroupRows::new(db, NODE_GROUP, [SysKind::Identity, SysKind::Members].map(row), Vec::new())
}
