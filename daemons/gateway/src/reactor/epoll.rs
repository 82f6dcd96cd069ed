//! Driver that uses epoll, for machines that do not allow io_uring. It emulates the requests and completions of
//! io_uring.
//!
//! A socket that is being read needs only its registration in the main epoll set, because all sockets share the receive
//! buffers. Sends never block. If the send buffer of a socket is full, the socket is also registered in a second epoll
//! set, until it is writable again.

use std::collections::HashMap;
use std::io;
use std::os::fd::{BorrowedFd, IntoRawFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketFlags};

use super::driver::{Completion, Driver, DriverOptions, SocketLookup};
use super::io_op::IoOp;

/// Token under which the set of full sockets is registered in the main set. No [`IoOp`] uses this value.
const WRITE_SET_TOKEN: u64 = 0;
/// Minimum capacity of the event list. It applies to a reactor without receive buffers.
const EVENTS_MIN: usize = 64;
/// Maximum size of one read from a socket. Unit: bytes.
const RECEIVE_BYTES_MAX: usize = 16 << 10;
/// Maximum number of connections that are accepted from a listener in one round.
const ACCEPTS_MAX: usize = 64;

/// The epoll sets, with the buffers and pending completions.
pub(super) struct Epoll {
    /// Main set: listeners, sockets that are read, the wake-up descriptor, and `write_set`.
    read_set: OwnedFd,
    /// Second set: sockets whose send buffer is full.
    write_set: OwnedFd,
    /// Events of one wait: at most as many as there are receive buffers.
    events: Vec<Event>,
    /// Receive memory. After each wait it is divided into equal parts, and the socket of the nth event uses the nth
    /// part.
    receive_memory: Box<[u8]>,
    /// Size of a part. Unit: bytes.
    chunk_bytes: usize,
    /// Buffers of sends, by index. They stay here until [`Driver::take_send_buffer`] returns them.
    send_buffers: HashMap<usize, Vec<u8>>,
    /// Completions that are ready for the next [`Driver::submit_and_wait`].
    completions: Vec<Completion>,
    /// True once the wake-up descriptor is registered.
    wakeup_registered: bool,
}

impl Epoll {
    pub(super) fn new(options: DriverOptions) -> io::Result<Self> {
        let read_set = epoll::create(CreateFlags::CLOEXEC)?;
        let write_set = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&read_set, &write_set, EventData::new_u64(WRITE_SET_TOKEN), EventFlags::IN)?;
        let buffers = usize::from(options.buffer_count);
        Ok(Self {
            read_set,
            write_set,
            events: Vec::with_capacity(buffers.max(EVENTS_MIN)),
            // This costs little: the kernel maps the zeroed pages only when they are first used.
            receive_memory: vec![0; buffers * options.buffer_bytes].into_boxed_slice(),
            chunk_bytes: 0,
            send_buffers: HashMap::new(),
            completions: Vec::new(),
            wakeup_registered: false,
        })
    }

    /// Registers a descriptor in the main set until its request ends. If that fails, the request completes with the
    /// error, and the driver continues.
    fn register(&mut self, fd: BorrowedFd<'_>, token: u64) {
        if let Err(err) = epoll::add(&self.read_set, fd, EventData::new_u64(token), EventFlags::IN) {
            self.completions.push(final_completion(token, Err(err)));
        }
    }

    /// Accepts the waiting connections of a listener.
    fn accept_all(&self, listener: BorrowedFd<'_>, token: u64, out: &mut Vec<Completion>) {
        for _ in 0..ACCEPTS_MAX {
            match rustix::net::accept_with(listener, SocketFlags::CLOEXEC) {
                Ok(socket) => out.push(Completion { token, result: socket.into_raw_fd(), buffer: None, more: true }),
                Err(Errno::AGAIN | Errno::INTR) => return,
                Err(err) => return out.push(self.deregister(listener, token, Err(err))),
            }
        }
    }

    /// Reads from the socket once. If more data is left, the next wait reports the socket again.
    fn receive_into(&mut self, index: usize, socket: BorrowedFd<'_>, token: u64) -> Option<Completion> {
        let buffer = self.receive_memory.get_mut(index * self.chunk_bytes..(index + 1) * self.chunk_bytes)?;
        match rustix::net::recv(socket, buffer, RecvFlags::DONTWAIT) {
            Ok((_, 0)) => Some(self.deregister(socket, token, Ok(0))),
            Ok((_, len)) => {
                Some(Completion { token, result: len_to_result(len), buffer: u16::try_from(index).ok(), more: true })
            }
            Err(Errno::AGAIN | Errno::INTR) => None,
            Err(err) => Some(self.deregister(socket, token, Err(err))),
        }
    }

    /// Removes a descriptor from the main set, and returns the final completion of its request.
    fn deregister(&self, fd: BorrowedFd<'_>, token: u64, result: Result<usize, Errno>) -> Completion {
        let removed = epoll::delete(&self.read_set, fd);
        debug_assert!(removed.is_ok(), "an active request is registered");
        final_completion(token, result)
    }

    /// Finds the full sockets that are writable again, and completes their sends with EAGAIN. The reactor then retries
    /// these sends.
    fn complete_writable(&mut self, sockets: &SocketLookup<'_>, out: &mut Vec<Completion>) -> io::Result<()> {
        poll(&self.write_set, Some(Duration::ZERO), &mut self.events)?;
        for token in self.events.drain(..).map(|event| event.data.u64()) {
            if let Some(socket) = sockets(token) {
                epoll::delete(&self.write_set, socket)?;
                out.push(final_completion(token, Err(Errno::AGAIN)));
            }
        }
        Ok(())
    }
}

