//! Ranks the nodes that could serve next, or lead a group.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, SUSPECT_AFTER};
use wk_cluster_state::cluster::members::{MemberChange, Members};
use wk_cluster_state::group::NODE_GROUP;
use wk_types::NodeId;

use crate::defects::Defects;
use crate::limits::LEADERLESS_TIMEOUT;
use crate::membership::{can_lead_now, is_caught_up};
use crate::observation::Observation;

/// The change that makes `node` the serving node. `graceful`: the proposer serves now, and hands its work over.
pub(crate) fn set_serving(members: &Members, node: NodeId, graceful: bool) -> MemberChange {
    MemberChange::SetServing { node, serving_term: members.serving_term() + 1, graceful }
}

/// The best of the nodes that `can_serve` next: the one with the fewest defects, and then with most working links.
pub(crate) fn best_successor(
    seen: &Observation,
    defects: &BTreeMap<NodeId, Defects>,
    can_serve: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let rank_of = |id| (defects.get(&id), Reverse(seen.responsive_peers(id).len()));
    successors(&seen.members, can_serve, rank_of).first().copied()
}

/// Whether a node could at once lead the groups that this node leads as the serving node.
pub(crate) fn can_take_over(seen: &Observation, id: NodeId) -> bool {
    let mut groups = seen.groups.iter().filter(|group| seen.leads_for_serving_node(group)).map(|group| &group.status);
    !seen.is_lost(id) && groups.all(|status| status.voters.contains(&id) && can_lead_now(status, id, seen.local_id))
}

/// Whether a node could serve in a mesh that leaves this one out. A drain or a wrong clock is better than stopped
/// shards. Its link to this node may be slow, but the role must not come back because of another defect.
pub(crate) fn can_serve_instead(seen: &Observation, defects: &BTreeMap<NodeId, Defects>, id: NodeId) -> bool {
    let Some(node_group) = seen.group(NODE_GROUP).filter(|group| group.is_leader()) else { return false };
    let serious_defects = |id| defects.get(&id).copied().map(Defects::serious);
    (seen.is_serving() || seen.members.serving_node() == Some(id))
        && !seen.is_lost(id)
        && seen.peer(id).since_message.is_some_and(|age| age <= SUSPECT_AFTER)
        && seen.members.voters().contains(&id)
        && node_group.status.voters.contains(&id)
        && is_caught_up(&node_group.status, id, seen.local_id)
        && serious_defects(id) <= serious_defects(seen.local_id)
        && !has_slower_disk(seen, id)
}

/// A slow disk is no defect while a quorum needs it, but better links do not make up for it.
pub(crate) fn has_slower_disk(seen: &Observation, id: NodeId) -> bool {
    seen.has_slow_syncs(id) && !seen.has_slow_syncs(seen.local_id)
}

/// Whether a node has working links to this node, and to every node that this node reaches.
pub(crate) fn has_all_our_links(seen: &Observation, id: NodeId) -> bool {
    let mut reached = seen.responsive_peers(seen.local_id).into_iter().chain([seen.local_id]);
    reached.all(|other| !has_fault_between(seen, id, other) || has_fault_between(seen, seen.local_id, other))
}

fn has_fault_between(seen: &Observation, one: NodeId, other: NodeId) -> bool {
    seen.reports_link_fault(one, other)
        || seen.reports_tunnel_fault(one, other)
        || seen.reports_link_fault(other, one)
        || seen.reports_tunnel_fault(other, one)
}

/// Candidates to serve next, the best first. Unfit nodes come last, but may serve if no other can. `is_alive`: whether
/// a node is reachable.
fn successors<Rank: Ord>(
    members: &Members,
    is_alive: impl Fn(NodeId) -> bool,
    rank_of: impl Fn(NodeId) -> Rank,
) -> Vec<NodeId> {
    let others = members.voters().into_iter().filter(|id| Some(*id) != members.serving_node() && is_alive(*id));
    let mut successors: Vec<NodeId> = others.collect();
    successors.sort_by_key(|id| rank_of(*id));
    successors
}

/// Time for which a group must have been without a leader before node `local_id` campaigns. `None`: it does not.
/// `candidates` campaign one after another, so that they do not split the votes. `after_failure`: the leader has
/// failed. Otherwise the first candidate may just be starting, and the others give it more time.
/// `vote_request_time`: time after which the others know of a campaign.
pub(crate) fn campaign_delay(
    candidates: &[NodeId],
    local_id: NodeId,
    after_failure: bool,
    vote_request_time: Duration,
) -> Option<Duration> {
    let stagger = PEER_STATE_INTERVAL.max(vote_request_time);
    let rank = u32::try_from(candidates.iter().position(|id| *id == local_id)?).ok()?;
    Some(match rank.checked_sub(1) {
        Some(others_before) if !after_failure => LEADERLESS_TIMEOUT + stagger * others_before,
        _ => stagger * rank,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successors_are_live_voters_sorted_by_defects() {
        let mut members = Members::for_test(3);
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let no_defects = |_| Defects::default();
        assert_eq!(successors(&members, |_| true, no_defects), [two, three]);
        assert_eq!(successors(&members, |id| id != two, no_defects), [three]);
        let [cannot_store, is_drained] = [(true, false), (false, true)].map(|(cannot_store, is_drained)| Defects {
            cannot_store,
            is_drained,
            ..Defects::default()
        });
        assert_eq!(
            successors(&members, |_| true, |id| if id == two { is_drained } else { Defects::default() }),
            [three, two]
        );
        assert_eq!(
            successors(&members, |_| true, |id| if id == two { cannot_store } else { is_drained }),
            [three, two],
            "a full disk is worse"
        );
        let wrong_clock = Defects { has_wrong_clock: true, ..Defects::default() };
        assert_eq!(
            successors(&members, |_| true, |id| if id == two { wrong_clock } else { Defects::default() }),
            [three, two]
        );
        assert_eq!(
            successors(&members, |_| true, |id| if id == two { is_drained } else { wrong_clock }),
            [three, two],
            "a drained node ranks below one with a wrong clock"
        );
        assert!(members.apply(MemberChange::SetServing { node: three, serving_term: 1, graceful: false }));
        assert_eq!(successors(&members, |_| true, no_defects), [one, two]);
        assert_eq!(
            successors(&Members::for_test(2), |_| true, no_defects),
            [],
            "in a cluster of two, the second node has no vote"
        );
    }

    #[test]
    fn candidates_campaign_in_staggered_order() {
        let candidates = [2, 3, 1].map(NodeId);
        let delays_ms = |after_failure, request_ms| {
            let request_time = Duration::from_millis(request_ms);
            [2, 3, 1, 4]
                .map(|id| Some(campaign_delay(&candidates, NodeId(id), after_failure, request_time)?.as_millis()))
        };
        assert_eq!(delays_ms(true, 1), [Some(0), Some(250), Some(500), None]);
        assert_eq!(delays_ms(true, 600), [Some(0), Some(600), Some(1_200), None]);
        assert_eq!(delays_ms(false, 1), [Some(0), Some(1_500), Some(1_750), None]);
    }
}
