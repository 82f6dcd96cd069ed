use std::collections::BTreeMap;

use wk_link::item::{
    Audience, ConnClosed, EditNotice, Encoder, EventOut, OfflineNotice, Receipt, Receivers, Session, UserBindings,
};
use wk_proto::cluster::v1 as pb;
use wk_types::{Bucket, ChannelType, DeviceFlag, DeviceLevel, NodeId, ProcessAddr};
use wk_wire::Flags;

use super::super::recv::tests::deliver;
use super::*;
use crate::limits::{PLUGIN_HOST_TIMEOUT_MS, RECONNECT_GRACE_MS, SUSPEND_SCAN_INTERVAL_MS};
use crate::types::PeerId;

mod backlog;
mod memory;
mod recall;
mod suspended;

#[derive(Default)]
struct FakeOutput {
    settled: Vec<SettleToken>,
    /// Positions of returned items.
    returned: Vec<u64>,
    /// Number of items for gateways.
    items: usize,
    /// Connection, frame, token of the item. Only the last connection of an item has the token; the others have 0.
    sent: Vec<(ConnId, Bytes, u64)>,
    resent: Vec<(ConnId, Bytes)>,
    full_gateways: Vec<ProcessAddr>,
    wants_offline_notices: bool,
    /// Users whose plugins were told.
    plugin_uids: Vec<String>,
    /// Channel, uids, token.
    offline: Vec<(String, Vec<String>, u64)>,
    /// Item that would be blamed for a crash now.
    current_item: Option<u64>,
    /// Value of `current_item` each time a frame was sent.
    item_per_frame: Vec<Option<u64>>,
}

impl Output for FakeOutput {
    fn begin_item(&mut self, settle_token: SettleToken) {
        self.current_item = Some(settle_token.position());
    }
    fn end_item(&mut self) {
        self.current_item = None;
    }
    fn settle(&mut self, settle_token: SettleToken) {
        if settle_token.position() > 0 {
            self.settled.push(settle_token);
        }
    }
    fn return_item(&mut self, settle_token: SettleToken) {
        self.returned.push(settle_token.position());
    }
    fn send_frame(&mut self, targets: &[FrameTarget], frame: &[u8], job: Option<JobId>) {
        self.items += 1;
        self.item_per_frame.push(self.current_item);
        self.sent.extend(targets.iter().map(|target| (target.conn, Bytes::copy_from_slice(frame), 0)));
        self.sent.last_mut().expect("a connection").2 = JobId::to_token(job);
    }
    fn resend(&mut self, target: FrameTarget, frame: &[u8]) {
        self.resent.push((target.conn, Bytes::copy_from_slice(frame)));
    }
    fn wants_offline_notices(&self) -> bool {
        self.wants_offline_notices
    }
    fn notify_offline(&mut self, notice: &OfflineNotice<'_>, job: Option<JobId>, _: Now) {
        let uids = notice.receivers.iter().map(str::to_owned).collect();
        self.offline.push((notice.channel_id.to_owned(), uids, JobId::to_token(job)));
    }
    fn send_to_plugins(&mut self, notice: &OfflineNotice<'_>) -> bool {
        self.plugin_uids.extend(notice.receivers.iter().map(str::to_owned));
        self.full_gateways.is_empty()
    }
    fn full_gateways(&self) -> Vec<ProcessAddr> {
        self.full_gateways.clone()
    }
}

const POLICY: RetryPolicy =
    RetryPolicy { interval_ms: 60, scan_interval_ms: 10, resends_max: 5, suspend_after_ms: None };

/// Answers the comparison of the due frames with this state of their messages.
fn resend(push_worker: &mut PushWorker, current: &pb::CurrentMessage, now_ms: u64, out: &mut FakeOutput) {
    let copies = push_worker.resends_to_check().expect("due frames");
    push_worker.resend(Some(&vec![current.clone(); copies.len()]), at(now_ms), out);
}

fn at(ms: u64) -> Now {
    Now { mono_ms: ms, unix_ms: 0 }
}

fn gateway(slot: u16, incarnation: u64) -> SenderInfo {
    SenderInfo { id: PeerId(slot + 1), daemon: Daemon::Gateway, addr: ProcessAddr::local(slot), incarnation }
}

fn channel_worker() -> SenderInfo {
    SenderInfo {
        id: PeerId(100),
        daemon: Daemon::Worker(wk_types::Pool::Channel),
        addr: ProcessAddr::local(0),
        incarnation: 9,
    }
}

