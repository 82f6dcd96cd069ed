use std::collections::BTreeMap;

use prost::Message as _;
use wk_link::item::{ChannelSend, Closed, Connack, Connect, Encoder, Kick, Send, Sendack};
use wk_proto::worker::v1::LogoutCause;
use wk_types::{ChannelType, ConnId, DeviceLevel, NodeId, Place};

use super::super::send::tests::sample;
use super::*;
use crate::origin::PeerId;
use crate::user::roll::Seen;

#[derive(Debug, PartialEq, Eq)]
enum Did {
    Settle(u64),
    Connack(ConnId, Reason, u64),
    Kick(ConnId, bool, u32),
    Sendack(ConnId, Reason, i64, u64),
    Forward(String, Vec<u8>, u64),
}

#[derive(Default)]
struct Sink {
    did: Vec<Did>,
    /// Reports to the backend, each with whether an item waits for it.
    presence: Vec<(String, bool)>,
    forgotten: Vec<ConnId>,
    lookups: Vec<(usize, Vec<pb::Query>)>,
    /// Devices in messages to channel workers.
    devices: Vec<String>,
    /// `client_seq` of each message to a channel worker.
    counters: Vec<u32>,
}

impl Out for Sink {
    fn settle(&mut self, origin: Origin) {
        self.did.push(Did::Settle(origin.position()));
    }
    fn connack(&mut self, x: &Connack<'_>, done: Origin) {
        self.did.push(Did::Connack(x.conn, x.reason, done.position()));
    }
    fn presence(&mut self, change: Change<'_>, done: Option<Origin>, _: Now) {
        let (same_flag, total) = change.left;
        self.presence.push((format!("{}-{}-{}-{same_flag}-{total}", change.uid, change.flag.0, u8::from(change.online)), done.is_some()));
    }
    fn known(&mut self, _: &Session) {}
    fn forget(&mut self, conn: ConnId) {
        self.forgotten.push(conn);
    }
    fn kick(&mut self, x: &Kick<'_>) {
        self.did.push(Did::Kick(x.conn, x.disconnect.is_some(), x.close_after_ms));
    }
    fn sendack(&mut self, conn: ConnId, ack: &Sendack, done: Origin) {
        assert_eq!(done.peer(), PeerId(1));
        self.did.push(Did::Sendack(conn, ack.reason, ack.stored_id, ack.message_seq));
    }
    fn channel_send(&mut self, bucket: Bucket, x: &ChannelSend<'_>, device: Option<item::Device<'_>>, done: Origin) {
        self.devices.extend(device.map(|device| device.id.to_owned()));
        self.counters.push(x.message.client_seq);
        assert_eq!(bucket, Bucket::of(wk_types::channel::base_id(x.channel_id)));
        self.did.push(Did::Forward(x.channel_id.to_owned(), x.message.payload.to_vec(), done.position()));
    }
    fn lookup(&mut self, load: usize, queries: Vec<pb::Query>) {
        self.lookups.push((load, queries));
    }
}

impl Sink {
    fn took(&mut self) -> Vec<Did> {
        std::mem::take(&mut self.did)
    }

    /// Answers the oldest lookup; `row` gives the value of each row, `stored` the result of a stored query.
    fn answer(&mut self, users: &mut Users, row: impl Fn(&pb::RowKey) -> Option<Vec<u8>>, stored: (i64, u64)) {
        let (load, queries) = self.lookups.remove(0);
        let answers = queries.iter().map(|q| match q.of.as_ref().expect("a query") {
            pb::query::Of::Row(key) => pb::Answer { value: row(key), ..pb::Answer::default() },
            pb::query::Of::Stored(_) => pb::Answer { message_id: stored.0, number: stored.1, ..pb::Answer::default() },
            other => unreachable!("{other:?}"),
        });
        users.loaded(load, Some(answers.collect()), NOW, self);
        users.flush(self);
    }
}

const NOW: Now = Now { mono_ms: 100, unix_ms: 5_000 };

