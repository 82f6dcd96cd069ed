//! Receiving end of all links to this process, with one inbox for each sender.

use std::collections::HashMap;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_os::clock::monotonic_ms;
use wk_proto::link::v1 as pb;
use wk_rpc::{NodeTableWatch, RawHandler, Socket, Table, framing};
use wk_types::{Incarnation, InstanceName, NodeId, ProcessAddr};

use crate::PREFACE;
use crate::crash_record::PreviousExit;
use crate::inbox::{AckUrgency, Acks, Inbox};
use crate::item::{Kinds, to_local_clock};
use crate::outbox::Position;
use crate::refusal::SendRefusal;

mod ack_timer;
mod handover;
mod remote_senders;

use ack_timer::{AckTimer, LastTableChange};
pub use remote_senders::is_current_sender;

/// An item for the process. Position 0: it belongs to a preamble, and must not be settled.
pub use crate::inbox::Delivery;

/// Maximum number of acks that wait for the socket. Each contains the current state, so a few are enough.
const ACK_QUEUE_LEN: usize = 2;
/// Delay before [`Handler::has_capacity`] is called again.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Handles the items of a process. The methods run on the thread of the runtime and must not block.
pub trait Handler: Send + Sync + 'static {
    /// Handles the new items of one batch, in order.
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>);
    /// Backpressure: while this returns false, the stream of this sender is not read.
    /// The result must not depend on the progress of another link (`docs/internals/delivery.md` §6).
    fn has_capacity(&self, peer: &Peer) -> bool {
        let _ = peer;
        true
    }
    /// Called when a sender connects, disconnects or is gone.
    fn on_peer_event(&self, peer: &Peer, event: PeerEvent);
}

/// Change of a sender's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// Its stream is open.
    Connected {
        /// True for the first stream of this run of the sender.
        is_first_stream: bool,
    },
    /// Its stream has ended. The sender will probably return.
    Disconnected,
    /// A newer run of the same instance has replaced it, or its node is down. Its items and connections are no longer
    /// valid.
    Removed,
}

/// One run of a sender. Cheap to clone. Items can be settled from any thread.
#[derive(Clone)]
pub struct Peer {
    inner: Arc<PeerInner>,
}

struct PeerInner {
    /// Node of the sender; 0: this one.
    node: NodeId,
    name: InstanceName,
    display_name: String,
    incarnation: Incarnation,
    inbox: Mutex<Inbox>,
    wake: Notify,
    /// Ends the current stream when a new one begins.
    stream_cancel: Mutex<CancellationToken>,
}

impl std::fmt::Debug for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peer")
            .field("name", &self.inner.display_name)
            .field("incarnation", &self.inner.incarnation)
            .finish()
    }
}

impl Peer {
    /// Creates a peer without a stream, for tests of handlers.
    pub fn detached(name: InstanceName, incarnation: Incarnation) -> Self {
        Self::new((NodeId(0), name), incarnation)
    }

    fn new((node, name): PeerKey, incarnation: Incarnation) -> Self {
        let display_name = name.to_string();
        let inbox = Mutex::default();
        let wake = Notify::new();
        let stream_cancel = Mutex::default();
        Self { inner: Arc::new(PeerInner { node, name, display_name, incarnation, inbox, wake, stream_cancel }) }
    }

    /// Instance name on its node, such as `gateway@0`.
    pub fn name(&self) -> &str {
        &self.inner.display_name
    }

    /// Instance of the sender.
    pub fn instance(&self) -> InstanceName {
        self.inner.name
    }

    /// Address of the sender.
    pub fn addr(&self) -> ProcessAddr {
        ProcessAddr::new(self.inner.node, self.inner.name.slot)
    }

    /// Incarnation of the sender.
    pub fn incarnation(&self) -> Incarnation {
        self.inner.incarnation
    }

    /// Settles the item at `position`: its outcome would survive the death of this process. Position 0 and repeated
    /// calls have no effect.
    pub fn settle(&self, position: Position) {
        if position == 0 {
            return;
        }
        if self.inner.inbox.lock().settle(position) {
            self.inner.wake.notify_one();
        }
    }

    /// Like [`Peer::settle`], but informs the sender at once, so that a later run of this process does not get the item
    /// and decide differently.
    pub fn settle_urgently(&self, position: Position) {
        if position == 0 {
            return;
        }
        if self.inner.inbox.lock().settle_urgently(position) {
            self.inner.wake.notify_one();
        }
    }

