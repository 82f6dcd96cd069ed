//! Event loop of a reactor. Each iteration is a *round*. It waits, handles completions, commands and timers, and then
//! updates the I/O requests of every socket that was affected.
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
use wk_admission::Admission;
use wk_link::ShrinkTimer;
use wk_link::item::Encoder;
use wk_rpc::IdAllocator;

use super::buffer_pool::BufferPool;
use super::close_request::CloseRequest;
use super::conn::{Conn, ConnContext, HubRegistration, Stage};
use super::control::{Command, FreezeRequest, MailboxMessage};
use super::deps::ReactorDeps;
use super::driver::{Completion, Driver};
use super::handshake_queue::HandshakeQueue;
use super::io_op::{EntryKey, IoOp};
use super::listener::{AddressLimiter, Listener};
use super::message_ids::MessageIds;
use super::socket_entry::{CloseState, ReceiveState, SocketEntry};
use super::timer_wheel::TimerWheel;
use super::ws;
use crate::limits::{PROCESS_PAUSE_MS_MIN, TLS_HANDSHAKES_PER_ROUND};
use crate::messages::{CloseReason, Event, Mailbox, Transport};
use crate::metrics::Metrics;
use wk_os::clock::{monotonic_ms, monotonic_us};
use wk_telemetry::LocalHistogram;

/// Key of the timer that resumes accepting after a backoff. It cannot collide with the key of an entry, which is below
/// 2^56.
pub(super) const ACCEPT_TIMER: u64 = u64::MAX;

/// Index of a reactor, and its channels to the other threads.
pub(super) struct ReactorParams {
    pub(super) index: u16,
    /// Number of reactors that hold connections. The counter in a connection id, modulo this number, is the index of
    /// the connection's reactor.
    pub(super) reactor_count: u16,
    pub(super) mailbox: Arc<Mailbox<MailboxMessage>>,
    /// Other threads write to this eventfd to wake the reactor after they have posted to its mailbox.
    pub(super) wake_fd: Arc<EventFd>,
    /// Reactors to which accepted sockets are passed. If empty, this reactor keeps the sockets.
    pub(super) sub_reactors: Vec<Arc<Mailbox<MailboxMessage>>>,
    pub(super) address_limiter: Arc<AddressLimiter>,
    /// Set when the mailbox is not read any more.
    pub(super) ended: Arc<AtomicBool>,
}

pub(super) struct Reactor {
    pub(super) driver: Box<dyn Driver>,
    pub(super) params: ReactorParams,
    pub(super) deps: ReactorDeps,
    pub(super) listeners: Vec<Listener>,
    /// Connections should be accepted.
    pub(super) accepting: bool,
    /// [`Event::AcceptStopped`] still has to be sent.
    pub(super) stop_accept_pending: bool,
    /// Pending request to stop for a reexec to a new gateway program. It is carried out after the other commands of the
    /// round.
    pub(super) freeze_request: Option<FreezeRequest>,
    /// Time when the hub must be called even if there is no new event. Unit: monotonic ms.
    hub_due_ms: Option<u64>,
    pub(super) draining: bool,
    /// Until this time the reactor does not search for slow clients to disconnect, because the last search found none.
    /// Unit: monotonic ms.
    pub(super) next_evict_scan_ms: u64,
    pub(super) next_sub_reactor: usize,
    pub(super) entries: Slab<SocketEntry>,
    pub(super) last_generation: u32,
    pub(super) conns_created: u64,
    pub(super) timer_wheel: TimerWheel,
    shrink_timer: ShrinkTimer,
    /// Entries that have changed in this round. Their I/O requests are updated at its end.
    pub(super) dirty_entries: Vec<usize>,
    pub(super) state: LoopState,
    /// Latencies from SEND to SENDACK, collected during this round.
    pub(super) sendack_latency: LocalHistogram,
    /// Set only while requests are being cancelled for a reexec. It collects the buffer of each cancelled send, by
    /// entry.
    pub(super) cancelled_sends: Option<HashMap<usize, Vec<u8>>>,
}

