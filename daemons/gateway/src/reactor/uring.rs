//! The only `unsafe` code of the gateway: io_uring submission and the provided-buffer ring, behind a memory-safe
//! interface.
//!
//! This module owns all memory that the kernel reads or writes. Receive buffers, bytes being sent and the eight bytes
//! of the wake-up read belong to [`Uring`] from submission to completion. Descriptors are borrowed only for the call.
//! The caller keeps them open until their last request has completed. If it closed one earlier, the request would fail,
//! but there would be no memory error.

#![expect(
    unsafe_code,
    reason = "the kernel reads and writes memory behind the compiler's back; see the head of this file"
)]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use io_uring::types::{BufRingEntry, CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, Probe, cqueue, opcode, squeue};

use super::driver::{Completion, Driver, DriverOptions, SocketLookup};

/// Id of the group of provided buffers. Each ring has only one group.
const BUFFER_GROUP: u16 = 0;
/// The kernel requires that a buffer ring begins at a page. This is the largest page size of arm64, so it fits every
/// kernel. Unit: bytes.
const PAGE_BYTES: usize = 64 << 10;
/// Alignment of the receive buffers. It is the allocator's default. With a larger alignment, the standard library would
/// zero the memory itself, and so touch all 4 MiB at each start. With this one, pages are mapped only when data
/// arrives.
const DATA_ALIGN: usize = 16;

/// Maximum number of retries when the submission queue is full and the kernel reports a temporary error. After that,
/// the driver fails.
const PUSH_TRIES_MAX: u32 = 10_000;
/// Since Linux 6.13, one call finishes only this many deferred requests, or as many as it waits for.
const DEFERRED_REQUESTS_PER_CALL: usize = 20;
/// With this many completions, a round begins even if the kernel has more.
const ROUND_COMPLETIONS: usize = 512;

