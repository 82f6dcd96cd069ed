use std::collections::BTreeMap;

use wk_link::item::{Bound, Closed, Deliver, EditNotice, Encoder, EventOut, Offline, Receipt, Receivers, Recvack, Session};
use wk_proto::cluster::v1 as pb;
use wk_types::{Bucket, ChannelType, DeviceFlag, DeviceLevel, NodeId, Place};
use wk_wire::Flags;

use super::super::recv::tests::deliver;
use super::*;
use crate::limits::{ASLEEP_SCAN_MS, LEFT_FOR_MS, PLUGIN_HOST_WAIT_MS};
use crate::origin::PeerId;

mod asleep;
mod late;

#[derive(Default)]
struct Sink {
    settled: Vec<Origin>,
    /// Number of items for gateways.
    items: usize,
    /// Connection, frame, token of the item. Only the last connection of an item has the token; the others have 0.
    sent: Vec<(ConnId, Bytes, u64)>,
    resent: Vec<(ConnId, Bytes)>,
    full: Vec<Place>,
    tells_offline: bool,
    /// Users whose plugins were told.
    received: Vec<String>,
    /// Channel, uids, token.
    offline: Vec<(String, Vec<String>, u64)>,
    /// `handling`: the item that would be blamed for a crash now. `blamed`: the value of `handling` each time a frame was sent.
    handling: Option<u64>,
    blamed: Vec<Option<u64>>,
}

impl Out for Sink {
    fn handling(&mut self, origin: Origin) {
        self.handling = Some(origin.position());
    }
    fn rest(&mut self) {
        self.handling = None;
    }
    fn settle(&mut self, origin: Origin) {
        if origin.position() > 0 {
            self.settled.push(origin);
        }
    }
    fn frame(&mut self, to: &[To], frame: &[u8], token: u64) {
        self.items += 1;
        self.blamed.push(self.handling);
        self.sent.extend(to.iter().map(|to| (to.conn, Bytes::copy_from_slice(frame), 0)));
        self.sent.last_mut().expect("a connection").2 = token;
    }
    fn resend(&mut self, to: To, frame: &[u8]) {
        self.resent.push((to.conn, Bytes::copy_from_slice(frame)));
    }
    fn tells_offline(&self) -> bool {
        self.tells_offline
    }
    fn offline(&mut self, x: &Offline<'_>, token: u64, _: Now) {
        let uids = x.receivers.iter().map(str::to_owned).collect();
        self.offline.push((x.channel_id.to_owned(), uids, token));
    }
    fn receive(&mut self, x: &Offline<'_>) -> bool {
        self.received.extend(x.receivers.iter().map(str::to_owned));
        self.full.is_empty()
    }
    fn full(&self) -> Vec<Place> {
        self.full.clone()
    }
}

const POLICY: Policy = Policy { interval_ms: 60, scan_ms: 10, max: 5, asleep_ms: None };

/// Answers the comparison of the due frames with this state of their messages.
fn resend(push: &mut Push, current: &pb::Current, now_ms: u64, out: &mut Sink) {
    let copies = push.resends_to_check().expect("due frames");
    push.resend(Some(&vec![current.clone(); copies.len()]), at(now_ms), out);
}

fn at(ms: u64) -> Now {
    Now { mono_ms: ms, unix_ms: 0 }
}

fn gateway(slot: u16, incarnation: u64) -> Sender {
    Sender { id: PeerId(slot + 1), daemon: Daemon::Gateway, place: Place::here(slot), incarnation }
}

fn worker() -> Sender {
    Sender { id: PeerId(100), daemon: Daemon::Worker(wk_types::Pool::Channel), place: Place::here(0), incarnation: 9 }
}

fn conn(slot: u16, counter: u64) -> ConnId {
    ConnId::new(NodeId(1), slot, counter)
}

fn item(kind: Kind, position: u64, body: Bytes) -> Delivery {
    Delivery { position, kind, replay: false, bucket: Bucket::default(), body }
}

fn session(conn: ConnId, uid: &str) -> Bytes {
    session_of(conn, uid, 5, false)
}

