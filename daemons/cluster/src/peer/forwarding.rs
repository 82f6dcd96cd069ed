//! Requests for the leader of a group on another node: read barriers and forwarded writes. Both sides are here.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use wk_proto::cluster::v1::{Reply, Request};
use wk_proto::peer::v1::BarrierReply;
use wk_raft::{Groups, NetworkError};
use wk_types::NodeId;

use super::client;
use super::frame::{KIND_BARRIER, KIND_FORWARD};
use super::links::SharedLinkState;

/// Carries out the writes that other nodes forward.
pub trait ForwardHandler: Send + Sync + 'static {
    /// Carries out a request if this node leads its group. It is never forwarded again.
    fn serve_forwarded(self: Arc<Self>, request: Request) -> BoxFuture<'static, Reply>;
}

/// State of the server side.
#[derive(Default)]
pub(super) struct ForwardServer {
    /// The reference is weak, because the handler calls other nodes itself.
    handler: OnceLock<Weak<dyn ForwardHandler>>,
    /// For each node, a value of which every write in flight holds a clone.
    in_flight: Mutex<HashMap<NodeId, Arc<()>>>,
}

impl ForwardServer {
    /// Whether a write of this node is in flight.
    pub(super) fn has_writes_of(&self, node: NodeId) -> bool {
        self.in_flight.lock().get(&node).is_some_and(|writes| Arc::strong_count(writes) > 1)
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
    let handler = shared.forward_server.handler.get().and_then(Weak::upgrade).filter(|_| !shared.is_down(node));
    let (Some(handler), Ok(request)) = (handler, Request::decode(body)) else { return Err(NetworkError::Refused) };
    Ok(handler.serve_forwarded(request).await.encode_to_vec().into())
}

/// Answers a read barrier with the groups that this node leads.
pub(super) fn serve_barrier(groups: &Groups) -> Bytes {
    let led_groups = groups.list().into_iter().filter_map(|group| Some((group.id().0, group.lease_read_index()?)));
    let (groups, applied) = led_groups.unzip();
    BarrierReply { groups, applied }.encode_to_vec().into()
}

/// Client side. Cheap to clone. It does not keep the connections open.
#[derive(Clone)]
pub struct PeerCalls(pub(super) Arc<SharedLinkState>);

impl PeerCalls {
    /// Sets the handler for the writes of other nodes. Call it once.
    pub fn set_handler(&self, handler: Weak<dyn ForwardHandler>) {
        drop(self.0.forward_server.handler.set(handler));
    }

    /// See [`super::PeerStatus::silence`].
    pub fn silence(&self, node: NodeId) -> Option<Duration> {
        self.0.tracker.lock().silence(Instant::now(), node)
    }

    /// Asks a node how far it has applied the groups that it leads.
    pub async fn read_barrier(&self, node: NodeId) -> Result<BarrierReply, NetworkError> {
        let response = client::call(&self.0, node, KIND_BARRIER, Bytes::new()).await?;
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
}

impl std::fmt::Debug for PeerCalls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerCalls").finish_non_exhaustive()
    }
}
