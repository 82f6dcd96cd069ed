use std::sync::atomic::{AtomicBool, AtomicU32};

use wk_link::item::{self, Body, Encoder};
use wk_link::sender::Ticket;
use wk_link::{ResponseValidity, RetainUntil};
use wk_types::{DeviceFlag, DeviceLevel, MessageId, NodeId, Reason};
use wk_wire::{Connect, Flags, Version};

use super::*;
use crate::messages::{CloseReason, ConnLocation, Login, PendingSend, SendEvent};
use crate::reactor::RestoredConns;
use crate::router::conn_counter;

const REACTORS: u16 = 3;

/// Mock of the links to the workers. It counts items, and can report that a link is full.
#[derive(Debug, Default)]
struct FakeUplink {
    item_count: AtomicU32,
    congested: AtomicBool,
}

impl Uplink for FakeUplink {
    fn send_to_user_worker(&self, _: Bucket, _: Kind, _: Bytes, _: wk_link::Attempt, _: u64) -> Option<Ticket> {
        self.item_count.fetch_add(1, Ordering::Relaxed);
        None
    }

    fn send_to_push_worker(&self, _: Bucket, _: Kind, _: Bytes, _: RetainUntil, _: u64) {
        self.item_count.fetch_add(1, Ordering::Relaxed);
    }

    fn push_owner(&self, _: Bucket) -> Option<ProcessAddr> {
        None
    }

    fn settle_user_item(&self, _: Ticket) {}

    fn response_validity(&self, _: ProcessAddr, _: Bucket) -> ResponseValidity {
        ResponseValidity::Valid
    }

    fn expedite_sends(&self) {}

    fn flush(&self) {}

