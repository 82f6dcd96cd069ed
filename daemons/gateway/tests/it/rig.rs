//! Test rig: runs real reactors, and lets the test act as their hub, which answers logins and SENDs.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::{At, CloseReason, Command, Event, EventHandler, Login, Mailbox, Posted, SendEvent, Shared, Transport};
use wk_gateway::metrics::Metrics;
use wk_gateway::reactor::{Common, Reactors, StartError};
use wk_rpc::clock::unix_ms;
use wk_rpc::{IdSide, IdSupply};
use wk_types::message_ids::first_id;
use wk_types::{IdLease, NodeId, Reason};
use wk_wire::jsonrpc::results;
use wk_wire::{Connack, Sendack, Version, encode};

/// Deadline for every wait in these tests. Only a broken gateway needs this long.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Default settings, except that closing connections wait only briefly for the peer, and timeouts are long enough for a slow test.
pub(crate) fn settings(on: Reactor) -> Settings {
    let patient_ms = 600_000;
    Settings {
        reactor: on,
        linger_ms: 300,
        first_bytes_ms: patient_ms,
        login_ms: patient_ms,
        handshake_ms: patient_ms,
        stall_ms: patient_ms,
        ..Settings::default()
    }
}

/// Mock hub that collects the reactors' events for the test.
#[derive(Debug)]
struct Inbox(Arc<Mailbox<Event>>);

impl EventHandler for Inbox {
    fn turn(&self, _: u16, _: u64, events: &mut Vec<Event>, posted: &mut Vec<Posted>, commands: &mut Vec<Command>) -> Option<u64> {
        self.0.post(events);
        commands.extend(posted.drain(..).filter_map(Posted::command));
        None
    }
}

pub(crate) struct Rig {
    pub(crate) tcp: SocketAddr,
    pub(crate) ws: SocketAddr,
    pub(crate) tls: SocketAddr,
    pub(crate) wss: SocketAddr,
    pub(crate) reactors: Reactors,
    pub(crate) shared: Arc<Shared>,
    pub(crate) metrics: Metrics,
    inbox: Arc<Mailbox<Event>>,
    came: Arc<(Mutex<u64>, Condvar)>,
    waiting: Mutex<Vec<Event>>,
    ids: IdSupply,
}

impl Rig {
    pub(crate) fn start(settings: Settings) -> Self {
        Self::with(settings, 1)
    }

    pub(crate) fn with(settings: Settings, reactors: u16) -> Self {
        let rig = Self::closed(settings, reactors);
        rig.reactors.main.post_one(Command::Admit);
        rig
    }

    /// Starts a reactor that accepts clients, but has no lease for message ids.
    pub(crate) fn bare(settings: Settings) -> Self {
        let rig = Self::build(settings, 1);
        rig.reactors.main.post_one(Command::Admit);
        rig
    }

    /// Starts reactors with listeners that do not accept connections yet.
    pub(crate) fn closed(settings: Settings, reactors: u16) -> Self {
        let rig = Self::build(settings, reactors);
        rig.lease(3_600_000);
        rig
    }

    fn build(settings: Settings, reactors: u16) -> Self {
        Self::attempt(settings, reactors).unwrap()
    }

    /// Tries to start reactors that do not accept connections yet and have no message ids.
    pub(crate) fn attempt(settings: Settings, reactors: u16) -> Result<Self, StartError> {
        let came = Arc::new((Mutex::new(0), Condvar::new()));
        let signal = Arc::clone(&came);
        let inbox = Arc::new(Mailbox::new(move || {
            *signal.0.lock() += 1;
            signal.1.notify_all();
        }));
        let transports = [Transport::Tcp, Transport::Ws, Transport::Tls, Transport::Wss];
        let listeners = transports.map(|transport| (transport, TcpListener::bind("127.0.0.1:0").unwrap()));
        let [tcp, ws, tls, wss] = [0, 1, 2, 3].map(|n: usize| listeners[n].1.local_addr().unwrap());
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let (shared, ids) = (Arc::new(Shared::default()), IdSupply::new(1, IdSide::Gateway));
        let common = Common {
            settings: Arc::new(settings),
            shared: Arc::clone(&shared),
            metrics: metrics.clone(),
            hub: Arc::new(Inbox(Arc::clone(&inbox))),
            ids: ids.clone(),
            secure: Some(crate::tls::WORLD.secure.clone()),
        };
        let reactors = Reactors::start(reactors, listeners.into(), &common)?;
        Ok(Self { tcp, ws, tls, wss, reactors, shared, metrics, inbox, came, waiting: Mutex::default(), ids })
    }

    /// Leases message ids for this time. Unit: ms.
    pub(crate) fn lease(&self, for_ms: i64) {
        let (now_ms, id) = (unix_ms(), |ms| first_id(ms, NodeId(1), 0));
        self.renew(IdLease { first: id(now_ms), end: id(now_ms + for_ms) });
    }

    /// Leases a single message id. A higher `nth` gives later ids.
    pub(crate) fn lease_one(&self, nth: i64) {
        // The lease begins so far in the future that its ids do not depend on the clock.
        let first = ((1 << 40) + nth * 86_400_000) << 22;
        self.renew(IdLease { first, end: first + (1 << 9) + 1 });
    }

