//! Driver that uses epoll, for machines that do not allow io_uring. It emulates the requests and completions of io_uring.
//!
//! A socket that is being read needs only its registration in the main epoll set, because all sockets share the receive buffers. Sends never block.
//! If the send buffer of a socket is full, the socket is also registered in a second epoll set, until it is writable again.

use std::collections::HashMap;
use std::io;
use std::os::fd::{BorrowedFd, IntoRawFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketFlags};

use super::driver::{Driver, Options, Sockets};
use super::slot::Target;
use super::sys::Completion;

/// Token under which the set of full sockets is registered in the main set. No [`Target`] uses this value.
const FULL: u64 = 0;
/// Minimum capacity of the event list. It applies to a reactor without receive buffers.
const EVENTS_MIN: usize = 64;
/// Maximum size of one read from a socket. Unit: bytes.
const RECEIVE_BYTES_MAX: usize = 16 << 10;
/// Maximum number of connections that are accepted from a listener in one round.
const ACCEPTS_MAX: usize = 64;

/// The epoll sets, with the buffers and pending completions.
pub(super) struct Epoll {
    /// Main set: listeners, sockets that are read, the wake-up descriptor, and `full`.
    ready: OwnedFd,
    /// Second set: sockets whose send buffer is full.
    full: OwnedFd,
    /// Events of one wait: at most as many as there are receive buffers.
    events: Vec<Event>,
    /// Receive memory. After each wait it is divided into equal parts, and the socket of the nth event uses the nth part.
    received: Box<[u8]>,
    /// Size of a part. Unit: bytes.
    part: usize,
    /// Buffers of sends, by slot. They stay here until [`Driver::sent`] returns them.
    sends: HashMap<usize, Vec<u8>>,
    /// Completions that are ready for the next [`Driver::enter`].
    done: Vec<Completion>,
    /// True once the wake-up descriptor is registered.
    wakes: bool,
}

impl Epoll {
    pub(super) fn new(options: Options) -> io::Result<Self> {
        let set = || epoll::create(CreateFlags::CLOEXEC);
        let (ready, full) = (set()?, set()?);
        epoll::add(&ready, &full, EventData::new_u64(FULL), EventFlags::IN)?;
        let buffers = usize::from(options.buffers);
        Ok(Self {
            ready,
            full,
            events: Vec::with_capacity(buffers.max(EVENTS_MIN)),
            // This costs little: the kernel maps the zeroed pages only when they are first used.
            received: vec![0; buffers * options.buffer_bytes].into_boxed_slice(),
            part: 0,
            sends: HashMap::new(),
            done: Vec::new(),
            wakes: false,
        })
    }

    /// Registers a descriptor in the main set until its request ends. If that fails, the request completes with the error, and the driver continues.
    fn watch(&mut self, fd: BorrowedFd<'_>, token: u64) {
        if let Err(err) = epoll::add(&self.ready, fd, EventData::new_u64(token), EventFlags::IN) {
            self.done.push(end(token, Err(err)));
        }
    }

    /// Accepts the waiting connections of a listener.
    fn accept_all(&self, listener: BorrowedFd<'_>, token: u64, out: &mut Vec<Completion>) {
        for _ in 0..ACCEPTS_MAX {
            match rustix::net::accept_with(listener, SocketFlags::CLOEXEC) {
                Ok(socket) => out.push(Completion { token, result: socket.into_raw_fd(), buffer: None, more: true }),
                Err(Errno::AGAIN | Errno::INTR) => return,
                Err(err) => return out.push(self.ended(listener, token, Err(err))),
            }
        }
    }

    /// Reads from the socket once. If more data is left, the next wait reports the socket again.
    fn receive_into(&mut self, index: usize, socket: BorrowedFd<'_>, token: u64) -> Option<Completion> {
        let buffer = self.received.get_mut(index * self.part..(index + 1) * self.part)?;
        match rustix::net::recv(socket, buffer, RecvFlags::DONTWAIT) {
            Ok((_, 0)) => Some(self.ended(socket, token, Ok(0))),
            Ok((_, len)) => Some(Completion { token, result: count(len), buffer: u16::try_from(index).ok(), more: true }),
            Err(Errno::AGAIN | Errno::INTR) => None,
            Err(err) => Some(self.ended(socket, token, Err(err))),
        }
    }

