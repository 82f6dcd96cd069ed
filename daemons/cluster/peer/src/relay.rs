//! Tells a node that it is marked as down when it does not reach the leader of the node group. No I/O.
//!
//! That node cannot learn it from its log. It would stay fenced ([`crate::fence`]), and block every shard of which it
//! has the longest log. So the nodes that reach it relay their members, which are committed.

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
    // UNTIL 0.6: the lower bound. A node of 0.4 reports no epoch, and ignores the members.
    let is_needed =
        reachable.any(|(id, state)| members.is_down(id) && (1..members.table_epoch()).contains(&state.known_epoch));
    if is_needed { members.encode_row().into() } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use wk_node::shard_map::MapChange;

    use super::*;

    #[test]
    fn node_that_is_down_uses_relayed_members_until_its_log_has_caught_up() {
        let (node, old) = (NodeId(3), Arc::new(Members::distributed_for_test(3, &[3])));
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
