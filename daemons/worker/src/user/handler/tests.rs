use std::collections::BTreeMap;

use prost::Message as _;
use wk_link::item::{ChannelSend, ConnClosed, Connack, Connect, Encoder, Kick, Send, Sendack};
use wk_link::{TokenPolicy, TokenRequirement};
use wk_proto::worker::v1::LogoutCause;
use wk_types::{ChannelType, ConnId, DeviceLevel, NodeId, ProcessAddr};
use wk_wire::Flags;

use super::super::send::tests::sample_send;
use super::*;
use crate::types::PeerId;
use crate::user::online_file::OnlineEntry;

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Settle(u64),
    Connack(ConnId, Reason, u64),
    Kick(ConnId, bool, u32),
    Sendack(ConnId, Reason, i64, u64),
    Forward(String, Vec<u8>, u64),
    ForwardRefusal(Reason, i64, Attempt),
}

#[derive(Default)]
struct FakeOutput {
    actions: Vec<Action>,
    /// Reports to the backend, each with whether an item waits for it.
    presence: Vec<(String, bool)>,
    forgotten: Vec<ConnId>,
    lookups: Vec<(usize, Vec<pb::Query>)>,
    /// Devices in messages to channel workers.
    devices: Vec<String>,
    /// `client_seq` of each message to a channel worker.
    client_seqs: Vec<u32>,
    /// Times of acceptance of the SENDs that were forwarded as replays.
    replays: Vec<u64>,
}

impl Output for FakeOutput {
    fn settle(&mut self, settle_token: SettleToken) {
        self.actions.push(Action::Settle(settle_token.position()));
    }
    fn send_connack(&mut self, connack: &Connack<'_>, settle_token: SettleToken) {
        self.actions.push(Action::Connack(connack.conn, connack.reason, settle_token.position()));
    }
    fn report_presence(&mut self, change: PresenceChange<'_>, settle_token: Option<SettleToken>, _: Now) {
        let (same_flag, total) = change.conn_counts;
        self.presence.push((
            format!("{}-{}-{}-{same_flag}-{total}", change.uid, change.device_flag.0, u8::from(change.online)),
            settle_token.is_some(),
        ));
    }
    fn track_conn(&mut self, _: &Session) {}
    fn forget_conn(&mut self, conn: ConnId) {
        self.forgotten.push(conn);
    }
    fn send_kick(&mut self, kick: &Kick<'_>) {
        self.actions.push(Action::Kick(kick.conn, kick.disconnect_reason.is_some(), kick.close_after_ms));
    }
    fn send_sendack(&mut self, conn: ConnId, ack: &Sendack, settle_token: SettleToken) {
        assert_eq!(settle_token.peer(), PeerId(1));
        self.actions.push(Action::Sendack(conn, ack.reason, ack.stored_id, ack.message_seq));
    }
    fn forward_to_channel(
        &mut self,
        bucket: Bucket,
        send: &ChannelSend<'_>,
        device: Option<item::Device<'_>>,
        settle_token: SettleToken,
        attempt: Attempt,
    ) {
        self.replays.extend(attempt.is_replay().then_some(send.accepted_ms));
        self.devices.extend(device.map(|device| device.id.to_owned()));
        self.client_seqs.push(send.message.client_seq);
        assert_eq!(bucket, Bucket::for_key(wk_types::channel::strip_cmd_suffix(send.channel_id)));
        self.actions.push(Action::Forward(
            send.channel_id.to_owned(),
            send.message.payload.to_vec(),
            settle_token.position(),
        ));
    }
    fn forward_refusal(&mut self, _: Bucket, refused: &item::RefusedSend<'_>, _: SettleToken, attempt: Attempt) {
        self.actions.push(Action::ForwardRefusal(refused.reason, refused.send.message.message_id, attempt));
    }
    fn refuse(&mut self, conn: ConnId, message_id: MessageId, refusal: SendRefusal, settle_token: SettleToken) {
        self.send_sendack(conn, &refusal.to_sendack(message_id), settle_token);
    }
    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.lookups.push((request_id, queries));
    }
}