/// Working memory that all connections of a reactor share. It is a separate struct, so that it can be borrowed together
/// with an entry.
pub(super) struct LoopState {
    pub(super) events: Vec<Event>,
    pub(super) encoder: Encoder,
    pub(super) message_ids: MessageIds,
    pub(super) admission: Admission,
    /// Entries whose output consists of refusals, with the time when it must be sent. Earliest first.
    pub(super) deferred_writes: VecDeque<(u64, u32)>,
    pub(super) buffer_pool: BufferPool,
    pub(super) scratch: Vec<u8>,
    pub(super) ws_payload_buf: Vec<u8>,
    pub(super) tls_buf: Vec<u8>,
    /// Number of TLS handshake steps that the reactor may still do in this round.
    pub(super) tls_handshake_budget: u32,
    /// Connections whose next TLS handshake step was postponed to a later round.
    pub(super) deferred_handshakes: HandshakeQueue,
    /// Connections that wait for [`Command::Resume`]: see [`Conn::awaits_resume`].
    pub(super) blocked_conns: Vec<EntryKey>,
    /// Start of this round. Unit: monotonic ms.
    pub(super) now_ms: u64,
    /// Start of this round, for latency metrics. Unit: monotonic µs.
    pub(super) now_us: u64,
    /// The gateway is stopping: no more SENDs are passed to workers.
    pub(super) quiesced: bool,
}

impl Reactor {
    pub(super) fn new(
        driver: Box<dyn Driver>,
        params: ReactorParams,
        listeners: Vec<(Transport, TcpListener)>,
        deps: ReactorDeps,
    ) -> Self {
        let now_ms = monotonic_ms();
        let sendack_latency = deps.metrics.sendack_seconds.local();
        let listeners =
            listeners.into_iter().map(|(transport, socket)| Listener { transport, socket, armed: false }).collect();
        let state = LoopState::new(deps.id_allocator.clone(), deps.settings.pending_sends_max, &deps.metrics, now_ms);
        Self {
            driver,
            deps,
            listeners,
            accepting: false,
            stop_accept_pending: false,
            freeze_request: None,
            hub_due_ms: None,
            draining: false,
            next_evict_scan_ms: 0,
            next_sub_reactor: 0,
            entries: Slab::new(),
            last_generation: 0,
            conns_created: 0,
            timer_wheel: TimerWheel::new(now_ms),
            shrink_timer: ShrinkTimer::new(now_ms),
            dirty_entries: Vec::new(),
            state,
            sendack_latency,
            cancelled_sends: None,
            params,
        }
    }

    /// Runs until drained, or until the driver fails.
    pub(super) fn run(mut self) {
        let index = self.params.index;
        match self.run_rounds() {
            Ok(()) => self.state.events.push(Event::Drained(index)),
            Err(err) => {
                tracing::error!(reactor = index, %err, "reactor failed");
                self.state.events.push(Event::Failed(index, err.to_string()));
            }
        }
        self.flush_events();
        self.params.ended.store(true, Ordering::Release);
    }

