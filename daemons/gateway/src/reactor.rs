//! Reactors: threads that own client sockets, on io_uring rings or epoll sets.
//!
//! When there are several reactors, the main reactor only accepts connections and spreads them round robin over the sub reactors. A single
//! reactor accepts its own connections, which saves a thread and a transfer.
//!
//! Modules:
//! - `driver` is the interface to the kernel. [`sys`] implements it with io_uring (the only unsafe code), and `epoll` with epoll. `choice` selects
//!   one of them for all reactors.
//! - `run` is the loop, `command` carries out commands, and `slot` is the state of one socket.
//! - `conn`, with `stream`, `frames`, `json` and `deadlines`, is the state machine of one connection. It does no I/O.
//! - [`tls`], [`ws`], [`upgrade`], [`timer`] and [`buffer`] also do no I/O.
//! - `room` limits the number of clients by the available file descriptors.
//! - `handover` passes connections to a new gateway program in the same process.
//!
//! Invariants
//! - A reactor blocks only in its driver. All output of one round of its loop is submitted as one batch.
//! - Reactors share nothing on the message path except the links to the workers.
//! - A socket is closed only after its last request has completed. An active multishot receive would keep the socket open, so the peer would not see
//!   the end of the stream.

mod accept;
mod attend;
mod choice;
mod command;
mod conn;
mod deadlines;
mod driver;
mod epoll;
mod frames;
mod handover;
mod ids;
mod json;
mod pulse;
mod record;
mod room;
mod run;
mod slot;
mod stream;
mod subs;
mod sys;
mod tls;

pub mod buffer;
pub mod timer;
pub mod upgrade;
pub mod ws;

use std::io;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sys::eventfd::{EfdFlags, EventFd};
use wk_rpc::IdSupply;

pub use accept::Addresses;
pub use choice::{Served, try_out};
use driver::Options;
pub use driver::{DriverError, Kind};
pub use handover::{Halt, Left, Moved, Still};
use pulse::HealthCheck;
pub use pulse::Pulse;
pub use sys::RingError;
pub use tls::Secure;

use crate::config::Settings;
use crate::exchange::{Command, EventHandler, Mailbox, Posted, Shared, Transport};
use crate::metrics::Metrics;

/// Pause before the creation of io_uring rings is retried after a lack of memory.
const RINGS_PAUSE: Duration = Duration::from_millis(5);

/// Reactors could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The event descriptor could not be created.
    #[error("make the wake-up descriptor")]
    Event(#[source] io::Error),
    /// A thread could not be started.
    #[error("start a reactor thread")]
    Thread(#[source] io::Error),
    /// A ring or epoll set could not be created.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The configuration requires io_uring, which is not available.
    #[error(
        "gateway.reactor is io_uring, but io_uring is not available ({cause}); fix this, or set gateway.reactor: auto to fall back to epoll"
    )]
    Required {
        /// Cause, and how to fix it.
        cause: String,
        /// Failed step.
        #[source]
        source: RingError,
    },
    /// A thread ended before it reported whether its driver works.
    #[error("reactor thread ended at its start")]
    Died,
    /// An option of a listener could not be set.
    #[error("prepare a listener")]
    Listener(#[source] io::Error),
}

/// Parts that every reactor gets.
#[derive(Debug, Clone)]
pub struct Common {
    pub settings: Arc<Settings>,
    /// State shared with the hubs.
    pub shared: Arc<Shared>,
    pub metrics: Metrics,
    /// Receives the events of all reactors.
    pub hub: Arc<dyn EventHandler>,
    /// Message ids for SENDs.
    pub ids: IdSupply,
    /// Certificates of the TLS listeners; `None`: there are no TLS listeners.
    pub secure: Option<Secure>,
}

/// The running reactors. Dropping the handle does not stop them: send [`Command::Drain`] to each.
#[derive(Debug)]
pub struct Reactors {
    /// Reactors that hold connections; the index is [`crate::exchange::At::reactor`].
    pub subs: Vec<Arc<Mailbox<Posted>>>,
    /// Reactor that accepts connections: the only sub reactor, or a thread of its own when there are several.
    pub main: Arc<Mailbox<Posted>>,
    /// Index that the main reactor uses in its events.
    pub main_index: u16,
    /// Checks whether the loops of the reactors still run.
    pub pulse: Pulse,
    /// The driver in use, and the reason if it is a fallback.
    pub served: Served,
    threads: Vec<JoinHandle<()>>,
}

impl Reactors {
    /// Starts `count` sub reactors (at least one), and a main reactor when there is more than one.
    ///
    /// # Errors
    /// [`StartError`]. No thread is left running.
    pub fn start(count: u16, listeners: Vec<(Transport, TcpListener)>, common: &Common) -> Result<Self, StartError> {
        for (_, listener) in &listeners {
            // Accepted sockets inherit `TCP_NODELAY`. With epoll the listener must be non-blocking, because another process may accept a connection
            // first.
            socket2::SockRef::from(listener).set_tcp_nodelay(true).map_err(StartError::Listener)?;
            listener.set_nonblocking(true).map_err(StartError::Listener)?;
        }
        let until = Instant::now() + Duration::from_millis(common.settings.rings_within_ms);
        let start = |kind| loop {
            match stand(kind, count.max(1), common) {
                Err(err) if err.lacks_memory() && Instant::now() < until => std::thread::park_timeout(RINGS_PAUSE),
                started => break started,
            }
        };
        let (threads, served) = choice::choose(common.settings.reactor, start)?;
        Ok(Self::go(threads, listeners, served))
    }

