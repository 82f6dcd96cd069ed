//! Raft messages to other nodes. All requests and append streams to a node share one connection.
//!
//! Raft calls this from its own threads, while the sockets stay on the thread of [`super::links`]. Bounded queues connect the two. When a connection
//! ends, all its open requests fail with [`NetworkError::Lost`].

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
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_raft::{Frames, GroupId, Network, NetworkError, Other, Replies, RpcKind};
use wk_types::NodeId;

use super::copy;
use super::frame::{self, APPEND, Frame, JOIN, OPERATE, REFUSED, STATE};
use super::hello::HelloError;
use super::links::Shared;
use super::secure::Wire;
use super::state::Seen;
use crate::limits::{APPENDS_UNANSWERED, AWAY_AFTER, JOIN_MAX, PEER_FRAME_BYTES_MAX, PEER_FRAMES_WAITING, STATE_EVERY};

type Answer = Result<Bytes, NetworkError>;

/// Client side of the connection to one node. Clones share it.
#[derive(Clone)]
pub(super) struct Caller {
    inner: Arc<Inner>,
}

struct Inner {
    out: mpsc::Sender<Frame>,
    /// Requests in flight, by request number.
    waiting: Mutex<HashMap<u32, mpsc::Sender<Answer>>>,
    next: AtomicU32,
    runtime: Handle,
}

/// One request, or one append stream.
struct Exchange {
    caller: Caller,
    kind: u8,
    stream: u32,
    group: GroupId,
    answers: mpsc::Receiver<Answer>,
}

impl Caller {
    fn begin(&self, kind: u8, group: GroupId, answers_max: usize) -> Exchange {
        let stream = self.inner.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::channel(answers_max);
        self.inner.waiting.lock().insert(stream, sender);
        Exchange { caller: self.clone(), kind, stream, group, answers }
    }

    /// Passes answers to their requests until the connection ends.
    async fn listen(&self, mut from: impl AsyncRead + Unpin) -> std::io::Result<()> {
        loop {
            let frame = frame::read(&mut from, PEER_FRAME_BYTES_MAX).await?;
            let answer = if frame.kind & REFUSED == REFUSED { Err(NetworkError::Refused) } else { Ok(frame.body) };
            // If the request was cancelled, it is no longer in the map. Otherwise its queue has room, because the number of unanswered frames is
            // limited.
            if let Some(sender) = self.inner.waiting.lock().get(&frame.stream) {
                drop(sender.try_send(answer));
            }
        }
    }
}

impl Exchange {
    async fn send(&self, body: Bytes) -> Result<(), NetworkError> {
        let frame = Frame { kind: self.kind, stream: self.stream, group: self.group, body };
        self.caller.inner.out.send(frame).await.map_err(|_| NetworkError::Lost)
    }

    async fn answer(&mut self) -> Answer {
        self.answers.recv().await.unwrap_or(Err(NetworkError::Lost))
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let Inner { out, waiting, runtime, .. } = &*self.caller.inner;
        waiting.lock().remove(&self.stream);
        if self.kind == APPEND {
            let end = Frame { kind: APPEND, stream: self.stream, group: self.group, body: Bytes::new() };
            if let Err(mpsc::error::TrySendError::Full(end)) = out.try_send(end) {
                let out = out.clone();
                // This task ends when the connection ends, or earlier.
                drop(runtime.spawn(async move { out.send(end).await }));
            }
        }
    }
}

/// Sends requests and the state of this node on a connection, until the connection ends.
pub(super) async fn run(shared: &Arc<Shared>, node: NodeId, mut wire: Box<dyn Wire>) -> std::io::Result<()> {
    let address = shared.own_address(&mut wire);
    let (from, to) = tokio::io::split(wire);
    let (out, frames) = mpsc::channel(PEER_FRAMES_WAITING);
    let inner = Inner { out: out.clone(), waiting: Mutex::default(), next: AtomicU32::new(0), runtime: Handle::current() };
    let caller = Caller { inner: Arc::new(inner) };
    shared.callers.lock().insert(node, caller.clone());
    let open = Open { shared, node, caller };
    tokio::select! {
        ended = frame::pour(frames, to) => ended,
        ended = open.caller.listen(from) => ended,
        () = tell(shared, &address, out) => Ok(()),
    }
}

/// Open connection. Dropping it fails all its open requests.
struct Open<'a> {
    shared: &'a Shared,
    node: NodeId,
    caller: Caller,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        let mut callers = self.shared.callers.lock();
        if callers.get(&self.node).is_some_and(|newest| Arc::ptr_eq(&newest.inner, &self.caller.inner)) {
            callers.remove(&self.node);
        }
        drop(callers);
        // The outgoing queue was dropped before, so no new request can begin.
        self.caller.inner.waiting.lock().clear();
    }
}

