//! Opens the connections of tunnels. After a failure it probes the node until a connection opens, because no process
//! dials a node that is marked as down.
//!
//! Nothing is probed before a failure: while the open tunnels are enough, a failover would only disconnect clients.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};
use wk_proto::peer::v1::Purpose;
use wk_proto::{Reason, reasons};
use wk_types::NodeId;

use super::{PeerLinks, SharedLinkState};
use crate::handshake::HandshakeError;
use crate::limits::TUNNEL_PROBE_INTERVAL;
use crate::tls::PeerStream;
use crate::tunnel_faults::{TunnelFailure, TunnelStage};

#[derive(Default)]
pub(super) struct TunnelDialer {
    /// Address of the last raft connection to each node. Tunnels use it too, so that they do not depend on DNS.
    addresses: Mutex<HashMap<NodeId, SocketAddr>>,
    /// Nodes for which a probe task runs.
    probed_nodes: Mutex<HashSet<NodeId>>,
}

impl TunnelDialer {
    pub(super) fn set_address(&self, node: NodeId, address: SocketAddr) {
        self.addresses.lock().insert(node, address);
    }
}

impl PeerLinks {
    /// Records that a tunnel to a node does not open.
    pub fn record_tunnel_failure(&self, node: NodeId, failure: TunnelFailure) {
        record_failure(&self.shared, node, failure);
    }
}

/// Opens a connection to a process on another node.
pub(super) async fn open(
    shared: &Arc<SharedLinkState>,
    node: NodeId,
    process: &str,
) -> Result<Box<dyn PeerStream>, HandshakeError> {
    let started = Instant::now();
    let result = dial(shared, node, process).await;
    if result.is_err() && shared.tunnel_dialer.probed_nodes.lock().insert(node) {
        // The task ends with the thread of the tunnels at the latest.
        tokio::spawn(probe(Arc::clone(shared), node, started));
    }
    result
}

async fn dial(shared: &SharedLinkState, node: NodeId, process: &str) -> Result<Box<dyn PeerStream>, HandshakeError> {
    let resolved = shared.tunnel_dialer.addresses.lock().get(&node).map(SocketAddr::to_string);
    let address =
        resolved.or_else(|| shared.address_of(node)).ok_or(io::Error::from(io::ErrorKind::HostUnreachable))?;
    shared.connect_to_process(&address, Some(node), (Purpose::Tunnel, process)).await
}

/// A probe names no process, so a node of any release closes it after the handshake.
async fn probe(shared: Arc<SharedLinkState>, node: NodeId, failing_since: Instant) {
    let mut ticks = interval(TUNNEL_PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while shared.members().contains(&node) {
        ticks.tick().await;
        let error = match dial(&shared, node, "").await {
            Ok(_) => break,
            // The usual advice is to start the node, but this error is shown only for one that runs.
            Err(HandshakeError::Io(err)) if err.kind() == io::ErrorKind::ConnectionRefused => reasons::tunnel_refused(),
            Err(err) => Reason::or_text(err.reason(), &err.to_string()),
        };
        let failure = TunnelFailure { stage: TunnelStage::Connection, duration: failing_since.elapsed(), error };
        record_failure(&shared, node, failure);
    }
    shared.tunnel_dialer.probed_nodes.lock().remove(&node);
}

fn record_failure(shared: &SharedLinkState, node: NodeId, failure: TunnelFailure) {
    let error = failure.error.clone();
    if shared.tracker.lock().record_tunnel_failure(Instant::now(), node, failure) {
        tracing::warn!(%node, err = error.as_str(), "node responds, but its processes are unreachable");
        shared.processes.notify_local_change();
    }
}