/// The ring could not be created.
#[derive(Debug, thiserror::Error)]
pub enum UringError {
    /// `io_uring_setup` failed: see [`super::driver_selection`] for the causes.
    #[error("io_uring cannot be set up")]
    Setup(#[source] io::Error),
    /// The kernel does not report which operations it has.
    #[error("io_uring cannot be probed")]
    Probe(#[source] io::Error),
    /// The kernel lacks an operation.
    #[error("this kernel's io_uring lacks {0} (Linux 6.0 or newer is needed)")]
    Unsupported(&'static str),
    /// The receive buffers could not be registered.
    #[error("io_uring cannot register a ring of receive buffers (Linux 5.19 or newer is needed)")]
    Buffers(#[source] io::Error),
}

impl Completion {
    /// Socket of a completed accept. Only for completions of [`Driver::accept`].
    pub(super) fn into_socket(self) -> io::Result<OwnedFd> {
        if self.result < 0 {
            return Err(io::Error::from_raw_os_error(-self.result));
        }
        // SAFETY: the result of an accept is a new descriptor of this process. This completion is its only owner, and
        // is consumed here.
        Ok(unsafe { OwnedFd::from_raw_fd(self.result) })
    }
}

/// An io_uring with one ring of receive buffers.
pub(super) struct Uring {
    ring: IoUring,
    buffers: Option<BufferRing>,
    /// Bytes being sent, by index. A socket has at most one send in flight.
    send_buffers: Vec<Option<Vec<u8>>>,
    sends_in_flight: usize,
    /// Completions that were removed from the ring early, to make room for a request. The next
    /// [`Driver::submit_and_wait`] returns them.
    early_completions: Vec<Completion>,
    /// Memory for the wake-up read. The kernel may write to it while `wake_armed` is true.
    wake_buf: Box<[u8; 8]>,
    wake_armed: bool,
}

impl std::fmt::Debug for Uring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Uring").field("sends_in_flight", &self.sends_in_flight).finish_non_exhaustive()
    }
}

impl Uring {
    /// Creates a ring for the calling thread, which must be the one that uses it.
    pub(super) fn new(options: DriverOptions) -> Result<Self, UringError> {
        let ring = build_ring(options)?;
        check_operations(&ring)?;
        let buffers = match options.buffer_count {
            0 => None,
            count => Some(BufferRing::register(&ring, count, options.buffer_bytes)?),
        };
        Ok(Self {
            ring,
            buffers,
            send_buffers: Vec::new(),
            sends_in_flight: 0,
            early_completions: Vec::new(),
            wake_buf: Box::new([0; 8]),
            wake_armed: false,
        })
    }

    /// Queues a request. If the queue is full, its entries are submitted first. A temporary error is retried up to
    /// [`PUSH_TRIES_MAX`] times.
    fn push(&mut self, entry: squeue::Entry, token: u64) -> io::Result<()> {
        let entry = entry.user_data(token);
        let mut tries = 0;
        loop {
            // SAFETY: every pointer inside `entry` is to memory that `self` owns and keeps until the request has
            // completed, or is null.
            let pushed = unsafe { self.ring.submission().push(&entry) };
            if pushed.is_ok() {
                return Ok(());
            }
            match self.ring.submit() {
                Ok(_) => {}
                Err(err) if is_transient(&err) && tries < PUSH_TRIES_MAX => {
                    tries += 1;
                    // The kernel may refuse submissions because the completion queue is full, so empty that queue.
                    reap(&mut self.ring, &mut self.early_completions);
                    std::thread::yield_now();
                }
                Err(err) => return Err(err),
            }
        }
    }
}

impl Driver for Uring {
    fn accept(&mut self, listener: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        let entry = opcode::AcceptMulti::new(Fd(listener.as_raw_fd())).flags(libc::SOCK_CLOEXEC).build();
        self.push(entry, token)
    }

    fn receive(&mut self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        assert!(self.buffers.is_some(), "a ring without buffers cannot receive");
        self.push(opcode::RecvMulti::new(Fd(socket.as_raw_fd()), BUFFER_GROUP).build(), token)
    }

    fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        index: usize,
        bytes: Vec<u8>,
        offset: usize,
        token: u64,
    ) -> io::Result<()> {
        if self.send_buffers.len() <= index {
            self.send_buffers.resize_with(index + 1, || None);
        }
        let stored = self.send_buffers.get_mut(index).expect("the vector was grown to hold the index");
        assert!(stored.is_none(), "one send per socket at a time");
        // Moving the vector does not move its heap memory. That memory is not touched until `take_send_buffer` returns
        // the vector.
        let rest = stored.insert(bytes).get(offset..).expect("the offset is within the buffer");
        let len = u32::try_from(rest.len()).unwrap_or(u32::MAX);
        let entry = opcode::Send::new(Fd(socket.as_raw_fd()), rest.as_ptr(), len).flags(libc::MSG_NOSIGNAL).build();
        self.sends_in_flight += 1;
        let pushed = self.push(entry, token);
        if pushed.is_err() {
            // The kernel never got the request, so no completion will come. Remove the buffer, or its place would stay
            // occupied.
            drop(self.take_send_buffer(index));
        }
        pushed
    }

    fn take_send_buffer(&mut self, index: usize) -> Vec<u8> {
        let bytes =
            self.send_buffers.get_mut(index).and_then(Option::take).expect("a send of this socket has completed");
        self.sends_in_flight -= 1;
        bytes
    }

    fn arm_wakeup(&mut self, wake_fd: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        assert!(!self.wake_armed, "one wake-up read at a time");
        self.wake_armed = true;
        let entry = opcode::Read::new(Fd(wake_fd.as_raw_fd()), self.wake_buf.as_mut_ptr(), 8).build();
        self.push(entry, token)
    }

    fn on_wakeup(&mut self) {
        self.wake_armed = false;
    }

    fn cancel(&mut self, _fd: BorrowedFd<'_>, target: u64, token: u64) -> io::Result<()> {
        // A successful cancel request needs no completion of its own, because the cancelled request gets one.
        let entry =
            opcode::AsyncCancel2::new(CancelBuilder::user_data(target)).build().flags(squeue::Flags::SKIP_SUCCESS);
        self.push(entry, token)
    }

    fn submit_and_wait(
        &mut self,
        timeout: Option<Duration>,
        _sockets: &SocketLookup<'_>,
        out: &mut Vec<Completion>,
    ) -> io::Result<()> {
        let timeout = if self.early_completions.is_empty() { timeout } else { Some(Duration::ZERO) };
        // Always wait for at least one completion, because only then does the kernel run deferred work. With a zero
        // timeout, the call does not block.
        let result = match timeout {
            Some(time) => {
                let time = Timespec::from(time);
                self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&time))
            }
            None => self.ring.submit_and_wait(1),
        };
        let result = result.and_then(|_| finish_deferred_requests(&mut self.ring));
        out.append(&mut self.early_completions);
        reap(&mut self.ring, out);
        match result {
            Err(err) if err.raw_os_error() != Some(libc::ETIME) && !is_transient(&err) => Err(err),
            _ => Ok(()),
        }
    }

    fn received_bytes(&self, buffer: u16, len: usize) -> &[u8] {
        self.buffers.as_ref().map_or(&[], |b| b.filled(buffer, len))
    }

    fn recycle_buffer(&mut self, buffer: u16) {
        if let Some(buffers) = &mut self.buffers {
            buffers.provide(buffer);
        }
    }
}

