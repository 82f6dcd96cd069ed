//! Accepts connections on the listeners of a reactor, and enforces the limit of connections per address.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use parking_lot::Mutex;
use wk_telemetry::RateLimited;
use wk_types::ConnId;

use super::conn::{Conn, Standing};
use super::peer_of;
use super::room::{Room, tell_full};
use super::run::{ACCEPT_TIMER, Reactor};
use super::slot::{GENERATION_MASK, Receive, Slot, Target};
use super::sys::Completion;
use crate::exchange::{At, CloseReason, Command, Event, Transport};
use crate::finder::counter;
use crate::limits::ACCEPT_PAUSE;

/// A client listener.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) transport: Transport,
    pub(super) socket: TcpListener,
    /// True while a multishot accept request is active.
    pub(super) armed: bool,
}

/// Number of connections per address, over all reactors. If there is no limit, nothing is counted or locked.
#[derive(Debug)]
pub struct Addresses {
    max: u32,
    open: Mutex<HashMap<IpAddr, u32>>,
}

impl Addresses {
    /// At most `max` connections from one address; 0: no limit.
    pub fn new(max: u32) -> Self {
        Self { max, open: Mutex::default() }
    }

    /// Counts a new connection. Returns false, without counting it, if the address has reached its limit.
    pub fn enter(&self, ip: IpAddr) -> bool {
        if !self.is_bound() {
            return true;
        }
        let mut open = self.open.lock();
        let count = open.entry(ip).or_insert(0);
        let fits = *count < self.max;
        if fits {
            *count += 1;
        }
        fits
    }

    /// False if there is no limit. Then connections are not counted.
    pub fn is_bound(&self) -> bool {
        self.max > 0
    }

    /// Counts an existing connection, even above the limit.
    pub fn count(&self, ip: IpAddr) {
        *self.open.lock().entry(ip).or_insert(0) += 1;
    }

    /// Removes a connection from the count.
    pub fn leave(&self, ip: IpAddr) {
        if !self.is_bound() {
            return;
        }
        let mut open = self.open.lock();
        if let Some(count) = open.get_mut(&ip) {
            *count -= 1;
            if *count == 0 {
                open.remove(&ip);
            }
        }
    }
}

impl Reactor {
    pub(super) fn on_accept(&mut self, listener: usize, completion: Completion) -> io::Result<()> {
        let (more, cancelled) = (completion.more, completion.result == -libc::ECANCELED);
        let Some(transport) = self.listeners.get(listener).map(|l| l.transport) else { return Ok(()) };
        let mut pause = false;
        match completion.into_socket() {
            Ok(socket) => {
                self.common.metrics.accepted.inc();
                self.pass_on(socket, transport);
            }
            Err(_) if cancelled => {}
            Err(err) => {
                self.common.metrics.accept_errors.inc();
                // Pause only when descriptors or memory are missing, not when a connection ended before it was accepted.
                pause = !matches!(err.raw_os_error(), Some(libc::ECONNABORTED | libc::EINTR | libc::EAGAIN | libc::EPROTO));
                static FAILED: RateLimited = RateLimited::every(Duration::from_secs(10));
                if let Some(suppressed) = FAILED.pass().filter(|_| pause) {
                    tracing::warn!(%err, suppressed, "clients cannot be accepted, tried again soon");
                }
            }
        }
        if more {
            return Ok(());
        }
        if let Some(listener) = self.listeners.get_mut(listener) {
            listener.armed = false;
        }
        if self.accepting && pause {
            self.wheel.insert(self.workspace.now_ms + u64::try_from(ACCEPT_PAUSE.as_millis()).unwrap_or(100), ACCEPT_TIMER);
            return Ok(());
        }
        if self.accepting { self.arm_accepts() } else { self.tell_accept_stopped() }
    }

    /// Passes an accepted socket to the next sub reactor, or keeps it if there is none. Closes the socket if too few file descriptors are left.
    fn pass_on(&mut self, socket: OwnedFd, transport: Transport) {
        let room = Room::of(&socket);
        if room != Room::Client {
            tell_full();
        }
        if room == Room::None {
            return self.common.metrics.closed.at(CloseReason::Full.index()).inc();
        }
        self.common.shared.newcomer_came();
        match self.place.targets.get(self.next_target) {
            Some(target) => {
                target.post_one(Command::Adopt(socket, transport));
                self.next_target = (self.next_target + 1) % self.place.targets.len();
            }
            None => self.adopt(socket, transport),
        }
    }

    /// Starts an accept request on every listener that has none. Connections in the backlog are then accepted at once.
    pub(super) fn arm_accepts(&mut self) -> io::Result<()> {
        for (index, listener) in self.listeners.iter_mut().enumerate().filter(|(_, l)| !l.armed) {
            self.driver.accept(listener.socket.as_fd(), Target::Accept(index).token())?;
            listener.armed = true;
        }
        Ok(())
    }

    pub(super) fn cancel_accepts(&mut self) -> io::Result<()> {
        self.accepting = false;
        for (index, listener) in self.listeners.iter().enumerate().filter(|(_, l)| l.armed) {
            self.driver.cancel(listener.socket.as_fd(), Target::Accept(index).token(), Target::Cancel.token())?;
        }
        self.tell_accept_stopped()
    }

    fn tell_accept_stopped(&mut self) -> io::Result<()> {
        if self.stop_accept && !self.accepting && self.listeners.iter().all(|l| !l.armed) {
            self.stop_accept = false;
            self.workspace.events.push(Event::AcceptStopped(self.place.index));
        }
        Ok(())
    }

    /// Creates a connection for a socket.
    pub(super) fn adopt(&mut self, socket: OwnedFd, transport: Transport) {
        let peer = peer_of(&socket);
        if self.draining || !self.place.addresses.enter(peer.ip()) {
            let reason = if self.draining { CloseReason::Stopping } else { CloseReason::AddressLimit };
            self.common.metrics.closed.at(reason.index()).inc();
            self.common.shared.newcomer_left();
            return;
        }
        self.generation = self.generation.wrapping_add(1) & GENERATION_MASK;
        let settings = &self.common.settings;
        let counter = counter(settings.incarnation, self.next_conn, self.place.index, self.place.reactors);
        self.next_conn += 1;
        let conn = ConnId::new(settings.node, settings.slot, counter);
        let entry = self.slots.vacant_entry();
        let index = entry.key();
        let at = At { conn, slot: u32::try_from(index).unwrap_or(u32::MAX), reactor: self.place.index };
        let mut conn = Conn::new(at, transport, peer, settings, self.workspace.now_ms);
        if Room::of(&socket) != Room::Client {
            conn.standing = Standing::NoRoom;
        }
        if self.workspace.quiesced {
            conn.hurry(settings);
        }
        let due = conn.due_ms(settings);
        entry.insert(Slot {
            socket,
            conn,
            generation: self.generation,
            out: Vec::new(),
            receive: Receive::Idle,
            sending: None,
            ending: None,
            client: false,
            eof: false,
            touched: false,
            timers: 0,
            watch_ms: 0,
            counted: 0,
            counted_input: 0,
            address: peer.ip(),
        });
        self.common.metrics.conns.inc();
        self.insert_timer(index, due);
        self.after_work(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_each_address_alone() {
        let (a, b) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let addresses = Addresses::new(2);
        assert!(addresses.enter(a) && addresses.enter(a) && !addresses.enter(a) && addresses.enter(b));
        addresses.leave(a);
        assert!(addresses.enter(a) && !addresses.enter(a));
        assert!(Addresses::new(0).enter(a));
    }
}
