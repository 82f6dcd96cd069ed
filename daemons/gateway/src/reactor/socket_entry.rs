//! One socket in a reactor: its connection, its output, and its requests in flight.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;

use super::buffer_pool::BufferPool;
use super::close_request::CloseRequest;
use super::conn::Conn;

/// State of the multishot receive of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiveState {
    /// No receive request is active.
    Idle,
    /// A receive request is active.
    Armed,
    /// The request was cancelled, but its final completion has not arrived yet.
    Cancelled,
}

/// Progress of closing a socket.
#[derive(Debug, Clone, Copy)]
pub(super) struct CloseState {
    pub(super) request: CloseRequest,
    /// The socket is shut down for writing. Input is discarded until the peer also closes.
    pub(super) half_closed: bool,
    /// All requests in flight were cancelled.
    pub(super) cancelled: bool,
}

/// A socket and its connection.
#[derive(Debug)]
pub(super) struct SocketEntry {
    pub(super) socket: OwnedFd,
    pub(super) conn: Conn,
    /// Distinguishes this connection from earlier ones in the same entry.
    pub(super) generation: u32,
    /// Output that waits for the next send.
    pub(super) out: Vec<u8>,
    pub(super) receive_state: ReceiveState,
    /// Send in flight.
    pub(super) sending: Option<SendProgress>,
    pub(super) closing: Option<CloseState>,
    /// The connection is counted as a logged-in client.
    pub(super) is_logged_in: bool,
    /// The peer has sent its last byte: nothing is received any more.
    pub(super) eof: bool,
    /// The entry is in the reactor's list of entries to update at the end of the round.
    pub(super) dirty: bool,
    /// Number of timers that this entry has in the timing wheel.
    pub(super) timer_count: u16,
    /// Expiry time of the timer that detects a stalled send; 0: there is no such timer. Unit: monotonic ms.
    pub(super) stall_timer_ms: u64,
    /// Output memory that this entry has currently added to the total of the process. Unit: bytes.
    pub(super) accounted_output_bytes: usize,
    /// Input memory that this entry has currently added to the total of the process. Unit: bytes.
    pub(super) accounted_input_bytes: u32,
    /// Address for the limit of connections per address.
    pub(super) peer_ip: IpAddr,
}

/// Send in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SendProgress {
    pub(super) len: usize,
    pub(super) offset: usize,
    /// Capacity of the buffer, which stays allocated until everything is sent. Unit: bytes.
    pub(super) capacity: NonZeroUsize,
    /// Time when the send started or last made progress. Unit: monotonic ms.
    pub(super) last_progress_ms: u64,
}

/// Effect of a completed send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// Everything is sent.
    Done,
    /// This part is still to be sent.
    Partial(SendProgress),
    /// The connection is broken.
    Failed,
}

impl SendProgress {
    /// Evaluates the result of a completion: bytes sent, or the negative error number.
    pub(super) fn on_result(self, result: i32, now_ms: u64) -> SendOutcome {
        match usize::try_from(result) {
            Ok(sent) if self.offset + sent >= self.len => SendOutcome::Done,
            Ok(sent) => SendOutcome::Partial(Self { offset: self.offset + sent, last_progress_ms: now_ms, ..self }),
            // A temporary error: nothing was sent. Retry the same bytes, or the stream would have a gap.
            Err(_) if matches!(-result, libc::EINTR | libc::EAGAIN | libc::ECANCELED) => SendOutcome::Partial(self),
            Err(_) => SendOutcome::Failed,
        }
    }
}

impl SocketEntry {
    /// Output that is not sent yet. Unit: bytes.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.out.len()
            + self.sending.map_or(0, |s| s.len - s.offset)
            + self.conn.tls.as_ref().map_or(0, |tls| tls.pending_output().len())
    }

    /// Memory that is allocated for the output. Unit: bytes.
    pub(super) fn output_capacity(&self) -> usize {
        self.out.capacity()
            + self.sending.map_or(0, |s| s.capacity.get())
            + self.conn.tls.as_ref().map_or(0, |tls| tls.pending_output().len())
    }

    /// True when there is output for the next send.
    pub(super) fn wants_send(&self) -> bool {
        !self.out.is_empty() || self.conn.tls.as_ref().is_some_and(|tls| tls.wants_send())
    }

    /// Takes the output for the next send; `None`: the TLS session cannot encrypt any more.
    pub(super) fn take_output(&mut self, pool: &mut BufferPool) -> Option<Vec<u8>> {
        let plaintext = std::mem::take(&mut self.out);
        if !self.conn.transport.has_tls() {
            return Some(plaintext);
        }
        let tls = self.conn.tls.as_mut()?;
        let ciphertext = wk_lifecycle::catch_panic(|| tls.encrypt(&plaintext)).ok().flatten();
        pool.put(plaintext);
        ciphertext
    }

    /// Time at which the current send counts as stalled. `None`: no further output is queued behind a send, or the
    /// connection is ending.
    pub(super) fn stall_deadline_ms(&self, stall_timeout_ms: u64) -> Option<u64> {
        if self.out.is_empty() || self.closing.is_some() {
            return None;
        }
        Some(self.sending?.last_progress_ms + stall_timeout_ms)
    }

    /// True when the socket may be closed: no request is in flight, and the hub needs no more events from this
    /// connection.
    pub(super) fn can_close(&self) -> bool {
        self.receive_state == ReceiveState::Idle && self.sending.is_none() && !self.conn.is_registered()
    }
}

/// Peer address of an accepted socket; the unspecified address if the peer is gone already.
pub(super) fn peer_addr(socket: &OwnedFd) -> std::net::SocketAddr {
    let unknown = std::net::SocketAddr::from(([0, 0, 0, 0], 0));
    socket2::SockRef::from(socket).peer_addr().ok().and_then(|a| a.as_socket()).unwrap_or(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_or_interrupted_send_skips_no_bytes() {
        let sending = SendProgress { len: 100, offset: 10, capacity: NonZeroUsize::MIN, last_progress_ms: 5 };
        assert_eq!(sending.on_result(90, 7), SendOutcome::Done);
        assert_eq!(
            sending.on_result(30, 7),
            SendOutcome::Partial(SendProgress { offset: 40, last_progress_ms: 7, ..sending })
        );
        for transient in [libc::EINTR, libc::EAGAIN, libc::ECANCELED] {
            assert_eq!(sending.on_result(-transient, 7), SendOutcome::Partial(sending), "nothing was sent");
        }
        for fatal in [libc::EPIPE, libc::ECONNRESET, libc::ENOMEM] {
            assert_eq!(sending.on_result(-fatal, 7), SendOutcome::Failed);
        }
    }

    #[test]
    fn entry_size_stays_small() {
        assert!(size_of::<SocketEntry>() <= 352, "{} bytes", size_of::<SocketEntry>());
    }
}
