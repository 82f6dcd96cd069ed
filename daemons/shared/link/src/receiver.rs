//! Receiving end of all links to this process, with one inbox for each sender.

use std::collections::HashMap;
use std::io;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_proto::link::v1 as pb;
use wk_rpc::clock::monotonic_ms;
use wk_rpc::{Beside, Socket, Table, TableWatch};
use wk_types::{Incarnation, InstanceName, NodeId, Place};

use crate::blackbox::Past;
use crate::frames::{self, PREFACE};
use crate::inbox::{Inbox, Owes, Report};
use crate::item::{Kinds, on_our_clock};
use crate::ring::Position;

mod handover;
mod nodes;

pub(crate) use nodes::counts;

/// An item for the process. Position 0: it belongs to a preamble, and must not be settled.
pub use crate::inbox::Received as Delivery;

/// A sender that connects and sends nothing is disconnected after this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of reports that wait for the socket. Each contains the current state, so a few are enough.
const REPORT_QUEUE: usize = 2;
/// Maximum delay of a report about settled items, if the sender is not waiting for it. The delay lets one report cover several items.
/// It must be short, because a drain and a move of buckets wait for the last reports.
const OUTCOMES_WITHIN: Duration = Duration::from_millis(5);
/// Pause before [`Handler::has_room`] is called again.
const ROOM_CHECK: Duration = Duration::from_millis(1);
/// Maximum delay of a report about received items. Their outcomes follow soon.
const RECEIPTS_WITHIN: Duration = Duration::from_millis(50);

/// Handles the items of a process. The methods run on the thread of the runtime and must not block.
pub trait Handler: Send + Sync + 'static {
    /// Handles the new items of one batch, in order.
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>);
    /// Backpressure: while this returns false, the stream of this sender is not read.
    /// The result must not depend on the progress of another link (`docs/links-and-moves.md` §6).
    fn has_room(&self, peer: &Peer) -> bool {
        let _ = peer;
        true
    }
    /// Called when a sender connects, disconnects or is gone.
    fn peer(&self, peer: &Peer, event: PeerEvent);
}

/// Change of a sender's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// Its stream is open.
    Up {
        /// True for the first stream of this run of the sender.
        fresh: bool,
    },
    /// Its stream has ended. The sender will probably return.
    Lost,
    /// A newer run of the same instance has replaced it, or its node is down. Its items and connections are no longer valid.
    Gone,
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
    text: String,
    incarnation: Incarnation,
    inbox: Mutex<Inbox>,
    wake: Notify,
    /// Ends the current stream when a new one begins.
    stream: Mutex<CancellationToken>,
}

impl std::fmt::Debug for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peer").field("name", &self.inner.text).field("incarnation", &self.inner.incarnation).finish()
    }
}

impl Peer {
    /// Creates a peer without a stream, for tests of handlers.
    pub fn detached(name: InstanceName, incarnation: Incarnation) -> Self {
        Self::new((NodeId(0), name), incarnation)
    }

    fn new((node, name): Name, incarnation: Incarnation) -> Self {
        let text = name.to_string();
        let inbox = Mutex::default();
        let wake = Notify::new();
        let stream = Mutex::default();
        Self { inner: Arc::new(PeerInner { node, name, text, incarnation, inbox, wake, stream }) }
    }

    /// Instance name on its node, such as `gateway@0`.
    pub fn name(&self) -> &str {
        &self.inner.text
    }

    /// Instance of the sender.
    pub fn instance(&self) -> InstanceName {
        self.inner.name
    }

    /// Place of the sender.
    pub fn place(&self) -> Place {
        Place::new(self.inner.node, self.inner.name.slot)
    }

    /// Incarnation of the sender.
    pub fn incarnation(&self) -> Incarnation {
        self.inner.incarnation
    }

    /// Settles the item at `position`: its outcome would survive the death of this process. Position 0 and repeated calls have no effect.
    pub fn settle(&self, position: Position) {
        if position == 0 {
            return;
        }
        if self.inner.inbox.lock().settle(position) {
            self.inner.wake.notify_one();
        }
    }

