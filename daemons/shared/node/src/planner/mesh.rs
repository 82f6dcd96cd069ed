//! Chooses the nodes that stay up when links are faulty. They must form a *mesh*, in which all reach each other,
//! because every worker talks to every gateway. The other nodes still vote.

use std::cmp::Reverse;

use wk_types::NodeId;

use super::{ClusterView, NodeReport};
use crate::shard_map::ShardMap;

pub(super) fn has_link_fault(node: &NodeReport, other: &NodeReport) -> bool {
    node.faulty_links.contains(&other.id) || other.faulty_links.contains(&node.id)
}

/// Whether a node is one of these voters, and reaches a majority of them.
pub(super) fn can_lead(view: &ClusterView<'_>, node: &NodeReport, voters: &[NodeId]) -> bool {
    let is_reached = |other: &&NodeReport| match other.is_lost {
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

/// Returns the mesh around the planner's node that can run most shards. Of equal ones, it returns the one that evicts
/// the fewest nodes, then the largest, and then the one with the fewest reports against it.
///
/// If no mesh can run a shard, the links may only be slow. It then also keeps the nodes that a majority needs, and
/// lets all that are down return.
pub(super) fn best_mesh(map: &ShardMap, view: &ClusterView<'_>) -> Vec<NodeId> {
    let local = view.nodes.iter().find(|node| node.id == view.local_node);
    let is_candidate = |node: &&NodeReport| {
        !node.is_lost && !node.lacks_majority && !local.is_some_and(|local| has_link_fault(local, node))
    };
    let candidates: Vec<&NodeReport> = view.nodes.iter().filter(is_candidate).collect();
    let ids = |nodes: &[&NodeReport]| nodes.iter().map(|node| node.id).collect::<Vec<_>>();
    let rank = |mesh: &Vec<&NodeReport>| {
        let has_host =
            |voters: &&Vec<NodeId>| mesh.iter().any(|node| !node.cannot_host && can_lead(view, node, voters));
        let reports =
            candidates.iter().flat_map(|node| &node.faulty_links).filter(|id| mesh.iter().any(|node| node.id == **id));
        let up_count = mesh.iter().filter(|node| !map.is_down(node.id)).count();
        (
            view.voters.iter().filter(has_host).count(),
            up_count,
            mesh.len(),
            Reverse(reports.count()),
            Reverse(ids(mesh)),
        )
    };
    let (shard_count, .., Reverse(mesh)) = meshes(&candidates).iter().map(rank).max().unwrap_or_default();
    let is_spared = |node: &NodeReport| {
        shard_count == 0 && (map.is_down(node.id) || node.lacks_majority || !keeps_majorities(map, view, node.id))
    };
    view.nodes.iter().filter(|node| mesh.contains(&node.id) || is_spared(node)).map(|node| node.id).collect()
}

/// Returns meshes of these nodes, including all that cannot be enlarged. Without faults there is only one.
fn meshes<'a>(nodes: &[&'a NodeReport]) -> Vec<Vec<&'a NodeReport>> {
    let fault_count =
        |node: &NodeReport| nodes.iter().filter(|other| other.id != node.id && has_link_fault(node, other)).count();
    let Some(worst) = nodes.iter().filter(|node| fault_count(node) > 0).max_by_key(|node| fault_count(node)) else {
        return vec![nodes.to_vec()];
    };
    let without_it: Vec<_> = nodes.iter().copied().filter(|node| node.id != worst.id).collect();
    let with_it: Vec<_> =
        nodes.iter().copied().filter(|node| node.id == worst.id || !has_link_fault(node, worst)).collect();
    [meshes(&without_it), meshes(&with_it)].concat()
}
