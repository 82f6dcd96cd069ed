//! Tests both ends of a link together, with crashes, broken streams and lost reports.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tokio::sync::oneshot;
use wk_proto::link::v1 as pb;
use wk_types::ConnId;

use super::*;
use crate::inbox::{Inbox, Owes};
use crate::item::{Body as _, Receipt, Recvack};

fn bucket() -> Bucket {
    Bucket::from_index(5).expect("in range")
}

fn push(ring: &mut Ring, n: u8, keep: Keep) -> Position {
    push_body(ring, &[n], keep)
}

fn push_body(ring: &mut Ring, body: &[u8], keep: Keep) -> Position {
    let item = Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::copy_from_slice(body), keep };
    let token = u64::from(body.first().copied().unwrap_or(0)) + 1;
    ring.push(item, Then::Token(token))
}

fn pump(ring: &mut Ring, inbox: &mut Inbox) -> Vec<u8> {
    let mut got = Vec::new();
    while let Some(batch) = ring.next_batch() {
        for item in inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes") {
            got.push(item.body[0]);
        }
        let mut done = Vec::new();
        if let Some(report) = inbox.take_report() {
            ring.on_report(&report, &mut done);
        }
    }
    got
}

#[test]
fn receipt_is_enough_for_soft_items_only() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    push(&mut ring, 0, Keep::UntilReceived);
    let kept = push(&mut ring, 1, Keep::UntilSettled);
    assert_eq!(pump(&mut ring, &mut inbox), [0, 1]);
    assert_eq!((ring.len(), ring.unsettled()), (1, 1));
    inbox.settle(kept);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    assert!(ring.is_empty());
}

#[test]
fn only_a_few_recvacks_have_time() {
    let mut ring = Ring::default();
    let acks = |ring: &mut Ring, count: usize| {
        for _ in 0..count {
            let item = Outgoing { bucket: bucket(), kind: Kind::Recvack, body: Bytes::from_static(b"a"), keep: Keep::UntilReceived };
            ring.push(item, Then::Silence);
        }
        ring.has_time()
    };
    assert!(!ring.has_time(), "there is nothing");
    assert!(acks(&mut ring, 1) && acks(&mut ring, TOGETHER - 2) && !acks(&mut ring, 1));
    ring.next_batch().expect("all of them");
    assert!(!ring.has_time() && acks(&mut ring, 1));
    push(&mut ring, 0, Keep::UntilReceived);
    assert!(!acks(&mut ring, 1), "something else takes them along");
}

#[test]
fn a_new_receiver_gets_what_is_unsettled_in_order_and_at_once() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    for n in 0..4 {
        push(&mut ring, n, Keep::UntilSettled);
    }
    pump(&mut ring, &mut inbox);
    inbox.settle(2);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    push(&mut ring, 4, Keep::UntilSettled);

    let mut second = Inbox::default();
    assert!(ring.on_stream(0, Meets::AfterDeath(None)).is_none());
    let batch = ring.next_batch().expect("everything");
    let items = second.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
    assert_eq!(items.iter().map(|i| (i.body[0], i.replay)).collect::<Vec<_>>(), [(0, true), (2, true), (3, true), (4, false)]);
}

#[test]
fn a_body_that_ends_like_a_gap_is_left_alone() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let like_a_gap = [0, 0, 0, 0, 0, 0, 0, 0, 5, 0];
    push_body(&mut ring, &like_a_gap, Keep::UntilSettled);
    push(&mut ring, 1, Keep::UntilSettled);
    push(&mut ring, 2, Keep::UntilSettled);
    pump(&mut ring, &mut inbox);
    inbox.settle(2);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    ring.on_stream(0, Meets::AfterDeath(None));
    let batch = ring.next_batch().expect("a replay");
    let items = Inbox::default().on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
    let got: Vec<_> = items.iter().map(|i| (i.position, &i.body[..])).collect();
    assert_eq!(got, [(1, &like_a_gap[..]), (3, &[2][..])]);
}

