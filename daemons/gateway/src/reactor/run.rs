//! Event loop of a reactor. Each iteration is a *round*. It waits, handles completions, commands and timers, and then updates the I/O requests of
//! every socket that was affected.
//!
//! A round submits its I/O only at the end, so that all output of a connection leaves in one send.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::eventfd::EventFd;
use slab::Slab;
use wk_link::item::Encoder;

use super::accept::{Addresses, Listener};
use super::buffer::Pool;
use super::conn::{Conn, Cx, End, Stage, Standing};
use super::driver::Driver;
use super::handover::Halt;
use super::ids::Ids;
use super::slot::{Ending, Key, Receive, Slot, Target};
use super::sys::Completion;
use super::timer::Wheel;
use super::{Common, ws};
use crate::exchange::{CloseReason, Command, Event, Mailbox, Posted, Transport};
use crate::limits::{HANDSHAKES_PER_ROUND, PAUSE_MS_MIN};
use wk_rpc::clock::{monotonic_ms, monotonic_us};
use wk_telemetry::LocalHistogram;

/// Key of the timer that resumes accepting after a pause. It cannot collide with the key of a slot, which is below 2^56.
pub(super) const ACCEPT_TIMER: u64 = u64::MAX;

/// Index of a reactor, and its channels to the other threads.
pub(super) struct Place {
    pub(super) index: u16,
    /// Number of reactors that hold connections. The counter in a connection id, modulo this number, is the index of the connection's reactor.
    pub(super) reactors: u16,
    pub(super) mailbox: Arc<Mailbox<Posted>>,
    /// Other threads write to this eventfd to wake the reactor after they have posted to its mailbox.
    pub(super) event: Arc<EventFd>,
    /// Reactors to which accepted sockets are passed. If empty, this reactor keeps the sockets.
    pub(super) targets: Vec<Arc<Mailbox<Posted>>>,
    pub(super) addresses: Arc<Addresses>,
    /// Set when the mailbox is not read any more.
    pub(super) ended: Arc<AtomicBool>,
}

pub(super) struct Reactor {
    pub(super) driver: Box<dyn Driver>,
    pub(super) place: Place,
    pub(super) common: Common,
    pub(super) listeners: Vec<Listener>,
    /// Connections should be accepted.
    pub(super) accepting: bool,
    /// [`Event::AcceptStopped`] still has to be sent.
    pub(super) stop_accept: bool,
    /// Pending request to stop for a handover to a new gateway program. It is carried out after the other commands of the round.
    pub(super) halt: Option<Halt>,
    /// Time when the hub must be called even if there is no new event. Unit: monotonic ms.
    hub_due_ms: Option<u64>,
    pub(super) draining: bool,
    /// Until this time the reactor does not search for slow clients to disconnect, because the last search found none. Unit: monotonic ms.
    pub(super) all_read_until_ms: u64,
    pub(super) next_target: usize,
    pub(super) slots: Slab<Slot>,
    pub(super) generation: u32,
    pub(super) next_conn: u64,
    pub(super) wheel: Wheel,
    /// Slots that have changed in this round. Their I/O requests are updated at its end.
    pub(super) touched: Vec<usize>,
    pub(super) workspace: Workspace,
    /// Latencies from SEND to SENDACK, collected during this round.
    pub(super) answered: LocalHistogram,
    /// Set only while requests are being cancelled for a handover. It collects the buffer of each cancelled send, by slot.
    pub(super) called_back: Option<HashMap<usize, Vec<u8>>>,
}

/// Working memory that all connections of a reactor share. It is a separate struct, so that it can be borrowed together with a slot.
pub(super) struct Workspace {
    pub(super) events: Vec<Event>,
    pub(super) encoder: Encoder,
    pub(super) ids: Ids,
    pub(super) pool: Pool,
    pub(super) scratch: Vec<u8>,
    pub(super) unmasked: Vec<u8>,
    pub(super) records: Vec<u8>,
    /// Number of TLS handshake steps that the reactor may still do in this round.
    pub(super) handshakes: u32,
    /// Connections whose next TLS handshake step was postponed to a later round.
    pub(super) put_off: VecDeque<Key>,
    /// Connections that wait for [`Command::Resume`]: see [`Conn::starved`].
    pub(super) starved: Vec<Key>,
    /// Start of this round. Unit: monotonic ms.
    pub(super) now_ms: u64,
    /// Start of this round, for latency metrics. Unit: monotonic µs.
    pub(super) now_us: u64,
    /// The gateway is stopping: no more SENDs are passed to workers.
    pub(super) quiesced: bool,
}