/// True for temporary errors: a signal (EINTR), a full completion queue (EBUSY), or a lack of memory for requests
/// (EAGAIN).
fn is_transient(err: &io::Error) -> bool {
    matches!(err.raw_os_error(), Some(libc::EINTR | libc::EBUSY | libc::EAGAIN))
}

/// Calls the kernel until it has no deferred requests left, without blocking. Otherwise slow rounds, such as those with
/// TLS handshakes, would fall ever further behind the sockets.
fn finish_deferred_requests(ring: &mut IoUring) -> io::Result<()> {
    let mut ready_before = 0;
    loop {
        let ready = ring.completion().len();
        if ready < ready_before + DEFERRED_REQUESTS_PER_CALL || ready >= ROUND_COMPLETIONS {
            return Ok(());
        }
        ring.submit_and_wait(ready)?;
        ready_before = ready;
    }
}

/// Takes the completions that are ready.
fn reap(ring: &mut IoUring, out: &mut Vec<Completion>) {
    out.extend(ring.completion().map(|entry| Completion {
        token: entry.user_data(),
        result: entry.result(),
        buffer: cqueue::buffer_select(entry.flags()),
        more: cqueue::more(entry.flags()),
    }));
}

impl Drop for Uring {
    fn drop(&mut self) {
        // The kernel may still read these bytes while it tears the ring down. So they are leaked, not freed.
        if self.sends_in_flight > 0 {
            std::mem::forget(std::mem::take(&mut self.send_buffers));
        }
        if self.wake_armed {
            std::mem::forget(std::mem::replace(&mut self.wake_buf, Box::new([0; 8])));
        }
        if let Some(buffers) = self.buffers.take() {
            match self.ring.submitter().unregister_buf_ring(BUFFER_GROUP) {
                // Requests that hold a buffer can still write to it until the kernel has torn the ring down, which
                // happens later. So leak the memory.
                Ok(()) | Err(_) => std::mem::forget(buffers),
            }
        }
    }
}

/// Creates a ring with the best flags that this kernel supports. With deferred task run, the kernel processes
/// completions only when this thread asks for them.
fn build_ring(options: DriverOptions) -> Result<IoUring, UringError> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(options.cq_entries).setup_submit_all().setup_single_issuer();
    let deferred_taskrun_ring = builder.clone().setup_defer_taskrun().build(options.sq_entries);
    match deferred_taskrun_ring {
        Err(err) if err.raw_os_error() == Some(libc::EINVAL) => {
            tracing::warn!("kernel without deferred task run: cooperative task run is used");
            IoUring::builder()
                .setup_cqsize(options.cq_entries)
                .setup_coop_taskrun()
                .build(options.sq_entries)
                .map_err(UringError::Setup)
        }
        other => other.map_err(UringError::Setup),
    }
}

