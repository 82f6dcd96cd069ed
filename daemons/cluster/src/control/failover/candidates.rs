//! Pure decisions of a failover: which nodes are lost, which one serves next, and who campaigns.

use std::time::Duration;

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_cluster_peer::tracker::silence_timeout;
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_types::NodeId;

use crate::limits::LEADERLESS_TIMEOUT;

/// Whether a node is lost. A node that has never sent a message counts as silent for `uptime`, the uptime of this
/// process.
pub(super) fn is_lost(peer: &PeerStatus, lease: Duration, uptime: Duration) -> bool {
    let absence = peer.last_state.as_ref().map_or(0, |state| state.back_within_ms);
    !peer.is_connecting(uptime)
        && peer.silence.unwrap_or(uptime) > silence_timeout(lease, Duration::from_millis(absence))
}

/// Whether the cluster daemon of a node has restarted, and needs longer to become ready than a failover would take.
pub(crate) fn is_restart_overdue(peer: &PeerStatus, lease: Duration) -> bool {
    peer.restart.is_some_and(|(since, absence)| since > silence_timeout(lease, absence))
}

/// Time that a group waits for a leader whose node is alive. `None`: the node is silent, so [`is_lost`] decides.
pub(super) fn leader_timeout(peer: &PeerStatus, lease: Duration) -> Option<Duration> {
    let is_alive = peer.silence.is_some_and(|silence| silence < silence_timeout(lease, Duration::ZERO));
    is_alive.then(|| if is_restart_overdue(peer, lease) { lease } else { 4 * lease })
}

/// The change that declares the clients of a node lost. `None`: this was done before, and the node has no new clients
/// yet. UNTIL 0.5: remove it, with `MemberChange::LoseSessions` as a proposal.
pub(crate) fn session_loss_change(
    Member { id, session_losses, .. }: &Member,
    peer: &PeerStatus,
) -> Option<MemberChange> {
    let has_new_sessions =
        peer.last_state.as_ref().is_none_or(|state| state.session_losses == u64::from(*session_losses));
    has_new_sessions.then(|| MemberChange::LoseSessions { node: *id, session_losses: session_losses + 1 })
}

/// Reasons why a node should not serve. The order of the fields matters: a node with a wrong clock is better than a
/// drained one, which is better than one that cannot store or is marked as down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Defects {
    pub(super) is_down: bool,
    pub(super) cannot_store: bool,
    pub(super) is_drained: bool,
    pub(super) has_wrong_clock: bool,
}

/// Candidates to serve next, the best first. Unfit nodes come last, but may serve if no other can. `is_alive`: whether
/// a node is reachable.
pub(super) fn successors(
    members: &Members,
    is_alive: impl Fn(NodeId) -> bool,
    defects_of: impl Fn(NodeId) -> Defects,
) -> Vec<NodeId> {
    let others = members.voters().into_iter().filter(|id| Some(*id) != members.serving_node() && is_alive(*id));
    let mut successors: Vec<NodeId> = others.collect();
    successors.sort_by_key(|id| defects_of(*id));
    successors
}

/// Time for which a group must have been without a leader before node `local_id` campaigns. `None`: it does not.
/// `candidates` campaign one after another, so that they do not split the votes. `after_failure`: the leader has
/// failed. Otherwise the first candidate may just be starting, and the others give it more time.
pub(super) fn campaign_delay(candidates: &[NodeId], local_id: NodeId, after_failure: bool) -> Option<Duration> {
    let rank = u32::try_from(candidates.iter().position(|id| *id == local_id)?).ok()?;
    Some(match rank.checked_sub(1) {
        Some(others_before) if !after_failure => LEADERLESS_TIMEOUT + PEER_STATE_INTERVAL * others_before,
        _ => PEER_STATE_INTERVAL * rank,
    })
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1 as pb;

    use super::*;

    const LEASE: Duration = Duration::from_millis(1_250);

    #[test]
    fn silent_node_is_lost_after_timeout_or_announced_absence() {
        let status = |silent_ms, back_within_ms| PeerStatus {
            last_state: Some(pb::State { back_within_ms, ..pb::State::default() }.into()),
            silence: Some(Duration::from_millis(silent_ms)),
            ..PeerStatus::default()
        };
        let lost = |status: &PeerStatus| is_lost(status, LEASE, Duration::from_secs(1));
        assert!(!lost(&status(1_900, 0)) && lost(&status(2_100, 0)));
        assert!(!lost(&status(14_000, 15_000)) && lost(&status(15_001, 15_000)));
        assert!(!lost(&PeerStatus::default()), "the node may still be starting, like this one");
        assert!(is_lost(&PeerStatus::default(), LEASE, Duration::from_secs(3)));
        let connected = PeerStatus { is_connected: true, ..PeerStatus::default() };
        assert!(
            !is_lost(&connected, LEASE, Duration::from_secs(4)),
            "it is alive, and has yet to connect to this restarted node"
        );
        assert!(
            is_lost(&connected, LEASE, Duration::from_secs(6))
                && lost(&PeerStatus { is_connected: true, ..status(2_100, 0) })
        );
    }

    #[test]
    fn restart_is_overdue_after_the_silence_timeout() {
        let is_overdue = |restart: Option<(u64, u64)>| {
            let restart = restart
                .map(|(since_ms, absence_ms)| (Duration::from_millis(since_ms), Duration::from_millis(absence_ms)));
            is_restart_overdue(&PeerStatus { silence: Some(Duration::ZERO), restart, ..PeerStatus::default() }, LEASE)
        };
        assert!(!is_overdue(None) && !is_overdue(Some((1_900, 0))) && is_overdue(Some((2_100, 0))));
        assert!(
            !is_overdue(Some((14_000, 15_000))) && is_overdue(Some((15_001, 15_000))),
            "a restart that was announced"
        );
    }

    #[test]
    fn leader_timeout_shrinks_when_restart_is_overdue() {
        let limit = |silent_ms, restarted_ms: Option<u64>| {
            let restart = restarted_ms.map(|since_ms| (Duration::from_millis(since_ms), Duration::ZERO));
            leader_timeout(
                &PeerStatus { silence: Some(Duration::from_millis(silent_ms)), restart, ..PeerStatus::default() },
                LEASE,
            )
        };
        assert_eq!(limit(0, None), Some(4 * LEASE), "a busy leader is not replaced");
        assert_eq!(limit(0, Some(1_900)), Some(4 * LEASE), "it may still win the election");
        assert_eq!(limit(0, Some(2_100)), Some(LEASE));
        assert_eq!(limit(2_100, Some(2_100)), None);
    }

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
            "a drain is obeyed"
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
        let delays_ms = |after_failure| {
            [2, 3, 1, 4].map(|id| campaign_delay(&candidates, NodeId(id), after_failure).map(|delay| delay.as_millis()))
        };
        assert_eq!(delays_ms(true), [Some(0), Some(250), Some(500), None]);
        assert_eq!(delays_ms(false), [Some(0), Some(1_500), Some(1_750), None]);
    }
}
