//! Accepts connections on the listeners of a reactor, within the limits for descriptors and addresses.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use wk_os::clock::millis;
use wk_telemetry::LogRateLimiter;
use wk_types::ConnId;

use super::conn::{Conn, HubRegistration};
use super::control::Command;
use super::driver::Completion;
use super::event_loop::{ACCEPT_TIMER, Reactor};
use super::fd_limit::{Admission, log_limit_reached};
use super::io_op::{GENERATION_MASK, IoOp};
use super::socket_entry::{ReceiveState, SocketEntry, peer_addr};
use crate::limits::ACCEPT_BACKOFF;
use crate::messages::{CloseReason, ConnLocation, Event, Transport};
use crate::router::conn_counter;

impl Reactor {
    pub(super) fn on_accept(&mut self, index: usize, completion: Completion) -> io::Result<()> {
        let more = completion.more;
        let cancelled = completion.result == -libc::ECANCELED;
        let Some(transport) = self.listeners.get(index).map(|l| l.transport) else { return Ok(()) };
        let mut should_back_off = false;
        match completion.into_socket() {
            Ok(socket) => {
                self.deps.metrics.accepted.inc();
                self.dispatch_socket(socket, transport);
            }
            Err(_) if cancelled => {}
            Err(err) => {
                self.deps.metrics.accept_errors.inc();
                // Back off only when descriptors or memory are missing, not when a connection ended before it was
                // accepted.
                should_back_off =
                    !matches!(err.raw_os_error(), Some(libc::ECONNABORTED | libc::EINTR | libc::EAGAIN | libc::EPROTO));
                static ACCEPT_ERROR_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));
                if let Some(suppressed) = ACCEPT_ERROR_LOG.check()
                    && should_back_off
                {
                    tracing::warn!(%err, suppressed, "cannot accept clients, will retry soon");
                }
            }
        }
        if more {
            return Ok(());
        }
        if let Some(listener) = self.listeners.get_mut(index) {
            listener.armed = false;
        }
        if self.accepting && should_back_off {
            self.timer_wheel.insert(self.state.now_ms + millis(ACCEPT_BACKOFF), ACCEPT_TIMER);
            return Ok(());
        }
        if self.accepting { self.arm_accepts() } else { self.report_accept_stopped() }
    }

    /// Passes an accepted socket to the next sub reactor, or keeps it if there is none. Closes the socket if too few
    /// file descriptors are left.
    fn dispatch_socket(&mut self, socket: OwnedFd, transport: Transport) {
        let admission = Admission::for_socket(&socket);
        if admission != Admission::Serve {
            log_limit_reached();
        }
        if admission == Admission::Close {
            return self.deps.metrics.closed.at(CloseReason::FdLimit.index()).inc();
        }
        self.deps.shared.inc_pre_login_conns();
        match self.params.sub_reactors.get(self.next_sub_reactor) {
            Some(target) => {
                target.post_one(Command::AdoptSocket(socket, transport));
                self.next_sub_reactor = (self.next_sub_reactor + 1) % self.params.sub_reactors.len();
            }
            None => self.adopt_socket(socket, transport),
        }
    }

    /// Starts an accept request on every listener that has none. Connections in the backlog are then accepted at once.
    pub(super) fn arm_accepts(&mut self) -> io::Result<()> {
        for (index, listener) in self.listeners.iter_mut().enumerate().filter(|(_, l)| !l.armed) {
            self.driver.accept(listener.socket.as_fd(), IoOp::Accept(index).token())?;
            listener.armed = true;
        }
        Ok(())
    }

    pub(super) fn cancel_accepts(&mut self) -> io::Result<()> {
        self.accepting = false;
        for (index, listener) in self.listeners.iter().enumerate().filter(|(_, l)| l.armed) {
            self.driver.cancel(listener.socket.as_fd(), IoOp::Accept(index).token(), IoOp::Cancel.token())?;
        }
        self.report_accept_stopped()
    }

    fn report_accept_stopped(&mut self) -> io::Result<()> {
        if self.stop_accept_pending && !self.accepting && self.listeners.iter().all(|l| !l.armed) {
            self.stop_accept_pending = false;
            self.state.events.push(Event::AcceptStopped(self.params.index));
        }
        Ok(())
    }

    /// Creates a connection for a socket.
    pub(super) fn adopt_socket(&mut self, socket: OwnedFd, transport: Transport) {
        let peer = peer_addr(&socket);
        if self.draining || !self.params.address_limiter.try_acquire(peer.ip()) {
            let reason = if self.draining { CloseReason::Stopping } else { CloseReason::AddressLimit };
            self.deps.metrics.closed.at(reason.index()).inc();
            self.deps.shared.dec_pre_login_conns();
            return;
        }
        self.last_generation = self.last_generation.wrapping_add(1) & GENERATION_MASK;
        let settings = &self.deps.settings;
        let counter =
            conn_counter(settings.incarnation, self.conns_created, self.params.index, self.params.reactor_count);
        self.conns_created += 1;
        let conn = ConnId::new(settings.node, settings.instance_slot, counter);
        let vacant = self.entries.vacant_entry();
        let index = vacant.key();
        let location =
            ConnLocation { conn, index: u32::try_from(index).unwrap_or(u32::MAX), reactor: self.params.index };
        let mut conn = Conn::new(location, transport, peer, settings, self.state.now_ms);
        if Admission::for_socket(&socket) != Admission::Serve {
            conn.registration = HubRegistration::OverFdLimit;
        }
        if self.state.quiesced {
            conn.shorten_deadline(settings);
        }
        let due_ms = conn.due_ms(settings);
        vacant.insert(SocketEntry {
            socket,
            conn,
            generation: self.last_generation,
            out: Vec::new(),
            receive_state: ReceiveState::Idle,
            sending: None,
            closing: None,
            is_logged_in: false,
            eof: false,
            dirty: false,
            timer_count: 0,
            stall_timer_ms: 0,
            accounted_output_bytes: 0,
            accounted_input_bytes: 0,
            peer_ip: peer.ip(),
        });
        self.deps.metrics.conns.inc();
        self.insert_timer(index, due_ms);
        self.mark_dirty(index);
    }
}