#[test]
fn what_was_handled_at_the_second_death_is_refused_and_nothing_else() {
    let mut ring = Ring::default();
    for n in 0..3 {
        push(&mut ring, n, Keep::UntilSettled);
    }
    pump(&mut ring, &mut Inbox::default());
    assert!(ring.on_stream(0, Meets::AfterDeath(None)).is_none());
    assert_eq!(pump(&mut ring, &mut Inbox::default()), [0, 1, 2]);
    let poisoned = ring.on_stream(0, Meets::AfterDeath(Some(2))).expect("its second death");
    assert!(poisoned.body[0] == 1 && matches!(poisoned.then, Then::Token(2)), "{poisoned:?}");
    assert_eq!(pump(&mut ring, &mut Inbox::default()), [0, 2], "the others were only there");
}

#[test]
fn handled_at_one_death_is_not_enough_and_a_drain_is_no_death() {
    let mut ring = Ring::default();
    push(&mut ring, 0, Keep::UntilSettled);
    pump(&mut ring, &mut Inbox::default());
    assert!(ring.on_stream(0, Meets::AfterDeath(Some(1))).is_none());
    pump(&mut ring, &mut Inbox::default());
    assert!(ring.on_stream(0, Meets::Blameless).is_none());
    assert_eq!(pump(&mut ring, &mut Inbox::default()), [0]);
    assert!(ring.on_stream(0, Meets::AfterDeath(Some(1))).is_some());
}

/// The receiver crashes whenever it gets `culprit`, and leaves no black box note. It settles all other items.
#[test]
fn a_culprit_that_nobody_names_is_isolated() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let (all, culprit) = (200_u8, 77_u8);
    for n in 0..all {
        push(&mut ring, n, Keep::UntilSettled);
    }
    let mut deaths = 0;
    let mut settled = Vec::new();
    let mut refused = Vec::new();
    for _ in 0..1000 {
        let Some(batch) = ring.next_batch() else { break };
        let items = inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
        if items.iter().any(|i| i.body[0] == culprit) {
            deaths += 1;
            inbox = Inbox::default();
            refused.extend(ring.on_stream(0, Meets::AfterDeath(None)).map(|p| p.body[0]));
            continue;
        }
        for item in items {
            settled.push(item.body[0]);
            inbox.settle(item.position);
        }
        let report = inbox.take_report().expect("something to say");
        ring.on_report(&report, &mut Vec::new());
    }
    assert!(ring.is_empty());
    assert_eq!((refused.as_slice(), settled.len(), deaths), (&[culprit][..], usize::from(all) - 1, 4));
    assert!(settled.is_sorted(), "the order is kept");
}

#[test]
fn a_lost_report_is_told_again() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    push(&mut ring, 0, Keep::UntilSettled);
    push(&mut ring, 1, Keep::UntilSettled);
    pump(&mut ring, &mut inbox);
    inbox.settle(1);
    let lost = inbox.take_report();
    assert!(lost.is_some());
    inbox.on_hello(ring.first());
    ring.on_stream(inbox.received(), Meets::Same);
    let report = inbox.take_report().expect("told again");
    ring.on_report(&report, &mut Vec::new());
    assert_eq!((ring.first(), ring.len()), (2, 1));
    assert!(ring.next_batch().is_none(), "nothing is sent twice to the same receiver");
}

/// Settles an item and removes it from the set of failed items.
fn settle(inbox: &mut Inbox, failed: &mut BTreeSet<Position>, position: Position) {
    failed.remove(&position);
    inbox.settle(position);
}

#[derive(Debug, Clone)]
enum Step {
    Push(bool, Vec<u8>),
    SettleOldest,
    SettleNewest,
    FailOldest,
    SettleLocally,
    Report,
    BreakStream,
    Death(bool),
    /// The sender or the receiver hands over to another program.
    Exchange(bool),
}

