//! Which nodes have which channel groups, when the number of copies is limited (`docs/cluster-internals.md` §17).
//!
//! A node learns about the groups that it lacks from the states of the other nodes. It deletes a replica when both the
//! shard map and the group itself leave it out.

use std::sync::Arc;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use wk_base::clock::until_next_tick;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::Members;
use wk_cluster_state::group::channel_group_id;
use wk_proto::peer::v1::{GroupMembers, State};
use wk_raft::{CommittedMembers, Group};
use wk_store::GroupId;
use wk_types::NodeId;

use super::reconciler::Reconciler;
use crate::groups::Shards;
use crate::limits::FOLLOWER_LAG_ENTRIES_MAX;

/// Members of a group, for the state that is sent to other nodes. `None`: its replica is still empty.
pub(super) fn report_members(group: &Group) -> Option<GroupMembers> {
    let CommittedMembers { term, index, voters, learners } = group.committed_members()?;
    let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0.into()).collect();
    Some(GroupMembers { group: group.id().0, term, index, voters: ids(voters), learners: ids(learners) })
}

/// The replicas of all nodes, as their last states show them.
#[derive(Debug, Default)]
pub struct ReplicaView {
    /// The last state of each member that has sent one, and whether it is reachable.
    states: Vec<(NodeId, Arc<State>, bool)>,
}

impl ReplicaView {
    /// Newest committed members of a channel group. `None`: no node has reported the group.
    pub fn members_of(&self, group: GroupId) -> Option<CommittedMembers> {
        let reports = self.states.iter().flat_map(|(_, state, _)| &state.channel_groups);
        let newest =
            reports.filter(|report| report.group == group.0).max_by_key(|report| (report.term, report.index))?;
        let ids = |nodes: &[u32]| nodes.iter().filter_map(|id| u16::try_from(*id).ok()).map(NodeId).collect();
        let (voters, learners) = (ids(&newest.voters), ids(&newest.learners));
        Some(CommittedMembers { term: newest.term, index: newest.index, voters, learners })
    }

    /// Voters of any group. Empty: they are not known.
    pub fn voters_of(&self, local: &Shards, group: GroupId) -> Vec<NodeId> {
        let local_voters = || local.groups().get(group).map(|group| group.voters());
        self.members_of(group).map(|members| members.voters).or_else(local_voters).unwrap_or_default()
    }

    /// Applied index of a group on each reachable node. 0: the node has no replica.
    fn applied(&self, group: GroupId) -> impl Iterator<Item = (NodeId, u64)> {
        let reachable = self.states.iter().filter(|(.., is_reachable)| *is_reachable);
        reachable.map(move |(node, state, _)| {
            (*node, usize::try_from(group.0).ok().and_then(|index| state.applied.get(index)).copied().unwrap_or(0))
        })
    }

    /// Reachable voters of a channel group that keep their replicas.
    pub fn sources(&self, members: &Members, group: GroupId) -> Vec<NodeId> {
        let voters = self.members_of(group).unwrap_or_default().voters;
        let with_data = self.applied(group).filter(|(_, index)| *index > 0).map(|(node, _)| node);
        with_data.filter(|node| voters.contains(node) && members.keeps(*node, group)).collect()
    }

    /// Whether the replicas of a channel group are on the right number of nodes, and nowhere else.
    pub fn is_settled(&self, members: &Members, group: GroupId) -> bool {
        let Some(replication) = members.replication() else { return true };
        let (all, actual) = (members.list(), self.members_of(group).unwrap_or_default());
        let planned: Vec<NodeId> = all.iter().map(|member| member.id).filter(|id| members.keeps(*id, group)).collect();
        let copies = if replication.copies == 0 { all.len() } else { all.len().min(replication.copies.into()) };
        planned.len() == copies
            && planned.iter().all(|id| actual.contains(*id) && !replication.retiring.contains(id))
            && actual.voters == members.group_voters(group)
            && self.applied(group).all(|(node, index)| (index > 0) == planned.contains(&node))
    }
}

impl Reconciler {
    /// The replicas of all nodes. The view is empty if the number of copies has never been limited.
    pub fn replica_view(&self, members: &Members) -> ReplicaView {
        let state_of = |id: NodeId| {
            if id == self.local().node {
                return Some((id, self.local().local_state().into(), true));
            }
            let peer = self.links().peer_status(id);
            Some((id, peer.last_state?, peer.silence.is_some_and(|silence| silence <= UNREACHABLE_AFTER)))
        };
        let reporting = members.list().iter().filter(|_| members.replication().is_some());
        ReplicaView { states: reporting.filter_map(|member| state_of(member.id)).collect() }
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
        let (shards, mut known_changes) = (&self.local().shards, 0);
        loop {
            let view = self.replica_view(&shards.cluster_state().members());
            for channel_group in shards.channel_groups() {
                let Some(group) = channel_group.raft_group() else { continue };
                let newest = view.applied(group.id()).map(|(_, index)| index).max().unwrap_or(0);
                let is_close =
                    (newest.saturating_sub(FOLLOWER_LAG_ENTRIES_MAX).max(1)..).contains(&group.applied_index());
                channel_group.set_in_sync(is_close && group.is_replica_intact());
            }
            let states = view.states.iter().map(|(_, state, _)| state);
            let changes = states.clone().map(|state| state.message_changes).fold(0, u64::wrapping_add);
            if std::mem::replace(&mut known_changes, changes) != changes {
                shards.last_change().record_remote(wk_base::clock::unix_ms());
            }
            shards.raise_content_epoch(states.map(|state| state.content_epoch).max().unwrap_or(0));
            tokio::time::sleep(until_next_tick(PEER_STATE_INTERVAL)).await;
        }
    }

    async fn delete_surplus(&self, stop: &CancellationToken) {
        let (local_id, shards) = (self.local().node, &self.local().shards);
        while timeout(until_next_tick(PEER_STATE_INTERVAL), stop.cancelled()).await.is_err() {
            for shard in 0..shards.shard_count() {
                let (members, id) = (shards.cluster_state().members(), channel_group_id(shard));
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
