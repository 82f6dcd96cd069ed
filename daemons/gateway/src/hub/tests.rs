use std::collections::VecDeque;

use parking_lot::Mutex;
use wk_link::ResponseValidity;
use wk_link::sender::Ticket;
use wk_types::{ChannelType, DeviceFlag, DeviceLevel, ProcessAddr, Reason};
use wk_wire::jsonrpc::Id;
use wk_wire::{Connect, ServerFrame, Version, decode_server, frame};

use super::*;
use crate::messages::Login;

mod logins;
mod pacing;
mod sends;
mod subscriptions;

/// Items that were handed to the workers.
#[derive(Debug, Clone, Default)]
struct FakeUplink(Arc<Mutex<UplinkState>>);

#[derive(Debug, Default)]
struct UplinkState {
    user_items: Vec<(Kind, Bytes, u64)>,
    push_items: Vec<(Kind, Bytes, u64)>,
    settled: Vec<u64>,
    is_expedited: bool,
    /// Validity of the responses of user workers; `None`: they are valid.
    validity: Option<ResponseValidity>,
    /// Push worker of all users. `None`: the buckets are moving.
    push_owner: Option<ProcessAddr>,
}

impl Uplink for FakeUplink {
    fn send_to_user_worker(
        &self,
        _: Bucket,
        kind: Kind,
        body: Bytes,
        _: wk_link::Attempt,
        token: u64,
    ) -> Option<Ticket> {
        let mut inner = self.0.lock();
        inner.user_items.push((kind, body, token));
        Some(Ticket { raw_addr: 0, position: inner.user_items.len() as u64 })
    }

    fn send_to_push_worker(&self, _: Bucket, kind: Kind, body: Bytes, _: RetainUntil, token: u64) {
        self.0.lock().push_items.push((kind, body, token));
    }

    fn push_owner(&self, _: Bucket) -> Option<ProcessAddr> {
        self.0.lock().push_owner
    }

    fn settle_user_item(&self, ticket: Ticket) {
        self.0.lock().settled.push(ticket.position);
    }

    fn response_validity(&self, _: ProcessAddr, _: Bucket) -> ResponseValidity {
        self.0.lock().validity.unwrap_or(ResponseValidity::Valid)
    }

    fn expedite_sends(&self) {
        self.0.lock().is_expedited = true;
    }

    fn flush(&self) {}