/// Sends the state and the address of this node at regular intervals.
async fn tell(shared: &Shared, address: &str, out: mpsc::Sender<Frame>) {
    let mut ticks = tokio::time::interval(STATE_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut news = shared.processes.told();
    loop {
        // These never fail, because the sender lives in `shared`.
        tokio::select! {
            _ = ticks.tick() => {}
            _ = news.changed() => {}
        }
        // Read the state before taking the lock, because this looks at all groups and takes a while.
        let of_us = pb::State { address: address.to_owned(), ..shared.of_us() };
        let state = shared.state.lock().say(Instant::now(), of_us);
        let frame = Frame { kind: STATE, stream: 0, group: GroupId(0), body: state.encode_to_vec().into() };
        if out.send(frame).await.is_err() {
            return;
        }
    }
}

/// Network over which raft sends its messages.
#[derive(Clone)]
pub(super) struct PeerNetwork(pub(super) Arc<Shared>);

impl PeerNetwork {
    fn caller(&self, target: NodeId) -> Result<Caller, NetworkError> {
        self.0.callers.lock().get(&target).cloned().ok_or(NetworkError::Unreachable)
    }
}

impl Network for PeerNetwork {
    fn call(&self, target: NodeId, group: GroupId, kind: RpcKind, frame: Bytes, deadline: Duration) -> BoxFuture<'static, Answer> {
        let caller = self.caller(target);
        let asked = async move {
            let mut line = caller?.begin(kind as u8, group, 1);
            line.send(frame).await?;
            line.answer().await
        };
        Box::pin(async move { tokio::time::timeout(deadline, asked).await.unwrap_or(Err(NetworkError::Lost)) })
    }

    /// Ignores `_idle`, because a sync on a busy disk may take longer. If the other node is lost, the connection ends, which also ends the stream.
    fn append(&self, target: NodeId, group: GroupId, frames: Frames, _idle: Duration) -> Replies {
        match self.caller(target) {
            Err(error) => Box::pin(futures_util::stream::iter([Err(error)])),
            Ok(caller) => {
                let line = caller.begin(APPEND, group, APPENDS_UNANSWERED);
                Box::pin(unfold(Appending { line, frames: Some(frames), unanswered: 0 }, Appending::next))
            }
        }
    }

    fn copy(&self, target: NodeId, group: GroupId, frames: Frames) -> BoxFuture<'static, Answer> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let runtime = shared.runtime.clone();
            let copied = AbortOnDropHandle::new(runtime.spawn(async move { copy::send(&shared, target, group, frames).await }));
            copied.await.unwrap_or(Err(NetworkError::Lost))
        })
    }

    fn others(&self, group: GroupId) -> Vec<Other> {
        // Lock the members before the state. A change of the members uses the same order.
        let members = self.0.members();
        let (state, now) = (self.0.state.lock(), Instant::now());
        let other = |node: NodeId| {
            let Seen { said, silent, .. } = state.seen(now, node);
            let has = said?.applied.get(usize::try_from(group.0).ok()?).copied()?;
            Some(Other { node, has, up: silent? < AWAY_AFTER })
        };
        members.into_iter().filter_map(other).collect()
    }
}

/// Asks a node to propose a command of the node group. Returns the response. `None`: the node does not lead the group, or does not answer.
pub(super) async fn operate(shared: &Shared, node: NodeId, command: Bytes) -> Option<Bytes> {
    let mut line = shared.callers.lock().get(&node).cloned()?.begin(OPERATE, GroupId(0), 1);
    line.send(command).await.ok()?;
    tokio::time::timeout(JOIN_MAX, line.answer()).await.ok()?.ok()
}

/// Asks the node at an address to let this node join. Adds the address of this node to the request.
pub(super) async fn ask_to_join(shared: &Arc<Shared>, address: &str, request: pb::JoinRequest) -> Result<pb::JoinReply, HelloError> {
    let mut wire = shared.connect(address, None, Purpose::Join).await?;
    let request = pb::JoinRequest { address: shared.own_address(&mut wire), ..request };
    frame::write(&mut wire, &Frame { kind: JOIN, stream: 0, group: GroupId(0), body: request.encode_to_vec().into() }).await?;
    wire.flush().await?;
    let answer = tokio::time::timeout(JOIN_MAX, frame::read(&mut wire, PEER_FRAME_BYTES_MAX)).await.map_err(std::io::Error::from)??;
    pb::JoinReply::decode(answer.body).map_err(|_| HelloError::Broken)
}

/// Append stream.
struct Appending {
    line: Exchange,
    /// Frames still to be sent. `None`: all were sent.
    frames: Option<Frames>,
    unanswered: usize,
}

impl Appending {
    /// Returns the next answer, and sends frames while it waits.
    async fn next(mut self) -> Option<(Answer, Self)> {
        loop {
            let Some(frames) = self.frames.as_mut().filter(|_| self.unanswered < APPENDS_UNANSWERED) else {
                if self.unanswered == 0 {
                    return None;
                }
                let answer = self.line.answer().await;
                return Some(self.answered(answer));
            };
            // Cancel-safe: a frame or an answer is either received or still in its queue.
            tokio::select! {
                biased;
                answer = self.line.answers.recv() => return Some(self.answered(answer.unwrap_or(Err(NetworkError::Lost)))),
                frame = frames.next() => match frame {
                    None => self.frames = None,
                    Some(frame) => {
                        self.unanswered += 1;
                        if let Err(error) = self.line.send(frame).await {
                            return Some(self.answered(Err(error)));
                        }
                    }
                },
            }
        }
    }

    fn answered(mut self, answer: Answer) -> (Answer, Self) {
        self.unanswered = self.unanswered.saturating_sub(1);
        if answer.is_err() {
            // The first error ends the stream.
            (self.frames, self.unanswered) = (None, 0);
        }
        (answer, self)
    }
}
