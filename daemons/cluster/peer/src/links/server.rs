//! Answers requests that other nodes send to this one.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use wk_cluster_state::group::NODE_GROUP;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_raft::{Groups, NetworkError, Replies, RpcKind};
use wk_types::NodeId;

use super::address_book::observed_address;
use super::{SharedLinkState, forwarding};
use crate::fence::is_fenced;
use crate::frame::{
    self, Frame, KIND_APPEND, KIND_BARRIER, KIND_FORWARD, KIND_JOIN, KIND_PROPOSE, KIND_READ, KIND_RECOVERY,
    KIND_STATE, REFUSAL_BITS, RESPONSE_BIT,
};
use crate::limits::{APPENDS_IN_FLIGHT_MAX, PEER_FRAME_BYTES_MAX, PEER_IDLE_TIMEOUT, PEER_QUEUE_FRAMES_MAX};
use crate::tls::PeerStream;

/// Answers a node until its connection ends. Requests in flight are then dropped, except for forwarded writes.
pub(super) async fn run(
    shared: &Arc<SharedLinkState>,
    node: NodeId,
    ip: IpAddr,
    purpose: Purpose,
    conn: Box<dyn PeerStream>,
) -> std::io::Result<()> {
    let (reader, writer) = tokio::io::split(conn);
    let (frame_tx, frame_rx) = mpsc::channel(PEER_QUEUE_FRAMES_MAX);
    let server = ServerConn { shared, node, ip, frame_tx, append_streams: HashMap::new(), tasks: JoinSet::new() };
    tokio::select! {
        result = frame::write_loop(frame_rx, writer) => result,
        result = server.read_requests(reader, purpose) => result,
    }
}

struct ServerConn<'a> {
    shared: &'a Arc<SharedLinkState>,
    node: NodeId,
    ip: IpAddr,
    frame_tx: mpsc::Sender<Frame>,
    /// Open append streams, by stream number. The other node ends them.
    append_streams: HashMap<u32, mpsc::Sender<Bytes>>,
    tasks: JoinSet<()>,
}

