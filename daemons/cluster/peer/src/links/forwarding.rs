//! Requests for the replicas of another node: read barriers, forwarded writes, reads and backups. Both sides are here.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use wk_os::clock::millis;
use wk_proto::cluster::v1::{Reply, Request};
use wk_proto::peer::v1::{BarrierReply, Purpose, RemoteRead};
use wk_raft::{GroupId, Groups, NetworkError};
use wk_types::NodeId;

use super::{SharedLinkState, client};
use crate::backup::BackupConn;
use crate::frame::{KIND_BARRIER, KIND_FORWARD, KIND_READ};
use crate::limits::CLUSTER_NODES_MAX;
use crate::tls::PeerStream;

/// Carries out the requests that other nodes forward.
pub trait ForwardHandler: Send + Sync + 'static {
    /// Carries out a request if this node leads its group. It is never forwarded again.
    fn serve_forwarded(self: Arc<Self>, request: Request) -> BoxFuture<'static, Reply>;
    /// Carries out a read with the replicas of this node. Lists and searches cover only `shards`.
    fn serve_read(self: Arc<Self>, request: Request, shards: Vec<u16>) -> BoxFuture<'static, Reply>;
    /// Age of this node's leadership of a group that may still have overdue messages. `None`: it has none.
    fn overdue_for(&self, group: GroupId) -> Option<Duration>;
}

/// State of the server side.
#[derive(Default)]
pub(super) struct ForwardServer {
    /// The reference is weak, because the handler calls other nodes itself.
    handler: OnceLock<Weak<dyn ForwardHandler>>,
    /// For each node, a value of which every write in flight holds a clone.
    in_flight: Mutex<HashMap<NodeId, Arc<()>>>,
    backup_tx: OnceLock<mpsc::Sender<BackupConn>>,
}

impl ForwardServer {
    /// Whether a write of this node is in flight.
    pub(super) fn has_writes_of(&self, node: NodeId) -> bool {
        self.in_flight.lock().get(&node).is_some_and(|writes| Arc::strong_count(writes) > 1)
    }

    /// Passes on a connection for a backup. It is closed if this node is still starting.
    pub(super) fn accept_backup(&self, conn: Box<dyn PeerStream>) {
        drop(self.backup_tx.get().map(|backup_tx| backup_tx.try_send(BackupConn(conn))));
    }
}

/// Carries out a write of another node, unless that node is marked as down.
pub(super) async fn serve_forwarded(
    shared: &SharedLinkState,
    node: NodeId,
    body: Bytes,
) -> Result<Bytes, NetworkError> {
    // The write is counted before the check. So it is either refused, or completed before this node confirms the map in
    // which the sender is down.
    let _in_flight = Arc::clone(shared.forward_server.in_flight.lock().entry(node).or_default());
    let Some(handler) = shared.forward_server.handler.get().and_then(Weak::upgrade) else {
        return Err(NetworkError::Refused);
    };
    if shared.is_down(node) {
        return Err(NetworkError::Refused);
    }
    let Ok(request) = Request::decode(body) else { return Err(NetworkError::Refused) };
    Ok(handler.serve_forwarded(request).await.encode_to_vec().into())
}

pub(super) async fn serve_read(shared: &SharedLinkState, body: Bytes) -> Result<Bytes, NetworkError> {
    let handler = shared.forward_server.handler.get().and_then(Weak::upgrade);
    let Some(handler) = handler else { return Err(NetworkError::Refused) };
    let Ok(read) = RemoteRead::decode(body) else { return Err(NetworkError::Refused) };
    let shards =
        read.shards.into_iter().map(u16::try_from).collect::<Result<_, _>>().map_err(|_| NetworkError::Refused)?;
    Ok(handler.serve_read(read.request.unwrap_or_default(), shards).await.encode_to_vec().into())
}

/// Answers a read barrier for the requested groups that this node leads.
pub(super) fn serve_barrier(shared: &SharedLinkState, groups: &Groups, request: &[u8]) -> Bytes {
    let handler = shared.forward_server.handler.get().and_then(Weak::upgrade);
    let ids = request.as_chunks().0.iter().map(|id| GroupId(u32::from_be_bytes(*id)));
    let mut reply = BarrierReply::default();
    for group in ids.filter_map(|id| groups.get(id)) {
        // This comes before the index, so that the index covers the deletions.
        let overdue_for = match &handler {
            Some(handler) => handler.overdue_for(group.id()),
            // This node is still starting.
            None => Some(Duration::ZERO),
        };
        let Some(index) = group.follower_read_index() else { continue };
        reply.groups.push(group.id().0);
        reply.applied.push(index);
        if let Some(age) = overdue_for {
            reply.overdue_for_ms.insert(group.id().0, millis(age));
        }
    }
    reply.encode_to_vec().into()
}

/// Client side. Cheap to clone. It does not keep the connections open.
#[derive(Clone)]
pub struct PeerCalls(pub(super) Arc<SharedLinkState>);

impl PeerCalls {
    /// Sets the handler for the requests of other nodes. Call it once.
    pub fn set_handler(&self, handler: Weak<dyn ForwardHandler>) {
        drop(self.0.forward_server.handler.set(handler));
    }

    /// See [`crate::tracker::PeerStatus::silence`].
    pub fn silence(&self, node: NodeId) -> Option<Duration> {
        self.0.tracker.lock().silence(Instant::now(), node)
    }

    /// See [`crate::PeerTracker::longest_round_trip`].
    pub fn longest_round_trip(&self) -> Duration {
        self.0.tracker.lock().longest_round_trip(Instant::now())
    }

    /// Asks a node how far it has applied those of `groups` that it leads.
    pub async fn read_barrier(&self, node: NodeId, groups: &[GroupId]) -> Result<BarrierReply, NetworkError> {
        let request = groups.iter().flat_map(|id| id.0.to_be_bytes()).collect();
        let response = client::call(&self.0, node, KIND_BARRIER, request).await?;
        BarrierReply::decode(response).map_err(|_| NetworkError::Lost)
    }

    /// Sends a write to a node. It has no timeout.
    ///
    /// # Errors
    /// Only after [`NetworkError::Lost`] may the write have been carried out.
    pub async fn forward(&self, node: NodeId, request: &Request) -> Result<Reply, NetworkError> {
        let response = client::call(&self.0, node, KIND_FORWARD, request.encode_to_vec().into()).await?;
        Reply::decode(response).map_err(|_| NetworkError::Lost)
    }

    /// Sends a read to a node. It has no timeout.
    pub async fn read(&self, node: NodeId, read: &RemoteRead) -> Result<Reply, NetworkError> {
        let response = client::call(&self.0, node, KIND_READ, read.encode_to_vec().into()).await?;
        Reply::decode(response).map_err(|_| NetworkError::Lost)
    }

    /// Returns the connections of other nodes that make a backup. Call it once.
    pub fn accept_backups(&self) -> mpsc::Receiver<BackupConn> {
        let (backup_tx, backup_rx) = mpsc::channel(CLUSTER_NODES_MAX);
        drop(self.0.forward_server.backup_tx.set(backup_tx));
        backup_rx
    }

    pub async fn connect_for_backup(&self, node: NodeId) -> io::Result<BackupConn> {
        let address = self.0.address_of(node).ok_or(io::ErrorKind::HostUnreachable)?;
        self.0.connect(&address, Some(node), Purpose::Backup).await.map(BackupConn).map_err(io::Error::other)
    }
}

impl std::fmt::Debug for PeerCalls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerCalls").finish_non_exhaustive()
    }
}
