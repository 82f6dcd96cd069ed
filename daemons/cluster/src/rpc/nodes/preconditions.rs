//! Decides whether the list of nodes can be changed now, and explains why not.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_cluster_control::session_loss::session_loss_change;
use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_types::NodeId;

use crate::limits::FORCED_RECONNECT_COOLDOWN;

/// Change that makes the clients of a node reconnect, because its network is too slow. `None`: node `local_id` does not
/// serve, or these clients were already made to reconnect recently. `since_last`: time since that happened.
pub(super) fn slow_node_reconnect(
    members: &Members,
    local_id: NodeId,
    member: &Member,
    peer: &PeerStatus,
    since_last: Option<Duration>,
) -> Option<MemberChange> {
    let is_allowed = members.serving_node() == Some(local_id)
        && member.id != local_id
        && since_last.is_none_or(|since_last| since_last > FORCED_RECONNECT_COOLDOWN);
    if is_allowed { session_loss_change(member, peer) } else { None }
}

/// Voters of a group that would have no majority if only the nodes in `remains` remained.
fn voters_without_quorum(group_voters: &[Vec<NodeId>], remains: impl Fn(NodeId) -> bool) -> Option<&[NodeId]> {
    // A new replica does not know its voters yet.
    let mut known_voters = group_voters.iter().filter(|voters| !voters.is_empty());
    known_voters.find(|voters| voters.iter().filter(|id| remains(**id)).count() <= voters.len() / 2).map(Vec::as_slice)
}

/// Explains why nothing can be changed now. `group_voters` begins with the node group. `is_reachable`: whether a node
/// is reachable.
pub(super) fn quorum_blocker(group_voters: &[Vec<NodeId>], is_reachable: impl Fn(NodeId) -> bool) -> Option<String> {
    let (node_group, shard_groups) = group_voters.split_at_checked(1)?;
    if let Some(voters) = voters_without_quorum(node_group, &is_reachable) {
        return Some(format!(
            "no majority to change anything: of the {} voters, these are unreachable: {}. Bring them back. If they are \
             lost for good: `wkctl backup --rescue` on a node that is left, then `wkctl restore` on a new machine",
            voters.len(),
            unreachable_ids(voters, &is_reachable).join(", ")
        ));
    }
    voters_without_quorum(shard_groups, &is_reachable)?;
    let nodes = unreachable_ids(&shard_groups.concat(), &is_reachable);
    Some(format!(
        "some shards have no majority, because these nodes are unreachable: {}. Bring them back. If they are lost for \
         good, `wkctl nodes remove {} --force` shows how the shards can continue without them",
        nodes.join(", "),
        nodes.join(" ")
    ))
}

fn unreachable_ids(voters: &[NodeId], is_reachable: impl Fn(NodeId) -> bool) -> Vec<String> {
    let ids: BTreeSet<NodeId> = voters.iter().copied().filter(|id| !is_reachable(*id)).collect();
    ids.iter().map(NodeId::to_string).collect()
}

/// Explains why a node cannot be removed now: without it, a group would have no majority. Voters that were removed but
/// are still in a group do not count. `is_reachable`: whether a node is reachable.
pub(super) fn removal_blocker(
    members: &Members,
    id: NodeId,
    group_voters: &[Vec<NodeId>],
    is_reachable: impl Fn(NodeId) -> bool,
) -> Option<String> {
    let remains = |other: NodeId| other != id && members.get(other).is_some() && is_reachable(other);
    let voters = voters_without_quorum(group_voters, remains)?;
    let unreachable = voters.iter().find(|other| members.get(**other).is_some() && !is_reachable(**other));
    Some(match unreachable {
        Some(unreachable) => format!(
            "no data could be stored without node {id}, because node {unreachable} is unreachable: bring that \
             one back, or remove it first with `wkctl nodes remove {unreachable}`"
        ),
        None => {
            format!(
                "node {id} is still needed, because the previous node is still being removed: try again in some seconds"
            )
        }
    })
}

/// Explains why an earlier join or removal is not complete yet. The node that is `leaving` need not be complete. While
/// any node is unreachable there is nothing to wait for, because votes and replicas may only settle after its removal.
pub(super) fn incomplete_replicas(status: &pb::NodesReply, leaving: Option<NodeId>) -> Option<String> {
    let is_reachable = |node: &pb::NodeState| node.silent_ms.is_some_and(|ms| ms <= millis(UNREACHABLE_AFTER));
    let is_leaving = |node: &pb::NodeState| leaving.is_some_and(|id| node.id == u32::from(id.0));
    if !status.nodes.iter().all(is_reachable) {
        return None;
    }
    if let Some(voter) = status.voters.iter().find(|id| status.nodes.iter().all(|node| node.id != **id)) {
        return Some(format!("the votes of the removed node {voter} are still moving"));
    }
    if let Some(node) = status.nodes.iter().find(|node| !node.has_all_replicas && !is_leaving(node)) {
        return Some(format!("the replicas of node {} are not complete yet", node.id));
    }
    if status.shards_moving > 0 {
        return Some(format!("the replicas of {} shards are still moving", status.shards_moving));
    }
    None
}