    /// Like [`Peer::settle`], but informs the sender at once, so that a later run of this process does not get the item and decide differently.
    pub fn settle_for_good(&self, position: Position) {
        if position == 0 {
            return;
        }
        if self.inner.inbox.lock().settle_for_good(position) {
            self.inner.wake.notify_one();
        }
    }

    /// Like [`Peer::settle`], but reports the item as failed. A task that waits for it at the sender gets an error.
    pub fn fail(&self, position: Position) {
        if position == 0 {
            return;
        }
        if self.inner.inbox.lock().fail(position) {
            self.inner.wake.notify_one();
        }
    }

    /// Number of items that are received and not settled.
    #[must_use]
    pub fn unsettled(&self) -> u64 {
        self.inner.inbox.lock().unsettled()
    }
}

/// Node and instance of a sender; node 0 is this one.
type Name = (NodeId, InstanceName);

/// Server of the links to this process. Cheap to clone.
#[derive(Clone)]
pub struct LinkServer {
    inner: Arc<ServerInner>,
}

struct ServerInner {
    me: String,
    incarnation: Incarnation,
    handler: Arc<dyn Handler>,
    /// How the previous run of this process ended.
    past: Past,
    peers: Mutex<HashMap<Name, Peer>>,
    /// Node table. It decides which senders on other nodes may connect.
    table: std::sync::OnceLock<TableWatch>,
    /// Cancelled when no more items are accepted.
    closing: CancellationToken,
    streams: TaskTracker,
}

impl std::fmt::Debug for LinkServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkServer").field("me", &self.inner.me).finish_non_exhaustive()
    }
}

impl LinkServer {
    /// Creates a server for the instance `me` and its run `incarnation`.
    pub fn new(me: InstanceName, incarnation: Incarnation, handler: Arc<dyn Handler>) -> Self {
        Self::after(me, incarnation, handler, Past::Unknown)
    }

    /// Like [`LinkServer::new`], with the way in which the previous run ended. Senders are informed, so that they blame the right item for a crash.
    pub fn after(me: InstanceName, incarnation: Incarnation, handler: Arc<dyn Handler>, past: Past) -> Self {
        let peers = Mutex::default();
        let closing = CancellationToken::new();
        let streams = TaskTracker::new();
        let inner =
            ServerInner { me: me.to_string(), incarnation, handler, past, peers, table: std::sync::OnceLock::new(), closing, streams };
        Self { inner: Arc::new(inner) }
    }

    fn welcome(&self, peer: &Peer) -> pb::Welcome {
        let (blameless, died_handling) = match &self.inner.past {
            Past::Died(item) if item.sender == peer.name() && item.incarnation == peer.incarnation() => (false, item.position),
            Past::Died(_) | Past::Drained => (true, 0),
            Past::Unknown => (false, 0),
        };
        let inbox = peer.inner.inbox.lock();
        pb::Welcome { received: inbox.received(), blameless, died_handling, kinds: Kinds::OURS.bits(), unheard: !inbox.greeted() }
    }

    /// Returns the handler of link connections, for the socket on which this process also serves gRPC.
    #[must_use]
    pub fn beside(&self) -> Beside {
        let server = self.clone();
        let take = move |stream| {
            let server = server.clone();
            server.inner.streams.clone().spawn(async move {
                if let Err(err) = server.serve(stream).await {
                    tracing::debug!(%err, "link connection ended");
                }
            });
        };
        Beside { preface: &PREFACE, take: Arc::new(take) }
    }

