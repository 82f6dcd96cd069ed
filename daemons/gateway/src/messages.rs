//! Messages for the hubs, the state that hubs and reactors share, and the queue that other threads fill for a reactor.
//!
//! Each reactor calls its own hub ([`crate::reactor::EventHandler`]). Other threads collect their messages for a
//! reactor, such as items from workers, and post them as one batch. They wake the reactor only if it is sleeping. The
//! queue of a reactor is unbounded, but its content is limited indirectly: responses by the limit of unanswered SENDs,
//! and RECVs by the output budget ([`MemoryBudget`]).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use smallvec::SmallVec;
use wk_link::Kind;
use wk_link::item::{ClientProtocol, Receipt};
use wk_types::{Bucket, ConnId, MessageId, ProcessAddr};
use wk_wire::jsonrpc::Id;
use wk_wire::{Connect, Flags, Sub, Version};

use crate::copy_limit::CopyLimit;
use crate::tokens::{PushToken, SubId};

mod mailbox;
mod tls_handshakes;

pub use mailbox::Mailbox;
pub use tls_handshakes::{HandshakeGuard, HandshakeTracker};

/// Location of a connection. An index can be reused by a later connection, which then has another connection id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnLocation {
    pub conn: ConnId,
    /// Index of the connection inside its reactor.
    pub index: u32,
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
    pub location: ConnLocation,
    /// The CONNECT frame. Its uid has been validated.
    pub connect: Connect,
    pub protocol: ClientProtocol<Version>,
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
    pub pending: PendingSend,
}

/// Fields of a SEND that are needed to respond to it.
#[derive(Debug, Clone)]
pub struct PendingSend {
    /// Connection that gets the response.
    pub location: ConnLocation,
    /// Sequence number that the client chose. It is echoed in the response.
    pub client_seq: u32,
    /// Flags of the frame. They are echoed in the response.
    pub flags: Flags,
    /// JSON-RPC: id of the request.
    pub id: Option<Box<Id>>,
    /// Size of the SEND. It counts against the connection's limit for unanswered SENDs until
    /// [`crate::reactor::Command::Sendack`]. Unit: bytes.
    pub size_bytes: u32,
    /// Time when the gateway accepted the SEND, for the latency. Unit: monotonic µs.
    pub accepted_us: u64,
    /// Encoded `wk_link::item::Send`, which has the `client_msg_no`.
    pub body: Bytes,
}

/// A SUB or UNSUB of a data channel.
#[derive(Debug)]
pub struct SubEvent {
    pub location: ConnLocation,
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
    PeerClosed,
    /// The client sent a DISCONNECT or a WebSocket CLOSE.
    ClientClosed,
    /// The client sent invalid bytes, or a frame that is not allowed at this stage.
    Malformed,
    /// The CONNECT, or the response to it, did not arrive in time.
    HandshakeTimeout,
    /// The client sent nothing within the idle timeout.
    IdleTimeout,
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
    TlsError,
    /// All file descriptors for clients are in use.
    FdLimit,
    /// All connections together buffer too much unprocessed input, and this one buffers a large amount.
    InputBudget,
    /// The outcome of a SEND stayed unknown. The client has to repeat it.
    SendTimeout,
}

impl CloseReason {
    /// Label values, in the order of the enum's numbers.
    pub const NAMES: [&'static str; 17] = [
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
        "send_timeout",
    ];

    /// All reasons, in the order of their numbers.
    pub const ALL: [Self; 17] = [
        Self::PeerClosed,
        Self::ClientClosed,
        Self::Malformed,
        Self::HandshakeTimeout,
        Self::IdleTimeout,
        Self::Refused,
        Self::Kicked,
        Self::OutputFull,
        Self::OutputBudget,
        Self::OutputStalled,
        Self::AddressLimit,
        Self::Stopping,
        Self::Panicked,
        Self::TlsError,
        Self::FdLimit,
        Self::InputBudget,
        Self::SendTimeout,
    ];

    /// True when the gateway sends a WebSocket CLOSE or a TLS `close_notify` before it closes the socket. False if the
    /// client is gone or does not read, or if a panic or a TLS error may have corrupted the output.
    pub fn is_graceful(self) -> bool {
        !matches!(
            self,
            Self::PeerClosed
                | Self::OutputFull
                | Self::OutputBudget
                | Self::OutputStalled
                | Self::Panicked
                | Self::TlsError
        )
    }

