//! Interface of the transport between nodes.
//!
//! Frames are opaque to the transport. It must keep their order, and pass incoming ones to [`crate::Groups::serve`],
//! [`crate::Groups::serve_append`] and [`crate::Groups::serve_snapshot`].

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::Stream;
use wk_store::GroupId;
use wk_types::NodeId;

use crate::purge::PeerProgress;

/// Kinds of unary calls between nodes. The numbers are sent over the network, so they must never be reused. An earlier
/// release used 3 for snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum RpcKind {
    /// Asks for a vote.
    Vote = 1,
    /// Asks whether a vote would be granted.
    PreVote = 2,
    /// Asks a node to become the leader.
    TransferLeader = 4,
}

impl RpcKind {
    /// Converts a number from the network.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Vote, Self::PreVote, Self::TransferLeader].into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Frames of an append stream, in order.
pub type Frames = Pin<Box<dyn Stream<Item = Bytes> + Send>>;
/// Replies of an append stream, one for each frame, in order. The stream ends after the first error.
pub type Replies = Pin<Box<dyn Stream<Item = Result<Bytes, NetworkError>> + Send>>;

/// A frame did not reach the other node, or its response did not come back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// There is no connection. Raft waits before it retries.
    #[error("node is unreachable")]
    Unreachable,
    /// The deadline has passed, or the connection has ended during the call.
    #[error("call to the node was lost")]
    Lost,
    /// The other node does not serve the group yet, or could not decode the frame.
    #[error("node refused the call")]
    Refused,
}

/// Sends frames to other nodes. The returned futures run on the threads of the groups, whose runtimes do not support
/// sockets. So the transport must keep its sockets on a thread of its own.
pub trait Network: Send + Sync + 'static {
    /// Makes one call, and returns the frame of the response.
    fn call(
        &self,
        target: NodeId,
        group: GroupId,
        kind: RpcKind,
        frame: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, NetworkError>>;

    /// Sends a stream of append frames. Responses must come in the order of the frames. Dropping the replies ends the
    /// stream.
    ///
    /// Raft sets no time limit, because a sync on a busy disk may take long, and it sends no further heartbeat while
    /// one is unanswered. So the transport must answer every frame, and fail the stream if the other node is lost.
    fn append(&self, target: NodeId, group: GroupId, frames: Frames) -> Replies;

    /// Sends the snapshot of a group, and returns the frame of the response. The transport may limit the speed. If too
    /// many snapshots are in progress, the call should soon fail with [`NetworkError::Unreachable`]. Raft then retries
    /// with a newer snapshot.
    fn send_snapshot(
        &self,
        target: NodeId,
        group: GroupId,
        frames: Frames,
    ) -> BoxFuture<'static, Result<Bytes, NetworkError>>;

    /// Log positions that the other nodes have reported for a group. Followers need them to decide how far to purge
    /// their logs. A leader also has newer positions from replication.
    fn peer_progress(&self, _group: GroupId) -> Vec<PeerProgress> {
        Vec::new()
    }
}

/// Network for a node that is alone. Every call fails as unreachable.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoNetwork;

impl Network for NoNetwork {
    fn call(
        &self,
        _: NodeId,
        _: GroupId,
        _: RpcKind,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, NetworkError>> {
        Box::pin(std::future::ready(Err(NetworkError::Unreachable)))
    }

    fn append(&self, _: NodeId, _: GroupId, _: Frames) -> Replies {
        Box::pin(futures_util::stream::iter([Err(NetworkError::Unreachable)]))
    }

    fn send_snapshot(&self, _: NodeId, _: GroupId, _: Frames) -> BoxFuture<'static, Result<Bytes, NetworkError>> {
        Box::pin(std::future::ready(Err(NetworkError::Unreachable)))
    }
}