/// Checks that the kernel supports all needed operations. Multishot receive cannot be probed. So zero-copy send is
/// probed instead: both were added in Linux 6.0.
fn check_operations(ring: &IoUring) -> Result<(), UringError> {
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(UringError::Probe)?;
    let needed = [
        (opcode::Accept::CODE, "accept"),
        (opcode::Recv::CODE, "receive"),
        (opcode::Send::CODE, "send"),
        (opcode::Read::CODE, "read"),
        (opcode::AsyncCancel::CODE, "cancel"),
        (opcode::SendZc::CODE, "multishot receive"),
    ];
    match needed.into_iter().find(|(code, _)| !probe.is_supported(*code)) {
        Some((_, name)) => Err(UringError::Unsupported(name)),
        None if !ring.params().is_feature_ext_arg() => Err(UringError::Unsupported("timeouts of a wait")),
        None => Ok(()),
    }
}

/// Receive buffers and the ring through which the kernel takes them.
struct BufferRing {
    entries: NonNull<BufRingEntry>,
    data: NonNull<u8>,
    count: u16,
    buffer_bytes: usize,
    tail: u16,
}

impl BufferRing {
    fn register(ring: &IoUring, count: u16, buffer_bytes: usize) -> Result<Self, UringError> {
        assert!(count.is_power_of_two(), "buffer rings have a power of two of entries");
        assert!(buffer_bytes > 0, "buffer rings have a power of two of entries");
        let entries = allocate(Self::entries_layout(count)).cast::<BufRingEntry>();
        let data = allocate(Self::data_layout(count, buffer_bytes));
        let mut this = Self { entries, data, count, buffer_bytes, tail: 0 };
        for buffer in 0..count {
            this.provide(buffer);
        }
        let address = u64::try_from(entries.as_ptr().addr()).expect("addresses have at most 64 bits");
        // SAFETY: the entries are zeroed, page aligned, long enough, and live as long as the ring (they are never freed
        // while it exists).
        let registered = unsafe { ring.submitter().register_buf_ring_with_flags(address, count, BUFFER_GROUP, 0) };
        registered.map_err(UringError::Buffers)?;
        Ok(this)
    }

    fn entries_layout(count: u16) -> Layout {
        let bytes = usize::from(count) * size_of::<BufRingEntry>();
        Layout::from_size_align(bytes.max(PAGE_BYTES), PAGE_BYTES).expect("the ring is far below the address space")
    }

    fn data_layout(count: u16, bytes: usize) -> Layout {
        Layout::from_size_align(usize::from(count) * bytes, DATA_ALIGN)
            .expect("the buffers are far below the address space")
    }

    /// Start of a buffer.
    fn buffer_ptr(&self, buffer: u16) -> NonNull<u8> {
        assert!(buffer < self.count, "the kernel names only buffers it was given");
        // SAFETY: the index is below the count, so the result lies inside the allocation.
        unsafe { self.data.add(usize::from(buffer) * self.buffer_bytes) }
    }

    fn filled(&self, buffer: u16, len: usize) -> &[u8] {
        let start = self.buffer_ptr(buffer);
        // SAFETY: the kernel does not write to the buffer between its completion and `provide`, which needs
        // `&mut self`. The length is capped at the size of the buffer. The memory was zeroed at the start, so every
        // byte is initialised.
        unsafe { std::slice::from_raw_parts(start.as_ptr(), len.min(self.buffer_bytes)) }
    }

