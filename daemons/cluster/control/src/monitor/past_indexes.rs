//! Finds replicas that are seconds behind. A number of entries does not show that: it is large for every replica under
//! load, and stays small for a stuck one while there are few messages.

use std::collections::BTreeSet;
use std::time::Instant;

use wk_raft::GroupId;
use wk_types::NodeId;

use crate::limits::STALL_TIMEOUT;
use crate::observation::Observation;

/// The highest applied index of each group, at two earlier times.
#[derive(Debug, Default)]
pub(super) struct PastIndexes {
    /// From [`STALL_TIMEOUT`] before `newer`.
    older: Vec<u64>,
    newer: Vec<u64>,
    sampled_at: Option<Instant>,
    lagging: BTreeSet<NodeId>,
}

impl PastIndexes {
    /// Returns the reachable members with a replica that has not reached the older index of its group. Such a node then
    /// has to reach the newer ones, so that a constant lag gives a constant result.
    pub(super) fn lagging_nodes(&mut self, seen: &Observation) -> BTreeSet<NodeId> {
        if self.sampled_at.is_none_or(|at| at + STALL_TIMEOUT <= seen.now) {
            self.sampled_at = Some(seen.now);
            self.older = std::mem::replace(&mut self.newer, highest_indexes(seen));
        }
        let previous = std::mem::take(&mut self.lagging);
        for id in seen.members.list().iter().map(|member| member.id) {
            let required = if previous.contains(&id) { &self.newer } else { &self.older };
            if applied_indexes(seen, id).zip(required).any(|(index, required)| (1..*required).contains(&index)) {
                self.lagging.insert(id);
            }
        }
        self.lagging.clone()
    }
}

/// Nodes that are down do not count, because they may have entries that the others have lost.
fn highest_indexes(seen: &Observation) -> Vec<u64> {
    let mut highest = vec![0; seen.local_state.applied.len()];
    for member in seen.members.list().iter().filter(|member| !seen.members.is_down(member.id)) {
        for (highest, index) in highest.iter_mut().zip(applied_indexes(seen, member.id)) {
            *highest = index.max(*highest);
        }
    }
    highest
}

/// Applied index of a reachable node in each group. 0: it has no replica, or should have none.
fn applied_indexes(seen: &Observation, id: NodeId) -> impl Iterator<Item = u64> {
    let indexes = seen.current_state(id).into_iter().flat_map(|state| &state.applied);
    (0..).zip(indexes).map(move |(group, index)| if seen.members.keeps(id, GroupId(group)) { *index } else { 0 })
}
