//! Decides whether this node may have clients, and whether its api may answer requests.

use std::time::Duration;

use wk_cluster_control::clocks::ClockOffsets;
use wk_cluster_control::lease::reaches_majority;
use wk_cluster_control::node_report::is_lagging;

use super::reconciler::Reconciler;
use super::replica_sample::indexes_by_group;

impl Reconciler {
    /// Whether a majority of the voters has sent a message within `timeout`. A node that has never sent one counts as
    /// silent for `uptime`, the uptime of this process.
    pub fn reaches_majority(&self, timeout: Duration, uptime: Duration) -> bool {
        let local = self.local();
        reaches_majority(&local.cluster_state.members(), local.node, |id| self.links().peer_status(id), timeout, uptime)
    }

    /// Whether the disk of the log is too slow for the local gateway to get message ids in time.
    pub fn is_raft_log_slow(&self) -> bool {
        self.local().write_gate.is_log_slow()
    }

    /// Clocks of all members.
    pub fn clock_offsets(&self) -> ClockOffsets {
        let links = self.links();
        ClockOffsets::new(links.node(), links.peers().into_iter().map(|peer| (peer.node, links.peer_status(peer.node))))
    }

    /// Whether the api of this node may answer requests from the local replicas, instead of forwarding them.
    pub fn can_answer_requests(&self) -> bool {
        let local = self.local();
        let members = self.local().cluster_state.members();
        let Some(serving_node) = members.serving_node() else { return true };
        let replicas = local.replicas();
        let serving_state = self.links().peer_status(serving_node).last_state;
        members.get(local.node).is_some_and(|member| member.is_synced)
            && replicas.iter().all(|replica| replica.is_intact)
            && serving_state.is_none_or(|state| {
                !is_lagging(&indexes_by_group(&replicas, |replica| replica.applied), &state.applied)
            })
            && local.write_gate.outage_reason().is_none()
            && !local.damage.has_damage()
            && self.links().differing_settings(local.node, serving_node).is_empty()
    }
}
