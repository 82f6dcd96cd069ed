//! Model of the reports about tunnels that do not open. Each attempt runs into its timeout, which is the slowest case.

use std::time::Duration;

use wk_cluster_peer::limits::PEER_HANDSHAKE_TIMEOUT;
use wk_cluster_peer::{TunnelFailure, TunnelStage};
use wk_proto::reasons;
use wk_types::limits::REMOTE_LINK_FAULT_AFTER;
use wk_types::{Daemon, NodeId};

use crate::process::Pid;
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

    /// A process dials one to which it has a tunnel. Returns false while a slow node delays that link.
    pub(crate) fn opens_link(&mut self, from: Pid, to: Pid) -> bool {
        let mut handshake_time = 0;
        let mut snapshot_time = 0;
        for fault in &self.active_faults {
            match *fault {
                Fault::SlowHandshakes(id, time) if [from.node, to.node].contains(&id) => handshake_time = time,
                Fault::SlowSnapshots(id, time) if id == from.node && from.daemon == Daemon::Gateway => {
                    snapshot_time = time;
                }
                _ => {}
            }
        }
        let delay = handshake_time.max(snapshot_time);
        if delay == 0 || from.node == to.node {
            return true;
        }
        let waited = self.now - *self.network.first_dials.entry((from, to)).or_insert(self.now);
        if waited >= delay {
            self.network.first_dials.remove(&(from, to));
            return true;
        }
        if (micros(REMOTE_LINK_FAULT_AFTER)..handshake_time).contains(&waited) {
            self.report_link_failure(from.node, to.node, waited);
        }
        false
    }

    /// A process tells its cluster daemon that a link with another node has not opened for this time.
    pub(crate) fn report_link_failure(&mut self, id: NodeId, other: NodeId, waited: Time) {
        let now = self.instant();
        let duration = Duration::from_micros(waited);
        let failure = TunnelFailure { stage: TunnelStage::Link, duration, error: reasons::connect_timeout() };
        if let Some(daemon) = &mut self.node_mut(id).daemon {
            daemon.tracker.record_tunnel_failure(now, other, failure);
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
