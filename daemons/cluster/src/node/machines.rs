//! State machines for checks and repairs, while no group is open.

use tokio::sync::watch;
use wk_raft::StateMachine;
use wk_store::{DataDb, GroupId};

use super::{ClusterState, NodeStateMachine};
use crate::channel::ChannelStateMachine;
use crate::group::{GroupPlacement, shard_of_group, slot_group_id};
use crate::ids::NewestIdTracker;
use crate::metrics::Metrics;
use crate::shard::SlotStateMachine;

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
            return Box::new(SlotStateMachine::new(placement, db.clone(), metrics.slot_apply.clone()));
        }
        let (journal_head, newest_id) = (watch::Sender::default(), NewestIdTracker::default());
        let metrics = metrics.channel_apply.clone();
        Box::new(ChannelStateMachine::new(placement, db.clone(), CACHE_ROWS, journal_head, newest_id, metrics))
    }
}