fn master_session(conn: ConnId, uid: &str) -> Bytes {
    let body = session(conn, uid);
    let session = Session::decode(&body).expect("a session");
    Encoder::default().encode(&Session { device_level: DeviceLevel::MASTER, ..session })
}

fn session_of(conn: ConnId, uid: &str, version: u8, json: bool) -> Bytes {
    Encoder::default().encode(&Session {
        conn,
        version,
        json,
        encrypted: true,
        snake_case: false,
        proven: true,
        device_flag: DeviceFlag(0),
        device_level: DeviceLevel::SLAVE,
        aes_key: [7; 16],
        aes_iv: [8; 16],
        since_ms: 0,
        uid,
        device_id: "d",
    })
}

/// A worker that knows gateway 0 with these sessions.
fn push_with(sessions: &[(ConnId, &str)], out: &mut Sink) -> Push {
    let mut push = Push::new(POLICY, 0);
    push.gateways.set_live(BTreeMap::from([(Place::here(0), 1)]));
    push.deliver(gateway(0, 1), item(Kind::SnapshotBegin, 0, Bytes::new()), out);
    for (conn, uid) in sessions {
        push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session(*conn, uid)), out);
    }
    push.deliver(gateway(0, 1), item(Kind::SnapshotEnd, 0, Bytes::new()), out);
    push
}

fn message(id: i64, flags: u8, sender: ConnId, uids: &[&str]) -> Bytes {
    let (count, list) = Receivers::encode_list(uids.iter().copied());
    let mut d = deliver("g1", ChannelType::GROUP, "u1");
    d.message.message_id = id;
    d.message.flags = flags;
    d.sender_conn = sender;
    d.receivers = Receivers::new(count, &list);
    Encoder::default().encode(&d)
}

#[test]
fn one_recv_per_connection_but_the_senders() {
    let mut out = Sink::default();
    let phone = conn(0, 1);
    let pc = conn(0, 2);
    let peer = conn(0, 3);
    let mut push = push_with(&[(phone, "u1"), (pc, "u1"), (peer, "u2")], &mut out);
    push.deliver(worker(), item(Kind::Deliver, 7, message(1, 0, phone, &["u1", "u2", "u3"])), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(out.sent.iter().map(|s| s.0).collect::<Vec<_>>(), [pc, peer]);
    assert_eq!((push.counts.offline, push.counts.online_slave), (1, 2));
    // The Deliver is settled only when the gateway has received both.
    assert_eq!(out.settled, []);
    let tokens: Vec<u64> = out.sent.iter().map(|s| s.2).collect();
    push.done(&tokens[..1], &mut out);
    assert_eq!(out.settled, []);
    push.done(&tokens[1..], &mut out);
    assert_eq!(out.settled, [Origin::new(PeerId(100), 7)]);
}

#[test]
fn a_message_for_many_is_made_once_for_all_that_need_the_same_bytes() {
    let mut out = Sink::default();
    let mut push = push_with(&[], &mut out);
    push.gateways.set_live(BTreeMap::from([(Place::here(0), 1), (Place::here(1), 5)]));
    push.deliver(gateway(1, 5), item(Kind::SnapshotBegin, 0, Bytes::new()), &mut out);
    // `u1` is the sender on another device, `c` has an old client, `d` uses JSON, and `e` is connected to another gateway.
    let clients = [(0, "u1", 5, false), (0, "a", 5, false), (0, "b", 5, false), (0, "c", 4, false), (0, "d", 5, true), (1, "e", 5, false)];
    for (n, (slot, uid, version, json)) in (1..).zip(clients) {
        let incarnation = if slot == 0 { 1 } else { 5 };
        push.deliver(gateway(slot, incarnation), item(Kind::SessionUp, 0, session_of(conn(slot, n), uid, version, json)), &mut out);
    }
    push.deliver(gateway(1, 5), item(Kind::SnapshotEnd, 0, Bytes::new()), &mut out);
    push.deliver(
        worker(),
        item(Kind::Deliver, 1, message(5, Flags::RED_DOT.get(), ConnId::NONE, &["u1", "a", "c", "d", "e", "b"])),
        &mut out,
    );
    push.run(at(0), &mut out);
    assert_eq!((out.items, out.sent.len()), (5, 6));
    let frame = |n: u64| &out.sent.iter().find(|sent| sent.0.counter() == n).expect("sent").1;
    assert!(frame(2) == frame(3) && frame(2) == frame(6) && frame(2) != frame(1) && frame(2) != frame(5));
    let tokens: Vec<u64> = out.sent.iter().map(|sent| sent.2).collect();
    push.done(&tokens, &mut out);
    assert_eq!((out.settled.len(), push.is_idle()), (1, true));
    // The frames of a large message are sent in several items.
    let uids: Vec<String> = (0..8).map(|n| format!("x{n}")).collect();
    for (n, uid) in (10..).zip(&uids) {
        push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session(conn(0, n), uid)), &mut out);
    }
    let (text, body) = (vec![b'x'; 100 << 10], message(6, 0, ConnId::NONE, &uids.iter().map(String::as_str).collect::<Vec<_>>()));
    let mut large = wk_link::item::Deliver::decode(&body).expect("a message");
    large.message.payload = &text;
    push.deliver(worker(), item(Kind::Deliver, 2, Encoder::default().encode(&large)), &mut out);
    push.run(at(0), &mut out);
    assert_eq!((out.items, out.sent.len()), (5 + 4, 6 + 8));
}

