//! Handover of connections to a new gateway program in the same process. The reactors of the old program serialize the
//! connections, and the reactors of the new program restore them.
//!
//! First each reactor cancels all its requests to the kernel ([`super::Reactors::freeze`]). It processes the bytes that
//! it has already received; later bytes stay in the sockets. Then the reactor blocks until the program is replaced, or
//! until the reexec is aborted.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use rustix::io::FdFlags;
use wk_proto::gateway::v1 as pb;
use wk_types::ConnId;

use super::close_request::CloseRequest;
use super::conn::{Conn, Stage};
use super::control::{Command, FreezeRequest, MailboxMessage, PackedConns, RestoredConns};
use super::event_loop::Reactor;
use super::io_op::{EntryKey, GENERATION_MASK, IoOp};
use super::socket_entry::{CloseState, ReceiveState, SocketEntry, peer_addr};
use super::ws;
use crate::limits::{CANCEL_BATCH_ENTRIES, HANDOVER_BYTES_MAX};
use crate::messages::{CloseReason, ConnLocation, Event, Mailbox};
use crate::session::ConnLocations;

/// Timeout of a single wait for the completions of cancelled requests.
const CANCEL_POLL_TIMEOUT: Duration = Duration::from_millis(10);

/// Serialized connections of all reactors. The reactors stay stopped until this value is dropped.
#[derive(Debug)]
pub struct FrozenReactors {
    /// Connections for the new program. Their sockets stay open across `exec`.
    pub clients: Vec<pb::ClientState>,
    /// Number of TLS clients that were disconnected, usually because their handshake was not finished. They must
    /// reconnect.
    pub dropped_tls_conns: usize,
    /// Upper bound for the number of connection ids that this process has created.
    pub conn_ids_issued: u64,
    _thaw_guards: Vec<SyncSender<()>>,
}

impl FrozenReactors {
    /// Carries out [`super::Reactors::freeze`].
    pub(super) fn freeze(sub_reactors: &[Arc<Mailbox<MailboxMessage>>], timeout: Duration) -> Option<Self> {
        let deadline = Instant::now() + timeout;
        let mut stop_channels = Vec::new();
        let mut thaw_guards = Vec::new();
        let mut state_rxs = Vec::new();
        for reactor in sub_reactors {
            let (stopped_tx, stopped_rx) = sync_channel(1);
            let (all_stopped_tx, all_stopped_rx) = sync_channel(1);
            let (state_tx, state_rx) = sync_channel(1);
            let (thaw_guard, thaw_rx) = sync_channel(0);
            reactor.post_one(Command::Freeze(FreezeRequest { stopped_tx, all_stopped_rx, state_tx, thaw_rx }));
            stop_channels.push((stopped_rx, all_stopped_tx));
            thaw_guards.push(thaw_guard);
            state_rxs.push(state_rx);
        }
        let buffered_bytes = stop_channels
            .iter()
            .map(|(stopped_rx, _)| stopped_rx.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok());
        if buffered_bytes.sum::<Option<usize>>()? > HANDOVER_BYTES_MAX {
            return None;
        }
        // Ignore send errors: if a reactor has ended, `recv_timeout` fails below.
        for (_, all_stopped_tx) in &stop_channels {
            all_stopped_tx.send(()).ok();
        }
        let deadline = Instant::now() + timeout;
        let mut frozen =
            Self { clients: Vec::new(), dropped_tls_conns: 0, conn_ids_issued: 0, _thaw_guards: thaw_guards };
        for state_rx in state_rxs {
            let PackedConns { mut clients, dropped_tls_conns, conn_ids_issued } =
                state_rx.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()?;
            frozen.clients.append(&mut clients);
            frozen.dropped_tls_conns += dropped_tls_conns;
            frozen.conn_ids_issued = frozen.conn_ids_issued.max(conn_ids_issued);
        }
        Some(frozen)
    }
}

/// Connections from the previous program, grouped by their new reactor. Their sockets are not attached yet.
#[derive(Debug)]
pub struct ConnsHandover {
    by_reactor: Vec<Vec<DetachedConn>>,
    conn_ids_issued: u64,
}

/// A connection without its socket.
#[derive(Debug)]
struct DetachedConn {
    fd: i32,
    conn: Conn,
    output: Vec<u8>,
    closing: Option<CloseState>,
    is_logged_in: bool,
    eof: bool,
}

