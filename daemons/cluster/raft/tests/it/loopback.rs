//! Network between nodes in one process.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use wk_raft::{Frames, GroupId, Groups, Network, NetworkError, Replies, RpcKind};
use wk_types::NodeId;

type Nodes = Arc<Mutex<HashMap<NodeId, Groups>>>;
type Interceptor = Arc<dyn Fn(NodeId, Frames) -> Frames + Send + Sync>;

/// Clones share the network.
#[derive(Clone)]
pub(crate) struct Loopback {
    nodes: Nodes,
    interceptor: Interceptor,
    vote_delay: Arc<Mutex<Duration>>,
}

impl Default for Loopback {
    fn default() -> Self {
        Self::with_interceptor(|_, frames| frames)
    }
}

impl Loopback {
    /// Creates a network that passes each append stream through this function.
    pub(crate) fn with_interceptor(interceptor: impl Fn(NodeId, Frames) -> Frames + Send + Sync + 'static) -> Self {
        Self { nodes: Nodes::default(), interceptor: Arc::new(interceptor), vote_delay: Arc::default() }
    }

    /// Delays the responses to requests for votes, as a slow disk of the voter does.
    pub(crate) fn delay_votes(&self, delay: Duration) {
        *self.vote_delay.lock() = delay;
    }

    /// Makes a node reachable.
    pub(crate) fn attach(&self, node: NodeId, groups: Groups) {
        self.nodes.lock().insert(node, groups);
    }

    /// Disconnects a node. Calls to it fail from now on.
    pub(crate) fn detach(&self, node: NodeId) {
        self.nodes.lock().remove(&node);
    }

    fn find(&self, node: NodeId) -> Option<Groups> {
        self.nodes.lock().get(&node).cloned()
    }
}

impl Network for Loopback {
    fn call(
        &self,
        target: NodeId,
        group: GroupId,
        kind: RpcKind,
        frame: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, NetworkError>> {
        let Some(node) = self.find(target) else {
            return Box::pin(std::future::ready(Err(NetworkError::Unreachable)));
        };
        let vote_delay = *self.vote_delay.lock();
        let call = async move {
            let response = node.serve(group, kind, frame).await;
            if kind == RpcKind::Vote && !vote_delay.is_zero() {
                tokio::time::sleep(vote_delay).await;
            }
            response
        };
        Box::pin(async move { tokio::time::timeout(timeout, call).await.unwrap_or(Err(NetworkError::Lost)) })
    }

    fn append(&self, target: NodeId, group: GroupId, frames: Frames) -> Replies {
        let frames = (self.interceptor)(target, frames);
        match self.find(target) {
            Some(node) => node.serve_append(group, frames),
            None => Box::pin(futures_util::stream::iter([Err(NetworkError::Unreachable)])),
        }
    }

    fn send_snapshot(
        &self,
        target: NodeId,
        group: GroupId,
        frames: Frames,
    ) -> BoxFuture<'static, Result<Bytes, NetworkError>> {
        let node = self.find(target);
        Box::pin(async move { node.ok_or(NetworkError::Unreachable)?.serve_snapshot(group, frames).await })
    }
}
