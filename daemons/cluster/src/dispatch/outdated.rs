//! Refuses reads of a stalled group whose rows may lack acknowledged changes. In a cluster the read barrier does that.

use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::shard_of_group;
use wk_proto::cluster::v1::request::Op;

use super::Dispatcher;
use crate::response::PendingResponse;
use crate::routing::{Route, Sharding, groups_of};

impl Dispatcher {
    /// Answers a read that needs such a group. Any other request is returned.
    pub(super) fn refuse_outdated(&self, op: Op, responder: PendingResponse) -> Option<(Op, PendingResponse)> {
        // Workers need the cursors of all shards to open any of them, and old ones only repeat deliveries.
        if !self.damage.has_damage() || !self.is_sole_voter() || matches!(op, Op::LoadCursors(_)) {
            return Some((op, responder));
        }
        let Route::Read(read_set) = Route::of(&op, Sharding::new(self.shards.shard_count())) else {
            return Some((op, responder));
        };
        let groups = groups_of(&read_set).filter_map(|id| self.shards.shard_group(id));
        let outdated: Vec<_> = groups.filter(|group| self.damage.is_outdated(group)).collect();
        let Some(stall) = outdated.first().and_then(|group| group.stall()) else { return Some((op, responder)) };
        let shards = outdated.iter().filter_map(|group| shard_of_group(group.id())).collect();
        self.refuse_shards(op, shards, RequestRefusal::damaged(&stall.damage), responder);
        None
    }

    fn is_sole_voter(&self) -> bool {
        self.shards.cluster_state().members().voters().len() <= 1
    }
}
