//! Test harness: runs real reactors, and lets the test act as their hub, which answers logins and SENDs.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::{CloseReason, ConnLocation, Event, Login, Mailbox, SendEvent, SharedState, Transport};
use wk_gateway::metrics::Metrics;
use wk_gateway::reactor::{Command, EventHandler, MailboxMessage, ReactorDeps, Reactors, StartError};
use wk_os::clock::unix_ms;
use wk_rpc::{IdAllocator, IdSource};
use wk_testkit::poll::{Attempt, Poller};
use wk_types::message_ids::first_id;
use wk_types::{IdLease, NodeId, Reason};
use wk_wire::jsonrpc::results;
use wk_wire::{Connack, Sendack, Version, encode};

/// Timeout of every wait in these tests. Only a broken gateway needs this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Default settings, except that closing connections wait only briefly for the peer, and timeouts are long enough for a
/// slow test.
pub(crate) fn settings(driver: Reactor) -> Settings {
    let long_timeout_ms = 600_000;
    Settings {
        driver,
        linger_ms: 300,
        first_bytes_timeout_ms: long_timeout_ms,
        login_timeout_ms: long_timeout_ms,
        handshake_timeout_ms: long_timeout_ms,
        stall_timeout_ms: long_timeout_ms,
        ..Settings::default()
    }
}

/// Mock hub that collects the reactors' events for the test.
#[derive(Debug)]
struct FakeHub(Arc<Mailbox<Event>>);

impl EventHandler for FakeHub {
    fn run_round(
        &self,
        _: u16,
        _: u64,
        events: &mut Vec<Event>,
        messages: &mut Vec<MailboxMessage>,
        commands: &mut Vec<Command>,
    ) -> Option<u64> {
        self.0.post(events);
        commands.extend(messages.drain(..).filter_map(MailboxMessage::into_command));
        None
    }
}

pub(crate) struct Harness {
    pub(crate) tcp_addr: SocketAddr,
    pub(crate) ws_addr: SocketAddr,
    pub(crate) tls_addr: SocketAddr,
    pub(crate) wss_addr: SocketAddr,
    pub(crate) reactors: Reactors,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) metrics: Metrics,
    inbox: Arc<Mailbox<Event>>,
    wakeups: Arc<(Mutex<u64>, Condvar)>,
    events: Mutex<Vec<Event>>,
    ids: IdAllocator,
}

impl Harness {
    pub(crate) fn start(settings: Settings) -> Self {
        Self::with_reactors(settings, 1)
    }

    pub(crate) fn with_reactors(settings: Settings, reactor_count: u16) -> Self {
        let harness = Self::without_accepting(settings, reactor_count);
        harness.reactors.main.post_one(Command::StartAccept);
        harness
    }

    /// Starts a reactor that accepts clients, but has no lease for message ids.
    pub(crate) fn without_id_lease(settings: Settings) -> Self {
        let harness = Self::build(settings, 1);
        harness.reactors.main.post_one(Command::StartAccept);
        harness
    }

    /// Starts reactors with listeners that do not accept connections yet.
    pub(crate) fn without_accepting(settings: Settings, reactor_count: u16) -> Self {
        let harness = Self::build(settings, reactor_count);
        harness.lease_ids(3_600_000);
        harness
    }

    fn build(settings: Settings, reactor_count: u16) -> Self {
        Self::try_build(settings, reactor_count).unwrap()
    }

    /// Tries to start reactors that do not accept connections yet and have no message ids.
    pub(crate) fn try_build(settings: Settings, reactor_count: u16) -> Result<Self, StartError> {
        let wakeups = Arc::new((Mutex::new(0), Condvar::new()));
        let signal = Arc::clone(&wakeups);
        let inbox = Arc::new(Mailbox::new(move || {
            *signal.0.lock() += 1;
            signal.1.notify_all();
        }));
        let transports = [Transport::Tcp, Transport::Ws, Transport::Tls, Transport::Wss];
        let listeners = transports.map(|transport| (transport, TcpListener::bind("127.0.0.1:0").unwrap()));
        let [tcp_addr, ws_addr, tls_addr, wss_addr] = [0, 1, 2, 3].map(|n: usize| listeners[n].1.local_addr().unwrap());
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let shared = Arc::new(SharedState::default());
        let ids = IdAllocator::new(1, IdSource::Gateway);
        let deps = ReactorDeps {
            settings: Arc::new(settings),
            shared: Arc::clone(&shared),
            metrics: metrics.clone(),
            hub: Arc::new(FakeHub(Arc::clone(&inbox))),
            id_allocator: ids.clone(),
            tls_configs: Some(crate::tls::TLS_FIXTURE.tls_configs.clone()),
        };
        let reactors = Reactors::start(reactor_count, listeners.into(), &deps)?;
        Ok(Self {
            tcp_addr,
            ws_addr,
            tls_addr,
            wss_addr,
            reactors,
            shared,
            metrics,
            inbox,
            wakeups,
            events: Mutex::default(),
            ids,
        })
    }

    /// Leases message ids for this time. Unit: ms.
    pub(crate) fn lease_ids(&self, duration_ms: i64) {
        let now_ms = unix_ms();
        let id = |ms| first_id(ms, NodeId(1), 0);
        self.renew_lease(IdLease { first: id(now_ms), end: id(now_ms + duration_ms) });
    }

    /// Leases a single message id. A higher `nth` gives later ids.
    pub(crate) fn lease_one_id(&self, nth: i64) {
        // The lease begins so far in the future that its ids do not depend on the clock.
        let first = ((1 << 40) + nth * 86_400_000) << 22;
        self.renew_lease(IdLease { first, end: first + (1 << 9) + 1 });
    }

