//! Messages between reactors and hubs, and the queues that other threads fill for a reactor.
//!
//! Each reactor calls its own hub ([`EventHandler`]). Other threads collect their messages for a reactor, such as items from workers, and post them
//! as one batch. They wake the reactor only if it is sleeping. The queue of a reactor is unbounded, but its content is limited indirectly: answers by
//! the limit of unanswered SENDs, and RECVs by the output budget ([`Budget`]).

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use wk_link::Kind;
use wk_link::item::Receipt;
use wk_types::{Bucket, ConnId, MessageId, Place};
use wk_wire::jsonrpc::{Dialect, Id};
use wk_wire::{Connect, Flags, Sub, Version};

use crate::reactor::{Halt, Moved};
use crate::traffic::Part;

mod handshakes;
mod mailbox;

pub use handshakes::{Handshake, Handshakes};
pub use mailbox::Mailbox;

/// Location of a connection. A slot can be reused by a later connection, which then has another connection id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct At {
    pub conn: ConnId,
    /// Slot of the connection inside its reactor.
    pub slot: u32,
    /// Reactor that has the connection.
    pub reactor: u16,
}

/// Kind of a client listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Plain TCP.
    Tcp,
    /// WebSocket over TCP.
    Ws,
    /// TLS over TCP.
    Tls,
    /// WebSocket over TLS.
    Wss,
}

impl Transport {
    /// True when the connection begins with a WebSocket upgrade.
    pub fn is_ws(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }

    /// True when everything except a PROXY header is encrypted.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Tls | Self::Wss)
    }
}

/// Login of a client whose CONNECT was parsed.
#[derive(Debug)]
pub struct Login {
    pub at: At,
    /// The CONNECT frame. Its uid has been validated.
    pub connect: Connect,
    /// Negotiated protocol version.
    pub version: Version,
    /// The client uses JSON-RPC.
    pub json: bool,
    /// JSON-RPC: whether keys are sent only in camelCase, or also in snake_case.
    pub dialect: Dialect,
    /// JSON-RPC: id of the request.
    pub id: Option<Id>,
    /// Address of the client, only for display.
    pub peer: String,
    /// Time of the accept. Unit: monotonic ms.
    pub accepted_ms: u64,
    /// Bucket of the uid.
    pub bucket: Bucket,
}

/// A SEND of an authenticated connection.
#[derive(Debug, Clone)]
pub struct SendEvent {
    /// Bucket of the sender's uid.
    pub bucket: Bucket,
    /// Id of the message.
    pub message_id: MessageId,
    /// Time when the gateway accepted the SEND. Unit: monotonic ms.
    pub accepted_ms: u64,
    pub sent: Sent,
}

/// Fields of a SEND that are needed to answer it.
#[derive(Debug, Clone)]
pub struct Sent {
    /// Connection to answer.
    pub at: At,
    /// Sequence number that the client chose. It is echoed in the answer.
    pub client_seq: u32,
    /// Flags of the frame. They are echoed in the answer.
    pub flags: Flags,
    /// JSON-RPC: id of the request.
    pub id: Option<Box<Id>>,
    /// Size of the SEND. It counts against the connection's limit for unanswered SENDs until [`Command::Sendack`]. Unit: bytes.
    pub cost: u32,
    /// Time when the gateway accepted the SEND, for the latency metric. Unit: monotonic µs.
    pub accepted_us: u64,
    /// Encoded `wk_link::item::Send`, which has the client's message number.
    pub body: Bytes,
}

/// A SUB or UNSUB of a data channel.
#[derive(Debug)]
pub struct SubEvent {
    pub at: At,
    /// The SUB frame. Its channel id has been validated.
    pub sub: Sub,
    /// JSON-RPC: id of the request.
    pub id: Option<Id>,
}