/// Returns the ring after a handover. Waiters are not part of the packed state, so the test moves them over to keep counting them.
fn exchanged(mut ring: Ring) -> Ring {
    let state = ring.pack();
    let mut next = Ring::unpack(state.clone(), Window::default()).expect("own state");
    assert_eq!((next.bytes(), next.unsettled(), next.pack()), (ring.bytes(), ring.unsettled(), state));
    for (to, from) in next.entries.iter_mut().zip(&mut ring.entries) {
        to.then = std::mem::replace(&mut from.then, Then::Silence);
    }
    next
}

/// Bodies with many bytes that also occur in the framing.
fn body() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![6 => Just(0), 1 => 0_u8..8, 1 => any::<u8>()], 0..24)
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (any::<bool>(), body()).prop_map(|(kept, body)| Step::Push(kept, body)),
        3 => Just(Step::SettleOldest),
        3 => Just(Step::SettleNewest),
        1 => Just(Step::FailOldest),
        1 => Just(Step::SettleLocally),
        4 => Just(Step::Report),
        1 => Just(Step::BreakStream),
        1 => any::<bool>().prop_map(Step::Death),
        2 => any::<bool>().prop_map(Step::Exchange),
    ];
    proptest::collection::vec(step, 1..200)
}

proptest! {
    /// Under any faults: each `UntilSettled` item is settled or refused, no run gets an item twice, each run gets its items in order, and each
    /// position has the body that was pushed. A waiter gets a success only if its item was done.
    #[test]
    fn nothing_is_lost_and_order_is_kept(steps in steps()) {
        let mut ring = Ring::default();
        let mut inbox = Inbox::default();
        let mut held: Vec<Position> = Vec::new();
        let mut pushed = 0_u64;
        let mut bodies: Vec<Vec<u8>> = Vec::new();
        let mut told = 0_u64;
        let (mut finished, mut poisoned) = (0_u64, 0_u64);
        let mut last_seen = 0;
        let mut waiters: Vec<(bool, oneshot::Receiver<()>)> = Vec::new();
        let mut failed = BTreeSet::new();
        let report = |ring: &mut Ring, inbox: &mut Inbox, told: &mut u64| {
            if let Some(report) = inbox.take_report() {
                let mut done = Vec::new();
                ring.on_report(&report, &mut done);
                *told += done.len() as u64;
                for then in done {
                    if let Then::Waiter(waiter) = then {
                        waiter.send(()).expect("its waiter is kept");
                    }
                }
            }
        };
        for step in steps {
            match step {
                Step::Push(kept, body) => {
                    pushed += 1;
                    let keep = if kept { Keep::UntilSettled } else { Keep::UntilReceived };
                    let (waiter, waits) = oneshot::channel();
                    ring.push(Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::copy_from_slice(&body), keep }, Then::Waiter(waiter));
                    waiters.push((kept, waits));
                    bodies.push(body);
                }
                Step::SettleOldest => if !held.is_empty() { settle(&mut inbox, &mut failed, held.remove(0)) },
                Step::SettleNewest => if let Some(p) = held.pop() { settle(&mut inbox, &mut failed, p) },
                Step::FailOldest => if !held.is_empty() {
                    let p = held.remove(0);
                    failed.insert(p);
                    inbox.fail(p);
                },
                Step::SettleLocally => {
                    let p = ring.first();
                    if ring.settle(p) {
                        finished += 1;
                        failed.insert(p);
                        held.retain(|h| *h != p);
                    }
                }
                Step::Report => report(&mut ring, &mut inbox, &mut told),
                Step::BreakStream => {
                    inbox.on_hello(ring.first());
                    ring.on_stream(inbox.received(), Meets::Same);
                }
                Step::Exchange(sender) => {
                    if sender {
                        ring = exchanged(ring);
                    } else {
                        inbox = Inbox::unpack(&inbox.pack()).expect("own state");
                    }
                    inbox.on_hello(ring.first());
                    ring.on_stream(inbox.received(), Meets::Same);
                }
                Step::Death(known) => {
                    inbox = Inbox::default();
                    let handling = held.first().copied().filter(|_| known);
                    held.clear();
                    last_seen = 0;
                    poisoned += u64::from(ring.on_stream(0, Meets::AfterDeath(handling)).is_some());
                }
            }
            while let Some(batch) = ring.next_batch() {
                for item in inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes") {
                    prop_assert!(item.position > last_seen);
                    last_seen = item.position;
                    prop_assert_eq!(Some(&item.body[..]), usize::try_from(item.position - 1).ok().and_then(|at| bodies.get(at)).map(|b| &b[..]));
                    held.push(item.position);
                }
            }
        }
        // In the end a receiver that stays alive settles everything.
        for _ in 0..pushed * 2 + 4 {
            report(&mut ring, &mut inbox, &mut told);
            for p in held.drain(..) { settle(&mut inbox, &mut failed, p); }
            report(&mut ring, &mut inbox, &mut told);
            while let Some(batch) = ring.next_batch() {
                held.extend(inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes").iter().map(|i| i.position));
            }
        }
        prop_assert!(ring.is_empty());
        prop_assert_eq!((ring.bytes(), ring.unsettled()), (0, 0));
        prop_assert_eq!(told + finished + poisoned, pushed);
        let mut unheard = 0_u64;
        for (position, (kept, mut waits)) in (1..).zip(waiters) {
            let done = waits.try_recv().is_ok();
            if kept {
                prop_assert!(!(done && failed.contains(&position)), "position {} failed", position);
                unheard += u64::from(!done && !failed.contains(&position));
            }
        }
        prop_assert!(unheard <= poisoned, "done, and the waiter was told otherwise");
    }

    #[test]
    fn foreign_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), first in 0_u64..9) {
        drop(Inbox::default().on_batch(first, &Bytes::from(bytes), false));
    }
}