/// The pool must yield between turns. Otherwise a busy process would look as if it hangs.
#[test]
fn much_work_is_done_in_turns() {
    let mut out = Sink::default();
    let mut push = push_with(&[(conn(0, 1), "u2")], &mut out);
    let text = vec![b'x'; 130 << 10];
    for id in 1..=6 {
        let body = message(id, 0, conn(0, 9), &["u2"]);
        let mut deliver = wk_link::item::Deliver::decode(&body).expect("a message");
        deliver.message.payload = &text;
        push.deliver(worker(), item(Kind::Deliver, 1, Encoder::default().encode(&deliver)), &mut out);
    }
    let mut turns = Vec::new();
    for _ in 0..3 {
        push.run(at(0), &mut out);
        turns.push((std::mem::take(&mut out.sent).len(), push.is_cut()));
    }
    assert_eq!(turns, [(2, true), (2, true), (2, true)]);
    push.run(at(0), &mut out);
    assert_eq!((out.sent.len(), push.is_cut()), (0, false));
}

#[test]
fn the_backend_hears_who_was_not_there() {
    let mut out = Sink { tells_offline: true, ..Sink::default() };
    let mut push = push_with(&[(conn(0, 1), "u1"), (conn(0, 2), "slave")], &mut out);
    push.deliver(worker(), item(Kind::Deliver, 7, message(1, 0, conn(0, 1), &["u1", "u3", "slave"])), &mut out);
    push.deliver(worker(), item(Kind::Deliver, 8, message(2, 0, conn(0, 1), &["u1"])), &mut out);
    push.run(at(0), &mut out);
    let (channel, uids, token) = out.offline.remove(0);
    assert_eq!((channel.as_str(), uids, out.offline.len()), ("g1", vec!["u3".to_owned(), "slave".to_owned()], 0));
    let recvs: Vec<u64> = out.sent.iter().map(|sent| sent.2).collect();
    push.done(&recvs, &mut out);
    assert_eq!(out.settled, [Origin::new(PeerId(100), 8)], "the offline notice is not settled yet");
    push.done(&[token], &mut out);
    assert_eq!(out.settled.len(), 2);
}

