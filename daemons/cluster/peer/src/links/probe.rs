//! Asks the nodes in `cluster.initNodes` and `cluster.seed` to which cluster they belong.
//!
//! A probe is only a handshake, so every release answers it, and it changes nothing on the other node.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;
use wk_proto::peer::v1::Purpose;

use super::{PeerLinks, SharedLinkState};
use crate::config::PeerConfig;
use crate::handshake::HandshakeError;
use crate::limits::PEER_HANDSHAKE_TIMEOUT;

/// Cluster of the node at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerCluster {
    /// The cluster of this node.
    Same,
    /// None yet: its data folder is empty.
    Empty,
    Foreign,
    /// Nothing has answered in time with a proof of `cluster.token`.
    Unknown,
}

impl PeerLinks {
    /// Probes all other configured nodes, within [`PEER_HANDSHAKE_TIMEOUT`]. The keys are their addresses. Runs on the
    /// caller's thread, so that it delays no heartbeat.
    pub async fn probe_clusters(&self, peers: &PeerConfig) -> BTreeMap<String, PeerCluster> {
        let addresses: BTreeSet<String> = peers.other_nodes(self.node()).map(|peer| peer.addr.to_string()).collect();
        let probes = addresses.into_iter().map(|address| async move {
            match timeout(PEER_HANDSHAKE_TIMEOUT, self.shared.probe_cluster(&address)).await {
                Ok(Ok(cluster)) => (address, cluster),
                failure => {
                    tracing::debug!(address, ?failure, "the cluster of a configured node is unknown");
                    (address, PeerCluster::Unknown)
                }
            }
        });
        join_all(probes).await.into_iter().collect()
    }
}

impl SharedLinkState {
    async fn probe_cluster(&self, address: &str) -> Result<PeerCluster, HandshakeError> {
        let socket = TcpStream::connect(address).await?;
        let (mut conn, mut handshake) = self.begin_handshake(socket, Purpose::Join).await?;
        // Nodes of different clusters can have the same id, about which the other side would log a warning.
        handshake.hello.node = 0;
        let hellos = handshake.exchange_hellos(&mut conn).await?;
        if hellos.peer_hello.incarnation == self.incarnations.local {
            return Ok(PeerCluster::Same);
        }
        Ok(match handshake.identify(&mut conn, hellos).await?.cluster {
            cluster if cluster.is_empty() => PeerCluster::Empty,
            cluster if cluster == handshake.hello.cluster => PeerCluster::Same,
            _ => PeerCluster::Foreign,
        })
    }
}