    fn is_congested(&self) -> bool {
        false
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

struct Fixture {
    hub: Hub,
    uplink: FakeUplink,
}

const LOCATION: ConnLocation = ConnLocation { conn: ConnId(77), index: 3, reactor: 0 };

impl Fixture {
    fn new() -> Self {
        Self::with_settings(Settings::default())
    }

    fn with_settings(settings: Settings) -> Self {
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        let mut hub = Hub::new(HubDeps { settings: Arc::new(settings), shared: Arc::default(), metrics }, 1);
        let uplink = FakeUplink::default();
        hub.attach_uplink(Arc::new(uplink.clone()));
        Self { hub, uplink }
    }

    fn take_commands(&mut self) -> VecDeque<Command> {
        let mut commands = Vec::new();
        self.hub.finish_round(&mut commands);
        self.simulate_reexec();
        commands.into()
    }

    /// Serializes the hub and restores it, as in a reexec to a new program. Tests do this after most steps, because it
    /// must not change any result.
    fn simulate_reexec(&mut self) {
        let state = self.hub.pack();
        let Hub { settings, shared, metrics, sessions, .. } = &self.hub;
        let locations = sessions.values().map(|session| (session.location.conn, session.location)).collect();
        let mut hub = Hub::new(
            HubDeps { settings: Arc::clone(settings), shared: Arc::clone(shared), metrics: metrics.clone() },
            1,
        );
        hub.attach_uplink(Arc::new(self.uplink.clone()));
        assert_eq!(hub.restore(HubHandover::unpack(state, &locations).unwrap()), []);
        self.hub = hub;
    }

    fn login(&mut self, version: u8, json: bool) {
        self.login_at(LOCATION, version, json);
    }

    fn login_at(&mut self, location: ConnLocation, version: u8, json: bool) {
        let connect = Connect {
            version,
            device_flag: DeviceFlag(1),
            device_id: "d".into(),
            uid: "ann".into(),
            token: "t".into(),
            client_timestamp: 5,
            client_key: String::new(),
        };
        let protocol = item::ClientProtocol::binary(Version::negotiate(version));
        self.hub.shared.inc_pre_login_conns();
        self.hub.on_event(Event::Login(Box::new(Login {
            location,
            connect,
            protocol: if json { protocol.to_json_rpc() } else { protocol },
            id: json.then(|| Id::string("1")),
            peer: "p".into(),
            accepted_ms: 1,
            bucket: Bucket::for_key("ann"),
        })));
    }

    fn connack(&mut self, reason: Reason) {
        self.connack_with_token(reason, true);
    }

    fn connack_with_token(&mut self, reason: Reason, has_valid_token: bool) {
        let body = Encoder::default().encode(&item::Connack {
            conn: LOCATION.conn,
            reason,
            device_level: DeviceLevel::MASTER,
            encrypted: true,
            time_diff_ms: 9,
            aes_key: [1; 16],
            aes_iv: [2; 16],
            server_key: "sk",
            salt: "salt",
            has_valid_token,
        });
        self.hub.on_worker_message(WorkerMessage::Item(ProcessAddr::local(0), Kind::Connack, body));
    }

    fn open_session(&mut self, version: u8, json: bool) {
        self.login(version, json);
        self.connack(Reason::SUCCESS);
        self.hub.on_item_received(PushToken::Session(LOCATION.conn));
        self.take_commands();
    }

    fn send(&mut self, message_id: i64, id: Option<&str>) {
        let body = Encoder::default().encode(&item::Send {
            conn: LOCATION.conn,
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
        let pending = crate::messages::PendingSend {
            location: LOCATION,
            client_seq: 11,
            flags: wk_wire::Flags::from_byte(2),
            id,
            size_bytes: 40,
            accepted_us: 7,
            body,
        };
        self.hub.on_event(Event::Send(SendEvent {
            bucket: Bucket::for_key("ann"),
            message_id,
            accepted_ms: 1_000,
            pending,
        }));
    }

    fn sendack(&mut self, message_id: i64) {
        self.hub.on_item(ProcessAddr::local(0), Kind::Sendack, &Encoder::default().encode(&ack(message_id)));
    }
}

fn ack(message_id: i64) -> item::Sendack {
    item::Sendack { message_id, stored_id: message_id + 100, message_seq: 6, reason: Reason::SUCCESS }
}

/// Checks that `bytes` is exactly one frame, and passes the decoded frame to `check`.
fn check_frame(bytes: &Bytes, version: Version, check: impl FnOnce(ServerFrame<'_>)) {
    let (head, total) = frame::split(bytes, 1 << 20).unwrap().unwrap();
    assert_eq!(total, bytes.len());
    check(decode_server(&head, head.body(bytes).unwrap(), version).unwrap());
}

#[test]
fn connack_waits_for_the_push_worker() {
    let mut fixture = Fixture::new();
    fixture.login(5, false);
    assert_eq!(fixture.uplink.0.lock().user_items[0].0, Kind::Connect);
    fixture.connack(Reason::SUCCESS);
    assert!(fixture.take_commands().is_empty());
    let (kind, body, token) = fixture.uplink.0.lock().push_items[0].clone();
    assert_eq!((kind, token), (Kind::SessionUp, LOCATION.conn.0));
    let session = item::Session::decode(&body).unwrap();
    assert_eq!((session.uid, session.aes_key, session.device_level), ("ann", [1; 16], DeviceLevel::MASTER));
    fixture.hub.on_item_received(PushToken::Session(LOCATION.conn));
    let Some(Command::Connack(LOCATION, frame, true)) = fixture.take_commands().pop_front() else {
        panic!("no connack")
    };
    check_frame(&frame, Version::V5, |frame| {
        let ServerFrame::Connack(connack) = frame else { panic!("not a connack") };
        assert_eq!((connack.server_version, connack.time_diff, connack.salt.as_str()), (5, 9, "salt"));
    });
    // A replayed response changes nothing.
    fixture.connack(Reason::SUCCESS);
    fixture.hub.on_item_received(PushToken::Session(LOCATION.conn));
    assert!(fixture.take_commands().is_empty());
}

#[test]
fn refusal_uses_client_version_and_is_not_sent_to_workers() {
    let mut fixture = Fixture::new();
    fixture.login(2, false);
    fixture.connack(Reason::BAN);
    let Some(Command::Connack(LOCATION, frame, false)) = fixture.take_commands().pop_front() else {
        panic!("no connack")
    };
    assert_eq!(frame.first(), Some(&0x20));
    fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::Refused));
    assert_eq!(fixture.uplink.0.lock().user_items.len(), 1);
    assert!(fixture.uplink.0.lock().push_items.is_empty());

    fixture.login(5, true);
    fixture.connack(Reason::BAN);
    let Some(Command::Connack(LOCATION, frame, false)) = fixture.take_commands().pop_front() else {
        panic!("no connack")
    };
    assert_eq!(&frame[..], br#"{"jsonrpc":"2.0","id":"1","error":{"code":19,"message":"ReasonBan"}}"#);
}

#[test]
fn system_error_on_login_closes_the_connection() {
    for json in [false, true] {
        let mut fixture = Fixture::new();
        fixture.login(5, json);
        fixture.connack(Reason::SYSTEM_ERROR);
        assert!(matches!(fixture.take_commands().pop_front(), Some(Command::Close(LOCATION, CloseReason::Refused))));
        assert!(fixture.take_commands().is_empty());
    }
}

#[test]
fn recv_before_session_confirmation_writes_connack_first() {
    let mut fixture = Fixture::new();
    fixture.login(5, false);
    fixture.connack(Reason::SUCCESS);
    fixture.hub.on_worker_message(WorkerMessage::Frame(Bytes::from_static(b"\x50frame"), vec![LOCATION.conn].into()));
    let commands = fixture.take_commands();
    assert!(matches!(&commands[0], Command::Connack(LOCATION, _, true)));
    assert!(matches!(&commands[1], Command::WriteRecv(LOCATION, frame) if &frame[..] == b"\x50frame"));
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
    for (version_byte, version) in [(1, Version::V1), (4, Version::V4), (5, Version::V5), (6, Version::V6)] {
        let mut fixture = Fixture::new();
        fixture.open_session(version_byte, false);
        let mut frame = Vec::new();
        wk_wire::encode::recv(&mut frame, &recv, version).unwrap();
        // The second connection is gone.
        fixture.hub.on_worker_message(WorkerMessage::Frame(frame.into(), [LOCATION.conn, ConnId(78)].into()));
        let mut commands = fixture.take_commands();
        let Some(Command::WriteRecv(LOCATION, frame)) = commands.pop_front() else { panic!("no recv") };
        assert_eq!((commands.len(), fixture.hub.metrics.output_orphans.get()), (0, 1));
        let encrypted = wk_wire::decode_recv(&frame, version).unwrap();
        let mut plaintext = Vec::new();
        fixture.hub.session(LOCATION.conn).unwrap().keys().unwrap().open_recv(&encrypted, &mut plaintext).unwrap();
        assert_eq!(
            (&plaintext[..], wk_wire::RecvRef { msg_key: "", payload: b"hello", ..encrypted }),
            (&b"hello"[..], recv)
        );
    }
    // EVENTs and JSON texts are not encrypted.
    for (json, frame) in [(false, &b"\xc0\x00"[..]), (true, br#"{"method":"recv"}"#)] {
        let mut fixture = Fixture::new();
        fixture.open_session(5, json);
        fixture.hub.on_worker_message(WorkerMessage::Frame(frame.into(), vec![LOCATION.conn].into()));
        assert!(matches!(&fixture.take_commands()[0], Command::WriteRecv(LOCATION, written) if written == frame));
    }
}

#[test]
fn recvacks_are_batched_and_sent_before_session_down() {
    let receipt = |message_id| item::Receipt { conn: LOCATION.conn, message_id, message_seq: 9 };
    let push_items = |push_owner| {
        let mut fixture = Fixture::new();
        fixture.open_session(5, false);
        fixture.uplink.0.lock().push_owner = push_owner;
        fixture.uplink.0.lock().push_items.clear();
        for id in [1, 2] {
            fixture.hub.on_event(Event::Recvack(Bucket::for_key("ann"), receipt(id)));
        }
        fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::PeerClosed));
        fixture.hub.on_event(Event::Recvack(Bucket::for_key("ann"), receipt(3)));
        assert!(fixture.hub.finish_round(&mut Vec::new()), "the links are flushed");
        std::mem::take(&mut fixture.uplink.0.lock().push_items)
    };
    let items = push_items(Some(ProcessAddr::local(0)));
    assert_eq!(
        items.iter().map(|item| item.0).collect::<Vec<_>>(),
        [Kind::Receipts, Kind::SessionDown, Kind::Receipts]
    );
    assert_eq!(item::Receipt::decode_all(&items[0].1).collect::<Vec<_>>(), [receipt(1), receipt(2)]);
    assert_eq!(push_items(None), items);
}

#[test]
fn recvacks_of_moving_buckets_are_not_mixed() {
    let mut fixture = Fixture::new();
    fixture.uplink.0.lock().push_owner = None;
    for (uid, message_id) in [("ann", 1), ("ben", 2), ("ann", 3)] {
        let receipt = item::Receipt { conn: LOCATION.conn, message_id, message_seq: 9 };
        fixture.hub.on_event(Event::Recvack(Bucket::for_key(uid), receipt));
    }
    fixture.hub.finish_round(&mut Vec::new());
    let items = std::mem::take(&mut fixture.uplink.0.lock().push_items);
    let mut ids: Vec<Vec<_>> = items
        .iter()
        .map(|item| item::Receipt::decode_all(&item.1).map(|receipt| receipt.message_id).collect())
        .collect();
    ids.sort();
    assert_eq!(ids, [vec![1, 3], vec![2]]);
}

#[test]
fn recv_is_written_even_over_the_output_budget() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    fixture.hub.shared.output_budget.add(2 * crate::limits::OUTPUT_TOTAL_BYTES_MAX.full());
    fixture.hub.on_frame(&Bytes::from_static(b"\x50frame"), &[LOCATION.conn]);
    assert!(matches!(&fixture.take_commands()[0], Command::WriteRecv(LOCATION, frame) if &frame[..] == b"\x50frame"));
}

#[test]
fn closed_session_is_reported_to_both_pools() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::PeerClosed));
    let uplink = fixture.uplink.0.lock();
    assert_eq!(uplink.user_items.last().unwrap().0, Kind::Closed);
    assert_eq!(uplink.push_items.last().unwrap().0, Kind::SessionDown);
}

