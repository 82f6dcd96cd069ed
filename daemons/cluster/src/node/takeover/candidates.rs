//! Pure decisions of a takeover: which nodes are lost, which one serves next, and who stands for election.

use std::time::Duration;

use wk_types::NodeId;

use crate::limits::STATE_EVERY;
use crate::node::members::{Change, Member, Members};
use crate::peer::Seen;

/// Groups in which a node stands for election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stand {
    /// In no group: this node is not a candidate, or other candidates come first.
    No,
    /// In groups that have had no leader for a while.
    Orphans,
    /// In all groups without a leader.
    All,
}

/// Time that a node may be silent before it counts as lost. `back`: length of an absence that it has announced.
fn patience(lease: Duration, back: Duration) -> Duration {
    (lease * 8 / 5).max(back)
}

/// Whether a node is lost. A node that has never sent a message counts as silent for `up`, the uptime of this process.
pub(super) fn is_lost(seen: &Seen, lease: Duration, up: Duration) -> bool {
    let back = seen.said.as_ref().map_or(0, |said| said.back_within_ms);
    !seen.is_awaited(up) && seen.silent.unwrap_or(up) > patience(lease, Duration::from_millis(back))
}

/// Whether the cluster daemon of the serving node has restarted, and needs longer to lead its groups than a takeover would take.
pub(super) fn is_late(seen: &Seen, lease: Duration) -> bool {
    seen.resumes.is_some_and(|(since, back)| since > patience(lease, back))
}

/// Time that a group waits for a leader whose node is alive. `None`: the node is silent, so [`is_lost`] decides.
pub(super) fn silence_max(seen: &Seen, lease: Duration) -> Option<Duration> {
    let is_heard = seen.silent.is_some_and(|silent| silent < patience(lease, Duration::ZERO));
    is_heard.then(|| if is_late(seen, lease) { lease } else { 4 * lease })
}

/// The change that declares the clients of a node lost. `None`: this was done before, and the node has no new clients yet.
pub(crate) fn loss(Member { id, losses, .. }: &Member, seen: &Seen) -> Option<Change> {
    let counts = seen.said.as_ref().is_none_or(|said| said.losses == u64::from(*losses));
    counts.then(|| Change::Lose { node: *id, losses: losses + 1 })
}

/// Reasons why a node should not serve. The order of the fields matters: a node with a wrong clock is better than a drained one, which is better than one
/// that cannot store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unfit {
    pub(super) stores_nothing: bool,
    pub(super) is_to_rest: bool,
    pub(super) has_wrong_clock: bool,
}

/// Candidates to serve next, the best first. Unfit nodes come last, but may serve if no other can. `lives`: whether a node is reachable.
pub(super) fn successors(members: &Members, lives: impl Fn(NodeId) -> bool, unfit: impl Fn(NodeId) -> Unfit) -> Vec<NodeId> {
    let others = members.voters().into_iter().filter(|id| Some(*id) != members.home() && lives(*id));
    let mut successors: Vec<NodeId> = others.collect();
    successors.sort_by_key(|id| unfit(*id));
    successors
}