/// A downgrade must be possible while clients stay connected.
#[test]
fn a_program_of_an_earlier_release_gets_each_recvack_alone() {
    let mut ring = Ring::default();
    let receipt = |conn| Receipt { conn: ConnId(conn), message_id: 7, message_seq: 8 };
    let body = [receipt(1), receipt(2)].map(Receipt::to_bytes).concat().concat();
    ring.push(Outgoing { bucket: bucket(), kind: Kind::Receipts, body: body.into(), keep: Keep::UntilReceived }, Then::Silence);
    push(&mut ring, 3, Keep::UntilSettled);
    let state = ring.pack();
    let acks = state.items.iter().filter(|item| item.kind == u32::from(Kind::Recvack as u8));
    let conns: Vec<u64> = acks.map(|item| Recvack::decode(&item.body).expect("own bytes").conn.0).collect();
    assert_eq!((state.items.len(), conns), (3, vec![1, 2]));
    assert!(Ring::unpack(state, Window::default()).is_some());
}

#[test]
fn tokens_travel_and_what_is_no_ring_is_refused() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    push(&mut ring, 6, Keep::UntilSettled);
    push(&mut ring, 7, Keep::UntilConfirmed);
    pump(&mut ring, &mut inbox);
    let state = ring.pack();
    let mut next = Ring::unpack(state.clone(), Window::default()).expect("own state");
    inbox.on_hello(next.first());
    inbox.settle(1);
    next.on_stream(inbox.received(), Meets::Same);
    let mut done = Vec::new();
    next.on_report(&inbox.take_report().expect("something to say"), &mut done);
    assert!(matches!(done[..], [Then::Token(7)]) && next.is_empty(), "{done:?}");
    for wrong in [
        pb::RingState { first: 0, ..state.clone() },
        pb::RingState { next: 9, ..state.clone() },
        pb::RingState { received: 5, ..state.clone() },
        pb::RingState { items: vec![pb::ItemState { kind: 200, ..Default::default() }], ..state },
    ] {
        assert!(Ring::unpack(wrong.clone(), Window::default()).is_none(), "{wrong:?}");
    }
}

