//! Gives each raft group its preferred leader: campaigns in groups without a leader, and transfers groups that another
//! node should lead.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tokio::time::timeout;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, RECONCILE_INTERVAL};
use wk_cluster_state::group::NODE_GROUP;
use wk_raft::{Group, GroupId};
use wk_types::NodeId;

use super::Round;
use super::candidates::{campaign_delay, is_restart_overdue, leader_timeout};
use crate::control::membership::can_lead_now;
use crate::limits::{CAMPAIGN_RETRY_DELAY, MEMBER_CHANGE_CONCURRENCY};

/// A group without a living leader.
#[derive(Debug)]
struct LeaderlessGroup {
    since: Instant,
    /// Its last leader, or its preferred one, has failed.
    after_failure: bool,
    /// When this node last campaigned. A new election too early would invalidate votes that are on their way.
    campaigned_at: Option<Instant>,
}

/// State kept between two rounds.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    leaderless: HashMap<GroupId, LeaderlessGroup>,
    /// When all groups were last asked whether they still hear from their leaders.
    contact_checked_at: Option<Instant>,
}

/// Time since a group last heard from its leader. `None`: the group does not answer, because it waits for a disk.
pub(super) async fn leader_silence(group: &Group) -> Option<Duration> {
    timeout(PEER_STATE_INTERVAL, group.since_leader_contact()).await.ok()?.ok()
}

impl Round<'_> {
    /// Whether a node can lead a group. The other nodes accept no entries of a shard from a node that is down.
    fn may_lead(&self, id: NodeId, group: GroupId) -> bool {
        !self.is_lost(id) && (group == NODE_GROUP || !self.members.is_down(id))
    }

    /// Voters of a group that can lead it, the best first. The preferred leader may lack the last entries, so the
    /// others are needed too.
    fn candidates(&self, group: &Group) -> Vec<NodeId> {
        let preferred = self.members.preferred_leader(group.id());
        // The lost home of a shard keeps its rank. That leaves time to name its successor, which then campaigns first.
        let keeps_rank =
            |id: NodeId| Some(id) == preferred && group.id() != NODE_GROUP && self.members.shard_map().is_some();
        let mut candidates = group.voters();
        candidates.retain(|id| self.may_lead(*id, group.id()) || (keeps_rank(*id) && *id != self.local_id));
        candidates.sort_by_key(|id| (Some(*id) != preferred, self.defects_of(*id)));
        candidates
    }

    /// Whether the last known leader of a group is alive, but no longer leads. This happens if it lacks entries after a
    /// restart, because the other nodes then do not elect it.
    async fn has_stopped_leading(&self, group: &Group, leader: NodeId) -> bool {
        let Some(limit) = leader_timeout(self.liveness.peer(leader), self.raft_lease) else { return false };
        leader_silence(group).await.is_some_and(|silence| silence > limit)
    }

    /// Node to which this node should transfer a group that it leads.
    fn transfer_target(&self, group: &Group) -> Option<NodeId> {
        let preferred = self.members.preferred_leader(group.id()).filter(|id| *id != self.local_id);
        if preferred.is_none() && !group.is_transferring() {
            return None;
        }
        let status = group.status();
        let is_ready = |id: &NodeId| {
            *id != self.local_id && self.may_lead(*id, group.id()) && can_lead_now(&status, *id, self.local_id)
        };
        // A transfer that has begun must be completed, because the group accepts no writes here. If it goes to another
        // node than the preferred one, that node passes the group on.
        let mut targets = self.candidates(group).into_iter().filter(is_ready);
        targets.find(|id| Some(*id) == preferred || group.is_transferring())
    }
}

impl Leaders {
    /// Makes one step in each group. Returns whether leaders are changing.
    pub(super) async fn step(&mut self, round: &Round<'_>, groups: &[Group]) -> bool {
        let checks_all = self.contact_checked_at.is_none_or(|checked_at| checked_at.elapsed() >= RECONCILE_INTERVAL);
        if checks_all {
            self.contact_checked_at = Some(Instant::now());
        }
        let (mut campaigns, mut transfers, mut is_changing) = (Vec::new(), Vec::new(), false);
        for group in groups {
            let (id, leader) = (group.id(), group.leader());
            let is_overdue = |node: NodeId| is_restart_overdue(round.liveness.peer(node), round.raft_lease);
            let has_leader = match leader {
                _ if group.is_leader() => {
                    transfers.extend(round.transfer_target(group).map(|target| (group.clone(), target)));
                    true
                }
                Some(leader) if round.may_lead(leader, id) => {
                    let must_check = checks_all || is_overdue(leader) || self.leaderless.contains_key(&id);
                    !(must_check && round.has_stopped_leading(group, leader).await)
                }
                _ => false,
            };
            if has_leader {
                self.leaderless.remove(&id);
                continue;
            }
            let new_entry = || LeaderlessGroup { since: Instant::now(), after_failure: false, campaigned_at: None };
            let entry = self.leaderless.entry(id).or_insert_with(new_entry);
            let has_failed = |node: NodeId| !round.may_lead(node, id) || is_overdue(node);
            entry.after_failure |= leader.into_iter().chain(round.members.preferred_leader(id)).any(has_failed);
            let Some(delay) = campaign_delay(&round.candidates(group), round.local_id, entry.after_failure) else {
                continue;
            };
            is_changing = true;
            let may_retry =
                entry.campaigned_at.is_none_or(|campaigned_at| campaigned_at.elapsed() > CAMPAIGN_RETRY_DELAY);
            if entry.since.elapsed() >= delay && may_retry {
                entry.campaigned_at = Some(Instant::now());
                campaigns.push(group.clone());
            }
        }
        is_changing |= !transfers.is_empty();
        // Errors are ignored: a failed group ends the process soon. Each round repeats a transfer, because its request
        // may be lost, or arrive before the last entries.
        stream::iter(campaigns)
            .for_each_concurrent(MEMBER_CHANGE_CONCURRENCY, |group| async move { drop(group.campaign().await) })
            .await;
        stream::iter(transfers)
            .for_each_concurrent(MEMBER_CHANGE_CONCURRENCY, |(group, target)| async move {
                drop(group.transfer_leader(target).await);
            })
            .await;
        is_changing
    }
}