fn conn(slot: u16, counter: u64) -> ConnId {
    ConnId::new(NodeId(1), slot, counter)
}

fn item(kind: Kind, position: u64, body: Bytes) -> Delivery {
    Delivery { position, kind, attempt: wk_link::Attempt::First, bucket: Bucket::default(), body }
}

fn session(conn: ConnId, uid: &str) -> Bytes {
    session_with_protocol(conn, uid, 5, false)
}

fn master_session(conn: ConnId, uid: &str) -> Bytes {
    let body = session(conn, uid);
    let session = Session::decode(&body).expect("a session");
    Encoder::default().encode(&Session { device_level: DeviceLevel::MASTER, ..session })
}

fn session_with_protocol(conn: ConnId, uid: &str, version: u8, json: bool) -> Bytes {
    let protocol = item::ClientProtocol::binary(version).with_encryption(true);
    Encoder::default().encode(&Session {
        conn,
        protocol: if json { protocol.to_json_rpc() } else { protocol },
        has_valid_token: true,
        device_flag: DeviceFlag(0),
        device_level: DeviceLevel::SLAVE,
        aes_key: [7; 16],
        aes_iv: [8; 16],
        login_ms: 0,
        uid,
        device_id: "d",
    })
}

/// A worker that knows gateway 0 with these sessions.
fn worker_with_sessions(sessions: &[(ConnId, &str)], out: &mut FakeOutput) -> PushWorker {
    let mut push_worker = PushWorker::new(POLICY, 0);
    push_worker.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1)]));
    push_worker.on_item(gateway(0, 1), item(Kind::SnapshotBegin, 0, Bytes::new()), out);
    for (conn, uid) in sessions {
        push_worker.on_item(gateway(0, 1), item(Kind::SessionUp, 0, session(*conn, uid)), out);
    }
    push_worker.on_item(gateway(0, 1), item(Kind::SnapshotEnd, 0, Bytes::new()), out);
    push_worker
}

fn message(id: i64, flags: u8, audience: impl Into<Audience>, uids: &[&str]) -> Bytes {
    let (count, list) = Receivers::encode_list(uids.iter().copied());
    let mut msg = deliver("g1", ChannelType::GROUP, "u1");
    msg.message.message_id = id;
    msg.message.flags = flags;
    msg.audience = audience.into();
    msg.receivers = Receivers::new(count, &list);
    Encoder::default().encode(&msg)
}

#[test]
fn sends_recv_to_every_conn_except_the_sender() {
    let mut out = FakeOutput::default();
    let phone = conn(0, 1);
    let pc = conn(0, 2);
    let peer = conn(0, 3);
    let mut push = worker_with_sessions(&[(phone, "u1"), (pc, "u1"), (peer, "u2")], &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 7, message(1, 0, phone, &["u1", "u2", "u3"])), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!(out.sent.iter().map(|s| s.0).collect::<Vec<_>>(), [pc, peer]);
    assert_eq!((push.counts.offline, push.counts.online_slave), (1, 2));
    // The Deliver is settled only when the gateway has received both.
    assert_eq!(out.settled, []);
    let tokens: Vec<u64> = out.sent.iter().map(|s| s.2).collect();
    push.on_settled(&tokens[..1], &mut out);
    assert_eq!(out.settled, []);
    push.on_settled(&tokens[1..], &mut out);
    assert_eq!(out.settled, [SettleToken::new(PeerId(100), 7)]);
}

