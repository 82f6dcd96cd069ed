//! Gives each raft group its preferred leader: campaigns in groups without a leader, and transfers groups that another
//! node should lead.
//!
//! Candidates begin one after another, and nobody interrupts an election that may still succeed. A leader that reaches
//! no majority, or not the owner of its shard, transfers the group to a follower that does. If the target of a transfer
//! is silent for a second, another voter gets the group. A restarted leader need not wait for votes, because its
//! followers made their promise to this leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use wk_cluster_peer::fence::is_fenced;
use wk_cluster_peer::limits::{RECONCILE_INTERVAL, SUSPECT_AFTER};
use wk_cluster_state::group::NODE_GROUP;
use wk_raft::GroupId;
use wk_types::NodeId;

use super::Round;
use crate::action::{Action, Decision};
use crate::candidates::campaign_delay;
use crate::limits::{CAMPAIGN_BACKOFF, CAMPAIGN_RETRY_STAGGER, ELECTION_WRITES, MANY_GROUPS_PROBE_INTERVAL};
use crate::liveness::leader_timeout;
use crate::membership::{can_lead_now, is_caught_up};
use crate::observation::{GroupState, Observation};

/// A group without a living leader.
#[derive(Debug)]
struct LeaderlessGroup {
    since: Instant,
    /// Its last leader, or its preferred one, has failed.
    after_failure: bool,
    /// When this node last campaigned.
    campaigned_at: Option<Instant>,
    /// When the last election of any candidate began. A campaign that fails in the pre-vote begins none.
    election_began_at: Option<Instant>,
    election_count: u32,
}

/// State kept between two rounds.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    leaderless: BTreeMap<GroupId, LeaderlessGroup>,
    /// Term of each group in the previous round.
    terms: BTreeMap<GroupId, u64>,
    /// When all groups were last asked whether they still hear from their leaders.
    contact_checked_at: Option<Instant>,
}

impl LeaderlessGroup {
    fn new(since: Instant) -> Self {
        Self { since, after_failure: false, campaigned_at: None, election_began_at: None, election_count: 0 }
    }

    /// Time until which an earlier campaign may still succeed. A new one would invalidate its votes.
    fn undecided_until(&self, write_time: Duration) -> Option<Instant> {
        let election_time = CAMPAIGN_BACKOFF.delay_after(self.election_count) + write_time * ELECTION_WRITES;
        let pre_vote_end = self.campaigned_at.map(|at| at + CAMPAIGN_BACKOFF.delay_after(0));
        pre_vote_end.max(self.election_began_at.map(|at| at + election_time))
    }
}

impl Round<'_> {
    /// Whether a node can lead a group. The other nodes accept no entries of a shard from a node that is fenced.
    fn may_lead(&self, id: NodeId, group: GroupId) -> bool {
        let state = self.seen.state(id).map(Arc::as_ref);
        !self.is_lost(id) && (group == NODE_GROUP || !is_fenced(&self.seen.members, id, state))
    }

    /// Voters of a group that can lead it, the best first. The preferred leader may lack the last entries, so the
    /// others are needed too.
    fn candidates(&self, group: &GroupState) -> Vec<NodeId> {
        let preferred = self.seen.members.preferred_leader(group.id());
        // The lost owner of a shard keeps its rank. That leaves time to name its successor, which then campaigns first.
        let keeps_rank =
            |id: NodeId| Some(id) == preferred && group.id() != NODE_GROUP && self.seen.members.shard_map().is_some();
        let mut candidates = group.status.voters.clone();
        candidates.retain(|id| self.may_lead(*id, group.id()) || (keeps_rank(*id) && *id != self.seen.local_id));
        candidates.sort_by_key(|id| (Some(*id) != preferred, self.defects_of(*id)));
        candidates
    }

    /// Whether the last known leader of a group is alive, but no longer leads. This happens if it lacks entries after a
    /// restart, because the other nodes then do not elect it.
    fn has_stopped_leading(&self, group: &GroupState, leader: NodeId) -> bool {
        let Some(limit) = leader_timeout(self.seen.peer(leader), self.seen.raft_lease) else { return false };
        group.leader_silence.is_some_and(|silence| silence > limit)
    }

    /// Node to which this node should transfer a group that it leads.
    fn transfer_target(&self, group: &GroupState) -> Option<NodeId> {
        let seen = self.seen;
        let status = &group.status;
        let preferred = seen.members.preferred_leader(group.id()).filter(|id| *id != seen.local_id);
        // The heartbeats of a leader without a majority keep its last followers from electing another one.
        let lacks_majority = seen.lacks_majority(seen.local_id, &status.voters);
        if preferred.is_none() && !group.is_transferring && !lacks_majority {
            return None;
        }
        // A transfer stops the heartbeats, so the states of the nodes then show which of them are alive.
        let responsive = seen.responsive_peers(seen.local_id);
        let has_faulty_link = |id| seen.is_lost(id) || seen.reports_link_fault(seen.local_id, id);
        let unreachable_owner = preferred.filter(|id| group.id() != NODE_GROUP && has_faulty_link(*id));
        let replaces_down_leader =
            |id| group.id() != NODE_GROUP && seen.members.is_down(seen.local_id) && !seen.members.is_down(id);
        // A target that is not the preferred leader passes the group on.
        let is_better = |id: &NodeId| match Some(*id) == preferred {
            true => !seen.lacks_majority(*id, &status.voters),
            false => {
                self.reaches_majority(*id, &status.voters)
                    && (lacks_majority
                        || replaces_down_leader(*id)
                        || unreachable_owner.is_some_and(|owner| self.reaches(*id, owner)))
            }
        };
        let mut ready = self.candidates(group);
        ready.retain(|id| self.is_ready_to_lead(*id, group, &responsive));
        // On very slow links all followers seem lost, but they still get the heartbeats. Their states are too old to
        // tell whether they are fenced.
        let is_last_resort = |id: &NodeId| {
            lacks_majority
                && seen.peer(*id).since_message.is_some_and(|time| time <= SUSPECT_AFTER)
                && self.reaches_majority(*id, &status.voters)
                && is_caught_up(status, *id, seen.local_id)
        };
        let better =
            ready.iter().copied().find(is_better).or_else(|| status.voters.iter().copied().find(is_last_resort));
        // A transfer that has begun must be completed, because the group accepts no writes here.
        if better.is_none() && group.is_transferring { ready.first().copied() } else { better }
    }

    /// Whether another node could take over a group now. `responsive`: the nodes that respond to this one.
    fn is_ready_to_lead(&self, id: NodeId, group: &GroupState, responsive: &[NodeId]) -> bool {
        let local_id = self.seen.local_id;
        let is_alive = group.is_transferring && responsive.contains(&id);
        id != local_id
            && self.may_lead(id, group.id())
            && (can_lead_now(&group.status, id, local_id) || (is_alive && is_caught_up(&group.status, id, local_id)))
    }

    fn reaches(&self, id: NodeId, other: NodeId) -> bool {
        id == other || self.seen.responsive_peers(id).contains(&other)
    }

    fn reaches_majority(&self, id: NodeId, voters: &[NodeId]) -> bool {
        voters.iter().filter(|voter| self.reaches(id, **voter)).count() > voters.len() / 2
    }
}