/// Reason for the end of a connection. The label of `wk_gateway_conns_closed_total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum CloseReason {
    /// The peer closed or reset the connection.
    Peer,
    /// The client sent a DISCONNECT or a WebSocket CLOSE.
    ClientClosed,
    /// The client sent invalid bytes, or a frame that is not allowed at this stage.
    Malformed,
    /// The CONNECT, or the answer to it, did not arrive in time.
    Handshake,
    /// The client sent nothing within the idle timeout.
    Idle,
    /// The CONNECT was refused.
    Refused,
    /// A worker asked the gateway to close the connection.
    Kicked,
    /// This connection has too much unsent output.
    OutputFull,
    /// All connections together have too much unsent output, and this one has a large amount.
    OutputBudget,
    /// The client has not read its pending output for too long.
    OutputStalled,
    /// There are too many connections from the client's address.
    AddressLimit,
    /// The gateway is stopping.
    Stopping,
    /// A panic was caught while bytes of the connection were handled.
    Panicked,
    /// The TLS handshake failed or the session broke: invalid bytes, no common version or cipher, or no certificate.
    Tls,
    /// All file descriptors for clients are in use.
    Full,
    /// All connections together buffer too much unprocessed input, and this one buffers a large amount.
    InputBudget,
}

impl CloseReason {
    /// Label values, in the order of the enum's numbers.
    pub const NAMES: [&'static str; 16] = [
        "peer",
        "farewell",
        "malformed",
        "handshake",
        "idle",
        "refused",
        "kicked",
        "output_full",
        "output_budget",
        "output_stalled",
        "address_limit",
        "stopping",
        "panicked",
        "tls",
        "full",
        "input_budget",
    ];

    /// All reasons, in the order of their numbers.
    pub const ALL: [Self; 16] = [
        Self::Peer,
        Self::ClientClosed,
        Self::Malformed,
        Self::Handshake,
        Self::Idle,
        Self::Refused,
        Self::Kicked,
        Self::OutputFull,
        Self::OutputBudget,
        Self::OutputStalled,
        Self::AddressLimit,
        Self::Stopping,
        Self::Panicked,
        Self::Tls,
        Self::Full,
        Self::InputBudget,
    ];

    /// True when the gateway sends a WebSocket CLOSE or a TLS `close_notify` before it closes the socket. False if the client is gone or does not
    /// read, or if a panic or a TLS error may have corrupted the output.
    pub fn is_told(self) -> bool {
        !matches!(self, Self::Peer | Self::OutputFull | Self::OutputBudget | Self::OutputStalled | Self::Panicked | Self::Tls)
    }

    /// Index into [`CloseReason::NAMES`].
    pub fn index(self) -> usize {
        usize::from(self as u8)
    }
}

/// Handles the events of reactors. Implemented by their hubs, and by tests.
pub trait EventHandler: std::fmt::Debug + Send + Sync {
    /// Runs one round of the hub, on the thread of its reactor. Drains `events` and `posted`. Puts the commands for the reactor into `commands`,
    /// which must be empty. Returns the time by which the hub must be called again. Unit: monotonic ms.
    fn turn(
        &self,
        reactor: u16,
        now_ms: u64,
        events: &mut Vec<Event>,
        posted: &mut Vec<Posted>,
        commands: &mut Vec<Command>,
    ) -> Option<u64>;
}

/// Event that a reactor reports to its hub.
#[derive(Debug)]
pub enum Event {
    /// A CONNECT.
    Login(Box<Login>),
    /// A SEND.
    Send(SendEvent),
    /// A SUB. A connection can have at most [`crate::limits::SUBS_OPEN_MAX`] unanswered SUBs.
    Sub(Box<SubEvent>),
    /// A RECVACK, with the bucket of the uid.
    Recvack(Bucket, Receipt),
    /// A connection has ended. Reported only after an [`Event::Login`], and always as the connection's last event. Its socket may still be open.
    Closed(At, CloseReason),
    /// This reactor has stopped accepting connections.
    AcceptStopped(u16),
    /// This reactor has closed all its connections after [`Command::Drain`].
    Drained(u16),
    /// The reactor has ended because its driver failed.
    Failed(u16, String),
}

/// Entry in a reactor's mailbox. Both variants share one queue, so that they stay in order.
#[derive(Debug)]
pub enum Posted {
    /// Message for the reactor's hub, which turns it into commands.
    Heard(Heard),
    /// Command for the reactor itself.
    Command(Command),
}

