//! Clients of other nodes whose links are full.

use super::*;
use crate::limits::LATE_BYTES_MAX;

/// A worker that knows gateway 0 here and one on node 2, each with a session of level master. Also returns both connections.
fn push_with_far(far: Place, out: &mut Sink) -> (Push, ConnId, ConnId) {
    let (near, there) = (conn(0, 1), ConnId::new(far.node(), 0, 1));
    let mut push = push_with(&[], out);
    push.gateways.set_live(BTreeMap::from([(Place::here(0), 1), (far, 5)]));
    push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, master_session(near, "near")), out);
    let there_up = item(Kind::SessionUp, 0, master_session(there, "far"));
    for item in [item(Kind::SnapshotBegin, 0, Bytes::new()), there_up, item(Kind::SnapshotEnd, 0, Bytes::new())] {
        push.deliver(far_gateway(far), item, out);
    }
    (push, near, there)
}

fn far_gateway(place: Place) -> Sender {
    Sender { id: PeerId(50), daemon: Daemon::Gateway, place, incarnation: 5 }
}

#[test]
fn a_full_link_to_another_node_holds_up_its_own_clients_alone() {
    let far = Place::new(NodeId(2), 0);
    let mut out = Sink::default();
    let (mut push, near, there) = push_with_far(far, &mut out);
    let (count, list) = Receivers::encode_list(["near", "far"]);
    let event = EventOut { occurred_at_ms: 7, id: "e1", kind: "stream.delta", data: b"{}", receivers: Receivers::new(count, &list) };
    push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["near", "far"])), &mut out);
    push.deliver(worker(), item(Kind::EventOut, 2, Encoder::default().encode(&event)), &mut out);
    push.deliver(worker(), item(Kind::Deliver, 3, message(2, 0, ConnId::NONE, &["far"])), &mut out);
    push.deliver(worker(), item(Kind::Deliver, 4, message(3, 0, there, &["near", "far"])), &mut out);
    out.full = vec![far];
    push.run(at(0), &mut out);
    let to = |out: &Sink| out.sent.iter().map(|(conn, ..)| *conn).collect::<Vec<_>>();
    assert_eq!((to(&out), push.waiting()), (vec![near; 3], 3), "the far client's own message is not queued for it");
    let tokens = |out: &mut Sink| std::mem::take(&mut out.sent).iter().map(|(.., token)| *token).collect::<Vec<_>>();
    push.done(&tokens(&mut out), &mut out);
    assert_eq!(out.settled, [Origin::new(PeerId(100), 4)]);
    // Two more Delivers are queued behind the waiting ones: a repetition, and a new one that arrives when the link has room again.
    push.deliver(worker(), item(Kind::Deliver, 5, message(1, 0, ConnId::NONE, &["near", "far"])), &mut out);
    push.run(at(0), &mut out);
    push.deliver(worker(), item(Kind::Deliver, 6, message(4, 0, ConnId::NONE, &["far"])), &mut out);
    (out.full, out.blamed) = (Vec::new(), Vec::new());
    push.run(at(0), &mut out);
    assert_eq!((to(&out), push.waiting()), (vec![there; 4], 0));
    assert_eq!((&*out.blamed, out.handling), (&[Some(1), Some(2), Some(3), Some(6)][..], None));
    push.done(&tokens(&mut out), &mut out);
    out.settled.sort_by_key(|origin| origin.position());
    assert_eq!((out.settled.iter().map(|origin| origin.position()).collect::<Vec<_>>(), push.is_idle()), ((1..=6).collect(), true));
}

#[test]
fn who_leaves_before_his_node_has_room_has_missed_the_message() {
    let far = Place::new(NodeId(2), 0);
    let mut out = Sink { tells_offline: true, full: vec![far], ..Sink::default() };
    let (mut push, _, there) = push_with_far(far, &mut out);
    push.deliver(worker(), item(Kind::Deliver, 1, message(1, 0, ConnId::NONE, &["far"])), &mut out);
    push.run(at(0), &mut out);
    push.deliver(far_gateway(far), item(Kind::SessionDown, 0, closed(there)), &mut out);
    out.full.clear();
    push.run(at(0), &mut out);
    assert_eq!((out.settled.len(), push.is_idle(), out.offline.len()), (1, true, 0));
    push.tick(at(1), 0, &mut out);
    push.tick(at(1 + LEFT_FOR_MS), 0, &mut out);
    assert_eq!(out.offline, [("g1".to_owned(), vec!["far".to_owned()], 0)]);
}

/// A worker whose buffer for the gateway `far` is full, and which then gets a message for a client of this node. Also returns that client's
/// connection.
fn push_that_is_full(far: Place, out: &mut Sink) -> (Push, ConnId) {
    out.full = vec![far];
    let (mut push, near, _) = push_with_far(far, out);
    let text = vec![b'x'; 1 << 20];
    let body = message(1, 0, ConnId::NONE, &["far"]);
    let mut large = wk_link::item::Deliver::decode(&body).expect("a message");
    large.message.payload = &text;
    let large = Encoder::default().encode(&large);
    for _ in 0..LATE_BYTES_MAX >> 20 {
        push.deliver(worker(), item(Kind::Deliver, 1, large.clone()), out);
    }
    push.deliver(worker(), item(Kind::Deliver, 2, message(2, 0, ConnId::NONE, &["near"])), out);
    push.run(at(0), out);
    assert_eq!(out.sent.len(), 0, "now all clients wait for the far gateway");
    (push, near)
}

#[test]
fn what_waits_for_other_nodes_is_bounded() {
    let mut out = Sink::default();
    let (mut push, near) = push_that_is_full(Place::new(NodeId(2), 0), &mut out);
    out.full.clear();
    while push.waiting() > 0 {
        push.run(at(0), &mut out);
    }
    assert_eq!(out.sent.last().map(|sent| sent.0), Some(near));
}

#[test]
fn nothing_waits_for_a_node_that_is_given_up() {
    let mut out = Sink::default();
    let (mut push, near) = push_that_is_full(Place::new(NodeId(2), 0), &mut out);
    for void in push.gateways.set_live(BTreeMap::from([(Place::here(0), 1)])) {
        push.void(void);
    }
    // The link to the gateway is empty again.
    out.full.clear();
    push.run(at(0), &mut out);
    assert_eq!(out.sent.iter().map(|sent| sent.0).collect::<Vec<_>>(), [near]);
    push.done(&[out.sent[0].2], &mut out);
    assert_eq!((out.settled.len(), push.is_idle()), ((LATE_BYTES_MAX >> 20) + 1, true));
}
