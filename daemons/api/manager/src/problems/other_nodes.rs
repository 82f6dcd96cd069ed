//! Outages of other nodes and their processes. The overview names such a process `1002/worker.push@0`.

use std::collections::BTreeMap;

use wk_business::cluster::nodes::is_unreachable;
use wk_proto::cluster::v1::{ClusterEvent, ClusterEventKind, NodeState, NodesReply};
use wk_types::NodeId;

use crate::history::History;
use crate::problems::timeline::{Outage, Timeline, build_timelines};

/// Start and end of a time in which a node was lost. No end: it still is. Unit: ms since 1970.
pub(crate) type Loss = (i64, Option<i64>);

/// Adds the processes of the other nodes to those of this node.
pub(crate) fn add_timelines(mut all: BTreeMap<String, Timeline>, history: &History) -> BTreeMap<String, Timeline> {
    for (node, timelines) in history.map_remote_events(build_timelines) {
        for (name, mut timeline) in timelines {
            // An outage has no end also if scaling has removed the worker.
            timeline.outages.retain(|outage| outage.to_ms.is_some() || outage.is_crash());
            all.insert(format!("{node}/{name}"), timeline);
        }
    }
    all
}

/// Returns the node in the name of a process. `None`: it runs on this node.
pub(crate) fn node_of(name: &str) -> Option<u16> {
    name.split_once('/')?.0.parse().ok()
}

/// Returns the outages of all processes of a node.
pub(crate) fn outages_on(timelines: &BTreeMap<String, Timeline>, node: u16) -> impl Iterator<Item = &Outage> {
    timelines.iter().filter(move |(name, _)| node_of(name) == Some(node)).flat_map(|(_, timeline)| &timeline.outages)
}

/// Returns the losses of each other member. The status decides about the present, because events are recorded later,
/// and not at all below feature level 10.
pub(crate) fn node_losses(status: &NodesReply, events: &[ClusterEvent], now_ms: i64) -> BTreeMap<NodeId, Vec<Loss>> {
    status
        .nodes
        .iter()
        .filter(|node| node.id != status.node)
        .filter_map(|node| Some((NodeId(node.id.try_into().ok()?), losses_of(node, status, events, now_ms))))
        .collect()
}

fn losses_of(node: &NodeState, status: &NodesReply, events: &[ClusterEvent], now_ms: i64) -> Vec<Loss> {
    let mut losses = Vec::new();
    let mut lost_at_ms = None;
    for event in events.iter().filter(|event| event.node == node.id) {
        match event.kind() {
            ClusterEventKind::NodeLost => lost_at_ms = Some(event.at_ms),
            ClusterEventKind::NodeReturned => losses.extend(lost_at_ms.take().map(|at| (at, Some(event.at_ms)))),
            _ => {}
        }
    }
    if node.down || is_unreachable(status, node.id) {
        let silent_since_ms = node.silent_ms.map_or(0, |silent_ms| now_ms.saturating_sub_unsigned(silent_ms));
        losses.push((lost_at_ms.unwrap_or(silent_since_ms), None));
    } else {
        losses.extend(lost_at_ms.map(|at| (at, Some(now_ms))));
    }
    losses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_come_from_the_events_and_the_status() {
        let node = |id, down| NodeState { id, down, silent_ms: Some(5), ..NodeState::default() };
        let status =
            NodesReply { node: 1, nodes: vec![node(1, false), node(2, true), node(3, false)], ..NodesReply::default() };
        let events = [
            (10, 2, ClusterEventKind::NodeLost),
            (20, 2, ClusterEventKind::NodeReturned),
            (30, 3, ClusterEventKind::NodeLost),
        ]
        .map(|(at_ms, node, kind)| ClusterEvent { at_ms, node, kind: kind.into(), ..ClusterEvent::default() });
        let expected = [(NodeId(2), vec![(10, Some(20)), (95, None)]), (NodeId(3), vec![(30, Some(100))])];
        assert_eq!(node_losses(&status, &events, 100), expected.into());
    }
}
