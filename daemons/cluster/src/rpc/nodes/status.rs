//! Collects the status of the cluster: its nodes, their problems, and the shards that are stopped.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::cluster::members::{Member, Members};
use wk_proto::Reason;
use wk_proto::cluster::v1 as pb;
use wk_proto::peer::v1::State;
use wk_types::{NodeId, features};

use super::NodesService;
use super::describe::{
    connection_problems, delay_problems, duplicate_node_problem, emptied_problem, expected_state, fallback_problems,
    foreign_address_problem, is_gateway_unserved, node_state, persistent_problems, tunnel_problems, wanted_voters,
};
use super::replacement::ReplicaStatus;
use crate::control::Reconciler;
use crate::rpc::health;

/// What the description of every member is based on.
struct StatusInput {
    members: Arc<Members>,
    local_state: State,
    /// Includes this node.
    peers: HashMap<NodeId, PeerStatus>,
    /// Voters of each group, by its number.
    voter_sets: Vec<Vec<NodeId>>,
    wanted_voters: Vec<Vec<NodeId>>,
}

impl NodesService {
    /// All nodes, and the state of the cluster.
    pub(crate) fn cluster_status(&self) -> pb::NodesReply {
        let local_id = self.local.node;
        let applied = self.local.cluster_state.members();
        let (members, health) = match &self.reconciler {
            Some(reconciler) => (reconciler.links().newest_members(applied), reconciler.health()),
            None => (applied, Arc::default()),
        };
        let voter_sets = self.group_voters();
        let shard_count = u32::from(self.local.shards.shard_count());
        let input = StatusInput {
            local_state: self.local.local_state(),
            peers: members.list().iter().map(|member| (member.id, self.peer_status(member.id))).collect(),
            wanted_voters: wanted_voters(&members, &voter_sets),
            voter_sets,
            members,
        };
        let StatusInput { members, peers, voter_sets, .. } = &input;
        let (mut nodes, problems): (Vec<_>, Vec<_>) =
            members.list().iter().map(|member| self.describe_member(&input, member)).unzip();
        if nodes.is_empty() {
            nodes.push(pb::NodeState {
                id: local_id.0.into(),
                has_all_replicas: true,
                silent_ms: Some(0),
                home_shards: shard_count,
                replica_shards: shard_count,
                version: env!("CARGO_PKG_VERSION").into(),
                ..Default::default()
            });
        }
        let supported_levels = peers.values().map(|peer| peer.last_state.as_ref().map_or(0, |state| state.features));
        let voter_ids: BTreeSet<u32> = voter_sets.iter().flatten().map(|id| id.0.into()).collect();
        let reply = pb::NodesReply {
            node: local_id.0.into(),
            serving_node: members.serving_node().unwrap_or(local_id).0.into(),
            features: self.local.cluster_state.feature_level(),
            features_supported: supported_levels.min().unwrap_or(features::LEVEL_SINGLE_NODE_AUTO),
            nodes,
            voters: voter_ids.into_iter().collect(),
            removed: members.is_removed(local_id),
            problems: self.split_problem(peers).into_iter().chain(problems.concat()).collect(),
            shards: shard_count,
            distributed: members.shard_map().is_some(),
            replication_factor: members.replication().map_or(0, |replication| replication.factor.into()),
            shards_moving: self.moving_shard_count(members),
            ..pb::NodesReply::default()
        };
        let voter_sets: Vec<Vec<u32>> =
            voter_sets.iter().map(|voters| voters.iter().map(|id| u32::from(id.0)).collect()).collect();
        health::assess_availability(reply, &voter_sets, &health)
    }

    /// Why this node cannot store, or recently could not.
    pub(crate) fn storage_outage(&self) -> Option<Reason> {
        self.local.write_gate.outage_reason()
    }

    fn split_problem(&self, peers: &HashMap<NodeId, PeerStatus>) -> Option<pb::NodeProblem> {
        let mut reports: BTreeMap<NodeId, Vec<String>> =
            current_states(peers).into_iter().map(|(id, state)| (id, state.foreign_peers.clone())).collect();
        // A node that is alone has no list of members.
        reports.insert(self.local.node, self.reconciler.as_ref()?.foreign_peers());
        health::split_problem(&reports)
    }