    /// Index into [`CloseReason::NAMES`].
    pub fn index(self) -> usize {
        usize::from(self as u8)
    }
}

/// Event that a reactor reports to its hub.
#[derive(Debug)]
pub enum Event {
    /// A CONNECT.
    Login(Box<Login>),
    /// A SEND.
    Send(SendEvent),
    /// A SUB. A connection can have at most [`crate::limits::PENDING_SUBS_MAX`] unanswered SUBs.
    Sub(Box<SubEvent>),
    /// A RECVACK, with the bucket of the uid.
    Recvack(Bucket, Receipt),
    /// A connection has ended. Reported only after an [`Event::Login`], and always as the connection's last event. Its
    /// socket may still be open.
    Closed(ConnLocation, CloseReason),
    /// This reactor has stopped reading for a reexec. It has reported every CONNECT that it has read.
    Frozen,
    /// This reactor has stopped accepting connections.
    AcceptStopped(u16),
    /// This reactor has closed all its connections after [`crate::reactor::Command::Drain`].
    Drained(u16),
    /// The reactor has ended because its driver failed.
    Failed(u16, String),
}

/// Connections that get the same frame. Most messages are for one or two.
pub type ConnIds = SmallVec<ConnId, 2>;

/// Message from a worker to the hub of a reactor.
#[derive(Debug, Clone)]
pub enum WorkerMessage {
    /// Item for a connection of this reactor. The [`ProcessAddr`] is the worker that sent it.
    Item(ProcessAddr, Kind, Bytes),
    /// Frame for connections of this reactor, see [`wk_link::item::FrameOut`].
    Frame(Bytes, ConnIds),
    /// Response to a SEND whose reactor is unknown. Every hub gets a copy.
    UnroutedSendack(Bytes),
    /// The push worker has received the item with this token.
    ItemReceived(PushToken),
    /// The user worker has finished (settled) this SEND.
    SendSettled(MessageId),
    /// The user worker has settled a SEND with this refusal.
    SendRefused(wk_link::item::Sendack),
}

impl WorkerMessage {
    /// Size of the content. For a frame, this is its size times the number of its connections. Unit: bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Item(_, _, body) | Self::UnroutedSendack(body) => body.len(),
            Self::Frame(frame, conns) => frame.len() * conns.len(),
            Self::ItemReceived(_) | Self::SendSettled(_) | Self::SendRefused(_) => 0,
        }
    }

    /// True when the content is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// State shared by hubs and reactors.
#[derive(Debug, Default)]
pub struct SharedState {
    /// While true, reactors pass no SENDs to workers, because a link is full. [`crate::reactor::Command::Resume`]
    /// follows when the link has capacity.
    pub hold_sends: AtomicBool,
    /// Output that came from workers and is not sent yet.
    pub output_budget: MemoryBudget,
    /// Input from clients that is incomplete or held back.
    pub input_budget: MemoryBudget,
    /// TLS handshakes in progress.
    pub tls_handshakes: HandshakeTracker,
    pub copy_limit: CopyLimit,
    pre_login_conns: AtomicU64,
    client_count: AtomicU64,
    /// Last id that was assigned to a SUB.
    last_sub_id: AtomicU64,
    unavailable_buckets: AtomicBucketSet,
    /// Last time when logins were queued, or a bucket had no available worker. Unit: monotonic ms.
    last_login_delay_ms: AtomicU64,
    /// Last time when the node table changed. Unit: monotonic ms.
    pub table_changed_ms: AtomicU64,
}

impl SharedState {
    /// True when a worker that is needed for logins in this bucket is unavailable. Login timeouts are then extended.
    pub fn is_bucket_unavailable(&self, bucket: Bucket) -> bool {
        self.unavailable_buckets.contains(bucket)
    }

    /// Number of accepted connections whose CONNECT has not reached the hub.
    pub fn pre_login_conns(&self) -> u64 {
        self.pre_login_conns.load(Ordering::SeqCst)
    }

    /// Counts an accepted connection.
    pub fn inc_pre_login_conns(&self) {
        self.pre_login_conns.fetch_add(1, Ordering::SeqCst);
    }

    /// Stops counting an accepted connection, because its CONNECT has reached the hub or it has ended without a
    /// CONNECT.
    pub fn dec_pre_login_conns(&self) {
        self.pre_login_conns.fetch_sub(1, Ordering::SeqCst);
    }

