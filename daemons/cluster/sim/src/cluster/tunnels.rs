//! Model of the reports about tunnels that do not open. Each attempt runs into its timeout, which is the slowest case.

use std::time::Duration;

use wk_cluster_peer::limits::PEER_HANDSHAKE_TIMEOUT;
use wk_cluster_peer::{TunnelFailure, TunnelStage};
use wk_proto::reasons;
use wk_types::NodeId;

use crate::scenario::Fault;
use crate::simulator::{Simulator, Time, micros};

impl Simulator {
    /// A process dials one on another node. If a fault prevents that, its cluster daemon begins to probe the node.
    pub(crate) fn check_tunnel(&mut self, from: NodeId, to: NodeId) {
        if !self.has_fault(Fault::BrokenTunnels(from, to)) || self.nodes[&from].daemon.is_none() {
            return;
        }
        let now = self.now;
        if self.daemon_mut(from).failed_dials.insert(to, now).is_none() {
            self.probe_tunnel(from, to, now);
        }
    }

    fn probe_tunnel(&mut self, from: NodeId, to: NodeId, failing_since: Time) {
        let started = self.now;
        self.schedule_in_daemon(from, micros(PEER_HANDSHAKE_TIMEOUT), move |sim| {
            if !sim.has_fault(Fault::BrokenTunnels(from, to)) {
                sim.daemon_mut(from).failed_dials.remove(&to);
                return;
            }
            let now = sim.instant();
            let duration = Duration::from_micros(sim.now - failing_since);
            let daemon = sim.daemon_mut(from);
            let link = (daemon.failed_dials[&to] >= started).then_some(TunnelStage::Link);
            for stage in link.into_iter().chain([TunnelStage::Connection]) {
                let failure = TunnelFailure { stage, duration, error: reasons::connect_timeout() };
                daemon.tracker.record_tunnel_failure(now, to, failure);
            }
            sim.probe_tunnel(from, to, failing_since);
        });
    }
}
