//! Chooses the nodes that stay up when links are faulty. They must form a *mesh*, in which all reach each other,
//! because every worker talks to every gateway. The other nodes still vote.
//!
//! The mesh is chosen first, and the serving node inside it. So the planner's own node may be left out.

use std::cmp::Reverse;

use wk_types::NodeId;

use super::{Cause, ClusterView, Fitness, NodeReport};
use crate::shard_map::ShardMap;

/// Quality of a mesh. The greatest is the best, and the first field that differs decides.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Shards that it can run.
    shard_count: usize,
    /// Nodes whose clients stay connected.
    up_count: usize,
    node_count: usize,
    /// The links of one node are reported one after the other, so the next ones show which end is at fault.
    suspect_links: Reverse<usize>,
    /// A slow node accuses the others, so its reports must not decide.
    slow_nodes: Reverse<usize>,
    /// Faulty tunnels that lead to its nodes.
    tunnel_reports: Reverse<usize>,
    has_serving_node: bool,
    /// Faulty links that lead to its nodes.
    link_reports: Reverse<usize>,
    ids: Reverse<Vec<NodeId>>,
}

/// Whether the processes of two nodes cannot work together.
pub fn has_any_fault(node: &NodeReport, other: &NodeReport) -> bool {
    has_link_fault(node, other) || node.faulty_tunnels.contains(&other.id) || other.faulty_tunnels.contains(&node.id)
}

fn is_slow(node: &NodeReport) -> bool {
    node.lacks_cpu || node.is_stalled || node.fitness == Fitness::SlowDisk
}

fn has_link_fault(node: &NodeReport, other: &NodeReport) -> bool {
    node.faulty_links.contains(&other.id) || other.faulty_links.contains(&node.id)
}

/// Why a node is not in the mesh.
pub(super) fn exclusion_cause(view: &ClusterView<'_>, node: &NodeReport, mesh: &[NodeId]) -> Cause {
    let mut members = view.nodes.iter().filter(|other| mesh.contains(&other.id));
    if members.clone().any(|other| has_any_fault(node, other)) && !members.any(|other| has_link_fault(node, other)) {
        Cause::Unresponsive
    } else {
        Cause::FaultyLink
    }
}

/// Whether a node is one of these voters, and reaches a majority of them.
pub(super) fn can_lead(view: &ClusterView<'_>, node: &NodeReport, voters: &[NodeId]) -> bool {
    let is_reached = |other: &&NodeReport| match other.is_lost && !other.is_relayed {
        // Its report is old, and other nodes than the planner's may still reach it.
        true => node.id != view.local_node && !node.faulty_links.contains(&other.id),
        false => !has_link_fault(node, other),
    };
    voters.contains(&node.id)
        && view.nodes.iter().filter(|other| voters.contains(&other.id)).filter(is_reached).count() > voters.len() / 2
}

/// Whether a majority of each shard's voters stays up without this node.
pub(super) fn keeps_majorities(map: &ShardMap, view: &ClusterView<'_>, evicted: NodeId) -> bool {
    let stays_up = |id: &&NodeId| **id != evicted && !map.is_down(**id);
    view.voters.iter().all(|voters| voters.iter().filter(stays_up).count() > voters.len() / 2)
}

/// Returns the best of the meshes that have the planner's node, or a node that can serve instead.
///
/// If no mesh can run a shard, the links may only be slow. It then also keeps the nodes that a majority needs, and
/// lets all that are down return.
pub fn best_mesh(map: &ShardMap, view: &ClusterView<'_>) -> Vec<NodeId> {
    let is_candidate = |node: &&NodeReport| (!node.is_lost || node.is_relayed) && !node.lacks_majority;
    let candidates: Vec<&NodeReport> = view.nodes.iter().filter(is_candidate).collect();
    let voter_count = view.nodes.iter().filter(|node| node.is_voter).count();
    let mut choices = meshes(&candidates, has_any_fault);
    // A tunnel fault that most nodes share would otherwise move all clients to one node.
    if !choices.iter().any(|mesh| mesh.iter().filter(|node| node.is_voter).count() > voter_count / 2) {
        choices = meshes(&candidates, has_link_fault);
    }
    choices.retain(|mesh| mesh.iter().any(|node| node.id == view.local_node || node.can_serve));
    let best = choices.iter().map(|mesh| rank(map, view, &candidates, mesh)).max().unwrap_or_default();
    let is_spared = |node: &NodeReport| {
        best.shard_count == 0 && (map.is_down(node.id) || node.lacks_majority || !keeps_majorities(map, view, node.id))
    };
    view.nodes.iter().filter(|node| best.ids.0.contains(&node.id) || is_spared(node)).map(|node| node.id).collect()
}

fn rank(map: &ShardMap, view: &ClusterView<'_>, candidates: &[&NodeReport], mesh: &[&NodeReport]) -> Rank {
    let ids: Vec<NodeId> = mesh.iter().map(|node| node.id).collect();
    let has_host = |voters: &&Vec<NodeId>| mesh.iter().any(|node| !node.cannot_host && can_lead(view, node, voters));
    let count_reports = |reporters: &[&NodeReport], reported: fn(&NodeReport) -> &[NodeId]| {
        Reverse(reporters.iter().flat_map(|node| reported(node)).filter(|id| ids.contains(id)).count())
    };
    Rank {
        shard_count: view.voters.iter().filter(has_host).count(),
        up_count: ids.iter().filter(|id| !map.is_down(**id)).count(),
        node_count: ids.len(),
        suspect_links: count_reports(mesh, |node| &node.suspect_links),
        slow_nodes: Reverse(mesh.iter().filter(|node| is_slow(node)).count()),
        tunnel_reports: count_reports(candidates, |node| &node.faulty_tunnels),
        has_serving_node: ids.contains(&view.serving_node),
        link_reports: count_reports(candidates, |node| &node.faulty_links),
        ids: Reverse(ids),
    }
}

/// Returns meshes of these nodes, including all that cannot be enlarged. Without faults there is only one.
fn meshes<'a>(nodes: &[&'a NodeReport], has_fault: fn(&NodeReport, &NodeReport) -> bool) -> Vec<Vec<&'a NodeReport>> {
    let fault_count =
        |node: &NodeReport| nodes.iter().filter(|other| other.id != node.id && has_fault(node, other)).count();
    let Some(worst) = nodes.iter().filter(|node| fault_count(node) > 0).max_by_key(|node| fault_count(node)) else {
        return vec![nodes.to_vec()];
    };
    let without_it: Vec<_> = nodes.iter().copied().filter(|node| node.id != worst.id).collect();
    let with_it: Vec<_> = nodes.iter().copied().filter(|node| node.id == worst.id || !has_fault(node, worst)).collect();
    [meshes(&without_it, has_fault), meshes(&with_it, has_fault)].concat()
}