impl FakeOutput {
    fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Answers the oldest lookup; `row` gives the value of each row, `stored` the result of a stored query.
    fn respond(&mut self, worker: &mut UserWorker, row: impl Fn(&pb::RowKey) -> Option<Vec<u8>>, stored: (i64, u64)) {
        let (request_id, queries) = self.lookups.remove(0);
        let responses = queries.iter().map(|query| match query.kind.as_ref().expect("a query") {
            pb::query::Kind::Row(key) => pb::QueryResult { value: row(key), ..pb::QueryResult::default() },
            pb::query::Kind::Stored(_) => {
                pb::QueryResult { message_id: stored.0, number: stored.1, ..pb::QueryResult::default() }
            }
            other => unreachable!("{other:?}"),
        });
        worker.on_lookup_done(request_id, Some(responses.collect()), NOW, self);
        worker.flush(self);
    }
}

const NOW: Now = Now { mono_ms: 100, unix_ms: 5_000 };

fn gateway(incarnation: u64) -> SenderInfo {
    SenderInfo { id: PeerId(1), daemon: Daemon::Gateway, addr: ProcessAddr::local(0), incarnation }
}

fn conn_id(counter: u64) -> ConnId {
    ConnId::new(NodeId(1), 0, counter)
}

fn connect(conn: ConnId, uid: &str, device: &str, token: &str) -> Bytes {
    Encoder::default().encode(&Connect {
        conn,
        accepted_ms: 0,
        version: 5,
        json: true,
        device_flag: DeviceFlag(1),
        client_timestamp_ms: 4_000,
        device_id: device,
        uid,
        token,
        client_key: "",
        peer_addr: "",
        token_requirement: TokenRequirement::None,
    })
}

fn session_up(conn: ConnId, uid: &str) -> Bytes {
    Encoder::default().encode(&item::Session {
        conn,
        protocol: item::ClientProtocol::json_rpc(5),
        has_valid_token: true,
        device_flag: DeviceFlag(1),
        device_level: DeviceLevel::SLAVE,
        aes_key: [0; 16],
        aes_iv: [0; 16],
        login_ms: 0,
        uid,
        device_id: "d",
    })
}

fn send_body(conn: ConnId, message_id: i64, payload: &[u8]) -> Bytes {
    Encoder::default().encode(&Send { conn, message_id, ..sample_send("u2", payload) })
}

struct Fixture {
    worker: UserWorker,
    out: FakeOutput,
    position: u64,
}

impl Fixture {
    fn new(rules: Rules) -> Self {
        let mut fixture = Self { worker: UserWorker::new(rules), out: FakeOutput::default(), position: 0 };
        fixture.worker.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1)]));
        fixture
    }

    fn with_snapshot(mut self) -> Self {
        self.deliver(Kind::SnapshotBegin, Bytes::new(), false);
        self.deliver(Kind::SnapshotEnd, Bytes::new(), false);
        self.out.take_actions();
        self.position = 0;
        self
    }

    fn deliver(&mut self, kind: Kind, body: Bytes, replay: bool) {
        self.position += 1;
        let attempt = if replay { Attempt::Replay } else { Attempt::First };
        let delivery = Delivery { position: self.position, kind, attempt, bucket: Bucket::default(), body };
        self.worker.on_item(gateway(1), delivery, NOW, &mut self.out);
        self.worker.flush(&mut self.out);
    }

    /// Delivers a new item at another time of the wall clock. Unit: ms since 1970.
    fn deliver_at(&mut self, kind: Kind, body: Bytes, unix_ms: i64) {
        self.position += 1;
        let delivery =
            Delivery { position: self.position, kind, attempt: Attempt::First, bucket: Bucket::default(), body };
        self.worker.on_item(gateway(1), delivery, Now { unix_ms, ..NOW }, &mut self.out);
        self.worker.flush(&mut self.out);
    }

    fn respond_not_found(&mut self) {
        self.out.respond(&mut self.worker, |_| None, (0, 0));
    }
}

