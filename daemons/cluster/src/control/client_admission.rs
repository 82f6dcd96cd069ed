//! Decides whether this node may have clients, and whether its api may answer requests. Clients are allowed while this
//! node is connected to the serving node, or while the nodes choose a new one.

use std::time::Duration;

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::cluster::members::Members;
use wk_proto::peer::v1::State;
use wk_raft::Group;
use wk_types::{Incarnation, NodeId};

use super::clocks::ClockOffsets;
use super::node_report::is_lagging;
use super::reconciler::{Reconciler, applied_indexes};

/// Whether a majority of the voters has sent a message within `timeout`, or within an absence that the voter announced.
/// A node that has never sent one counts as silent for `uptime`, the uptime of this process.
fn reaches_majority(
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

/// Whether a node reports that it delivers to this gateway of node `local_id`.
fn delivers_to(state: &State, local_id: NodeId, gateway: Incarnation) -> bool {
    state.gateways.get(&local_id.0.into()) == Some(&gateway)
}

impl Reconciler {
    /// Whether a majority of the voters has sent a message within `timeout`. A node that has never sent one counts as
    /// silent for `uptime`, the uptime of this process.
    pub fn reaches_majority(&self, timeout: Duration, uptime: Duration) -> bool {
        let local = self.local();
        reaches_majority(&local.cluster_state.members(), local.node, |id| self.links().peer_status(id), timeout, uptime)
    }

    /// Whether the serving node is reachable, and this node has caught up with it in the node group.
    pub fn is_serving_node_ready(&self) -> bool {
        let local = self.local();
        let serving_node = local.cluster_state.members().serving_node();
        serving_node.is_some_and(|serving_node| {
            is_serving_node_ready(
                &self.links().peer_status(serving_node),
                local.node_group.status().applied.unwrap_or(0),
            )
        })
    }

    /// Whether the disk of the log is too slow for the local gateway to get message ids in time.
    pub fn is_raft_log_slow(&self) -> bool {
        self.local().write_gate.is_log_slow()
    }

    /// Clocks of all members.
    pub fn clock_offsets(&self) -> ClockOffsets {
        let links = self.links();
        ClockOffsets::new(links.node(), links.peers().into_iter().map(|peer| (peer.node, links.peer_status(peer.node))))
    }

    /// Gateway of this node, if all other nodes with shards deliver to it.
    pub fn served_gateway(&self) -> Option<Incarnation> {
        let (local_id, members) = (self.local().node, self.local().cluster_state.members());
        let gateway = self.links().processes().gateway_incarnation()?;
        let others = members.list().iter().map(|member| member.id).filter(|id| *id != local_id);
        let delivers =
            |id| self.links().peer_status(id).last_state.is_some_and(|state| delivers_to(&state, local_id, gateway));
        others.filter(|id| members.has_shards(*id) && !members.is_down(*id)).all(delivers).then_some(gateway)
    }

    /// Whether the api of this node may answer requests from the local replicas, instead of forwarding them.
    pub fn can_answer_requests(&self) -> bool {
        let (local, members) = (self.local(), self.local().cluster_state.members());
        let Some(serving_node) = members.serving_node() else { return true };
        let (groups, serving_state) = (local.shards.groups().list(), self.links().peer_status(serving_node).last_state);
        members.get(local.node).is_some_and(|member| member.is_synced)
            && groups.iter().all(Group::is_replica_intact)
            && serving_state.is_none_or(|state| !is_lagging(&applied_indexes(&groups), &state.applied))
            && local.write_gate.outage_reason().is_none()
            && !local.damage.has_damage()
            && self.links().differing_settings(local.node, serving_node).is_empty()
    }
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