    /// Like [`Peer::settle`], but acknowledges the item as failed. A task that waits for it at the sender gets an
    /// error.
    pub fn fail(&self, position: Position) {
        if position == 0 {
            return;
        }
        if self.inner.inbox.lock().fail(position) {
            self.inner.wake.notify_one();
        }
    }

    /// Settles a message with a refusal.
    pub fn refuse(&self, position: Position, refusal: SendRefusal) {
        if self.inner.inbox.lock().refuse(position, refusal) {
            self.inner.wake.notify_one();
        }
    }

    /// Number of items that are received and not settled.
    #[must_use]
    pub fn unsettled_count(&self) -> u64 {
        self.inner.inbox.lock().unsettled_count()
    }
}

/// Node and instance of a sender; node 0 is this one.
type PeerKey = (NodeId, InstanceName);

/// Server of the links to this process. Cheap to clone.
#[derive(Clone)]
pub struct LinkServer {
    inner: Arc<ServerInner>,
}

struct ServerInner {
    instance: String,
    incarnation: Incarnation,
    handler: Arc<dyn Handler>,
    /// How the previous run of this process ended.
    previous_exit: PreviousExit,
    peers: Mutex<HashMap<PeerKey, Peer>>,
    /// Node table. It decides which senders on other nodes may connect.
    table: std::sync::OnceLock<NodeTableWatch>,
    last_table_change: LastTableChange,
    /// Cancelled when no more items are accepted.
    closing: CancellationToken,
    streams: TaskTracker,
}

impl std::fmt::Debug for LinkServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkServer").field("me", &self.inner.instance).finish_non_exhaustive()
    }
}

impl LinkServer {
    /// Creates a server for the instance `instance` and its run `incarnation`.
    pub fn new(instance: InstanceName, incarnation: Incarnation, handler: Arc<dyn Handler>) -> Self {
        Self::with_previous_exit(instance, incarnation, handler, PreviousExit::Unknown)
    }

    /// Like [`LinkServer::new`], with the way in which the previous run ended. Senders are informed, so that they blame
    /// the right item for a crash.
    pub fn with_previous_exit(
        instance: InstanceName,
        incarnation: Incarnation,
        handler: Arc<dyn Handler>,
        previous_exit: PreviousExit,
    ) -> Self {
        let peers = Mutex::default();
        let closing = CancellationToken::new();
        let streams = TaskTracker::new();
        let inner = ServerInner {
            instance: instance.to_string(),
            incarnation,
            handler,
            previous_exit,
            peers,
            table: std::sync::OnceLock::new(),
            last_table_change: LastTableChange::default(),
            closing,
            streams,
        };
        Self { inner: Arc::new(inner) }
    }

    fn build_welcome(&self, peer: &Peer) -> pb::Welcome {
        let (blameless, died_handling) = match &self.inner.previous_exit {
            PreviousExit::Crashed(item) if item.sender == peer.name() && item.incarnation == peer.incarnation() => {
                (false, item.position)
            }
            PreviousExit::Crashed(_) | PreviousExit::Drained => (true, 0),
            PreviousExit::Unknown => (false, 0),
        };
        let inbox = peer.inner.inbox.lock();
        pb::Welcome {
            received: inbox.received(),
            blameless,
            died_handling,
            kinds: Kinds::SUPPORTED.bits(),
            needs_preamble: !inbox.has_preamble(),
        }
    }

    /// Returns the handler of link connections, for the socket on which this process also serves gRPC.
    #[must_use]
    pub fn raw_handler(&self) -> RawHandler {
        let server = self.clone();
        RawHandler { preface: &PREFACE, on_conn: Arc::new(move |stream| server.spawn_serve(stream)) }
    }

    fn spawn_serve(&self, stream: UnixStream) {
        let server = self.clone();
        self.inner.streams.spawn(async move {
            if let Err(err) = server.serve(stream).await {
                tracing::debug!(%err, "link connection ended");
            }
        });
    }

