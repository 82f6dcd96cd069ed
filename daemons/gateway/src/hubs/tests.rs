use std::sync::atomic::{AtomicBool, AtomicU32};

use wk_link::item::{self, Body, Encoder};
use wk_link::sender::Ticket;
use wk_link::{Keep, Word};
use wk_types::{DeviceFlag, DeviceLevel, MessageId, NodeId, Reason};
use wk_wire::jsonrpc::Dialect;
use wk_wire::{Connect, Flags, Version};

use super::*;
use crate::exchange::{At, CloseReason, Login, SendEvent, Sent};
use crate::finder::counter;
use crate::reactor::Moved;

const REACTORS: u16 = 3;

/// Mock of the links to the workers. It counts items, and can report that a link is full.
#[derive(Debug, Default)]
struct Workers {
    pushed: AtomicU32,
    full: AtomicBool,
}

impl Uplink for Workers {
    fn user(&self, _: Bucket, _: Kind, _: Bytes, _: Keep, _: u64) -> Option<Ticket> {
        self.pushed.fetch_add(1, Ordering::Relaxed);
        None
    }

    fn push(&self, _: Bucket, _: Kind, _: Bytes, _: Keep, _: u64) {
        self.pushed.fetch_add(1, Ordering::Relaxed);
    }

    fn push_owner(&self, _: Bucket) -> Option<Place> {
        None
    }

    fn settle_user(&self, _: Ticket) {}

    fn word(&self, _: Place, _: Bucket) -> Word {
        Word::Good
    }

    fn flush(&self) {}

    fn congested(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

/// Hubs under test. The test simulates their reactors.
struct Bench {
    hubs: Hubs,
    reactors: Vec<Arc<Mailbox<Posted>>>,
    workers: Arc<Workers>,
    wakes: Arc<AtomicU32>,
}

impl Bench {
    fn new(reactors: u16) -> Self {
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let parts = Parts { settings: Arc::default(), shared: Arc::default(), metrics };
        let (wakes, workers) = (Arc::new(AtomicU32::new(0)), Arc::new(Workers::default()));
        let count = Arc::clone(&wakes);
        let hubs = Hubs::new(&parts, reactors, move || {
            count.fetch_add(1, Ordering::Relaxed);
        });
        let reactors: Vec<_> = (0..reactors).map(|_| Arc::new(Mailbox::new(|| {}))).collect();
        hubs.attach_reactors(&reactors);
        let uplink: Arc<dyn Uplink> = workers.clone();
        hubs.attach_uplink(&uplink);
        Self { hubs, reactors, workers, wakes }
    }

    /// The first connection of a reactor.
    fn at(&self, reactor: u16) -> At {
        at(reactor, self.reactors.len())
    }

    /// Runs one round of a reactor's hub, with these events and the content of the reactor's mailbox.
    fn turn(&self, reactor: u16, mut events: Vec<Event>) -> Vec<Command> {
        let (mut posted, mut commands) = (Vec::new(), Vec::new());
        self.reactors[usize::from(reactor)].take(&mut posted);
        self.hubs.turn(reactor, 10, &mut events, &mut posted, &mut commands);
        assert!(events.is_empty() && posted.is_empty());
        commands
    }

    fn open(&self, reactor: u16) {
        let at = self.at(reactor);
        self.hubs.shared.newcomer_came();
        self.turn(reactor, vec![login(at)]);
        self.say(Kind::Connack, &connack(at.conn));
        self.turn(reactor, Vec::new());
        self.hubs.on_push_done(&[at.conn.0]);
        assert!(matches!(self.turn(reactor, Vec::new())[..], [Command::Connack(to, _, true)] if to == at));
    }

    fn say<'a>(&self, kind: Kind, body: &impl Body<'a>) {
        self.hubs.deliver(5, Place::here(0), [(kind, Encoder::default().encode(body))]);
    }
}

fn at(reactor: u16, reactors: usize) -> At {
    let conn = ConnId::new(NodeId(1), 0, counter(1, 0, reactor, u16::try_from(reactors).unwrap()));
    At { conn, slot: 0, reactor }
}

fn login(at: At) -> Event {
    let connect = Connect {
        version: 5,
        device_flag: DeviceFlag(1),
        device_id: "d".into(),
        uid: format!("u{}", at.reactor),
        token: String::new(),
        client_timestamp: 5,
        client_key: String::new(),
    };
    let bucket = Bucket::of(&connect.uid);
    Event::Login(Box::new(Login {
        at,
        connect,
        version: Version::V5,
        json: false,
        dialect: Dialect::Camel,
        id: None,
        peer: "p".into(),
        accepted_ms: 1,
        bucket,
    }))
}

fn connack(conn: ConnId) -> item::Connack<'static> {
    item::Connack {
        conn,
        reason: Reason::SUCCESS,
        device_level: DeviceLevel::MASTER,
        encrypted: false,
        time_diff_ms: 0,
        aes_key: [0; 16],
        aes_iv: [0; 16],
        server_key: "",
        salt: "",
        proven: true,
    }
}

