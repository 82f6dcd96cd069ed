//! Clients of other nodes whose links are full.

use super::*;
use crate::limits::BACKLOG_BYTES_MAX;

/// A worker that knows gateway 0 here and one on node 2, each with a session of level master. Also returns both
/// connections.
fn worker_with_remote_gateway(remote: ProcessAddr, out: &mut FakeOutput) -> (PushWorker, ConnId, ConnId) {
    let local_conn = conn(0, 1);
    let remote_conn = ConnId::new(remote.node(), 0, 1);
    let mut push_worker = worker_with_sessions(&[], out);
    push_worker.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1), (remote, 5)]));
    push_worker.on_item(gateway(0, 1), item(Kind::SessionUp, 0, master_session(local_conn, "near")), out);
    let remote_session = item(Kind::SessionUp, 0, master_session(remote_conn, "far"));
    for item in [item(Kind::SnapshotBegin, 0, Bytes::new()), remote_session, item(Kind::SnapshotEnd, 0, Bytes::new())] {
        push_worker.on_item(remote_gateway(remote), item, out);
    }
    (push_worker, local_conn, remote_conn)
}

fn remote_gateway(addr: ProcessAddr) -> SenderInfo {
    SenderInfo { id: PeerId(50), daemon: Daemon::Gateway, addr, incarnation: 5 }
}

#[test]
fn full_remote_link_delays_only_its_own_clients() {
    let remote = ProcessAddr::new(NodeId(2), 0);
    let mut out = FakeOutput::default();
    let (mut push, local_conn, remote_conn) = worker_with_remote_gateway(remote, &mut out);
    let (count, list) = Receivers::encode_list(["near", "far"]);
    let event = EventOut {
        occurred_at_ms: 7,
        id: "e1",
        kind: "stream.delta",
        data: b"{}",
        receivers: Receivers::new(count, &list),
    };
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["near", "far"])), &mut out);
    push.on_item(channel_worker(), item(Kind::EventOut, 2, Encoder::default().encode(&event)), &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 3, message(2, 0, ConnId::NONE, &["far"])), &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 4, message(3, 0, remote_conn, &["near", "far"])), &mut out);
    out.full_gateways = vec![remote];
    push.process_queue(at(0), &mut out);
    let sent_conns = |out: &FakeOutput| out.sent.iter().map(|(conn, ..)| *conn).collect::<Vec<_>>();
    assert_eq!(
        (sent_conns(&out), push.waiting_count()),
        (vec![local_conn; 3], 3),
        "the far client's own message is not queued for it"
    );
    let tokens =
        |out: &mut FakeOutput| std::mem::take(&mut out.sent).iter().map(|(.., token)| *token).collect::<Vec<_>>();
    push.on_settled(&tokens(&mut out), &mut out);
    assert_eq!(out.settled, [SettleToken::new(PeerId(100), 4)]);
    // Two more Delivers are queued behind the waiting ones: a duplicate, and a new one that arrives when the link has
    // capacity again.
    push.on_item(channel_worker(), item(Kind::Deliver, 5, message(1, 0, ConnId::NONE, &["near", "far"])), &mut out);
    push.process_queue(at(0), &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 6, message(4, 0, ConnId::NONE, &["far"])), &mut out);
    (out.full_gateways, out.item_per_frame) = (Vec::new(), Vec::new());
    push.process_queue(at(0), &mut out);
    assert_eq!((sent_conns(&out), push.waiting_count()), (vec![remote_conn; 4], 0));
    assert_eq!((&*out.item_per_frame, out.current_item), (&[Some(1), Some(2), Some(3), Some(6)][..], None));
    push.on_settled(&tokens(&mut out), &mut out);
    out.settled.sort_by_key(|settle_token| settle_token.position());
    assert_eq!(
        (out.settled.iter().map(|settle_token| settle_token.position()).collect::<Vec<_>>(), push.is_idle()),
        ((1..=6).collect(), true)
    );
}

#[test]
fn deferred_message_is_missed_if_conn_closes() {
    let remote = ProcessAddr::new(NodeId(2), 0);
    let mut out = FakeOutput { wants_offline_notices: true, full_gateways: vec![remote], ..FakeOutput::default() };
    let (mut push, _, remote_conn) = worker_with_remote_gateway(remote, &mut out);
    push.on_item(channel_worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["far"])), &mut out);
    push.process_queue(at(0), &mut out);
    push.on_item(remote_gateway(remote), item(Kind::SessionDown, 0, closed(remote_conn)), &mut out);
    out.full_gateways.clear();
    push.process_queue(at(0), &mut out);
    assert_eq!((out.settled.len(), push.is_idle(), out.offline.len()), (1, true, 0));
    push.tick(at(1), 0, &mut out);
    push.tick(at(1 + RECONNECT_GRACE_MS), 0, &mut out);
    assert_eq!(out.offline, [("g1".to_owned(), vec!["far".to_owned()], 0)]);
}

/// A worker whose buffer for the gateway `remote` is full, and which then gets a message for a client of this node.
/// Also returns that client's connection.
fn worker_with_full_backlog(remote: ProcessAddr, out: &mut FakeOutput) -> (PushWorker, ConnId) {
    out.full_gateways = vec![remote];
    let (mut push_worker, local_conn, _) = worker_with_remote_gateway(remote, out);
    let text = vec![b'x'; 1 << 20];
    let body = message(1, 0, ConnId::NONE, &["far"]);
    let mut large = wk_link::item::Deliver::decode(&body).expect("a message");
    large.message.payload = &text;
    let large = Encoder::default().encode(&large);
    for _ in 0..BACKLOG_BYTES_MAX.get() >> 20 {
        push_worker.on_item(channel_worker(), item(Kind::Deliver, 1, large.clone()), out);
    }
    push_worker.on_item(channel_worker(), item(Kind::Deliver, 2, message(2, 0, ConnId::NONE, &["near"])), out);
    push_worker.process_queue(at(0), out);
    assert_eq!(out.sent.len(), 0, "now all clients wait for the far gateway");
    (push_worker, local_conn)
}

#[test]
fn backlog_is_bounded() {
    let mut out = FakeOutput::default();
    let (mut push, local_conn) = worker_with_full_backlog(ProcessAddr::new(NodeId(2), 0), &mut out);
    out.full_gateways.clear();
    while push.waiting_count() > 0 {
        push.process_queue(at(0), &mut out);
    }
    assert_eq!(out.sent.last().map(|sent| sent.0), Some(local_conn));
}

#[test]
fn backlog_drains_when_node_is_removed() {
    let mut out = FakeOutput::default();
    let (mut push, local_conn) = worker_with_full_backlog(ProcessAddr::new(NodeId(2), 0), &mut out);
    for filter in push.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1)])) {
        push.end_stale_conns(filter);
    }
    // The link to the gateway is empty again.
    out.full_gateways.clear();
    push.process_queue(at(0), &mut out);
    assert_eq!(out.sent.iter().map(|sent| sent.0).collect::<Vec<_>>(), [local_conn]);
    push.on_settled(&[out.sent[0].2], &mut out);
    assert_eq!((out.settled.len(), push.is_idle()), ((BACKLOG_BYTES_MAX.get() >> 20) + 1, true));
}