#[test]
fn sends_over_rate_limit_are_refused() {
    let mut fixture = Fixture::new(Rules { messages_per_second: 1, ..Rules::default() }).with_snapshot();
    for (conn, uid) in [(conn_id(1), "u1"), (conn_id(2), "u1")] {
        fixture.deliver(Kind::Connect, connect(conn, uid, "d", ""), false);
    }
    fixture.respond_not_found();
    fixture.out.take_actions();
    // The limit covers both connections together. Replayed messages from before a restart do not count.
    for n in 0..30_i64 {
        fixture.deliver(Kind::Send, send_body(conn_id(1 + u64::try_from(n % 2).unwrap()), n, b"x"), false);
    }
    let actions = fixture.out.take_actions();
    let refused =
        actions.iter().filter(|action| matches!(action, Action::Sendack(_, Reason::RATE_LIMIT, _, 0))).count();
    assert_eq!((actions.len(), refused, fixture.worker.counts().rate_limited), (30, 10, 10));
}

#[test]
fn login_over_the_limit_closes_the_oldest_connections_of_a_snapshot() {
    let mut fixture = Fixture::new(Rules { connections_per_user: 2, ..Rules::default() });
    fixture.deliver(Kind::SnapshotBegin, Bytes::new(), false);
    for (counter, login_ms) in [(1, 30), (2, 10), (3, 20)] {
        let body = session_up(conn_id(counter), "u1");
        let session = item::Session { login_ms, ..item::Body::decode(&body).unwrap() };
        fixture.deliver(Kind::SessionUp, Encoder::default().encode(&session), false);
    }
    fixture.deliver(Kind::SnapshotEnd, Bytes::new(), false);
    fixture.deliver(Kind::Connect, connect(conn_id(4), "u1", "d4", ""), false);
    fixture.respond_not_found();
    // The kicked connections are still open, and count no longer.
    fixture.deliver(Kind::Connect, connect(conn_id(5), "u1", "d5", ""), false);
    fixture.out.actions.retain(|action| matches!(action, Action::Kick(..)));
    assert_eq!(fixture.out.actions, [2, 3, 1].map(|counter| Action::Kick(conn_id(counter), false, 0)));
}

fn device_row(level: u32) -> impl Fn(&pb::RowKey) -> Option<Vec<u8>> {
    move |key| {
        let row = pb::DeviceRow { token: "t".into(), level, updated_at_ms: 0, quit_ms: 0 };
        (key.table() == pb::Table::Device).then(|| row.encode_to_vec())
    }
}

#[test]
fn connect_loads_rows_registers_and_responds() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    assert_eq!(fixture.out.take_actions(), []);
    fixture.respond_not_found();
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::SUCCESS, 1)]);
    assert_eq!(fixture.worker.presence().user_sessions("u1").count(), 1);
    // Rows are cached: the next one needs no lookup.
    fixture.deliver(Kind::Connect, connect(conn_id(2), "u1", "d2", ""), false);
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(2), Reason::SUCCESS, 2)]);
    fixture.deliver(
        Kind::Closed,
        Encoder::default().encode(&ConnClosed { conn: conn_id(1), uid: "u1", device_flag: DeviceFlag(0) }),
        false,
    );
    assert_eq!(fixture.out.take_actions(), [Action::Settle(3)]);
    fixture.worker.presence.assert_consistent();
    assert_eq!(fixture.worker.presence().user_sessions("u1").map(|s| s.conn).collect::<Vec<_>>(), [conn_id(2)]);
}

