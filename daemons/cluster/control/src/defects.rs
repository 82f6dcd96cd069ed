//! What is wrong with each node. The planner, the failover and the step-down all rank nodes by these defects.

use std::collections::BTreeMap;

use wk_cluster_state::cluster::members::Member;
use wk_types::NodeId;

use crate::daemons::{runs_api, runs_workers};
use crate::liveness::is_stopping;
use crate::observation::Observation;

/// Reasons why a node should not serve, or have shards. The order of the fields matters: the first one is the worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Defects {
    /// It has no working links to a majority of the node group.
    pub(crate) lacks_majority: bool,
    pub(crate) is_down: bool,
    pub(crate) cannot_store: bool,
    /// See [`crate::Health::stalled_nodes`].
    pub(crate) is_stalled: bool,
    /// Its api does not run, or one of its pools has no worker.
    pub(crate) lacks_daemons: bool,
    /// Its disk is much slower than most others. For a node that has work, that must have lasted.
    pub(crate) has_slow_disk: bool,
    pub(crate) is_drained: bool,
    pub(crate) has_wrong_clock: bool,
}

impl Defects {
    /// Only the defects that keep a node from working.
    pub(crate) fn serious(self) -> Self {
        Self { is_drained: false, has_wrong_clock: false, ..self }
    }
}

/// Current defects of each member.
pub(crate) fn defects(seen: &Observation) -> BTreeMap<NodeId, Defects> {
    let clocks = seen.clock_offsets();
    let voters = seen.members.voters();
    let mut by_node = BTreeMap::new();
    for Member { id, drained, .. } in seen.members.list() {
        let is_leaving = if *id == seen.local_id { seen.is_leaving } else { is_stopping(seen.peer(*id)) };
        let has_work = seen.members.has_shards(*id) || seen.members.serving_node() == Some(*id);
        let defects = Defects {
            lacks_majority: seen.lacks_majority(*id, &voters),
            is_down: seen.members.is_down(*id),
            cannot_store: is_leaving || seen.state(*id).is_some_and(|state| !state.cannot_store.is_empty()),
            is_stalled: seen.health.stalled_nodes.contains(id),
            lacks_daemons: seen.state(*id).is_some_and(|state| !runs_api(state) || !runs_workers(state)),
            has_slow_disk: seen.has_slow_disk(*id) && (!has_work || seen.health.slow_disk_nodes.contains(id)),
            is_drained: *drained || is_leaving,
            has_wrong_clock: clocks.is_outlier(*id),
        };
        by_node.insert(*id, defects);
    }
    by_node
}