impl Reactor {
    pub(super) fn new(driver: Box<dyn Driver>, place: Place, listeners: Vec<(Transport, TcpListener)>, common: Common) -> Self {
        let (now_ms, answered) = (monotonic_ms(), common.metrics.sendack_seconds.local());
        let listeners = listeners.into_iter().map(|(transport, socket)| Listener { transport, socket, armed: false }).collect();
        let workspace = Workspace {
            events: Vec::new(),
            encoder: Encoder::default(),
            ids: Ids::new(common.ids.clone()),
            pool: Pool::default(),
            scratch: Vec::new(),
            unmasked: Vec::new(),
            records: Vec::new(),
            handshakes: HANDSHAKES_PER_ROUND,
            put_off: VecDeque::new(),
            starved: Vec::new(),
            now_ms,
            now_us: 0,
            quiesced: false,
        };
        Self {
            driver,
            common,
            listeners,
            accepting: false,
            stop_accept: false,
            halt: None,
            hub_due_ms: None,
            draining: false,
            all_read_until_ms: 0,
            next_target: 0,
            slots: Slab::new(),
            generation: 0,
            next_conn: 0,
            wheel: Wheel::new(now_ms),
            touched: Vec::new(),
            workspace,
            answered,
            called_back: None,
            place,
        }
    }

    /// Runs until drained, or until the driver fails.
    pub(super) fn run(mut self) {
        let index = self.place.index;
        match self.rounds() {
            Ok(()) => self.workspace.events.push(Event::Drained(index)),
            Err(err) => {
                tracing::error!(reactor = index, %err, "reactor failed");
                self.workspace.events.push(Event::Failed(index, err.to_string()));
            }
        }
        self.tell_hub();
        self.place.ended.store(true, Ordering::Release);
    }

    fn rounds(&mut self) -> io::Result<()> {
        let (mut completions, mut due) = (Vec::new(), Vec::new());
        let (mut posted, mut commands) = (Vec::new(), Vec::new());
        self.driver.read_event(self.place.event.as_fd(), Target::Wake.token())?;
        loop {
            let rests = self.place.mailbox.may_sleep() && self.workspace.put_off.is_empty() && self.touched.is_empty();
            let wait = if rests { self.time_to_timer() } else { Some(Duration::ZERO) };
            self.look(wait, &mut completions)?;
            self.place.mailbox.awake();
            self.begin_round(wait);
            self.workspace.ids.begin();
            self.common.metrics.rounds.inc();
            self.go_on_with_handshakes();
            for completion in completions.drain(..) {
                self.on_completion(completion)?;
            }
            self.place.mailbox.take(&mut posted);
            self.ask_hub(&mut posted, &mut commands);
            for command in commands.drain(..) {
                self.on_command(command)?;
            }
            if let Some(halt) = self.halt.take() {
                self.halt(&halt)?;
            }
            self.wheel.expire(self.workspace.now_ms, &mut due);
            for key in due.drain(..) {
                self.on_timer(key)?;
            }
            self.attend_all()?;
            self.tell_hub();
            self.answered.flush();
            if self.draining && self.slots.is_empty() && self.listeners.iter().all(|l| !l.armed) {
                return Ok(());
            }
        }
    }

    /// Reads the clock. If the process or machine was paused, the time since the last round does not count towards the timeouts of
    /// connections, because the gateway could not hear its clients. `wait`: the timeout of the wait that has just ended.
    fn begin_round(&mut self, wait: Option<Duration>) {
        self.workspace.now_us = monotonic_us();
        let last_ms = std::mem::replace(&mut self.workspace.now_ms, self.workspace.now_us / 1000);
        let gap_ms = self.workspace.now_ms.saturating_sub(last_ms);
        if wait.is_some_and(|wait| u128::from(gap_ms) > wait.as_millis() + u128::from(PAUSE_MS_MIN)) {
            tracing::info!(reactor = self.place.index, gap_ms, "reactor was paused, timeouts of clients are extended");
            for (_, slot) in &mut self.slots {
                slot.conn.postpone(gap_ms);
                if let Some(sending) = &mut slot.sending {
                    sending.since_ms += gap_ms;
                }
            }
        }
    }