impl Posted {
    /// Returns the command; `None` for a message to the hub.
    pub fn command(self) -> Option<Command> {
        if let Self::Command(command) = self { Some(command) } else { None }
    }
}

impl From<Command> for Posted {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

/// Connections that get the same frame. Most messages are for one or two.
pub type Conns = SmallVec<[ConnId; 2]>;

/// Message from a worker to the hub of a reactor.
#[derive(Debug, Clone)]
pub enum Heard {
    /// Item for a connection of this reactor. The [`Place`] is the worker that sent it.
    Item(Place, Kind, Bytes),
    /// Frame for connections of this reactor, see [`wk_link::item::FrameOut`].
    Frame(Bytes, Conns),
    /// Answer to a SEND whose reactor is unknown. Every hub gets a copy.
    AnySendack(Bytes),
    /// The push worker has received the item with this token.
    Received(u64),
    /// The user worker has finished (settled) this SEND.
    Settled(MessageId),
}

impl Heard {
    /// Size of the content. For a frame, this is its size times the number of its connections. Unit: bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Item(_, _, body) | Self::AnySendack(body) => body.len(),
            Self::Frame(frame, conns) => frame.len() * conns.len(),
            Self::Received(_) | Self::Settled(_) => 0,
        }
    }

    /// True when the content is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Command for a reactor.
#[derive(Debug)]
pub enum Command {
    /// Start accepting on all listeners.
    Admit,
    /// Stop accepting. Answered by [`Event::AcceptStopped`].
    StopAccept,
    /// Take over an accepted socket from the main reactor.
    Adopt(OwnedFd, Transport),
    /// Answer to a login. If the flag is true, the client is logged in once these bytes are written. If it is false, the connection is closed after
    /// them.
    Connack(At, Bytes, bool),
    /// Answer to a SEND: the bytes to write (may be empty), [`Sent::cost`] and [`Sent::accepted_us`].
    Sendack(At, Bytes, u32, u64),
    /// Answer to a SUB: the bytes to write (may be empty).
    Suback(At, Bytes),
    /// A RECV for the client.
    Write(At, Bytes),
    /// Send a frame (may be empty), then close the connection after this delay. Unit: ms.
    Kick(At, Bytes, u32),
    /// Close at once.
    Close(At, CloseReason),
    /// Resume work that had to wait: SENDs that were held back for a full link ([`Shared::hold`]) or for lack of message ids, and TLS handshakes
    /// ([`Handshakes::hold`]).
    Resume,
    /// Permanently stop accepting connections and passing SENDs to workers. Clients that are already connected may still log in.
    Quiesce,
    /// Reply on this channel, to show that the reactor's loop is still running.
    HealthCheck(oneshot::Sender<()>),
    /// Report the connections in the next [`crate::limits::INSPECT_MAX`] slots, starting at this slot.
    Inspect(usize, oneshot::Sender<Part>),
    /// Cancel all requests to the kernel and serialize every connection, so that a new gateway program can take them over in this process.
    Halt(Halt),
    /// Take over connections from the previous gateway program.
    Take(Moved),
    /// Half-close every connection after its last byte, then close it. Answered by [`Event::Drained`]. The reactor then ends.
    Drain,
}

/// State shared by hubs and reactors.
#[derive(Debug, Default)]
pub struct Shared {
    /// While true, reactors pass no SENDs to workers, because a link is full. [`Command::Resume`] follows when the link has room.
    pub hold: AtomicBool,
    /// Output that came from workers and is not sent yet.
    pub output: Budget,
    /// Input from clients that is incomplete or held back.
    pub input: Budget,
    /// TLS handshakes in progress.
    pub handshakes: Handshakes,
    newcomers: AtomicU64,
    clients: AtomicU64,
    /// Last token that was assigned to a SUB.
    last_sub: AtomicU64,
    away: AwayBuckets,
    /// Last time when a bucket had no available worker. Unit: monotonic ms.
    returned_ms: AtomicU64,
}

impl Shared {
    /// True when a worker that is needed for logins in this bucket is unavailable. Login timeouts are then extended.
    pub fn is_away(&self, bucket: Bucket) -> bool {
        self.away.get(bucket)
    }