    fn run_rounds(&mut self) -> io::Result<()> {
        let mut completions = Vec::new();
        let mut expired = Vec::new();
        let mut messages = Vec::new();
        let mut commands = Vec::new();
        self.driver.arm_wakeup(self.params.wake_fd.as_fd(), IoOp::Wake.token())?;
        loop {
            let can_sleep = self.params.mailbox.prepare_sleep()
                && self.state.deferred_handshakes.is_empty()
                && self.dirty_entries.is_empty();
            let timeout = if can_sleep { self.time_to_next_timer() } else { Duration::ZERO };
            self.poll(Some(timeout), &mut completions)?;
            self.params.mailbox.mark_awake();
            self.begin_round(timeout);
            self.state.message_ids.begin_round();
            self.state.admission.set_disrupted_at(self.deps.shared.table_changed_ms.load(Ordering::Relaxed));
            if self.deps.shared.hold_sends.load(Ordering::Relaxed) {
                self.state.admission.on_back_pressure();
            }
            self.deps.metrics.rounds.inc();
            self.run_deferred_handshakes();
            for completion in completions.drain(..) {
                self.on_completion(completion)?;
            }
            let should_shrink = self.shrink_timer.poll(self.state.now_ms);
            if should_shrink {
                // The mailbox gets this buffer in exchange for its own, which is freed at the end of the round.
                messages.shrink_to_fit();
                // An idle hub must be called too, so that it shrinks its tables.
                self.hub_due_ms = Some(self.state.now_ms);
            }
            self.params.mailbox.take_all(&mut messages);
            self.call_hub(&mut messages, &mut commands);
            for command in commands.drain(..) {
                self.on_command(command)?;
            }
            if let Some(request) = self.freeze_request.take() {
                self.freeze(&request)?;
            }
            self.timer_wheel.expire(self.state.now_ms, &mut expired);
            for key in expired.drain(..) {
                self.on_timer(key)?;
            }
            self.release_deferred_writes();
            self.update_dirty_entries()?;
            self.flush_events();
            self.sendack_latency.flush();
            if should_shrink {
                completions.shrink_to_fit();
                messages.shrink_to_fit();
                commands.shrink_to_fit();
                self.state.shrink();
            }
            if self.draining && self.entries.is_empty() && self.listeners.iter().all(|l| !l.armed) {
                return Ok(());
            }
        }
    }

    /// Reads the clock. If the process or machine was paused, the time since the last round does not count towards the
    /// timeouts of connections, because the gateway could not hear its clients. `timeout`: the timeout of the wait that
    /// has just ended.
    fn begin_round(&mut self, timeout: Duration) {
        self.state.now_us = monotonic_us();
        let last_ms = std::mem::replace(&mut self.state.now_ms, self.state.now_us / 1000);
        let gap_ms = self.state.now_ms.saturating_sub(last_ms);
        if u128::from(gap_ms) > timeout.as_millis() + u128::from(PROCESS_PAUSE_MS_MIN) {
            tracing::info!(reactor = self.params.index, gap_ms, "reactor was paused, timeouts of clients are extended");
            for (_, entry) in &mut self.entries {
                entry.conn.extend_deadlines(gap_ms);
                if let Some(sending) = &mut entry.sending {
                    sending.last_progress_ms += gap_ms;
                }
            }
        }
    }

