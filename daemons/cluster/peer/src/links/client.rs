//! Raft messages to other nodes. All requests and append streams to a node share one connection.
//!
//! Raft calls this from its own threads, while the sockets stay on the thread of [`crate::links`]. Bounded queues
//! connect the two. When a connection ends, all its open requests fail with [`NetworkError::Lost`].
//!
//! Only a few large appends are queued at a time. Otherwise, on a slow link, heartbeats and states would wait for
//! seconds behind the log that a follower has missed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::unfold;
use parking_lot::Mutex;
use prost::Message;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;
use wk_os::clock::until_next_tick;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_raft::{Frames, GroupId, Network, NetworkError, PeerProgress, Replies, RpcKind};
use wk_types::NodeId;

use super::{SharedLinkState, snapshot};
use crate::frame::{self, Frame, KIND_APPEND, KIND_JOIN, KIND_PROPOSE, KIND_STATE, REFUSAL_BITS};
use crate::handshake::HandshakeError;
use crate::limits::{
    APPENDS_IN_FLIGHT_MAX, JOIN_TIMEOUT, LARGE_APPEND_BYTES, PEER_BACKLOG_BYTES_MAX, PEER_FRAME_BYTES_MAX,
    PEER_QUEUE_FRAMES_MAX, PEER_STATE_INTERVAL, UNREACHABLE_AFTER,
};
use crate::tls::PeerStream;

type CallResult = Result<Bytes, NetworkError>;

/// Client side of the connection to one node. Clones share it.
#[derive(Clone)]
pub(super) struct RpcClient {
    inner: Arc<Inner>,
}

struct Inner {
    frame_tx: mpsc::Sender<Frame>,
    /// One permit for each byte of large appends that may still be queued.
    backlog: Arc<Semaphore>,
    /// Requests in flight, by request number.
    pending: Mutex<HashMap<u32, mpsc::Sender<CallResult>>>,
    next_stream_id: AtomicU32,
    runtime: Handle,
}

/// One request, or one append stream.
struct Call {
    client: RpcClient,
    kind: u8,
    stream_id: u32,
    group: GroupId,
    responses: mpsc::Receiver<CallResult>,
    /// Whether the other node still has to be told that the append stream has ended.
    needs_end_frame: bool,
}

/// Body of a large append. It returns its permits when it is written, or when the connection ends.
struct QueuedBody {
    body: Bytes,
    _permits: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for QueuedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl RpcClient {
    fn new(frame_tx: mpsc::Sender<Frame>) -> Self {
        let inner = Inner {
            frame_tx,
            backlog: Arc::new(Semaphore::new(PEER_BACKLOG_BYTES_MAX as usize)),
            pending: Mutex::default(),
            next_stream_id: AtomicU32::new(0),
            runtime: Handle::current(),
        };
        Self { inner: Arc::new(inner) }
    }

    fn append(&self, group: GroupId, frames: Frames) -> Replies {
        let call = self.start_call(KIND_APPEND, group, APPENDS_IN_FLIGHT_MAX);
        Box::pin(unfold(AppendStream { call, frames: Some(frames), in_flight: 0 }, AppendStream::next))
    }

    fn start_call(&self, kind: u8, group: GroupId, responses_max: usize) -> Call {
        let stream_id = self.inner.next_stream_id.fetch_add(1, Ordering::Relaxed);
        let (sender, responses) = mpsc::channel(responses_max);
        self.inner.pending.lock().insert(stream_id, sender);
        Call { client: self.clone(), kind, stream_id, group, responses, needs_end_frame: kind == KIND_APPEND }
    }

    /// Passes answers to their requests until the connection ends.
    async fn read_responses(&self, mut reader: impl AsyncRead + Unpin) -> std::io::Result<()> {
        loop {
            let frame = frame::read(&mut reader, PEER_FRAME_BYTES_MAX).await?;
            let response =
                if frame.kind & REFUSAL_BITS == REFUSAL_BITS { Err(NetworkError::Refused) } else { Ok(frame.body) };
            // If the request was cancelled, it is no longer in the map. Otherwise its queue has room, because the
            // number of unanswered frames is limited.
            if let Some(sender) = self.inner.pending.lock().get(&frame.stream_id) {
                drop(sender.try_send(response));
            }
        }
    }
}

impl Call {
    async fn send(&self, body: Bytes) -> Result<(), NetworkError> {
        let frame = Frame { kind: self.kind, stream_id: self.stream_id, group: self.group, body };
        self.client.inner.frame_tx.send(frame).await.map_err(|_| NetworkError::Lost)
    }