impl ConnsHandover {
    /// Parses the state from [`super::Reactors::freeze`], and distributes the connections over `reactor_count`
    /// reactors. `None`: the state is invalid.
    #[must_use]
    pub fn unpack(clients: Vec<pb::ClientState>, conn_ids_issued: u64, reactor_count: usize) -> Option<Self> {
        let mut by_reactor: Vec<Vec<DetachedConn>> =
            std::iter::repeat_with(Vec::new).take(reactor_count.max(1)).collect();
        let count = by_reactor.len();
        for state in clients {
            let reactor = crate::router::reactor_for_conn(ConnId(state.conn), count);
            let clients = by_reactor.get_mut(reactor)?;
            let index = u32::try_from(clients.len()).ok()?;
            let reactor = u16::try_from(reactor).ok()?;
            clients.push(DetachedConn::unpack(state, index, reactor)?);
        }
        Some(Self { by_reactor, conn_ids_issued })
    }

    /// Location of each connection in this program.
    pub fn locations(&self) -> ConnLocations {
        self.by_reactor.iter().flatten().map(|detached| (detached.conn.location.conn, detached.conn.location)).collect()
    }

    /// Returns the descriptor numbers of all sockets.
    pub fn socket_fds(&self) -> impl Iterator<Item = i32> {
        self.by_reactor.iter().flatten().map(|detached| detached.fd)
    }

    /// Attaches the sockets. `take_socket` returns the socket for a descriptor number. Returns one value for each
    /// reactor, to be sent in [`Command::Restore`].
    pub fn attach_sockets(self, mut take_socket: impl FnMut(i32) -> Option<OwnedFd>) -> Vec<RestoredConns> {
        let mut restored = Vec::new();
        for clients in self.by_reactor {
            let mut entries = Vec::new();
            for detached in clients {
                if let Some(socket) = take_socket(detached.fd) {
                    entries.push(detached.into_entry(socket));
                }
            }
            restored.push(RestoredConns { entries, conn_ids_issued: self.conn_ids_issued });
        }
        restored
    }
}

impl DetachedConn {
    fn unpack(mut state: pb::ClientState, index: u32, reactor: u16) -> Option<Self> {
        let location = ConnLocation { conn: ConnId(state.conn), index, reactor };
        let fd = state.socket;
        let close = state.end.take();
        let is_logged_in = state.client;
        let eof = state.eof;
        let mut output = Vec::from(std::mem::take(&mut state.output));
        let tls_state = state.tls.take();
        let closing = match close {
            Some(pb::EndState { reason, flush, half_closed }) => {
                let reason = CloseReason::ALL.get(usize::try_from(reason).ok()?).copied()?;
                Some(CloseState { request: CloseRequest { reason, flush }, half_closed, cancelled: false })
            }
            None => None,
        };
        let mut conn = Conn::unpack(state, location)?;
        // For a TLS connection, `closing` is only a fallback for programs that cannot restore its session. Ignore it if
        // the session was restored.
        let closing = if conn.restore_tls(tls_state.as_ref(), &mut output) { None } else { closing };
        Some(Self { fd, conn, output, closing, is_logged_in, eof })
    }

    fn into_entry(self, socket: OwnedFd) -> SocketEntry {
        let Self { fd: _, conn, output, closing, is_logged_in, eof } = self;
        SocketEntry {
            peer_ip: conn.peer.ip(),
            socket,
            conn,
            generation: 0,
            out: output,
            receive_state: ReceiveState::Idle,
            sending: None,
            closing,
            is_logged_in,
            eof,
            dirty: false,
            timer_count: 0,
            stall_timer_ms: 0,
            accounted_output_bytes: 0,
            accounted_input_bytes: 0,
        }
    }
}

impl SocketEntry {
    /// Serializes the entry. `unsent` is the rest of a cancelled send, which must be sent before the other output.
    fn pack(&self, unsent: &[u8]) -> pb::ClientState {
        let Self {
            socket,
            conn,
            generation: _,
            out,
            receive_state: _,
            sending: _,
            closing,
            is_logged_in,
            eof,
            dirty: _,
            timer_count: _,
            stall_timer_ms: _,
            accounted_output_bytes: _,
            accounted_input_bytes: _,
            peer_ip: _,
        } = self;
        let encrypted = conn.tls.as_ref().map(|tls| tls.pending_output()).unwrap_or_default();
        let mut output = [unsent, encrypted, out.as_slice()].concat();
        let tls = self.pack_tls_session(&mut output);
        let stopping = CloseState {
            request: CloseRequest::after_flush(CloseReason::Stopping),
            half_closed: false,
            cancelled: false,
        };
        let close = closing.or(tls.as_ref().map(|_| stopping)).map(
            |CloseState { request: CloseRequest { reason, flush }, half_closed, cancelled: _ }| pb::EndState {
                reason: u32::try_from(reason.index()).unwrap_or(0),
                flush,
                half_closed,
            },
        );
        pb::ClientState {
            socket: socket.as_raw_fd(),
            output: output.into(),
            end: close,
            client: *is_logged_in,
            eof: *eof,
            tls,
            ..conn.pack()
        }
    }

