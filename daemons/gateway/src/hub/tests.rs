use std::collections::VecDeque;

use parking_lot::Mutex;
use wk_link::Word;
use wk_link::sender::Ticket;
use wk_types::{ChannelType, DeviceFlag, DeviceLevel, Place, Reason};
use wk_wire::jsonrpc::{Dialect, Id};
use wk_wire::{Connect, ServerFrame, Version, decode_server, frame};

use super::*;

/// Items that were handed to the workers.
#[derive(Debug, Clone, Default)]
struct Sent(Arc<Mutex<SentInner>>);

#[derive(Debug, Default)]
struct SentInner {
    user: Vec<(Kind, Bytes, u64)>,
    push: Vec<(Kind, Bytes, u64)>,
    settled: Vec<u64>,
    /// Validity of the answers of user workers; `None`: they are valid.
    word: Option<Word>,
    /// Push worker of all users. `None` simulates push workers of an earlier release.
    owner: Option<Place>,
}

impl Uplink for Sent {
    fn user(&self, _: Bucket, kind: Kind, body: Bytes, _: Keep, token: u64) -> Option<Ticket> {
        let mut inner = self.0.lock();
        inner.user.push((kind, body, token));
        Some(Ticket { slot: 0, position: inner.user.len() as u64 })
    }

    fn push(&self, _: Bucket, kind: Kind, body: Bytes, _: Keep, token: u64) {
        self.0.lock().push.push((kind, body, token));
    }

    fn push_owner(&self, _: Bucket) -> Option<Place> {
        self.0.lock().owner
    }

    fn settle_user(&self, ticket: Ticket) {
        self.0.lock().settled.push(ticket.position);
    }

    fn word(&self, _: Place, _: Bucket) -> Word {
        self.0.lock().word.unwrap_or(Word::Good)
    }

    fn flush(&self) {}

