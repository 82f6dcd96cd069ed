//! Decides when this node has caught up after its start, so that a rolling update may stop the next node.
//! `/readyz?copy=whole` reports the result.

use std::collections::HashMap;

use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::cluster::members::Members;
use wk_cluster_state::group::{all_groups, channel_group_id};
use wk_raft::CommittedMembers;
use wk_store::GroupId;
use wk_types::NodeId;

use super::reconciler::Reconciler;

/// Progress of this node since the start of this process.
#[derive(Debug, Default)]
pub struct CatchUp {
    /// For each group, the applied index that the local replica has to reach. It is from the previous round, because
    /// under load a replica is always a little behind. A target that was reached stays.
    targets: HashMap<GroupId, u64>,
    is_done: bool,
}

/// What this node knows about a raft group.
#[derive(Debug, Clone)]
struct GroupView {
    id: GroupId,
    /// Committed members: as the local replica has them, or else as other nodes report them.
    members: CommittedMembers,
    /// Applied index of the local replica. 0: it is missing, empty or damaged.
    applied: u64,
    /// Applied index on each other node that is reachable and has a replica.
    peers: Vec<(NodeId, u64)>,
}

impl CatchUp {
    /// Checks the progress. True once this node has been whole, whatever happens later.
    pub fn poll(&mut self, reconciler: &Reconciler) -> bool {
        if !self.is_done {
            // Read the members last, so that they are at least as new as the applied index of the node group.
            let local = reconciler.local();
            let groups = group_views(reconciler);
            let members = local.cluster_state.members();
            self.is_done = match members.list() {
                // A node that joins also knows no members at first, but it does not lead.
                [] => local.node_group.is_leader(),
                // A node that replaces another one gets its votes only when that one is removed.
                _ => self.step(local.node, &members, &groups) && reconciler.predecessors(&members).is_empty(),
            };
        }
        self.is_done
    }

    /// Updates the targets, and returns whether the node `local_id` is whole.
    fn step(&mut self, local_id: NodeId, members: &Members, groups: &[GroupView]) -> bool {
        let mut is_whole = members.get(local_id).is_some_and(|member| member.is_synced) && !members.is_down(local_id);
        for group in groups.iter().filter(|group| members.keeps(local_id, group.id)) {
            let has_role = match members.group_voters(group.id).contains(&local_id) {
                true => group.members.voters.contains(&local_id),
                false => group.members.contains(local_id),
            };
            let has_reached = self.targets.get(&group.id).is_some_and(|target| group.applied >= *target);
            if !has_reached && let Some(newest) = group.newest_index(local_id) {
                self.targets.insert(group.id, newest);
            }
            is_whole &= has_role && has_reached;
        }
        is_whole && !lacks_replicas(members, groups)
    }
}

impl GroupView {
    /// Highest applied index of all replicas. `None`: the state of a majority of the voters is not known.
    fn newest_index(&self, local_id: NodeId) -> Option<u64> {
        let is_known = |id: &&NodeId| **id == local_id || self.peers.iter().any(|(peer, _)| peer == *id);
        let has_majority = self.members.voters.iter().filter(is_known).count() > self.members.voters.len() / 2;
        has_majority.then(|| self.peers.iter().map(|(_, index)| *index).fold(self.applied.max(1), u64::max))
    }
}

/// Whether the number of replicas is limited, and a shard has too few replicas. That is so after this node has replaced
/// a member, and before the planner has given the replicas of that member to this node or to others.
fn lacks_replicas(members: &Members, groups: &[GroupView]) -> bool {
    let Some(replication) = members.replication() else { return false };
    let replicas_min = members.list().len().min(replication.factor.into());
    let is_limited = |id: GroupId| (0..).zip(&replication.nodes).any(|(shard, _)| channel_group_id(shard) == id);
    let count_replicas =
        |group: &GroupView| group.members.voters.iter().filter(|id| members.get(**id).is_some()).count();
    groups.iter().any(|group| is_limited(group.id) && count_replicas(group) < replicas_min)
}

/// Returns all groups of the cluster, also those that this node does not keep.
fn group_views(reconciler: &Reconciler) -> Vec<GroupView> {
    let local = reconciler.local();
    let links = reconciler.links();
    let members = local.cluster_state.members();
    let replicas = reconciler.replica_view(&members);
    let mut reports: Vec<(NodeId, Vec<u64>)> = Vec::new();
    for member in members.list().iter().filter(|member| member.id != local.node) {
        let peer = links.peer_status(member.id);
        if peer.silence.is_some_and(|silence| silence <= UNREACHABLE_AFTER)
            && let Some(state) = peer.last_state
        {
            reports.push((member.id, state.applied.clone()));
        }
    }
    let mut views = Vec::new();
    for (index, id) in all_groups(local.shards.shard_count()).enumerate() {
        let replica = local.shards.groups().get(id).filter(|group| group.is_replica_intact());
        let peers = reports.iter().filter_map(|(node, applied)| Some((*node, *applied.get(index)?)));
        let local_members = match &replica {
            Some(group) if members.keeps(local.node, id) => group.committed_members(),
            _ => None,
        };
        views.push(GroupView {
            id,
            members: local_members.or_else(|| replicas.members_of(id)).unwrap_or_default(),
            applied: replica.map_or(0, |group| group.applied_index()),
            peers: peers.filter(|(_, applied)| *applied > 0).collect(),
        });
    }
    views
}