#[test]
fn wrong_token_is_refused_and_master_login_kicks() {
    let rules =
        Rules { token_policy: TokenPolicy { token_auth_on: true, ..TokenPolicy::default() }, ..Rules::default() };
    let mut fixture = Fixture::new(rules).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "old", "x"), false);
    // Device first, then the user's info.
    fixture.out.respond(&mut fixture.worker, device_row(1), (0, 0));
    fixture.respond_not_found();
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::AUTH_FAIL, 1)]);
    fixture.deliver(Kind::Connect, connect(conn_id(2), "u1", "old", "t"), false);
    fixture.deliver(Kind::Connect, connect(conn_id(3), "u1", "new", "t"), false);
    let expected = [
        Action::Connack(conn_id(2), Reason::SUCCESS, 2),
        Action::Kick(conn_id(2), true, 2000),
        Action::Connack(conn_id(3), Reason::SUCCESS, 3),
    ];
    assert_eq!(fixture.out.take_actions(), expected);
    // A kick is in progress, so there is no second one.
    fixture.deliver(Kind::Connect, connect(conn_id(4), "u1", "third", "t"), false);
    assert_eq!(
        fixture.out.take_actions(),
        [Action::Kick(conn_id(3), true, 2000), Action::Connack(conn_id(4), Reason::SUCCESS, 4)]
    );
}

#[test]
fn worker_without_tokens_checks_them_for_a_gateway_that_requires_them() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    let marked = |conn, token| {
        let body = connect(conn, "u1", "d", token);
        let token_requirement = TokenRequirement::Always;
        Encoder::default().encode(&Connect { token_requirement, ..Connect::decode(&body).unwrap() })
    };
    fixture.deliver(Kind::Connect, marked(conn_id(1), ""), false);
    fixture.out.respond(&mut fixture.worker, device_row(0), (0, 0));
    fixture.respond_not_found();
    fixture.deliver(Kind::Connect, marked(conn_id(2), "t"), false);
    assert_eq!(
        fixture.out.take_actions(),
        [Action::Connack(conn_id(1), Reason::AUTH_FAIL, 1), Action::Connack(conn_id(2), Reason::SUCCESS, 2)]
    );
}

#[test]
fn sign_out_reaches_a_session_that_is_reported_later_but_not_a_new_login() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.deliver(Kind::Connect, connect(conn_id(2), "u1", "new", ""), false);
    fixture.worker.kick_devices("u1", &[DeviceFlag(1)], crate::user::kick::ON_DEVICE_QUIT, NOW, &mut fixture.out);
    fixture.deliver(Kind::SnapshotBegin, Bytes::new(), false);
    fixture.deliver(Kind::SessionUp, session_up(conn_id(1), "u1"), false);
    fixture.out.take_actions();
    fixture.deliver(Kind::SnapshotEnd, Bytes::new(), false);
    fixture.respond_not_found();
    assert_eq!(
        fixture.out.take_actions(),
        [Action::Kick(conn_id(1), true, 2000), Action::Connack(conn_id(2), Reason::SUCCESS, 1)]
    );
}

#[test]
fn logins_wait_for_all_sessions() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.deliver(Kind::Connect, connect(conn_id(2), "u2", "d", ""), false);
    assert_eq!((fixture.out.lookups.len(), fixture.worker.knows_all_sessions()), (0, false));
    // One client disconnects meanwhile. Its Connect and its Closed are both settled.
    fixture.deliver(
        Kind::Closed,
        Encoder::default().encode(&ConnClosed { conn: conn_id(2), uid: "u2", device_flag: DeviceFlag(0) }),
        false,
    );
    assert_eq!(fixture.out.take_actions(), [Action::Settle(2), Action::Settle(3)]);
    fixture.deliver(Kind::SnapshotBegin, Bytes::new(), false);
    fixture.deliver(Kind::SnapshotEnd, Bytes::new(), false);
    fixture.respond_not_found();
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::SUCCESS, 1)]);
}

#[test]
fn sends_stay_ordered_during_lookup() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    fixture.worker.invalidate("u1", &[]);
    fixture.out.take_actions();
    fixture.deliver(Kind::Send, send_body(conn_id(1), 1, b"one"), false);
    fixture.deliver(Kind::Send, send_body(conn_id(1), 2, b"two"), false);
    assert_eq!((fixture.out.take_actions(), fixture.out.lookups.len()), (vec![], 1));
    fixture.respond_not_found();
    let forward = |payload: &[u8], position| Action::Forward("u2@u1".into(), payload.to_vec(), position);
    assert_eq!(fixture.out.take_actions(), [forward(b"one", 2), forward(b"two", 3)]);
    fixture.deliver(Kind::Send, send_body(conn_id(1), 3, b"three"), false);
    assert_eq!(fixture.out.take_actions(), [forward(b"three", 4)]);
}