    /// Installs a lease and resumes waiting SENDs, as the real gateway does.
    fn renew_lease(&self, lease: IdLease) {
        self.ids.renew(lease);
        self.reactors.sub_reactors.iter().for_each(|reactor| reactor.post_one(Command::Resume));
    }

    /// Blocks the next reactor that has an event for the hub, until the guard is dropped.
    pub(crate) fn block_next_event(&self) -> parking_lot::MutexGuard<'_, u64> {
        assert!(self.inbox.prepare_sleep(), "there are events already");
        self.wakeups.0.lock()
    }

    /// True once a reactor has posted an event. After [`Harness::block_next_event`], this means that the reactor is
    /// blocked.
    pub(crate) fn is_reactor_blocked(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Waits for an event that `matcher` accepts. Other events stay in the queue.
    pub(crate) fn wait_for_event<T>(&self, matcher: impl Fn(&Event) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            {
                let mut events = self.events.lock();
                let mut batch = Vec::new();
                self.inbox.take_all(&mut batch);
                events.append(&mut batch);
                if let Some((index, found)) =
                    events.iter().enumerate().find_map(|(i, e)| matcher(e).map(|found| (i, found)))
                {
                    events.remove(index);
                    return found;
                }
            }
            let last_count = *self.wakeups.0.lock();
            if self.inbox.prepare_sleep() {
                let mut count = self.wakeups.0.lock();
                while *count == last_count {
                    assert!(
                        !self.wakeups.1.wait_until(&mut count, deadline).timed_out(),
                        "no such event; there are {:?}",
                        self.events.lock()
                    );
                }
            }
        }
    }

    /// True when no event so far matches `matcher`. It does not wait: the caller must first make sure that the reactor
    /// has processed the input.
    pub(crate) fn has_no_event(&self, matcher: impl Fn(&Event) -> bool) -> bool {
        let mut events = self.events.lock();
        let mut batch = Vec::new();
        self.inbox.take_all(&mut batch);
        events.append(&mut batch);
        !events.iter().any(matcher)
    }

    /// Polls until `done` returns true.
    pub(crate) fn wait_until(&self, done: impl Fn() -> bool) {
        let check = || Ok(Attempt::from_option(done().then_some(()), || "a condition".into()));
        Poller::new(TIMEOUT).every(Duration::from_micros(100)).poll_blocking(check).unwrap();
    }

    pub(crate) fn next_login(&self) -> Login {
        // Events are not Clone: take the parts the tests need.
        self.wait_for_event(|event| match event {
            Event::Login(login) => Some(Login {
                location: login.location,
                connect: login.connect.clone(),
                protocol: login.protocol,
                id: login.id.clone(),
                peer: login.peer.clone(),
                accepted_ms: login.accepted_ms,
                bucket: login.bucket,
            }),
            _ => None,
        })
    }

    pub(crate) fn next_send(&self) -> SendEvent {
        self.wait_for_event(|event| match event {
            Event::Send(send) => Some(send.clone()),
            _ => None,
        })
    }

    pub(crate) fn next_close_reason(&self) -> CloseReason {
        self.wait_for_event(|event| match event {
            Event::Closed(_, reason) => Some(*reason),
            _ => None,
        })
    }

    pub(crate) fn post(&self, location: ConnLocation, command: Command) {
        self.reactors.sub_reactors[usize::from(location.reactor)].post_one(command);
    }

    /// Accepts a login.
    pub(crate) fn accept_login(&self, login: &Login) {
        self.write_connack(login, Reason::SUCCESS);
    }

    pub(crate) fn write_connack(&self, login: &Login, reason: Reason) {
        let mut frame = Vec::new();
        let connack = Connack {
            server_version: login.protocol.version().get(),
            time_diff: 0,
            reason,
            server_key: "k".into(),
            salt: "s".into(),
            node_id: 1,
        };
        if login.protocol.is_json() {
            results::connect(&mut frame, login.id.as_ref().unwrap(), &connack, login.protocol.dialect().into());
        } else {
            encode::connack(&mut frame, &connack, login.protocol.version()).unwrap();
        }
        self.post(login.location, Command::Connack(login.location, frame.into(), reason.is_success()));
    }

    /// Responds to a SEND with success.
    pub(crate) fn write_sendack(&self, SendEvent { message_id, pending, .. }: &SendEvent) {
        let mut frame = Vec::new();
        let ack = Sendack {
            flags: pending.flags,
            message_id: *message_id,
            client_seq: pending.client_seq,
            message_seq: 1,
            reason: Reason::SUCCESS,
            client_msg_no: "",
        };
        match &pending.id {
            Some(id) => results::send(&mut frame, id, &ack, wk_wire::jsonrpc::Dialect::Camel),
            None => encode::sendack(&mut frame, &ack, Version::V5).unwrap(),
        }
        self.post(
            pending.location,
            Command::Sendack(pending.location, frame.into(), pending.size_bytes, pending.accepted_us),
        );
    }

    /// Writes a frame, like a RECV of a worker.
    pub(crate) fn write(&self, location: ConnLocation, frame: impl Into<Bytes>) {
        self.post(location, Command::WriteRecv(location, frame.into()));
    }

    /// Drains the reactors and joins their threads. Every connection must be gone.
    pub(crate) fn stop(self) {
        self.reactors.drain();
        for _ in 0..self.reactors.len() {
            self.wait_for_event(|event| matches!(event, Event::Drained(_)).then_some(()));
        }
        assert_eq!(self.metrics.conns.get(), 0);
        assert_eq!(self.shared.output_budget.used_bytes(), 0);
        self.reactors.join();
    }
}