/// Explains why no other node can serve now. `is_reachable`: whether a node is reachable.
pub(super) fn failover_blocker(members: &Members, is_reachable: impl Fn(NodeId) -> bool) -> Option<String> {
    let mut reasons = Vec::new();
    for other in
        members.voters().into_iter().filter(|id| Some(*id) != members.serving_node()).filter_map(|id| members.get(id))
    {
        let id = other.id;
        match (is_reachable(id), other.drained) {
            (true, false) => return None,
            (true, true) => reasons.push(format!("node {id} is drained until `wkctl nodes resume {id}`")),
            (false, _) => reasons.push(format!("node {id} is unreachable")),
        }
    }
    Some(if reasons.is_empty() {
        "a failover needs three nodes whose replicas are in sync".to_owned()
    } else {
        reasons.join("; ")
    })
}

/// First member that is not reachable. The program version of such a member is unknown.
pub(super) fn first_unreachable(members: &Members, peer_status: impl Fn(NodeId) -> PeerStatus) -> Option<&Member> {
    members
        .list()
        .iter()
        .find(|member| peer_status(member.id).silence.is_none_or(|silence| silence > UNREACHABLE_AFTER))
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1::State;

    use super::*;

    #[test]
    fn removal_waits_for_votes_and_replicas_unless_a_node_is_away() {
        let node =
            |id, whole, silent_ms| pb::NodeState { id, has_all_replicas: whole, silent_ms, ..pb::NodeState::default() };
        let waits = |third, votes: &[u32], leaving: Option<u16>| {
            let nodes = vec![node(1, true, Some(0)), node(2, true, Some(0)), third];
            let status = pb::NodesReply { nodes, voters: votes.to_vec(), ..pb::NodesReply::default() };
            incomplete_replicas(&status, leaving.map(NodeId)).is_some()
        };
        assert!(!waits(node(3, true, Some(0)), &[1, 2, 3], None));
        assert!(waits(node(3, true, Some(0)), &[1, 2, 4], None), "node 4 still votes");
        assert!(waits(node(3, false, Some(0)), &[1], Some(2)));
        assert!(!waits(node(3, false, Some(0)), &[1], Some(3)));
        assert!(!waits(node(3, false, None), &[1, 2, 4], None), "node 3 cannot take the vote of node 4");
    }

    #[test]
    fn only_serving_node_forces_reconnect_and_is_rate_limited() {
        let [one, two] = [1, 2].map(NodeId);
        let member = |id| Member {
            id,
            address: "a:1".into(),
            join_nonce: 1,
            is_synced: false,
            drained: false,
            session_losses: 0,
        };
        let mut members = Members::default();
        assert!(members.apply(MemberChange::Join { founder: member(one), joiner: member(two) }));
        let decide = |members: &Members, local_id, id, session_losses, since_last: Option<u64>| {
            let peer = PeerStatus {
                last_state: Some(State { session_losses, ..State::default() }.into()),
                ..PeerStatus::default()
            };
            slow_node_reconnect(members, local_id, members.get(id).unwrap(), &peer, since_last.map(Duration::from_secs))
        };
        let lose_sessions = |session_losses| Some(MemberChange::LoseSessions { node: two, session_losses });
        assert_eq!(
            [
                decide(&members, one, one, 0, None),
                decide(&members, two, one, 0, None),
                decide(&members, two, two, 0, None)
            ],
            [const { None }; 3]
        );
        assert_eq!(decide(&members, one, two, 0, None), lose_sessions(1));
        assert!(members.apply(lose_sessions(1).unwrap()), "a repeated change is ignored");
        assert!(!members.apply(lose_sessions(1).unwrap()), "a repeated change is ignored");
        assert_eq!(decide(&members, one, two, 0, None), None, "its new clients are not there yet");
        assert_eq!(
            [59, 61].map(|since_last| decide(&members, one, two, 1, Some(since_last))),
            [None, lose_sessions(2)]
        );
    }

    #[test]
    fn node_is_removable_only_if_quorum_remains() {
        let [one, two, three, four, five] = [1, 2, 3, 4, 5].map(NodeId);
        let mut members = Members::for_test(5);
        let five_voters = vec![vec![one, two, three, four, five]];
        let mixed_voters = vec![vec![], vec![one], vec![one, two, three]];
        assert_eq!(removal_blocker(&members, five, &five_voters, |_| true), None);
        assert_eq!(
            removal_blocker(&members, five, &five_voters, |id| id != five && id != four),
            None,
            "it is unreachable itself"
        );
        assert!(
            removal_blocker(&members, three, &five_voters, |id| id != five && id != four)
                .unwrap()
                .contains("wkctl nodes remove 4")
        );
        assert_eq!(removal_blocker(&members, four, &mixed_voters, |id| id != two), None, "it has no vote");
        assert_eq!(failover_blocker(&members, |id| id == five), None);
        assert!(members.apply(MemberChange::Drain { node: five, drained: true }));
        let reason = failover_blocker(&members, |id| id == five).unwrap();
        assert_eq!(
            reason,
            "node 2 is unreachable; node 3 is unreachable; node 4 is unreachable; node 5 is drained until `wkctl \
             nodes resume 5`"
        );
        assert_eq!(
            failover_blocker(&Members::default(), |_| true).unwrap(),
            "a failover needs three nodes whose replicas are in sync"
        );
        assert!(members.apply(MemberChange::Leave(five)));
        assert!(members.apply(MemberChange::Leave(four)));
        assert!(removal_blocker(&members, three, &five_voters, |_| true).unwrap().contains("try again"));
        assert_eq!(quorum_blocker(&mixed_voters, |id| id != two), None);
        assert!(quorum_blocker(&mixed_voters, |id| id == one).unwrap().contains("`wkctl nodes remove 2 3 --force`"));
        assert!(quorum_blocker(&five_voters, |id| id <= two).unwrap().contains("unreachable: 3, 4, 5."));
    }
}
