//! Changes the voters and learners of each raft group, step by step, until they match the members of the cluster.

mod voters;

use std::collections::BTreeSet;
use std::time::Duration;

use wk_cluster_peer::limits::SUSPECT_AFTER;
use wk_cluster_state::cluster::members::{MemberChange, Members};
use wk_cluster_state::group::{NODE_GROUP, all_groups};
use wk_raft::{Follower, Status};
use wk_types::NodeId;
use wk_types::features::LEVEL_RECOVERY;

use crate::action::{Action, MembershipStep};
use crate::limits::{REPLICA_LAG_ENTRIES_MAX, REPLICA_SILENCE_MAX, VOTER_SILENCE_MAX};
use crate::observation::{GroupState, Observation};

use voters::VoterSelector;

/// Compares the groups that this node leads with the members. No progress is stored, so no step can hang, and a new
/// leader continues where the old one stopped.
#[derive(Debug, Default)]
pub struct MembershipController {
    /// Applied indexes of the local replicas in the previous round.
    earlier_applied: Vec<u64>,
    voter_selector: VoterSelector,
}

impl MembershipController {
    /// Returns the next step of each group, and the changes of the members: zones, complete replicas, and voters.
    pub fn step(&mut self, seen: &Observation) -> Vec<Action> {
        let mut actions = Vec::new();
        let unfit = unfit_voters(seen);
        for GroupState { status, .. } in seen.groups.iter().filter(|group| group.is_leader()) {
            if let Some(step) = next_step(status, &seen.members, seen.local_id, &unfit)
                && !hides_removal(seen, status, &step)
            {
                actions.push(Action::ChangeMembership(status.group, step));
            }
        }
        actions.extend(zone_changes(seen).into_iter().map(Action::Propose));
        // The state of another node is a little old, so it is compared with indexes that are old too.
        let reference = std::mem::replace(&mut self.earlier_applied, seen.local_state.applied.clone());
        if seen.leads_node_group() {
            for member in seen.members.list() {
                if !member.is_synced && has_reached(seen, member.id, &reference) {
                    actions.push(Action::Propose(MemberChange::Synced(member.id)));
                }
            }
        }
        actions.extend(self.voter_selector.next_change(seen).map(Action::Propose));
        actions
    }
}

/// Other nodes that answer late or cannot store. They get no vote, and do not count for the majority of new voters:
/// a change cannot be taken back, and until it is committed nothing else is.
fn unfit_voters(seen: &Observation) -> Vec<NodeId> {
    let mut unfit = Vec::new();
    for (id, peer) in &seen.peers {
        let is_late = peer.status.silence.is_none_or(|silence| silence > SUSPECT_AFTER);
        if is_late || seen.state(*id).is_some_and(|state| !state.cannot_store.is_empty()) {
            unfit.push(*id);
        }
    }
    unfit
}

/// Stores the zones that the nodes report, so that all nodes choose the same voters, also while some are down.
fn zone_changes(seen: &Observation) -> Vec<MemberChange> {
    if !seen.leads_node_group() || seen.feature_level < LEVEL_RECOVERY {
        return Vec::new();
    }
    let mut changes = Vec::new();
    for member in seen.members.list() {
        if let Some(state) = seen.state(member.id)
            && let Some(zone) = state.zone.as_deref()
            && zone != seen.members.zones().get(member.id)
        {
            changes.push(MemberChange::SetZone(member.id, zone.into()));
        }
    }
    changes
}

/// Whether a node has all its replicas, and these are close to the applied indexes in `reference`.
fn has_reached(seen: &Observation, id: NodeId, reference: &[u64]) -> bool {
    if reference.is_empty() {
        return false;
    }
    let Some(state) = &seen.peer(id).last_state else { return false };
    let groups = all_groups(seen.shard_count).enumerate();
    groups.filter(|(_, group)| seen.members.keeps(id, *group)).all(|(index, _)| {
        let [theirs, ours] = [&state.applied, reference].map(|applied| applied.get(index).copied().unwrap_or(0));
        theirs > 0 && theirs + REPLICA_LAG_ENTRIES_MAX > ours
    })
}

