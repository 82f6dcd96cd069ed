//! One socket in a reactor: its connection, its output, and its requests in flight.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;

use super::buffer::Pool;
use super::conn::{Conn, End};

/// State of the multishot receive of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Receive {
    /// No receive request is active.
    Idle,
    /// A receive request is active.
    Armed,
    /// The request was cancelled, but its final completion has not arrived yet.
    Cancelled,
}

/// Progress of closing a socket.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ending {
    pub(super) end: End,
    /// The socket is shut down for writing. Input is discarded until the peer also closes.
    pub(super) half_closed: bool,
    /// All requests in flight were cancelled.
    pub(super) cancelled: bool,
}

/// A socket and its connection.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) socket: OwnedFd,
    pub(super) conn: Conn,
    /// Distinguishes this connection from earlier ones in the same slot.
    pub(super) generation: u32,
    /// Output that waits for the next send.
    pub(super) out: Vec<u8>,
    pub(super) receive: Receive,
    /// Send in flight.
    pub(super) sending: Option<Sending>,
    pub(super) ending: Option<Ending>,
    /// The connection is counted as a logged-in client.
    pub(super) client: bool,
    /// The peer has sent its last byte: nothing is received any more.
    pub(super) eof: bool,
    /// The slot is in the reactor's list of slots to update at the end of the round.
    pub(super) touched: bool,
    /// Number of timers that this slot has in the timing wheel.
    pub(super) timers: u16,
    /// Expiry time of the timer that detects a stalled send; 0: there is no such timer. Unit: monotonic ms.
    pub(super) watch_ms: u64,
    /// Output memory that this slot has currently added to the total of the process. Unit: bytes.
    pub(super) counted: usize,
    /// Input memory that this slot has currently added to the total of the process. Unit: bytes.
    pub(super) counted_input: u32,
    /// Address for the limit of connections per address.
    pub(super) address: IpAddr,
}

/// Send in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sending {
    pub(super) len: usize,
    pub(super) from: usize,
    /// Capacity of the buffer, which stays allocated until everything is sent. Unit: bytes.
    pub(super) reserved: NonZeroUsize,
    /// Time when the send started or last made progress. Unit: monotonic ms.
    pub(super) since_ms: u64,
}

/// Effect of a completed send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterSend {
    /// Everything is sent.
    Done,
    /// This part is still to be sent.
    Rest(Sending),
    /// The connection is broken.
    Failed,
}

impl Sending {
    /// Evaluates the result of a completion: bytes sent, or the negative error number.
    pub(super) fn after(self, result: i32, now_ms: u64) -> AfterSend {
        match usize::try_from(result) {
            Ok(sent) if self.from + sent >= self.len => AfterSend::Done,
            Ok(sent) => AfterSend::Rest(Self { from: self.from + sent, since_ms: now_ms, ..self }),
            // A temporary error: nothing was sent. Retry the same bytes, or the stream would have a gap.
            Err(_) if matches!(-result, libc::EINTR | libc::EAGAIN | libc::ECANCELED) => AfterSend::Rest(self),
            Err(_) => AfterSend::Failed,
        }
    }
}

impl Slot {
    /// Output that is not sent yet. Unit: bytes.
    pub(super) fn output(&self) -> usize {
        self.out.len() + self.sending.map_or(0, |s| s.len - s.from) + self.conn.tls.as_ref().map_or(0, |tls| tls.waiting().len())
    }

    /// Memory that is allocated for the output. Unit: bytes.
    pub(super) fn reserved(&self) -> usize {
        self.out.capacity() + self.sending.map_or(0, |s| s.reserved.get()) + self.conn.tls.as_ref().map_or(0, |tls| tls.waiting().len())
    }

    /// True when there is output for the next send.
    pub(super) fn wants_send(&self) -> bool {
        !self.out.is_empty() || self.conn.tls.as_ref().is_some_and(|tls| tls.wants_send())
    }

