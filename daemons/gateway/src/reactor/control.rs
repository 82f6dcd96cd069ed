//! Interface of a reactor: the commands that it carries out, its mailbox, and the hub that it calls.

use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, SyncSender};

use bytes::Bytes;
use tokio::sync::oneshot;
use wk_proto::gateway::v1 as pb;

use super::socket_entry::SocketEntry;
use crate::messages::{CloseReason, ConnLocation, Event, Transport, WorkerMessage};
use crate::traffic::StatsBatch;

/// Handles the events of reactors. Implemented by their hubs, and by tests.
pub trait EventHandler: std::fmt::Debug + Send + Sync {
    /// Runs one round of the hub, on the thread of its reactor. Drains `events` and `messages`. Puts the commands for
    /// the reactor into `commands`, which must be empty. Returns the time by which the hub must be called again. Unit:
    /// monotonic ms.
    fn run_round(
        &self,
        reactor: u16,
        now_ms: u64,
        events: &mut Vec<Event>,
        messages: &mut Vec<MailboxMessage>,
        commands: &mut Vec<Command>,
    ) -> Option<u64>;
}

/// Entry in a reactor's mailbox. Both variants share one queue, so that they stay in order.
#[derive(Debug)]
pub enum MailboxMessage {
    /// Message for the reactor's hub, which turns it into commands.
    Worker(WorkerMessage),
    /// Command for the reactor itself.
    Command(Command),
}

impl MailboxMessage {
    /// Returns the command; `None` for a message to the hub.
    pub fn into_command(self) -> Option<Command> {
        if let Self::Command(command) = self { Some(command) } else { None }
    }
}

impl From<Command> for MailboxMessage {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

/// Command for a reactor.
#[derive(Debug)]
pub enum Command {
    /// Start accepting on all listeners.
    StartAccept,
    /// Stop accepting. Answered by [`Event::AcceptStopped`].
    StopAccept,
    /// Take over an accepted socket from the main reactor.
    AdoptSocket(OwnedFd, Transport),
    /// Response to a login. If the flag is true, the client is logged in once these bytes are written. If it is false,
    /// the connection is closed after them.
    Connack(ConnLocation, Bytes, bool),
    /// Response to a SEND: the bytes to write (may be empty), and `size_bytes` and `accepted_us` of its
    /// [`crate::messages::PendingSend`].
    Sendack(ConnLocation, Bytes, u32, u64),
    /// Response to a SUB: the bytes to write (may be empty).
    Suback(ConnLocation, Bytes),
    /// A RECV for the client.
    WriteRecv(ConnLocation, Bytes),
    /// End the session: send a last frame (may be empty), and close the socket after this delay. Unit: ms.
    Kick(ConnLocation, Bytes, u32),
    /// Close at once. A pending binary login on TCP gets reason 15 first.
    Close(ConnLocation, CloseReason),
    /// Resume work that had to wait: SENDs that were held back for lack of message ids or for a full link
    /// ([`crate::messages::SharedState::hold_sends`]), and TLS handshakes
    /// ([`crate::messages::HandshakeTracker::set_hold`]).
    Resume,
    /// Permanently stop accepting connections and passing SENDs to workers. Clients that are already connected may
    /// still log in.
    Quiesce,
    /// Reply on this channel, to show that the reactor's loop is still running.
    HealthCheck(oneshot::Sender<()>),
    /// Report the connections in the next [`crate::limits::STATS_BATCH_ENTRIES`] entries, starting at this index.
    CollectStats(usize, oneshot::Sender<StatsBatch>),
    /// Cancel all requests to the kernel and serialize every connection, so that a new gateway program can take them
    /// over in this process.
    Freeze(FreezeRequest),
    /// Restore connections from the previous gateway program.
    Restore(RestoredConns),
    /// Half-close every connection after its last byte, then close it. Answered by [`Event::Drained`]. The reactor then
    /// ends.
    Drain,
}

/// Request to a reactor to stop, and to serialize its connections.
#[derive(Debug)]
pub struct FreezeRequest {
    /// The reactor reports here that it has stopped. The value is the size of its buffered input and output. Unit:
    /// bytes.
    pub(super) stopped_tx: SyncSender<usize>,
    /// Delivers a message when all reactors have stopped. No client is disconnected for the reexec before that. If the
    /// channel closes, the reexec was aborted.
    pub(super) all_stopped_rx: Receiver<()>,
    pub(super) state_tx: SyncSender<PackedConns>,
    /// Closes when the reexec is aborted and the reactor must resume.
    pub(super) thaw_rx: Receiver<()>,
}

/// Serialized connections of a reactor.
#[derive(Debug, Default)]
pub(super) struct PackedConns {
    pub(super) clients: Vec<pb::ClientState>,
    /// Number of TLS connections that had to be closed, usually because their handshake was not finished.
    pub(super) dropped_tls_conns: usize,
    pub(super) conn_ids_issued: u64,
}

/// Restored connections, with their sockets, for one reactor.
#[derive(Debug, Default)]
pub struct RestoredConns {
    pub(super) entries: Vec<SocketEntry>,
    pub(super) conn_ids_issued: u64,
}
