//! Reactors: threads that own client sockets, on io_uring rings or epoll sets.
//!
//! When there are several reactors, the main reactor only accepts connections and spreads them round robin over the sub
//! reactors. A single reactor accepts its own connections, which saves a thread and a transfer.
//!
//! Modules:
//! - `driver` is the interface to the kernel. [`uring`] implements it with io_uring (the only unsafe code), and `epoll`
//!   with epoll. `driver_selection` selects one of them for all reactors.
//! - `control` defines the commands, and `command` carries them out. `event_loop` is the loop, and `socket_entry` is
//!   the state of one socket.
//! - `conn`, with `transport_layers`, `binary_frames`, `json_rpc` and `deadlines`, is the state machine of one
//!   connection. It does no I/O.
//! - [`tls`], [`ws`], [`ws_upgrade`], [`timer_wheel`] and [`buffer_pool`] also do no I/O.
//! - `fd_limit` limits the number of clients by the available file descriptors.
//! - `handover` passes connections to a new gateway program in the same process.
//!
//! Invariants
//! - A reactor blocks only in its driver. All output of one round of its loop is submitted as one batch.
//! - Reactors share nothing on the message path except the links to the workers.
//! - A socket is closed only after its last request has completed. An active multishot receive would keep the socket
//!   open, so the peer would not see the end of the stream.

mod accept;
mod binary_frames;
mod close_request;
mod command;
mod conn;
mod control;
mod deadlines;
mod deps;
mod driver;
mod driver_kind;
mod driver_selection;
mod epoll;
mod event_loop;
mod fd_limit;
mod handover;
mod handshake_queue;
mod io_op;
mod json_rpc;
mod listener;
mod liveness;
mod message_ids;
mod socket_entry;
mod socket_io;
mod start_error;
mod subscriptions;
mod tls;
mod tls_record;
mod transport_layers;
mod uring;

pub mod buffer_pool;
pub mod timer_wheel;
pub mod ws;
pub mod ws_upgrade;

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sys::eventfd::{EfdFlags, EventFd};

pub use control::{Command, EventHandler, FreezeRequest, MailboxMessage, RestoredConns};
pub use deps::ReactorDeps;
use driver::DriverOptions;
pub use driver_kind::{DriverError, DriverKind};
pub use driver_selection::{DriverSelection, probe_driver};
pub use handover::{ConnsHandover, FrozenReactors};
pub use listener::AddressLimiter;
pub use liveness::Liveness;
use liveness::ReactorProbe;
pub use start_error::StartError;
pub use tls::TlsConfigs;
pub use uring::UringError;

use crate::messages::{Mailbox, Transport};

/// Delay before the creation of io_uring rings is retried after a lack of memory.
const IO_URING_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The running reactors. Dropping the handle does not stop them: send [`Command::Drain`] to each.
#[derive(Debug)]
pub struct Reactors {
    /// Reactors that hold connections; the index is [`crate::messages::ConnLocation::reactor`].
    pub sub_reactors: Vec<Arc<Mailbox<MailboxMessage>>>,
    /// Reactor that accepts connections: the only sub reactor, or a thread of its own when there are several.
    pub main: Arc<Mailbox<MailboxMessage>>,
    /// Index that the main reactor uses in its events.
    pub main_index: u16,
    /// Checks whether the loops of the reactors still run.
    pub liveness: Liveness,
    /// The driver in use, and the reason if it is a fallback.
    pub driver_selection: DriverSelection,
    threads: Vec<JoinHandle<()>>,
}

impl Reactors {
    /// Starts `count` sub reactors (at least one), and a main reactor when there is more than one.
    ///
    /// # Errors
    /// [`StartError`]. No thread is left running.
    pub fn start(count: u16, listeners: Vec<(Transport, TcpListener)>, deps: &ReactorDeps) -> Result<Self, StartError> {
        for (_, listener) in &listeners {
            // Accepted sockets inherit `TCP_NODELAY`. With epoll the listener must be non-blocking, because another
            // process may accept a connection first.
            socket2::SockRef::from(listener).set_tcp_nodelay(true).map_err(StartError::Listener)?;
            listener.set_nonblocking(true).map_err(StartError::Listener)?;
        }
        let deadline = Instant::now() + Duration::from_millis(deps.settings.io_uring_retry_timeout_ms);
        let (threads, driver_selection) = driver_selection::select_driver(deps.settings.driver, |kind| {
            spawn_all_with_retry(kind, count.max(1), deps, deadline)
        })?;
        Ok(Self::launch(threads, listeners, driver_selection))
    }

    /// Starts the loops of the threads. The last thread gets the listeners.
    fn launch(
        threads: Vec<SpawnedReactor>,
        listeners: Vec<(Transport, TcpListener)>,
        driver_selection: DriverSelection,
    ) -> Self {
        let mailboxes: Vec<_> = threads.iter().map(|t| Arc::clone(&t.probe.mailbox)).collect();
        let (main, others) = mailboxes.split_last().expect("there is at least one reactor");
        let sub_reactors = if others.is_empty() { &mailboxes[..] } else { others };
        let mut listeners = Some(listeners);
        let mut probes = Vec::new();
        let mut handles = Vec::new();
        for (index, thread) in threads.into_iter().enumerate() {
            let thread_listeners =
                if index == others.len() { listeners.take().unwrap_or_default() } else { Vec::new() };
            // This cannot fail, because the thread waits for this message.
            drop(thread.start_tx.send(thread_listeners));
            probes.push(thread.probe);
            handles.push(thread.handle);
        }
        let main_index = u16::try_from(others.len()).unwrap_or(u16::MAX);
        Self {
            sub_reactors: sub_reactors.to_vec(),
            main: Arc::clone(main),
            main_index,
            liveness: Liveness(probes),
            driver_selection,
            threads: handles,
        }
    }