#[test]
fn plugins_answer_for_users_who_are_not_there() {
    let mut out = Sink::default();
    let mut push = push_with(&[(conn(0, 1), "ann"), (conn(0, 2), "bot")], &mut out);
    let bind = |anew, uids: &[&str], push: &mut Push, out: &mut Sink| {
        let (count, list) = Receivers::encode_list(uids.iter().copied());
        let body = Encoder::default().encode(&Bound { anew, uids: Receivers::new(count, &list) });
        push.deliver(worker(), item(Kind::Bound, 0, body), out);
    };
    let all = &["ann", "bot", "robot", "ben"];
    push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, conn(0, 1), all)), &mut out);
    push.run(at(0), &mut out);
    assert!(out.received.is_empty(), "nobody has a plugin");
    bind(true, &["bot", "gone"], &mut push, &mut out);
    bind(false, &["robot"], &mut push, &mut out);
    push.deliver(worker(), item(Kind::Deliver, 2, message(2, 0, conn(0, 1), all)), &mut out);
    // Plugins do not answer commands, which are for devices.
    push.deliver(worker(), item(Kind::Deliver, 3, message(3, 4, conn(0, 1), all)), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(out.received, ["bot", "robot"], "a device of level slave does not count");
    bind(true, &[], &mut push, &mut out);
    push.deliver(worker(), item(Kind::Deliver, 4, message(4, 0, conn(0, 1), all)), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(out.received.len(), 2);
}

#[test]
fn what_a_worker_finds_at_its_start_reaches_plugins_too() {
    for speaks in [true, false] {
        let mut out = Sink::default();
        let mut push = push_with(&[], &mut out);
        push.plugin_host(true, at(0));
        push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["bot"])), &mut out);
        push.run(at(PLUGIN_HOST_WAIT_MS - 1), &mut out);
        assert_eq!((push.waiting(), out.received.len()), (1, 0));
        if speaks {
            let (count, list) = Receivers::encode_list(["bot"]);
            let body = Encoder::default().encode(&Bound { anew: true, uids: Receivers::new(count, &list) });
            push.deliver(worker(), item(Kind::Bound, 0, body), &mut out);
        }
        push.run(at(PLUGIN_HOST_WAIT_MS - u64::from(speaks)), &mut out);
        assert_eq!((push.waiting(), out.received.len()), (0, usize::from(speaks)));
    }
}

#[test]
fn nobody_online_settles_at_once() {
    let mut out = Sink::default();
    let mut push = push_with(&[], &mut out);
    push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["u9"])), &mut out);
    push.run(at(0), &mut out);
    assert_eq!((out.sent.len(), out.settled.len(), push.is_idle()), (0, 1, true));
}

#[test]
fn waits_for_the_sessions_of_every_gateway_and_for_room() {
    let mut out = Sink::default();
    let mut push = push_with(&[], &mut out);
    push.gateways.set_live(BTreeMap::from([(Place::here(0), 1), (Place::here(1), 5)]));
    push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["u2"])), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(push.waiting(), 1);
    push.deliver(gateway(1, 5), item(Kind::SnapshotBegin, 0, Bytes::new()), &mut out);
    push.deliver(gateway(1, 5), item(Kind::SessionUp, 0, session(conn(1, 1), "u2")), &mut out);
    push.deliver(gateway(1, 5), item(Kind::SnapshotEnd, 0, Bytes::new()), &mut out);
    out.full = vec![Place::here(0)];
    push.run(at(0), &mut out);
    assert_eq!(out.sent.len(), 0);
    out.full.clear();
    push.run(at(0), &mut out);
    assert_eq!(out.sent[0].0, conn(1, 1));
}

#[test]
fn what_waited_is_made_under_its_own_name() {
    let mut out = Sink::default();
    let mut push = push_with(&[(conn(0, 1), "u2")], &mut out);
    out.full = vec![Place::here(0)];
    for position in [4, 5] {
        push.deliver(
            worker(),
            item(Kind::Deliver, position, message(i64::try_from(position).expect("small"), 0, ConnId::NONE, &["u2"])),
            &mut out,
        );
        push.run(at(0), &mut out);
    }
    out.full.clear();
    push.run(at(0), &mut out);
    assert_eq!((out.blamed, out.handling), (vec![Some(4), Some(5)], None));
}