    fn describe_member(&self, input: &StatusInput, member: &Member) -> (pb::NodeState, Vec<pb::NodeProblem>) {
        let StatusInput { members, peers, .. } = input;
        let local_id = self.local.node;
        let peer = peers.get(&member.id).cloned().unwrap_or_default();
        let links = self.reconciler.as_ref().map(Reconciler::links);
        let is_voter = members.voters().contains(&member.id);
        let lacks_vote = |(actual, wanted): &(&Vec<NodeId>, &Vec<NodeId>)| {
            is_voter && wanted.contains(&member.id) && !actual.contains(&member.id)
        };
        let groups_without_vote = input.voter_sets.iter().zip(&input.wanted_voters).filter(lacks_vote).count();
        let serving_node = members.serving_node().unwrap_or(local_id);
        let senders =
            peers.iter().filter(|(id, _)| **id != member.id && members.has_shards(**id) && !members.is_down(**id));
        let unserved_by =
            senders.filter(|(_, sender)| is_gateway_unserved(member.id, &peer, sender)).map(|(id, _)| *id).min();
        let link_problems = emptied_problem(member, peers.values())
            .map_or_else(|| connection_problems(member, &peer, local_id), |problem| vec![problem]);
        let mut blockers = persistent_problems(&peer);
        let mut state = pb::NodeState {
            differing_keys: self.differing_settings(member.id, serving_node),
            no_clients: unserved_by.is_some() || members.is_down(member.id),
            down: members.is_down(member.id),
            zone: peer
                .last_state
                .as_ref()
                .and_then(|state| state.zone.clone())
                .unwrap_or_else(|| members.zones().get(member.id).to_owned()),
            home_shards: match members.shard_map() {
                Some(map) => u32::try_from(map.owned_shard_count(member.id)).unwrap_or(u32::MAX),
                None => u32::from(self.local.shards.shard_count()) * u32::from(member.id == serving_node),
            },
            ..node_state(
                member,
                groups_without_vote,
                &peer,
                [link_problems.clone(), blockers.clone()].concat(),
                &expected_state(&input.local_state, members, member.id),
            )
        };
        let states = current_states(peers);
        let replace_after = self.reconciler.as_ref().and_then(Reconciler::replace_after);
        let replicas = ReplicaStatus { members, voter_sets: &input.voter_sets, states: &states, replace_after };
        if let Some(replacement) = replicas.replacement(member.id) {
            state.replica_shards = replacement.remaining_shards;
            state.replacement = Some(replacement.note.into());
        }
        // These are problems, but no reason to wait: the replicas of the node are complete, and it votes.
        let last_state_of = |id| peers.get(&id)?.last_state.as_deref().cloned();
        blockers.extend(foreign_address_problem(member, last_state_of, members.list()));
        let duplicate_ip = links.and_then(|links| links.duplicate_node_ip(member.id));
        blockers.extend(duplicate_ip.map(|ip| duplicate_node_problem(&state, ip)));
        let findings = health::Findings {
            sender: unserved_by.unwrap_or(serving_node).0.into(),
            links: [link_problems, tunnel_problems(member.id, members, &states)].concat(),
            delays: links.map(|links| delay_problems(&peer, members, links.raft_lease())).unwrap_or_default(),
            others: blockers,
            cause: members.causes().get(&member.id).copied(),
        };
        let mut problems = health::node_problems(&state, &findings);
        problems.extend(states.get(&member.id).into_iter().flat_map(|state| fallback_problems(member.id, state)));
        (state, problems)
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

/// Last states of the nodes that are reachable.
fn current_states(peers: &HashMap<NodeId, PeerStatus>) -> BTreeMap<NodeId, &State> {
    let reachable = peers.iter().filter(|(_, peer)| peer.silence.is_some_and(|time| time <= UNREACHABLE_AFTER));
    reachable.filter_map(|(id, peer)| Some((*id, peer.last_state.as_deref()?))).collect()
}
