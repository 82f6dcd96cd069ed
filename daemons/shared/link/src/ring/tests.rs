//! Tests both ends of a link together, with crashes, broken streams and lost reports.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tokio::sync::oneshot;
use wk_proto::link::v1 as pb;
use wk_types::ConnId;

use super::*;
use crate::inbox::{Inbox, ReportUrgency};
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
    ring.push(item, Completion::Token(token))
}

fn pump(ring: &mut Ring, inbox: &mut Inbox) -> Vec<u8> {
    let mut received = Vec::new();
    while let Some(batch) = ring.next_batch() {
        for item in inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes") {
            received.push(item.body[0]);
        }
        let mut done = Vec::new();
        if let Some(report) = inbox.take_report() {
            ring.on_report(&report, &mut done);
        }
    }
    received
}

#[test]
fn receipt_completes_only_until_received_items() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    push(&mut ring, 0, Keep::UntilReceived);
    let position = push(&mut ring, 1, Keep::UntilSettled);
    assert_eq!(pump(&mut ring, &mut inbox), [0, 1]);
    assert_eq!((ring.len(), ring.unsettled()), (1, 1));
    inbox.settle(position);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    assert!(ring.is_empty());
}

#[test]
fn only_a_few_recvacks_can_be_delayed() {
    let mut ring = Ring::default();
    let can_delay_after_acks = |ring: &mut Ring, count: usize| {
        for _ in 0..count {
            let item = Outgoing {
                bucket: bucket(),
                kind: Kind::Recvack,
                body: Bytes::from_static(b"a"),
                keep: Keep::UntilReceived,
            };
            ring.push(item, Completion::Ignore);
        }
        ring.can_delay()
    };
    assert!(!ring.can_delay(), "there is nothing");
    assert!(
        can_delay_after_acks(&mut ring, 1)
            && can_delay_after_acks(&mut ring, RECVACK_BATCH_ITEMS - 2)
            && !can_delay_after_acks(&mut ring, 1)
    );
    ring.next_batch().expect("all of them");
    assert!(!ring.can_delay() && can_delay_after_acks(&mut ring, 1));
    push(&mut ring, 0, Keep::UntilReceived);
    assert!(!can_delay_after_acks(&mut ring, 1), "something else takes them along");
}

#[test]
fn new_receiver_gets_unsettled_items_in_order() {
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
    assert!(ring.on_stream(0, Restart::AfterCrash(None)).is_none());
    let batch = ring.next_batch().expect("everything");
    let items = second.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
    assert_eq!(
        items.iter().map(|i| (i.body[0], i.replay)).collect::<Vec<_>>(),
        [(0, true), (2, true), (3, true), (4, false)]
    );
}

#[test]
fn body_that_ends_like_a_gap_is_not_modified() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let like_a_gap = [0, 0, 0, 0, 0, 0, 0, 0, 5, 0];
    push_body(&mut ring, &like_a_gap, Keep::UntilSettled);
    push(&mut ring, 1, Keep::UntilSettled);
    push(&mut ring, 2, Keep::UntilSettled);
    pump(&mut ring, &mut inbox);
    inbox.settle(2);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    ring.on_stream(0, Restart::AfterCrash(None));
    let batch = ring.next_batch().expect("a replay");
    let items = Inbox::default().on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
    let received: Vec<_> = items.iter().map(|i| (i.position, &i.body[..])).collect();
    assert_eq!(received, [(1, &like_a_gap[..]), (3, &[2][..])]);
}