fn gateway(incarnation: u64) -> Sender {
    Sender { id: PeerId(1), daemon: Daemon::Gateway, place: Place::here(0), incarnation }
}

fn id(counter: u64) -> ConnId {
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
        peer: "",
    })
}

fn session_up(conn: ConnId, uid: &str) -> Bytes {
    Encoder::default().encode(&item::Session {
        conn,
        version: 5,
        json: true,
        encrypted: false,
        snake_case: false,
        proven: true,
        device_flag: DeviceFlag(1),
        device_level: DeviceLevel::SLAVE,
        aes_key: [0; 16],
        aes_iv: [0; 16],
        since_ms: 0,
        uid,
        device_id: "d",
    })
}

fn send_to(conn: ConnId, message_id: i64, payload: &[u8]) -> Bytes {
    Encoder::default().encode(&Send { conn, message_id, ..sample("u2", payload) })
}

struct Bench {
    users: Users,
    out: Sink,
    position: u64,
}

impl Bench {
    fn new(rules: Rules) -> Self {
        let mut bench = Self { users: Users::new(rules), out: Sink::default(), position: 0 };
        bench.users.gateways.set_live(BTreeMap::from([(Place::here(0), 1)]));
        bench
    }

    fn snapshot(mut self) -> Self {
        self.item(Kind::SnapshotBegin, Bytes::new(), false);
        self.item(Kind::SnapshotEnd, Bytes::new(), false);
        self.out.took();
        self.position = 0;
        self
    }

    fn item(&mut self, kind: Kind, body: Bytes, replay: bool) {
        self.position += 1;
        let d = Delivery { position: self.position, kind, replay, bucket: Bucket::default(), body };
        self.users.deliver(gateway(1), d, NOW, &mut self.out);
        self.users.flush(&mut self.out);
    }

    /// Delivers a new item at another time of the wall clock. Unit: ms since 1970.
    fn item_at(&mut self, kind: Kind, body: Bytes, unix_ms: i64) {
        self.position += 1;
        let d = Delivery { position: self.position, kind, replay: false, bucket: Bucket::default(), body };
        self.users.deliver(gateway(1), d, Now { unix_ms, ..NOW }, &mut self.out);
        self.users.flush(&mut self.out);
    }

    fn no_rows(&mut self) {
        self.out.answer(&mut self.users, |_| None, (0, 0));
    }
}

#[test]
fn a_flood_is_answered_and_other_users_go_on() {
    let mut bench = Bench::new(Rules { messages_per_second: 1, ..Rules::default() }).snapshot();
    for (conn, uid) in [(id(1), "u1"), (id(2), "u1")] {
        bench.item(Kind::Connect, connect(conn, uid, "d", ""), false);
    }
    bench.no_rows();
    bench.out.took();
    // The limit covers both connections together. Replayed messages from before a restart do not count.
    for n in 0..30_i64 {
        bench.item(Kind::Send, send_to(id(1 + u64::try_from(n % 2).unwrap()), n, b"x"), false);
    }
    let did = bench.out.took();
    let refused = did.iter().filter(|did| matches!(did, Did::Sendack(_, Reason::RATE_LIMIT, _, 0))).count();
    assert_eq!((did.len(), refused, bench.users.counts().floods), (30, 10, 10));
}

fn device_row(level: u32) -> impl Fn(&pb::RowKey) -> Option<Vec<u8>> {
    move |key| {
        let row = pb::DeviceRow { token: "t".into(), level, updated_at_ms: 0, quit_ms: 0 };
        (key.table() == pb::Table::Device).then(|| row.encode_to_vec())
    }
}

