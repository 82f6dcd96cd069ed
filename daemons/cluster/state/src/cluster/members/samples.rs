//! Members for the tests of this crate and of the daemon.

#![expect(clippy::missing_panics_doc, clippy::unwrap_used, reason = "only tests call this")]

use wk_topology::shard_map::MapChange;
use wk_types::NodeId;

use super::{Member, MemberChange, Members};

impl Members {
    /// Nodes 1 to `count`. Node 1 serves.
    pub fn for_test(count: u16) -> Self {
        let mut members = Self::default();
        for id in 2..=count {
            assert!(members.apply(MemberChange::Join { founder: member(1), joiner: member(id) }));
            assert!(members.apply(MemberChange::Synced(NodeId(id))));
        }
        members
    }

    /// Like [`Members::for_test`], with one shard on each of `owners`.
    pub fn distributed_for_test(count: u16, owners: &[u16]) -> Self {
        let mut members = Self::for_test(count);
        assert!(members.apply(MemberChange::Distribute { shard_count: u16::try_from(owners.len()).unwrap() }));
        assert!(members.change_map_for_test(MapChange::Plan(owners.iter().copied().map(NodeId).collect())));
        for pool in wk_types::Pool::ALL {
            assert!(members.change_map_for_test(MapChange::Hold(pool)));
            assert!(members.change_map_for_test(MapChange::Switch));
        }
        members
    }

    pub fn change_map_for_test(&mut self, change: MapChange) -> bool {
        let epoch = self.shard_map.as_ref().unwrap().epoch;
        self.apply(MemberChange::ShardMap { epoch, change, blame: None })
    }
}

fn member(id: u16) -> Member {
    Member { id: NodeId(id), address: "a:1".into(), join_nonce: 5, is_synced: false, drained: false, session_losses: 0 }
}