#[test]
fn identical_frames_are_encoded_once() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[], &mut out);
    push.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1), (ProcessAddr::local(1), 5)]));
    push.on_item(gateway(1, 5), item(Kind::SnapshotBegin, 0, Bytes::new()), &mut out);
    // `u1` is the sender on another device, `c` has an old client, `d` uses JSON, and `e` is connected to another
    // gateway.
    let clients = [
        (0, "u1", 5, false),
        (0, "a", 5, false),
        (0, "b", 5, false),
        (0, "c", 4, false),
        (0, "d", 5, true),
        (1, "e", 5, false),
    ];
    for (n, (slot, uid, version, json)) in (1..).zip(clients) {
        let incarnation = if slot == 0 { 1 } else { 5 };
        push.on_item(
            gateway(slot, incarnation),
            item(Kind::SessionUp, 0, session_with_protocol(conn(slot, n), uid, version, json)),
            &mut out,
        );
    }
    push.on_item(gateway(1, 5), item(Kind::SnapshotEnd, 0, Bytes::new()), &mut out);
    push.on_item(
        channel_worker(),
        item(Kind::Deliver, 1, message(5, Flags::RED_DOT.get(), ConnId::NONE, &["u1", "a", "c", "d", "e", "b"])),
        &mut out,
    );
    push.process_queue(at(0), &mut out);
    assert_eq!((out.items, out.sent.len()), (5, 6));
    let frame = |n: u64| &out.sent.iter().find(|sent| sent.0.counter() == n).expect("sent").1;
    assert!(frame(2) == frame(3));
    assert!(frame(2) == frame(6));
    assert!(frame(2) != frame(1));
    assert!(frame(2) != frame(5));
    let tokens: Vec<u64> = out.sent.iter().map(|sent| sent.2).collect();
    push.on_settled(&tokens, &mut out);
    assert_eq!((out.settled.len(), push.is_idle()), (1, true));
    // The frames of a large message are sent in several items.
    let uids: Vec<String> = (0..8).map(|n| format!("x{n}")).collect();
    for (n, uid) in (10..).zip(&uids) {
        push.on_item(gateway(0, 1), item(Kind::SessionUp, 0, session(conn(0, n), uid)), &mut out);
    }
    let text = vec![b'x'; 100 << 10];
    let body = message(6, 0, ConnId::NONE, &uids.iter().map(String::as_str).collect::<Vec<_>>());
    let mut large = wk_link::item::Deliver::decode(&body).expect("a message");
    large.message.payload = &text;
    push.on_item(channel_worker(), item(Kind::Deliver, 2, Encoder::default().encode(&large)), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!((out.items, out.sent.len()), (5 + 4, 6 + 8));
}

/// The pool must yield between turns. Otherwise a busy process would look as if it hangs.
#[test]
fn yields_after_byte_budget() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[(conn(0, 1), "u2")], &mut out);
    let text = vec![b'x'; 130 << 10];
    for id in 1..=6 {
        let body = message(id, 0, conn(0, 9), &["u2"]);
        let mut deliver = wk_link::item::Deliver::decode(&body).expect("a message");
        deliver.message.payload = &text;
        push.on_item(channel_worker(), item(Kind::Deliver, 1, Encoder::default().encode(&deliver)), &mut out);
    }
    let mut rounds = Vec::new();
    for _ in 0..3 {
        push.process_queue(at(0), &mut out);
        rounds.push((std::mem::take(&mut out.sent).len(), push.has_yielded()));
    }
    assert_eq!(rounds, [(2, true), (2, true), (2, true)]);
    push.process_queue(at(0), &mut out);
    assert_eq!((out.sent.len(), push.has_yielded()), (0, false));
}

#[test]
fn offline_receivers_are_reported_to_backend() {
    let mut out = FakeOutput { wants_offline_notices: true, ..FakeOutput::default() };
    let mut push = worker_with_sessions(&[(conn(0, 1), "u1"), (conn(0, 2), "slave")], &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 7, message(1, 0, conn(0, 1), &["u1", "u3", "slave"])), &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 8, message(2, 0, conn(0, 1), &["u1"])), &mut out);
    push.process_queue(at(0), &mut out);
    let (channel, uids, token) = out.offline.remove(0);
    assert_eq!((channel.as_str(), uids, out.offline.len()), ("g1", vec!["u3".to_owned(), "slave".to_owned()], 0));
    let recvs: Vec<u64> = out.sent.iter().map(|sent| sent.2).collect();
    push.on_settled(&recvs, &mut out);
    assert_eq!(out.settled, [SettleToken::new(PeerId(100), 8)], "the offline notice is not settled yet");
    push.on_settled(&[token], &mut out);
    assert_eq!(out.settled.len(), 2);
}