#[test]
fn row_changed_during_lookup_is_reloaded() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.worker.invalidate("u1", &[]);
    fixture.respond_not_found();
    assert_eq!((fixture.out.take_actions(), fixture.out.lookups.len()), (vec![], 1));
    let banned = |key: &pb::RowKey| {
        assert_eq!(key.table(), pb::Table::ChannelInfo);
        Some(pb::ChannelInfoRow { ban: true, ..pb::ChannelInfoRow::default() }.encode_to_vec())
    };
    fixture.out.respond(&mut fixture.worker, banned, (0, 0));
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::BAN, 1)]);
}

#[test]
fn refuses_muted_unknown_and_expired_sends() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    let muted =
        |_: &pb::RowKey| Some(pb::ChannelInfoRow { send_ban: true, ..pb::ChannelInfoRow::default() }.encode_to_vec());
    fixture.out.respond(&mut fixture.worker, muted, (0, 0));
    fixture.out.take_actions();
    fixture.deliver(Kind::Send, send_body(conn_id(1), 1, b"x"), false);
    assert_eq!(fixture.out.take_actions(), [Action::ForwardRefusal(Reason::SEND_BAN, 1, Attempt::First)]);
    fixture.deliver(Kind::Send, send_body(conn_id(9), 2, b"x"), false);
    assert_eq!(fixture.out.take_actions(), [Action::Sendack(conn_id(9), Reason::SYSTEM_ERROR, 2, 0)]);
    let late = Now { mono_ms: 5_000, unix_ms: 0 };
    let body = send_body(conn_id(1), 3, b"x");
    fixture.worker.on_item(
        gateway(1),
        Delivery { position: 9, kind: Kind::Send, attempt: Attempt::First, bucket: Bucket::default(), body },
        late,
        &mut fixture.out,
    );
    assert_eq!(fixture.out.take_actions(), [Action::Sendack(conn_id(1), Reason::SYSTEM_ERROR, 3, 0)]);
}

#[test]
fn ban_and_mute_expiry_follows_wall_clock() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    let until = |until_ms| Some(pb::RestrictionDetails { until_ms, ..pb::RestrictionDetails::default() });
    let restricted = |_: &pb::RowKey| {
        let row = pb::ChannelInfoRow {
            ban: true,
            banned: until(6_000),
            send_ban: true,
            muted: until(7_000),
            ..Default::default()
        };
        Some(row.encode_to_vec())
    };
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.out.respond(&mut fixture.worker, restricted, (0, 0));
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::BAN, 1)]);
    // The row is not read again, because the end of the ban is known.
    fixture.deliver_at(Kind::Connect, connect(conn_id(2), "u1", "d", ""), 6_000);
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(2), Reason::SUCCESS, 2)]);
    for (unix_ms, is_muted) in [(6_999, true), (7_000, false), (6_500, true)] {
        fixture.deliver_at(Kind::Send, send_body(conn_id(2), unix_ms, b"x"), unix_ms);
        let refused = matches!(fixture.out.take_actions()[..], [Action::ForwardRefusal(Reason::SEND_BAN, ..)]);
        assert_eq!(refused, is_muted, "at {unix_ms}");
    }
}

