//! Tells operators what happens to the replicas of a node that is down.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_cluster_control::replicas::replica_capacity;
use wk_cluster_state::cluster::members::Members;
use wk_cluster_state::group::channel_group_id;
use wk_proto::peer::v1::State;
use wk_proto::{Reason, reasons};
use wk_types::NodeId;

/// The planned and the actual replicas of a cluster.
pub(super) struct ReplicaStatus<'a> {
    pub(super) members: &'a Members,
    /// Voters of each group, by its number. They are empty if they are not known.
    pub(super) voter_sets: &'a [Vec<NodeId>],
    /// States of the reachable nodes.
    pub(super) states: &'a BTreeMap<NodeId, &'a State>,
    /// `cluster.replaceAfter`.
    pub(super) replace_after: Option<Duration>,
}

pub(super) struct Replacement {
    /// Number of shards that still count on a replica on the node.
    pub(super) remaining_shards: u32,
    pub(super) note: Reason,
}

/// Nodes of the messages of one shard.
struct ShardNodes<'a> {
    planned: &'a [NodeId],
    voters: &'a [NodeId],
}

impl ReplicaStatus<'_> {
    /// `None`: the node is up, or every node keeps all messages.
    pub(super) fn replacement(&self, id: NodeId) -> Option<Replacement> {
        let plan = &self.members.replication()?.nodes;
        if plan.is_empty() || !self.members.is_down(id) {
            return None;
        }
        let shards = (0..).zip(plan).map(|(shard, planned)| self.shard_nodes(shard, planned));
        let remaining: Vec<ShardNodes<'_>> = shards.filter(|shard| shard.voters.contains(&id)).collect();
        let has_unmoved = remaining.iter().any(|shard| shard.planned.contains(&id));
        let note = match self.replace_after {
            _ if remaining.is_empty() => reasons::replacement_done(),
            _ if !remaining.iter().all(|shard| self.has_quorum(shard)) => reasons::replacement_lacks_quorum(),
            None if has_unmoved => reasons::replacement_off(),
            _ if !remaining.iter().all(|shard| self.has_receiver(shard, id)) => reasons::replacement_lacks_node(),
            Some(delay) if has_unmoved => reasons::replacement_pending(delay.as_secs()),
            _ => reasons::replacement_running(),
        };
        Some(Replacement { remaining_shards: u32::try_from(remaining.len()).unwrap_or(u32::MAX), note })
    }

    /// If no node has reported the voters, the plan is assumed.
    fn shard_nodes<'a>(&'a self, shard: u16, planned: &'a [NodeId]) -> ShardNodes<'a> {
        let reported = usize::try_from(channel_group_id(shard).0).ok().and_then(|group| self.voter_sets.get(group));
        ShardNodes { planned, voters: reported.filter(|voters| !voters.is_empty()).map_or(planned, Vec::as_slice) }
    }

    fn has_quorum(&self, shard: &ShardNodes<'_>) -> bool {
        shard.voters.iter().filter(|id| self.states.contains_key(id)).count() > shard.voters.len() / 2
    }

    /// Whether any node can take the replica of the node `from`.
    fn has_receiver(&self, shard: &ShardNodes<'_>, from: NodeId) -> bool {
        self.states.iter().any(|(to, state)| self.can_receive(shard, from, *to, state))
    }

    fn can_receive(&self, shard: &ShardNodes<'_>, from: NodeId, to: NodeId, state: &State) -> bool {
        let can_store = state.cannot_store.is_empty() && state.snapshot_refusal.is_empty();
        if self.members.is_down(to) || !can_store {
            return false;
        }
        match shard.planned.contains(&to) {
            // During a change, the old and the new node both vote.
            true => !shard.voters.contains(&to) || shard.voters.len() > shard.planned.len(),
            false => {
                self.members.zones().spread_gain(shard.voters, from, to).is_ge()
                    && replica_capacity(state, self.states.values().copied()) > 0
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_cluster_state::cluster::members::MemberChange;
    use wk_topology::shard_map::MapChange;

    use super::*;

    const DEAD: NodeId = NodeId(3);

    /// Code of the note for the dead one of five nodes. Nodes 1 and 5 share a zone.
    fn note(planned: [u16; 3], voters: &[u16], reachable: &[u16], replace_after_s: Option<u64>) -> String {
        let mut members = Members::distributed_for_test(5, &[1]);
        assert!(members.apply(MemberChange::SetReplicationFactor(3)));
        assert!([1, 5].into_iter().all(|id| members.apply(MemberChange::SetZone(NodeId(id), "a".into()))));
        assert!(members.change_map_for_test(MapChange::Replicas(vec![planned.map(NodeId).into()])));
        assert!(members.change_map_for_test(MapChange::Down { node: DEAD, successors: vec![NodeId(1)] }));
        let state = State { spare_bytes: 1 << 30, ..State::default() };
        let status = ReplicaStatus {
            members: &members,
            voter_sets: &[Vec::new(), Vec::new(), voters.iter().copied().map(NodeId).collect()],
            states: &reachable.iter().map(|id| (NodeId(*id), &state)).collect(),
            replace_after: replace_after_s.map(Duration::from_secs),
        };
        assert!(status.replacement(NodeId(1)).is_none());
        status.replacement(DEAD).unwrap().note.code
    }

    #[test]
    fn node_is_replaced_only_when_the_voters_have_changed() {
        assert_eq!(note([1, 2, 3], &[1, 2, 3], &[1, 2, 4], Some(60)), "replacement_pending");
        assert_eq!(note([1, 2, 4], &[1, 2, 3], &[1, 2, 4], Some(60)), "replacement_running");
        assert_eq!(note([1, 2, 4], &[1, 2, 3, 4], &[1, 2, 4], Some(60)), "replacement_running");
        assert_eq!(note([1, 2, 4], &[1, 2, 4], &[1, 2, 4], Some(60)), reasons::REPLACEMENT_DONE);
    }

    #[test]
    fn note_says_why_replicas_stay() {
        assert_eq!(note([1, 2, 3], &[1, 2, 3], &[1, 2, 4], None), "replacement_off");
        assert_eq!(note([1, 2, 3], &[1, 2, 3], &[1, 2, 5], Some(60)), "replacement_lacks_node");
        assert_eq!(note([1, 2, 3], &[1, 2, 3], &[1, 4, 5], Some(60)), "replacement_lacks_quorum");
        assert_eq!(note([1, 2, 3], &[], &[4, 5], Some(60)), "replacement_lacks_quorum");
    }
}