#[test]
fn plugins_get_messages_of_offline_bound_users() {
    let mut out = FakeOutput::default();
    let mut push_worker = worker_with_sessions(&[(conn(0, 1), "ann"), (conn(0, 2), "bot")], &mut out);
    let bind = |reset, uids: &[&str], push_worker: &mut PushWorker, out: &mut FakeOutput| {
        let (count, list) = Receivers::encode_list(uids.iter().copied());
        let body = Encoder::default().encode(&UserBindings { reset, uids: Receivers::new(count, &list) });
        push_worker.on_item(channel_worker(), item(Kind::Bound, 0, body), out);
    };
    let all = &["ann", "bot", "robot", "ben"];
    push_worker.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, conn(0, 1), all)), &mut out);
    push_worker.process_queue(at(0), &mut out);
    assert!(out.plugin_uids.is_empty(), "nobody has a plugin");
    bind(true, &["bot", "gone"], &mut push_worker, &mut out);
    bind(false, &["robot"], &mut push_worker, &mut out);
    push_worker.on_item(channel_worker(), item(Kind::Deliver, 2, message(2, 0, conn(0, 1), all)), &mut out);
    // Plugins do not answer commands, which are for devices.
    push_worker.on_item(channel_worker(), item(Kind::Deliver, 3, message(3, 4, conn(0, 1), all)), &mut out);
    push_worker.process_queue(at(0), &mut out);
    assert_eq!(out.plugin_uids, ["bot", "robot"], "a device of level slave does not count");
    bind(true, &[], &mut push_worker, &mut out);
    push_worker.on_item(channel_worker(), item(Kind::Deliver, 4, message(4, 0, conn(0, 1), all)), &mut out);
    push_worker.process_queue(at(0), &mut out);
    assert_eq!(out.plugin_uids.len(), 2);
}

#[test]
fn delivers_wait_for_plugin_host_report_at_start() {
    for host_reports in [true, false] {
        let mut out = FakeOutput::default();
        let mut push = worker_with_sessions(&[], &mut out);
        push.set_plugin_host_running(true, at(0));
        push.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["bot"])), &mut out);
        push.process_queue(at(PLUGIN_HOST_TIMEOUT_MS - 1), &mut out);
        assert_eq!((push.waiting_count(), out.plugin_uids.len()), (1, 0));
        if host_reports {
            let (count, list) = Receivers::encode_list(["bot"]);
            let body = Encoder::default().encode(&UserBindings { reset: true, uids: Receivers::new(count, &list) });
            push.on_item(channel_worker(), item(Kind::Bound, 0, body), &mut out);
        }
        push.process_queue(at(PLUGIN_HOST_TIMEOUT_MS - u64::from(host_reports)), &mut out);
        assert_eq!((push.waiting_count(), out.plugin_uids.len()), (0, usize::from(host_reports)));
    }
}

#[test]
fn deliver_without_online_receivers_settles_at_once() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[], &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["u9"])), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!((out.sent.len(), out.settled.len(), push.is_idle()), (0, 1, true));
}

#[test]
fn waits_for_all_sessions_and_link_capacity() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[], &mut out);
    push.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1), (ProcessAddr::local(1), 5)]));
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["u2"])), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!(push.waiting_count(), 1);
    push.on_item(gateway(1, 5), item(Kind::SnapshotBegin, 0, Bytes::new()), &mut out);
    push.on_item(gateway(1, 5), item(Kind::SessionUp, 0, session(conn(1, 1), "u2")), &mut out);
    push.on_item(gateway(1, 5), item(Kind::SnapshotEnd, 0, Bytes::new()), &mut out);
    out.full_gateways = vec![ProcessAddr::local(0)];
    push.process_queue(at(0), &mut out);
    assert_eq!(out.sent.len(), 0);
    out.full_gateways.clear();
    push.process_queue(at(0), &mut out);
    assert_eq!(out.sent[0].0, conn(1, 1));
}

#[test]
fn queued_items_are_attributed_to_their_own_token() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[(conn(0, 1), "u2")], &mut out);
    out.full_gateways = vec![ProcessAddr::local(0)];
    for position in [4, 5] {
        push.on_item(
            channel_worker(),
            item(Kind::Deliver, position, message(i64::try_from(position).expect("small"), 0, ConnId::NONE, &["u2"])),
            &mut out,
        );
        push.process_queue(at(0), &mut out);
    }
    out.full_gateways.clear();
    push.process_queue(at(0), &mut out);
    assert_eq!((out.item_per_frame, out.current_item), (vec![Some(4), Some(5)], None));
}

