//! Lets a half-broken serving node give up its role, because the planner runs on that node and cannot evict it.
//!
//! The successor must be better by what both nodes report, so the role does not come back, and a fault that all nodes
//! share moves nothing.
//!
//! If the best mesh leaves this node out, the role goes to a voter inside it. Otherwise it goes to a voter that ranks
//! at least as high, in these cases:
//! - the planner would mark any other node in this state as down;
//! - this node has had no api for some time, while the voter had one;
//! - the voter has reached more nodes for some time.

use std::time::{Duration, Instant};

use wk_cluster_peer::tracker::silence_timeout;
use wk_topology::planner::{Fitness, LINK_FAULT_AFTER, NodeReport, has_any_fault};
use wk_types::NodeId;

use crate::action::Action;
use crate::candidates::{best_successor, can_take_over, has_slower_disk, set_serving};
use crate::daemons::{is_booting, runs_api};
use crate::defects::defects;
use crate::limits::{FEWER_LINKS_TIMEOUT, NO_API_TIMEOUT, WORKERS_START_TIMEOUT};
use crate::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct StepDown {
    outside_mesh_since: Option<Instant>,
    no_api_since: Option<Instant>,
    fewer_links_since: Option<Instant>,
}

impl StepDown {
    /// `would_be_evicted`: the planner would mark any other node in the state of this one as down.
    pub(super) fn check(
        &mut self,
        seen: &Observation,
        nodes: &[NodeReport],
        mesh: &[NodeId],
        would_be_evicted: bool,
    ) -> Option<Action> {
        let previous = std::mem::take(self);
        if !seen.is_serving() {
            return None;
        }
        let (next, reason) = self
            .successor_in_mesh(&previous, seen, nodes, mesh)
            .or_else(|| self.better_successor(&previous, seen, nodes, would_be_evicted))?;
        Some(Action::StepDown(set_serving(&seen.members, next, true), reason))
    }

    fn successor_in_mesh(
        &mut self,
        previous: &Self,
        seen: &Observation,
        nodes: &[NodeReport],
        mesh: &[NodeId],
    ) -> Option<(NodeId, String)> {
        if mesh.contains(&seen.local_id) {
            return None;
        }
        let since = *self.outside_mesh_since.insert(previous.outside_mesh_since.unwrap_or(seen.now));
        let local = nodes.iter().find(|node| node.id == seen.local_id)?;
        let up = || nodes.iter().filter(|node| mesh.contains(&node.id) && !seen.members.is_down(node.id));
        let delay = if up().any(|node| node.is_lost) {
            // The planner is about to evict that node.
            Duration::ZERO
        } else if up().any(|node| has_any_fault(local, node)) {
            LINK_FAULT_AFTER
        } else {
            // A node that returns may connect to this one last.
            silence_timeout(seen.raft_lease, FEWER_LINKS_TIMEOUT)
        };
        if seen.now < since + delay {
            return None;
        }
        let can_serve = |id| mesh.contains(&id) && nodes.iter().any(|node| node.id == id && node.can_serve);
        let next = best_successor(seen, &defects(seen), can_serve)?;
        Some((next, "it has faulty connections to nodes that reach each other".to_owned()))
    }

    fn better_successor(
        &mut self,
        previous: &Self,
        seen: &Observation,
        nodes: &[NodeReport],
        would_be_evicted: bool,
    ) -> Option<(NodeId, String)> {
        let defects = defects(seen);
        let next = best_successor(seen, &defects, |id| can_take_over(seen, id))?;
        let ours = defects.get(&seen.local_id)?;
        let theirs = defects.get(&next)?;
        let [our_links, their_links] = [seen.local_id, next].map(|id| seen.responsive_peers(id).len());
        let lacks_api = theirs < ours && !runs_api(&seen.local_state);
        self.no_api_since = lacks_api.then(|| previous.no_api_since.unwrap_or(seen.now));
        let has_fewer_links = our_links < their_links && !has_slower_disk(seen, next);
        self.fewer_links_since = has_fewer_links.then(|| previous.fewer_links_since.unwrap_or(seen.now));
        let has_lasted =
            |since: Option<Instant>, timeout: Duration| since.is_some_and(|since| since + timeout <= seen.now);
        let api_timeout = if is_booting(&seen.local_state) { WORKERS_START_TIMEOUT } else { NO_API_TIMEOUT };
        let is_working = |node: &NodeReport| node.has_applied_map && node.fitness < Fitness::CannotStore;
        let is_better = theirs < ours || nodes.iter().any(|node| node.id == next && is_working(node));
        let reason = if theirs > ours {
            return None;
        } else if would_be_evicted && is_better && ours.is_stalled {
            "it keeps the other nodes waiting for commits or responses".to_owned()
        } else if would_be_evicted && is_better {
            "its processes do not work".to_owned()
        } else if has_lasted(self.no_api_since, api_timeout) {
            "its api does not run".to_owned()
        } else if has_lasted(self.fewer_links_since, silence_timeout(seen.raft_lease, FEWER_LINKS_TIMEOUT)) {
            format!("it reaches {our_links} of the other nodes, and node {next} reaches {their_links}")
        } else {
            return None;
        };
        Some((next, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 serves. The other two report that they reach these nodes.
    fn three_nodes(responsive: &[u32]) -> Observation {
        let mut seen = Observation { groups: Vec::new(), ..Observation::for_test() };
        [2, 3].into_iter().for_each(|id| seen.state_mut(id).responsive = responsive.into());
        seen
    }

    #[test]
    fn late_node_does_not_hand_over_to_another_late_one() {
        let steps_down = |has_applied_map| {
            let nodes = [2, 3].map(|id| NodeReport { id: NodeId(id), has_applied_map, ..NodeReport::default() });
            StepDown::default().check(&three_nodes(&[1]), &nodes, &[NodeId(1)], true).is_some()
        };
        assert!(steps_down(true));
        assert!(!steps_down(false));
    }
}