    /// Serves one connection until this side ends. A refused connection ends without a preface.
    async fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let (mut read, write) = Socket::new(stream)?.into_split();
        read.read_exact(&mut [0; PREFACE.len()]).await?;
        let mut up = frames::Reader::new(read);
        let first = tokio::time::timeout(HELLO_TIMEOUT, up.message()).await??;
        let down = self.begin(first, up)?;
        frames::write(down, write, PREFACE.as_slice().into()).await
    }

    /// Number of items of all senders that are received and not settled.
    #[must_use]
    pub fn unsettled(&self) -> u64 {
        self.inner.peers.lock().values().map(Peer::unsettled).sum()
    }

    /// Removes senders of other nodes that are no longer in the table.
    fn keep(&self, table: &Table) {
        let mut gone = Vec::new();
        self.inner.peers.lock().retain(|(_, name), peer| {
            let stays = counts(table, peer.place(), name.daemon, peer.incarnation());
            gone.extend((!stays).then(|| peer.clone()));
            stays
        });
        for peer in gone {
            peer.inner.stream.lock().cancel();
            self.inner.handler.peer(&peer, PeerEvent::Gone);
        }
    }

    /// Sends the last reports, ends all streams, and waits up to `within` until the senders have read them.
    /// Without these reports, the senders would send settled items again to the next run of this process.
    pub async fn close(&self, within: Duration) {
        self.inner.closing.cancel();
        self.inner.streams.close();
        if tokio::time::timeout(within, self.inner.streams.wait()).await.is_err() {
            tracing::debug!(streams = self.inner.streams.len(), "senders do not read the end of their links");
        }
    }

    /// Returns the peer of a Hello, the token that ends its stream, and the peer that it replaces.
    fn admit(&self, hello: &pb::Hello) -> io::Result<Admitted> {
        let inner = &self.inner;
        if inner.closing.is_cancelled() {
            return Err(io::Error::other(format!("{} is shutting down", inner.me)));
        }
        if hello.receiver != inner.me || hello.receiver_incarnation != inner.incarnation {
            return Err(io::Error::other(format!("this is another incarnation of {}", inner.me)));
        }
        let name: InstanceName = hello.sender.parse().map_err(|_| io::Error::other("invalid instance name of sender"))?;
        let node = u16::try_from(hello.node).map_err(|_| io::Error::other("invalid node id of sender"))?;
        let mut peers = inner.peers.lock();
        // The peers are locked, so a table that arrives now is applied afterwards.
        if !self.is_up(Place::new(NodeId(node), name.slot), name.daemon, hello.sender_incarnation) {
            return Err(io::Error::other(format!("{name} of node {node} is not known to {} yet", inner.me)));
        }
        let name = (NodeId(node), name);
        let known = peers.get(&name).filter(|p| p.incarnation() == hello.sender_incarnation).cloned();
        let (peer, fresh, gone) = match known {
            Some(peer) => (peer, false, None),
            None => {
                let peer = Peer::new(name, hello.sender_incarnation);
                let gone = peers.insert(name, peer.clone());
                (peer, true, gone)
            }
        };
        let stream = CancellationToken::new();
        std::mem::replace(&mut *peer.inner.stream.lock(), stream.clone()).cancel();
        if let Some(gone) = &gone {
            gone.inner.stream.lock().cancel();
        }
        peer.inner.inbox.lock().on_hello(hello.first_position);
        Ok(Admitted { peer, stream, fresh, gone })
    }
}

struct Admitted {
    peer: Peer,
    stream: CancellationToken,
    fresh: bool,
    gone: Option<Peer>,
}

impl LinkServer {
    /// Begins to serve a stream whose first message is `first`. Returns the outgoing messages, beginning with the welcome.
    fn begin(&self, first: Option<pb::Up>, mut up: frames::Reader<pb::Up>) -> io::Result<mpsc::Receiver<pb::Down>> {
        let Some(pb::up::Message::Hello(hello)) = first.and_then(|m| m.message) else {
            return Err(io::Error::other("the first message must be a hello"));
        };
        let admitted = self.admit(&hello)?;
        let handler = Arc::clone(&self.inner.handler);
        let peer = admitted.peer.clone();
        if let Some(gone) = &admitted.gone {
            handler.peer(gone, PeerEvent::Gone);
        }
        handler.peer(&peer, PeerEvent::Up { fresh: admitted.fresh });
        let (down, reports) = mpsc::channel(REPORT_QUEUE);
        let welcome = pb::down::Message::Welcome(self.welcome(&peer));
        down.try_send(pb::Down { message: Some(welcome) }).map_err(|_| io::Error::other("a new queue is full"))?;
        let closing = self.inner.closing.clone();
        self.inner.streams.spawn(async move {
            let mut reports = Reports::new();
            let end = serve_stream(&peer, handler.as_ref(), &mut up, down, &mut reports, [&admitted.stream, &closing]).await;
            if let Err(err) = end {
                tracing::debug!(sender = peer.name(), %err, "link stream ended");
            }
            handler.peer(&peer, PeerEvent::Lost);
        });
        Ok(reports)
    }
}