impl ServerConn<'_> {
    async fn read_requests(mut self, mut reader: impl AsyncRead + Unpin, purpose: Purpose) -> std::io::Result<()> {
        loop {
            // The timeout is long enough: a node sends its state at least every 250 ms.
            let frame = match purpose {
                Purpose::Peer => {
                    tokio::time::timeout(PEER_IDLE_TIMEOUT, frame::read(&mut reader, PEER_FRAME_BYTES_MAX)).await??
                }
                _ => frame::read(&mut reader, PEER_FRAME_BYTES_MAX).await?,
            };
            while self.tasks.try_join_next().is_some() {}
            let is_allowed = match purpose {
                Purpose::Peer => frame.kind != KIND_JOIN,
                Purpose::Join => frame.kind == KIND_JOIN,
                // These have their own modules.
                Purpose::Snapshot | Purpose::Backup | Purpose::Tunnel | Purpose::Unspecified => false,
            };
            match (frame.kind, RpcKind::from_byte(frame.kind)) {
                _ if !is_allowed => self.refuse(frame).await,
                (KIND_STATE, _) => self.on_state(&frame.body),
                (KIND_APPEND, _) => self.on_append(frame).await,
                (KIND_JOIN, _) => self.on_join(frame),
                (KIND_PROPOSE | KIND_RECOVERY, _) => self.on_control(frame),
                (KIND_BARRIER, _) => self.on_barrier(&frame).await,
                (KIND_FORWARD, _) => self.on_forward(frame),
                (KIND_READ, _) => self.on_read(frame),
                (_, Some(RpcKind::Vote | RpcKind::PreVote)) if self.is_fenced(&frame) => self.refuse(frame).await,
                (_, Some(kind)) => self.on_raft_rpc(kind, frame),
                (_, None) => self.refuse(frame).await,
            }
        }
    }

    /// Whether the other node may not lead the group of a frame.
    fn is_fenced(&self, frame: &Frame) -> bool {
        if frame.group == NODE_GROUP {
            return false;
        }
        let Some(cluster_state) = self.shared.cluster_state.get() else { return false };
        let members = cluster_state.members();
        // The first check spares the appends of healthy nodes the lock.
        members.is_down(self.node) && is_fenced(&members, self.node, self.shared.tracker.lock().last_state(self.node))
    }

    fn on_state(&self, body: &Bytes) {
        // A message that cannot be decoded is ignored, because it may come from a newer program.
        if let Ok(state) = pb::State::decode(body.as_ref()) {
            self.record_addresses(&state.address);
            for (node, address) in &state.peer_addresses {
                match NodeId::try_from(*node) {
                    Ok(node) if node == self.shared.settings.node => {}
                    Ok(node) => self.shared.record_reported_address(node, address.clone()),
                    Err(err) => tracing::debug!(%err, sender = %self.node, "a reported address is ignored"),
                }
            }
            let changed = self.shared.tracker.lock().record_message(
                Instant::now(),
                self.shared.settings.node,
                self.shared.unix_ms(),
                self.node,
                state,
            );
            if changed {
                self.shared.processes.notify_remote_change();
            }
        }
    }

    /// Records the address that a node reports for itself, and the one from which it connects.
    fn record_addresses(&self, address: &str) {
        if let Some(observed) = observed_address(self.ip, address) {
            self.shared.record_reported_address(self.node, observed);
        }
        self.shared.record_reported_address(self.node, address.to_owned());
    }

    /// Answers a frame with a refusal.
    async fn refuse(&self, frame: Frame) {
        // The error is ignored: it means that the connection has ended.
        drop(self.frame_tx.send(Frame { kind: frame.kind | REFUSAL_BITS, body: Bytes::new(), ..frame }).await);
    }

    async fn on_append(&mut self, frame: Frame) {
        if frame.body.is_empty() {
            self.append_streams.remove(&frame.stream_id);
            return;
        }
        // This node is still starting. Answer each frame, because the leader waits for answers before it sends more.
        let Some(groups) = self.shared.groups() else { return self.refuse(frame).await };
        if self.is_fenced(&frame) {
            // Responses are matched to frames by their order, so an open stream sends its refusal after its responses.
            if self.append_streams.remove(&frame.stream_id).is_none() {
                self.refuse(frame).await;
            }
            return;
        }
        let stream_id = frame.stream_id;
        let sender = self.append_streams.entry(stream_id).or_insert_with(|| {
            let (sender, frames) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
            let replies = groups.serve_append(frame.group, Box::pin(ReceiverStream::new(frames)));
            self.tasks.spawn(forward_replies(
                replies,
                self.frame_tx.clone(),
                Frame { body: Bytes::new(), ..frame.clone() },
            ));
            sender
        });
        // The error is ignored. The queue has room for all unanswered frames, so it only fails after the stream has
        // failed. Then the leader opens a new stream.
        drop(sender.try_send(frame.body));
    }

    fn on_raft_rpc(&mut self, kind: RpcKind, frame: Frame) {
        let groups = self.shared.groups();
        let frame_tx = self.frame_tx.clone();
        self.tasks.spawn(async move {
            let response = serve_raft_rpc(groups, kind, &frame).await;
            // The error is ignored: it means that the connection has ended.
            drop(frame_tx.send(response_frame(&frame, response)).await);
        });
    }

    async fn on_barrier(&self, frame: &Frame) {
        let response = self
            .shared
            .groups()
            .map(|groups| forwarding::serve_barrier(self.shared, &groups, &frame.body))
            .ok_or(NetworkError::Refused);
        // The error is ignored: it means that the connection has ended.
        drop(self.frame_tx.send(response_frame(frame, response)).await);
    }

    fn on_forward(&mut self, frame: Frame) {
        let shared = Arc::clone(self.shared);
        let node = self.node;
        let frame_tx = self.frame_tx.clone();
        // The task outlives the connection: the write counts as in flight until it is applied or has failed.
        tokio::spawn(async move {
            let response = forwarding::serve_forwarded(&shared, node, frame.body.clone()).await;
            drop(frame_tx.send(response_frame(&frame, response)).await);
        });
    }

    fn on_read(&mut self, frame: Frame) {
        let shared = Arc::clone(self.shared);
        let frame_tx = self.frame_tx.clone();
        self.tasks.spawn(async move {
            let response = forwarding::serve_read(&shared, frame.body.clone()).await;
            drop(frame_tx.send(response_frame(&frame, response)).await);
        });
    }

    fn on_control(&mut self, frame: Frame) {
        let shared = Arc::clone(self.shared);
        let frame_tx = self.frame_tx.clone();
        self.tasks.spawn(async move {
            let response = shared.serve_control(frame.kind, frame.body.clone()).await.ok_or(NetworkError::Refused);
            drop(frame_tx.send(response_frame(&frame, response)).await);
        });
    }

    fn on_join(&mut self, frame: Frame) {
        let shared = Arc::clone(self.shared);
        let frame_tx = self.frame_tx.clone();
        let request = pb::JoinRequest::decode(frame.body.as_ref());
        request.iter().for_each(|request| self.record_addresses(&request.address));
        self.tasks.spawn(async move {
            let reply = match request {
                Ok(request) => shared.join(request).await,
                Err(_) => pb::JoinReply {
                    refusal: "the versions of the two nodes are not compatible".into(),
                    ..pb::JoinReply::default()
                },
            };
            drop(frame_tx.send(response_frame(&frame, Ok(reply.encode_to_vec().into()))).await);
        });
    }
}

async fn serve_raft_rpc(groups: Option<Groups>, kind: RpcKind, frame: &Frame) -> Result<Bytes, NetworkError> {
    groups.ok_or(NetworkError::Refused)?.serve(frame.group, kind, frame.body.clone()).await
}

pub(super) fn response_frame(request: &Frame, response: Result<Bytes, NetworkError>) -> Frame {
    let kind = request.kind | if response.is_ok() { RESPONSE_BIT } else { REFUSAL_BITS };
    Frame { kind, stream_id: request.stream_id, group: request.group, body: response.unwrap_or_default() }
}

/// Sends all answers of an append stream. The last one is a refusal, so that the leader does not wait for more.
async fn forward_replies(mut replies: Replies, frame_tx: mpsc::Sender<Frame>, request: Frame) {
    loop {
        let reply = replies.next().await.unwrap_or(Err(NetworkError::Refused));
        let failed = reply.is_err();
        if frame_tx.send(response_frame(&request, reply)).await.is_err() || failed {
            return;
        }
    }
}
