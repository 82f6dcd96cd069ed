//! Decides whether the other daemons of a node may work. They may while the node is connected to the serving node, or
//! while the nodes choose a new one.

mod expiry;

use std::time::Duration;

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_peer::tracker::silence_timeout;
use wk_cluster_state::cluster::members::Members;
use wk_proto::peer::v1::State;
use wk_types::{Incarnation, NodeId};

use crate::limits::{NO_QUORUM_GRACE_LEASES, NO_SERVING_NODE_GRACE_LEASES};
use crate::observation::Observation;

pub use expiry::{ExpiryCause, ExpiryDetector};

/// Next step for the lease of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease ends after this time.
    Extend(Duration),
    /// The lease never ends, because no other node can take over.
    Unlimited,
    /// The lease ends when it did before.
    Keep,
    /// The lease ends now, so the clients must connect to another node.
    Revoke(ExpiryCause),
    /// This node should serve, but cannot be sure of it. Nothing is published, so the lease expires if that lasts.
    Unconfirmed,
}

/// What raft proves about the serving term of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServingProof {
    /// Another node serves, or this process has not yet led the node group in this term.
    None,
    /// It has led the node group in this term, but has no leader's lease now.
    Earlier,
    /// It has the leader's lease of the node group.
    Current,
}

/// Decides about the lease. `raft_voters`: those of the local replica of the node group. `uptime`: that of the cluster
/// daemon. [`Observation::groups`] is not used.
pub fn renewal(seen: &Observation, proof: ServingProof, raft_voters: &[NodeId], uptime: Duration) -> Renewal {
    let Observation { members, local_id, raft_lease, .. } = seen;
    let no_quorum_grace = *raft_lease * NO_QUORUM_GRACE_LEASES;
    let has_majority = reaches_majority(members, *local_id, |id| seen.peer(id).clone(), no_quorum_grace, uptime);
    let applied_index = seen.local_state.applied.first().copied().unwrap_or(0);
    // The next renewal is late too if CPU is scarce.
    let cpu_allowance = seen.cpu_allowance(*local_id);
    match members.serving_node().filter(|id| id != local_id) {
        _ if members.is_down(*local_id) || members.is_removed(*local_id) => Renewal::Revoke(ExpiryCause::Down),
        None if proof == ServingProof::None && !has_majority => Renewal::Revoke(ExpiryCause::NoMajority),
        None if proof == ServingProof::None => Renewal::Unconfirmed,
        None if members.voters().len() <= 1 => Renewal::Unlimited,
        None if proof == ServingProof::Current || is_up_to_date(seen, raft_voters, applied_index) => {
            Renewal::Extend(no_quorum_grace + cpu_allowance)
        }
        _ if !has_majority => Renewal::Revoke(ExpiryCause::NoMajority),
        None => Renewal::Unconfirmed,
        Some(serving_node) if is_serving_node_ready(seen.peer(serving_node), applied_index) => {
            Renewal::Extend(*raft_lease * NO_SERVING_NODE_GRACE_LEASES + cpu_allowance)
        }
        Some(_) => Renewal::Keep,
    }
}

/// Whether a majority of the voters responds, and no node has applied more of the node group than this one. A
/// successor would have applied the entry that names it, and these voters would relay its state. The states may be
/// seconds old, so two serving nodes can overlap until the lease ends.
///
/// False while votes move, because the old and the new voters can each have a majority.
fn is_up_to_date(seen: &Observation, raft_voters: &[NodeId], applied_index: u64) -> bool {
    let timeout = silence_timeout(seen.raft_lease, Duration::ZERO);
    let responds = |id: &&NodeId| **id == seen.local_id || seen.peer(**id).silence.is_some_and(|time| time <= timeout);
    let voters = seen.members.voters();
    let direct_states = seen.members.list().iter().filter_map(|member| seen.peer(member.id).last_state.as_deref());
    let mut states = direct_states.flat_map(|state| state.relayed_states.values().chain([state]));
    voters == raft_voters
        && voters.iter().filter(responds).count() > voters.len() / 2
        && !states.any(|state| is_ahead(state, applied_index))
}