/// Whether a step would disconnect a removed node before it has applied its removal. That node would keep its clients
/// for some seconds, although it can do nothing for them.
fn hides_removal(seen: &Observation, status: &Status, step: &MembershipStep) -> bool {
    if status.group != NODE_GROUP {
        return false;
    }
    let MembershipStep::RemoveLearner(id) = step else { return false };
    let applied = seen.peer(*id).last_state.as_ref().and_then(|state| state.applied.first().copied());
    seen.is_reachable(*id) && applied.is_some_and(|applied| applied < status.applied.unwrap_or(0))
}

/// Returns the next step for a group that node `local_id` leads. `unfit`: see [`unfit_voters`].
fn next_step(status: &Status, members: &Members, local_id: NodeId, unfit: &[NodeId]) -> Option<MembershipStep> {
    let is_in_group = |id: &NodeId| status.voters.contains(id) || status.learners.contains(id);
    let keeps = |id: NodeId| members.keeps(id, status.group);
    if let Some(joiner) = members.list().iter().find(|member| keeps(member.id) && !is_in_group(&member.id)) {
        return Some(MembershipStep::AddLearner(joiner.id));
    }
    let voters = members.group_voters(status.group);
    // A surplus replica stays until the planned ones are complete.
    let is_complete = voters == status.voters;
    let responds = |id: &&NodeId| !unfit.contains(id) && is_responsive(status, **id, local_id, VOTER_SILENCE_MAX);
    // A leader that should not vote first transfers its leadership. If the preferred leader has no vote yet, it stays a
    // voter until then.
    let can_transfer = members.preferred_leader(status.group).is_some_and(|id| status.voters.contains(&id));
    let voters = match voters.contains(&local_id) {
        true => voters,
        false if can_transfer || voters.is_empty() => status.voters.clone(),
        false => voters.into_iter().chain([local_id]).collect::<BTreeSet<_>>().into_iter().collect(),
    };
    let voters = substitute_unresponsive(&voters, &status.voters, members, |id| responds(&&id));
    let is_safe = voters.iter().filter(responds).count() > voters.len() / 2
        && voters.iter().all(|id| status.voters.contains(id) || responds(&id));
    // A timeout or a change of the leader can leave a joint configuration, which openraft does not finish by itself.
    if (status.voters != voters || status.is_joint) && is_safe {
        return Some(MembershipStep::SetVoters(voters));
    }
    let surplus = status.learners.iter().find(|id| members.is_removed(**id) || (is_complete && !keeps(**id)));
    surplus.map(|id| MembershipStep::RemoveLearner(*id))
}

/// A node that does not respond cannot become a voter. Returns the `wanted` voters with a current one in its place, so
/// that the other changes can be made. If there is none, a group of three or more grows without a node that is down.
fn substitute_unresponsive(
    wanted: &[NodeId],
    current: &[NodeId],
    members: &Members,
    responds: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let is_available = |id: NodeId| current.contains(&id) || responds(id);
    let mut substitutes = current.to_vec();
    substitutes.retain(|id| !wanted.contains(id) && !members.is_removed(*id));
    substitutes.sort_by_key(|id| !responds(*id));
    let mut substitutes = substitutes.into_iter();
    let mut voters: Vec<NodeId> =
        wanted.iter().map(|id| if is_available(*id) { *id } else { substitutes.next().unwrap_or(*id) }).collect();
    voters.sort_unstable();
    let mut without_down = voters.clone();
    without_down.retain(|id| is_available(*id) || !members.is_down(*id));
    if current.len() >= 3 && without_down.len() >= current.len() { without_down } else { voters }
}

/// Whether a node has nearly all log entries of a group that `local_id` leads.
pub(crate) fn is_caught_up(status: &Status, node: NodeId, local_id: NodeId) -> bool {
    let last_index = status.last_index.unwrap_or(0);
    let is_recent = |matched: u64| last_index.saturating_sub(matched) < REPLICA_LAG_ENTRIES_MAX;
    node == local_id
        || status
            .followers
            .iter()
            .any(|follower| follower.node == node && follower.matched_index.is_some_and(is_recent))
}

/// Whether a node has nearly all log entries and answers, so that it could lead at once.
pub(crate) fn can_lead_now(status: &Status, node: NodeId, local_id: NodeId) -> bool {
    is_responsive(status, node, local_id, REPLICA_SILENCE_MAX)
}

