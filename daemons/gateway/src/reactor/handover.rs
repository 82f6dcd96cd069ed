//! Handover of connections to a new gateway program in the same process. The reactors of the old program serialize the connections, and the reactors
//! of the new program restore them.
//!
//! First each reactor cancels all its requests to the kernel ([`Reactors::stand_still`]). It processes the bytes that it has already received; later
//! bytes stay in the sockets. Then the reactor blocks until the program is replaced, or until the handover is aborted.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use rustix::io::FdFlags;
use wk_proto::gateway::v1 as pb;
use wk_types::ConnId;

use super::conn::{Conn, End, Stage, Standing};
use super::run::Reactor;
use super::slot::{Ending, GENERATION_MASK, Key, Receive, Slot, Target};
use super::{Reactors, peer_of};
use crate::exchange::{At, CloseReason, Command};
use crate::limits::HANDOVER_BYTES_MAX;
use crate::session::Places;

/// Timeout of a single wait for the completions of cancelled requests.
const LOOK: Duration = Duration::from_millis(10);

/// Request to a reactor to stop, and to serialize its connections.
#[derive(Debug)]
pub struct Halt {
    /// The reactor reports here that it has stopped. The value is the size of its buffered input and output. Unit: bytes.
    rests: SyncSender<usize>,
    /// Delivers a message when all reactors have stopped. No client is disconnected for the handover before that. If the channel closes, the handover
    /// was aborted.
    all_rest: Receiver<()>,
    tell: SyncSender<Stood>,
    /// Closes when the handover is aborted and the reactor must resume.
    go_on: Receiver<()>,
}

/// Serialized connections of a reactor.
#[derive(Debug, Default)]
struct Stood {
    clients: Vec<pb::ClientState>,
    /// Number of TLS connections that had to be closed, usually because their handshake was not finished.
    sealed: usize,
    conns_made: u64,
}

/// Serialized connections of all reactors. The reactors stay stopped until this value is dropped.
#[derive(Debug)]
pub struct Still {
    /// Connections for the new program. Their sockets stay open across `exec`.
    pub clients: Vec<pb::ClientState>,
    /// Number of TLS clients that were disconnected, usually because their handshake was not finished. They must reconnect.
    pub sealed: usize,
    /// Upper bound for the number of connection ids that this process has created.
    pub conns_made: u64,
    _held: Vec<SyncSender<()>>,
}

impl Reactors {
    /// Stops the reactors and serializes all connections. The caller must first stop accepting, with [`Command::StopAccept`]. Returns `None` after a
    /// timeout, or if the connections buffer more than [`HANDOVER_BYTES_MAX`]. In that case the reactors resume.
    #[must_use]
    pub fn stand_still(&self, within: Duration) -> Option<Still> {
        let until = Instant::now() + within;
        let mut resting = Vec::new();
        let mut held = Vec::new();
        let mut told = Vec::new();
        for sub in &self.subs {
            let ((rests, rest), (word, all_rest)) = (sync_channel(1), sync_channel(1));
            let (tell, stood) = sync_channel(1);
            let (hold, go_on) = sync_channel(0);
            sub.post_one(Command::Halt(Halt { rests, all_rest, tell, go_on }));
            resting.push((rest, word));
            held.push(hold);
            told.push(stood);
        }
        let held_bytes = resting.iter().map(|(rest, _)| rest.recv_timeout(until.saturating_duration_since(Instant::now())).ok());
        held_bytes.sum::<Option<usize>>().filter(|bytes| *bytes <= HANDOVER_BYTES_MAX)?;
        // Ignore send errors: if a reactor has ended, `recv_timeout` fails below.
        resting.iter().for_each(|(_, word)| word.send(()).unwrap_or_default());
        let until = Instant::now() + within;
        let mut still = Still { clients: Vec::new(), sealed: 0, conns_made: 0, _held: held };
        for stood in told {
            let Stood { mut clients, sealed, conns_made } = stood.recv_timeout(until.saturating_duration_since(Instant::now())).ok()?;
            still.clients.append(&mut clients);
            still.sealed += sealed;
            still.conns_made = still.conns_made.max(conns_made);
        }
        Some(still)
    }
}

/// Connections from the previous program, grouped by their new reactor. Their sockets are not attached yet.
#[derive(Debug)]
pub struct Left {
    reactors: Vec<Vec<Client>>,
    conns_made: u64,
}

/// A connection without its socket.
#[derive(Debug)]
struct Client {
    number: i32,
    conn: Conn,
    output: Vec<u8>,
    ending: Option<Ending>,
    client: bool,
    eof: bool,
}

/// Restored connections, with their sockets, for one reactor.
#[derive(Debug, Default)]
pub struct Moved {
    slots: Vec<Slot>,
    conns_made: u64,
}