    /// Puts a buffer at the tail of the ring.
    fn provide(&mut self, buffer: u16) {
        let start = self.buffer_ptr(buffer);
        let index = usize::from(self.tail & (self.count - 1));
        // SAFETY: the index is below the count, so the entry lies inside the allocation.
        let mut entry = unsafe { self.entries.add(index) };
        // SAFETY: the kernel reads an entry only after the tail has passed it, so it does not access this entry now.
        let entry = unsafe { entry.as_mut() };
        entry.set_addr(u64::try_from(start.as_ptr().addr()).unwrap_or(0));
        entry.set_len(u32::try_from(self.buffer_bytes).unwrap_or(u32::MAX));
        entry.set_bid(buffer);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: `entries` points to the first entry of an initialised ring.
        let tail = unsafe { BufRingEntry::tail(self.entries.as_ptr()) };
        // SAFETY: the tail is aligned, lives as long as the ring, and is written only here.
        let tail = unsafe { AtomicU16::from_ptr(tail.cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }
}

impl Drop for BufferRing {
    /// Only runs when the registration failed. A registered ring is never freed (see `Drop` of [`Uring`]).
    fn drop(&mut self) {
        // SAFETY: allocated by `register` with the same layout; the kernel never learned of it.
        unsafe { dealloc(self.entries.as_ptr().cast(), Self::entries_layout(self.count)) };
        // SAFETY: as above.
        unsafe { dealloc(self.data.as_ptr(), Self::data_layout(self.count, self.buffer_bytes)) };
    }
}

fn allocate(layout: Layout) -> NonNull<u8> {
    assert!(layout.size() > 0, "there is something to allocate");
    // SAFETY: the size is not zero.
    let memory = unsafe { alloc_zeroed(layout) };
    NonNull::new(memory).unwrap_or_else(|| handle_alloc_error(layout))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    fn ring() -> Uring {
        Uring::new(DriverOptions { sq_entries: 4, cq_entries: 8, buffer_count: 0, buffer_bytes: 0 }).unwrap()
    }

    #[test]
    fn requests_beyond_queue_size_all_complete() {
        let mut ring = ring();
        let pairs: Vec<_> = (0..100).map(|_| UnixStream::pair().unwrap()).collect();
        for (index, (local, _)) in pairs.iter().enumerate() {
            ring.send(local.as_fd(), index, vec![7; 16], 0, index as u64).unwrap();
        }
        let mut completions = Vec::new();
        let mut tokens = Vec::new();
        while tokens.len() < 100 {
            ring.submit_and_wait(Some(Duration::from_secs(60)), &|_| None, &mut completions).unwrap();
            assert!(!completions.is_empty(), "only {tokens:?}");
            tokens.extend(completions.drain(..).map(|c| c.token));
        }
        tokens.sort_unstable();
        assert_eq!(tokens, (0..100).collect::<Vec<_>>());
        for (index, (_, mut remote)) in pairs.into_iter().enumerate() {
            assert_eq!(ring.take_send_buffer(index), [7; 16]);
            remote.read_exact(&mut [0; 16]).unwrap();
        }
        assert_eq!(ring.sends_in_flight, 0);
    }

    #[test]
    fn one_wait_reports_all_clients_that_have_left() {
        let options = DriverOptions { sq_entries: 256, cq_entries: 512, buffer_count: 4, buffer_bytes: 8 };
        let mut ring = Uring::new(options).unwrap();
        let (locals, remotes): (Vec<_>, Vec<_>) = (0..200).map(|_| UnixStream::pair().unwrap()).unzip();
        for (token, local) in locals.iter().enumerate() {
            ring.receive(local.as_fd(), token as u64).unwrap();
        }
        let mut completions = Vec::new();
        ring.submit_and_wait(Some(Duration::ZERO), &|_| None, &mut completions).unwrap();
        assert!(completions.is_empty());
        for remote in &remotes {
            remote.shutdown(std::net::Shutdown::Write).unwrap();
        }
        ring.submit_and_wait(Some(Duration::from_secs(60)), &|_| None, &mut completions).unwrap();
        assert_eq!(completions.len(), locals.len());
    }

    #[test]
    fn completions_reaped_early_are_returned() {
        let mut ring = ring();
        let (local, _remote) = UnixStream::pair().unwrap();
        ring.send(local.as_fd(), 0, vec![1; 4], 0, 42).unwrap();
        let mut early_completions = Vec::new();
        ring.submit_and_wait(Some(Duration::from_secs(60)), &|_| None, &mut early_completions).unwrap();
        ring.early_completions = early_completions;
        let mut completions = Vec::new();
        // The ring has no more completions, so this call would block forever if it ignored `early_completions`.
        ring.submit_and_wait(None, &|_| None, &mut completions).unwrap();
        assert_eq!((completions.len(), completions[0].token, ring.early_completions.len()), (1, 42, 0));
        ring.take_send_buffer(0);
    }

    #[test]
    fn only_transient_errors_are_retried() {
        let os_error = |errno| io::Error::from_raw_os_error(errno);
        assert!([libc::EINTR, libc::EBUSY, libc::EAGAIN].map(os_error).iter().all(is_transient));
        assert!(![libc::EBADF, libc::EINVAL, libc::ENXIO, libc::EFAULT].map(os_error).iter().any(is_transient));
    }
}