#[test]
fn only_item_in_progress_at_second_crash_is_poisoned() {
    let mut ring = Ring::default();
    for n in 0..3 {
        push(&mut ring, n, Keep::UntilSettled);
    }
    pump(&mut ring, &mut Inbox::default());
    assert!(ring.on_stream(0, Restart::AfterCrash(None)).is_none());
    assert_eq!(pump(&mut ring, &mut Inbox::default()), [0, 1, 2]);
    let poisoned = ring.on_stream(0, Restart::AfterCrash(Some(2))).expect("its second death");
    assert!(poisoned.body[0] == 1 && matches!(poisoned.completion, Completion::Token(2)), "{poisoned:?}");
    assert_eq!(pump(&mut ring, &mut Inbox::default()), [0, 2], "the others were only there");
}

#[test]
fn one_crash_and_a_drain_do_not_poison_an_item() {
    let mut ring = Ring::default();
    push(&mut ring, 0, Keep::UntilSettled);
    pump(&mut ring, &mut Inbox::default());
    assert!(ring.on_stream(0, Restart::AfterCrash(Some(1))).is_none());
    pump(&mut ring, &mut Inbox::default());
    assert!(ring.on_stream(0, Restart::Blameless).is_none());
    assert_eq!(pump(&mut ring, &mut Inbox::default()), [0]);
    assert!(ring.on_stream(0, Restart::AfterCrash(Some(1))).is_some());
}

/// The receiver crashes whenever it gets `culprit`, and leaves no black box record. It settles all other items.
#[test]
fn culprit_is_isolated_without_a_black_box_record() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let (count, culprit) = (200_u8, 77_u8);
    for n in 0..count {
        push(&mut ring, n, Keep::UntilSettled);
    }
    let mut crashes = 0;
    let mut settled = Vec::new();
    let mut refused = Vec::new();
    for _ in 0..1000 {
        let Some(batch) = ring.next_batch() else { break };
        let items = inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
        if items.iter().any(|i| i.body[0] == culprit) {
            crashes += 1;
            inbox = Inbox::default();
            refused.extend(ring.on_stream(0, Restart::AfterCrash(None)).map(|p| p.body[0]));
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
    assert_eq!((refused.as_slice(), settled.len(), crashes), (&[culprit][..], usize::from(count) - 1, 4));
    assert!(settled.is_sorted(), "the order is kept");
}

#[test]
fn lost_report_is_resent_on_the_next_stream() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    push(&mut ring, 0, Keep::UntilSettled);
    push(&mut ring, 1, Keep::UntilSettled);
    pump(&mut ring, &mut inbox);
    inbox.settle(1);
    let lost = inbox.take_report();
    assert!(lost.is_some());
    inbox.on_hello(ring.first());
    ring.on_stream(inbox.received(), Restart::NotRestarted);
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
    Crash(bool),
    /// The sender or the receiver re-executes with a handover.
    Reexec(bool),
}

/// Returns the ring after a handover. Waiters are not part of the packed state, so the test moves them over to keep
/// counting them.
fn after_reexec(mut ring: Ring) -> Ring {
    let state = ring.pack();
    let mut restored = Ring::unpack(state.clone(), Window::default()).expect("own state");
    assert_eq!((restored.bytes(), restored.unsettled(), restored.pack()), (ring.bytes(), ring.unsettled(), state));
    for (to, from) in restored.entries.iter_mut().zip(&mut ring.entries) {
        to.completion = std::mem::replace(&mut from.completion, Completion::Ignore);
    }
    restored
}

/// Bodies with many bytes that also occur in the framing.
fn body() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![6 => Just(0), 1 => 0_u8..8, 1 => any::<u8>()], 0..24)
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (any::<bool>(), body()).prop_map(|(until_settled, body)| Step::Push(until_settled, body)),
        3 => Just(Step::SettleOldest),
        3 => Just(Step::SettleNewest),
        1 => Just(Step::FailOldest),
        1 => Just(Step::SettleLocally),
        4 => Just(Step::Report),
        1 => Just(Step::BreakStream),
        1 => any::<bool>().prop_map(Step::Crash),
        2 => any::<bool>().prop_map(Step::Reexec),
    ];
    proptest::collection::vec(step, 1..200)
}

