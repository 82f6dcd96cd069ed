//! Decides whether a node that is marked as down may lead the groups of shards. No I/O.

use wk_cluster_state::cluster::members::{Member, Members};
use wk_proto::peer::v1::State;
use wk_types::NodeId;

/// Whether none of a node's processes is older than the last time when it was marked as down.
pub fn has_restarted(member: &Member, state: &State) -> bool {
    !state.starting && state.oldest_session_losses == u64::from(member.session_losses)
}

/// Whether the appends and vote requests of a node are refused in all shards. `state`: the last one that it has sent.
///
/// The workers of a node that is down may not know that they have lost their buckets. The fence ends when they have
/// restarted, and the node knows the current map. It must end then: if the node has the longest log of the remaining
/// voters, no other one can win an election until this node has replicated that log.
pub fn is_fenced(members: &Members, id: NodeId, state: Option<&State>) -> bool {
    let is_harmless = |(member, state)| has_restarted(member, state) && state.known_epoch >= members.table_epoch();
    members.is_down(id) && !members.get(id).zip(state).is_some_and(is_harmless)
}

#[cfg(test)]
mod tests {
    use wk_topology::shard_map::MapChange;

    use super::*;

    #[test]
    fn fence_lasts_until_the_node_has_restarted_with_the_current_map() {
        let mut members = Members::distributed_for_test(3, &[3]);
        let node = NodeId(3);
        assert!(!is_fenced(&members, node, None));
        assert!(members.change_map_for_test(MapChange::Down { node, successors: vec![NodeId(2)] }));
        let restarted = State { oldest_session_losses: 1, known_epoch: members.table_epoch(), ..State::default() };
        assert!(!is_fenced(&members, node, Some(&restarted)));
        assert!(is_fenced(&members, node, None));
        assert!(is_fenced(&members, node, Some(&State { oldest_session_losses: 0, ..restarted.clone() })));
        assert!(is_fenced(&members, node, Some(&State { starting: true, ..restarted.clone() })));
        assert!(is_fenced(&members, node, Some(&State { known_epoch: restarted.known_epoch - 1, ..restarted })));
    }
}
