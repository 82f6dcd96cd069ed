//! Decides whether the other daemons of a node may work. They may while the node is connected to the serving node, or
//! while the nodes choose a new one.

use std::time::Duration;

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::cluster::members::Members;
use wk_proto::peer::v1::State;
use wk_types::{Incarnation, NodeId};

use crate::limits::{NO_QUORUM_GRACE_LEASES, NO_SERVING_NODE_GRACE_LEASES};
use crate::observation::Observation;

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
    Revoke,
    /// This node should serve, but has no majority. Nothing is published, so the lease expires if that lasts.
    Unconfirmed,
}

/// Decides about the lease. `is_confirmed`: a majority has just confirmed that this node serves; `uptime`: that of the
/// cluster daemon. [`Observation::groups`] is not used.
pub fn renewal(seen: &Observation, is_confirmed: bool, uptime: Duration) -> Renewal {
    let Observation { members, local_id, raft_lease, .. } = seen;
    let no_quorum_grace = *raft_lease * NO_QUORUM_GRACE_LEASES;
    let has_majority = reaches_majority(members, *local_id, |id| seen.peer(id).clone(), no_quorum_grace, uptime);
    let applied_index = seen.local_state.applied.first().copied().unwrap_or(0);
    match members.serving_node().filter(|id| id != local_id) {
        _ if members.is_down(*local_id) => Renewal::Revoke,
        _ if is_confirmed && members.voters().len() > 1 => Renewal::Extend(no_quorum_grace),
        _ if is_confirmed => Renewal::Unlimited,
        None => Renewal::Unconfirmed,
        Some(_) if members.is_removed(*local_id) || !has_majority => Renewal::Revoke,
        Some(serving_node) if is_serving_node_ready(seen.peer(serving_node), applied_index) => {
            Renewal::Extend(*raft_lease * NO_SERVING_NODE_GRACE_LEASES)
        }
        Some(_) => Renewal::Keep,
    }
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
    let is_alive = |id: NodeId| {
        let PeerStatus { last_state: state, silence, .. } = peer_status(id);
        let announced_absence = Duration::from_millis(state.map_or(0, |state| state.back_within_ms));
        silence.unwrap_or(uptime) <= timeout.max(announced_absence)
    };
    let voters = members.voters();
    voters.iter().filter(|id| **id == local_id || is_alive(**id)).count() > voters.len() / 2
}

/// Whether the serving node has begun its work, and this node has applied all entries of the node group that the
/// serving node has applied. A missing entry could declare the clients of this node lost. `applied_index`: last entry
/// of the node group that was applied here.
fn is_serving_node_ready(PeerStatus { last_state: state, silence, .. }: &PeerStatus, applied_index: u64) -> bool {
    let is_ready = |state: &State| {
        state.table.is_some() && !state.starting && state.applied.first().is_none_or(|last| *last <= applied_index)
    };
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
        assert!(has_majority(3, &[5, 5], 0, 60) && !has_majority(3, &[6, 6], 0, 60));
        assert!(has_majority(3, &[14, 14], 15, 60) && !has_majority(3, &[16, 16], 15, 60));
        assert!(has_majority(3, &[], 0, 4) && !has_majority(3, &[], 0, 6), "they were never heard");
        assert!(has_majority(5, &[1, 1, 9, 9], 0, 60) && !has_majority(5, &[1, 9, 9, 9], 0, 60));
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
        assert!(is_serving_node_ready(&status(false, 100), 9) && !is_serving_node_ready(&status(false, 100), 8));
        assert!(
            !is_serving_node_ready(&status(true, 100), 9)
                && !is_serving_node_ready(&status(false, 2_500), 9)
                && !is_serving_node_ready(&PeerStatus::default(), 9)
        );
    }

    #[test]
    fn delivery_requires_matching_gateway_incarnation() {
        let serving_state = |incarnation| State { incarnation, gateways: [(1, 7)].into(), ..State::default() };
        assert!(
            delivers_to(&serving_state(3), LOCAL_ID, 7)
                && !delivers_to(&serving_state(3), LOCAL_ID, 8)
                && !delivers_to(&serving_state(3), NodeId(2), 7)
        );
    }
}