/// Whether a node has applied entries of the node group after `applied_index`.
fn is_ahead(state: &State, applied_index: u64) -> bool {
    state.applied.first().is_some_and(|last| *last > applied_index)
}

/// Whether a majority of the voters has sent a message within `timeout`, or within an absence that the voter announced.
/// A node that has never sent one counts as silent for `uptime`, the uptime of this process.
pub fn reaches_majority(
    members: &Members,
    local_id: NodeId,
    peer_status: impl Fn(NodeId) -> PeerStatus,
    timeout: Duration,
    uptime: Duration,
) -> bool {
    let voters = members.voters();
    let alive = voters.iter().filter(|id| **id == local_id || is_alive(&peer_status(**id), timeout, uptime));
    alive.count() > voters.len() / 2
}

fn is_alive(peer: &PeerStatus, timeout: Duration, uptime: Duration) -> bool {
    let announced_absence = Duration::from_millis(peer.last_state.as_ref().map_or(0, |state| state.back_within_ms));
    peer.silence.unwrap_or(uptime) <= timeout.max(announced_absence)
}

/// Whether the serving node has begun its work, and this node has applied all entries of the node group that the
/// serving node has applied. A missing entry could declare the clients of this node lost. `applied_index`: last entry
/// of the node group that was applied here.
fn is_serving_node_ready(PeerStatus { last_state: state, silence, .. }: &PeerStatus, applied_index: u64) -> bool {
    let is_ready = |state: &State| state.table.is_some() && !state.starting && !is_ahead(state, applied_index);
    silence.is_some_and(|silence| silence < UNREACHABLE_AFTER) && state.as_deref().is_some_and(is_ready)
}

/// Whether all other nodes with shards deliver to this gateway of this node.
pub fn is_gateway_served(seen: &Observation, gateway: Incarnation) -> bool {
    let Observation { members, local_id, .. } = seen;
    let others = members.list().iter().map(|member| member.id).filter(|id| id != local_id);
    let mut senders = others.filter(|id| members.has_shards(*id) && !members.is_down(*id));
    senders.all(|id| seen.state(id).is_some_and(|state| delivers_to(state, *local_id, gateway)))
}