#[test]
fn replayed_deliver_is_deduplicated() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[(conn(0, 1), "u2")], &mut out);
    for position in 1..=2 {
        push.on_item(channel_worker(), item(Kind::Deliver, position, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    }
    push.process_queue(at(0), &mut out);
    assert_eq!((out.sent.len(), push.counts.duplicates), (1, 1));
    // The second Deliver had nothing to send.
    assert_eq!(out.settled, [SettleToken::new(PeerId(100), 2)]);
}

#[test]
fn resends_until_recvack() {
    let mut out = FakeOutput::default();
    let receiver = conn(0, 1);
    let mut push = worker_with_sessions(&[(receiver, "u2")], &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 2, message(6, 1, ConnId::NONE, &["u2"])), &mut out);
    push.process_queue(at(1000), &mut out);
    push.tick(at(1030), 0, &mut out);
    assert_eq!(out.resent, []);
    push.tick(at(1060), 0, &mut out);
    resend(&mut push, &pb::CurrentMessage::default(), 1060, &mut out);
    // Same bytes; the unstored message (flag noPersist) is never repeated.
    assert_eq!(out.resent, [(receiver, out.sent[0].1.clone())]);
    // Acknowledge a wrong id, then the right id, then the right id again when no frame waits any more.
    for (id, unmatched) in [(-7, 1), (5, 1), (5, 1)] {
        push.on_item(gateway(0, 1), item(Kind::Receipts, 3, ack(receiver, id)), &mut out);
        assert_eq!(push.counts.unmatched_acks, unmatched, "{id}");
    }
    push.tick(at(2000), 0, &mut out);
    assert_eq!(push.resends_to_check(), None);
    assert_eq!((out.resent.len(), push.unacked_count(), push.unacked_conns.len()), (1, 0, 0));
}