#[test]
fn snapshot_lists_sessions_with_pending_sends_first() {
    let mut fixture = Fixture::new();
    let item_counts =
        |fixture: &mut Fixture, owned| fixture.hub.session_items(Pool::Push, &|_| owned).map(|items| items.len());
    fixture.login(5, false);
    assert_eq!(item_counts(&mut fixture, true), [0, 0]);
    fixture.connack(Reason::SUCCESS);
    assert_eq!(item_counts(&mut fixture, true), [0, 1]);
    assert_eq!(item_counts(&mut fixture, false), [0, 0]);
    fixture.send(1, None);
    assert_eq!(item_counts(&mut fixture, true), [1, 0]);
}

#[test]
fn poisoned_send_fails_and_poisoned_connect_closes() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    fixture.send(1, None);
    let body = fixture.uplink.0.lock().user_items[1].1.clone();
    fixture.hub.on_poison(&PoisonedItem { slot: 0, kind: Kind::Send, bucket: Bucket::for_key("ann"), body, token: 1 });
    let Some(Command::Sendack(LOCATION, frame, ..)) = fixture.take_commands().pop_front() else { panic!("no answer") };
    check_frame(&frame, Version::V5, |frame| {
        let ServerFrame::Sendack(ack) = frame else { panic!("not a sendack") };
        assert_eq!(ack.reason, Reason::SYSTEM_ERROR);
    });
    let body = fixture.uplink.0.lock().user_items[0].1.clone();
    fixture.hub.on_poison(&PoisonedItem {
        slot: 0,
        kind: Kind::Connect,
        bucket: Bucket::for_key("ann"),
        body,
        token: 0,
    });
    assert!(matches!(fixture.take_commands().pop_front(), Some(Command::Close(LOCATION, CloseReason::Refused))));
}