    /// Installs a lease and resumes waiting SENDs, as the real gateway does.
    fn renew(&self, lease: IdLease) {
        self.ids.renew(lease);
        self.reactors.subs.iter().for_each(|sub| sub.post_one(Command::Resume));
    }

    /// Blocks the next reactor that has an event for the hub, until the guard is dropped.
    pub(crate) fn hold_up(&self) -> parking_lot::MutexGuard<'_, u64> {
        assert!(self.inbox.may_sleep(), "there are events already");
        self.came.0.lock()
    }

    /// True once a reactor has posted an event. After [`Rig::hold_up`], this means that the reactor is blocked.
    pub(crate) fn has_held_up(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Waits for an event that `pick` accepts. Other events stay in the queue.
    pub(crate) fn wait<T>(&self, pick: impl Fn(&Event) -> Option<T>) -> T {
        let until = Instant::now() + DEADLINE;
        loop {
            {
                let mut waiting = self.waiting.lock();
                let mut batch = Vec::new();
                self.inbox.take(&mut batch);
                waiting.append(&mut batch);
                if let Some((index, got)) = waiting.iter().enumerate().find_map(|(i, e)| pick(e).map(|got| (i, got))) {
                    waiting.remove(index);
                    return got;
                }
            }
            let seen = *self.came.0.lock();
            if self.inbox.may_sleep() {
                let mut count = self.came.0.lock();
                while *count == seen {
                    assert!(!self.came.1.wait_until(&mut count, until).timed_out(), "no such event; there are {:?}", self.waiting.lock());
                }
            }
        }
    }

    /// True when no event so far matches `pick`. It does not wait: the caller must first make sure that the reactor has processed the input.
    pub(crate) fn none(&self, pick: impl Fn(&Event) -> bool) -> bool {
        let mut waiting = self.waiting.lock();
        let mut batch = Vec::new();
        self.inbox.take(&mut batch);
        waiting.append(&mut batch);
        !waiting.iter().any(pick)
    }

    /// Polls until `done` returns true.
    pub(crate) fn until(&self, done: impl Fn() -> bool) {
        let deadline = Instant::now() + DEADLINE;
        while !done() {
            assert!(Instant::now() < deadline, "it does not come");
            std::thread::yield_now();
        }
    }

    pub(crate) fn login(&self) -> Login {
        // Events are not Clone: take the parts the tests need.
        self.wait(|event| match event {
            Event::Login(login) => Some(Login {
                at: login.at,
                connect: login.connect.clone(),
                version: login.version,
                json: login.json,
                dialect: login.dialect,
                id: login.id.clone(),
                peer: login.peer.clone(),
                accepted_ms: login.accepted_ms,
                bucket: login.bucket,
            }),
            _ => None,
        })
    }

    pub(crate) fn send(&self) -> SendEvent {
        self.wait(|event| match event {
            Event::Send(send) => Some(send.clone()),
            _ => None,
        })
    }

    pub(crate) fn closed_reason(&self) -> CloseReason {
        self.wait(|event| match event {
            Event::Closed(_, reason) => Some(*reason),
            _ => None,
        })
    }

    pub(crate) fn post(&self, at: At, command: Command) {
        self.reactors.subs[usize::from(at.reactor)].post_one(command);
    }

    /// Accepts a login.
    pub(crate) fn accept(&self, login: &Login) {
        self.connack(login, Reason::SUCCESS);
    }

    pub(crate) fn connack(&self, login: &Login, reason: Reason) {
        let mut frame = Vec::new();
        let connack =
            Connack { server_version: login.version.get(), time_diff: 0, reason, server_key: "k".into(), salt: "s".into(), node_id: 1 };
        if login.json {
            results::connect(&mut frame, login.id.as_ref().unwrap(), &connack, login.dialect);
        } else {
            encode::connack(&mut frame, &connack, login.version).unwrap();
        }
        self.post(login.at, Command::Connack(login.at, frame.into(), reason.is_success()));
    }

    /// Answers a SEND with success.
    pub(crate) fn sendack(&self, SendEvent { message_id, sent, .. }: &SendEvent) {
        let mut frame = Vec::new();
        let ack = Sendack {
            flags: sent.flags,
            message_id: *message_id,
            client_seq: sent.client_seq,
            message_seq: 1,
            reason: Reason::SUCCESS,
            client_msg_no: "",
        };
        match &sent.id {
            Some(id) => results::send(&mut frame, id, &ack, wk_wire::jsonrpc::Dialect::Camel),
            None => encode::sendack(&mut frame, &ack, Version::V5).unwrap(),
        }
        self.post(sent.at, Command::Sendack(sent.at, frame.into(), sent.cost, sent.accepted_us));
    }

    /// Writes a frame, like a RECV of a worker.
    pub(crate) fn write(&self, at: At, frame: impl Into<Bytes>) {
        self.post(at, Command::Write(at, frame.into()));
    }

    /// Drains the reactors and joins their threads. Every connection must be gone.
    pub(crate) fn stop(self) {
        self.reactors.drain();
        for _ in 0..self.reactors.len() {
            self.wait(|event| matches!(event, Event::Drained(_)).then_some(()));
        }
        assert_eq!(self.metrics.conns.get(), 0);
        assert_eq!(self.shared.output.get(), 0);
        self.reactors.join();
    }
}