    /// True when the connection must be handed over: it is open, its output must still be flushed, or its end is not
    /// yet reported to the hub.
    fn needs_handover(&self) -> bool {
        self.closing.is_none_or(|closing| closing.request.flush) || self.conn.is_registered()
    }

    /// Sets whether the socket stays open across `exec`.
    fn set_inheritable(&self, inheritable: bool) {
        // The error is ignored: this cannot fail, because the descriptor is open.
        rustix::io::fcntl_setfd(&self.socket, if inheritable { FdFlags::empty() } else { FdFlags::CLOEXEC }).ok();
    }

    /// Encrypts the output, and keeps it for the next send. If encryption fails, the session is dropped.
    fn encrypt_pending(&mut self) {
        let plaintext = std::mem::take(&mut self.out);
        self.conn.tls.take_if(|tls| !wk_lifecycle::catch_panic(|| tls.encrypt_pending(&plaintext)).unwrap_or(false));
    }

    /// Detaches the session from rustls. Returns false if that fails; the session is then dropped.
    fn detach_tls_session(&mut self) -> bool {
        let tls = self.conn.tls.take();
        self.conn.tls = wk_lifecycle::catch_panic(|| tls?.detach_from_rustls()).ok().flatten().map(Box::new);
        self.conn.tls.is_some()
    }

    /// Serializes the TLS session, unless the connection is ending. Also appends encrypted records to `output` that
    /// close the connection. They are a fallback: the new program sends them only if it cannot restore the session.
    fn pack_tls_session(&self, output: &mut Vec<u8>) -> Option<pb::TlsState> {
        if self.closing.is_some() {
            return None;
        }
        let tls = self.conn.tls.as_ref()?;
        let mut close_frame = Vec::new();
        if self.conn.is_ws {
            ws::write_close(&mut close_frame, true);
        }
        tls.pack(&close_frame, output)
    }
}

impl Reactor {
    /// Stops the reactor for a reexec. If the reexec is aborted, this function returns and the reactor resumes.
    pub(super) fn freeze(&mut self, request: &FreezeRequest) -> io::Result<()> {
        self.cancelled_sends = Some(HashMap::new());
        self.cancel_all_io()?;
        let buffered_bytes = self
            .entries
            .iter()
            .map(|(_, entry)| entry.unsent_bytes() + entry.conn.input.len() + entry.conn.parked_bytes())
            .sum();
        if request.stopped_tx.send(buffered_bytes).is_err() || request.all_stopped_rx.recv().is_err() {
            let cancelled_sends = self.cancelled_sends.take().unwrap_or_default();
            return self.thaw(cancelled_sends);
        }
        let dropped_tls_conns = self.detach_tls_sessions();
        let cancelled_sends = self.cancelled_sends.take().unwrap_or_default();
        self.flush_events();
        let mut clients = Vec::new();
        for (index, entry) in self.entries.iter().filter(|(_, entry)| entry.needs_handover()) {
            entry.set_inheritable(true);
            let offset = entry.sending.map_or(0, |sending| sending.offset);
            let unsent = cancelled_sends.get(&index).and_then(|bytes| bytes.get(offset..)).unwrap_or_default();
            clients.push(entry.pack(unsent));
        }
        let conn_ids_issued = (self.conns_created + 1) * u64::from(self.params.reactor_count.max(1));
        // The send fails if the main thread has aborted the reexec. Then resume at once.
        if request.state_tx.send(PackedConns { clients, dropped_tls_conns, conn_ids_issued }).is_ok() {
            // The error is ignored: a closed channel also means that the reactor resumes.
            request.thaw_rx.recv().ok();
        }
        self.thaw(cancelled_sends)
    }

    /// Cancels all receives and sends, and waits for their completions. Bytes that arrive before then are handled as
    /// usual, including the hub's commands for them.
    fn cancel_all_io(&mut self) -> io::Result<()> {
        // The kernel keeps the requests of a ring in at most 256 lists, newest first, and searches one for each
        // cancellation. In any other order, the time would grow with the square of the number of connections.
        let age = |entry: &SocketEntry| self.last_generation.wrapping_sub(entry.generation) & GENERATION_MASK;
        let mut newest_first: Vec<(u32, usize)> =
            self.entries.iter().map(|(index, entry)| (age(entry), index)).collect();
        newest_first.sort_unstable();
        let mut completions = Vec::new();
        for batch in newest_first.chunks(CANCEL_BATCH_ENTRIES) {
            batch.iter().try_for_each(|(_, index)| self.cancel_entry_io(*index))?;
            // An entry that has stopped starts no new requests.
            for (_, index) in batch {
                while !self.is_entry_stopped(*index) {
                    self.poll(Some(CANCEL_POLL_TIMEOUT), &mut completions)?;
                    completions.drain(..).try_for_each(|completion| self.on_completion(completion))?;
                }
            }
        }
        self.state.events.push(Event::Frozen);
        let mut commands = Vec::new();
        while !self.state.events.is_empty() {
            self.call_hub(&mut Vec::new(), &mut commands);
            for command in commands.drain(..) {
                self.on_command(command)?;
            }
        }
        Ok(())
    }