    /// Like [`Call::send`], but a large body first waits for room in the backlog.
    async fn send_append(&self, body: Bytes) -> Result<(), NetworkError> {
        let bytes = u32::try_from(body.len()).unwrap_or(u32::MAX);
        if bytes < LARGE_APPEND_BYTES {
            return self.send(body).await;
        }
        let backlog = Arc::clone(&self.client.inner.backlog);
        let permits = backlog.acquire_many_owned(bytes.min(PEER_BACKLOG_BYTES_MAX)).await;
        let permits = permits.map_err(|_| NetworkError::Lost)?;
        self.send(Bytes::from_owner(QueuedBody { body, _permits: permits })).await
    }

    /// Ends an append stream. The responses to its frames still arrive.
    async fn end(&mut self) -> Result<(), NetworkError> {
        self.send(Bytes::new()).await?;
        self.needs_end_frame = false;
        Ok(())
    }

    async fn next_response(&mut self) -> CallResult {
        self.responses.recv().await.unwrap_or(Err(NetworkError::Lost))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let Inner { frame_tx, pending, runtime, .. } = &*self.client.inner;
        pending.lock().remove(&self.stream_id);
        if self.needs_end_frame {
            let end_frame =
                Frame { kind: KIND_APPEND, stream_id: self.stream_id, group: self.group, body: Bytes::new() };
            if let Err(mpsc::error::TrySendError::Full(end_frame)) = frame_tx.try_send(end_frame) {
                let frame_tx = frame_tx.clone();
                // This task ends when the connection ends, or earlier.
                drop(runtime.spawn(async move { frame_tx.send(end_frame).await }));
            }
        }
    }
}

/// Sends requests and the state of this node on a connection, until the connection ends.
pub(super) async fn run(
    shared: &Arc<SharedLinkState>,
    node: NodeId,
    mut conn: Box<dyn PeerStream>,
) -> std::io::Result<()> {
    let address = shared.advertised_address(&mut conn);
    if let Err(err) = SockRef::from(&*conn.socket()).set_tcp_notsent_lowat(PEER_BACKLOG_BYTES_MAX) {
        tracing::debug!(%err, "the unsent data of a socket cannot be limited");
    }
    let (reader, writer) = tokio::io::split(conn);
    let (frame_tx, frame_rx) = mpsc::channel(PEER_QUEUE_FRAMES_MAX);
    let client = RpcClient::new(frame_tx.clone());
    shared.clients.lock().insert(node, client.clone());
    let guard = ConnGuard { shared, node, client };
    tokio::select! {
        result = frame::write_loop(frame_rx, writer) => result,
        result = guard.client.read_responses(reader) => result,
        () = send_state_loop(shared, node, &address, frame_tx) => Ok(()),
    }
}

/// Open connection. Dropping it fails all its open requests.
struct ConnGuard<'a> {
    shared: &'a SharedLinkState,
    node: NodeId,
    client: RpcClient,
}

impl Drop for ConnGuard<'_> {
    fn drop(&mut self) {
        let mut clients = self.shared.clients.lock();
        if clients.get(&self.node).is_some_and(|newest| Arc::ptr_eq(&newest.inner, &self.client.inner)) {
            clients.remove(&self.node);
        }
        drop(clients);
        // The outgoing queue was dropped before, so no new request can begin.
        self.client.inner.pending.lock().clear();
    }
}