proptest! {
    /// Under any faults: each `UntilSettled` item is settled or refused, no run gets an item twice, each run gets its
    /// items in order, and each position has the body that was pushed. A waiter gets a success only if its item was
    /// done.
    #[test]
    fn no_loss_or_reordering_under_faults(steps in steps()) {
        let mut ring = Ring::default();
        let mut inbox = Inbox::default();
        let mut unsettled: Vec<Position> = Vec::new();
        let mut pushed = 0_u64;
        let mut bodies: Vec<Vec<u8>> = Vec::new();
        let mut notified = 0_u64;
        let (mut finished, mut poisoned) = (0_u64, 0_u64);
        let mut last_position = 0;
        let mut waiters: Vec<(bool, oneshot::Receiver<()>)> = Vec::new();
        let mut failed = BTreeSet::new();
        let report = |ring: &mut Ring, inbox: &mut Inbox, notified: &mut u64| {
            if let Some(report) = inbox.take_report() {
                let mut done = Vec::new();
                ring.on_report(&report, &mut done);
                *notified += done.len() as u64;
                for completion in done {
                    if let Completion::Waiter(waiter) = completion {
                        waiter.send(()).expect("its waiter is kept");
                    }
                }
            }
        };
        for step in steps {
            match step {
                Step::Push(until_settled, body) => {
                    pushed += 1;
                    let keep = if until_settled { Keep::UntilSettled } else { Keep::UntilReceived };
                    let (waiter, done_rx) = oneshot::channel();
                    ring.push(Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::copy_from_slice(&body),
                        keep }, Completion::Waiter(waiter));
                    waiters.push((until_settled, done_rx));
                    bodies.push(body);
                }
                Step::SettleOldest => if !unsettled.is_empty() { settle(&mut inbox, &mut failed, unsettled.remove(0)) },
                Step::SettleNewest => if let Some(p) = unsettled.pop() { settle(&mut inbox, &mut failed, p) },
                Step::FailOldest => if !unsettled.is_empty() {
                    let p = unsettled.remove(0);
                    failed.insert(p);
                    inbox.fail(p);
                },
                Step::SettleLocally => {
                    let p = ring.first();
                    if ring.settle(p) {
                        finished += 1;
                        failed.insert(p);
                        unsettled.retain(|h| *h != p);
                    }
                }
                Step::Report => report(&mut ring, &mut inbox, &mut notified),
                Step::BreakStream => {
                    inbox.on_hello(ring.first());
                    ring.on_stream(inbox.received(), Restart::NotRestarted);
                }
                Step::Reexec(is_sender) => {
                    if is_sender {
                        ring = after_reexec(ring);
                    } else {
                        inbox = Inbox::unpack(&inbox.pack()).expect("own state");
                    }
                    inbox.on_hello(ring.first());
                    ring.on_stream(inbox.received(), Restart::NotRestarted);
                }
                Step::Crash(culprit_known) => {
                    inbox = Inbox::default();
                    let in_progress = unsettled.first().copied().filter(|_| culprit_known);
                    unsettled.clear();
                    last_position = 0;
                    poisoned += u64::from(ring.on_stream(0, Restart::AfterCrash(in_progress)).is_some());
                }
            }
            while let Some(batch) = ring.next_batch() {
                for item in inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes") {
                    prop_assert!(item.position > last_position);
                    last_position = item.position;
                    prop_assert_eq!(Some(&item.body[..]),
                        usize::try_from(item.position - 1).ok().and_then(|at| bodies.get(at)).map(|b| &b[..]));
                    unsettled.push(item.position);
                }
            }
        }
        // In the end a receiver that stays alive settles everything.
        for _ in 0..pushed * 2 + 4 {
            report(&mut ring, &mut inbox, &mut notified);
            for p in unsettled.drain(..) { settle(&mut inbox, &mut failed, p); }
            report(&mut ring, &mut inbox, &mut notified);
            while let Some(batch) = ring.next_batch() {
                unsettled.extend(inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes")
                    .iter().map(|i| i.position));
            }
        }
        prop_assert!(ring.is_empty());
        prop_assert_eq!((ring.bytes(), ring.unsettled()), (0, 0));
        prop_assert_eq!(notified + finished + poisoned, pushed);
        let mut unnotified = 0_u64;
        for (position, (until_settled, mut done_rx)) in (1..).zip(waiters) {
            let done = done_rx.try_recv().is_ok();
            if until_settled {
                prop_assert!(!(done && failed.contains(&position)), "position {} failed", position);
                unnotified += u64::from(!done && !failed.contains(&position));
            }
        }
        prop_assert!(unnotified <= poisoned, "done, and the waiter was told otherwise");
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), first in 0_u64..9) {
        drop(Inbox::default().on_batch(first, &Bytes::from(bytes), false));
    }
}