/// Groups in which node `us` stands for election now. Candidates stand one after another, so that they do not split the votes. `since`: how long the
/// serving node has been lost.
pub(super) fn stands(successors: &[NodeId], us: NodeId, since: Option<Duration>) -> Stand {
    let place = successors.iter().position(|id| *id == us).and_then(|place| u32::try_from(place).ok());
    match (place, since) {
        (Some(place), Some(since)) if since >= STATE_EVERY * place => Stand::All,
        (Some(_), None) => Stand::Orphans,
        _ => Stand::No,
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1 as pb;

    use super::*;

    const LEASE: Duration = Duration::from_millis(1_250);

    #[test]
    fn a_silent_node_is_waited_for_as_long_as_it_has_said() {
        let seen = |silent_ms, back_within_ms| Seen {
            said: Some(pb::State { back_within_ms, ..pb::State::default() }),
            silent: Some(Duration::from_millis(silent_ms)),
            ..Seen::default()
        };
        let lost = |seen: &Seen| is_lost(seen, LEASE, Duration::from_secs(1));
        assert!(!lost(&seen(1_900, 0)) && lost(&seen(2_100, 0)));
        assert!(!lost(&seen(14_000, 15_000)) && lost(&seen(15_001, 15_000)));
        assert!(!lost(&Seen::default()), "the node may still be starting, like this one");
        assert!(is_lost(&Seen::default(), LEASE, Duration::from_secs(3)));
        let reached = Seen { is_reached: true, ..Seen::default() };
        assert!(!is_lost(&reached, LEASE, Duration::from_secs(4)), "it is alive, and has yet to connect to this restarted node");
        assert!(is_lost(&reached, LEASE, Duration::from_secs(6)) && lost(&Seen { is_reached: true, ..seen(2_100, 0) }));
    }

    #[test]
    fn a_node_that_is_back_at_once_is_late_when_a_dead_one_would_be_lost() {
        let late = |resumes: Option<(u64, u64)>| {
            let resumes = resumes.map(|(since_ms, back_ms)| (Duration::from_millis(since_ms), Duration::from_millis(back_ms)));
            is_late(&Seen { silent: Some(Duration::ZERO), resumes, ..Seen::default() }, LEASE)
        };
        assert!(!late(None) && !late(Some((1_900, 0))) && late(Some((2_100, 0))));
        assert!(!late(Some((14_000, 15_000))) && late(Some((15_001, 15_000))), "a restart that was announced");
    }

    #[test]
    fn a_group_waits_no_longer_for_a_restarted_leader_than_for_a_dead_one() {
        let max = |silent_ms, restarted_ms: Option<u64>| {
            let resumes = restarted_ms.map(|since_ms| (Duration::from_millis(since_ms), Duration::ZERO));
            silence_max(&Seen { silent: Some(Duration::from_millis(silent_ms)), resumes, ..Seen::default() }, LEASE)
        };
        assert_eq!(max(0, None), Some(4 * LEASE), "a busy leader is not replaced");
        assert_eq!(max(0, Some(1_900)), Some(4 * LEASE), "it may still win the election");
        assert_eq!(max(0, Some(2_100)), Some(LEASE));
        assert_eq!(max(2_100, Some(2_100)), None);
    }

    #[test]
    fn the_next_one_is_whole_alive_and_fit() {
        let mut members = Members::sample(3);
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let fit = |_| Unfit::default();
        assert_eq!(successors(&members, |_| true, fit), [two, three]);
        assert_eq!(successors(&members, |id| id != two, fit), [three]);
        let [stores_nothing, is_to_rest] =
            [(true, false), (false, true)].map(|(stores_nothing, is_to_rest)| Unfit { stores_nothing, is_to_rest, ..Unfit::default() });
        assert_eq!(successors(&members, |_| true, |id| if id == two { is_to_rest } else { Unfit::default() }), [three, two]);
        assert_eq!(
            successors(&members, |_| true, |id| if id == two { stores_nothing } else { is_to_rest }),
            [three, two],
            "a full disk is worse"
        );
        let wrong_clock = Unfit { has_wrong_clock: true, ..Unfit::default() };
        assert_eq!(successors(&members, |_| true, |id| if id == two { wrong_clock } else { Unfit::default() }), [three, two]);
        assert_eq!(
            successors(&members, |_| true, |id| if id == two { is_to_rest } else { wrong_clock }),
            [three, two],
            "a drain is obeyed"
        );
        assert!(members.apply(Change::Serve { node: three, turn: 1, handed: false }));
        assert_eq!(successors(&members, |_| true, fit), [one, two]);
        assert_eq!(successors(&Members::sample(2), |_| true, fit), [], "in a cluster of two, the second node has no vote");
    }

    #[test]
    fn nodes_stand_one_after_the_other() {
        let successors = [2, 3].map(NodeId);
        let stands = |us, since_ms: Option<u64>| stands(&successors, NodeId(us), since_ms.map(Duration::from_millis));
        assert_eq!([stands(2, Some(0)), stands(3, Some(0)), stands(3, Some(250))], [Stand::All, Stand::No, Stand::All]);
        assert_eq!([stands(2, None), stands(4, Some(9_000)), stands(4, None)], [Stand::Orphans, Stand::No, Stand::No]);
    }
}