    /// Number of accepted connections whose CONNECT has not reached the hub.
    pub fn newcomers(&self) -> u64 {
        self.newcomers.load(Ordering::SeqCst)
    }

    /// Counts an accepted connection.
    pub fn newcomer_came(&self) {
        self.newcomers.fetch_add(1, Ordering::SeqCst);
    }

    /// Stops counting an accepted connection, because its CONNECT has reached the hub or it has ended without a CONNECT.
    pub fn newcomer_left(&self) {
        self.newcomers.fetch_sub(1, Ordering::SeqCst);
    }

    /// Number of connections that are logged in and not ending.
    pub fn clients(&self) -> u64 {
        self.clients.load(Ordering::Relaxed)
    }

    /// Counts a successful login.
    pub fn client_came(&self) {
        self.clients.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes a client from the count, because its connection is ending.
    pub fn client_left(&self) {
        self.clients.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns a new token for a SUB. Sessions use their connection id as token. The two cannot collide: SUB tokens are small, and connection ids
    /// have the node number in their high bits.
    pub fn next_sub(&self) -> u64 {
        self.last_sub.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Last token that was assigned to a SUB; 0: none yet.
    pub fn last_sub(&self) -> u64 {
        self.last_sub.load(Ordering::Relaxed)
    }

    /// Makes new SUB tokens larger than `last_sub`, the last token of the previous gateway program in this process.
    pub fn go_on_behind(&self, last_sub: u64) {
        self.last_sub.fetch_max(last_sub, Ordering::Relaxed);
    }

    /// Sets the buckets that have no available worker.
    pub fn set_away(&self, now_ms: u64, away: impl Fn(Bucket) -> bool) {
        if self.away.any() {
            self.returned_ms.store(now_ms, Ordering::Relaxed);
        }
        self.away.set(away);
    }

    /// Last time when a bucket had no available worker; 0: never. Unit: monotonic ms.
    pub fn returned_ms(&self) -> u64 {
        self.returned_ms.load(Ordering::Relaxed)
    }
}

/// Buckets without an available worker, one bit per bucket.
#[derive(Debug)]
struct AwayBuckets([AtomicU64; AWAY_WORDS]);

const AWAY_WORDS: usize = wk_types::BUCKETS as usize / 64;

impl Default for AwayBuckets {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl AwayBuckets {
    fn any(&self) -> bool {
        self.0.iter().any(|word| word.load(Ordering::Relaxed) != 0)
    }

    fn get(&self, bucket: Bucket) -> bool {
        let index = usize::from(bucket.index());
        self.0.get(index / 64).is_some_and(|word| word.load(Ordering::Relaxed) >> (index % 64) & 1 == 1)
    }

    fn set(&self, away: impl Fn(Bucket) -> bool) {
        let mut buckets = Bucket::all();
        for word in &self.0 {
            let bits = (0..64).fold(0, |bits, bit| bits | u64::from(buckets.next().is_some_and(&away)) << bit);
            word.store(bits, Ordering::Relaxed);
        }
    }
}

/// Counts the memory that all connections use together.
#[derive(Debug, Default)]
pub struct Budget(AtomicU64);

impl Budget {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn sub(&self, bytes: usize) {
        self.0.fetch_sub(bytes as u64, Ordering::Relaxed);
    }

    /// Bytes in use.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_found_by_their_numbers() {
        assert!(CloseReason::ALL.iter().enumerate().all(|(at, reason)| reason.index() == at));
        assert_eq!(CloseReason::ALL.len(), CloseReason::NAMES.len());
    }

    #[test]
    fn away_bits_follow_the_buckets() {
        let shared = Shared::default();
        shared.set_away(5, |b| b.index() % 3 == 0);
        for bucket in Bucket::all() {
            assert_eq!(shared.is_away(bucket), bucket.index() % 3 == 0);
        }
        assert_eq!(shared.returned_ms(), 0);
        shared.set_away(9, |_| false);
        shared.set_away(12, |_| false);
        assert_eq!(shared.returned_ms(), 9);
    }

    #[test]
    fn budget_counts_both_ways() {
        let budget = Budget::default();
        budget.add(10);
        budget.add(1);
        budget.sub(4);
        assert_eq!(budget.get(), 7);
    }
}