/// A downgrade must be possible while clients stay connected.
#[test]
fn handover_splits_receipts_into_recvacks() {
    let mut ring = Ring::default();
    let receipt = |conn| Receipt { conn: ConnId(conn), message_id: 7, message_seq: 8 };
    let body = [receipt(1), receipt(2)].map(Receipt::to_bytes).concat().concat();
    ring.push(
        Outgoing { bucket: bucket(), kind: Kind::Receipts, body: body.into(), keep: Keep::UntilReceived },
        Completion::Ignore,
    );
    push(&mut ring, 3, Keep::UntilSettled);
    let state = ring.pack();
    let push_acks = state.items.iter().filter(|item| item.kind == u32::from(Kind::Recvack as u8));
    let conns: Vec<u64> = push_acks.map(|item| Recvack::decode(&item.body).expect("own bytes").conn.0).collect();
    assert_eq!((state.items.len(), conns), (3, vec![1, 2]));
    assert!(Ring::unpack(state, Window::default()).is_some());
}

#[test]
fn handover_preserves_tokens_and_refuses_invalid_state() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    push(&mut ring, 6, Keep::UntilSettled);
    push(&mut ring, 7, Keep::UntilConfirmed);
    pump(&mut ring, &mut inbox);
    let state = ring.pack();
    let mut restored = Ring::unpack(state.clone(), Window::default()).expect("own state");
    inbox.on_hello(restored.first());
    inbox.settle(1);
    restored.on_stream(inbox.received(), Restart::NotRestarted);
    let mut done = Vec::new();
    restored.on_report(&inbox.take_report().expect("something to say"), &mut done);
    assert!(matches!(done[..], [Completion::Token(7)]) && restored.is_empty(), "{done:?}");
    for invalid in [
        pb::RingState { first: 0, ..state.clone() },
        pb::RingState { next: 9, ..state.clone() },
        pb::RingState { received: 5, ..state.clone() },
        pb::RingState { items: vec![pb::ItemState { kind: 200, ..Default::default() }], ..state },
    ] {
        assert!(Ring::unpack(invalid.clone(), Window::default()).is_none(), "{invalid:?}");
    }
}

#[test]
fn routed_items_move_to_next_owner_with_replay_flag() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let item = |n: u8| Outgoing {
        bucket: bucket(),
        kind: Kind::Send,
        body: Bytes::copy_from_slice(&[n]),
        keep: Keep::UntilSettled,
    };
    for n in 0..2 {
        ring.push_routed(item(n), Completion::Token(u64::from(n) + 1), false);
    }
    push(&mut ring, 2, Keep::UntilSettled);
    assert_eq!(pump(&mut ring, &mut inbox), [0, 1, 2]);
    inbox.settle(1);
    let report = inbox.take_report().expect("something to say");
    ring.on_report(&report, &mut Vec::new());
    ring.push_routed(item(3), Completion::Ignore, false);
    let routed: Vec<_> = ring.take_routed();
    assert_eq!(
        routed.iter().map(|(item, _, is_replay)| (item.body[0], *is_replay)).collect::<Vec<_>>(),
        [(1, true), (3, false)]
    );
    assert_eq!((ring.unsettled(), ring.clear().len()), (1, 1), "what was meant for this slot alone is left");
    // The next owner gets the replay flag on items that the old owner may have handled.
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    for (item, completion, is_replay) in routed {
        ring.push_routed(item, completion, is_replay);
    }
    let batch = ring.next_batch().expect("both");
    let items = inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
    assert_eq!(items.iter().map(|i| (i.body[0], i.replay)).collect::<Vec<_>>(), [(1, true), (3, false)]);
}

