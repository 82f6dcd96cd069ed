//! Database rows that belong to a group. They are sent as its snapshot.

use wk_store::keys::{self, SysKind};
use wk_store::{Cf, DataDb, GroupRows};
use wk_types::Bucket;

use crate::group::{GroupPlacement, NODE_GROUP};

/// Kind of a group. It determines which column families hold the group's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupKind {
    /// Rows of a slot group.
    Slot,
    /// Rows of a channel group.
    Channel,
}

impl GroupKind {
    fn column_families(self) -> &'static [Cf] {
        match self {
            Self::Slot => &[Cf::Meta],
            Self::Channel => &[Cf::Chan, Cf::Msg, Cf::Idx],
        }
    }

    /// Returns all rows of the group at `placement`.
    #[must_use]
    pub fn rows(self, db: &DataDb, placement: GroupPlacement) -> GroupRows {
        let buckets: Vec<Bucket> = placement.buckets().collect();
        let mut ranges = Vec::new();
        for bucket in &buckets {
            let prefix = bucket.index().to_be_bytes();
            ranges.extend(self.column_families().iter().map(|cf| (*cf, prefix.to_vec(), keys::prefix_end(&prefix))));
        }
        if self == Self::Channel {
            ranges.push((
                Cf::Jrnl,
                keys::jrnl(placement.group, 0).to_vec(),
                keys::jrnl(placement.group, u64::MAX).to_vec(),
            ));
        }
        for kind in [
            SysKind::NextChannelNumber,
            SysKind::Cursors,
            SysKind::JournalHeads,
            SysKind::RemovedSeqMax,
            SysKind::Restores,
            SysKind::RefusedIdMax,
            SysKind::Counts,
            SysKind::Expiry,
        ] {
            let key = keys::sys(kind, placement.group);
            ranges.push((Cf::Sys, key.to_vec(), keys::prefix_end(&key)));
        }
        GroupRows::new(db, placement.group, ranges, buckets)
    }
}

/// Returns all rows of the node group: layout, members, locks and events.
pub fn node_group_rows(db: &DataDb) -> GroupRows {
    let kinds = [SysKind::Identity, SysKind::Members, SysKind::Locks, SysKind::Events];
    GroupRows::new(db, NODE_GROUP, kinds.map(node_group_key_range), Vec::new())
}

fn node_group_key_range(kind: SysKind) -> (Cf, Vec<u8>, Vec<u8>) {
    let key = keys::sys(kind, NODE_GROUP);
    (Cf::Sys, key.to_vec(), keys::prefix_end(&key))
}
