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
    /// At least [`STALL_TIMEOUT`] old.
    older: Vec<u64>,
    newer: Option<(Instant, Vec<u64>)>,
}

impl PastIndexes {
    /// Returns the reachable members with a replica that has not reached the older index of its group.
    pub(super) fn lagging_nodes(&mut self, seen: &Observation) -> BTreeSet<NodeId> {
        if self.newer.as_ref().is_none_or(|(at, _)| *at + STALL_TIMEOUT <= seen.now) {
            let previous = self.newer.replace((seen.now, highest_indexes(seen)));
            self.older = previous.map(|(_, indexes)| indexes).unwrap_or_default();
        }
        let mut lagging = BTreeSet::new();
        for member in seen.members.list() {
            let Some(state) = seen.current_state(member.id) else { continue };
            let mut indexes = (0..).map(GroupId).zip(state.applied.iter().zip(&self.older));
            if indexes.any(|(group, (index, past))| (1..*past).contains(index) && seen.members.keeps(member.id, group))
            {
                lagging.insert(member.id);
            }
        }
        lagging
    }
}

/// Nodes that are down do not count, because they may have entries that the others have lost.
fn highest_indexes(seen: &Observation) -> Vec<u64> {
    let mut highest = vec![0; seen.local_state.applied.len()];
    for member in seen.members.list().iter().filter(|member| !seen.members.is_down(member.id)) {
        let Some(state) = seen.current_state(member.id) else { continue };
        for (highest, index) in highest.iter_mut().zip(&state.applied) {
            *highest = (*index).max(*highest);
        }
    }
    highest
}
