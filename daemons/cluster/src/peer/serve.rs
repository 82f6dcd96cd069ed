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
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_raft::{Groups, NetworkError, Replies, RpcKind};
use wk_types::NodeId;

use super::frame::{self, ANSWER, APPEND, Frame, JOIN, OPERATE, REFUSED, STATE};
use super::links::Shared;
use super::places::seen_address;
use super::secure::Wire;
use crate::limits::{APPENDS_UNANSWERED, PEER_FRAME_BYTES_MAX, PEER_FRAMES_WAITING, PEER_SILENT_MAX};

/// Answers a node until its connection ends. Requests in flight are then dropped.
pub(super) async fn run(shared: &Arc<Shared>, node: NodeId, ip: IpAddr, purpose: Purpose, wire: Box<dyn Wire>) -> std::io::Result<()> {
    let (from, to) = tokio::io::split(wire);
    let (out, frames) = mpsc::channel(PEER_FRAMES_WAITING);
    let served = Served { shared, node, ip, out, appends: HashMap::new(), tasks: JoinSet::new() };
    tokio::select! {
        ended = frame::pour(frames, to) => ended,
        ended = served.listen(from, purpose) => ended,
    }
}

struct Served<'a> {
    shared: &'a Arc<Shared>,
    node: NodeId,
    ip: IpAddr,
    out: mpsc::Sender<Frame>,
    /// Open append streams, by stream number. The other node ends them.
    appends: HashMap<u32, mpsc::Sender<Bytes>>,
    tasks: JoinSet<()>,
}

impl Served<'_> {
    async fn listen(mut self, mut from: impl AsyncRead + Unpin, purpose: Purpose) -> std::io::Result<()> {
        loop {
            // The timeout is long enough: a node sends its state at least every 250 ms.
            let frame = match purpose {
                Purpose::Peer => tokio::time::timeout(PEER_SILENT_MAX, frame::read(&mut from, PEER_FRAME_BYTES_MAX)).await??,
                _ => frame::read(&mut from, PEER_FRAME_BYTES_MAX).await?,
            };
            while self.tasks.try_join_next().is_some() {}
            let wanted = match purpose {
                Purpose::Peer => frame.kind != JOIN,
                Purpose::Join => frame.kind == JOIN,
                // Handled in [`super::copy`] and [`super::tunnel`].
                Purpose::Copy | Purpose::Tunnel | Purpose::Unspecified => false,
            };
            match (frame.kind, RpcKind::from_byte(frame.kind)) {
                _ if !wanted => self.refuse(frame).await,
                (STATE, _) => self.hear(&frame.body),
                (APPEND, _) => self.append(frame).await,
                (JOIN, _) => self.join(frame),
                (OPERATE, _) => self.operate(frame),
                (_, Some(kind)) => self.call(kind, frame),
                (_, None) => self.refuse(frame).await,
            }
        }
    }

    fn hear(&self, body: &Bytes) {
        // A message that cannot be decoded is ignored, because it may come from a newer program.
        if let Ok(said) = pb::State::decode(body.as_ref()) {
            self.hear_place(&said.address);
            for (node, address) in &said.reached {
                let about = NodeId(u16::try_from(*node).unwrap_or(0));
                if about != self.shared.settings.node {
                    self.shared.hear_place(about, address.clone());
                }
            }
            let news = self.shared.state.lock().hear(Instant::now(), self.shared.settings.node, self.shared.unix_ms(), self.node, said);
            if news {
                self.shared.processes.ring();
            }
        }
    }

    /// Records the address that a node reports for itself, and the one from which it connects.
    fn hear_place(&self, address: &str) {
        if let Some(seen) = seen_address(self.ip, address) {
            self.shared.hear_place(self.node, seen);
        }
        self.shared.hear_place(self.node, address.to_owned());
    }

    /// Answers a frame with a refusal.
    async fn refuse(&self, frame: Frame) {
        // The error is ignored: it means that the connection has ended.
        drop(self.out.send(Frame { kind: frame.kind | REFUSED, body: Bytes::new(), ..frame }).await);
    }

    async fn append(&mut self, frame: Frame) {
        if frame.body.is_empty() {
            self.appends.remove(&frame.stream);
            return;
        }
        // This node is still starting. Answer each frame, because the leader waits for answers before it sends more.
        let Some(groups) = self.shared.groups() else { return self.refuse(frame).await };
        let stream = frame.stream;
        let sender = self.appends.entry(stream).or_insert_with(|| {
            let (sender, frames) = mpsc::channel(APPENDS_UNANSWERED);
            let replies = groups.serve_append(frame.group, Box::pin(ReceiverStream::new(frames)));
            self.tasks.spawn(answer_all(replies, self.out.clone(), Frame { body: Bytes::new(), ..frame.clone() }));
            sender
        });
        // The error is ignored. The queue has room for all unanswered frames, so it only fails after the stream has failed. Then the leader opens a
        // new stream.
        drop(sender.try_send(frame.body));
    }

    fn call(&mut self, kind: RpcKind, frame: Frame) {
        let (groups, out) = (self.shared.groups(), self.out.clone());
        self.tasks.spawn(async move {
            let answer = call(groups, kind, &frame).await;
            // The error is ignored: it means that the connection has ended.
            drop(out.send(answered(&frame, answer)).await);
        });
    }

    fn operate(&mut self, frame: Frame) {
        let (shared, out) = (Arc::clone(self.shared), self.out.clone());
        self.tasks.spawn(async move {
            let said = shared.operate(frame.body.clone()).await.ok_or(NetworkError::Refused);
            drop(out.send(answered(&frame, said)).await);
        });
    }

    fn join(&mut self, frame: Frame) {
        let shared = Arc::clone(self.shared);
        let out = self.out.clone();
        let request = pb::JoinRequest::decode(frame.body.as_ref());
        request.iter().for_each(|request| self.hear_place(&request.address));
        self.tasks.spawn(async move {
            let reply = match request {
                Ok(request) => shared.join(request).await,
                Err(_) => pb::JoinReply {
                    refusal: "the versions of the two nodes do not understand each other".into(),
                    ..pb::JoinReply::default()
                },
            };
            drop(out.send(answered(&frame, Ok(reply.encode_to_vec().into()))).await);
        });
    }
}

async fn call(groups: Option<Groups>, kind: RpcKind, frame: &Frame) -> Result<Bytes, NetworkError> {
    groups.ok_or(NetworkError::Refused)?.serve(frame.group, kind, frame.body.clone()).await
}

pub(super) fn answered(asked: &Frame, answer: Result<Bytes, NetworkError>) -> Frame {
    let kind = asked.kind | if answer.is_ok() { ANSWER } else { REFUSED };
    Frame { kind, stream: asked.stream, group: asked.group, body: answer.unwrap_or_default() }
}

/// Sends all answers of an append stream. The last one is a refusal, so that the leader does not wait for more.
async fn answer_all(mut replies: Replies, out: mpsc::Sender<Frame>, asked: Frame) {
    loop {
        let reply = replies.next().await.unwrap_or(Err(NetworkError::Refused));
        let failed = reply.is_err();
        if out.send(answered(&asked, reply)).await.is_err() || failed {
            return;
        }
    }
}