/// Decides when the next report of a stream is sent.
struct Reports {
    /// Time at which the next report must be sent.
    due: Pin<Box<Sleep>>,
    /// Urgency for which `due` was set.
    owed: Owes,
}

impl Reports {
    fn new() -> Self {
        Self { due: Box::pin(tokio::time::sleep(Duration::ZERO)), owed: Owes::Nothing }
    }

    /// Checks the urgency of the next report. True: send it now. Otherwise `due` wakes the task if there is something to report.
    fn look(&mut self, peer: &Peer, closing: bool) -> bool {
        let owes = peer.inner.inbox.lock().owes();
        let before = std::mem::replace(&mut self.owed, owes);
        let within = match owes {
            Owes::Nothing => return false,
            Owes::Now => return true,
            _ if closing => return true,
            Owes::Receipts => RECEIPTS_WITHIN,
            Owes::Outcomes => OUTCOMES_WITHIN,
        };
        if owes > before {
            let due = Instant::now() + within;
            if before == Owes::Nothing || due < self.due.deadline() {
                self.due.as_mut().reset(due);
            }
        }
        self.due.is_elapsed()
    }
}

/// Serves one stream until it ends or the server closes. Receiving items never waits for reports to be sent.
async fn serve_stream(
    peer: &Peer,
    handler: &dyn Handler,
    up: &mut frames::Reader<pb::Up>,
    down: mpsc::Sender<pb::Down>,
    reports: &mut Reports,
    [stop, closing]: [&CancellationToken; 2],
) -> io::Result<()> {
    loop {
        let (report_now, has_room) = (reports.look(peer, closing.is_cancelled()), handler.has_room(peer));
        tokio::select! {
            // Check the end first, so that reports for a newer stream are not sent here.
            biased;
            () = stop.cancelled() => return Err(io::Error::other("replaced by a newer stream")),
            // Cancel safe: a permit, a message and a wake-up are taken completely or not at all.
            permit = down.reserve(), if report_now => {
                let permit = permit.map_err(|_| io::Error::other("the sender went away"))?;
                let report = peer.inner.inbox.lock().take_report();
                reports.owed = Owes::Nothing;
                if let Some(Report { received, settled, failed }) = report {
                    let settled = settled.into_iter().flat_map(|(first, count)| [first, count]).collect();
                    let report = pb::Report { received, settled, failed };
                    permit.send(pb::Down { message: Some(pb::down::Message::Report(report)) });
                }
            }
            () = closing.cancelled(), if !report_now => {
                // An item may have been settled since the last check, or a delayed report may remain.
                if peer.inner.inbox.lock().owes() == Owes::Nothing {
                    break;
                }
            }
            message = up.message(), if has_room => match message?.and_then(|m| m.message) {
                Some(pb::up::Message::Batch(batch)) => {
                    let items = peer.inner.inbox.lock().on_batch(batch.first, &batch.items, batch.ask);
                    let mut items = items.map_err(io::Error::other)?;
                    if batch.clock_ms > 0 {
                        let ahead_ms = batch.clock_ms.cast_signed().saturating_sub(monotonic_ms().cast_signed());
                        items.iter_mut().for_each(|item| item.body = on_our_clock(item.kind, take(&mut item.body), ahead_ms));
                    }
                    handler.deliver(peer, items);
                }
                Some(pb::up::Message::Ping(ping)) => {
                    let pong = pb::down::Message::Pong(pb::Pong { nonce: ping.nonce });
                    // A full queue contains reports, which also show the sender that this process is alive.
                    drop(down.try_send(pb::Down { message: Some(pong) }));
                }
                Some(pb::up::Message::Hello(_)) => return Err(io::Error::other("a second hello")),
                None => return Ok(()),
            },
            () = tokio::time::sleep(ROOM_CHECK), if !has_room => {}
            () = peer.inner.wake.notified() => {}
            () = reports.due.as_mut(), if reports.owed != Owes::Nothing && !report_now => {}
        }
    }
    drop(down);
    // Wait until the sender has read everything and closes its side. Items that still arrive are ignored; the sender repeats them to the next run.
    while up.message().await?.is_some() {}
    Ok(())
}