#[test]
fn conn_close_and_gateway_restart_drop_unacked_frames() {
    let mut out = FakeOutput::default();
    let a = conn(0, 1);
    let b = conn(0, 2);
    let mut push = worker_with_sessions(&[(a, "u2"), (b, "u2")], &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!(push.unacked_count(), 2);
    let conn_closed = Encoder::default().encode(&ConnClosed { conn: a, uid: "u2", device_flag: DeviceFlag(0) });
    push.on_item(gateway(0, 1), item(Kind::SessionDown, 4, conn_closed), &mut out);
    assert_eq!((push.unacked_count(), push.sessions().len()), (1, 1));
    push.on_new_sender(gateway(0, 2));
    assert_eq!((push.unacked_count(), push.sessions().len(), push.knows_all_sessions()), (0, 0, false));
}

/// A worker in which `master` is a device of level master, and `slave` is not.
fn worker_with_master(master: (ConnId, &str), slave: (ConnId, &str), out: &mut FakeOutput) -> PushWorker {
    let mut push_worker = worker_with_sessions(&[master, slave], out);
    let index = push_worker.sessions.index_of(master.0).expect("a session");
    push_worker.sessions.conn_mut(index).expect("a session").device_level = DeviceLevel::MASTER;
    push_worker
}

fn ack(conn: ConnId, message_id: i64) -> Bytes {
    let receipt = Receipt { conn, message_id, message_seq: 9 };
    Bytes::from(receipt.to_bytes().concat())
}

fn closed(conn: ConnId) -> Bytes {
    Encoder::default().encode(&ConnClosed { conn, uid: "", device_flag: DeviceFlag(0) })
}

#[test]
fn only_master_devices_confirm_commands() {
    let command = Flags::SYNC_ONCE.get();
    let first = 2_134_882_005_774_475_264;
    let rounded = 2_134_882_005_774_475_300;
    let confirmed_by = |message_id: i64| {
        let mut out = FakeOutput::default();
        let master = conn(0, 1);
        let slave = conn(0, 2);
        let mut push = worker_with_master((master, "u1"), (slave, "u2"), &mut out);
        for (id, flags, channel_id) in [(first, command, "g1____cmd"), (3, 0, "g1"), (4, command, "g1")] {
            let body = message(id, flags, ConnId::NONE, &["u1", "u2"]);
            let deliver = wk_link::item::Deliver { channel_id, ..wk_link::item::Body::decode(&body).unwrap() };
            push.on_item(channel_worker(), item(Kind::Deliver, 1, Encoder::default().encode(&deliver)), &mut out);
        }
        push.process_queue(at(0), &mut out);
        // A negative number stands for a RECVACK of the slave.
        let from = if message_id < 0 { slave } else { master };
        push.on_item(gateway(0, 1), item(Kind::Receipts, 0, ack(from, message_id.abs())), &mut out);
        push.command_acks
            .take()
            .into_iter()
            .map(|acked| format!("{} {} {}", acked.uid, acked.channel.id, acked.seqs.last))
            .collect::<Vec<_>>()
    };
    assert_eq!(confirmed_by(first), ["u1 g1____cmd 9"]);
    // A browser repeats the id rounded.
    assert_eq!(confirmed_by(rounded), ["u1 g1____cmd 9"]);
    assert!(confirmed_by(-first).is_empty());
    assert!(confirmed_by(3).is_empty());
    assert!(confirmed_by(4).is_empty(), "receiving a command in the chat itself is not reading");
}

#[test]
fn accepts_batched_recvacks() {
    let mut out = FakeOutput::default();
    let phones = [1, 2, 3].map(|n| conn(0, n));
    let mut push = worker_with_sessions(&[(phones[0], "u1"), (phones[1], "u2"), (phones[2], "u3")], &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u1", "u2", "u3"])), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!(push.unacked_count(), 3);
    let both = [ack(phones[0], 5), ack(phones[2], 5)].concat();
    push.on_item(gateway(0, 1), item(Kind::Receipts, 7, both.into()), &mut out);
    assert_eq!((push.unacked_count(), out.settled.len()), (1, 1));
    push.on_item(gateway(0, 1), item(Kind::Receipts, 8, ack(phones[1], 5)), &mut out);
    assert_eq!((push.unacked_count(), push.counts.recvacks), (0, 3));
}

#[test]
fn missed_messages_are_reported_after_grace_period() {
    let mut out = FakeOutput { wants_offline_notices: true, ..FakeOutput::default() };
    let phone = conn(0, 1);
    let web = conn(0, 2);
    let mut push = worker_with_master((phone, "u2"), (web, "u2"), &mut out);
    for (id, flags) in [(1, 0), (2, 0), (3, Flags::NO_PERSIST.get()), (4, 0)] {
        push.on_item(
            channel_worker(),
            item(Kind::Deliver, 1, message(id, flags, ConnId::NONE, &["u1", "u2"])),
            &mut out,
        );
    }
    push.process_queue(at(0), &mut out);
    push.on_item(gateway(0, 1), item(Kind::Receipts, 0, ack(phone, 2)), &mut out);
    out.offline.clear();
    push.on_item(gateway(0, 1), item(Kind::SessionDown, 0, closed(phone)), &mut out);
    push.tick(at(100), 0, &mut out);
    push.tick(at(99 + RECONNECT_GRACE_MS), 0, &mut out);
    assert!(out.offline.is_empty(), "the user may reconnect");
    push.tick(at(100 + RECONNECT_GRACE_MS), 0, &mut out);
    push.tick(at(200 + RECONNECT_GRACE_MS), 0, &mut out);
    let missed = ("g1".to_owned(), vec!["u2".to_owned()], 0);
    assert_eq!((out.offline, push.counts.missed), (vec![missed.clone(), missed], 2));
}

#[test]
fn ack_on_other_device_or_reconnect_cancels_notice() {
    let mut out = FakeOutput { wants_offline_notices: true, ..FakeOutput::default() };
    let phone = conn(0, 1);
    let tablet = conn(0, 2);
    let mut push_worker = worker_with_master((phone, "u2"), (tablet, "u2"), &mut out);
    let index = push_worker.sessions.index_of(tablet).expect("a session");
    push_worker.sessions.conn_mut(index).expect("a session").device_level = DeviceLevel::MASTER;
    for id in [1, 2] {
        push_worker.on_item(channel_worker(), item(Kind::Deliver, 1, message(id, 0, ConnId::NONE, &["u2"])), &mut out);
    }
    push_worker.process_queue(at(0), &mut out);
    // The phone has acknowledged the first message. The tablet has acknowledged none, and disconnects last.
    push_worker.on_item(gateway(0, 1), item(Kind::Receipts, 0, ack(phone, 1)), &mut out);
    for conn in [phone, tablet] {
        push_worker.on_item(gateway(0, 1), item(Kind::SessionDown, 0, closed(conn)), &mut out);
    }
    let missed_ids = |push_worker: &mut PushWorker| {
        push_worker
            .missed
            .take_due(u64::MAX)
            .into_iter()
            .flat_map(|(_, missed)| missed)
            .map(|(id, _)| id)
            .collect::<Vec<_>>()
    };
    assert_eq!(missed_ids(&mut push_worker), [2]);
    // The user's gateway dies, and the user reconnects.
    let mut push_worker = worker_with_master((phone, "u2"), (conn(0, 3), "u3"), &mut out);
    push_worker.on_item(channel_worker(), item(Kind::Deliver, 1, message(5, 0, ConnId::NONE, &["u2"])), &mut out);
    push_worker.process_queue(at(0), &mut out);
    push_worker.on_new_sender(gateway(0, 2));
    assert!(!push_worker.missed.is_empty());
    push_worker.on_item(gateway(0, 2), item(Kind::SnapshotBegin, 0, Bytes::new()), &mut out);
    push_worker.on_item(gateway(0, 2), item(Kind::SessionUp, 0, session(conn(0, 4), "u2")), &mut out);
    assert!(!push_worker.missed.is_empty(), "a device of level slave does not cancel the offline notice");
    push_worker.on_item(gateway(0, 2), item(Kind::SessionUp, 0, master_session(conn(0, 5), "u2")), &mut out);
    assert!(missed_ids(&mut push_worker).is_empty());
}

#[test]
fn events_go_to_supporting_clients_in_their_protocol() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[], &mut out);
    let old = conn(0, 1);
    let binary = conn(0, 2);
    let json = conn(0, 3);
    for (conn, version, is_json) in [(old, 4, false), (binary, 5, false), (json, 4, true)] {
        push.on_item(
            gateway(0, 1),
            item(Kind::SessionUp, 0, session_with_protocol(conn, "u1", version, is_json)),
            &mut out,
        );
    }
    let (count, list) = Receivers::encode_list(["u1", "u2"]);
    let event = EventOut {
        occurred_at_ms: 7,
        id: "e1",
        kind: "stream.delta",
        data: b"{}",
        receivers: Receivers::new(count, &list),
    };
    push.on_item(channel_worker(), item(Kind::EventOut, 4, Encoder::default().encode(&event)), &mut out);
    push.process_queue(at(0), &mut out);
    assert_eq!(out.sent.iter().map(|(conn, _, token)| (*conn, *token)).collect::<Vec<_>>(), [(binary, 0), (json, 0)]);
    let text =
        r#"{"jsonrpc":"2.0","method":"event","params":{"id":"e1","type":"stream.delta","timestamp":7,"data":"{}"}}"#;
    assert_eq!(out.sent[1].1, text);
    assert!(out.sent[0].1.ends_with(b"{}"));
    assert_eq!(
        (out.settled.last(), push.counts.events, push.counts.unsendable),
        (Some(&SettleToken::new(PeerId(100), 4)), 2, 1)
    );
}