    /// Starts the loops of the threads. The last thread gets the listeners.
    fn go(threads: Vec<Standing>, listeners: Vec<(Transport, TcpListener)>, served: Served) -> Self {
        let mailboxes: Vec<_> = threads.iter().map(|t| Arc::clone(&t.check.mailbox)).collect();
        let (main, others) = mailboxes.split_last().expect("there is at least one reactor");
        let subs = if others.is_empty() { &mailboxes[..] } else { others };
        let mut listeners = Some(listeners);
        let (mut checks, mut handles) = (Vec::new(), Vec::new());
        for (index, thread) in threads.into_iter().enumerate() {
            let own = if index == others.len() { listeners.take().unwrap_or_default() } else { Vec::new() };
            // This cannot fail, because the thread waits for this message.
            drop(thread.go.send(own));
            checks.push(thread.check);
            handles.push(thread.handle);
        }
        let main_index = u16::try_from(others.len()).unwrap_or(u16::MAX);
        Self { subs: subs.to_vec(), main: Arc::clone(main), main_index, pulse: Pulse(checks), served, threads: handles }
    }

    /// Waits for the threads, which end after [`Command::Drain`].
    pub fn join(self) {
        join(self.threads);
    }

    /// Drains all reactors: each half-closes its connections, closes them and ends.
    pub fn drain(&self) {
        if usize::from(self.main_index) == self.subs.len() {
            self.main.post_one(Command::Drain);
        }
        for sub in &self.subs {
            sub.post_one(Command::Drain);
        }
    }

    /// Number of reactors, including a main reactor with a thread of its own.
    pub fn len(&self) -> usize {
        self.threads.len()
    }

    /// Always false: there is at least one reactor.
    pub fn is_empty(&self) -> bool {
        self.threads.is_empty()
    }
}

fn join(threads: impl IntoIterator<Item = JoinHandle<()>>) {
    for thread in threads {
        if thread.join().is_err() {
            tracing::error!("a reactor thread panicked");
        }
    }
}

/// Reactor thread whose driver is ready. It starts its loop when `go` delivers its listeners (the list may be empty). It exits if `go` is dropped.
struct Standing {
    check: HealthCheck,
    go: SyncSender<Vec<(Transport, TcpListener)>>,
    handle: JoinHandle<()>,
}

/// Creates all threads with their drivers: the sub reactors, then the main reactor if there are several.
fn stand(kind: Kind, count: u16, common: &Common) -> Result<Vec<Standing>, StartError> {
    let addresses = Arc::new(Addresses::new(common.settings.per_address_max));
    let mut threads: Vec<Standing> = Vec::new();
    for index in 0..count + u16::from(count > 1) {
        let targets = threads.iter().filter(|_| index == count).map(|t| Arc::clone(&t.check.mailbox)).collect();
        match spawn(kind, index, count, targets, common, &addresses) {
            Ok(thread) => threads.push(thread),
            Err(err) => {
                join(threads.into_iter().map(|thread| thread.handle));
                return Err(err);
            }
        }
    }
    Ok(threads)
}

/// Starts a thread, and waits until its driver works.
fn spawn(
    kind: Kind,
    index: u16,
    reactors: u16,
    targets: Vec<Arc<Mailbox<Posted>>>,
    common: &Common,
    addresses: &Arc<Addresses>,
) -> Result<Standing, StartError> {
    let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC).map_err(|e| StartError::Event(e.into()))?;
    let event = Arc::new(event);
    let waker = Arc::clone(&event);
    let mailbox = Arc::new(Mailbox::new(move || {
        if let Err(err) = waker.write(1) {
            tracing::error!(%err, "reactor was not woken");
        }
    }));
    let check = HealthCheck { mailbox, ended: Arc::default() };
    let common = common.clone();
    let addresses = Arc::clone(addresses);
    let own = check.clone();
    let (report, started) = sync_channel(1);
    let (go, told) = sync_channel(1);
    let handle = std::thread::Builder::new()
        .name(format!("reactor-{index}"))
        .spawn(move || {
            // Create the driver on the thread that uses it, because only one thread may submit to a ring (`IORING_SETUP_SINGLE_ISSUER`).
            let driver = match kind.driver(Options::of(targets.is_empty())) {
                Ok(driver) => driver,
                // Ignore a send error: it means that `spawn` no longer waits for the result.
                Err(err) => return drop(report.send(Err(err))),
            };
            drop(report.send(Ok(())));
            // The channel closes if another reactor thread has failed to start. Then this thread exits, too.
            let Ok(listeners) = told.recv() else { return };
            let place = run::Place { index, reactors, mailbox: own.mailbox, event, targets, addresses, ended: own.ended };
            run::Reactor::new(driver, place, listeners, common).run();
        })
        .map_err(StartError::Thread)?;
    started.recv().map_err(|_| StartError::Died)??;
    Ok(Standing { check, go, handle })
}

/// Peer address of an accepted socket; the unspecified address if the peer is gone already.
fn peer_of(socket: &OwnedFd) -> std::net::SocketAddr {
    let unknown = std::net::SocketAddr::from(([0, 0, 0, 0], 0));
    socket2::SockRef::from(socket).peer_addr().ok().and_then(|a| a.as_socket()).unwrap_or(unknown)
}