#[test]
fn a_replayed_deliver_reaches_a_connection_once() {
    let mut out = Sink::default();
    let mut push = push_with(&[(conn(0, 1), "u2")], &mut out);
    for position in 1..=2 {
        push.deliver(worker(), item(Kind::Deliver, position, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    }
    push.run(at(0), &mut out);
    assert_eq!((out.sent.len(), push.counts.duplicates), (1, 1));
    // The second Deliver had nothing to send.
    assert_eq!(out.settled, [Origin::new(PeerId(100), 2)]);
}

#[test]
fn resends_until_the_recvack() {
    let mut out = Sink::default();
    let me = conn(0, 1);
    let mut push = push_with(&[(me, "u2")], &mut out);
    push.deliver(worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    push.deliver(worker(), item(Kind::Deliver, 2, message(6, 1, ConnId::NONE, &["u2"])), &mut out);
    push.run(at(1000), &mut out);
    push.tick(at(1030), 0, &mut out);
    assert_eq!(out.resent, []);
    push.tick(at(1060), 0, &mut out);
    resend(&mut push, &pb::Current::default(), 1060, &mut out);
    // Same bytes; the unstored message (flag noPersist) is never repeated.
    assert_eq!(out.resent, [(me, out.sent[0].1.clone())]);
    // Acknowledge a wrong id, then the right id, then the right id again when no frame waits any more.
    for (id, misnamed) in [(-7, 1), (5, 1), (5, 1)] {
        push.deliver(gateway(0, 1), item(Kind::Receipts, 3, ack(me, id)), &mut out);
        assert_eq!(push.counts.misnamed, misnamed, "{id}");
    }
    push.tick(at(2000), 0, &mut out);
    assert_eq!(push.resends_to_check(), None);
    assert_eq!((out.resent.len(), push.unacked(), push.scan.len()), (1, 0, 0));
}

#[test]
fn a_closed_connection_and_a_dead_gateway_take_their_frames_along() {
    let mut out = Sink::default();
    let (a, b) = (conn(0, 1), conn(0, 2));
    let mut push = push_with(&[(a, "u2"), (b, "u2")], &mut out);
    push.deliver(worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(push.unacked(), 2);
    let closed = Encoder::default().encode(&Closed { conn: a, uid: "u2", device_flag: DeviceFlag(0) });
    push.deliver(gateway(0, 1), item(Kind::SessionDown, 4, closed), &mut out);
    assert_eq!((push.unacked(), push.sessions().len()), (1, 1));
    push.met(gateway(0, 2));
    assert_eq!((push.unacked(), push.sessions().len(), push.complete()), (0, 0, false));
}

/// A worker in which `master` is a device of level master, and `slave` is not.
fn push_with_master(master: (ConnId, &str), slave: (ConnId, &str), out: &mut Sink) -> Push {
    let mut push = push_with(&[master, slave], out);
    let place = push.sessions.index(master.0).expect("a session");
    push.sessions.at(place).expect("a session").level = DeviceLevel::MASTER;
    push
}

fn ack(conn: ConnId, message_id: i64) -> Bytes {
    let receipt = Receipt { conn, message_id, message_seq: 9 };
    Bytes::from(receipt.to_bytes().concat())
}

fn closed(conn: ConnId) -> Bytes {
    Encoder::default().encode(&Closed { conn, uid: "", device_flag: DeviceFlag(0) })
}

#[test]
fn a_master_confirms_commands_and_a_slave_does_not() {
    let command = Flags::SYNC_ONCE.get();
    let (first, rounded) = (2_134_882_005_774_475_264, 2_134_882_005_774_475_300);
    let confirms = |message_id: i64| {
        let mut out = Sink::default();
        let master = conn(0, 1);
        let slave = conn(0, 2);
        let mut push = push_with_master((master, "u1"), (slave, "u2"), &mut out);
        for (id, flags) in [(first, command), (3, 0)] {
            push.deliver(worker(), item(Kind::Deliver, 1, message(id, flags, ConnId::NONE, &["u1", "u2"])), &mut out);
        }
        push.run(at(0), &mut out);
        // A negative number stands for a RECVACK of the slave.
        let from = if message_id < 0 { slave } else { master };
        push.deliver(gateway(0, 1), item(Kind::Receipts, 0, ack(from, message_id.abs())), &mut out);
        push.confirmed.take().into_iter().map(|((uid, log), seq)| format!("{uid} {} {seq}", log.id)).collect::<Vec<_>>()
    };
    assert_eq!(confirms(first), ["u1 g1 9"]);
    // A browser repeats the id rounded.
    assert_eq!(confirms(rounded), ["u1 g1 9"]);
    assert!(confirms(-first).is_empty() && confirms(3).is_empty());
}

#[test]
fn recvacks_come_together_or_one_by_one_from_an_earlier_release() {
    let (mut out, phones) = (Sink::default(), [1, 2, 3].map(|n| conn(0, n)));
    let mut push = push_with(&[(phones[0], "u1"), (phones[1], "u2"), (phones[2], "u3")], &mut out);
    push.deliver(worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u1", "u2", "u3"])), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(push.unacked(), 3);
    let both = [ack(phones[0], 5), ack(phones[2], 5)].concat();
    push.deliver(gateway(0, 1), item(Kind::Receipts, 7, both.into()), &mut out);
    assert_eq!((push.unacked(), out.settled.len()), (1, 1));
    let old = Recvack { conn: phones[1], message_id: 5, message_seq: 9, flags: 4, uid: "u2" };
    push.deliver(gateway(0, 1), item(Kind::Recvack, 8, Encoder::default().encode(&old)), &mut out);
    assert_eq!((push.unacked(), push.counts.recvacks), (0, 3));
}

#[test]
fn the_backend_hears_what_a_user_missed_who_stays_away() {
    let mut out = Sink { tells_offline: true, ..Sink::default() };
    let (phone, web) = (conn(0, 1), conn(0, 2));
    let mut push = push_with_master((phone, "u2"), (web, "u2"), &mut out);
    for (id, flags) in [(1, 0), (2, 0), (3, Flags::NO_PERSIST.get()), (4, 0)] {
        push.deliver(worker(), item(Kind::Deliver, 1, message(id, flags, ConnId::NONE, &["u1", "u2"])), &mut out);
    }
    push.run(at(0), &mut out);
    push.deliver(gateway(0, 1), item(Kind::Receipts, 0, ack(phone, 2)), &mut out);
    out.offline.clear();
    push.deliver(gateway(0, 1), item(Kind::SessionDown, 0, closed(phone)), &mut out);
    push.tick(at(100), 0, &mut out);
    push.tick(at(99 + LEFT_FOR_MS), 0, &mut out);
    assert!(out.offline.is_empty(), "the user may reconnect");
    push.tick(at(100 + LEFT_FOR_MS), 0, &mut out);
    push.tick(at(200 + LEFT_FOR_MS), 0, &mut out);
    let missed = ("g1".to_owned(), vec!["u2".to_owned()], 0);
    assert_eq!((out.offline, push.counts.missed), (vec![missed.clone(), missed], 2));
}

#[test]
fn what_a_user_reads_himself_is_not_missed() {
    let mut out = Sink { tells_offline: true, ..Sink::default() };
    let (phone, pad) = (conn(0, 1), conn(0, 2));
    let mut push = push_with_master((phone, "u2"), (pad, "u2"), &mut out);
    let place = push.sessions.index(pad).expect("a session");
    push.sessions.at(place).expect("a session").level = DeviceLevel::MASTER;
    for id in [1, 2] {
        push.deliver(worker(), item(Kind::Deliver, 1, message(id, 0, ConnId::NONE, &["u2"])), &mut out);
    }
    push.run(at(0), &mut out);
    // The phone has acknowledged the first message. The tablet has acknowledged none, and disconnects last.
    push.deliver(gateway(0, 1), item(Kind::Receipts, 0, ack(phone, 1)), &mut out);
    for conn in [phone, pad] {
        push.deliver(gateway(0, 1), item(Kind::SessionDown, 0, closed(conn)), &mut out);
    }
    let left = |push: &mut Push| push.left.due(u64::MAX).into_iter().flat_map(|(_, missed)| missed).map(|(id, _)| id).collect::<Vec<_>>();
    assert_eq!(left(&mut push), [2]);
    // The user's gateway dies, and the user reconnects.
    let mut push = push_with_master((phone, "u2"), (conn(0, 3), "u3"), &mut out);
    push.deliver(worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    push.run(at(0), &mut out);
    push.met(gateway(0, 2));
    assert!(!push.left.is_empty());
    push.deliver(gateway(0, 2), item(Kind::SnapshotBegin, 0, Bytes::new()), &mut out);
    push.deliver(gateway(0, 2), item(Kind::SessionUp, 0, session(conn(0, 4), "u2")), &mut out);
    assert!(!push.left.is_empty(), "a device of level slave does not cancel the offline notice");
    push.deliver(gateway(0, 2), item(Kind::SessionUp, 0, master_session(conn(0, 5), "u2")), &mut out);
    assert!(left(&mut push).is_empty());
}

#[test]
fn clients_that_know_events_get_them_as_they_speak() {
    let mut out = Sink::default();
    let mut push = push_with(&[], &mut out);
    let old = conn(0, 1);
    let binary = conn(0, 2);
    let json = conn(0, 3);
    for (conn, version, is_json) in [(old, 4, false), (binary, 5, false), (json, 4, true)] {
        push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session_of(conn, "u1", version, is_json)), &mut out);
    }
    let (count, list) = Receivers::encode_list(["u1", "u2"]);
    let event = EventOut { occurred_at_ms: 7, id: "e1", kind: "stream.delta", data: b"{}", receivers: Receivers::new(count, &list) };
    push.deliver(worker(), item(Kind::EventOut, 4, Encoder::default().encode(&event)), &mut out);
    push.run(at(0), &mut out);
    assert_eq!(out.sent.iter().map(|(conn, _, token)| (*conn, *token)).collect::<Vec<_>>(), [(binary, 0), (json, 0)]);
    let text = r#"{"jsonrpc":"2.0","method":"event","params":{"id":"e1","type":"stream.delta","timestamp":7,"data":"{}"}}"#;
    assert_eq!(out.sent[1].1, text);
    assert!(out.sent[0].1.ends_with(b"{}"));
    assert_eq!((out.settled.last(), push.counts.events, push.counts.unsendable), (Some(&Origin::new(PeerId(100), 4)), 2, 1));
}

#[test]
fn a_growing_message_comes_to_phones_when_it_is_whole() {
    let mut out = Sink { tells_offline: true, ..Sink::default() };
    let mut push = push_with(&[], &mut out);
    let phone = conn(0, 1);
    let binary = conn(0, 2);
    let json = conn(0, 3);
    for (conn, version, is_json) in [(phone, 4, false), (binary, 5, false), (json, 4, true)] {
        push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session_of(conn, "u2", version, is_json)), &mut out);
    }
    let mut run = |to| {
        push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, to, &["u2", "u3"])), &mut out);
        push.run(at(0), &mut out);
        let sent: Vec<ConnId> = out.sent.drain(..).map(|(conn, ..)| conn).collect();
        (sent, out.offline.drain(..).map(|(_, uids, _)| uids).collect::<Vec<_>>())
    };
    assert_eq!(run(Deliver::GROWS), (vec![binary, json], vec![]), "the backend need not wake anybody for an empty message");
    assert_eq!(run(Deliver::GROWN), (vec![phone], vec![vec!["u2".to_owned(), "u3".to_owned()]]));
    assert_eq!(run(Deliver::GROWN).0, [], "a repetition");
}