/// Whether a node reports that it delivers to this gateway of node `local_id`.
fn delivers_to(state: &State, local_id: NodeId, gateway: Incarnation) -> bool {
    state.gateways.get(&local_id.0.into()) == Some(&gateway)
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::Table;

    use super::*;

    const LOCAL_ID: NodeId = NodeId(1);
    const VOTERS: [NodeId; 3] = [LOCAL_ID, NodeId(2), NodeId(3)];
    const SECOND: Duration = Duration::from_secs(1);

    fn renewal_without_leader_lease(change: impl FnOnce(&mut Observation)) -> Renewal {
        let mut seen = Observation::for_test();
        change(&mut seen);
        renewal(&seen, ServingProof::Earlier, &VOTERS, 60 * SECOND)
    }

    #[test]
    fn serving_node_needs_only_the_states_of_a_majority() {
        let with_silences = |second_s: u32, third_s: u32| {
            renewal_without_leader_lease(|seen| {
                seen.peer_mut(2).silence = Some(second_s * SECOND);
                seen.peer_mut(3).silence = Some(third_s * SECOND);
            })
        };
        assert_eq!(with_silences(2, 60), Renewal::Extend(5 * SECOND));
        assert_eq!(with_silences(3, 60), Renewal::Unconfirmed);
        assert_eq!(with_silences(6, 60), Renewal::Revoke(ExpiryCause::NoMajority));
        assert_eq!(renewal(&Observation::for_test(), ServingProof::None, &VOTERS, SECOND), Renewal::Unconfirmed);
    }

    #[test]
    fn serving_node_that_starts_without_a_majority_loses_its_lease() {
        let mut seen = Observation::for_test();
        seen.peer_mut(2).silence = None;
        seen.peer_mut(3).silence = None;
        assert_eq!(renewal(&seen, ServingProof::None, &VOTERS, SECOND), Renewal::Unconfirmed);
        assert_eq!(renewal(&seen, ServingProof::None, &VOTERS, 6 * SECOND), Renewal::Revoke(ExpiryCause::NoMajority));
    }

    #[test]
    fn serving_node_that_may_be_replaced_gets_no_renewal() {
        assert_eq!(renewal_without_leader_lease(|seen| seen.state_mut(3).applied[0] += 1), Renewal::Unconfirmed);
        let relayed = [(3, State { applied: vec![u64::MAX], ..State::default() })];
        let renewal = renewal_without_leader_lease(|seen| seen.state_mut(2).relayed_states = relayed.into());
        assert_eq!(renewal, Renewal::Unconfirmed);
    }

    #[test]
    fn states_renew_no_lease_while_votes_move() {
        let old_voters = [1, 2, 4].map(NodeId);
        assert_eq!(renewal(&Observation::for_test(), ServingProof::Earlier, &old_voters, SECOND), Renewal::Unconfirmed);
    }

    #[test]
    fn lease_is_longer_while_cpu_is_scarce() {
        let renewal = renewal_without_leader_lease(|seen| seen.state_mut(1).cpu_delay_ms = 300);
        assert_eq!(renewal, Renewal::Extend(8 * SECOND));
    }

    #[test]
    fn majority_is_lost_after_timeout_or_announced_absence() {
        let has_majority = |count: u16, silent_s: &[u64], absence_s: u64, uptime_s: u64| {
            let status_of = |id: NodeId| PeerStatus {
                silence: silent_s.get(usize::from(id.0) - 2).copied().map(Duration::from_secs),
                last_state: Some(State { back_within_ms: absence_s * 1_000, ..State::default() }.into()),
                ..PeerStatus::default()
            };
            reaches_majority(
                &Members::for_test(count),
                LOCAL_ID,
                status_of,
                Duration::from_secs(5),
                Duration::from_secs(uptime_s),
            )
        };
        assert!(has_majority(3, &[60, 1], 0, 60), "one of the others is enough");
        assert!(has_majority(3, &[5, 5], 0, 60));
        assert!(!has_majority(3, &[6, 6], 0, 60));
        assert!(has_majority(3, &[14, 14], 15, 60));
        assert!(!has_majority(3, &[16, 16], 15, 60));
        assert!(has_majority(3, &[], 0, 4), "they were never heard");
        assert!(!has_majority(3, &[], 0, 6), "they were never heard");
        assert!(has_majority(5, &[1, 1, 9, 9], 0, 60));
        assert!(!has_majority(5, &[1, 9, 9, 9], 0, 60));
    }

    #[test]
    fn clients_are_allowed_only_after_node_group_catches_up() {
        let status = |starting, silent_ms| {
            let state = State { table: Some(Table::default()), starting, applied: vec![9, 70], ..State::default() };
            PeerStatus {
                last_state: Some(state.into()),
                silence: Some(Duration::from_millis(silent_ms)),
                ..PeerStatus::default()
            }
        };
        assert!(is_serving_node_ready(&status(false, 100), 9));
        assert!(!is_serving_node_ready(&status(false, 100), 8));
        assert!(!is_serving_node_ready(&status(true, 100), 9));
        assert!(!is_serving_node_ready(&status(false, 2_500), 9));
        assert!(!is_serving_node_ready(&PeerStatus::default(), 9));
    }

    #[test]
    fn delivery_requires_matching_gateway_incarnation() {
        let serving_state = |incarnation| State { incarnation, gateways: [(1, 7)].into(), ..State::default() };
        assert!(delivers_to(&serving_state(3), LOCAL_ID, 7));
        assert!(!delivers_to(&serving_state(3), LOCAL_ID, 8));
        assert!(!delivers_to(&serving_state(3), NodeId(2), 7));
    }
}