    /// Stops the reactors and serializes all connections. The caller must first stop accepting, with
    /// [`Command::StopAccept`]. Returns `None` after a timeout, or if the connections buffer more than
    /// [`crate::limits::HANDOVER_BYTES_MAX`]. In that case the reactors resume.
    #[must_use]
    pub fn freeze(&self, timeout: Duration) -> Option<FrozenReactors> {
        FrozenReactors::freeze(&self.sub_reactors, timeout)
    }

    /// Waits for the threads, which end after [`Command::Drain`].
    pub fn join(self) {
        join(self.threads);
    }

    /// Drains all reactors: each half-closes its connections, closes them and ends.
    pub fn drain(&self) {
        if usize::from(self.main_index) == self.sub_reactors.len() {
            self.main.post_one(Command::Drain);
        }
        for reactor in &self.sub_reactors {
            reactor.post_one(Command::Drain);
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

/// Reactor thread whose driver is ready. It starts its loop when `start_tx` delivers its listeners (the list may be
/// empty). It exits if `start_tx` is dropped.
struct SpawnedReactor {
    probe: ReactorProbe,
    start_tx: SyncSender<Vec<(Transport, TcpListener)>>,
    handle: JoinHandle<()>,
}

/// Calls [`spawn_all`], and retries until `deadline` while there is not enough locked memory.
fn spawn_all_with_retry(
    driver_kind: DriverKind,
    count: u16,
    deps: &ReactorDeps,
    deadline: Instant,
) -> Result<Vec<SpawnedReactor>, StartError> {
    loop {
        match spawn_all(driver_kind, count, deps) {
            Err(err) if err.is_out_of_memory() && Instant::now() < deadline => {
                std::thread::park_timeout(IO_URING_RETRY_DELAY)
            }
            result => return result,
        }
    }
}

/// Creates all threads with their drivers: the sub reactors, then the main reactor if there are several.
fn spawn_all(driver_kind: DriverKind, count: u16, deps: &ReactorDeps) -> Result<Vec<SpawnedReactor>, StartError> {
    let address_limiter = Arc::new(AddressLimiter::new(deps.settings.conns_per_address_max));
    let mut threads: Vec<SpawnedReactor> = Vec::new();
    for index in 0..count + u16::from(count > 1) {
        let is_main = index == count;
        let sub_reactors =
            if is_main { threads.iter().map(|t| Arc::clone(&t.probe.mailbox)).collect() } else { Vec::new() };
        match spawn(driver_kind, index, count, sub_reactors, deps, &address_limiter) {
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
    driver_kind: DriverKind,
    index: u16,
    reactor_count: u16,
    sub_reactors: Vec<Arc<Mailbox<MailboxMessage>>>,
    deps: &ReactorDeps,
    address_limiter: &Arc<AddressLimiter>,
) -> Result<SpawnedReactor, StartError> {
    let wake_fd = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC).map_err(|e| StartError::EventFd(e.into()))?;
    let wake_fd = Arc::new(wake_fd);
    let waker = Arc::clone(&wake_fd);
    let mailbox = Arc::new(Mailbox::new(move || {
        if let Err(err) = waker.write(1) {
            tracing::error!(%err, "reactor was not woken");
        }
    }));
    let probe = ReactorProbe { mailbox, ended: Arc::default() };
    let deps = deps.clone();
    let address_limiter = Arc::clone(address_limiter);
    let thread_probe = probe.clone();
    let (ready_tx, ready_rx) = sync_channel(1);
    let (start_tx, start_rx) = sync_channel::<Vec<(Transport, TcpListener)>>(1);
    let handle = std::thread::Builder::new()
        .name(format!("reactor-{index}"))
        .spawn(move || {
            // Create the driver on the thread that uses it, because only one thread may submit to a ring
            // (`IORING_SETUP_SINGLE_ISSUER`).
            let driver = match driver_kind.create_driver(DriverOptions::new(sub_reactors.is_empty())) {
                Ok(driver) => driver,
                // Ignore a send error: it means that `spawn` no longer waits for the result.
                Err(err) => return drop(ready_tx.send(Err(err))),
            };
            drop(ready_tx.send(Ok(())));
            // The channel closes if another reactor thread has failed to start. Then this thread exits, too.
            let Ok(listeners) = start_rx.recv() else { return };
            let role = match reactor_count {
                1 => "main and sub",
                _ if index == reactor_count => "main",
                _ => "sub",
            };
            tracing::info!(reactor = index, role, driver = %driver_kind, "reactor started");
            for (transport, listener) in &listeners {
                let addr = listener.local_addr().ok().map(tracing::field::display);
                tracing::info!(?transport, addr, reactor = index, "listener started");
            }
            let params = event_loop::ReactorParams {
                index,
                reactor_count,
                mailbox: thread_probe.mailbox,
                wake_fd,
                sub_reactors,
                address_limiter,
                ended: thread_probe.ended,
            };
            event_loop::Reactor::new(driver, params, listeners, deps).run();
        })
        .map_err(StartError::Thread)?;
    ready_rx.recv().map_err(|_| StartError::ThreadDied)??;
    Ok(SpawnedReactor { probe, start_tx, handle })
}