    /// Passes events and the content of the mailbox to the hub. The hub returns commands for this reactor.
    pub(super) fn call_hub(&mut self, messages: &mut Vec<MailboxMessage>, commands: &mut Vec<Command>) {
        let now_ms = self.state.now_ms;
        let events = &mut self.state.events;
        if !events.is_empty() || !messages.is_empty() || self.hub_due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.hub_due_ms = self.deps.hub.run_round(self.params.index, now_ms, events, messages, commands);
        }
    }

    /// Passes the events to the hub that occurred after the round's [`Reactor::call_hub`]. The resulting commands are
    /// carried out in the next round.
    pub(super) fn flush_events(&mut self) {
        if !self.state.events.is_empty() {
            let mut commands = Vec::new();
            self.call_hub(&mut Vec::new(), &mut commands);
            self.params.mailbox.post_all(commands);
        }
    }

    /// Submits the queued requests and collects completions. Waits at most `timeout` for the first completion.
    pub(super) fn poll(&mut self, timeout: Option<Duration>, completions: &mut Vec<Completion>) -> io::Result<()> {
        let entries = &self.entries;
        let listeners = &self.listeners;
        self.driver.submit_and_wait(timeout, &|token| socket_for_token(entries, listeners, token), completions)
    }

    /// Time until the next timer expires or the hub must be called.
    fn time_to_next_timer(&self) -> Duration {
        let due_ms = self
            .timer_wheel
            .next_due_ms()
            .into_iter()
            .chain(self.hub_due_ms)
            .chain(self.state.deferred_writes.front().map(|(due_ms, _)| *due_ms))
            .fold(self.shrink_timer.due_ms(), u64::min);
        Duration::from_millis(due_ms.saturating_sub(monotonic_ms()))
    }

    pub(super) fn on_completion(&mut self, completion: Completion) -> io::Result<()> {
        match IoOp::from_token(completion.token) {
            IoOp::Accept(listener) => self.on_accept(listener, completion),
            IoOp::Receive(key) => {
                self.on_receive(key, &completion);
                if let Some(buffer) = completion.buffer {
                    self.driver.recycle_buffer(buffer);
                }
                Ok(())
            }
            IoOp::Send(key) => {
                self.on_sent(key, completion.result);
                Ok(())
            }
            IoOp::Wake => {
                self.driver.on_wakeup();
                self.driver.arm_wakeup(self.params.wake_fd.as_fd(), IoOp::Wake.token())
            }
            IoOp::Cancel => Ok(()),
        }
    }

    pub(super) fn with_conn_at(
        &mut self,
        index: usize,
        f: impl FnOnce(&mut Conn, &mut ConnContext<'_>) -> Result<(), CloseRequest>,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.closing.is_none()) else { return false };
        run_catching_panics(entry, &mut self.state, &self.deps, f);
        self.mark_dirty(index);
        true
    }

    /// Marks an entry as changed, so that its I/O is updated at the end of the round. Starts to close its connection if
    /// that was requested. Reports a kicked connection to the hub as closed, so that workers no longer deliver to it.
    pub(super) fn mark_dirty(&mut self, index: usize) {
        let Some(entry) = self.entries.get_mut(index) else { return };
        if !entry.dirty {
            entry.dirty = true;
            self.dirty_entries.push(index);
        }
        if entry.conn.stage == Stage::Kicked && entry.conn.is_registered() {
            if std::mem::take(&mut entry.is_logged_in) {
                self.deps.shared.dec_clients(&entry.conn.uid);
            }
            entry.conn.registration = HubRegistration::Unregistered;
            self.state.events.push(Event::Closed(entry.conn.location, CloseReason::Kicked));
        }
        let Some(mut closing) = entry.closing else { return };
        if entry.conn.stage != Stage::Ended {
            let close_deadline_ms = self.state.now_ms + self.deps.settings.handshake_timeout_ms;
            if closing.request.reason.is_graceful() {
                if entry.conn.is_ws {
                    ws::write_close(&mut entry.out, closing.request.reason == CloseReason::Stopping);
                }
                let sends_close_notify = entry.conn.tls.as_mut().is_some_and(|tls| tls.request_close_notify());
                closing.request.flush |= entry.conn.is_ws || sends_close_notify;
                entry.closing = Some(closing);
            }
            if entry.is_logged_in {
                self.deps.shared.dec_clients(&entry.conn.uid);
            } else if entry.conn.is_before_connect() {
                self.deps.shared.dec_pre_login_conns();
            }
            self.state.deferred_handshakes.on_conn_ended(entry.conn.location.conn);
            entry.conn.mark_ended(close_deadline_ms);
            if !closing.request.flush {
                self.state.buffer_pool.put(std::mem::take(&mut entry.out));
            }
            let needs_timer = closing.request.flush || entry.conn.parked.is_some();
            if needs_timer {
                self.insert_timer(index, close_deadline_ms);
            }
        }
        self.report_closed(index);
    }

    /// Reports the end of a connection to the hub, as soon as all its held-back SENDs are passed on. The socket may
    /// stay open for some more seconds.
    fn report_closed(&mut self, index: usize) {
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.conn.is_registered()) else { return };
        if self.state.quiesced {
            entry.conn.parked = None;
        }
        if entry.conn.parked.is_some() {
            run_catching_panics(entry, &mut self.state, &self.deps, |conn, cx| {
                // Ignore an unreadable frame, because the connection has ended already.
                conn.unpark(cx).ok();
                Ok(())
            });
        }
        if entry.conn.parked.is_none() {
            entry.conn.registration = HubRegistration::Unregistered;
            let reason = entry.closing.map_or(CloseReason::PeerClosed, |closing| closing.request.reason);
            self.state.events.push(Event::Closed(entry.conn.location, reason));
        }
    }

    pub(super) fn close_conn(&mut self, index: usize, close: CloseRequest) {
        if let Some(entry) = self.entries.get_mut(index) {
            request_close(entry, close);
        }
        self.mark_dirty(index);
    }

    fn on_timer(&mut self, key: u64) -> io::Result<()> {
        if key == ACCEPT_TIMER {
            return if self.accepting { self.arm_accepts() } else { Ok(()) };
        }
        let key = EntryKey::unpack(key);
        let index = key.index as usize;
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.generation == key.generation) else {
            return Ok(());
        };
        entry.timer_count -= 1;
        let stall_timer_fired = entry.stall_timer_ms > 0 && entry.stall_timer_ms <= self.state.now_ms;
        if stall_timer_fired {
            entry.stall_timer_ms = 0;
        }
        // A short pause can make the timer fire before the input is read. So ask the socket before a client is closed
        // as idle.
        let has_unread_input = entry.conn.is_idle(self.state.now_ms, &self.deps.settings)
            && rustix::io::ioctl_fionread(&entry.socket).is_ok_and(|bytes| bytes > 0);
        let is_reading = entry.receive_state == ReceiveState::Armed && !has_unread_input;
        let mut next_due_ms = None;
        let state = &mut self.state;
        let deps = &self.deps;
        run_catching_panics(entry, state, deps, |conn, cx| {
            next_due_ms = Some(conn.on_timer(is_reading, cx)?);
            Ok(())
        });
        // Insert the next timer if none is pending; a pending one would fire in time. Also insert it while the timer
        // for a stalled send is pending, because that may be the only one.
        let needs_timer = entry.timer_count == 0 || entry.stall_timer_ms > 0;
        if stall_timer_fired {
            self.on_stall_timer(index);
        }
        self.mark_dirty(index);
        if needs_timer && let Some(due_ms) = next_due_ms {
            self.insert_timer(index, due_ms);
        }
        Ok(())
    }

    pub(super) fn insert_timer(&mut self, index: usize, due_ms: u64) {
        if let Some(entry) = self.entries.get_mut(index) {
            entry.timer_count += 1;
            let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
            self.timer_wheel.insert(due_ms, key.pack());
        }
    }
}