impl Leaders {
    /// Groups that may have lost contact with a leader whose node is alive.
    pub(super) fn groups_to_probe(&mut self, seen: &Observation) -> Vec<GroupId> {
        let interval =
            if seen.groups.len() > wk_raft::MANY_GROUPS { MANY_GROUPS_PROBE_INTERVAL } else { RECONCILE_INTERVAL };
        let checks_all = self.contact_checked_at.is_none_or(|checked_at| seen.now - checked_at >= interval);
        if checks_all {
            self.contact_checked_at = Some(seen.now);
        }
        let mut due = Vec::new();
        for group in &seen.groups {
            if let Some(leader) = group.status.leader
                && leader != seen.local_id
                && !seen.is_lost(leader)
                && (checks_all || seen.is_restart_overdue(leader) || self.leaderless.contains_key(&group.id()))
            {
                due.push(group.id());
            }
        }
        due
    }

    /// Makes one step in each group.
    pub(super) fn step<'a>(&mut self, round: &Round<'_>, groups: impl Iterator<Item = &'a GroupState>) -> Decision {
        let seen = round.seen;
        let write_time = seen.write_time();
        // A candidate asks for pre-votes and stores its own vote, before its requests go out.
        let vote_request_time = 2 * seen.round_trip + write_time;
        let mut decision = Decision::default();
        for group in groups {
            let id = group.id();
            let leader = group.status.leader;
            let is_new_term = self.terms.insert(id, group.status.term).is_some_and(|term| term < group.status.term);
            // Each round repeats a transfer, because its request may be lost, or arrive before the last entries.
            if group.is_leader()
                && let Some(target) = round.transfer_target(group)
            {
                decision.actions.push(Action::TransferLeader(id, target));
                decision.is_urgent = true;
            }
            let is_leading = |leader| round.may_lead(leader, id) && !round.has_stopped_leading(group, leader);
            if group.is_leader() || leader.is_some_and(is_leading) {
                self.leaderless.remove(&id);
                continue;
            }
            let entry = self.leaderless.entry(id).or_insert(LeaderlessGroup::new(seen.now));
            if is_new_term && leader.is_none() {
                entry.election_began_at = Some(seen.now);
                entry.election_count += 1;
            }
            let has_failed = |node: NodeId| !round.may_lead(node, id) || seen.is_restart_overdue(node);
            entry.after_failure |= leader.into_iter().chain(seen.members.preferred_leader(id)).any(has_failed);
            let mut candidates = round.candidates(group);
            decision.is_urgent |= candidates.contains(&seen.local_id);
            // A learner may have the longest log, if the entry that took its vote is not committed yet. Raft ignores
            // the campaign of any other learner.
            candidates.extend(
                group.status.learners.iter().filter(|node| **node == seen.local_id && round.may_lead(**node, id)),
            );
            let Some(delay) = campaign_delay(&candidates, seen.local_id, entry.after_failure, vote_request_time) else {
                continue;
            };
            let lower_voters = group.status.voters.iter().filter(|id| **id < seen.local_id);
            let stagger: Duration =
                lower_voters.map(|_| CAMPAIGN_RETRY_STAGGER.max(seen.round_trip + write_time)).sum();
            let may_retry = entry.undecided_until(write_time).is_none_or(|until| seen.now > until + stagger);
            if seen.now - entry.since >= delay && may_retry {
                entry.campaigned_at = Some(seen.now);
                decision.actions.push(Action::Campaign(id));
            }
        }
        decision
    }
}
