//! Relays to a node what it misses because of faulty links. No I/O.
//!
//! - **The members.** A node that does not reach the leader of the node group cannot learn from its log that it is
//!   marked as down. It would stay fenced ([`crate::fence`]), and block every shard of which it has the longest log. So
//!   the nodes that reach it relay their members, which are committed.
//! - **The states of other nodes.** With them, the planner can tell that the cluster would work better without its own
//!   node, and a node that is down can tell which shards work.

use std::collections::BTreeMap;
use std::sync::Arc;

use wk_cluster_state::cluster::members::Members;
use wk_proto::peer::v1::State;
use wk_types::NodeId;

/// The newest members that other nodes have relayed to this process.
#[derive(Debug, Default)]
pub(crate) struct MembersRelay {
    received: Option<Arc<Members>>,
}

impl MembersRelay {
    /// Keeps the members of a message, if they are newer and mark this node as down.
    pub(crate) fn record(&mut self, local_id: NodeId, message: &State) {
        let is_newer = |epoch| self.received.as_ref().is_none_or(|members| members.table_epoch() < epoch);
        if !message.relayed_members.is_empty()
            && is_newer(message.known_epoch)
            && let Ok(members) = Members::decode(&message.relayed_members)
            && members.is_down(local_id)
        {
            self.received = Some(members.into());
        }
    }

    /// Returns the relayed members while they are newer than the `applied` ones.
    pub(crate) fn newest(&self, applied: Arc<Members>) -> Arc<Members> {
        self.received.clone().filter(|members| members.table_epoch() > applied.table_epoch()).unwrap_or(applied)
    }
}

/// Value of [`State::relayed_members`]. `reachable`: the last states of the nodes that would receive it.
pub(crate) fn encode_if_needed<'a>(
    members: &Members,
    mut reachable: impl Iterator<Item = (NodeId, &'a State)>,
) -> Vec<u8> {
    let is_needed = reachable.any(|(id, state)| members.is_down(id) && state.known_epoch < members.table_epoch());
    if is_needed { members.encode_row().into() } else { Vec::new() }
}

/// States that `receiver` lacks. Of the nodes that reach both ends of a faulty link, the one with the lowest id relays
/// them, so no node gets more states than without the fault. `state_of`: the state of a `responsive` node.
pub(crate) fn missing_states<'a>(
    local_id: NodeId,
    receiver: NodeId,
    responsive: &[u32],
    state_of: impl Fn(u32) -> Option<&'a State>,
) -> BTreeMap<u32, State> {
    let receiver = u32::from(receiver.0);
    let Some(State { responsive: reached, .. }) = state_of(receiver) else { return BTreeMap::new() };
    let relay_node = |state: &State| state.responsive.iter().copied().filter(|id| reached.contains(id)).min();
    let mut missing = BTreeMap::new();
    for &id in responsive {
        if id != receiver
            && !reached.contains(&id)
            && let Some(state) = state_of(id)
            && relay_node(state) == Some(local_id.0.into())
        {
            missing.insert(id, State { relayed_states: BTreeMap::new(), relayed_members: Vec::new(), ..state.clone() });
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use wk_topology::shard_map::MapChange;

    use super::*;

    #[test]
    fn missing_state_is_relayed_by_one_node_for_one_hop() {
        // Nodes 1 and 4 do not reach each other.
        let states = [vec![2, 3], vec![1, 3, 4], vec![1, 2, 4], vec![2, 3]].map(|responsive| State {
            responsive,
            relayed_states: [(9, State::default())].into(),
            ..State::default()
        });
        let relayed = |from: u16, to: u16| {
            let responsive = &states[usize::from(from) - 1].responsive;
            missing_states(NodeId(from), NodeId(to), responsive, |id| states.get(id as usize - 1))
        };
        assert_eq!(relayed(2, 1), [(4, State { responsive: vec![2, 3], ..State::default() })].into());
        assert!(relayed(3, 1).is_empty());
        assert!(relayed(2, 3).is_empty());
    }

    #[test]
    fn node_that_is_down_uses_relayed_members_until_its_log_has_caught_up() {
        let node = NodeId(3);
        let old = Arc::new(Members::distributed_for_test(3, &[3]));
        let mut new = Members::clone(&old);
        assert!(new.change_map_for_test(MapChange::Down { node, successors: vec![NodeId(2)] }));
        let message_for = |receiver: &Members| {
            let state = State { known_epoch: receiver.table_epoch(), ..State::default() };
            let relayed_members = encode_if_needed(&new, [(node, &state)].into_iter());
            State { known_epoch: new.table_epoch(), relayed_members, ..State::default() }
        };
        assert!(message_for(&new).relayed_members.is_empty());

        let mut relay = MembersRelay::default();
        relay.record(NodeId(2), &message_for(&old));
        assert_eq!(relay.newest(Arc::clone(&old)), old, "a node that is up follows its own log");
        relay.record(node, &message_for(&old));
        relay.record(node, &message_for(&new));
        assert_eq!(*relay.newest(old), new);

        assert!(new.change_map_for_test(MapChange::Up(node)));
        assert_eq!(*relay.newest(new.clone().into()), new);
    }
}