fn send(at: At, message_id: MessageId) -> Event {
    let sent = Sent { at, client_seq: 1, flags: Flags::NONE, id: None, cost: 40, accepted_us: 7, body: Bytes::new() };
    Event::Send(SendEvent { bucket: Bucket::default(), message_id, accepted_ms: 10, sent })
}

fn sendack(message_id: MessageId) -> item::Sendack {
    item::Sendack { message_id, stored_id: message_id, message_seq: 6, reason: Reason::SUCCESS }
}

#[test]
fn what_workers_say_reaches_the_reactor_of_the_connection_alone() {
    let bench = Bench::new(REACTORS);
    (0..REACTORS).for_each(|reactor| bench.open(reactor));
    for reactor in 0..REACTORS {
        let (at, id) = (bench.at(reactor), 100 + i64::from(reactor));
        assert!(bench.turn(reactor, vec![send(at, id)]).is_empty());
        bench.say(Kind::Sendack, &sendack(id));
        bench.say(Kind::RecvOut, &item::RecvOut { conn: at.conn, frame: b"frame" });
        assert!(bench.hubs.shared.output.get() > 0, "what waits for a reactor is counted");
        for other in (0..REACTORS).filter(|other| *other != reactor) {
            assert!(bench.reactors[usize::from(other)].is_empty(), "{other} is not woken");
        }
        let commands = bench.turn(reactor, Vec::new());
        assert!(
            matches!(&commands[..], [Command::Sendack(to, _, 40, 7), Command::Write(of, frame)] if (*to, *of) == (at, at) && &frame[..] == b"frame"),
            "in their order: {commands:?}"
        );
        assert_eq!(bench.hubs.shared.output.get(), 0);
    }
    assert_eq!((bench.hubs.sessions(), bench.hubs.open_work(), bench.hubs.metrics.answers_late.get()), (3, 0, 0));
}

#[test]
fn a_frame_for_many_reaches_the_reactors_of_its_connections_and_is_not_outrun() {
    let bench = Bench::new(REACTORS);
    (0..REACTORS).for_each(|reactor| bench.open(reactor));
    let frame = vec![b'x'; usize::try_from(POSTED_BYTES_MAX).unwrap() / 3];
    let conns = [0, 2, 0].map(|reactor| bench.at(reactor).conn.0.to_le_bytes());
    assert!(bench.hubs.has_room());
    bench.say(Kind::FrameOut, &item::FrameOut { conns: &conns, frame: &frame });
    bench.say(Kind::RecvOut, &item::RecvOut { conn: bench.at(0).conn, frame: b"next" });
    assert!(!bench.hubs.has_room() && bench.reactors[1].is_empty());
    let commands = bench.turn(0, Vec::new());
    assert!(matches!(&commands[..], [Command::Write(..), Command::Write(..), Command::Write(_, next)] if &next[..] == b"next"));
    assert!(bench.hubs.has_room());
    assert!(matches!(&bench.turn(2, Vec::new())[..], [Command::Write(to, written)] if *to == bench.at(2) && *written == frame));
    assert_eq!((bench.hubs.shared.output.get(), bench.hubs.posted.get()), (0, 0));
    bench.hubs.deliver(5, Place::here(0), [(Kind::FrameOut, Bytes::from_static(&[9; 5]))]);
    assert_eq!(bench.hubs.metrics.item_errors.get(), 1);
}

#[test]
fn an_answer_is_found_when_its_place_was_taken_over() {
    let bench = Bench::new(REACTORS);
    bench.open(1);
    bench.turn(1, vec![send(bench.at(1), 7)]);
    // Overwrite the finder's entry for SEND 7 with many later SENDs.
    (8..400_000).for_each(|id| bench.hubs.finder.note_send(id, 2));
    assert_eq!(bench.hubs.finder.of_send(7), None);
    bench.say(Kind::Sendack, &sendack(7));
    assert!(bench.turn(0, Vec::new()).is_empty() && bench.turn(2, Vec::new()).is_empty());
    assert!(matches!(bench.turn(1, Vec::new())[..], [Command::Sendack(..)]));
    assert_eq!((bench.hubs.shared.output.get(), bench.hubs.metrics.answers_late.get()), (0, 0));
    // An answer that is repeated counts as late.
    bench.turn(1, vec![send(bench.at(1), 500_000)]);
    (0..2).for_each(|_| bench.say(Kind::Sendack, &sendack(500_000)));
    assert_eq!(bench.turn(1, Vec::new()).len(), 1);
    assert_eq!(bench.hubs.metrics.answers_late.get(), 1);
}