    /// Serves one connection until this side ends. A refused connection ends without a preface.
    async fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let (read, write) = Socket::new(stream)?.into_split();
        let mut reader = framing::MessageReader::open(read, PREFACE).await?;
        let first_message = reader.message().await?;
        let outgoing = self.start_stream(first_message, reader)?;
        framing::write_messages(outgoing, write, PREFACE).await
    }

    /// Number of items of all senders that are received and not settled.
    #[must_use]
    pub fn unsettled_count(&self) -> u64 {
        self.inner.peers.lock().values().map(Peer::unsettled_count).sum()
    }

    /// Sends the delayed acks, and delays no further ones for a while.
    fn expedite_acks(&self) {
        self.inner.last_table_change.record();
        self.inner.peers.lock().values().for_each(|peer| peer.inner.wake.notify_one());
    }

    /// Removes senders of other nodes that are no longer in the table.
    fn remove_unlisted_peers(&self, table: &Table) {
        let mut removed = Vec::new();
        self.inner.peers.lock().retain(|(_, name), peer| {
            let is_current = is_current_sender(table, peer.addr(), name.daemon, peer.incarnation());
            if !is_current {
                removed.push(peer.clone());
            }
            is_current
        });
        for peer in removed {
            peer.inner.stream_cancel.lock().cancel();
            self.inner.handler.on_peer_event(&peer, PeerEvent::Removed);
        }
    }

    /// Sends the last acks, ends all streams, and waits up to `timeout` until the senders have read them.
    /// Without these acks, the senders would send settled items again to the next run of this process.
    pub async fn close(&self, timeout: Duration) {
        self.inner.closing.cancel();
        self.inner.streams.close();
        if tokio::time::timeout(timeout, self.inner.streams.wait()).await.is_err() {
            tracing::debug!(streams = self.inner.streams.len(), "senders did not close their links in time");
        }
    }

    /// Returns the peer of a Hello, the token that ends its stream, and the peer that it replaces.
    fn accept_hello(&self, hello: &pb::Hello) -> io::Result<AcceptedStream> {
        let inner = &self.inner;
        if inner.closing.is_cancelled() {
            return Err(io::Error::other(format!("{} is shutting down", inner.instance)));
        }
        if hello.receiver != inner.instance || hello.receiver_incarnation != inner.incarnation {
            return Err(io::Error::other(format!("this is another incarnation of {}", inner.instance)));
        }
        let name: InstanceName =
            hello.sender.parse().map_err(|_| io::Error::other("invalid instance name of sender"))?;
        let node = u16::try_from(hello.node).map_err(|_| io::Error::other("invalid node id of sender"))?;
        let mut peers = inner.peers.lock();
        // The peers are locked, so a table that arrives now is applied afterwards.
        if !self.can_connect(ProcessAddr::new(NodeId(node), name.slot), name.daemon, hello.sender_incarnation) {
            return Err(io::Error::other(format!("{name} of node {node} is not known to {} yet", inner.instance)));
        }
        let key = (NodeId(node), name);
        let existing = peers.get(&key).filter(|p| p.incarnation() == hello.sender_incarnation).cloned();
        let (peer, is_first_stream, replaced) = match existing {
            Some(peer) => (peer, false, None),
            None => {
                let peer = Peer::new(key, hello.sender_incarnation);
                let replaced = peers.insert(key, peer.clone());
                (peer, true, replaced)
            }
        };
        let stream_cancel = CancellationToken::new();
        std::mem::replace(&mut *peer.inner.stream_cancel.lock(), stream_cancel.clone()).cancel();
        if let Some(replaced) = &replaced {
            replaced.inner.stream_cancel.lock().cancel();
        }
        peer.inner.inbox.lock().on_hello(hello.first_position);
        Ok(AcceptedStream { peer, stream_cancel, is_first_stream, replaced })
    }
}

struct AcceptedStream {
    peer: Peer,
    stream_cancel: CancellationToken,
    is_first_stream: bool,
    replaced: Option<Peer>,
}