#[test]
fn who_has_subscribed_gets_data_once_and_until_the_end() {
    let mut out = Sink::default();
    let member = conn(0, 1);
    let other = conn(0, 2);
    let third = conn(0, 3);
    let mut push = push_with(&[(member, "u2"), (other, "u3"), (third, "u4")], &mut out);
    let subscription = |conn, channel_id| Encoder::default().encode(&wk_link::item::Subscription { conn, channel_id });
    for conn in [member, other, third] {
        push.deliver(gateway(0, 1), item(Kind::Subscribe, 0, subscription(conn, "d1")), &mut out);
    }
    push.deliver(gateway(0, 1), item(Kind::Unsubscribe, 0, subscription(third, "d1")), &mut out);
    let data = |id: i64, kind: ChannelType, uids: &[&str]| {
        let (count, list) = Receivers::encode_list(uids.iter().copied());
        let mut d = deliver("d1", kind, "u1");
        d.message.message_id = id;
        d.receivers = Receivers::new(count, &list);
        Encoder::default().encode(&d)
    };
    let run = |push: &mut Push, position, body| {
        let mut out = Sink::default();
        push.deliver(worker(), item(Kind::Deliver, position, body), &mut out);
        push.run(at(1), &mut out);
        let done: Vec<u64> = out.sent.iter().map(|(.., token)| *token).collect();
        push.done(&done, &mut out);
        assert_eq!(out.settled.len(), 1);
        out.sent.into_iter().map(|(conn, ..)| conn).collect::<Vec<_>>()
    };
    assert_eq!(run(&mut push, 1, data(1, ChannelType::DATA, &["u2"])), [member, other]);
    assert_eq!(run(&mut push, 2, data(1, ChannelType::DATA, &[])), [], "the second part of the same message");
    assert_eq!(run(&mut push, 3, data(2, ChannelType::GROUP, &[])), [], "a group of the same name");
    // The session is reported again, as after each change of owners, and keeps its state.
    push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session(other, "u3")), &mut out);
    assert_eq!(run(&mut push, 4, data(3, ChannelType::DATA, &[])), [member, other]);
    let closed = Encoder::default().encode(&Closed { conn: other, uid: "u3", device_flag: DeviceFlag(0) });
    push.deliver(gateway(0, 1), item(Kind::SessionDown, 0, closed), &mut out);
    assert_eq!(run(&mut push, 5, data(4, ChannelType::DATA, &[])), [member]);
}