#[test]
fn connect_looks_up_registers_and_answers() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    assert_eq!(b.out.took(), []);
    b.no_rows();
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::SUCCESS, 1)]);
    assert_eq!(b.users.presence().of("u1").count(), 1);
    // Rows are cached: the next one needs no lookup.
    b.item(Kind::Connect, connect(id(2), "u1", "d2", ""), false);
    assert_eq!(b.out.took(), [Did::Connack(id(2), Reason::SUCCESS, 2)]);
    b.item(Kind::Closed, Encoder::default().encode(&Closed { conn: id(1), uid: "u1", device_flag: DeviceFlag(0) }), false);
    assert_eq!(b.out.took(), [Did::Settle(3)]);
    b.users.presence.check();
    assert_eq!(b.users.presence().of("u1").map(|s| s.conn).collect::<Vec<_>>(), [id(2)]);
}

#[test]
fn a_wrong_token_is_refused_and_a_master_kicks() {
    let rules = Rules { token_auth_on: true, ..Rules::default() };
    let mut b = Bench::new(rules).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "old", "x"), false);
    // Device first, then the user's info.
    b.out.answer(&mut b.users, device_row(1), (0, 0));
    b.no_rows();
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::AUTH_FAIL, 1)]);
    b.item(Kind::Connect, connect(id(2), "u1", "old", "t"), false);
    b.item(Kind::Connect, connect(id(3), "u1", "new", "t"), false);
    let expected = [Did::Connack(id(2), Reason::SUCCESS, 2), Did::Kick(id(2), true, 2000), Did::Connack(id(3), Reason::SUCCESS, 3)];
    assert_eq!(b.out.took(), expected);
    // A kick is in progress, so there is no second one.
    b.item(Kind::Connect, connect(id(4), "u1", "third", "t"), false);
    assert_eq!(b.out.took(), [Did::Kick(id(3), true, 2000), Did::Connack(id(4), Reason::SUCCESS, 4)]);
}

#[test]
fn nobody_is_let_in_before_all_sessions_are_known() {
    let mut b = Bench::new(Rules::default());
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.item(Kind::Connect, connect(id(2), "u2", "d", ""), false);
    assert_eq!((b.out.lookups.len(), b.users.complete()), (0, false));
    // One client disconnects meanwhile. Its Connect and its Closed are both settled.
    b.item(Kind::Closed, Encoder::default().encode(&Closed { conn: id(2), uid: "u2", device_flag: DeviceFlag(0) }), false);
    assert_eq!(b.out.took(), [Did::Settle(2), Did::Settle(3)]);
    b.item(Kind::SnapshotBegin, Bytes::new(), false);
    b.item(Kind::SnapshotEnd, Bytes::new(), false);
    b.no_rows();
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::SUCCESS, 1)]);
}

#[test]
fn sends_keep_their_order_behind_a_lookup() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.no_rows();
    b.users.changed("u1", &[]);
    b.out.took();
    b.item(Kind::Send, send_to(id(1), 1, b"one"), false);
    b.item(Kind::Send, send_to(id(1), 2, b"two"), false);
    assert_eq!((b.out.took(), b.out.lookups.len()), (vec![], 1));
    b.no_rows();
    let forward = |p: &[u8], at| Did::Forward("u2@u1".into(), p.to_vec(), at);
    assert_eq!(b.out.took(), [forward(b"one", 2), forward(b"two", 3)]);
    b.item(Kind::Send, send_to(id(1), 3, b"three"), false);
    assert_eq!(b.out.took(), [forward(b"three", 4)]);
}

#[test]
fn a_row_that_changed_while_it_was_read_is_read_again() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.users.changed("u1", &[]);
    b.no_rows();
    assert_eq!((b.out.took(), b.out.lookups.len()), (vec![], 1));
    let banned = |key: &pb::RowKey| {
        assert_eq!(key.table(), pb::Table::ChannelInfo);
        Some(pb::ChannelInfoRow { ban: true, ..pb::ChannelInfoRow::default() }.encode_to_vec())
    };
    b.out.answer(&mut b.users, banned, (0, 0));
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::BAN, 1)]);
}