impl LinkServer {
    /// Begins to serve a stream whose first message is `first_message`. Returns the outgoing messages, beginning with
    /// the welcome.
    fn start_stream(
        &self,
        first_message: Option<pb::Up>,
        mut reader: framing::MessageReader<pb::Up>,
    ) -> io::Result<mpsc::Receiver<pb::Down>> {
        let Some(pb::up::Message::Hello(hello)) = first_message.and_then(|m| m.message) else {
            return Err(io::Error::other("the first message must be a hello"));
        };
        let accepted = self.accept_hello(&hello)?;
        let handler = Arc::clone(&self.inner.handler);
        let peer = accepted.peer.clone();
        if let Some(replaced) = &accepted.replaced {
            handler.on_peer_event(replaced, PeerEvent::Removed);
        }
        handler.on_peer_event(&peer, PeerEvent::Connected { is_first_stream: accepted.is_first_stream });
        let (outgoing_tx, outgoing_rx) = mpsc::channel(ACK_QUEUE_LEN);
        let welcome = pb::down::Message::Welcome(self.build_welcome(&peer));
        outgoing_tx
            .try_send(pb::Down { message: Some(welcome) })
            .map_err(|_| io::Error::other("a new queue is full"))?;
        let closing = self.inner.closing.clone();
        let mut timer = AckTimer::new(self.inner.last_table_change.clone());
        self.inner.streams.spawn(async move {
            let result = serve_stream(
                &peer,
                handler.as_ref(),
                &mut reader,
                outgoing_tx,
                &mut timer,
                [&accepted.stream_cancel, &closing],
            )
            .await;
            if let Err(err) = result {
                tracing::debug!(sender = peer.name(), %err, "link stream ended");
            }
            handler.on_peer_event(&peer, PeerEvent::Disconnected);
        });
        Ok(outgoing_rx)
    }
}

/// Serves one stream until it ends or the server closes. Receiving items never waits for acks to be sent.
async fn serve_stream(
    peer: &Peer,
    handler: &dyn Handler,
    reader: &mut framing::MessageReader<pb::Up>,
    outgoing: mpsc::Sender<pb::Down>,
    timer: &mut AckTimer,
    [stop, closing]: [&CancellationToken; 2],
) -> io::Result<()> {
    loop {
        let urgency = peer.inner.inbox.lock().ack_urgency();
        let ack_now = timer.is_due(urgency, closing.is_cancelled());
        let has_capacity = handler.has_capacity(peer);
        tokio::select! {
            // Check the end first, so that acks for a newer stream are not sent here.
            biased;
            () = stop.cancelled() => return Err(io::Error::other("replaced by a newer stream")),
            // Cancel safe: a permit, a message and a wake-up are taken completely or not at all.
            permit = outgoing.reserve(), if ack_now => {
                let permit = permit.map_err(|_| io::Error::other("the sender disconnected"))?;
                let acks = peer.inner.inbox.lock().take_acks();
                timer.on_ack_sent();
                if let Some(Acks { received, settled, failed, refused }) = acks {
                    let settled = settled.into_iter().flat_map(|(first, count)| [first, count]).collect();
                    let refused = refused.into_iter().map(|(position, refusal)| refusal.to_proto(position)).collect();
                    let acks = pb::Report { received, settled, failed, refused };
                    permit.send(pb::Down { message: Some(pb::down::Message::Report(acks)) });
                }
            }
            () = closing.cancelled(), if !ack_now => {
                // An item may have been settled since the last check, or a delayed ack may remain.
                if peer.inner.inbox.lock().ack_urgency() == AckUrgency::Idle {
                    break;
                }
            }
            message = reader.message(), if has_capacity => match message?.and_then(|m| m.message) {
                Some(pb::up::Message::Batch(batch)) => {
                    let items = peer.inner.inbox.lock().on_batch(batch.first, &batch.items, batch.report_now);
                    let mut items = items.map_err(io::Error::other)?;
                    if batch.clock_ms > 0 {
                        let clock_offset_ms = batch.clock_ms.cast_signed().saturating_sub(monotonic_ms().cast_signed());
                        items.iter_mut().for_each(|item| item.body =
                            to_local_clock(item.kind, take(&mut item.body), clock_offset_ms));
                    }
                    handler.deliver(peer, items);
                }
                Some(pb::up::Message::Ping(ping)) => {
                    let pong = pb::down::Message::Pong(pb::Pong { nonce: ping.nonce });
                    // A full queue contains acks, which also show the sender that this process is alive.
                    drop(outgoing.try_send(pb::Down { message: Some(pong) }));
                }
                Some(pb::up::Message::Hello(_)) => return Err(io::Error::other("a second hello")),
                None => return Ok(()),
            },
            () = tokio::time::sleep(CAPACITY_POLL_INTERVAL), if !has_capacity => {}
            () = peer.inner.wake.notified() => {}
            () = timer.elapsed(), if urgency != AckUrgency::Idle && !ack_now => {}
        }
    }
    drop(outgoing);
    // Wait until the sender has read everything and closes its side. Items that still arrive are ignored; the sender
    // repeats them to the next run.
    while reader.message().await?.is_some() {}
    Ok(())
}