    /// Takes the output for the next send; `None`: the TLS session cannot encrypt any more.
    pub(super) fn take_output(&mut self, pool: &mut Pool) -> Option<Vec<u8>> {
        let clear = std::mem::take(&mut self.out);
        if !self.conn.listener.has_tls() {
            return Some(clear);
        }
        let tls = self.conn.tls.as_mut()?;
        let sealed = wk_lifecycle::guarded(|| tls.seal(&clear)).ok().flatten();
        pool.put(clear);
        sealed
    }

    /// Time at which the current send counts as stalled. `None`: no further output is queued behind a send, or the connection is ending.
    pub(super) fn stalled_ms(&self, stall_ms: u64) -> Option<u64> {
        let sending = self.sending.filter(|_| !self.out.is_empty() && self.ending.is_none())?;
        Some(sending.since_ms + stall_ms)
    }

    /// True when the socket may be closed: no request is in flight, and the hub needs no more events from this connection.
    pub(super) fn is_quiet(&self) -> bool {
        self.receive == Receive::Idle && self.sending.is_none() && !self.conn.is_known()
    }
}

/// The I/O request that a token identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// Accept of a listener.
    Accept(usize),
    /// Receive of a slot.
    Receive(Key),
    /// Send of a slot.
    Send(Key),
    /// Read of the eventfd that wakes the reactor.
    Wake,
    /// A cancellation. Its own completion has no effect.
    Cancel,
}

/// A slot and its generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) slot: u32,
    /// The low 24 bits of the slot's generation.
    pub(super) generation: u32,
}

/// Only these low bits of a generation are stored and compared.
pub(super) const GENERATION_MASK: u32 = 0xff_ffff;

impl Key {
    /// Packs the key into a number below 2^56, for tokens and for the timing wheel.
    pub(super) fn pack(self) -> u64 {
        u64::from(self.generation & GENERATION_MASK) << 32 | u64::from(self.slot)
    }

    pub(super) fn unpack(bits: u64) -> Self {
        let slot = u32::try_from(bits & 0xffff_ffff).unwrap_or(u32::MAX);
        let generation = u32::try_from(bits >> 32).unwrap_or(0) & GENERATION_MASK;
        Self { slot, generation }
    }
}

impl Target {
    /// Token of the request.
    pub(super) fn token(self) -> u64 {
        let (kind, rest) = match self {
            Self::Accept(listener) => (1, listener as u64),
            Self::Receive(key) => (2, key.pack()),
            Self::Send(key) => (3, key.pack()),
            Self::Wake => (4, 0),
            Self::Cancel => (5, 0),
        };
        kind << 56 | rest
    }

    /// Decodes a token.
    pub(super) fn of(token: u64) -> Self {
        let rest = token & ((1 << 56) - 1);
        match token >> 56 {
            1 => Self::Accept(usize::try_from(rest).unwrap_or(usize::MAX)),
            2 => Self::Receive(Key::unpack(rest)),
            3 => Self::Send(Key::unpack(rest)),
            4 => Self::Wake,
            _ => Self::Cancel,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_come_back_as_they_went() {
        let key = Key { slot: u32::MAX, generation: GENERATION_MASK };
        for target in [Target::Accept(3), Target::Receive(key), Target::Send(key), Target::Wake, Target::Cancel] {
            assert_eq!(Target::of(target.token()), target);
        }
    }

    #[test]
    fn a_send_leaves_no_hole() {
        let sending = Sending { len: 100, from: 10, reserved: NonZeroUsize::MIN, since_ms: 5 };
        assert_eq!(sending.after(90, 7), AfterSend::Done);
        assert_eq!(sending.after(30, 7), AfterSend::Rest(Sending { from: 40, since_ms: 7, ..sending }));
        for again in [libc::EINTR, libc::EAGAIN, libc::ECANCELED] {
            assert_eq!(sending.after(-again, 7), AfterSend::Rest(sending), "nothing was sent");
        }
        for broken in [libc::EPIPE, libc::ECONNRESET, libc::ENOMEM] {
            assert_eq!(sending.after(-broken, 7), AfterSend::Failed);
        }
    }

    #[test]
    fn an_idle_slot_is_small() {
        assert!(size_of::<Slot>() <= 336, "{} bytes", size_of::<Slot>());
    }
}