#[test]
fn a_muted_user_and_a_late_or_unknown_one_hear_why() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    let muted = |_: &pb::RowKey| Some(pb::ChannelInfoRow { send_ban: true, ..pb::ChannelInfoRow::default() }.encode_to_vec());
    b.out.answer(&mut b.users, muted, (0, 0));
    b.out.took();
    b.item(Kind::Send, send_to(id(1), 1, b"x"), false);
    assert_eq!(b.out.took(), [Did::Sendack(id(1), Reason::SEND_BAN, 1, 0)]);
    b.item(Kind::Send, send_to(id(9), 2, b"x"), false);
    assert_eq!(b.out.took(), [Did::Sendack(id(9), Reason::SYSTEM_ERROR, 2, 0)]);
    let late = Now { mono_ms: 5_000, unix_ms: 0 };
    let body = send_to(id(1), 3, b"x");
    b.users.deliver(
        gateway(1),
        Delivery { position: 9, kind: Kind::Send, replay: false, bucket: Bucket::default(), body },
        late,
        &mut b.out,
    );
    assert_eq!(b.out.took(), [Did::Sendack(id(1), Reason::SYSTEM_ERROR, 3, 0)]);
}

#[test]
fn a_ban_and_a_mute_end_at_their_time_whatever_the_clock_did_before() {
    let mut b = Bench::new(Rules::default()).snapshot();
    let until = |until_ms| Some(pb::Bar { until_ms, ..pb::Bar::default() });
    let barred = |_: &pb::RowKey| {
        let row = pb::ChannelInfoRow { ban: true, banned: until(6_000), send_ban: true, muted: until(7_000), ..Default::default() };
        Some(row.encode_to_vec())
    };
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.out.answer(&mut b.users, barred, (0, 0));
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::BAN, 1)]);
    // The row is not read again, because the end of the ban is known.
    b.item_at(Kind::Connect, connect(id(2), "u1", "d", ""), 6_000);
    assert_eq!(b.out.took(), [Did::Connack(id(2), Reason::SUCCESS, 2)]);
    for (unix_ms, is_muted) in [(6_999, true), (7_000, false), (6_500, true)] {
        b.item_at(Kind::Send, send_to(id(2), unix_ms, b"x"), unix_ms);
        let refused = matches!(b.out.took()[..], [Did::Sendack(_, Reason::SEND_BAN, ..)]);
        assert_eq!(refused, is_muted, "at {unix_ms}");
    }
}

#[test]
fn a_replayed_send_is_first_looked_up() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.no_rows();
    b.out.took();
    b.item(Kind::Send, send_to(id(1), 1, b"one"), true);
    b.item(Kind::Send, send_to(id(1), 2, b"two"), false);
    assert_eq!(b.out.took(), []);
    b.out.answer(&mut b.users, |_| None, (1, 5));
    assert_eq!(b.out.took(), [Did::Sendack(id(1), Reason::SUCCESS, 1, 5), Did::Forward("u2@u1".into(), b"two".to_vec(), 3)]);
    b.item(Kind::Send, send_to(id(1), 3, b"three"), true);
    b.out.answer(&mut b.users, |_| None, (0, 0));
    assert_eq!(b.out.took(), [Did::Forward("u2@u1".into(), b"three".to_vec(), 4)]);
    // Another message has the same client message number. Only the append can tell whether it is a duplicate, because it sees the payload.
    b.item(Kind::Send, send_to(id(1), 4, b"four"), true);
    b.out.answer(&mut b.users, |_| None, (1, 5));
    assert_eq!(b.out.took(), [Did::Forward("u2@u1".into(), b"four".to_vec(), 5)]);
}

#[test]
fn nobody_asks_for_the_stored_result_of_what_is_never_stored() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.no_rows();
    b.out.took();
    let body = Encoder::default().encode(&Send { conn: id(1), message_id: 1, flags: Flags::NO_PERSIST.get(), ..sample("u2", b"one") });
    b.item(Kind::Send, body, true);
    assert_eq!(b.out.took(), [Did::Forward("u2@u1".into(), b"one".to_vec(), 2)]);
    assert!(b.out.lookups.is_empty());
}