#[test]
fn replayed_send_is_checked_for_duplicate() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    fixture.out.take_actions();
    fixture.deliver(Kind::Send, send_body(conn_id(1), 1, b"one"), true);
    fixture.deliver(Kind::Send, send_body(conn_id(1), 2, b"two"), false);
    assert_eq!(fixture.out.take_actions(), []);
    fixture.out.respond(&mut fixture.worker, |_| None, (1, 5));
    assert_eq!(
        fixture.out.take_actions(),
        [Action::Sendack(conn_id(1), Reason::SUCCESS, 1, 5), Action::Forward("u2@u1".into(), b"two".to_vec(), 3)]
    );
    fixture.deliver(Kind::Send, send_body(conn_id(1), 3, b"three"), true);
    fixture.out.respond(&mut fixture.worker, |_| None, (0, 0));
    assert_eq!(fixture.out.take_actions(), [Action::Forward("u2@u1".into(), b"three".to_vec(), 4)]);
    assert_eq!(fixture.out.replays.len(), 1);
    // Another message has the same client message number. Only the append can tell whether it is a duplicate, because
    // it sees the payload.
    fixture.deliver(Kind::Send, send_body(conn_id(1), 4, b"four"), true);
    fixture.out.respond(&mut fixture.worker, |_| None, (1, 5));
    assert_eq!(fixture.out.take_actions(), [Action::Forward("u2@u1".into(), b"four".to_vec(), 5)]);
}

#[test]
fn expired_replay_is_left_to_the_channel_worker_and_a_new_send_is_refused() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    fixture.out.take_actions();
    fixture.deliver(Kind::Send, send_body(conn_id(1), 1, b"one"), true);
    fixture.deliver(Kind::Send, send_body(conn_id(1), 2, b"two"), false);
    fixture.worker.tick(Now { mono_ms: 6_000, ..NOW }, &mut fixture.out);
    assert_eq!(
        fixture.out.take_actions(),
        [
            Action::ForwardRefusal(Reason::SYSTEM_ERROR, 1, Attempt::Replay),
            Action::Sendack(conn_id(1), Reason::SYSTEM_ERROR, 2, 0)
        ]
    );
}

#[test]
fn no_persist_replay_skips_duplicate_check() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    fixture.out.take_actions();
    let body = Encoder::default().encode(&Send {
        conn: conn_id(1),
        message_id: 1,
        flags: Flags::NO_PERSIST.get(),
        ..sample_send("u2", b"one")
    });
    fixture.deliver(Kind::Send, body, true);
    assert_eq!(fixture.out.take_actions(), [Action::Forward("u2@u1".into(), b"one".to_vec(), 2)]);
    assert!(fixture.out.lookups.is_empty());
}

#[test]
fn lookup_failure_is_retried_and_rejection_refuses() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    let (request_id, _) = fixture.out.lookups.remove(0);
    fixture.worker.on_lookup_done(request_id, None, NOW, &mut fixture.out);
    fixture.worker.tick(NOW, &mut fixture.out);
    fixture.worker.flush(&mut fixture.out);
    let (request_id, queries) = fixture.out.lookups.remove(0);
    assert_eq!(queries.len(), 1);
    let error = pb::Error { code: pb::Code::Rejected.into(), ..pb::Error::default() };
    fixture.worker.on_lookup_done(
        request_id,
        Some(vec![pb::QueryResult { error: Some(error), ..pb::QueryResult::default() }]),
        NOW,
        &mut fixture.out,
    );
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::SYSTEM_ERROR, 1)]);
    assert_eq!(fixture.worker.waiting_count(), 0);
}

#[test]
fn gateway_restart_removes_its_sessions() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    fixture.worker.on_new_sender(gateway(2), Now { mono_ms: 0, unix_ms: 0 }, &mut fixture.out);
    assert!(fixture.worker.presence().is_empty());
    assert_eq!(
        fixture.worker.logouts().latest("u1", 9).first().map(|logout| logout.cause()),
        Some(LogoutCause::Gateway),
        "operators see why"
    );
}

