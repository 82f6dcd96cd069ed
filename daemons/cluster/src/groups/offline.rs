//! State machines for checks and repairs, while no group is open.

use tokio::sync::watch;
use wk_cluster_state::cluster::{ClusterState, NodeStateMachine};
use wk_cluster_state::group::{GroupPlacement, shard_of_group, slot_group_id};
use wk_cluster_state::messages::ChannelStateMachine;
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::metadata::MetadataStateMachine;
use wk_raft::StateMachine;
use wk_store::{DataDb, GroupId};

use crate::metrics::Metrics;

/// Number of `chan` rows that such a machine caches.
const CACHE_ROWS: usize = 64;

/// Returns a function that creates the state machine of a group. Nothing else learns what that machine does.
pub(crate) fn offline_machine(db: &DataDb, shard_count: u16) -> impl Fn(GroupId) -> Box<dyn StateMachine> {
    let metrics = Metrics::register(&wk_telemetry::Metrics::new());
    move |group| {
        let Some(shard) = shard_of_group(group) else {
            return Box::new(NodeStateMachine::new(db.clone(), ClusterState::default()));
        };
        let placement = GroupPlacement { group, shard, shard_count };
        if group == slot_group_id(shard) {
            return Box::new(MetadataStateMachine::new(placement, db.clone(), metrics.slot_apply.clone()));
        }
        let journal_head = watch::Sender::default();
        let newest_id = NewestIdTracker::default();
        let metrics = metrics.channel_apply.clone();
        Box::new(ChannelStateMachine::new(placement, db.clone(), CACHE_ROWS, journal_head, newest_id, metrics))
    }
}