    /// Removes a descriptor from the main set, and returns the final completion of its request.
    fn ended(&self, fd: BorrowedFd<'_>, token: u64, result: Result<usize, Errno>) -> Completion {
        let removed = epoll::delete(&self.ready, fd);
        debug_assert!(removed.is_ok(), "a request that lives is registered");
        end(token, result)
    }

    /// Finds the full sockets that are writable again, and completes their sends with EAGAIN. The reactor then retries these sends.
    fn writable(&mut self, sockets: &Sockets<'_>, out: &mut Vec<Completion>) -> io::Result<()> {
        look(&self.full, Some(Duration::ZERO), &mut self.events)?;
        for token in self.events.drain(..).map(|event| event.data.u64()) {
            if let Some(socket) = sockets(token) {
                epoll::delete(&self.full, socket)?;
                out.push(end(token, Err(Errno::AGAIN)));
            }
        }
        Ok(())
    }
}

impl Driver for Epoll {
    fn accept(&mut self, listener: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.watch(listener, token);
        Ok(())
    }

    fn receive(&mut self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        assert!(!self.received.is_empty(), "without buffers nothing is received");
        self.watch(socket, token);
        Ok(())
    }

    fn send(&mut self, socket: BorrowedFd<'_>, slot: usize, bytes: Vec<u8>, from: usize, token: u64) -> io::Result<()> {
        let rest = bytes.get(from..).expect("the start lies inside the bytes");
        let mut result = rustix::net::send(socket, rest, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        let waits = result == Err(Errno::AGAIN);
        if waits {
            result = epoll::add(&self.full, socket, EventData::new_u64(token), EventFlags::OUT).map(|()| 0);
        }
        let before = self.sends.insert(slot, bytes);
        assert!(before.is_none(), "one send per slot at a time");
        if !waits || result.is_err() {
            self.done.push(end(token, result));
        }
        Ok(())
    }

    fn sent(&mut self, slot: usize) -> Vec<u8> {
        self.sends.remove(&slot).expect("a send of this slot has completed")
    }

    /// The eventfd is registered as edge-triggered. So each write causes an event, and the eventfd never has to be read.
    fn read_event(&mut self, event: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        if !self.wakes {
            epoll::add(&self.ready, event, EventData::new_u64(token), EventFlags::IN | EventFlags::ET)?;
            self.wakes = true;
        }
        Ok(())
    }

    fn event_read(&mut self) {}

    fn cancel(&mut self, fd: BorrowedFd<'_>, target: u64, _token: u64) -> io::Result<()> {
        let set = if matches!(Target::of(target), Target::Send(_)) { &self.full } else { &self.ready };
        match epoll::delete(set, fd) {
            Ok(()) => self.done.push(end(target, Err(Errno::CANCELED))),
            // The request has already completed, and its completion is still delivered.
            Err(Errno::NOENT) => {}
            Err(err) => return Err(err.into()),
        }
        Ok(())
    }

    fn enter(&mut self, wait: Option<Duration>, sockets: &Sockets<'_>, out: &mut Vec<Completion>) -> io::Result<()> {
        let wait = if self.done.is_empty() { wait } else { Some(Duration::ZERO) };
        out.append(&mut self.done);
        look(&self.ready, wait, &mut self.events)?;
        let mut events = std::mem::take(&mut self.events);
        self.part = (self.received.len() / events.len().max(1)).min(RECEIVE_BYTES_MAX);
        let mut writable = false;
        for (index, token) in events.drain(..).map(|event| event.data.u64()).enumerate() {
            match (Target::of(token), sockets(token)) {
                _ if token == FULL => writable = true,
                (Target::Wake, _) => out.push(end(token, Ok(0))),
                (Target::Accept(_), Some(listener)) => self.accept_all(listener, token, out),
                (_, Some(socket)) => out.extend(self.receive_into(index, socket, token)),
                (_, None) => debug_assert!(false, "a socket is closed after the last completion of its requests"),
            }
        }
        self.events = events;
        if writable { self.writable(sockets, out) } else { Ok(()) }
    }

    fn received(&self, buffer: u16, len: usize) -> &[u8] {
        let start = usize::from(buffer) * self.part;
        self.received.get(start..start + len).unwrap_or_default()
    }

    /// Does nothing, because each wait reuses all the receive memory.
    fn recycle(&mut self, _buffer: u16) {}
}

/// Waits until a set has events or the time is over. A signal ends the wait without events.
fn look(set: &OwnedFd, wait: Option<Duration>, events: &mut Vec<Event>) -> io::Result<()> {
    let wait = wait.map(|time| time.try_into().unwrap_or_default());
    match epoll::wait(set, spare_capacity(events), wait.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(err) => Err(err.into()),
    }
}

/// Creates the final completion of a request.
fn end(token: u64, result: Result<usize, Errno>) -> Completion {
    let result = result.map_or_else(|err| -err.raw_os_error(), count);
    Completion { token, result, buffer: None, more: false }
}

fn count(bytes: usize) -> i32 {
    i32::try_from(bytes).expect("a receive buffer and an output are below 2 GiB")
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::super::slot::Key;
    use super::*;

    const KEY: Key = Key { slot: 0, generation: 1 };

    fn driver() -> Epoll {
        Epoll::new(Options { entries: 0, completions: 0, buffers: 4, buffer_bytes: 8 }).unwrap()
    }

    /// Polls the driver without waiting. Returns the target and result of each completion.
    fn look(driver: &mut Epoll, socket: &UnixStream) -> Vec<(Target, i32)> {
        let mut out = Vec::new();
        driver.enter(Some(Duration::ZERO), &|_| Some(socket.as_fd()), &mut out).unwrap();
        out.iter().map(|c| (Target::of(c.token), c.result)).collect()
    }

    #[test]
    fn a_full_socket_is_waited_for_and_its_send_repeated() {
        let (mut driver, (ours, mut theirs)) = (driver(), UnixStream::pair().unwrap());
        let send = Target::Send(KEY);
        let mut sent = 0;
        // Send until the socket is full. Until then, each send completes at once.
        let last = loop {
            driver.send(ours.as_fd(), 0, vec![7; 64 << 10], 0, send.token()).unwrap();
            let [(target, result)] = look(&mut driver, &ours)[..] else { break driver.sends.len() };
            assert_eq!(target, send);
            sent += usize::try_from(result).unwrap();
            driver.sent(0);
        };
        assert_eq!((last, look(&mut driver, &ours).len()), (1, 0), "it waits");
        theirs.read_exact(&mut vec![0; sent]).unwrap();
        assert_eq!(look(&mut driver, &ours), [(send, -libc::EAGAIN)]);
        assert_eq!(driver.sent(0).len(), 64 << 10);
        assert_eq!(look(&mut driver, &ours), [], "once");
    }

    #[test]
    fn what_is_cancelled_completes_once_and_no_more_comes_of_it() {
        let (mut driver, (ours, mut theirs)) = (driver(), UnixStream::pair().unwrap());
        let receive = Target::Receive(KEY);
        driver.receive(ours.as_fd(), receive.token()).unwrap();
        theirs.write_all(b"hello").unwrap();
        assert_eq!(look(&mut driver, &ours), [(receive, 5)]);
        assert_eq!(driver.received(0, 5), b"hello");
        theirs.write_all(b"more").unwrap();
        for _ in 0..2 {
            driver.cancel(ours.as_fd(), receive.token(), Target::Cancel.token()).unwrap();
        }
        assert_eq!(look(&mut driver, &ours), [(receive, -libc::ECANCELED)]);
        assert_eq!(look(&mut driver, &ours), []);
        driver.receive(ours.as_fd(), receive.token()).unwrap();
        assert_eq!(look(&mut driver, &ours), [(receive, 4)], "nothing was lost");
        drop(theirs);
        assert_eq!(look(&mut driver, &ours), [(receive, 0)]);
        assert_eq!(look(&mut driver, &ours), [], "the end of the stream comes once");
    }
}