fn is_responsive(status: &Status, node: NodeId, local_id: NodeId, silence_max: Duration) -> bool {
    let has_responded = |follower: &Follower| {
        follower.node == node && follower.since_last_ack.is_some_and(|silence| silence < silence_max)
    };
    is_caught_up(status, node, local_id) && (node == local_id || status.followers.iter().any(has_responded))
}

#[cfg(test)]
mod tests {
    use wk_cluster_state::cluster::members::Member;
    use wk_raft::{GroupId, Role};

    use super::*;

    fn status(voters: &[u16], learners: &[u16], followers: &[(u16, u64)]) -> Status {
        let follower = |(node, matched): &(u16, u64)| Follower {
            node: NodeId(*node),
            matched_index: Some(*matched),
            since_last_ack: Some(Duration::from_millis(200)),
        };
        Status {
            group: GroupId(1),
            role: Role::Leader,
            term: 1,
            leader: None,
            last_index: Some(1_000),
            applied: Some(1_000),
            flushed: None,
            purged: None,
            voters: voters.iter().copied().map(NodeId).collect(),
            is_joint: false,
            learners: learners.iter().copied().map(NodeId).collect(),
            in_flight: 0,
            followers: followers.iter().map(follower).collect(),
        }
    }

    fn members_with(synced: &[u16], joining: &[u16]) -> Members {
        let mut members = Members::default();
        let member = |id: u16| Member {
            id: NodeId(id),
            address: "a:1".into(),
            join_nonce: 5,
            is_synced: false,
            drained: false,
            session_losses: 0,
        };
        for id in synced.iter().skip(1).chain(joining) {
            assert!(members.apply(MemberChange::Join { founder: member(synced[0]), joiner: member(*id) }));
        }
        for id in synced.iter().skip(1) {
            assert!(members.apply(MemberChange::Synced(NodeId(*id))));
        }
        members
    }

    #[test]
    fn group_grows_and_shrinks_one_step_at_a_time() {
        let local_id = NodeId(1);
        let next = |status: &Status, members: &Members| next_step(status, members, local_id, &[]);
        assert_eq!(next(&status(&[1], &[], &[]), &Members::default()), None, "a node alone");
        assert_eq!(
            next(&status(&[1], &[], &[]), &members_with(&[1], &[2, 3])),
            Some(MembershipStep::AddLearner(NodeId(2)))
        );
        assert_eq!(
            next(&status(&[1], &[2], &[(2, 0)]), &members_with(&[1], &[2, 3])),
            Some(MembershipStep::AddLearner(NodeId(3)))
        );
        assert_eq!(
            next(&status(&[1], &[2, 3], &[(2, 1_000), (3, 5)]), &members_with(&[1, 2], &[3])),
            None,
            "node 3 has no full replicas yet"
        );
        let all = members_with(&[1, 2, 3], &[]);
        assert_eq!(
            next(&status(&[1], &[2, 3], &[(2, 1_000), (3, 5)]), &all),
            None,
            "a lagging voter would delay the others"
        );
        let voters = [1, 2, 3].map(NodeId).to_vec();
        assert_eq!(
            next(&status(&[1], &[2, 3], &[(2, 1_000), (3, 990)]), &all),
            Some(MembershipStep::SetVoters(voters))
        );
        let three = status(&[1, 2, 3], &[], &[(2, 1_000), (3, 1_000)]);
        assert_eq!(next(&three, &all), None);
        let mut two = all.clone();
        assert!(two.apply(MemberChange::Leave(NodeId(3))));
        assert_eq!(next(&three, &two), Some(MembershipStep::SetVoters(vec![local_id])));
        assert_eq!(next(&status(&[1], &[2, 3], &[]), &two), Some(MembershipStep::RemoveLearner(NodeId(3))));
        assert_eq!(
            next(&status(&[1], &[2, 3, 4], &[]), &members_with(&[1], &[2, 3])),
            None,
            "node 4 may just have joined"
        );
    }

    #[test]
    fn joint_configuration_is_finished_although_it_has_the_wanted_voters() {
        let joint = Status { is_joint: true, ..status(&[1, 2, 3], &[], &[(2, 1_000), (3, 1_000)]) };
        assert_eq!(
            next_step(&joint, &members_with(&[1, 2, 3], &[]), NodeId(1), &[]),
            Some(MembershipStep::SetVoters(joint.voters.clone()))
        );
    }