impl LoopState {
    fn new(id_allocator: IdAllocator, pending_sends_max: u32, metrics: &Metrics, now_ms: u64) -> Self {
        Self {
            events: Vec::new(),
            encoder: Encoder::default(),
            message_ids: MessageIds::new(id_allocator),
            admission: Admission::new(pending_sends_max),
            deferred_writes: VecDeque::new(),
            buffer_pool: BufferPool::default(),
            scratch: Vec::new(),
            ws_payload_buf: Vec::new(),
            tls_buf: Vec::new(),
            tls_handshake_budget: TLS_HANDSHAKES_PER_ROUND,
            deferred_handshakes: HandshakeQueue::new(&metrics.logins_queued),
            blocked_conns: Vec::new(),
            now_ms,
            now_us: 0,
            quiesced: false,
        }
    }

    /// Frees the memory that a burst has left.
    fn shrink(&mut self) {
        self.events.shrink_to_fit();
        self.buffer_pool = BufferPool::default();
        self.scratch = Vec::new();
        self.ws_payload_buf = Vec::new();
    }
}

/// Returns the socket of the request with this token; `None`: it is closed.
fn socket_for_token<'a>(
    entries: &'a Slab<SocketEntry>,
    listeners: &'a [Listener],
    token: u64,
) -> Option<BorrowedFd<'a>> {
    match IoOp::from_token(token) {
        IoOp::Accept(listener) => listeners.get(listener).map(|l| l.socket.as_fd()),
        IoOp::Receive(key) | IoOp::Send(key) => {
            entries.get(key.index as usize).filter(|s| s.generation == key.generation).map(|s| s.socket.as_fd())
        }
        IoOp::Wake | IoOp::Cancel => None,
    }
}