#[test]
fn conns_closed_during_restart_are_reported_before_logins() {
    let reported = |conn, uid: &str| OnlineEntry { conn, device_flag: DeviceFlag(1), uid: uid.into() };
    let mut fixture = Fixture::new(Rules::default());
    fixture.worker.restore_online_conns(vec![
        reported(conn_id(1), "u1"),
        reported(conn_id(2), "u2"),
        reported(conn_id(3), "u3"),
        reported(conn_id(4), "other"),
        reported(conn_id(5), "u5"),
    ]);
    fixture.worker.drop_unowned_restored_conns(|uid| uid != "other", &mut fixture.out);
    assert_eq!(fixture.out.forgotten, [conn_id(4)]);
    // `u1` reconnects before the sessions of all gateways are known, and `u5` has just disconnected.
    fixture.deliver(Kind::Connect, connect(conn_id(9), "u1", "d", ""), false);
    let conn_closed = |conn, uid| Encoder::default().encode(&ConnClosed { conn, uid, device_flag: DeviceFlag(1) });
    fixture.deliver(Kind::Closed, conn_closed(conn_id(5), "u5"), false);
    assert_eq!(std::mem::take(&mut fixture.out.presence), [("u5-1-0-0-0".to_owned(), true)]);
    fixture.deliver(Kind::SnapshotBegin, Bytes::new(), false);
    fixture.deliver(Kind::SessionUp, session_up(conn_id(2), "u2"), false);
    fixture.deliver(Kind::SnapshotEnd, Bytes::new(), false);
    fixture.respond_not_found();
    let expected = [("u1-1-0-0-0", false), ("u3-1-0-0-0", false), ("u1-1-1-1-1", true)]
        .map(|(event, waits)| (event.to_owned(), waits));
    assert_eq!(std::mem::take(&mut fixture.out.presence), expected);
    // The gateway reports an end that was handled before the restart. It is reported to the backend only once.
    fixture.deliver(Kind::Closed, conn_closed(conn_id(3), "u3"), true);
    fixture.deliver(Kind::Closed, conn_closed(conn_id(2), "u2"), false);
    assert_eq!(fixture.out.presence, [("u2-1-0-0-0".to_owned(), true)]);
}

#[test]
fn kick_conn_requires_matching_uid() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    fixture.out.take_actions();
    for (uid, conn) in [("u2", 1), ("", 1), ("u1", 2)] {
        fixture.worker.kick_conn(uid, conn_id(conn), crate::user::kick::BY_OPERATOR, NOW, &mut fixture.out);
    }
    assert_eq!(fixture.out.take_actions(), []);
    fixture.worker.kick_conn("u1", conn_id(1), crate::user::kick::BY_OPERATOR, NOW, &mut fixture.out);
    fixture.worker.kick_conn("u1", conn_id(1), crate::user::kick::SILENT, NOW, &mut fixture.out);
    assert_eq!(fixture.out.take_actions(), [Action::Kick(conn_id(1), true, 2000), Action::Kick(conn_id(1), false, 0)]);
    // Only one logout is recorded.
    let logouts: Vec<_> =
        fixture.worker.logouts().latest("u1", 9).iter().map(|logout| (logout.cause(), logout.at_ms)).collect();
    assert_eq!((logouts, fixture.worker.logouts().latest("u2", 9)), (vec![(LogoutCause::Kicked, 5_000)], vec![]));
}

#[test]
fn device_is_included_while_send_hook_is_active() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "phone", ""), false);
    fixture.respond_not_found();
    for (enabled, message_id) in [(true, 1), (false, 2)] {
        fixture.deliver(Kind::SendHook, Encoder::default().encode(&item::SendHook { enabled }), false);
        fixture.deliver(Kind::Send, send_body(conn_id(1), message_id, b"x"), false);
    }
    assert_eq!(fixture.out.devices, ["phone"]);
}

/// The api distinguishes them by `client_seq`. It has to, because users may not edit what a backend wrote in their
/// name.
#[test]
fn client_messages_have_nonzero_client_seq() {
    let mut fixture = Fixture::new(Rules::default()).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), "u1", "d", ""), false);
    fixture.respond_not_found();
    for (message_id, client_seq) in [(1, 0), (2, 7)] {
        let send = Send { conn: conn_id(1), message_id, client_seq, ..sample_send("u2", b"x") };
        fixture.deliver(Kind::Send, Encoder::default().encode(&send), false);
    }
    assert_eq!(fixture.out.client_seqs, [1, 7]);
}

