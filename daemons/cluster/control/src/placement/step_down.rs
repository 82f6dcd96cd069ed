//! Lets a half-broken serving node give up its role. The planner runs on that node and cannot evict it, and would blame
//! the other end of each of its faulty links.
//!
//! The successor must be better by what both nodes report, so the role does not come back, and a fault that all nodes
//! share moves nothing.
//!
//! The role goes to a voter that ranks at least as high, in these cases:
//! - the planner would mark any other node in this state as down;
//! - this node has had no api for some time, while the voter had one;
//! - the voter has reached more nodes for some time. If it reaches two more, the role moves before any node is marked
//!   as down.

use std::time::{Duration, Instant};

use wk_cluster_peer::tracker::silence_timeout;
use wk_node::planner::{Fitness, NodeReport};

use crate::action::Action;
use crate::candidates::{best_successor, can_take_over, set_serving};
use crate::daemons::{is_booting, runs_api};
use crate::defects::{Defects, defects};
use crate::latency::slow_sync_time;
use crate::limits::{FEWER_LINKS_TIMEOUT, NO_API_TIMEOUT, WORKERS_START_TIMEOUT};
use crate::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct StepDown {
    no_api_since: Option<Instant>,
    fewer_links_since: Option<Instant>,
}

impl StepDown {
    /// `would_be_evicted`: the planner would mark any other node in the state of this one as down.
    pub(super) fn check(&mut self, seen: &Observation, nodes: &[NodeReport], would_be_evicted: bool) -> Option<Action> {
        let (defects, previous) = (defects(seen), std::mem::take(self));
        let next = best_successor(seen, &defects, |id| can_take_over(seen, id)).filter(|_| seen.is_serving())?;
        let (ours, theirs) = (defects.get(&seen.local_id)?, defects.get(&next)?);
        let [our_links, their_links] = [seen.local_id, next].map(|id| seen.responsive_peers(id).len());
        let lacks_api = theirs < ours && !runs_api(&seen.local_state);
        self.no_api_since = lacks_api.then(|| previous.no_api_since.unwrap_or(seen.now));
        // A slow disk is no defect while a quorum needs it, but more links do not make up for it.
        let has_slow_syncs = |id| seen.state(id).is_some_and(|state| slow_sync_time(state).is_some());
        let is_slower = has_slow_syncs(next) && !has_slow_syncs(seen.local_id);
        let extra_links = if is_slower { 0 } else { their_links.saturating_sub(our_links) };
        self.fewer_links_since = (extra_links > 0).then(|| previous.fewer_links_since.unwrap_or(seen.now));
        let has_lasted =
            |since: Option<Instant>, timeout: Duration| since.is_some_and(|since| since + timeout <= seen.now);
        let api_timeout = if is_booting(&seen.local_state) { WORKERS_START_TIMEOUT } else { NO_API_TIMEOUT };
        // With one faulty link, either end may go. With more, this node must not evict the others.
        let mut up = seen.members.list().iter().map(|member| member.id).filter(|id| !seen.members.is_down(*id));
        let is_about_to_evict = up.any(|id| seen.is_lost(id) || seen.reports_link_fault(seen.local_id, id));
        let is_working = |node: &NodeReport| node.has_applied_map && node.fitness < Fitness::CannotStore;
        let is_better = theirs < ours || nodes.iter().any(|node| node.id == next && is_working(node));
        // UNTIL 0.6: a node of 0.4 reports no links. It does not see a missing daemon as a defect, so if it has a
        // defect itself, it hands the role back.
        let hands_back = their_links == 0 && *theirs != Defects::default();
        let reason = if theirs > ours || hands_back {
            return None;
        } else if would_be_evicted && is_better && ours.is_stalled {
            "its shards commit nothing".to_owned()
        } else if would_be_evicted && is_better {
            "its processes do not work".to_owned()
        } else if has_lasted(self.no_api_since, api_timeout) {
            "its api does not run".to_owned()
        } else if has_lasted(self.fewer_links_since, silence_timeout(seen.raft_lease, FEWER_LINKS_TIMEOUT))
            || (is_about_to_evict && extra_links >= 2)
        {
            format!("it reaches {our_links} of the other nodes, and node {next} reaches {their_links}")
        } else {
            return None;
        };
        Some(Action::StepDown(set_serving(&seen.members, next, true), reason))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use wk_cluster_state::cluster::members::MemberChange;
    use wk_types::NodeId;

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
            StepDown::default().check(&three_nodes(&[1]), &nodes, true).is_some()
        };
        assert!(steps_down(true));
        assert!(!steps_down(false));
    }

    /// UNTIL 0.6: remove it with `hands_back`.
    #[test]
    fn drained_node_of_the_previous_release_does_not_get_the_role() {
        let steps_down = |responsive: &[u32], drained| {
            let mut seen = three_nodes(responsive);
            seen.state_mut(1).table = None;
            for node in [2, 3].map(NodeId) {
                Arc::make_mut(&mut seen.members).apply(MemberChange::Drain { node, drained });
            }
            StepDown::default().check(&seen, &[], true).is_some()
        };
        assert!(steps_down(&[1], true));
        assert!(steps_down(&[], false));
        assert!(!steps_down(&[], true));
    }
}