#[test]
fn report_requests_depend_on_load() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let mut report_requests = Vec::new();
    for n in 0..16 {
        push(&mut ring, n, Keep::UntilSettled);
        let batch = ring.next_batch().expect("a lone item never waits");
        inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
        assert_eq!(
            inbox.report_urgency(),
            if batch.wants_report { ReportUrgency::Immediate } else { ReportUrgency::Receipts }
        );
        if batch.wants_report {
            report_requests.push(n);
            ring.on_report(&inbox.take_report().expect("receipts"), &mut Vec::new());
        }
    }
    assert_eq!(report_requests, [7, 15]);
    for n in 0..3 {
        for _ in 0..8 {
            push(&mut ring, n, Keep::UntilSettled);
        }
        assert_eq!(
            ring.next_batch().map(|batch| batch.wants_report),
            (n < 2).then_some(true),
            "the credit is two batches"
        );
    }
}

#[test]
fn awaited_item_is_reported_immediately() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let mut urgency = |ring: &mut Ring, settled: &[Position]| {
        if let Some(batch) = ring.next_batch() {
            inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
        }
        let escalated: Vec<bool> = settled.iter().map(|position| inbox.settle(*position)).collect();
        let urgency = inbox.report_urgency();
        inbox.take_report();
        (urgency, escalated)
    };
    push(&mut ring, 1, Keep::UntilConfirmed);
    assert_eq!(urgency(&mut ring, &[]), (ReportUrgency::Immediate, vec![]));
    let plain = push(&mut ring, 2, Keep::UntilSettled);
    assert_eq!(urgency(&mut ring, &[plain]), (ReportUrgency::Outcomes, vec![true]));
    let item = Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::new(), keep: Keep::UntilSettled };
    let (waiter, _done_rx) = oneshot::channel();
    let awaited = ring.push(item, Completion::Waiter(waiter));
    assert_eq!(urgency(&mut ring, &[]), (ReportUrgency::Receipts, vec![]));
    assert_eq!(urgency(&mut ring, &[awaited, awaited]), (ReportUrgency::Immediate, vec![true, false]));
    assert_eq!(urgency(&mut ring, &[]), (ReportUrgency::Idle, vec![]));
    let many: Vec<Position> = (0..8).map(|n| push(&mut ring, n, Keep::UntilSettled)).collect();
    urgency(&mut ring, &[]);
    let (last_urgency, escalated) = urgency(&mut ring, &many);
    assert_eq!(
        (last_urgency, escalated),
        (ReportUrgency::Immediate, vec![true, false, false, false, false, false, false, true]),
        "the eighth outcome"
    );
}

#[test]
fn urgently_settled_item_is_reported_immediately() {
    let (mut ring, mut inbox) = (Ring::default(), Inbox::default());
    let refused = push(&mut ring, 1, Keep::UntilSettled);
    let batch = ring.next_batch().expect("an item");
    inbox.on_batch(batch.first, &batch.items, batch.wants_report).expect("own bytes");
    assert_eq!([inbox.settle_urgently(refused), inbox.settle_urgently(refused)], [true, false]);
    assert_eq!(inbox.report_urgency(), ReportUrgency::Immediate);
}
