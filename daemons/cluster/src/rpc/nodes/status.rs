//! Collects the status of the cluster: its nodes, their problems, and the shards that are stopped.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use wk_cluster_peer::PeerStatus;
use wk_proto::cluster::v1 as pb;
use wk_types::{NodeId, features};

use super::NodesService;
use super::describe::{
    connection_problems, delay_problems, duplicate_node_problem, emptied_problem, expected_state,
    foreign_address_problem, is_gateway_unserved, node_state, persistent_problems, wanted_voters,
};
use crate::rpc::health;

impl NodesService {
    /// All nodes, and the state of the cluster.
    pub(crate) fn cluster_status(&self) -> pb::NodesReply {
        let (local_id, applied) = (self.local.node, self.local.cluster_state.members());
        let (members, raft_lease, health) = match &self.reconciler {
            Some(reconciler) => {
                (reconciler.links().newest_members(applied), reconciler.links().raft_lease(), reconciler.health())
            }
            None => (applied, Duration::ZERO, Arc::default()),
        };
        let (local_state, active_level) = (self.local.local_state(), self.local.cluster_state.feature_level());
        let voter_sets = self.group_voters();
        let wanted_voters = wanted_voters(&members, &voter_sets);
        let (voters, shard_count) = (members.voters(), u32::from(self.local.shards.shard_count()));
        let peers: HashMap<NodeId, PeerStatus> =
            members.list().iter().map(|member| (member.id, self.peer_status(member.id))).collect();
        let mut problems = Vec::new();
        let states: Vec<(pb::NodeState, u32)> = members
            .list()
            .iter()
            .map(|member| {
                let peer = peers.get(&member.id).cloned().unwrap_or_default();
                let supported_level = peer.last_state.as_ref().map_or(0, |reported| reported.features);
                let lacks_vote = |(actual, wanted): &(&Vec<NodeId>, &Vec<NodeId>)| {
                    voters.contains(&member.id) && wanted.contains(&member.id) && !actual.contains(&member.id)
                };
                let groups_without_vote = voter_sets.iter().zip(&wanted_voters).filter(lacks_vote).count();
                let serving_node = members.serving_node().unwrap_or(local_id);
                let senders = peers
                    .iter()
                    .filter(|(id, _)| **id != member.id && members.has_shards(**id) && !members.is_down(**id));
                let unserved_by = senders
                    .filter(|(_, sender)| is_gateway_unserved(member.id, &peer, sender))
                    .map(|(id, _)| *id)
                    .min();
                let link_problems = emptied_problem(member, peers.values())
                    .map_or_else(|| connection_problems(member, &peer, local_id), |problem| vec![problem]);
                let mut blockers = persistent_problems(&peer);
                let differing = self.differing_settings(member.id, serving_node);
                let state = pb::NodeState {
                    differing_keys: differing,
                    no_clients: unserved_by.is_some() || members.is_down(member.id),
                    down: members.is_down(member.id),
                    home_shards: match members.shard_map() {
                        Some(map) => u32::try_from(map.home_count(member.id)).unwrap_or(u32::MAX),
                        None => shard_count * u32::from(member.id == serving_node),
                    },
                    ..node_state(
                        member,
                        groups_without_vote,
                        &peer,
                        [link_problems.clone(), blockers.clone()].concat(),
                        &expected_state(&local_state, &members, member.id),
                    )
                };
                // These are problems, but no reason to wait: the replicas of the node are complete, and it votes.
                blockers.extend(foreign_address_problem(
                    member,
                    |id| peers.get(&id)?.last_state.as_deref().cloned(),
                    members.list(),
                ));
                blockers.extend(
                    self.reconciler
                        .as_ref()
                        .and_then(|reconciler| reconciler.links().duplicate_node_ip(member.id))
                        .map(|ip| duplicate_node_problem(&state, ip)),
                );
                let findings = health::Findings {
                    sender: unserved_by.unwrap_or(serving_node).0.into(),
                    links: link_problems,
                    delays: delay_problems(&peer, &members, raft_lease),
                    others: blockers,
                };
                problems.extend(health::node_problems(&state, &findings));
                (state, supported_level)
            })
            .collect();
        let supported_level = states
            .iter()
            .map(|(_, supported_level)| *supported_level)
            .min()
            .unwrap_or(features::LEVEL_SINGLE_NODE_AUTO);
        let single_node_state = || pb::NodeState {
            id: local_id.0.into(),
            has_all_replicas: true,
            silent_ms: Some(0),
            home_shards: shard_count,
            replica_shards: shard_count,
            version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        let nodes = if states.is_empty() {
            vec![single_node_state()]
        } else {
            states.into_iter().map(|(state, _)| state).collect()
        };
        let voter_ids: BTreeSet<u32> = voter_sets.iter().flatten().map(|id| id.0.into()).collect();
        let reply = pb::NodesReply {
            node: local_id.0.into(),
            serving_node: members.serving_node().unwrap_or(local_id).0.into(),
            features: active_level,
            features_supported: supported_level,
            nodes,
            voters: voter_ids.into_iter().collect(),
            removed: members.is_removed(local_id),
            problems,
            shards: shard_count,
            distributed: members.shard_map().is_some(),
            replication_factor: members.replication().map_or(0, |replication| replication.copies.into()),
            shards_moving: self.moving_shard_count(&members),
            ..pb::NodesReply::default()
        };
        let ids = |voters: &Vec<NodeId>| voters.iter().map(|id| u32::from(id.0)).collect();
        health::assess_availability(reply, &voter_sets.iter().map(ids).collect::<Vec<_>>(), &health)
    }

    /// Configuration keys whose values differ between `node` and `serving_node`.
    fn differing_settings(&self, node: NodeId, serving_node: NodeId) -> Vec<String> {
        self.reconciler
            .iter()
            .flat_map(|reconciler| reconciler.links().differing_settings(node, serving_node))
            .map(str::to_owned)
            .collect()
    }
}