#[test]
fn what_was_for_the_owner_of_a_bucket_comes_back_when_that_one_is_gone() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let item = |n: u8| Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::copy_from_slice(&[n]), keep: Keep::UntilSettled };
    for n in 0..2 {
        ring.push_routed(item(n), Then::Token(u64::from(n) + 1), false);
    }
    push(&mut ring, 2, Keep::UntilSettled);
    assert_eq!(pump(&mut ring, &mut inbox), [0, 1, 2]);
    inbox.settle(1);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    ring.push_routed(item(3), Then::Silence, false);
    let back: Vec<_> = ring.take_back();
    assert_eq!(back.iter().map(|(item, _, seen)| (item.body[0], *seen)).collect::<Vec<_>>(), [(1, true), (3, false)]);
    assert_eq!((ring.unsettled(), ring.clear().len()), (1, 1), "what was meant for this slot alone is left");
    // The next owner gets the replay flag on items that the old owner may have handled.
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    for (item, then, seen) in back {
        ring.push_routed(item, then, seen);
    }
    let batch = ring.next_batch().expect("both");
    let items = inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
    assert_eq!(items.iter().map(|i| (i.body[0], i.replay)).collect::<Vec<_>>(), [(1, true), (3, false)]);
}

#[test]
fn a_quiet_link_asks_for_few_reports_and_a_busy_one_for_all() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let mut asked = Vec::new();
    for n in 0..16 {
        push(&mut ring, n, Keep::UntilSettled);
        let batch = ring.next_batch().expect("a lone item never waits");
        inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
        assert_eq!(inbox.owes(), if batch.ask { Owes::Now } else { Owes::Receipts });
        if batch.ask {
            asked.push(n);
            ring.on_report(&inbox.take_report().expect("receipts"), &mut Vec::new());
        }
    }
    assert_eq!(asked, [7, 15]);
    for n in 0..3 {
        for _ in 0..8 {
            push(&mut ring, n, Keep::UntilSettled);
        }
        assert_eq!(ring.next_batch().map(|batch| batch.ask), (n < 2).then_some(true), "the credit is two batches");
    }
}

#[test]
fn what_somebody_waits_for_is_reported_at_once() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let mut owes = |ring: &mut Ring, settled: &[Position]| {
        if let Some(batch) = ring.next_batch() {
            inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
        }
        let urgent: Vec<bool> = settled.iter().map(|position| inbox.settle(*position)).collect();
        let owes = inbox.owes();
        inbox.take_report();
        (owes, urgent)
    };
    push(&mut ring, 1, Keep::UntilConfirmed);
    assert_eq!(owes(&mut ring, &[]), (Owes::Now, vec![]));
    let plain = push(&mut ring, 2, Keep::UntilSettled);
    assert_eq!(owes(&mut ring, &[plain]), (Owes::Outcomes, vec![true]));
    let item = Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::new(), keep: Keep::UntilSettled };
    let (waiter, _waits) = oneshot::channel();
    let awaited = ring.push(item, Then::Waiter(waiter));
    assert_eq!(owes(&mut ring, &[]), (Owes::Receipts, vec![]));
    assert_eq!(owes(&mut ring, &[awaited, awaited]), (Owes::Now, vec![true, false]));
    assert_eq!(owes(&mut ring, &[]), (Owes::Nothing, vec![]));
    let many: Vec<Position> = (0..8).map(|n| push(&mut ring, n, Keep::UntilSettled)).collect();
    owes(&mut ring, &[]);
    let (report, urgent) = owes(&mut ring, &many);
    assert_eq!((report, urgent), (Owes::Now, vec![true, false, false, false, false, false, false, true]), "the eighth outcome");
}

#[test]
fn what_is_settled_for_good_is_reported_at_once() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let refused = push(&mut ring, 1, Keep::UntilSettled);
    let batch = ring.next_batch().expect("an item");
    inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
    assert_eq!([inbox.settle_for_good(refused), inbox.settle_for_good(refused)], [true, false]);
    assert_eq!(inbox.owes(), Owes::Now);
}