#[test]
fn streamed_message_reaches_old_clients_when_complete() {
    let mut out = FakeOutput { wants_offline_notices: true, ..FakeOutput::default() };
    let mut push = worker_with_sessions(&[], &mut out);
    let phone = conn(0, 1);
    let binary = conn(0, 2);
    let json = conn(0, 3);
    for (conn, version, is_json) in [(phone, 4, false), (binary, 5, false), (json, 4, true)] {
        push.on_item(
            gateway(0, 1),
            item(Kind::SessionUp, 0, session_with_protocol(conn, "u2", version, is_json)),
            &mut out,
        );
    }
    let mut run = |audience: Audience| {
        push.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, audience, &["u2", "u3"])), &mut out);
        push.process_queue(at(0), &mut out);
        let sent: Vec<ConnId> = out.sent.drain(..).map(|(conn, ..)| conn).collect();
        (sent, out.offline.drain(..).map(|(_, uids, _)| uids).collect::<Vec<_>>())
    };
    assert_eq!(
        run(Audience::StreamStart),
        (vec![binary, json], vec![]),
        "the backend need not wake anybody for an empty message"
    );
    assert_eq!(run(Audience::StreamEnd), (vec![phone], vec![vec!["u2".to_owned(), "u3".to_owned()]]));
    assert_eq!(run(Audience::StreamEnd).0, [], "a repetition");
}