impl Left {
    /// Parses the state from [`Reactors::stand_still`], and distributes the connections over `reactors` reactors. `None`: the state is invalid.
    #[must_use]
    pub fn read(clients: Vec<pb::ClientState>, conns_made: u64, reactors: usize) -> Option<Self> {
        let mut left: Vec<Vec<Client>> = std::iter::repeat_with(Vec::new).take(reactors.max(1)).collect();
        let count = left.len();
        for state in clients {
            let reactor = crate::finder::reactor_of(ConnId(state.conn), count);
            let clients = left.get_mut(reactor)?;
            let (slot, reactor) = (u32::try_from(clients.len()).ok()?, u16::try_from(reactor).ok()?);
            clients.push(Client::unpack(state, slot, reactor)?);
        }
        Some(Self { reactors: left, conns_made })
    }

    /// Location of each connection in this program.
    pub fn places(&self) -> Places {
        self.reactors.iter().flatten().map(|client| (client.conn.at.conn, client.conn.at)).collect()
    }

    /// Returns the descriptor numbers of all sockets.
    pub fn sockets(&self) -> impl Iterator<Item = i32> {
        self.reactors.iter().flatten().map(|client| client.number)
    }

    /// Attaches the sockets. `take` returns the socket for a descriptor number. Returns one value for each reactor, to be sent in [`Command::Take`].
    pub fn with_sockets(self, mut take: impl FnMut(i32) -> Option<OwnedFd>) -> Vec<Moved> {
        let conns_made = self.conns_made;
        let slots =
            |clients: Vec<Client>| clients.into_iter().filter_map(|client| take(client.number).map(|socket| client.on(socket))).collect();
        self.reactors.into_iter().map(slots).map(|slots| Moved { slots, conns_made }).collect()
    }
}

impl Client {
    fn unpack(mut state: pb::ClientState, slot: u32, reactor: u16) -> Option<Self> {
        let at = At { conn: ConnId(state.conn), slot, reactor };
        let number = state.socket;
        let end = state.end.take();
        let client = state.client;
        let eof = state.eof;
        let (mut output, session) = (Vec::from(std::mem::take(&mut state.output)), state.tls.take());
        let ending = match end {
            Some(pb::EndState { reason, flush, half_closed }) => {
                let reason = CloseReason::ALL.get(usize::try_from(reason).ok()?).copied()?;
                Some(Ending { end: End { reason, flush }, half_closed, cancelled: false })
            }
            None => None,
        };
        let mut conn = Conn::unpack(state, at)?;
        // For a TLS connection, `ending` is only a fallback for programs that cannot restore its session. Ignore it if the session was restored.
        let ending = if conn.resume(session.as_ref(), &mut output) { None } else { ending };
        Some(Self { number, conn, output, ending, client, eof })
    }

    fn on(self, socket: OwnedFd) -> Slot {
        let Self { number: _, conn, output, ending, client, eof } = self;
        Slot {
            address: conn.peer.ip(),
            socket,
            conn,
            generation: 0,
            out: output,
            receive: Receive::Idle,
            sending: None,
            ending,
            client,
            eof,
            touched: false,
            timers: 0,
            watch_ms: 0,
            counted: 0,
            counted_input: 0,
        }
    }
}

impl Slot {
    /// Serializes the slot. `unsent` is the rest of a cancelled send, which must be sent before the other output.
    fn pack(&self, unsent: &[u8]) -> pb::ClientState {
        let Self {
            socket,
            conn,
            generation: _,
            out,
            receive: _,
            sending: _,
            ending,
            client,
            eof,
            touched: _,
            timers: _,
            watch_ms: _,
            counted: _,
            counted_input: _,
            address: _,
        } = self;
        let sealed = conn.tls.as_ref().map(|tls| tls.waiting()).unwrap_or_default();
        let mut output = [unsent, sealed, out.as_slice()].concat();
        let tls = self.pack_session(&mut output);
        let stopping = Ending { end: End::after_flush(CloseReason::Stopping), half_closed: false, cancelled: false };
        let end = ending.or(tls.as_ref().map(|_| stopping)).map(|Ending { end: End { reason, flush }, half_closed, cancelled: _ }| {
            pb::EndState { reason: u32::try_from(reason.index()).unwrap_or(0), flush, half_closed }
        });
        pb::ClientState { socket: socket.as_raw_fd(), output: output.into(), end, client: *client, eof: *eof, tls, ..conn.pack() }
    }

    /// True when the connection must be handed over: it is open, its output must still be flushed, or its end is not yet reported to the hub.
    fn goes_on(&self) -> bool {
        self.ending.is_none_or(|ending| ending.end.flush) || self.conn.is_known()
    }

    /// Sets whether the socket stays open across `exec`.
    fn stay_open(&self, stay: bool) {
        // This cannot fail, because the descriptor is open.
        rustix::io::fcntl_setfd(&self.socket, if stay { FdFlags::empty() } else { FdFlags::CLOEXEC }).unwrap_or_default();
    }
}