#[test]
fn a_full_link_holds_all_reactors_until_it_has_room() {
    let bench = Bench::new(REACTORS);
    bench.workers.full.store(true, Ordering::Relaxed);
    bench.hubs.shared.newcomer_came();
    bench.turn(2, vec![login(bench.at(2))]);
    assert!(bench.hubs.is_holding());
    assert_eq!(bench.wakes.load(Ordering::Relaxed), 1, "the main thread looks after it");
    bench.hubs.look_after(10);
    assert!(bench.hubs.is_holding() && bench.reactors.iter().all(|reactor| reactor.is_empty()));
    bench.workers.full.store(false, Ordering::Relaxed);
    bench.hubs.look_after(10);
    assert!(!bench.hubs.is_holding());
    for reactor in 0..REACTORS {
        assert!(matches!(bench.turn(reactor, Vec::new())[..], [Command::Resume]));
    }
}

#[test]
fn a_worker_is_greeted_with_the_sessions_of_all() {
    let bench = Bench::new(REACTORS);
    (0..REACTORS).for_each(|reactor| bench.open(reactor));
    bench.turn(1, vec![send(bench.at(1), 7)]);
    let items = bench.hubs.snapshot(Pool::Push, &|_| true);
    let kinds: Vec<Kind> = items.iter().map(|item| item.0).collect();
    assert_eq!(kinds, [Kind::SnapshotBegin, Kind::SessionUp, Kind::SessionUp, Kind::SessionUp, Kind::SnapshotEnd]);
    assert_eq!(item::Session::decode(&items[1].2).unwrap().uid, "u1", "it waits for an answer");
    assert_eq!(bench.hubs.snapshot(Pool::Push, &|_| false).len(), 2);
}

#[test]
fn answers_for_a_reactor_that_has_ended_are_taken_all_the_same() {
    let bench = Bench::new(REACTORS);
    bench.open(1);
    bench.turn(1, vec![send(bench.at(1), 7)]);
    bench.turn(1, vec![Event::Closed(bench.at(1), CloseReason::Stopping), Event::Drained(1)]);
    // The reactor with the last index only accepts connections, and has no hub.
    bench.hubs.turn(REACTORS, 10, &mut vec![Event::AcceptStopped(REACTORS), Event::Drained(REACTORS)], &mut Vec::new(), &mut Vec::new());
    bench.say(Kind::Sendack, &sendack(7));
    assert_eq!((bench.hubs.unsettled(), bench.hubs.reports().accept_stopped), (1, 1));
    bench.hubs.look_after(10);
    assert_eq!((bench.hubs.unsettled(), bench.hubs.shared.output.get()), (0, 0));
}

#[test]
fn clients_go_from_three_reactors_to_one_and_back() {
    let mut bench = Bench::new(REACTORS);
    (0..REACTORS).for_each(|reactor| bench.open(reactor));
    let conns = [0, 1, 2].map(|reactor| bench.at(reactor).conn);
    for (n, conn) in (0..).zip(conns) {
        let at = bench.at(n);
        assert_eq!(at.conn, conn);
        bench.turn(n, vec![send(at, 100 + i64::from(n))]);
    }
    for reactors in [1, 3] {
        let state = bench.hubs.pack();
        assert_eq!((state.sessions.len(), state.sends.len()), (3, 3));
        let next = Bench::new(reactors);
        let place = |n: u16| At { conn: conns[usize::from(n)], slot: 0, reactor: n % reactors };
        let places = (0..3).map(|n| (place(n).conn, place(n))).collect();
        let left = Left::read(state, &places, usize::from(reactors)).unwrap();
        next.hubs.take_over(left, (0..reactors).map(|_| Moved::default()).collect());
        for reactor in 0..reactors {
            assert!(matches!(next.turn(reactor, Vec::new())[..], [Command::Take(_)]));
        }
        bench = next;
    }
    for n in 0..3 {
        bench.say(Kind::Sendack, &sendack(100 + i64::from(n)));
        let commands = bench.turn(n, Vec::new());
        assert!(matches!(commands[..], [Command::Sendack(to, ..)] if to.conn == conns[usize::from(n)]), "{n}: {commands:?}");
    }
    assert_eq!(bench.hubs.open_work(), 0);
    assert!(bench.workers.pushed.load(Ordering::Relaxed) == 0, "workers hear of nothing");
}