#[test]
fn data_subscribers_get_messages_once_until_closed() {
    let mut out = FakeOutput::default();
    let member = conn(0, 1);
    let other = conn(0, 2);
    let third = conn(0, 3);
    let mut push_worker = worker_with_sessions(&[(member, "u2"), (other, "u3"), (third, "u4")], &mut out);
    let subscription = |conn, channel_id| Encoder::default().encode(&wk_link::item::Subscription { conn, channel_id });
    for conn in [member, other, third] {
        push_worker.on_item(gateway(0, 1), item(Kind::Subscribe, 0, subscription(conn, "d1")), &mut out);
    }
    push_worker.on_item(gateway(0, 1), item(Kind::Unsubscribe, 0, subscription(third, "d1")), &mut out);
    let data = |id: i64, kind: ChannelType, uids: &[&str]| {
        let (count, list) = Receivers::encode_list(uids.iter().copied());
        let mut msg = deliver("d1", kind, "u1");
        msg.message.message_id = id;
        msg.receivers = Receivers::new(count, &list);
        Encoder::default().encode(&msg)
    };
    let run = |push_worker: &mut PushWorker, position, body| {
        let mut out = FakeOutput::default();
        push_worker.on_item(channel_worker(), item(Kind::Deliver, position, body), &mut out);
        push_worker.process_queue(at(1), &mut out);
        let tokens: Vec<u64> = out.sent.iter().map(|(.., token)| *token).collect();
        push_worker.on_settled(&tokens, &mut out);
        assert_eq!(out.settled.len(), 1);
        out.sent.into_iter().map(|(conn, ..)| conn).collect::<Vec<_>>()
    };
    assert_eq!(run(&mut push_worker, 1, data(1, ChannelType::DATA, &["u2"])), [member, other]);
    assert_eq!(run(&mut push_worker, 2, data(1, ChannelType::DATA, &[])), [], "the second part of the same message");
    assert_eq!(run(&mut push_worker, 3, data(2, ChannelType::GROUP, &[])), [], "a group of the same name");
    // The session is reported again, as after each change of owners, and keeps its state.
    push_worker.on_item(gateway(0, 1), item(Kind::SessionUp, 0, session(other, "u3")), &mut out);
    assert_eq!(run(&mut push_worker, 4, data(3, ChannelType::DATA, &[])), [member, other]);
    let conn_closed = Encoder::default().encode(&ConnClosed { conn: other, uid: "u3", device_flag: DeviceFlag(0) });
    push_worker.on_item(gateway(0, 1), item(Kind::SessionDown, 0, conn_closed), &mut out);
    assert_eq!(run(&mut push_worker, 5, data(4, ChannelType::DATA, &[])), [member]);
}

#[test]
fn edit_events_go_to_subscribers_with_peer_as_channel() {
    let mut out = FakeOutput::default();
    let ann = conn(0, 1);
    let unsubscribed = conn(0, 2);
    let ben = conn(0, 3);
    let mut push = worker_with_sessions(&[], &mut out);
    for (conn, uid) in [(ann, "ann"), (unsubscribed, "ann"), (ben, "ben")] {
        push.on_item(gateway(0, 1), item(Kind::SessionUp, 0, session_with_protocol(conn, uid, 5, true)), &mut out);
    }
    for conn in [ann, ben] {
        let body = Encoder::default().encode(&wk_link::item::Subscription { conn, channel_id: "#message_updates" });
        push.on_item(gateway(0, 1), item(Kind::Subscribe, 0, body), &mut out);
    }
    assert!(push.sessions.subscribers("#message_updates").is_empty(), "no list of all connections");
    // The session is reported again, as after a change of owners.
    push.on_item(gateway(0, 1), item(Kind::SessionUp, 0, session_with_protocol(ben, "ben", 5, true)), &mut out);
    let (count, list) = Receivers::encode_list(["ann", "ben", "cat"]);
    let mut edit_events = |channel_type, channel_id| {
        let edited = EditNotice {
            updated_at_ms: 7,
            message_id: i64::MAX,
            message_seq: 100,
            version: 2,
            channel_type,
            channel_id,
            receivers: Receivers::new(count, &list),
        };
        push.on_item(channel_worker(), item(Kind::EditNotice, 4, Encoder::default().encode(&edited)), &mut out);
        push.process_queue(at(0), &mut out);
        assert_eq!(out.settled.pop(), Some(SettleToken::new(PeerId(100), 4)));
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
    assert_eq!(edit_events(ChannelType::PERSON, "ben@ann"), [(ann, data("ben", 1)), (ben, data("ann", 1))]);
    assert_eq!(edit_events(ChannelType::GROUP, "g"), [(ann, data("g", 2)), (ben, data("g", 2))]);

    let listeners =
        [ann, ben].map(|conn| (push.sessions.has_edit_subscribers(), push.sessions.remove(conn).map(|conn| conn.id)));
    assert_eq!(listeners, [(true, Some(ann)), (true, Some(ben))]);
    assert!(!push.sessions.has_edit_subscribers(), "no connection wants notices of edits any more");
}