/// Sends the state and the address of this node at regular intervals.
async fn send_state_loop(shared: &SharedLinkState, node: NodeId, address: &str, frame_tx: mpsc::Sender<Frame>) {
    let mut changed_rx = shared.processes.subscribe_local();
    loop {
        // Read the state before taking the lock, because this looks at all groups and takes a while.
        let local_state = pb::State { address: address.to_owned(), ..shared.local_state() };
        let mut state = shared.tracker.lock().next_message(Instant::now(), local_state);
        shared.tracker.lock().add_relayed_states(shared.settings.node, node, &mut state);
        let frame = Frame { kind: KIND_STATE, stream_id: 0, group: GroupId(0), body: state.encode_to_vec().into() };
        if frame_tx.send(frame).await.is_err() {
            return;
        }
        // The result is ignored: the state is sent after each change, and after each interval.
        drop(tokio::time::timeout(until_next_tick(PEER_STATE_INTERVAL), changed_rx.changed()).await);
    }
}

/// Network over which raft sends its messages.
#[derive(Clone)]
pub(super) struct PeerNetwork(pub(super) Arc<SharedLinkState>);

impl PeerNetwork {
    fn client(&self, target: NodeId) -> Result<RpcClient, NetworkError> {
        self.0.clients.lock().get(&target).cloned().ok_or(NetworkError::Unreachable)
    }
}

impl Network for PeerNetwork {
    fn call(
        &self,
        target: NodeId,
        group: GroupId,
        kind: RpcKind,
        frame: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, CallResult> {
        let client = self.client(target);
        let request = async move {
            let mut call = client?.start_call(kind as u8, group, 1);
            call.send(frame).await?;
            call.next_response().await
        };
        Box::pin(async move { tokio::time::timeout(timeout, request).await.unwrap_or(Err(NetworkError::Lost)) })
    }

    /// If the other node is lost, the connection ends, which fails the stream.
    fn append(&self, target: NodeId, group: GroupId, frames: Frames) -> Replies {
        match self.client(target) {
            Err(error) => Box::pin(futures_util::stream::iter([Err(error)])),
            Ok(client) => client.append(group, frames),
        }
    }

    fn send_snapshot(&self, target: NodeId, group: GroupId, frames: Frames) -> BoxFuture<'static, CallResult> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let runtime = shared.runtime.clone();
            let task = AbortOnDropHandle::new(
                runtime.spawn(async move { snapshot::send(&shared, target, group, frames).await }),
            );
            task.await.unwrap_or(Err(NetworkError::Lost))
        })
    }

    fn peer_progress(&self, group: GroupId) -> Vec<PeerProgress> {
        // Lock the members before the state. A change of the members uses the same order.
        let members = self.0.members();
        let tracker = self.0.tracker.lock();
        let now = Instant::now();
        let progress_of = |node: NodeId| {
            let matched_index = tracker.last_state(node)?.applied.get(usize::try_from(group.0).ok()?).copied()?;
            Some(PeerProgress { node, matched_index, is_reachable: tracker.silence(now, node)? < UNREACHABLE_AFTER })
        };
        members.into_iter().filter_map(progress_of).collect()
    }
}

/// Asks a node to propose a command of the node group. Returns the response. `None`: the node does not lead the group,
/// or does not answer.
pub(super) async fn forward_proposal(shared: &SharedLinkState, node: NodeId, command: Bytes) -> Option<Bytes> {
    tokio::time::timeout(JOIN_TIMEOUT, call(shared, node, KIND_PROPOSE, command)).await.ok()?.ok()
}

/// Sends one request to a node, and waits for its response or for the end of the connection.
pub(super) async fn call(shared: &SharedLinkState, node: NodeId, kind: u8, body: Bytes) -> CallResult {
    let client = shared.clients.lock().get(&node).cloned().ok_or(NetworkError::Unreachable)?;
    let mut call = client.start_call(kind, GroupId(0), 1);
    call.send(body).await.map_err(|_| NetworkError::Unreachable)?;
    call.next_response().await
}