#[test]
fn a_failed_lookup_is_repeated_and_an_error_answers_15() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    let (load, _) = b.out.lookups.remove(0);
    b.users.loaded(load, None, NOW, &mut b.out);
    b.users.tick(NOW, &mut b.out);
    b.users.flush(&mut b.out);
    let (load, queries) = b.out.lookups.remove(0);
    assert_eq!(queries.len(), 1);
    let error = pb::Error { code: pb::Code::Rejected.into(), ..pb::Error::default() };
    b.users.loaded(load, Some(vec![pb::Answer { error: Some(error), ..pb::Answer::default() }]), NOW, &mut b.out);
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::SYSTEM_ERROR, 1)]);
    assert_eq!(b.users.waiting(), 0);
}

#[test]
fn a_new_life_of_the_gateway_voids_its_sessions() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.no_rows();
    b.users.met(gateway(2), Now { mono_ms: 0, unix_ms: 0 }, &mut b.out);
    assert!(b.users.presence().is_empty());
    assert_eq!(b.users.logouts().last("u1", 9).first().map(|one| one.cause()), Some(LogoutCause::Gateway), "operators see why");
}

#[test]
fn who_ended_unseen_is_told_before_anybody_comes_back() {
    let seen = |conn, uid: &str| Seen { conn, flag: DeviceFlag(1), uid: uid.into() };
    let mut b = Bench::new(Rules::default());
    b.users.remember(vec![seen(id(1), "u1"), seen(id(2), "u2"), seen(id(3), "u3"), seen(id(4), "other"), seen(id(5), "u5")]);
    b.users.keep_past(|uid| uid != "other", &mut b.out);
    assert_eq!(b.out.forgotten, [id(4)]);
    // `u1` reconnects before the sessions of all gateways are known, and `u5` has just disconnected.
    b.item(Kind::Connect, connect(id(9), "u1", "d", ""), false);
    let closed = |conn, uid| Encoder::default().encode(&Closed { conn, uid, device_flag: DeviceFlag(1) });
    b.item(Kind::Closed, closed(id(5), "u5"), false);
    assert_eq!(std::mem::take(&mut b.out.presence), [("u5-1-0-0-0".to_owned(), true)]);
    b.item(Kind::SnapshotBegin, Bytes::new(), false);
    b.item(Kind::SessionUp, session_up(id(2), "u2"), false);
    b.item(Kind::SnapshotEnd, Bytes::new(), false);
    b.no_rows();
    let told = [("u1-1-0-0-0", false), ("u3-1-0-0-0", false), ("u1-1-1-1-1", true)].map(|(event, waits)| (event.to_owned(), waits));
    assert_eq!(std::mem::take(&mut b.out.presence), told);
    // The gateway reports an end that was handled before the restart. It is reported to the backend only once.
    b.item(Kind::Closed, closed(id(3), "u3"), true);
    b.item(Kind::Closed, closed(id(2), "u2"), false);
    assert_eq!(b.out.presence, [("u2-1-0-0-0".to_owned(), true)]);
}

#[test]
fn one_connection_is_kicked_for_its_user_alone() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.no_rows();
    b.out.took();
    for (uid, conn) in [("u2", 1), ("", 1), ("u1", 2)] {
        b.users.kick_conn(uid, id(conn), crate::user::kick::BY_OPERATOR, NOW, &mut b.out);
    }
    assert_eq!(b.out.took(), []);
    b.users.kick_conn("u1", id(1), crate::user::kick::BY_OPERATOR, NOW, &mut b.out);
    b.users.kick_conn("u1", id(1), crate::user::kick::IN_SILENCE, NOW, &mut b.out);
    assert_eq!(b.out.took(), [Did::Kick(id(1), true, 2000), Did::Kick(id(1), false, 0)]);
    // Only one logout is recorded.
    let logouts: Vec<_> = b.users.logouts().last("u1", 9).iter().map(|one| (one.cause(), one.at_ms)).collect();
    assert_eq!((logouts, b.users.logouts().last("u2", 9)), (vec![(LogoutCause::Kicked, 5_000)], vec![]));
}