    /// Passes events and the content of the mailbox to the hub. The hub returns commands for this reactor.
    pub(super) fn ask_hub(&mut self, posted: &mut Vec<Posted>, commands: &mut Vec<Command>) {
        let (now_ms, events) = (self.workspace.now_ms, &mut self.workspace.events);
        if !events.is_empty() || !posted.is_empty() || self.hub_due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.hub_due_ms = self.common.hub.turn(self.place.index, now_ms, events, posted, commands);
        }
    }

    /// Passes the events to the hub that occurred after the round's [`Reactor::ask_hub`]. The resulting commands are carried out in the next round.
    pub(super) fn tell_hub(&mut self) {
        if !self.workspace.events.is_empty() {
            let mut commands = Vec::new();
            self.ask_hub(&mut Vec::new(), &mut commands);
            self.place.mailbox.post_all(commands);
        }
    }

    /// Submits the queued requests and collects completions. Waits at most `wait` for the first completion.
    pub(super) fn look(&mut self, wait: Option<Duration>, completions: &mut Vec<Completion>) -> io::Result<()> {
        let (slots, listeners) = (&self.slots, &self.listeners);
        self.driver.enter(wait, &|token| socket(slots, listeners, token), completions)
    }

    /// Time until the next timer expires or the hub must be called; `None`: no deadline is set.
    fn time_to_timer(&self) -> Option<Duration> {
        self.wheel.next_ms().into_iter().chain(self.hub_due_ms).min().map(|at| Duration::from_millis(at.saturating_sub(monotonic_ms())))
    }

    pub(super) fn on_completion(&mut self, completion: Completion) -> io::Result<()> {
        match Target::of(completion.token) {
            Target::Accept(listener) => self.on_accept(listener, completion),
            Target::Receive(key) => {
                self.on_receive(key, &completion);
                if let Some(buffer) = completion.buffer {
                    self.driver.recycle(buffer);
                }
                Ok(())
            }
            Target::Send(key) => {
                self.on_sent(key, completion.result);
                Ok(())
            }
            Target::Wake => {
                self.driver.event_read();
                self.driver.read_event(self.place.event.as_fd(), Target::Wake.token())
            }
            Target::Cancel => Ok(()),
        }
    }

    pub(super) fn work(&mut self, index: usize, work: impl FnOnce(&mut Conn, &mut Cx<'_>) -> Result<(), End>) -> bool {
        let Some(slot) = self.slots.get_mut(index).filter(|slot| slot.ending.is_none()) else { return false };
        work_on(slot, &mut self.workspace, &self.common, work);
        self.after_work(index);
        true
    }

    /// Marks a slot as changed, so that its I/O is updated at the end of the round. Starts to close its connection if that was requested.
    pub(super) fn after_work(&mut self, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        if !slot.touched {
            slot.touched = true;
            self.touched.push(index);
        }
        let Some(mut ending) = slot.ending else { return };
        if slot.conn.stage != Stage::Ended {
            let close_ms = self.workspace.now_ms + self.common.settings.handshake_ms;
            if ending.end.reason.is_told() {
                if slot.conn.is_ws {
                    ws::put_close(&mut slot.out, ending.end.reason == CloseReason::Stopping);
                }
                let sealed = slot.conn.tls.as_mut().is_some_and(|tls| tls.end());
                ending.end.flush |= slot.conn.is_ws || sealed;
                slot.ending = Some(ending);
            }
            if slot.client {
                self.common.shared.client_left();
            } else if !slot.conn.is_known() {
                self.common.shared.newcomer_left();
            }
            slot.conn.end(close_ms);
            if !ending.end.flush {
                self.workspace.pool.put(std::mem::take(&mut slot.out));
            }
            let waits = ending.end.flush || slot.conn.parked.is_some();
            if waits {
                self.insert_timer(index, close_ms);
            }
        }
        self.tell_end(index);
    }

    /// Reports the end of a connection to the hub, as soon as all its held-back SENDs are passed on. The socket may stay open for some more seconds.
    fn tell_end(&mut self, index: usize) {
        let Some(slot) = self.slots.get_mut(index).filter(|slot| slot.conn.is_known()) else { return };
        if self.workspace.quiesced {
            slot.conn.parked = None;
        }
        if slot.conn.parked.is_some() {
            work_on(slot, &mut self.workspace, &self.common, |conn, cx| {
                // Ignore an unreadable frame, because the connection has ended already.
                conn.unpark(cx).ok();
                Ok(())
            });
        }
        if slot.conn.parked.is_none() {
            slot.conn.standing = Standing::New;
            let reason = slot.ending.map_or(CloseReason::Peer, |ending| ending.end.reason);
            self.workspace.events.push(Event::Closed(slot.conn.at, reason));
        }
    }

    pub(super) fn end(&mut self, index: usize, end: End) {
        if let Some(slot) = self.slots.get_mut(index) {
            set_end(slot, end);
        }
        self.after_work(index);
    }

    fn on_timer(&mut self, key: u64) -> io::Result<()> {
        if key == ACCEPT_TIMER {
            return if self.accepting { self.arm_accepts() } else { Ok(()) };
        }
        let key = Key::unpack(key);
        let index = key.slot as usize;
        let Some(slot) = self.slots.get_mut(index).filter(|s| s.generation == key.generation) else { return Ok(()) };
        slot.timers -= 1;
        let watched = slot.watch_ms > 0 && slot.watch_ms <= self.workspace.now_ms;
        if watched {
            slot.watch_ms = 0;
        }
        // A short pause can make the timer fire before the input is read. So ask the socket before a client is closed as idle.
        let unread = slot.conn.is_idle(self.workspace.now_ms, &self.common.settings)
            && rustix::io::ioctl_fionread(&slot.socket).is_ok_and(|bytes| bytes > 0);
        let reading = slot.receive == Receive::Armed && !unread;
        let mut next = None;
        let (workspace, common) = (&mut self.workspace, &self.common);
        work_on(slot, workspace, common, |conn, cx| {
            next = Some(conn.on_timer(reading, cx)?);
            Ok(())
        });
        // Insert the next timer if none is pending; a pending one would fire in time. Also insert it while the timer for a stalled send is pending,
        // because that may be the only one.
        let insert = next.filter(|_| slot.timers == 0 || slot.watch_ms > 0);
        if watched {
            self.on_watch(index);
        }
        self.after_work(index);
        if let Some(due) = insert {
            self.insert_timer(index, due);
        }
        Ok(())
    }

    pub(super) fn insert_timer(&mut self, index: usize, due_ms: u64) {
        if let Some(slot) = self.slots.get_mut(index) {
            slot.timers += 1;
            let key = Key { slot: slot.conn.at.slot, generation: slot.generation };
            self.wheel.insert(due_ms, key.pack());
        }
    }
}

