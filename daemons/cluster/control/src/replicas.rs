//! Which nodes have which channel groups, when the number of replicas is limited (`docs/internals/replication.md` §17).
//! A node learns about the groups that it lacks from the states of the other nodes.

use std::sync::Arc;

use wk_cluster_state::cluster::members::Members;
use wk_proto::peer::v1::{GroupMembers, State};
use wk_raft::{CommittedMembers, GroupId};
use wk_types::NodeId;

use crate::limits::REPLICA_SPACE_FACTOR;

/// Estimates for how many further replicas a node has disk space. `all`: the states of the members.
pub fn replica_capacity<'a>(state: &State, all: impl Iterator<Item = &'a State> + Clone) -> usize {
    let stored_bytes = all.clone().map(|state| state.state_bytes).fold(0, u64::saturating_add);
    let replica_count: usize = all.map(|state| state.channel_groups.len()).sum();
    let replica_bytes = stored_bytes / replica_count.max(1) as u64;
    usize::try_from(state.spare_bytes / REPLICA_SPACE_FACTOR / replica_bytes.max(1)).unwrap_or(usize::MAX)
}

/// Members of a group, for the state that is sent to other nodes.
pub fn report_members(group: GroupId, members: CommittedMembers) -> GroupMembers {
    let CommittedMembers { term, index, voters, learners } = members;
    GroupMembers { group: group.0, term, index, voters: encode_ids(voters), learners: encode_ids(learners) }
}

fn encode_ids(nodes: Vec<NodeId>) -> Vec<u32> {
    nodes.into_iter().map(|node| node.0.into()).collect()
}

/// The replicas of all nodes, as their last states show them.
#[derive(Debug, Default)]
pub struct ReplicaView {
    /// The last state of each member that has sent one, and whether it is reachable.
    states: Vec<(NodeId, Arc<State>, bool)>,
}

impl ReplicaView {
    /// `state_of`: the last state of a member, and whether it is reachable. The view is empty if the number of replicas
    /// has never been limited.
    pub fn new(members: &Members, state_of: impl Fn(NodeId) -> Option<(Arc<State>, bool)>) -> Self {
        if members.replication().is_none() {
            return Self { states: Vec::new() };
        }
        let reporting = members.list().iter().map(|member| member.id);
        Self {
            states: reporting.filter_map(|id| state_of(id).map(|(state, reachable)| (id, state, reachable))).collect(),
        }
    }

    pub fn states(&self) -> impl Iterator<Item = &State> + Clone {
        self.states.iter().map(|(_, state, _)| &**state)
    }

    /// Newest committed members of a channel group. `None`: no node has reported the group.
    pub fn members_of(&self, group: GroupId) -> Option<CommittedMembers> {
        let reports = self.states.iter().flat_map(|(_, state, _)| &state.channel_groups);
        let newest =
            reports.filter(|report| report.group == group.0).max_by_key(|report| (report.term, report.index))?;
        let voters = decode_ids(&newest.voters);
        let learners = decode_ids(&newest.learners);
        Some(CommittedMembers { term: newest.term, index: newest.index, voters, learners })
    }

    /// Voters of any group. Empty: they are not known. `local_voters`: those of the local replica, if there is one.
    pub fn voters_of(&self, group: GroupId, local_voters: impl FnOnce() -> Option<Vec<NodeId>>) -> Vec<NodeId> {
        self.members_of(group).map(|members| members.voters).or_else(local_voters).unwrap_or_default()
    }

    /// Applied index of a group on each reachable node. 0: the node has no replica.
    pub fn applied(&self, group: GroupId) -> impl Iterator<Item = (NodeId, u64)> {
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
        let all = members.list();
        let actual = self.members_of(group).unwrap_or_default();
        let planned: Vec<NodeId> = all.iter().map(|member| member.id).filter(|id| members.keeps(*id, group)).collect();
        let replica_count = if replication.factor == 0 { all.len() } else { all.len().min(replication.factor.into()) };
        // If too few nodes stay, each of them keeps everything. Then the replicas of a retiring node cannot move.
        let must_move = |id: &NodeId| replication.retiring.contains(id) && !replication.nodes.is_empty();
        planned.len() == replica_count
            && planned.iter().all(|id| actual.contains(*id) && !must_move(id))
            && actual.voters == members.group_voters(group)
            && self.applied(group).all(|(node, index)| (index > 0) == planned.contains(&node))
    }
}

fn decode_ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().filter_map(|id| u16::try_from(*id).ok()).map(NodeId).collect()
}

#[cfg(test)]
mod tests {
    use wk_cluster_state::cluster::members::MemberChange;
    use wk_cluster_state::group::channel_group_id;

    use super::*;

    #[test]
    fn new_replica_needs_twice_the_average_size() {
        let channel_groups = vec![GroupMembers::default(); 4];
        let all = [State { state_bytes: 400, channel_groups, ..State::default() }, State::default()];
        let capacity = |spare_bytes| replica_capacity(&State { spare_bytes, ..State::default() }, all.iter());
        assert_eq!([0, 199, 200, 600].map(capacity), [0, 0, 1, 3]);
    }

    #[test]
    fn retiring_one_of_three_nodes_with_three_replicas_moves_nothing() {
        let mut members = Members::distributed_for_test(3, &[1]);
        let group = channel_group_id(0);
        assert!(members.apply(MemberChange::SetReplicationFactor(3)));
        assert!(members.apply(MemberChange::Retire(NodeId(3))));
        let report = GroupMembers { group: group.0, voters: vec![1, 2, 3], ..GroupMembers::default() };
        let state = Arc::new(State { channel_groups: vec![report], applied: vec![1; 64], ..State::default() });
        assert!(ReplicaView::new(&members, |_| Some((Arc::clone(&state), true))).is_settled(&members, group));
    }
}