impl Driver for Epoll {
    fn accept(&mut self, listener: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.register(listener, token);
        Ok(())
    }

    fn receive(&mut self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        assert!(!self.receive_memory.is_empty(), "without buffers nothing is received");
        self.register(socket, token);
        Ok(())
    }

    fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        index: usize,
        bytes: Vec<u8>,
        offset: usize,
        token: u64,
    ) -> io::Result<()> {
        let rest = bytes.get(offset..).expect("the offset is within the buffer");
        let mut result = rustix::net::send(socket, rest, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        let would_block = result == Err(Errno::AGAIN);
        if would_block {
            result = epoll::add(&self.write_set, socket, EventData::new_u64(token), EventFlags::OUT).map(|()| 0);
        }
        let previous = self.send_buffers.insert(index, bytes);
        assert!(previous.is_none(), "one send per socket at a time");
        if !would_block || result.is_err() {
            self.completions.push(final_completion(token, result));
        }
        Ok(())
    }

    fn take_send_buffer(&mut self, index: usize) -> Vec<u8> {
        self.send_buffers.remove(&index).expect("a send of this socket has completed")
    }

    /// The eventfd is registered as edge-triggered. So each write causes an event, and the eventfd never has to be
    /// read.
    fn arm_wakeup(&mut self, wake_fd: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        if !self.wakeup_registered {
            epoll::add(&self.read_set, wake_fd, EventData::new_u64(token), EventFlags::IN | EventFlags::ET)?;
            self.wakeup_registered = true;
        }
        Ok(())
    }

    fn on_wakeup(&mut self) {}

    fn cancel(&mut self, fd: BorrowedFd<'_>, target: u64, _token: u64) -> io::Result<()> {
        let set = if matches!(IoOp::from_token(target), IoOp::Send(_)) { &self.write_set } else { &self.read_set };
        match epoll::delete(set, fd) {
            Ok(()) => self.completions.push(final_completion(target, Err(Errno::CANCELED))),
            // The request has already completed, and its completion is still delivered.
            Err(Errno::NOENT) => {}
            Err(err) => return Err(err.into()),
        }
        Ok(())
    }

    fn submit_and_wait(
        &mut self,
        timeout: Option<Duration>,
        sockets: &SocketLookup<'_>,
        out: &mut Vec<Completion>,
    ) -> io::Result<()> {
        let timeout = if self.completions.is_empty() { timeout } else { Some(Duration::ZERO) };
        out.append(&mut self.completions);
        poll(&self.read_set, timeout, &mut self.events)?;
        let mut events = std::mem::take(&mut self.events);
        self.chunk_bytes = (self.receive_memory.len() / events.len().max(1)).min(RECEIVE_BYTES_MAX);
        let mut has_writable = false;
        for (index, token) in events.drain(..).map(|event| event.data.u64()).enumerate() {
            match (IoOp::from_token(token), sockets(token)) {
                _ if token == WRITE_SET_TOKEN => has_writable = true,
                (IoOp::Wake, _) => out.push(final_completion(token, Ok(0))),
                (IoOp::Accept(_), Some(listener)) => self.accept_all(listener, token, out),
                (_, Some(socket)) => out.extend(self.receive_into(index, socket, token)),
                (_, None) => debug_assert!(false, "a socket is closed after the last completion of its requests"),
            }
        }
        self.events = events;
        if has_writable { self.complete_writable(sockets, out) } else { Ok(()) }
    }

    fn received_bytes(&self, buffer: u16, len: usize) -> &[u8] {
        let start = usize::from(buffer) * self.chunk_bytes;
        self.receive_memory.get(start..start + len).unwrap_or_default()
    }

    /// Does nothing, because each wait reuses all the receive memory.
    fn recycle_buffer(&mut self, _buffer: u16) {}
}

