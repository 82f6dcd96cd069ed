//! Follows the channel groups that this node lacks, and deletes a replica when both the shard map and the group itself
//! leave it out (`docs/internals/replication.md` §17).

use std::sync::Arc;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use wk_cluster_control::limits::FOLLOWER_LAG_ENTRIES_MAX;
use wk_cluster_control::replicas::ReplicaView;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::Members;
use wk_cluster_state::group::channel_group_id;
use wk_os::clock::until_next_tick;
use wk_proto::peer::v1::State;
use wk_types::NodeId;

use super::reconciler::Reconciler;

impl Reconciler {
    /// The replicas of all nodes. The view is empty if the number of replicas has never been limited.
    pub fn replica_view(&self, members: &Members) -> ReplicaView {
        ReplicaView::new(members, |id| self.last_state_of(id))
    }

    /// The last state that a node has reported, and whether the node is reachable.
    fn last_state_of(&self, id: NodeId) -> Option<(Arc<State>, bool)> {
        if id == self.local().node {
            return Some((self.local().local_state().into(), true));
        }
        let peer = self.links().peer_status(id);
        Some((peer.last_state?, peer.silence.is_some_and(|silence| silence <= UNREACHABLE_AFTER)))
    }

    /// Keeps this node informed about the groups that it lacks, and deletes its surplus replicas. Runs until `stop`.
    pub async fn maintain_replicas(self, stop: CancellationToken) {
        let mut members_rx = self.subscribe_members();
        let is_limited = async { members_rx.wait_for(|members| members.replication().is_some()).await.is_ok() };
        if stop.run_until_cancelled(is_limited).await == Some(true) {
            tokio::join!(stop.run_until_cancelled(self.follow_other_nodes()), self.delete_surplus(&stop));
        }
    }

    async fn follow_other_nodes(&self) {
        let shards = &self.local().shards;
        let mut known_changes = 0;
        loop {
            let view = self.replica_view(&shards.cluster_state().members());
            for channel_group in shards.channel_groups() {
                let Some(group) = channel_group.raft_group() else { continue };
                let newest = view.applied(group.id()).map(|(_, index)| index).max().unwrap_or(0);
                let is_close =
                    (newest.saturating_sub(FOLLOWER_LAG_ENTRIES_MAX).max(1)..).contains(&group.applied_index());
                channel_group.set_in_sync(is_close && group.is_replica_intact());
            }
            let states = view.states();
            let changes = states.clone().map(|state| state.message_changes).fold(0, u64::wrapping_add);
            if std::mem::replace(&mut known_changes, changes) != changes {
                shards.last_change().record_remote(wk_os::clock::unix_ms());
            }
            shards.raise_content_epoch(states.map(|state| state.content_epoch).max().unwrap_or(0));
            tokio::time::sleep(until_next_tick(PEER_STATE_INTERVAL)).await;
        }
    }

    async fn delete_surplus(&self, stop: &CancellationToken) {
        let local_id = self.local().node;
        let shards = &self.local().shards;
        while timeout(until_next_tick(PEER_STATE_INTERVAL), stop.cancelled()).await.is_err() {
            for shard in 0..shards.shard_count() {
                let members = shards.cluster_state().members();
                let id = channel_group_id(shard);
                if !members.keeps(local_id, id)
                    && shards.shard_group(id).is_some()
                    && let Some(proof) = self.replica_view(&members).members_of(id)
                    && !proof.contains(local_id)
                {
                    shards.delete_replica(shard, &proof, stop).await;
                }
            }
        }
    }
}