/// In the original server, a uid with the visitor suffix may write to anybody without a token.
#[test]
fn tokenless_visitor_can_only_send_to_own_channels() {
    const VISITOR: &str = "v1___vstr";
    let visitors = wk_types::visitors::Visitors::with_suffix("___vstr");
    let token_policy = TokenPolicy { token_auth_on: true, visitors_on: true, visitors };
    let mut fixture = Fixture::new(Rules { token_policy, ..Rules::default() }).with_snapshot();
    fixture.deliver(Kind::Connect, connect(conn_id(1), VISITOR, "d", ""), false);
    fixture.respond_not_found();
    fixture.respond_not_found();
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(1), Reason::SUCCESS, 1)]);
    let send = |conn, channel_id, channel_type| {
        Encoder::default().encode(&Send { conn, uid: VISITOR, channel_type, ..sample_send(channel_id, b"x") })
    };
    let service = ChannelType::CUSTOMER_SERVICE;
    let person = ChannelType::PERSON;
    let refused = || Action::ForwardRefusal(Reason::NOT_ALLOW_SEND, 7, Attempt::First);
    fixture.deliver(Kind::Send, send(conn_id(1), "v1___vstr|shop", service), false);
    assert_eq!(fixture.out.take_actions(), [Action::Forward("v1___vstr|shop".into(), b"x".to_vec(), 2)]);
    for (channel, kind) in [("ann", person), ("v2___vstr|shop", service)] {
        fixture.deliver(Kind::Send, send(conn_id(1), channel, kind), false);
        assert_eq!(fixture.out.take_actions(), [refused()], "{channel}");
    }
    // A backend sets a token. From now on, the name alone is not enough on any device.
    fixture.worker.invalidate(VISITOR, &[DeviceFlag(0)]);
    let rows = |key: &pb::RowKey| match key.table() {
        pb::Table::User => Some(Vec::new()),
        _ => device_row(0)(key),
    };
    fixture.deliver(Kind::Connect, connect(conn_id(2), VISITOR, "d2", ""), false);
    for _ in 0..3 {
        fixture.out.respond(&mut fixture.worker, rows, (0, 0));
    }
    assert_eq!(fixture.out.take_actions(), [Action::Connack(conn_id(2), Reason::AUTH_FAIL, 5)]);
    fixture.deliver(Kind::Connect, connect(conn_id(3), VISITOR, "d3", "t"), false);
    fixture.deliver(Kind::Send, send(conn_id(3), "ann", person), false);
    let [Action::Connack(_, Reason::SUCCESS, _), Action::Forward(..)] = &*fixture.out.take_actions() else {
        panic!("a visitor with a valid token is not restricted")
    };
    fixture.deliver(Kind::Send, send(conn_id(1), "ann", person), false);
    assert_eq!(fixture.out.take_actions(), [refused()], "the older connection without a token stays restricted");
}

#[test]
fn poisoned_item_for_a_gateway_settles_what_waits_and_refuses_no_send() {
    let Fixture { mut worker, mut out, .. } = Fixture::new(Rules::default());
    let token = |position| SettleToken::new(PeerId(1), position).to_raw();
    let ack = Sendack { message_id: 7, stored_id: 7, message_seq: 1, reason: Reason::SUCCESS };
    worker.on_poisoned(Kind::Sendack, &Encoder::default().encode(&ack), token(1), &mut out);
    worker.on_poisoned(Kind::Connack, &[], token(2), &mut out);
    worker.on_poisoned(Kind::Kick, &[], 0, &mut out);
    assert_eq!(out.take_actions(), [Action::Settle(1), Action::Settle(2)]);
    assert_eq!(worker.counts.refused_sends, 0);
}

#[test]
fn tick_frees_the_table_of_waiting_users() {
    let Fixture { mut worker, mut out, .. } = Fixture::new(Rules::default());
    worker.queues.reserve(1_000);
    worker.tick(NOW, &mut out);
    assert!(worker.queues.capacity() < 100);
}
