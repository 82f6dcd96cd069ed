//! Failure domains of the nodes (`cluster.zone`).

use std::cmp::Ordering;
use std::collections::BTreeMap;

use wk_types::NodeId;

/// Zone of each node that has one. Any other node is a zone of its own, so without zones no choice changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Zones(BTreeMap<NodeId, Box<str>>);

impl Zones {
    /// Zone of a node. Empty: it has none.
    pub fn get(&self, node: NodeId) -> &str {
        self.0.get(&node).map_or("", |zone| zone)
    }

    /// Sets the zone of a node; empty: it has none. Returns whether it has changed.
    pub fn set(&mut self, node: NodeId, zone: &str) -> bool {
        let previous = if zone.is_empty() { self.0.remove(&node) } else { self.0.insert(node, zone.into()) };
        previous.as_deref().unwrap_or("") != zone
    }

    /// Nodes that have a zone, ascending.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (NodeId, &str)> {
        self.0.iter().map(|(node, zone)| (*node, &**zone))
    }

    /// Number of other nodes among `nodes` that fail together with `node`.
    pub fn neighbours<'a>(&self, node: NodeId, nodes: impl IntoIterator<Item = &'a NodeId>) -> usize {
        let Some(zone) = self.0.get(&node) else { return 0 };
        nodes.into_iter().filter(|other| **other != node && self.0.get(other) == Some(zone)).count()
    }

    /// Compares the zones of a move of one of these replicas. Greater: it leaves a zone with more replicas than it
    /// finds.
    pub fn spread_gain(&self, replicas: &[NodeId], from: NodeId, to: NodeId) -> Ordering {
        let others = || replicas.iter().filter(|id| **id != from);
        self.neighbours(from, others()).cmp(&self.neighbours(to, others()))
    }

    /// Reorders nodes so that each zone has its first node before any has its second, and so on. Otherwise the order
    /// stays.
    pub fn interleave(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let rank = |(index, node): (usize, &NodeId)| (self.neighbours(*node, nodes.iter().take(index)), *node);
        let mut ranked: Vec<(usize, NodeId)> = nodes.iter().enumerate().map(rank).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, node)| node).collect()
    }
}

impl<'a> FromIterator<(NodeId, &'a str)> for Zones {
    fn from_iter<T: IntoIterator<Item = (NodeId, &'a str)>>(zones: T) -> Self {
        Self(zones.into_iter().filter(|(_, zone)| !zone.is_empty()).map(|(node, zone)| (node, zone.into())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_without_a_zone_have_no_neighbours() {
        let zones: Zones = (1..).map(NodeId).zip(["a", "a", "", "b", "", "a"]).collect();
        let nodes = [1, 2, 3, 4, 5, 6].map(NodeId);
        assert_eq!(nodes.map(|node| zones.neighbours(node, &nodes)), [2, 2, 0, 0, 0, 2]);
        assert_eq!(zones.interleave(&nodes), [1, 3, 4, 5, 2, 6].map(NodeId));
        assert_eq!(Zones::default().interleave(&nodes), nodes);
    }
}