/// Waits until a set has events or the time is over. A signal ends the wait without events.
fn poll(set: &OwnedFd, timeout: Option<Duration>, events: &mut Vec<Event>) -> io::Result<()> {
    let timeout = timeout.map(|time| time.try_into().unwrap_or_default());
    match epoll::wait(set, spare_capacity(events), timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(err) => Err(err.into()),
    }
}

/// Creates the final completion of a request.
fn final_completion(token: u64, result: Result<usize, Errno>) -> Completion {
    let result = result.map_or_else(|err| -err.raw_os_error(), len_to_result);
    Completion { token, result, buffer: None, more: false }
}

fn len_to_result(bytes: usize) -> i32 {
    i32::try_from(bytes).expect("a receive buffer and an output are below 2 GiB")
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::super::io_op::EntryKey;
    use super::*;

    const KEY: EntryKey = EntryKey { index: 0, generation: 1 };

    fn driver() -> Epoll {
        Epoll::new(DriverOptions { sq_entries: 0, cq_entries: 0, buffer_count: 4, buffer_bytes: 8 }).unwrap()
    }

    /// Polls the driver without waiting. Returns the operation and result of each completion.
    fn poll(driver: &mut Epoll, socket: &UnixStream) -> Vec<(IoOp, i32)> {
        let mut out = Vec::new();
        driver.submit_and_wait(Some(Duration::ZERO), &|_| Some(socket.as_fd()), &mut out).unwrap();
        out.iter().map(|c| (IoOp::from_token(c.token), c.result)).collect()
    }

    #[test]
    fn send_to_full_socket_completes_when_writable() {
        let mut driver = driver();
        let (local, mut remote) = UnixStream::pair().unwrap();
        let send = IoOp::Send(KEY);
        let mut sent = 0;
        // Send until the socket is full. Until then, each send completes at once.
        let pending_sends = loop {
            driver.send(local.as_fd(), 0, vec![7; 64 << 10], 0, send.token()).unwrap();
            let [(io_op, result)] = poll(&mut driver, &local)[..] else { break driver.send_buffers.len() };
            assert_eq!(io_op, send);
            sent += usize::try_from(result).unwrap();
            driver.take_send_buffer(0);
        };
        assert_eq!((pending_sends, poll(&mut driver, &local).len()), (1, 0), "it waits");
        remote.read_exact(&mut vec![0; sent]).unwrap();
        assert_eq!(poll(&mut driver, &local), [(send, -libc::EAGAIN)]);
        assert_eq!(driver.take_send_buffer(0).len(), 64 << 10);
        assert_eq!(poll(&mut driver, &local), [], "once");
    }

    #[test]
    fn cancelled_receive_completes_once_and_loses_no_data() {
        let mut driver = driver();
        let (local, mut remote) = UnixStream::pair().unwrap();
        let receive = IoOp::Receive(KEY);
        driver.receive(local.as_fd(), receive.token()).unwrap();
        remote.write_all(b"hello").unwrap();
        assert_eq!(poll(&mut driver, &local), [(receive, 5)]);
        assert_eq!(driver.received_bytes(0, 5), b"hello");
        remote.write_all(b"more").unwrap();
        for _ in 0..2 {
            driver.cancel(local.as_fd(), receive.token(), IoOp::Cancel.token()).unwrap();
        }
        assert_eq!(poll(&mut driver, &local), [(receive, -libc::ECANCELED)]);
        assert_eq!(poll(&mut driver, &local), []);
        driver.receive(local.as_fd(), receive.token()).unwrap();
        assert_eq!(poll(&mut driver, &local), [(receive, 4)], "nothing was lost");
        drop(remote);
        assert_eq!(poll(&mut driver, &local), [(receive, 0)]);
        assert_eq!(poll(&mut driver, &local), [], "the end of the stream comes once");
    }
}