/// Asks the node at an address to let this node join. Adds the address of this node to the request.
pub(super) async fn request_join(
    shared: &Arc<SharedLinkState>,
    address: &str,
    request: pb::JoinRequest,
) -> Result<pb::JoinReply, HandshakeError> {
    let mut conn = shared.connect(address, None, Purpose::Join).await?;
    // A request with `former_id` does not join. Its sender may listen on a temporary port, which nobody should learn.
    let address = if request.former_id == 0 { shared.advertised_address(&mut conn) } else { String::new() };
    let request = pb::JoinRequest { address, ..request };
    frame::write(
        &mut conn,
        &Frame { kind: KIND_JOIN, stream_id: 0, group: GroupId(0), body: request.encode_to_vec().into() },
    )
    .await?;
    conn.flush().await?;
    let response = tokio::time::timeout(JOIN_TIMEOUT, frame::read(&mut conn, PEER_FRAME_BYTES_MAX))
        .await
        .map_err(std::io::Error::from)??;
    pb::JoinReply::decode(response.body).map_err(|_| HandshakeError::Malformed)
}

/// Append stream.
struct AppendStream {
    call: Call,
    /// Frames still to be sent. `None`: all were sent.
    frames: Option<Frames>,
    in_flight: usize,
}

impl AppendStream {
    /// Returns the next answer, and sends frames while it waits.
    async fn next(mut self) -> Option<(CallResult, Self)> {
        loop {
            let frames = match &mut self.frames {
                Some(frames) if self.in_flight < APPENDS_IN_FLIGHT_MAX => frames,
                _ if self.in_flight == 0 => return None,
                _ => {
                    let response = self.call.next_response().await;
                    return Some(self.on_response(response));
                }
            };
            // Cancel-safe: a frame or an answer is either received or still in its queue.
            tokio::select! {
                biased;
                response = self.call.responses.recv() =>
                    return Some(self.on_response(response.unwrap_or(Err(NetworkError::Lost)))),
                frame = frames.next() => {
                    let result = match frame {
                        Some(frame) => {
                            self.in_flight += 1;
                            self.call.send_append(frame).await
                        }
                        // A heartbeat is a stream of one frame. If its end is sent at once, it needs only one write.
                        None => {
                            self.frames = None;
                            self.call.end().await
                        }
                    };
                    if let Err(error) = result {
                        return Some(self.on_response(Err(error)));
                    }
                }
            }
        }
    }

    fn on_response(mut self, response: CallResult) -> (CallResult, Self) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if response.is_err() {
            // The first error ends the stream.
            (self.frames, self.in_flight) = (None, 0);
        }
        (response, self)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};

    use super::*;

    #[tokio::test]
    async fn heartbeat_waits_for_only_one_large_append() {
        let (frame_tx, mut frame_rx) = mpsc::channel(PEER_QUEUE_FRAMES_MAX);
        let client = RpcClient::new(frame_tx);
        let append = |group, bytes, count| {
            let frames = stream::iter(vec![Bytes::from(vec![0; bytes]); count]).chain(stream::pending());
            client.append(GroupId(group), Box::pin(frames))
        };
        let mut streams = [append(1, 2 << 20, 10), append(2, 2 << 20, 10), append(3, 100, 1)];
        let mut write_queued = || {
            for replies in &mut streams {
                assert!(replies.next().now_or_never().is_none());
            }
            std::iter::from_fn(|| frame_rx.try_recv().ok()).map(|frame| frame.group.0).collect::<Vec<_>>()
        };
        assert_eq!(write_queued(), [1, 3]);
        assert_eq!(write_queued(), [1], "it was the first to wait");
        assert_eq!(write_queued(), [2]);
    }
}