#[test]
fn messages_name_their_device_while_a_plugin_wants_to_know_it() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "phone", ""), false);
    b.no_rows();
    for (wanted, message_id) in [(true, 1), (false, 2)] {
        b.item(Kind::SendHook, Encoder::default().encode(&item::SendHook { wanted }), false);
        b.item(Kind::Send, send_to(id(1), message_id, b"x"), false);
    }
    assert_eq!(b.out.devices, ["phone"]);
}

/// The api distinguishes them by `client_seq`. It has to, because users may not edit what a backend wrote in their name.
#[test]
fn messages_of_clients_differ_from_those_of_the_api() {
    let mut b = Bench::new(Rules::default()).snapshot();
    b.item(Kind::Connect, connect(id(1), "u1", "d", ""), false);
    b.no_rows();
    for (message_id, client_seq) in [(1, 0), (2, 7)] {
        let send = Send { conn: id(1), message_id, client_seq, ..sample("u2", b"x") };
        b.item(Kind::Send, Encoder::default().encode(&send), false);
    }
    assert_eq!(b.out.counters, [1, 7]);
}

/// In the original server, a uid with the visitor suffix may write to anybody without a token.
#[test]
fn a_visitor_without_a_token_reaches_only_what_is_its_own() {
    const ME: &str = "v1___vstr";
    let visitors = wk_types::visitors::Visitors::with_suffix("___vstr");
    let mut b = Bench::new(Rules { token_auth_on: true, visitors, ..Rules::default() }).snapshot();
    b.item(Kind::Connect, connect(id(1), ME, "d", ""), false);
    b.no_rows();
    b.no_rows();
    assert_eq!(b.out.took(), [Did::Connack(id(1), Reason::SUCCESS, 1)]);
    let send =
        |conn, channel_id, channel_type| Encoder::default().encode(&Send { conn, uid: ME, channel_type, ..sample(channel_id, b"x") });
    let (service, person) = (ChannelType::CUSTOMER_SERVICE, ChannelType::PERSON);
    let refused = |conn| Did::Sendack(conn, Reason::NOT_ALLOW_SEND, 7, 0);
    b.item(Kind::Send, send(id(1), "v1___vstr|shop", service), false);
    assert_eq!(b.out.took(), [Did::Forward("v1___vstr|shop".into(), b"x".to_vec(), 2)]);
    for (channel, kind) in [("ann", person), ("v2___vstr|shop", service)] {
        b.item(Kind::Send, send(id(1), channel, kind), false);
        assert_eq!(b.out.took(), [refused(id(1))], "{channel}");
    }
    // A backend sets a token. From now on, the name alone is not enough on any device.
    b.users.changed(ME, &[DeviceFlag(0)]);
    let rows = |key: &pb::RowKey| match key.table() {
        pb::Table::User => Some(Vec::new()),
        _ => device_row(0)(key),
    };
    b.item(Kind::Connect, connect(id(2), ME, "d2", ""), false);
    for _ in 0..3 {
        b.out.answer(&mut b.users, rows, (0, 0));
    }
    assert_eq!(b.out.took(), [Did::Connack(id(2), Reason::AUTH_FAIL, 5)]);
    b.item(Kind::Connect, connect(id(3), ME, "d3", "t"), false);
    b.item(Kind::Send, send(id(3), "ann", person), false);
    let [Did::Connack(_, Reason::SUCCESS, _), Did::Forward(..)] = &*b.out.took() else {
        panic!("whoever shows a token is a user like others")
    };
    b.item(Kind::Send, send(id(1), "ann", person), false);
    assert_eq!(b.out.took(), [refused(id(1))], "the older connection without a token stays restricted");
}