    #[test]
    fn old_replica_stays_until_the_new_one_votes() {
        let mut members = Members::distributed_for_test(5, &[1]);
        let replicas = wk_topology::shard_map::MapChange::Replicas(vec![[1, 2, 4].map(NodeId).to_vec()]);
        assert!(members.apply(MemberChange::SetReplicationFactor(3)));
        assert!(members.change_map_for_test(replicas));
        let next = |group, voters, learners, matched| {
            let status = status(voters, learners, &[(2, 1_000), (3, 1_000), (4, matched)]);
            next_step(&Status { group: GroupId(group), ..status }, &members, NodeId(1), &[])
        };
        assert_eq!(next(2, &[1, 2, 3], &[], 0), Some(MembershipStep::AddLearner(NodeId(4))));
        assert_eq!(next(2, &[1, 2, 3], &[4, 5], 5), None);
        assert_eq!(next(2, &[1, 2, 3], &[4], 1_000), Some(MembershipStep::SetVoters([1, 2, 4].map(NodeId).to_vec())));
        assert_eq!(next(2, &[1, 2, 4], &[3], 1_000), Some(MembershipStep::RemoveLearner(NodeId(3))));
        assert_eq!(next(1, &[1, 2, 4], &[3, 5], 1_000), None, "metadata stays on every node");
    }

    #[test]
    fn dead_node_that_should_vote_blocks_no_other_change() {
        let mut members = Members::distributed_for_test(7, &[1]);
        let down = wk_topology::shard_map::MapChange::Down { node: NodeId(5), successors: vec![NodeId(1)] };
        assert!(members.change_map_for_test(down));
        let followers = [2, 3, 4].map(|id| (id, 1_000));
        let next = |voters, learners| next_step(&status(voters, learners, &followers), &members, NodeId(1), &[]);
        let set_voters = |ids: &[u16]| Some(MembershipStep::SetVoters(ids.iter().copied().map(NodeId).collect()));
        assert_eq!(next(&[1, 2, 3, 6, 7], &[4, 5]), set_voters(&[1, 2, 3, 4, 6]));
        assert_eq!(next(&[1, 2, 3], &[4, 5, 6, 7]), set_voters(&[1, 2, 3, 4]));
    }

    #[test]
    fn new_voters_need_a_majority_that_answers_and_can_store() {
        let mut seen = Observation::for_test();
        assert_eq!(unfit_voters(&seen), []);
        seen.peer_mut(2).silence = Some(Duration::from_millis(1_100));
        seen.state_mut(3).cannot_store = "the disk hangs".into();
        assert_eq!(unfit_voters(&seen), [2, 3].map(NodeId));

        let status = status(&[1, 2, 4], &[3], &[(2, 1_000), (3, 1_000), (4, 1_000)]);
        let members = Members::distributed_for_test(4, &[1]);
        let next = |unfit: &[NodeId]| next_step(&status, &members, NodeId(1), unfit);
        assert_eq!(next(&[NodeId(2)]), Some(MembershipStep::SetVoters([1, 2, 3].map(NodeId).to_vec())));
        assert_eq!(next(&[NodeId(3)]), None);
    }

    #[test]
    fn only_caught_up_responsive_nodes_can_lead() {
        let with_matched = |matched| status(&[1, 2, 3], &[], &[(1, matched), (3, 1_000)]);
        assert!(can_lead_now(&with_matched(1_000), NodeId(1), NodeId(2)));
        assert!(!can_lead_now(&with_matched(10), NodeId(1), NodeId(2)));
    }

    #[test]
    fn next_owner_becomes_a_voter_while_another_voter_is_away() {
        let mut members = Members::distributed_for_test(6, &[1]);
        assert!(members.change_map_for_test(wk_topology::shard_map::MapChange::Plan(vec![NodeId(6)])));
        let next = |followers| next_step(&status(&[1, 2, 3, 4, 5], &[6], followers), &members, NodeId(1), &[]);
        let voters = [1, 2, 3, 4, 6].map(NodeId).to_vec();
        assert_eq!(next(&[(3, 1_000), (6, 1_000)]), Some(MembershipStep::SetVoters(voters)));
        assert_eq!(next(&[(5, 1_000), (6, 1_000)]), None, "no majority of the new voters responds");
        assert_eq!(next(&[(2, 1_000), (3, 1_000), (6, 5)]), None, "the new voter is behind");
    }
}