/// Returns the socket of the request with this token; `None`: it is closed.
fn socket<'a>(slots: &'a Slab<Slot>, listeners: &'a [Listener], token: u64) -> Option<BorrowedFd<'a>> {
    match Target::of(token) {
        Target::Accept(listener) => listeners.get(listener).map(|l| l.socket.as_fd()),
        Target::Receive(key) | Target::Send(key) => {
            slots.get(key.slot as usize).filter(|s| s.generation == key.generation).map(|s| s.socket.as_fd())
        }
        Target::Wake | Target::Cancel => None,
    }
}

/// Runs `work` on the connection of a slot. Panics are caught.
pub(super) fn work_on(
    slot: &mut Slot,
    workspace: &mut Workspace,
    common: &Common,
    work: impl FnOnce(&mut Conn, &mut Cx<'_>) -> Result<(), End>,
) {
    if slot.out.capacity() == 0 {
        slot.out = workspace.pool.get();
    }
    let was_starved = slot.conn.starved;
    let was_put_off = slot.conn.put_off;
    let conn = &mut slot.conn;
    let mut cx = Cx {
        out: &mut slot.out,
        events: &mut workspace.events,
        encoder: &mut workspace.encoder,
        ids: &mut workspace.ids,
        settings: &common.settings,
        shared: &common.shared,
        metrics: &common.metrics,
        scratch: &mut workspace.scratch,
        unmasked: &mut workspace.unmasked,
        records: &mut workspace.records,
        secure: common.secure.as_ref(),
        handshakes: &mut workspace.handshakes,
        now_ms: workspace.now_ms,
        now_us: workspace.now_us,
        quiesced: workspace.quiesced,
    };
    let result = wk_lifecycle::guarded(|| work(conn, &mut cx));
    if slot.out.is_empty() {
        workspace.pool.put(std::mem::take(&mut slot.out));
    }
    if slot.conn.starved && !was_starved {
        workspace.starved.push(Key { slot: slot.conn.at.slot, generation: slot.generation });
    }
    if slot.conn.put_off && !was_put_off {
        workspace.put_off.push_back(Key { slot: slot.conn.at.slot, generation: slot.generation });
    }
    match result {
        Ok(Ok(())) => {}
        Ok(Err(end)) => set_end(slot, end),
        Err(_) => set_end(slot, End::at_once(CloseReason::Panicked)),
    }
}

/// Requests that a connection is closed. If it is already closing, the first reason is kept, but `end` can cancel the flush.
pub(super) fn set_end(slot: &mut Slot, end: End) {
    match &mut slot.ending {
        Some(ending) => ending.end.flush &= end.flush,
        None => slot.ending = Some(Ending { end, half_closed: false, cancelled: false }),
    }
}