#[test]
fn edits_are_told_to_connections_that_asked_and_name_the_other_person() {
    let mut out = Sink::default();
    let ann = conn(0, 1);
    let silent = conn(0, 2);
    let ben = conn(0, 3);
    let mut push = push_with(&[], &mut out);
    for (conn, uid) in [(ann, "ann"), (silent, "ann"), (ben, "ben")] {
        push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session_of(conn, uid, 5, true)), &mut out);
    }
    for conn in [ann, ben] {
        let body = Encoder::default().encode(&wk_link::item::Subscription { conn, channel_id: "#message_updates" });
        push.deliver(gateway(0, 1), item(Kind::Subscribe, 0, body), &mut out);
    }
    assert!(push.sessions.subscribed("#message_updates").is_empty(), "no list of all connections");
    // The session is reported again, as after a change of owners.
    push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, session_of(ben, "ben", 5, true)), &mut out);
    let (count, list) = Receivers::encode_list(["ann", "ben", "cat"]);
    let mut told = |channel_type, channel_id| {
        let edited = EditNotice {
            updated_at_ms: 7,
            message_id: i64::MAX,
            message_seq: 100,
            version: 2,
            channel_type,
            channel_id,
            receivers: Receivers::new(count, &list),
        };
        push.deliver(worker(), item(Kind::EditNotice, 4, Encoder::default().encode(&edited)), &mut out);
        push.run(at(0), &mut out);
        assert_eq!(out.settled.pop(), Some(Origin::new(PeerId(100), 4)));
        let text = |(conn, frame, _): (ConnId, Bytes, u64)| {
            let notice: serde_json::Value = serde_json::from_slice(&frame).expect("JSON");
            assert_eq!((&notice["method"], &notice["params"]["type"]), (&"event".into(), &"message_updated".into()));
            (conn, notice["params"]["data"].as_str().expect("a text").to_owned())
        };
        out.sent.drain(..).map(text).collect::<Vec<_>>()
    };
    let data = |channel_id: &str, channel_type: u8| {
        format!(
            r#"{{"channel_id":"{channel_id}","channel_type":{channel_type},"message_id":"9223372036854775807","message_seq":"100","version":"2"}}"#
        )
    };
    assert_eq!(told(ChannelType::PERSON, "ben@ann"), [(ann, data("ben", 1)), (ben, data("ann", 1))]);
    assert_eq!(told(ChannelType::GROUP, "g"), [(ann, data("g", 2)), (ben, data("g", 2))]);

    let listeners = [ann, ben].map(|conn| (push.sessions.hear_edits(), push.sessions.remove(conn).map(|conn| conn.id)));
    assert_eq!(listeners, [(true, Some(ann)), (true, Some(ben))]);
    assert!(!push.sessions.hear_edits(), "no connection wants notices of edits any more");
}