/// Runs `f` on the connection of an entry. Panics are caught.
pub(super) fn run_catching_panics(
    entry: &mut SocketEntry,
    state: &mut LoopState,
    deps: &ReactorDeps,
    f: impl FnOnce(&mut Conn, &mut ConnContext<'_>) -> Result<(), CloseRequest>,
) {
    if entry.out.capacity() == 0 {
        entry.out = state.buffer_pool.get();
    }
    let was_blocked = entry.conn.awaits_resume;
    let was_deferred = entry.conn.handshake_deferred;
    let conn = &mut entry.conn;
    let mut cx = ConnContext {
        out: &mut entry.out,
        events: &mut state.events,
        encoder: &mut state.encoder,
        message_ids: &mut state.message_ids,
        admission: &mut state.admission,
        deferred_writes: &mut state.deferred_writes,
        settings: &deps.settings,
        shared: &deps.shared,
        metrics: &deps.metrics,
        scratch: &mut state.scratch,
        ws_payload_buf: &mut state.ws_payload_buf,
        tls_buf: &mut state.tls_buf,
        tls_configs: deps.tls_configs.as_ref(),
        tls_handshake_budget: &mut state.tls_handshake_budget,
        now_ms: state.now_ms,
        now_us: state.now_us,
        quiesced: state.quiesced,
    };
    let result = wk_lifecycle::catch_panic(|| f(conn, &mut cx));
    if entry.out.is_empty() {
        state.buffer_pool.put(std::mem::take(&mut entry.out));
    }
    if entry.conn.awaits_resume && !was_blocked {
        state.blocked_conns.push(EntryKey { index: entry.conn.location.index, generation: entry.generation });
    }
    if entry.conn.handshake_deferred && !was_deferred {
        let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
        if entry.conn.tls.is_some() {
            state.deferred_handshakes.push_started(key);
        } else {
            state.deferred_handshakes.push_new(entry.conn.location.conn, key, state.now_ms);
        }
    }
    match result {
        Ok(Ok(())) => {}
        Ok(Err(close)) => request_close(entry, close),
        Err(_) => request_close(entry, CloseRequest::immediate(CloseReason::Panicked)),
    }
}

/// Requests that a connection is closed. If it is already closing, the first reason is kept, but `request` can cancel
/// the flush.
pub(super) fn request_close(entry: &mut SocketEntry, request: CloseRequest) {
    match &mut entry.closing {
        Some(closing) => closing.request.flush &= request.flush,
        None => entry.closing = Some(CloseState { request, half_closed: false, cancelled: false }),
    }
}

#[cfg(test)]
mod tests {
    use wk_rpc::IdSource;

    use super::*;

    #[test]
    fn shrink_frees_the_shared_buffers() {
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let mut state = LoopState::new(IdAllocator::new(1, IdSource::Gateway), 64, &metrics, 0);
        state.events.reserve(200);
        state.buffer_pool.put(vec![0; 1_000]);
        state.scratch.resize(1_000, 0);
        state.ws_payload_buf.resize(1_000, 0);
        state.shrink();
        assert_eq!(state.events.capacity(), 0);
        assert_eq!(state.buffer_pool.get().capacity(), 0);
        assert_eq!(state.scratch.capacity(), 0);
        assert_eq!(state.ws_payload_buf.capacity(), 0);
    }
}
