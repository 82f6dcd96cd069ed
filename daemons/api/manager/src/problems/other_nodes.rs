//! Outages of the processes on other nodes. The overview names such a process `1002/worker.push@0`.

use std::collections::BTreeMap;

use crate::history::History;
use crate::problems::timeline::{Outage, Timeline, build_timelines};

/// Adds the processes of the other nodes to those of this node.
pub(crate) fn add_timelines(mut all: BTreeMap<String, Timeline>, history: &History) -> BTreeMap<String, Timeline> {
    for (node, timelines) in history.map_remote_events(build_timelines) {
        let is_current = !history.missing_nodes().contains(&node.0);
        for (name, mut timeline) in timelines {
            // An outage has no end also if scaling has removed the worker, or if its node no longer reports.
            timeline.outages.retain(|outage| outage.to_ms.is_some() || (outage.is_crash() && is_current));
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