#[cfg(test)]
mod tests {
    use wk_cluster_state::cluster::members::{Member, MemberChange};
    use wk_topology::shard_map::MapChange;

    use super::*;

    fn group(voters: &[u16], learners: &[u16], applied: u64, peers: &[(u16, u64)]) -> GroupView {
        let ids = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect();
        GroupView {
            id: GroupId(0),
            members: CommittedMembers { voters: ids(voters), learners: ids(learners), ..CommittedMembers::default() },
            applied,
            peers: peers.iter().map(|(node, index)| (NodeId(*node), *index)).collect(),
        }
    }

    /// Result of the second round. The first one only sets the targets.
    fn is_whole(node: u16, members: &Members, groups: &[GroupView]) -> bool {
        let mut catch_up = CatchUp::default();
        assert!(!catch_up.step(NodeId(node), members, groups));
        catch_up.step(NodeId(node), members, groups)
    }

    #[test]
    fn voter_needs_its_vote_and_all_entries() {
        let is_third_whole = |group| is_whole(3, &Members::for_test(3), &[group]);
        assert!(is_third_whole(group(&[1, 2, 3], &[], 9, &[(1, 9), (2, 9)])));
        assert!(is_third_whole(group(&[1, 2, 3], &[], 9, &[(1, 9)])), "one peer may be down");
        assert!(!is_third_whole(group(&[1, 2, 3], &[], 9, &[])), "no peer reports its applied index");
        assert!(!is_third_whole(group(&[1, 2, 3], &[], 8, &[(1, 8), (2, 9)])));
        assert!(!is_third_whole(group(&[1], &[2, 3], 9, &[(1, 9), (2, 9)])));
        assert!(!is_third_whole(group(&[], &[], 0, &[(1, 9), (2, 9)])));
    }

    #[test]
    fn non_voter_needs_only_its_replicas() {
        assert!(is_whole(2, &Members::for_test(2), &[group(&[1], &[2], 9, &[(1, 9)])]));
        assert!(is_whole(1, &Members::for_test(2), &[group(&[1], &[2], 9, &[])]), "a sole voter needs no peer");
        let of_sixteen = group(&[1, 2, 3, 4, 5], &[16], 9, &[(1, 9), (2, 9), (3, 9)]);
        assert!(is_whole(16, &Members::for_test(16), &[of_sixteen]));
        let mut members = Members::for_test(2);
        let founder = members.list()[0].clone();
        assert!(members.apply(MemberChange::Join { joiner: Member { id: NodeId(3), ..founder.clone() }, founder }));
        assert!(!is_whole(3, &members, &[group(&[1], &[2, 3], 9, &[(1, 9)])]), "the leader has not confirmed it");
    }

    #[test]
    fn replica_under_load_is_whole_when_it_is_one_round_behind() {
        let members = Members::for_test(3);
        let mut catch_up = CatchUp::default();
        let mut step = |own, other| catch_up.step(NodeId(3), &members, &[group(&[1, 2, 3], &[], own, &[(1, other)])]);
        assert_eq!([step(10, 500), step(400, 900), step(800, 1300), step(1350, 1700)], [false, false, false, true]);
    }

    #[test]
    fn limited_replicas_must_exist_on_members() {
        let mut members = Members::distributed_for_test(5, &[1]);
        assert!(members.apply(MemberChange::SetReplicationFactor(3)));
        assert!(members.change_map_for_test(MapChange::Replicas(vec![[1, 2, 3].map(NodeId).into()])));
        let messages = |voters: &[u16]| [GroupView { id: channel_group_id(0), ..group(voters, &[], 0, &[(1, 9)]) }];
        let is_fifth_whole = |members: &Members, voters| CatchUp::default().step(NodeId(5), members, &messages(voters));
        assert!(is_fifth_whole(&members, &[1, 2, 3]), "it keeps no messages of this shard");
        assert!(members.apply(MemberChange::Leave(NodeId(3))));
        assert!(!is_fifth_whole(&members, &[1, 2, 3]));
        assert!(is_fifth_whole(&members, &[1, 2, 4]));
    }
}