    fn is_congested(&self) -> bool {
        self.congested.load(Ordering::Relaxed)
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

/// Hubs under test. The test simulates their reactors.
struct Fixture {
    hubs: Hubs,
    mailboxes: Vec<Arc<Mailbox<MailboxMessage>>>,
    uplink: Arc<FakeUplink>,
    wakes: Arc<AtomicU32>,
}

impl Fixture {
    fn new(mailboxes: u16) -> Self {
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let deps = HubDeps { settings: Arc::default(), shared: Arc::default(), metrics };
        let wakes = Arc::new(AtomicU32::new(0));
        let fake_uplink = Arc::new(FakeUplink::default());
        let count = Arc::clone(&wakes);
        let hubs = Hubs::new(&deps, mailboxes, move || {
            count.fetch_add(1, Ordering::Relaxed);
        });
        let mailboxes: Vec<_> = (0..mailboxes).map(|_| Arc::new(Mailbox::new(|| {}))).collect();
        hubs.attach_reactors(&mailboxes);
        let uplink: Arc<dyn Uplink> = fake_uplink.clone();
        hubs.attach_uplink(&uplink);
        Self { hubs, mailboxes, uplink: fake_uplink, wakes }
    }

    /// The first connection of a reactor.
    fn first_conn(&self, reactor: u16) -> ConnLocation {
        location(reactor, self.mailboxes.len())
    }

    /// Runs one round of a reactor's hub, with these events and the content of the reactor's mailbox.
    fn run_round(&self, reactor: u16, mut events: Vec<Event>) -> Vec<Command> {
        let mut messages = Vec::new();
        let mut commands = Vec::new();
        self.mailboxes[usize::from(reactor)].take_all(&mut messages);
        self.hubs.run_round(reactor, 10, &mut events, &mut messages, &mut commands);
        assert!(events.is_empty());
        assert!(messages.is_empty());
        commands
    }

    fn open_session(&self, reactor: u16) {
        let location = self.first_conn(reactor);
        self.hubs.shared.inc_pre_login_conns();
        self.run_round(reactor, vec![login(location)]);
        self.deliver(Kind::Connack, &connack(location.conn));
        self.run_round(reactor, Vec::new());
        self.hubs.on_items_received(&[location.conn.0]);
        assert!(matches!(self.run_round(reactor, Vec::new())[..], [Command::Connack(to, _, true)] if to == location));
    }

    fn deliver<'a>(&self, kind: Kind, body: &impl Body<'a>) {
        self.hubs.deliver(5, ProcessAddr::local(0), [(kind, Encoder::default().encode(body))]);
    }
}

fn location(reactor: u16, reactor_count: usize) -> ConnLocation {
    let conn = ConnId::new(NodeId(1), 0, conn_counter(1, 0, reactor, u16::try_from(reactor_count).unwrap()));
    ConnLocation { conn, index: 0, reactor }
}

fn login(location: ConnLocation) -> Event {
    let connect = Connect {
        version: 5,
        device_flag: DeviceFlag(1),
        device_id: "d".into(),
        uid: format!("u{}", location.reactor),
        token: String::new(),
        client_timestamp: 5,
        client_key: String::new(),
    };
    let bucket = Bucket::for_key(&connect.uid);
    Event::Login(Box::new(Login {
        location,
        connect,
        protocol: item::ClientProtocol::binary(Version::V5),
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
        has_valid_token: true,
    }
}

fn send(location: ConnLocation, message_id: MessageId) -> Event {
    let pending = PendingSend {
        location,
        client_seq: 1,
        flags: Flags::NONE,
        id: None,
        size_bytes: 40,
        accepted_us: 7,
        body: Bytes::new(),
    };
    Event::Send(SendEvent { bucket: Bucket::default(), message_id, accepted_ms: 10, pending })
}

fn sendack(message_id: MessageId) -> item::Sendack {
    item::Sendack { message_id, stored_id: message_id, message_seq: 6, reason: Reason::SUCCESS }
}

#[test]
fn worker_items_reach_only_the_reactor_of_their_conn() {
    let fixture = Fixture::new(REACTORS);
    (0..REACTORS).for_each(|reactor| fixture.open_session(reactor));
    for reactor in 0..REACTORS {
        let location = fixture.first_conn(reactor);
        let id = 100 + i64::from(reactor);
        assert!(fixture.run_round(reactor, vec![send(location, id)]).is_empty());
        fixture.deliver(Kind::Sendack, &sendack(id));
        fixture.deliver(Kind::FrameOut, &item::FrameOut { conns: &[location.conn.0.to_le_bytes()], frame: b"frame" });
        assert!(fixture.hubs.shared.output_budget.used_bytes() > 0, "messages in mailboxes count against the budget");
        for other in (0..REACTORS).filter(|other| *other != reactor) {
            assert!(fixture.mailboxes[usize::from(other)].is_empty(), "{other} is not woken");
        }
        let commands = fixture.run_round(reactor, Vec::new());
        assert!(
            matches!(&commands[..], [Command::Sendack(to, _, 40, 7), Command::WriteRecv(write_to, frame)] if (*to,
                *write_to) == (location, location) && &frame[..] == b"frame"),
            "in their order: {commands:?}"
        );
        assert_eq!(fixture.hubs.shared.output_budget.used_bytes(), 0);
    }
    assert_eq!(
        (fixture.hubs.session_count(), fixture.hubs.pending_requests(), fixture.hubs.metrics.late_sendacks.get()),
        (3, 0, 0)
    );
}

#[test]
fn fan_out_frame_reaches_its_reactors_in_order() {
    let fixture = Fixture::new(REACTORS);
    (0..REACTORS).for_each(|reactor| fixture.open_session(reactor));
    let frame = vec![b'x'; usize::try_from(MAILBOX_BYTES_MAX).unwrap() / 3];
    let conns = [0, 2, 0].map(|reactor| fixture.first_conn(reactor).conn.0.to_le_bytes());
    assert!(fixture.hubs.has_capacity());
    fixture.deliver(Kind::FrameOut, &item::FrameOut { conns: &conns, frame: &frame });
    fixture.deliver(Kind::FrameOut, &item::FrameOut { conns: &conns[..1], frame: b"next" });
    assert!(!fixture.hubs.has_capacity());
    assert!(fixture.mailboxes[1].is_empty());
    let commands = fixture.run_round(0, Vec::new());
    assert!(matches!(&commands[..],
            [Command::WriteRecv(..), Command::WriteRecv(..), Command::WriteRecv(_, next)] if &next[..] == b"next"));
    assert!(fixture.hubs.has_capacity());
    assert!(matches!(&fixture.run_round(2, Vec::new())[..],
            [Command::WriteRecv(to, written)] if *to == fixture.first_conn(2) && *written == frame));
    assert_eq!((fixture.hubs.shared.output_budget.used_bytes(), fixture.hubs.mailbox_budget.used_bytes()), (0, 0));
    fixture.hubs.deliver(5, ProcessAddr::local(0), [(Kind::FrameOut, Bytes::from_static(&[9; 5]))]);
    assert_eq!(fixture.hubs.metrics.item_errors.get(), 1);
}

#[test]
fn sendack_is_delivered_after_its_route_was_overwritten() {
    let fixture = Fixture::new(REACTORS);
    fixture.open_session(1);
    fixture.run_round(1, vec![send(fixture.first_conn(1), 7)]);
    // Overwrite the router's entry for SEND 7 with many later SENDs.
    (8..400_000).for_each(|id| fixture.hubs.router.record_send(id, 2));
    assert_eq!(fixture.hubs.router.route_send(7), None);
    fixture.deliver(Kind::Sendack, &sendack(7));
    assert!(fixture.run_round(0, Vec::new()).is_empty());
    assert!(fixture.run_round(2, Vec::new()).is_empty());
    assert!(matches!(fixture.run_round(1, Vec::new())[..], [Command::Sendack(..)]));
    assert_eq!((fixture.hubs.shared.output_budget.used_bytes(), fixture.hubs.metrics.late_sendacks.get()), (0, 0));
    // A response that is repeated counts as late.
    fixture.run_round(1, vec![send(fixture.first_conn(1), 500_000)]);
    (0..2).for_each(|_| fixture.deliver(Kind::Sendack, &sendack(500_000)));
    assert_eq!(fixture.run_round(1, Vec::new()).len(), 1);
    assert_eq!(fixture.hubs.metrics.late_sendacks.get(), 1);
}

#[test]
fn full_link_holds_sends_until_it_has_capacity() {
    let fixture = Fixture::new(REACTORS);
    fixture.uplink.congested.store(true, Ordering::Relaxed);
    fixture.hubs.shared.inc_pre_login_conns();
    fixture.run_round(2, vec![login(fixture.first_conn(2))]);
    assert!(fixture.hubs.is_holding_sends());
    assert_eq!(fixture.wakes.load(Ordering::Relaxed), 1, "the main thread is woken");
    fixture.hubs.maintain(10);
    assert!(fixture.hubs.is_holding_sends());
    assert!(fixture.mailboxes.iter().all(|reactor| reactor.is_empty()));
    fixture.uplink.congested.store(false, Ordering::Relaxed);
    fixture.hubs.maintain(10);
    assert!(!fixture.hubs.is_holding_sends());
    for reactor in 0..REACTORS {
        assert!(matches!(fixture.run_round(reactor, Vec::new())[..], [Command::Resume]));
    }
}

#[test]
fn snapshot_includes_sessions_of_all_hubs() {
    let fixture = Fixture::new(REACTORS);
    (0..REACTORS).for_each(|reactor| fixture.open_session(reactor));
    fixture.run_round(1, vec![send(fixture.first_conn(1), 7)]);
    let items = fixture.hubs.session_snapshot(Pool::Push, &|_| true);
    let kinds: Vec<Kind> = items.iter().map(|item| item.0).collect();
    assert_eq!(kinds, [Kind::SnapshotBegin, Kind::SessionUp, Kind::SessionUp, Kind::SessionUp, Kind::SnapshotEnd]);
    assert_eq!(item::Session::decode(&items[1].2).unwrap().uid, "u1", "it waits for an answer");
    assert_eq!(fixture.hubs.session_snapshot(Pool::Push, &|_| false).len(), 2);
}

#[test]
fn sendack_for_drained_reactor_is_still_processed() {
    let fixture = Fixture::new(REACTORS);
    fixture.open_session(1);
    fixture.run_round(1, vec![send(fixture.first_conn(1), 7)]);
    fixture.run_round(1, vec![Event::Closed(fixture.first_conn(1), CloseReason::Stopping), Event::Drained(1)]);
    // The reactor with the last index only accepts connections, and has no hub.
    fixture.hubs.run_round(
        REACTORS,
        10,
        &mut vec![Event::AcceptStopped(REACTORS), Event::Drained(REACTORS)],
        &mut Vec::new(),
        &mut Vec::new(),
    );
    fixture.deliver(Kind::Sendack, &sendack(7));
    assert_eq!((fixture.hubs.unsettled(), fixture.hubs.reports().accept_stopped), (1, 1));
    fixture.hubs.maintain(10);
    assert_eq!((fixture.hubs.unsettled(), fixture.hubs.shared.output_budget.used_bytes()), (0, 0));
}

#[test]
fn handover_from_three_reactors_to_one_and_back() {
    let mut fixture = Fixture::new(REACTORS);
    (0..REACTORS).for_each(|reactor| fixture.open_session(reactor));
    let conns = [0, 1, 2].map(|reactor| fixture.first_conn(reactor).conn);
    for (n, conn) in (0..).zip(conns) {
        let location = fixture.first_conn(n);
        assert_eq!(location.conn, conn);
        fixture.run_round(n, vec![send(location, 100 + i64::from(n))]);
    }
    for reactor_count in [1, 3] {
        let state = fixture.hubs.pack();
        assert_eq!((state.sessions.len(), state.sends.len()), (3, 3));
        let next = Fixture::new(reactor_count);
        let locate = |n: u16| ConnLocation { conn: conns[usize::from(n)], index: 0, reactor: n % reactor_count };
        let locations = (0..3).map(|n| (locate(n).conn, locate(n))).collect();
        let handover = HubsHandover::unpack(state, &locations, usize::from(reactor_count)).unwrap();
        next.hubs.restore(handover, (0..reactor_count).map(|_| RestoredConns::default()).collect());
        for reactor in 0..reactor_count {
            assert!(matches!(next.run_round(reactor, Vec::new())[..], [Command::Restore(_)]));
        }
        fixture = next;
    }
    for n in 0..3 {
        fixture.deliver(Kind::Sendack, &sendack(100 + i64::from(n)));
        let commands = fixture.run_round(n, Vec::new());
        assert!(
            matches!(commands[..], [Command::Sendack(to, ..)] if to.conn == conns[usize::from(n)]),
            "{n}: {commands:?}"
        );
    }
    assert_eq!(fixture.hubs.pending_requests(), 0);
    assert!(fixture.uplink.item_count.load(Ordering::Relaxed) == 0, "no item is sent to workers");
}
