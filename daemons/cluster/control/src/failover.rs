//! Chooses the *serving node*, replaces it when it is lost, and keeps a leader in every raft group.
//!
//! The serving node leads the node group, and the owner of a shard leads its two groups. When a leader is silent, the
//! others elect a new one. The leader of the node group then proposes the next serving node, and the next owners
//! ([`crate::PlacementController`]). Proposals are entries of the raft log, so all nodes agree on them.
//!
//! No acknowledged message is lost, because each new leader has it in its log. The old node can store nothing more,
//! because it no longer leads any group.
//!
//! Only the list of members is stored. Each node regularly compares it with the leaders of the groups, and makes the
//! next step.
//!
//! Among candidates with equal defects, the one that reaches most nodes comes first. If a restarted serving node is
//! ready before the failover, it waits until the other nodes have connected to it, so that their clients stay
//! connected.

mod leaders;

use std::collections::BTreeMap;
use std::time::Instant;

use wk_cluster_state::group::NODE_GROUP;
use wk_raft::GroupId;
use wk_types::NodeId;

use crate::action::{Action, Decision};
use crate::candidates::{best_successor, can_take_over, has_all_our_links, set_serving};
use crate::defects::{Defects, defects};
use crate::limits::{CANNOT_LEAD_TIMEOUT, CLOCK_SKEW_TIMEOUT};
use crate::observation::Observation;
use crate::session_loss::SessionLosses;

use leaders::Leaders;

/// Ensures that one node is always serving, and that every group has a leader.
#[derive(Debug, Default)]
pub struct FailoverController {
    leaders: Leaders,
    session_losses: SessionLosses,
    /// Time since which this node has led the node group while another node is the serving node.
    leading_since: Option<Instant>,
    /// Time since which the clock of this node has been wrong.
    clock_wrong_since: Option<Instant>,
}

/// An observation, with the conclusions that one round draws from it.
struct Round<'a> {
    seen: &'a Observation,
    defects: BTreeMap<NodeId, Defects>,
    /// The serving node, if it has restarted and cannot win the election in the node group.
    overdue_serving_node: Option<NodeId>,
}

impl FailoverController {
    /// Groups whose [`crate::GroupState::leader_silence`] the next step needs, ascending. Asking a group wakes its
    /// task, so most rounds ask none.
    pub fn groups_to_probe(&mut self, seen: &Observation) -> Vec<GroupId> {
        self.leaders.groups_to_probe(seen)
    }

    pub fn step(&mut self, seen: &Observation) -> Decision {
        let Some(serving_node) = seen.members.serving_node() else { return Decision::default() };
        let round = Round::new(seen, serving_node);
        let replacement = self.replacement(&round, serving_node);
        // Nothing is handed back to the node that is about to be replaced.
        let groups = seen.groups.iter().filter(|group| replacement.is_none() || !seen.leads_for_serving_node(group));
        let Decision { mut actions, is_urgent } = self.leaders.step(&round, groups);
        actions.extend(replacement.map(|next| Action::Propose(set_serving(&seen.members, next, false))));
        actions.extend(self.session_losses.next_change(seen).map(Action::Propose));
        actions.extend(self.step_down(&round));
        Decision { actions, is_urgent: is_urgent || replacement.is_some() || seen.has_suspects() }
    }

    /// Node that should replace a failed serving node. Only the new leader of the node group decides that.
    fn replacement(&mut self, round: &Round<'_>, serving_node: NodeId) -> Option<NodeId> {
        let seen = round.seen;
        let leads_for_other = !seen.is_serving() && seen.leads_node_group();
        self.leading_since = leads_for_other.then(|| self.leading_since.unwrap_or(seen.now));
        let cannot_lead = seen.now - self.leading_since? > CANNOT_LEAD_TIMEOUT;
        let next = best_successor(seen, &round.defects, |id| !round.is_lost(id))?;
        // With these defects it may not win the election, so the node group is not handed back for it to step down.
        let has_more_obstacles = round.election_obstacles(serving_node) > round.election_obstacles(next);
        if round.is_lost(serving_node) || cannot_lead || has_more_obstacles { Some(next) } else { None }
    }

    /// Lets another node with all data serve, if this node stops or has a defect that is known to last.
    fn step_down(&mut self, round: &Round<'_>) -> Option<Action> {
        let seen = round.seen;
        let current = round.defects_of(seen.local_id);
        self.clock_wrong_since = current.has_wrong_clock.then(|| self.clock_wrong_since.unwrap_or(seen.now));
        let local_defects = Defects {
            cannot_store: seen.is_leaving || seen.has_storage_outage,
            has_wrong_clock: self.clock_wrong_since.is_some_and(|since| seen.now - since > CLOCK_SKEW_TIMEOUT),
            ..current
        };
        let reason = match local_defects {
            _ if !seen.is_serving() => return None,
            _ if seen.is_leaving => "it stops".to_owned(),
            Defects { cannot_store: true, .. } => format!("it cannot store: {}", seen.local_state.cannot_store),
            Defects { is_down: true, .. } => "it is marked as down".to_owned(),
            Defects { has_slow_disk: true, .. } => "its disk is much slower than the others".to_owned(),
            Defects { is_drained: true, .. } if !moves_shards_first(seen) => "it is drained".to_owned(),
            Defects { has_wrong_clock: true, .. } => "its clock differs from all others".to_owned(),
            _ => return None,
        };
        // A node with fewer links may be outside the best mesh, and would hand the role back.
        let is_eligible = |id| round.defects_of(id).serious() < local_defects.serious() || has_all_our_links(seen, id);
        let next = best_successor(seen, &round.defects, |id| can_take_over(seen, id) && is_eligible(id))?;
        // A missing daemon may be restarting, so here it only cancels the same defect of the successor.
        let theirs = round.defects_of(next);
        let ours = Defects { lacks_daemons: current.lacks_daemons && theirs.lacks_daemons, ..local_defects };
        if theirs >= ours {
            return None;
        }
        Some(Action::StepDown(set_serving(&seen.members, next, true), reason))
    }
}