    /// Number of connections that are logged in and not ending.
    pub fn client_count(&self) -> u64 {
        self.client_count.load(Ordering::Relaxed)
    }

    /// Counts a successful login.
    pub fn inc_clients(&self, uid: &str) {
        self.copy_limit.on_login(uid);
        self.client_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes a client from the count, because its connection is ending.
    pub fn dec_clients(&self, uid: &str) {
        self.copy_limit.on_close(uid);
        self.client_count.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn next_sub_id(&self) -> SubId {
        SubId(self.last_sub_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Last id that was assigned to a SUB; 0: none yet.
    pub fn last_sub_id(&self) -> SubId {
        SubId(self.last_sub_id.load(Ordering::Relaxed))
    }

    /// Makes new SUB ids larger than `last_sub`, the last id of the previous gateway program in this process.
    pub fn restore_sub_id(&self, last_sub: SubId) {
        self.last_sub_id.fetch_max(last_sub.0, Ordering::Relaxed);
    }

    /// Sets the buckets that have no available worker.
    pub fn set_unavailable_buckets(&self, now_ms: u64, is_unavailable: impl Fn(Bucket) -> bool) {
        if self.unavailable_buckets.any() {
            self.on_logins_delayed(now_ms);
        }
        self.unavailable_buckets.set(is_unavailable);
    }

    /// Records that logins have to wait for a worker. Their timeouts are then extended.
    pub fn on_logins_delayed(&self, now_ms: u64) {
        self.last_login_delay_ms.fetch_max(now_ms, Ordering::Relaxed);
    }

    /// Last time when logins had to wait for a worker; 0: never. Unit: monotonic ms.
    pub fn last_login_delay_ms(&self) -> u64 {
        self.last_login_delay_ms.load(Ordering::Relaxed)
    }
}

/// Buckets without an available worker, one bit per bucket.
#[derive(Debug)]
struct AtomicBucketSet([AtomicU64; BUCKET_SET_WORDS]);

const BUCKET_SET_WORDS: usize = wk_types::BUCKETS as usize / 64;

impl Default for AtomicBucketSet {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl AtomicBucketSet {
    fn any(&self) -> bool {
        self.0.iter().any(|word| word.load(Ordering::Relaxed) != 0)
    }

    fn contains(&self, bucket: Bucket) -> bool {
        let index = usize::from(bucket.index());
        self.0.get(index / 64).is_some_and(|word| word.load(Ordering::Relaxed) >> (index % 64) & 1 == 1)
    }

    fn set(&self, is_member: impl Fn(Bucket) -> bool) {
        let mut buckets = Bucket::all();
        for word in &self.0 {
            let bits = (0..64).fold(0, |bits, bit| bits | u64::from(buckets.next().is_some_and(&is_member)) << bit);
            word.store(bits, Ordering::Relaxed);
        }
    }
}

/// Counts the memory that all connections use together.
#[derive(Debug, Default)]
pub struct MemoryBudget(AtomicU64);

impl MemoryBudget {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn sub(&self, bytes: usize) {
        self.0.fetch_sub(bytes as u64, Ordering::Relaxed);
    }

    /// Bytes in use.
    pub fn used_bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_reason_index_matches_position_in_all() {
        assert!(CloseReason::ALL.iter().enumerate().all(|(index, reason)| reason.index() == index));
        assert_eq!(CloseReason::ALL.len(), CloseReason::NAMES.len());
    }

    #[test]
    fn tracks_unavailable_buckets_and_last_outage() {
        let shared = SharedState::default();
        shared.set_unavailable_buckets(5, |b| b.index() % 3 == 0);
        for bucket in Bucket::all() {
            assert_eq!(shared.is_bucket_unavailable(bucket), bucket.index() % 3 == 0);
        }
        assert_eq!(shared.last_login_delay_ms(), 0);
        shared.set_unavailable_buckets(9, |_| false);
        shared.set_unavailable_buckets(12, |_| false);
        assert_eq!(shared.last_login_delay_ms(), 9);
    }

    #[test]
    fn budget_adds_and_subtracts() {
        let budget = MemoryBudget::default();
        budget.add(10);
        budget.add(1);
        budget.sub(4);
        assert_eq!(budget.used_bytes(), 7);
    }
}