impl Reactor {
    /// Stops the reactor for a handover. If the handover is aborted, this function returns and the reactor resumes.
    pub(super) fn halt(&mut self, halt: &Halt) -> io::Result<()> {
        self.called_back = Some(HashMap::new());
        self.call_back()?;
        let held_bytes = self.slots.iter().map(|(_, slot)| slot.output() + slot.conn.input.len() + slot.conn.parked_bytes()).sum();
        if halt.rests.send(held_bytes).is_err() || halt.all_rest.recv().is_err() {
            let called_back = self.called_back.take().unwrap_or_default();
            return self.go_on(called_back);
        }
        let sealed = self.end_sealed();
        let called_back = self.called_back.take().unwrap_or_default();
        self.tell_hub();
        let state = |(index, slot): (usize, &Slot)| {
            slot.stay_open(true);
            let from = slot.sending.map_or(0, |sending| sending.from);
            slot.pack(called_back.get(&index).and_then(|bytes| bytes.get(from..)).unwrap_or_default())
        };
        let clients = self.slots.iter().filter(|(_, slot)| slot.goes_on()).map(state).collect();
        let conns_made = (self.next_conn + 1) * u64::from(self.place.reactors.max(1));
        // The send fails if the main thread has aborted the handover. Then resume at once.
        if halt.tell.send(Stood { clients, sealed, conns_made }).is_ok() {
            halt.go_on.recv().unwrap_or_default();
        }
        self.go_on(called_back)
    }

    /// Cancels all receives and sends, and waits for their completions. Bytes that arrive before then are handled as usual, including the hub's
    /// commands for them.
    fn call_back(&mut self) -> io::Result<()> {
        for (_, slot) in &mut self.slots {
            let key = Key { slot: slot.conn.at.slot, generation: slot.generation };
            if slot.receive == Receive::Armed {
                slot.receive = Receive::Cancelled;
                self.driver.cancel(slot.socket.as_fd(), Target::Receive(key).token(), Target::Cancel.token())?;
            }
            if slot.sending.is_some() {
                self.driver.cancel(slot.socket.as_fd(), Target::Send(key).token(), Target::Cancel.token())?;
            }
        }
        let mut completions = Vec::new();
        // Keep a list of the slots to wait for, instead of scanning all slots after each wait: the kernel may complete only 20 requests at a time. A
        // slot that has stopped starts no new requests, so it can leave the list.
        let mut awaited: Vec<usize> = self.slots.iter().map(|(index, _)| index).collect();
        while let Some(index) = awaited.last() {
            if self.rests(*index) {
                awaited.pop();
                continue;
            }
            self.look(Some(LOOK), &mut completions)?;
            for completion in completions.drain(..) {
                self.on_completion(completion)?;
            }
        }
        let mut commands = Vec::new();
        while !self.workspace.events.is_empty() {
            self.ask_hub(&mut Vec::new(), &mut commands);
            for command in commands.drain(..) {
                self.on_command(command)?;
            }
        }
        Ok(())
    }

    /// True when all requests of a slot have completed. The rest of a cancelled send may be waiting in `called_back`.
    fn rests(&self, index: usize) -> bool {
        let called_back = || self.called_back.as_ref().is_some_and(|all| all.contains_key(&index));
        self.slots.get(index).is_none_or(|slot| slot.receive == Receive::Idle && (slot.sending.is_none() || called_back()))
    }

    /// Resumes after an aborted handover: repeats the cancelled sends, and restarts the receives.
    fn go_on(&mut self, called_back: HashMap<usize, Vec<u8>>) -> io::Result<()> {
        for (index, bytes) in called_back {
            let Some(slot) = self.slots.get_mut(index) else { continue };
            let Some(sending) = slot.sending else { continue };
            let key = Key { slot: slot.conn.at.slot, generation: slot.generation };
            self.driver.send(slot.socket.as_fd(), index, bytes, sending.from, Target::Send(key).token())?;
        }
        let all: Vec<usize> = self.slots.iter().map(|(index, _)| index).collect();
        for index in all {
            if let Some(slot) = self.slots.get(index) {
                slot.stay_open(false);
            }
            self.after_work(index);
        }
        Ok(())
    }

    /// Takes over connections from the previous program. This reactor must not have any connections yet.
    pub(super) fn take_over(&mut self, moved: Moved) {
        let reactors = u64::from(self.place.reactors.max(1));
        self.next_conn = self.next_conn.max(moved.conns_made.div_ceil(reactors));
        for mut slot in moved.slots {
            self.generation = self.generation.wrapping_add(1) & GENERATION_MASK;
            slot.generation = self.generation;
            if self.place.addresses.is_bound() {
                slot.address = peer_of(&slot.socket).ip();
                self.place.addresses.count(slot.address);
            }
            self.common.metrics.conns.inc();
            match slot.conn.stage {
                Stage::Ended => {}
                _ if slot.client => self.common.shared.client_came(),
                _ if slot.conn.standing != Standing::Known => self.common.shared.newcomer_came(),
                _ => {}
            }
            let due_ms = slot.conn.due_ms(&self.common.settings);
            let entry = self.slots.vacant_entry();
            let index = entry.key();
            debug_assert_eq!(slot.conn.at.slot as usize, index, "the hub was told another place");
            entry.insert(slot);
            self.insert_timer(index, due_ms);
            if !self.work(index, Conn::go_on) {
                self.after_work(index);
            }
        }
    }
}
