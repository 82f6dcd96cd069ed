//! Prepares a group whose state comes from a backup. Its log does not exist any more, and its other members do not
//! belong to the new cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use wk_store::{Durability, GroupId, LogWrite, MetaTag};
use wk_types::NodeId;

use super::{applied_decode, applied_encode, log_id_encode, vote_encode};
use crate::types::{Membership, StoredMembership, Vote, to_raw_node_id};

/// Initial state of a restored group.
#[derive(Debug, Clone)]
pub struct RestoredGroup {
    /// Applied record in which this node is the only member.
    pub applied_record: Bytes,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Empty log that continues after this entry.
    pub log_write: LogWrite,
}

impl RestoredGroup {
    /// Makes `node` the only member. `applied_record`: applied record of the backup. `None`: it cannot be decoded.
    #[must_use]
    pub fn from_backup(group: GroupId, applied_record: Bytes, node: NodeId) -> Option<Self> {
        let (applied, members) = applied_decode(applied_record)?;
        let applied = applied?;
        let node = to_raw_node_id(node);
        let sole_member = Membership::new_with_defaults(vec![BTreeSet::from([node])], [node]);
        let applied_record = applied_encode(Some(&applied), &StoredMembership::new(*members.log_id(), sole_member));
        let mut log_write = LogWrite::new(group, Durability::Synced);
        // Start with the term of the restored state. A lower term would make new entries count as older than the
        // restored ones.
        log_write.meta.push((MetaTag::Vote, vote_encode(&Vote::new(applied.leader_id.term, node))));
        log_write.meta.push((MetaTag::Purged, log_id_encode(&applied)));
        Some(Self { applied_record, applied_index: applied.index, log_write })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{log_id, log_id_decode, vote_decode};
    use crate::group::is_sole_member;

    #[test]
    fn restore_shrinks_membership_to_one_node() {
        let three_voters = Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3])], [1, 2, 3]);
        let applied_record =
            applied_encode(Some(&log_id(5, 70)), &StoredMembership::new(Some(log_id(2, 3)), three_voters));
        let restored = RestoredGroup::from_backup(GroupId(4), applied_record, NodeId(9)).expect("a record");
        let (applied, members) = applied_decode(restored.applied_record.clone()).expect("a record");
        assert_eq!((applied, restored.applied_index), (Some(log_id(5, 70)), 70));
        assert!(is_sole_member(members.membership(), NodeId(9)));
        let meta = |tag| {
            restored
                .log_write
                .meta
                .iter()
                .find(|(row_tag, _)| *row_tag == tag)
                .map(|(_, value)| value.clone())
                .expect("a value")
        };
        assert_eq!(log_id_decode(meta(MetaTag::Purged)), Some(log_id(5, 70)));
        assert_eq!(vote_decode(meta(MetaTag::Vote)), Some(Vote::new(5, 9)));
        let restored_twice =
            RestoredGroup::from_backup(GroupId(4), restored.applied_record.clone(), NodeId(9)).expect("a record");
        assert_eq!(restored_twice.applied_record, restored.applied_record, "it can be done twice");
        assert!(RestoredGroup::from_backup(GroupId(4), Bytes::from_static(b"x"), NodeId(9)).is_none());
    }
}