    fn congested(&self) -> bool {
        false
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

struct Bench {
    hub: Hub,
    sent: Sent,
}

const AT: At = At { conn: ConnId(77), slot: 3, reactor: 0 };

impl Bench {
    fn new() -> Self {
        Self::with(Settings::default())
    }

    fn with(settings: Settings) -> Self {
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let mut hub = Hub::new(Parts { settings: Arc::new(settings), shared: Arc::default(), metrics });
        let sent = Sent::default();
        hub.attach_uplink(Arc::new(sent.clone()));
        Self { hub, sent }
    }

    fn commands(&mut self) -> VecDeque<Command> {
        let mut commands = Vec::new();
        self.hub.finish(&mut commands);
        self.exchange();
        commands.into()
    }

    /// Serializes the hub and restores it, as in a handover to a new program. Tests do this after most steps, because it must not change any result.
    fn exchange(&mut self) {
        let state = self.hub.pack();
        let Hub { settings, shared, metrics, sessions, .. } = &self.hub;
        let places = sessions.values().map(|session| (session.at.conn, session.at)).collect();
        let mut hub = Hub::new(Parts { settings: Arc::clone(settings), shared: Arc::clone(shared), metrics: metrics.clone() });
        hub.attach_uplink(Arc::new(self.sent.clone()));
        assert_eq!(hub.take_over(Left::read(state, &places).unwrap()), []);
        self.hub = hub;
    }

    fn login(&mut self, version: u8, json: bool) {
        let connect = Connect {
            version,
            device_flag: DeviceFlag(1),
            device_id: "d".into(),
            uid: "ann".into(),
            token: "t".into(),
            client_timestamp: 5,
            client_key: String::new(),
        };
        self.hub.shared.newcomer_came();
        self.hub.on_event(Event::Login(Box::new(Login {
            at: AT,
            connect,
            version: Version::negotiate(version),
            json,
            dialect: Dialect::Camel,
            id: json.then(|| Id::string("1")),
            peer: "p".into(),
            accepted_ms: 1,
            bucket: Bucket::of("ann"),
        })));
    }

    fn connack(&mut self, reason: Reason) {
        self.answer_connect(reason, true);
    }

    fn answer_connect(&mut self, reason: Reason, proven: bool) {
        let body = Encoder::default().encode(&item::Connack {
            conn: AT.conn,
            reason,
            device_level: DeviceLevel::MASTER,
            encrypted: true,
            time_diff_ms: 9,
            aes_key: [1; 16],
            aes_iv: [2; 16],
            server_key: "sk",
            salt: "salt",
            proven,
        });
        self.hub.on_heard(Heard::Item(Place::here(0), Kind::Connack, body));
    }

    fn open(&mut self, version: u8, json: bool) {
        self.login(version, json);
        self.connack(Reason::SUCCESS);
        self.hub.on_received(AT.conn.0);
        self.commands();
    }

    fn send(&mut self, message_id: i64, id: Option<&str>) {
        let body = Encoder::default().encode(&item::Send {
            conn: AT.conn,
            message_id,
            accepted_ms: 1_000,
            flags: 2,
            setting: 0,
            client_seq: 11,
            expire: 0,
            channel_type: ChannelType::PERSON,
            uid: "ann",
            channel_id: "ben",
            client_msg_no: "no-1",
            stream_no: "",
            topic: "",
            msg_key: "",
            payload: b"x",
        });
        let id = id.map(|id| Box::new(Id::string(id)));
        let sent =
            crate::exchange::Sent { at: AT, client_seq: 11, flags: wk_wire::Flags::from_byte(2), id, cost: 40, accepted_us: 7, body };
        self.hub.on_event(Event::Send(SendEvent { bucket: Bucket::of("ann"), message_id, accepted_ms: 1_000, sent }));
    }

    fn sendack(&mut self, message_id: i64) {
        self.hub.on_item(Place::here(0), Kind::Sendack, &Encoder::default().encode(&ack(message_id)));
    }
}

fn ack(message_id: i64) -> item::Sendack {
    item::Sendack { message_id, stored_id: message_id + 100, message_seq: 6, reason: Reason::SUCCESS }
}

/// Checks that `bytes` is exactly one frame, and passes the decoded frame to `check`.
fn decoded(bytes: &Bytes, version: Version, check: impl FnOnce(ServerFrame<'_>)) {
    let (head, total) = frame::split(bytes, 1 << 20).unwrap().unwrap();
    assert_eq!(total, bytes.len());
    check(decode_server(&head, head.body(bytes).unwrap(), version).unwrap());
}

#[test]
fn connack_waits_for_the_push_worker() {
    let mut bench = Bench::new();
    bench.login(5, false);
    assert_eq!(bench.sent.0.lock().user[0].0, Kind::Connect);
    bench.connack(Reason::SUCCESS);
    assert!(bench.commands().is_empty());
    let (kind, body, token) = bench.sent.0.lock().push[0].clone();
    assert_eq!((kind, token), (Kind::SessionUp, AT.conn.0));
    let session = item::Session::decode(&body).unwrap();
    assert_eq!((session.uid, session.aes_key, session.device_level), ("ann", [1; 16], DeviceLevel::MASTER));
    bench.hub.on_received(AT.conn.0);
    let Some(Command::Connack(AT, frame, true)) = bench.commands().pop_front() else { panic!("no connack") };
    decoded(&frame, Version::V5, |frame| {
        let ServerFrame::Connack(connack) = frame else { panic!("not a connack") };
        assert_eq!((connack.server_version, connack.time_diff, connack.salt.as_str()), (5, 9, "salt"));
    });
    // A replayed answer changes nothing.
    bench.connack(Reason::SUCCESS);
    bench.hub.on_received(AT.conn.0);
    assert!(bench.commands().is_empty());
}

#[test]
fn a_refusal_is_written_in_the_layout_of_the_version_and_not_told_to_the_workers() {
    let mut bench = Bench::new();
    bench.login(2, false);
    bench.connack(Reason::BAN);
    let Some(Command::Connack(AT, frame, false)) = bench.commands().pop_front() else { panic!("no connack") };
    assert_eq!(frame.first(), Some(&0x20));
    bench.hub.on_event(Event::Closed(AT, CloseReason::Refused));
    assert_eq!(bench.sent.0.lock().user.len(), 1);
    assert!(bench.sent.0.lock().push.is_empty());

    bench.login(5, true);
    bench.connack(Reason::BAN);
    let Some(Command::Connack(AT, frame, false)) = bench.commands().pop_front() else { panic!("no connack") };
    assert_eq!(&frame[..], br#"{"jsonrpc":"2.0","id":"1","error":{"code":19,"message":"ReasonBan"}}"#);
}

#[test]
fn a_login_that_cannot_be_served_now_is_no_refusal() {
    for json in [false, true] {
        let mut bench = Bench::new();
        bench.login(5, json);
        bench.connack(Reason::SYSTEM_ERROR);
        assert!(matches!(bench.commands().pop_front(), Some(Command::Close(AT, CloseReason::Refused))));
        assert!(bench.commands().is_empty());
    }
}

#[test]
fn a_recv_that_overtakes_the_receipt_opens_the_session_first() {
    let mut bench = Bench::new();
    bench.login(5, false);
    bench.connack(Reason::SUCCESS);
    bench.hub.on_heard(Heard::Frame(Bytes::from_static(b"\x50frame"), vec![AT.conn].into()));
    let commands = bench.commands();
    assert!(matches!(&commands[0], Command::Connack(AT, _, true)));
    assert!(matches!(&commands[1], Command::Write(AT, frame) if &frame[..] == b"\x50frame"));
}

#[test]
fn payloads_are_encrypted_for_binary_clients_with_keys() {
    let recv = wk_wire::RecvRef {
        flags: wk_wire::Flags::RED_DOT,
        setting: wk_wire::Setting::TOPIC,
        msg_key: "",
        from_uid: "ben",
        channel_id: "g1",
        channel_type: ChannelType::GROUP,
        expire: 0,
        client_msg_no: "no-1",
        stream: wk_wire::StreamRef::default(),
        message_id: 8,
        message_seq: 9,
        timestamp: 10,
        topic: "t",
        payload: b"hello",
    };
    for (number, version) in [(1, Version::V1), (4, Version::V4), (5, Version::V5), (6, Version::V6)] {
        let mut bench = Bench::new();
        bench.open(number, false);
        let mut frame = Vec::new();
        wk_wire::encode::recv(&mut frame, &recv, version).unwrap();
        // The second connection is gone.
        bench.hub.on_heard(Heard::Frame(frame.into(), [AT.conn, ConnId(78)].into()));
        let mut commands = bench.commands();
        let Some(Command::Write(AT, frame)) = commands.pop_front() else { panic!("no recv") };
        assert_eq!((commands.len(), bench.hub.metrics.output_orphans.get()), (0, 1));
        let (sealed, mut plain) = (wk_wire::decode_recv(&frame, version).unwrap(), Vec::new());
        bench.hub.session(AT.conn).unwrap().keys().unwrap().open_recv(&sealed, &mut plain).unwrap();
        assert_eq!((&plain[..], wk_wire::RecvRef { msg_key: "", payload: b"hello", ..sealed }), (&b"hello"[..], recv));
    }
    // EVENTs and JSON texts are not encrypted.
    for (json, frame) in [(false, &b"\xc0\x00"[..]), (true, br#"{"method":"recv"}"#)] {
        let mut bench = Bench::new();
        bench.open(5, json);
        bench.hub.on_heard(Heard::Frame(frame.into(), vec![AT.conn].into()));
        assert!(matches!(&bench.commands()[0], Command::Write(AT, written) if written == frame));
    }
}

#[test]
fn recvacks_of_a_turn_go_together_and_before_the_end_of_their_connection() {
    let receipt = |message_id| item::Receipt { conn: AT.conn, message_id, message_seq: 9 };
    let told = |owner| {
        let mut bench = Bench::new();
        bench.open(5, false);
        bench.sent.0.lock().owner = owner;
        bench.sent.0.lock().push.clear();
        for id in [1, 2] {
            bench.hub.on_event(Event::Recvack(Bucket::of("ann"), receipt(id)));
        }
        bench.hub.on_event(Event::Closed(AT, CloseReason::Peer));
        bench.hub.on_event(Event::Recvack(Bucket::of("ann"), receipt(3)));
        assert!(bench.hub.finish(&mut Vec::new()), "the links are flushed");
        std::mem::take(&mut bench.sent.0.lock().push)
    };
    let items = told(Some(Place::here(0)));
    assert_eq!(items.iter().map(|item| item.0).collect::<Vec<_>>(), [Kind::Receipts, Kind::SessionDown, Kind::Receipts]);
    assert_eq!(item::Receipt::all(&items[0].1).collect::<Vec<_>>(), [receipt(1), receipt(2)]);
    let items = told(None);
    assert_eq!(items.iter().map(|item| item.0).collect::<Vec<_>>(), [Kind::Recvack, Kind::Recvack, Kind::SessionDown, Kind::Recvack]);
    assert_eq!(item::Recvack::decode(&items[3].1).unwrap().message_id, 3);
}

#[test]
fn a_recv_is_written_however_much_waits_for_others() {
    let mut bench = Bench::new();
    bench.open(5, false);
    bench.hub.shared.output.add(2 * usize::try_from(crate::limits::OUTPUT_TOTAL_BYTES_MAX).unwrap());
    let body = Encoder::default().encode(&item::RecvOut { conn: AT.conn, frame: b"\x50frame" });
    bench.hub.on_item(Place::here(0), Kind::RecvOut, &body);
    assert!(matches!(&bench.commands()[0], Command::Write(AT, frame) if &frame[..] == b"\x50frame"));
}

#[test]
fn a_sendack_answers_once_and_settles() {
    let mut bench = Bench::new();
    bench.open(6, false);
    bench.send(1, None);
    // A worker of an earlier release sends a `LongSendack`, which has the same effect as a `Sendack`.
    let long = item::LongSendack { conn: AT.conn, ack: ack(1), client_msg_no: "no-1" };
    bench.hub.on_item(Place::here(0), Kind::LongSendack, &Encoder::default().encode(&long));
    bench.sendack(1);
    let mut commands = bench.commands();
    let Some(Command::Sendack(AT, frame, 40, 7)) = commands.pop_front() else { panic!("no sendack") };
    assert!(commands.is_empty());
    decoded(&frame, Version::V6, |frame| {
        let ServerFrame::Sendack(ack) = frame else { panic!("not a sendack") };
        assert_eq!((ack.message_id, ack.message_seq, ack.client_seq, ack.client_msg_no, ack.flags.get()), (101, 6, 11, "no-1", 2));
    });
    assert_eq!(bench.sent.0.lock().settled, [2]);
}

#[test]
fn a_deadline_is_answered_with_reason_15_and_the_late_answer_settles() {
    let mut bench = Bench::new();
    bench.open(5, true);
    bench.send(1, Some("q"));
    bench.hub.expire(5_999);
    assert!(bench.commands().is_empty());
    bench.hub.expire(6_000);
    let Some(Command::Sendack(AT, frame, 40, 7)) = bench.commands().pop_front() else { panic!("no answer") };
    assert_eq!(
        &frame[..],
        br#"{"jsonrpc":"2.0","id":"q","result":{"header":{"redDot":true},"messageId":"1","messageSeq":0,"reasonCode":15}}"#
    );
    bench.sendack(1);
    assert!(bench.commands().is_empty());
    assert_eq!(bench.sent.0.lock().settled, [2]);
}

#[test]
fn a_closed_session_is_told_to_both_pools() {
    let mut bench = Bench::new();
    bench.open(5, false);
    bench.hub.on_event(Event::Closed(AT, CloseReason::Peer));
    let sent = bench.sent.0.lock();
    assert_eq!(sent.user.last().unwrap().0, Kind::Closed);
    assert_eq!(sent.push.last().unwrap().0, Kind::SessionDown);
}

#[test]
fn workers_are_told_of_authenticated_sessions_first_of_those_that_wait() {
    let mut bench = Bench::new();
    let told = |bench: &mut Bench, owned| bench.hub.sessions_of(Pool::Push, &|_| owned).map(|items| items.len());
    bench.login(5, false);
    assert_eq!(told(&mut bench, true), [0, 0]);
    bench.connack(Reason::SUCCESS);
    assert_eq!(told(&mut bench, true), [0, 1]);
    assert_eq!(told(&mut bench, false), [0, 0]);
    bench.send(1, None);
    assert_eq!(told(&mut bench, true), [1, 0]);
}

#[test]
fn poison_is_answered() {
    let mut bench = Bench::new();
    bench.open(5, false);
    bench.send(1, None);
    let body = bench.sent.0.lock().user[1].1.clone();
    bench.hub.on_poison(&Poisoned { slot: 0, kind: Kind::Send, bucket: Bucket::of("ann"), body, token: 1 });
    let Some(Command::Sendack(AT, frame, ..)) = bench.commands().pop_front() else { panic!("no answer") };
    decoded(&frame, Version::V5, |frame| {
        let ServerFrame::Sendack(ack) = frame else { panic!("not a sendack") };
        assert_eq!(ack.reason, Reason::SYSTEM_ERROR);
    });
    let body = bench.sent.0.lock().user[0].1.clone();
    bench.hub.on_poison(&Poisoned { slot: 0, kind: Kind::Connect, bucket: Bucket::of("ann"), body, token: 0 });
    assert!(matches!(bench.commands().pop_front(), Some(Command::Close(AT, CloseReason::Refused))));
}

#[test]
fn kick_writes_a_disconnect_first() {
    let mut bench = Bench::new();
    bench.open(5, false);
    let kick = item::Kick { conn: AT.conn, disconnect: Some(Reason::CONNECT_KICK), text: "bye", close_after_ms: 2_000 };
    bench.hub.on_item(Place::here(0), Kind::Kick, &Encoder::default().encode(&kick));
    let Some(Command::Kick(AT, frame, 2_000)) = bench.commands().pop_front() else { panic!("no kick") };
    decoded(&frame, Version::V5, |frame| assert!(matches!(frame, ServerFrame::Disconnect(d) if d.text == "bye")));
}

#[test]
fn a_subscription_is_answered_when_the_push_worker_knows_it_and_repeated_with_the_session() {
    let mut bench = Bench::new();
    bench.open(5, false);
    let subscribe = |bench: &mut Bench, channel_id: &str, action| {
        let sub = wk_wire::Sub {
            setting: wk_wire::Setting::NONE,
            sub_no: "n".into(),
            channel_id: channel_id.into(),
            channel_type: ChannelType::DATA,
            action,
            param: String::new(),
        };
        bench.hub.on_event(Event::Sub(Box::new(crate::exchange::SubEvent { at: AT, sub, id: None })));
        let (kind, body, token) = bench.sent.0.lock().push.last().cloned().unwrap();
        assert_eq!(item::Subscription::decode(&body).unwrap(), item::Subscription { conn: AT.conn, channel_id });
        assert!(bench.commands().is_empty(), "it is not known yet");
        bench.hub.on_received(token);
        let Some(Command::Suback(_, frame)) = bench.commands().pop_front() else { panic!("no answer") };
        assert_eq!((frame[0] >> 4, frame.last()), (11, Some(&Reason::SUCCESS.0)));
        kind
    };
    assert_eq!(subscribe(&mut bench, "d1", wk_wire::SubAction::SUBSCRIBE), Kind::Subscribe);
    assert_eq!(subscribe(&mut bench, "d2", wk_wire::SubAction::SUBSCRIBE), Kind::Subscribe);
    assert_eq!(subscribe(&mut bench, "d1", wk_wire::SubAction::UNSUBSCRIBE), Kind::Unsubscribe);
    let kinds = |items: [Vec<Told>; 2]| items.into_iter().flatten().map(|(kind, ..)| kind).collect::<Vec<_>>();
    assert_eq!(kinds(bench.hub.sessions_of(Pool::Push, &|_| true)), [Kind::SessionUp, Kind::Subscribe]);
    assert_eq!(kinds(bench.hub.sessions_of(Pool::User, &|_| true)), [Kind::SessionUp]);
    subscribe(&mut bench, "d2", wk_wire::SubAction::UNSUBSCRIBE);
    assert!(bench.hub.session(AT.conn).unwrap().channels.is_none());
}

#[test]
fn who_asks_for_edits_is_told_when_they_come() {
    for json in [false, true] {
        let mut bench = Bench::new();
        bench.open(5, json);
        let sub = wk_wire::Sub {
            setting: wk_wire::Setting::NONE,
            sub_no: String::new(),
            channel_id: "#message_updates".into(),
            channel_type: ChannelType::DATA,
            action: wk_wire::SubAction::SUBSCRIBE,
            param: String::new(),
        };
        bench.hub.on_event(Event::Sub(Box::new(crate::exchange::SubEvent { at: AT, sub, id: None })));
        let token = bench.sent.0.lock().push.last().unwrap().2;
        assert!(bench.commands().is_empty(), "the push worker does not know it yet");
        bench.hub.on_received(token);
        let Some(Command::Suback(AT, frame)) = bench.commands().pop_front() else { panic!("no answer") };
        if json {
            let text = String::from_utf8(frame.to_vec()).unwrap();
            assert!(text.contains(r#""type":"message_updates.ready""#) && text.contains(r#""data":"{\"enabled\":true}""#), "{text}");
        } else {
            decoded(&frame, Version::V5, |frame| {
                let ServerFrame::Event(event) = frame else { panic!("not an event") };
                assert_eq!((event.kind, event.data), ("message_updates.ready", &br#"{"enabled":true}"#[..]));
            });
        }
        // The subscription survives a handover, and is sent to a new push worker together with the session.
        let again = bench.hub.sessions_of(Pool::Push, &|_| true).into_iter().flatten().last().unwrap();
        assert_eq!(item::Subscription::decode(&again.2).unwrap().channel_id, "#message_updates");
    }
}

#[test]
fn a_visitor_without_a_token_subscribes_to_nothing() {
    for (proven, answer) in [(false, Some(Reason::AUTH_FAIL)), (true, None)] {
        let visitors = wk_types::visitors::Visitors::with_suffix("nn");
        let mut bench = Bench::with(Settings { visitors, ..Settings::default() });
        bench.login(5, false);
        bench.answer_connect(Reason::SUCCESS, proven);
        bench.hub.on_received(AT.conn.0);
        bench.commands();
        let sub = wk_wire::Sub {
            setting: wk_wire::Setting::NONE,
            sub_no: "n".into(),
            channel_id: "prices".into(),
            channel_type: ChannelType::DATA,
            action: wk_wire::SubAction::SUBSCRIBE,
            param: String::new(),
        };
        bench.hub.on_event(Event::Sub(Box::new(crate::exchange::SubEvent { at: AT, sub, id: None })));
        let told = bench.commands().pop_front().map(|command| {
            let Command::Suback(_, frame) = command else { panic!("{command:?}") };
            Reason(*frame.last().unwrap())
        });
        assert_eq!(told, answer, "proven: {proven}");
    }
}

#[test]
fn answers_that_an_earlier_program_left_are_given_and_what_is_lost_is_told() {
    let mut bench = Bench::new();
    bench.open(5, false);
    let mut state = bench.hub.pack();
    state.answers.push(wk_proto::gateway::v1::SubState { token: 0, conn: AT.conn.0, answer: Bytes::from_static(b"suback") });
    let lost = bench.hub.take_over(Left::read(state, &[(AT.conn, AT)].into_iter().collect()).unwrap());
    assert_eq!(lost, []);
    assert!(matches!(bench.commands().pop_front(), Some(Command::Suback(AT, frame)) if &frame[..] == b"suback"));
    // A session whose socket was not handed over is reported as lost.
    let lost = bench.hub.take_over(Left::read(bench.hub.pack(), &crate::session::Places::default()).unwrap());
    assert_eq!(lost.iter().map(|at| at.conn).collect::<Vec<_>>(), [AT.conn]);
}

#[test]
fn an_answer_that_may_be_another_hubs_is_looked_up_and_not_counted_as_late() {
    let mut bench = Bench::new();
    bench.open(5, false);
    bench.send(1, None);
    for id in [2, 1] {
        let body = Encoder::default().encode(&ack(id));
        bench.hub.on_heard(Heard::AnySendack(body));
    }
    assert!(matches!(bench.commands().pop_front(), Some(Command::Sendack(AT, ..))));
    assert_eq!(bench.hub.metrics.answers_late.get(), 0);
}

#[test]
fn the_next_owner_hears_of_a_login_that_an_earlier_one_has_answered() {
    for word in [Word::Void, Word::Last] {
        let mut bench = Bench::new();
        bench.login(5, false);
        bench.sent.0.lock().word = Some(word);
        bench.connack(Reason::SUCCESS);
        assert!(bench.hub.session(AT.conn).is_some(), "its CONNECT may be settled: no other answer comes");
        let told = |bench: &Bench| bench.sent.0.lock().user.last().map(|(kind, ..)| *kind);
        assert_eq!(told(&bench), Some(Kind::SessionUp), "{word:?}");
    }
}

#[test]
fn an_earlier_owner_refuses_no_client() {
    let mut bench = Bench::new();
    bench.login(5, false);
    bench.sent.0.lock().word = Some(Word::Void);
    bench.connack(Reason::SYSTEM_ERROR);
    assert!(bench.commands().is_empty());
    bench.sent.0.lock().word = None;
    bench.connack(Reason::SUCCESS);
    assert!(bench.hub.session(AT.conn).is_some(), "the owner lets it in");
}