/// On slow disks, an election in the node group would delay the move of the shards by many seconds. After the move it
/// runs at the same time as theirs.
fn moves_shards_first(seen: &Observation) -> bool {
    seen.members.shard_map().is_some() && seen.members.has_shards(seen.local_id) && seen.has_slow_syncs(seen.local_id)
}

impl<'a> Round<'a> {
    fn new(seen: &'a Observation, serving_node: NodeId) -> Self {
        // An overdue node that leads the node group keeps its serving term. The others only campaign in the groups that
        // it could not win, and hand them back.
        let leads_node_group = seen.group(NODE_GROUP).is_some_and(|group| {
            group.status.leader == Some(serving_node)
                && group.leader_silence.is_some_and(|silence| silence <= seen.raft_lease)
        });
        let has_missed_election = seen.is_restart_overdue(serving_node) && !leads_node_group;
        Self { seen, defects: defects(seen), overdue_serving_node: has_missed_election.then_some(serving_node) }
    }

    fn is_lost(&self, id: NodeId) -> bool {
        self.seen.is_lost(id) || self.overdue_serving_node == Some(id)
    }

    fn defects_of(&self, id: NodeId) -> Defects {
        self.defects.get(&id).copied().unwrap_or_default()
    }

    /// Defects that may keep a node from winning an election, the worst first.
    fn election_obstacles(&self, id: NodeId) -> [bool; 4] {
        let Defects { lacks_majority, cannot_store, is_stalled, has_slow_disk, .. } = self.defects_of(id);
        [lacks_majority, cannot_store, is_stalled, has_slow_disk]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_cluster_state::cluster::members::{MemberChange, Members};
    use wk_cluster_state::group::channel_group_id;
    use wk_raft::{Follower, Role};

    use super::*;

    #[test]
    fn transfer_goes_to_another_voter_when_its_target_dies() {
        let mut seen = Observation::for_test();
        let id = channel_group_id(1);
        let group = seen.groups.iter_mut().find(|group| group.id() == id).unwrap();
        // The transfer to node 2 has stopped the heartbeats.
        let since_last_ack = Some(Duration::from_millis(1_200));
        let follower = |node| Follower { node: NodeId(node), matched_index: group.status.last_index, since_last_ack };
        group.status.followers = [2, 3].map(follower).into();
        (group.status.role, group.status.leader, group.is_transferring) = (Role::Leader, Some(NodeId(1)), true);
        assert_eq!(FailoverController::default().step(&seen).actions, [Action::TransferLeader(id, NodeId(2))]);

        seen.peer_mut(2).silence = since_last_ack;
        seen.state_mut(1).responsive = vec![3];
        assert_eq!(FailoverController::default().step(&seen).actions, [Action::TransferLeader(id, NodeId(3))]);
    }

    /// Changes the node group, which node 1 should lead. Returns the time until that node campaigns, in whole seconds.
    fn seconds_until_campaign(controller: &mut FailoverController, seen: &mut Observation, term: u64) -> u64 {
        let status = &mut seen.groups[0].status;
        status.role = Role::Follower;
        status.leader = None;
        status.term = term;
        let start = seen.now;
        while !controller.step(seen).actions.contains(&Action::Campaign(NODE_GROUP)) {
            seen.now += Duration::from_millis(100);
        }
        (seen.now - start).as_secs()
    }

    #[test]
    fn campaign_delay_doubles_only_with_lost_terms() {
        let mut seen = Observation::for_test();
        let mut controller = FailoverController::default();
        let delays = [1, 1, 1, 2, 3, 4, 5, 6, 6].map(|term| seconds_until_campaign(&mut controller, &mut seen, term));
        assert_eq!(delays, [0, 1, 1, 1, 2, 4, 8, 8, 1]);
    }

    #[test]
    fn running_election_gets_time_for_the_writes_of_a_majority() {
        let delay_with_slow_disks = |slow_nodes: &[u16]| {
            let mut seen = Observation::for_test();
            for id in slow_nodes {
                seen.state_mut(*id).progress.as_mut().unwrap().sync_ms = 700;
            }
            let mut controller = FailoverController::default();
            controller.step(&seen);
            seconds_until_campaign(&mut controller, &mut seen, 2)
        };
        assert_eq!(delay_with_slow_disks(&[3]), 1);
        assert_eq!(delay_with_slow_disks(&[1, 2, 3]), 8);
    }

    #[test]
    fn drained_serving_node_on_slow_disks_moves_its_shards_first() {
        let steps_down = |sync_ms, owners: &[u16]| {
            let mut members = Members::distributed_for_test(3, owners);
            assert!(members.apply(MemberChange::Drain { node: NodeId(1), drained: true }));
            let mut seen = Observation { members: members.into(), groups: Vec::new(), ..Observation::for_test() };
            for id in 1..=3 {
                seen.state_mut(id).progress.as_mut().unwrap().sync_ms = sync_ms;
            }
            let actions = FailoverController::default().step(&seen).actions;
            actions.iter().any(|action| matches!(action, Action::StepDown(..)))
        };
        assert!(steps_down(2, &[1, 2, 3]));
        assert!(!steps_down(700, &[1, 2, 3]));
        assert!(steps_down(700, &[2, 2, 3]));
    }
}