    fn cancel_entry_io(&mut self, index: usize) -> io::Result<()> {
        let Some(entry) = self.entries.get_mut(index) else { return Ok(()) };
        let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
        if entry.receive_state == ReceiveState::Armed {
            entry.receive_state = ReceiveState::Cancelled;
            self.driver.cancel(entry.socket.as_fd(), IoOp::Receive(key).token(), IoOp::Cancel.token())?;
        }
        if entry.sending.is_some() {
            self.driver.cancel(entry.socket.as_fd(), IoOp::Send(key).token(), IoOp::Cancel.token())?;
        }
        Ok(())
    }

    /// True when all requests of an entry have completed. The rest of a cancelled send may be waiting in
    /// `cancelled_sends`.
    fn is_entry_stopped(&self, index: usize) -> bool {
        let Some(entry) = self.entries.get(index) else { return true };
        let is_send_stopped =
            entry.sending.is_none() || self.cancelled_sends.as_ref().is_some_and(|sends| sends.contains_key(&index));
        entry.receive_state == ReceiveState::Idle && is_send_stopped
    }

    /// Resumes after an aborted reexec: repeats the cancelled sends, and restarts the receives.
    fn thaw(&mut self, cancelled_sends: HashMap<usize, Vec<u8>>) -> io::Result<()> {
        for (index, bytes) in cancelled_sends {
            let Some(entry) = self.entries.get_mut(index) else { continue };
            let Some(sending) = entry.sending else { continue };
            let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
            self.driver.send(entry.socket.as_fd(), index, bytes, sending.offset, IoOp::Send(key).token())?;
        }
        let indexes: Vec<usize> = self.entries.iter().map(|(index, _)| index).collect();
        for index in indexes {
            if let Some(entry) = self.entries.get(index) {
                entry.set_inheritable(false);
            }
            self.mark_dirty(index);
        }
        Ok(())
    }

    /// Restores connections from the previous program. This reactor must not have any connections yet.
    pub(super) fn restore_conns(&mut self, restored: RestoredConns) {
        let reactor_count = u64::from(self.params.reactor_count.max(1));
        self.conns_created = self.conns_created.max(restored.conn_ids_issued.div_ceil(reactor_count));
        for mut entry in restored.entries {
            self.last_generation = self.last_generation.wrapping_add(1) & GENERATION_MASK;
            entry.generation = self.last_generation;
            if self.params.address_limiter.has_limit() {
                entry.peer_ip = peer_addr(&entry.socket).ip();
                self.params.address_limiter.force_acquire(entry.peer_ip);
            }
            self.deps.metrics.conns.inc();
            match entry.conn.stage {
                Stage::Ended => {}
                _ if entry.is_logged_in => self.deps.shared.inc_clients(&entry.conn.uid),
                _ if entry.conn.is_before_connect() => self.deps.shared.inc_pre_login_conns(),
                _ => {}
            }
            let due_ms = entry.conn.due_ms(&self.deps.settings);
            let vacant = self.entries.vacant_entry();
            let index = vacant.key();
            debug_assert_eq!(
                entry.conn.location.index as usize, index,
                "the index must match the location that the hub has"
            );
            vacant.insert(entry);
            self.insert_timer(index, due_ms);
            if !self.with_conn_at(index, Conn::resume) {
                self.mark_dirty(index);
            }
        }
    }

    /// Encrypts the pending output of all TLS connections, so that the new program can send it without the session.
    /// Then detaches the sessions from rustls. If that is impossible, for example during a handshake, the connection is
    /// closed. Returns the number of closed connections.
    fn detach_tls_sessions(&mut self) -> usize {
        let tls_entries = self.entries.iter().filter(|(_, entry)| entry.conn.tls.is_some());
        let tls_entries: Vec<(usize, bool)> =
            tls_entries.map(|(index, entry)| (index, entry.closing.is_none())).collect();
        let mut closed = 0;
        for (index, is_open) in tls_entries {
            let Some(entry) = self.entries.get_mut(index) else { continue };
            entry.encrypt_pending();
            if is_open && !entry.detach_tls_session() {
                closed += 1;
                self.close_conn(index, CloseRequest::after_flush(CloseReason::Stopping));
                if let Some(entry) = self.entries.get_mut(index) {
                    entry.encrypt_pending();
                }
            }
        }
        closed
    }
}

#[cfg(test)]
mod tests;
