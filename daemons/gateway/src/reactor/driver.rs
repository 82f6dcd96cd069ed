//! [`Driver`]: the interface through which a reactor does its I/O. It is implemented with io_uring ([`super::uring`])
//! and with epoll ([`super::epoll`]).

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use crate::limits::{IO_URING_CQ_ENTRIES, IO_URING_SQ_ENTRIES, RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS};

/// Sizes of the queues and buffers of a driver.
#[derive(Debug, Clone, Copy)]
pub(super) struct DriverOptions {
    /// Size of io_uring's submission queue; a power of two.
    pub(super) sq_entries: u32,
    /// Size of io_uring's completion queue; a power of two.
    pub(super) cq_entries: u32,
    /// Number of receive buffers; a power of two, at most 32,768. With 0, the driver cannot receive.
    pub(super) buffer_count: u16,
    /// Size of a receive buffer. Unit: bytes.
    pub(super) buffer_bytes: usize,
}

impl DriverOptions {
    /// Returns the sizes for a reactor. `can_receive` is false for a reactor that only accepts connections.
    pub(super) fn new(can_receive: bool) -> Self {
        let buffer_count = if can_receive { RECEIVE_BUFFERS } else { 0 };
        Self {
            sq_entries: IO_URING_SQ_ENTRIES,
            cq_entries: IO_URING_CQ_ENTRIES,
            buffer_count,
            buffer_bytes: RECEIVE_BUFFER_BYTES,
        }
    }
}

/// One completion.
#[derive(Debug)]
pub(super) struct Completion {
    /// Token of the request.
    pub(super) token: u64,
    /// Result, or the negative error number.
    pub(super) result: i32,
    /// Receive buffer that was filled.
    pub(super) buffer: Option<u16>,
    /// The request stays active and will complete again.
    pub(super) more: bool,
}

/// Callback that returns the socket of the request with this token; `None`: it is closed.
pub(super) type SocketLookup<'a> = dyn Fn(u64) -> Option<BorrowedFd<'a>> + 'a;

/// Makes I/O requests to the kernel. Each request is identified by a token, and completes in a later
/// [`Driver::submit_and_wait`]. A descriptor must stay open until the last completion of its requests. An error from a
/// method means that the driver itself has failed. Errors of sockets are reported in completions.
pub(super) trait Driver {
    /// Starts a request that accepts connections until it is cancelled or fails.
    fn accept(&mut self, listener: BorrowedFd<'_>, token: u64) -> io::Result<()>;

    /// Starts a request that receives into the shared buffers until it is cancelled or fails, or until no buffer is
    /// free.
    fn receive(&mut self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()>;

    /// Starts to send `bytes[offset..]`. The send may be partial. After its completion, [`Driver::take_send_buffer`]
    /// with the same `index` returns the buffer.
    fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        index: usize,
        bytes: Vec<u8>,
        offset: usize,
        token: u64,
    ) -> io::Result<()>;

    /// Returns the buffer of a send that has completed.
    fn take_send_buffer(&mut self, index: usize) -> Vec<u8>;

    /// Starts a request that completes when another thread writes to this eventfd. Only one such request may be active.
    fn arm_wakeup(&mut self, wake_fd: BorrowedFd<'_>, token: u64) -> io::Result<()>;

    /// Notes that the request of [`Driver::arm_wakeup`] has completed.
    fn on_wakeup(&mut self);

    /// Cancels the request with the token `target`. That request still gets a completion. `token` identifies the cancel
    /// request itself.
    fn cancel(&mut self, fd: BorrowedFd<'_>, target: u64, token: u64) -> io::Result<()>;

    /// Submits the queued requests, waits for a completion or until `timeout` has passed, and appends the completions
    /// to `out`.
    fn submit_and_wait(
        &mut self,
        timeout: Option<Duration>,
        sockets: &SocketLookup<'_>,
        out: &mut Vec<Completion>,
    ) -> io::Result<()>;

    /// Returns the first `len` bytes of a receive buffer. `buffer` must come from a completion of the last
    /// [`Driver::submit_and_wait`].
    fn received_bytes(&self, buffer: u16, len: usize) -> &[u8];

    /// Releases a receive buffer for reuse. `&mut self` guarantees that no slice from [`Driver::received_bytes`] still
    /// exists.
    fn recycle_buffer(&mut self, buffer: u16);
}