#[test]
fn kick_writes_a_disconnect_first() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    let kick = item::Kick {
        conn: LOCATION.conn,
        disconnect_reason: Some(Reason::CONNECT_KICK),
        text: "bye",
        close_after_ms: 2_000,
    };
    fixture.hub.on_item(ProcessAddr::local(0), Kind::Kick, &Encoder::default().encode(&kick));
    let Some(Command::Kick(LOCATION, frame, 2_000)) = fixture.take_commands().pop_front() else { panic!("no kick") };
    check_frame(&frame, Version::V5, |frame| assert!(matches!(frame, ServerFrame::Disconnect(d) if d.text == "bye")));
}

#[test]
fn unrouted_sendack_of_other_hub_is_not_counted_as_late() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    fixture.send(1, None);
    for id in [2, 1] {
        let body = Encoder::default().encode(&ack(id));
        fixture.hub.on_worker_message(WorkerMessage::UnroutedSendack(body));
    }
    assert!(matches!(fixture.take_commands().pop_front(), Some(Command::Sendack(LOCATION, ..))));
    assert_eq!(fixture.hub.metrics.late_sendacks.get(), 0);
}

#[test]
fn login_accepted_by_former_owner_is_sent_to_new_owner() {
    for validity in [ResponseValidity::Stale, ResponseValidity::Moving] {
        let mut fixture = Fixture::new();
        fixture.login(5, false);
        fixture.uplink.0.lock().validity = Some(validity);
        fixture.connack(Reason::SUCCESS);
        assert!(
            fixture.hub.session(LOCATION.conn).is_some(),
            "the CONNECT may be settled, so no other worker would answer it"
        );
        let last_user_item = |fixture: &Fixture| fixture.uplink.0.lock().user_items.last().map(|(kind, ..)| *kind);
        assert_eq!(last_user_item(&fixture), Some(Kind::SessionUp), "{validity:?}");
    }
}

#[test]
fn refusal_from_former_owner_is_ignored() {
    let mut fixture = Fixture::new();
    fixture.login(5, false);
    fixture.uplink.0.lock().validity = Some(ResponseValidity::Stale);
    fixture.connack(Reason::SYSTEM_ERROR);
    assert!(fixture.take_commands().is_empty());
    fixture.uplink.0.lock().validity = None;
    fixture.connack(Reason::SUCCESS);
    assert!(fixture.hub.session(LOCATION.conn).is_some(), "the owner's CONNACK is accepted");
}
