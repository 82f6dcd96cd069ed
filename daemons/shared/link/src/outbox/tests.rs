//! Tests both ends of a link together, with crashes, broken streams and lost acks.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tokio::sync::oneshot;
use wk_proto::link::v1 as pb;

use super::*;
use crate::inbox::{AckUrgency, Inbox};

fn bucket() -> Bucket {
    Bucket::from_index(5).expect("in range")
}

fn push(outbox: &mut Outbox, n: u8, retain_until: RetainUntil) -> Position {
    push_body(outbox, &[n], retain_until)
}

fn push_body(outbox: &mut Outbox, body: &[u8], retain_until: RetainUntil) -> Position {
    let item = Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::copy_from_slice(body), retain_until };
    let token = u64::from(body.first().copied().unwrap_or(0)) + 1;
    outbox.push(item, Completion::Token(token))
}

fn pump(outbox: &mut Outbox, inbox: &mut Inbox) -> Vec<u8> {
    let mut received = Vec::new();
    while let Some(batch) = outbox.next_batch() {
        for item in inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes") {
            received.push(item.body[0]);
        }
        let mut done = Vec::new();
        if let Some(acks) = inbox.take_acks() {
            outbox.on_acks(&acks, &mut done);
        }
    }
    received
}

#[test]
fn only_settled_retention_outlasts_a_received_ack() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    push(&mut outbox, 0, RetainUntil::Received);
    let position = push(&mut outbox, 1, RetainUntil::Settled);
    assert_eq!(pump(&mut outbox, &mut inbox), [0, 1]);
    assert_eq!((outbox.len(), outbox.unsettled_count()), (1, 1));
    inbox.settle(position);
    let acks = inbox.take_acks().expect("pending acks");
    outbox.on_acks(&acks, &mut Vec::new());
    assert!(outbox.is_empty());
}

#[test]
fn frames_count_once_for_each_connection_in_the_size_of_a_batch() {
    let mut outbox = Outbox::default();
    let frame = FrameOut { conns: &[[0; 8]; 512], frame: &[0; BATCH_OUTPUT_BYTES_MAX / 1_024] };
    for _ in 0..3 {
        let body = crate::item::Encoder::default().encode(&frame);
        let item = Outgoing { bucket: bucket(), kind: Kind::FrameOut, body, retain_until: RetainUntil::Received };
        outbox.push(item, Completion::Token(1));
    }
    assert!(std::iter::from_fn(|| outbox.next_batch()).map(|batch| batch.count).eq([2, 1]));
}

#[test]
fn new_receiver_gets_unsettled_items_in_order() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    for n in 0..4 {
        push(&mut outbox, n, RetainUntil::Settled);
    }
    pump(&mut outbox, &mut inbox);
    inbox.settle(2);
    let acks = inbox.take_acks().expect("pending acks");
    outbox.on_acks(&acks, &mut Vec::new());
    push(&mut outbox, 4, RetainUntil::Settled);

    let mut second = Inbox::default();
    assert!(outbox.on_stream_open(0, Restart::AfterCrash(None)).is_none());
    let batch = outbox.next_batch().expect("everything");
    let items = second.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
    assert_eq!(
        items.iter().map(|i| (i.body[0], i.attempt.is_replay())).collect::<Vec<_>>(),
        [(0, true), (2, true), (3, true), (4, false)]
    );
}

#[test]
fn only_old_messages_that_no_receiver_has_seen_are_taken_back() {
    let push_send = |outbox: &mut Outbox, n: u8, accepted_ms: u64| {
        push_body(outbox, &[&[n; 16][..], &accepted_ms.to_le_bytes()].concat(), RetainUntil::Settled)
    };
    let mut outbox = Outbox::default();
    push_send(&mut outbox, 0, 10);
    pump(&mut outbox, &mut Inbox::default());
    push_send(&mut outbox, 1, 20);
    push_send(&mut outbox, 2, 30);
    outbox.on_stream_open(0, Restart::AfterCrash(None));
    assert_eq!(outbox.take_unsent_messages(29).iter().map(|(item, _)| item.body[0]).collect::<Vec<_>>(), [1]);
    assert_eq!(pump(&mut outbox, &mut Inbox::default()), [0, 2]);
}

#[test]
fn body_that_ends_like_a_gap_is_not_modified() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    let like_a_gap = [0, 0, 0, 0, 0, 0, 0, 0, 5, 0];
    push_body(&mut outbox, &like_a_gap, RetainUntil::Settled);
    push(&mut outbox, 1, RetainUntil::Settled);
    push(&mut outbox, 2, RetainUntil::Settled);
    pump(&mut outbox, &mut inbox);
    inbox.settle(2);
    let acks = inbox.take_acks().expect("pending acks");
    outbox.on_acks(&acks, &mut Vec::new());
    outbox.on_stream_open(0, Restart::AfterCrash(None));
    let batch = outbox.next_batch().expect("a replay");
    let items = Inbox::default().on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
    let received: Vec<_> = items.iter().map(|i| (i.position, &i.body[..])).collect();
    assert_eq!(received, [(1, &like_a_gap[..]), (3, &[2][..])]);
}

#[test]
fn only_item_in_progress_at_second_crash_is_poisoned() {
    let mut outbox = Outbox::default();
    for n in 0..3 {
        push(&mut outbox, n, RetainUntil::Settled);
    }
    pump(&mut outbox, &mut Inbox::default());
    assert!(outbox.on_stream_open(0, Restart::AfterCrash(None)).is_none());
    assert_eq!(pump(&mut outbox, &mut Inbox::default()), [0, 1, 2]);
    let poisoned = outbox.on_stream_open(0, Restart::AfterCrash(Some(2))).expect("the receiver's second crash");
    assert_eq!(poisoned.body[0], 1, "{poisoned:?}");
    assert!(matches!(poisoned.completion, Completion::Token(2)), "{poisoned:?}");
    assert_eq!(pump(&mut outbox, &mut Inbox::default()), [0, 2], "the other items are sent again");
}

#[test]
fn one_crash_and_a_drain_do_not_poison_an_item() {
    let mut outbox = Outbox::default();
    push(&mut outbox, 0, RetainUntil::Settled);
    pump(&mut outbox, &mut Inbox::default());
    assert!(outbox.on_stream_open(0, Restart::AfterCrash(Some(1))).is_none());
    pump(&mut outbox, &mut Inbox::default());
    assert!(outbox.on_stream_open(0, Restart::AfterUnrelatedExit).is_none());
    assert_eq!(pump(&mut outbox, &mut Inbox::default()), [0]);
    assert!(outbox.on_stream_open(0, Restart::AfterCrash(Some(1))).is_some());
}

/// The receiver crashes whenever it gets `culprit`, and leaves no crash record. It settles all other items.
#[test]
fn culprit_is_isolated_without_a_crash_record() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    let count = 200_u8;
    let culprit = 77_u8;
    for n in 0..count {
        push(&mut outbox, n, RetainUntil::Settled);
    }
    let mut crashes = 0;
    let mut settled = Vec::new();
    let mut refused = Vec::new();
    for _ in 0..1000 {
        let Some(batch) = outbox.next_batch() else { break };
        let items = inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
        if items.iter().any(|i| i.body[0] == culprit) {
            crashes += 1;
            inbox = Inbox::default();
            refused.extend(outbox.on_stream_open(0, Restart::AfterCrash(None)).map(|p| p.body[0]));
            continue;
        }
        for item in items {
            settled.push(item.body[0]);
            inbox.settle(item.position);
        }
        let acks = inbox.take_acks().expect("pending acks");
        outbox.on_acks(&acks, &mut Vec::new());
    }
    assert!(outbox.is_empty());
    assert_eq!((refused.as_slice(), settled.len(), crashes), (&[culprit][..], usize::from(count) - 1, 4));
    assert!(settled.is_sorted(), "the order is kept");
}

#[test]
fn lost_ack_is_resent_on_the_next_stream() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    push(&mut outbox, 0, RetainUntil::Settled);
    push(&mut outbox, 1, RetainUntil::Settled);
    pump(&mut outbox, &mut inbox);
    inbox.settle(1);
    let lost = inbox.take_acks();
    assert!(lost.is_some());
    inbox.on_hello(outbox.first_position());
    outbox.on_stream_open(inbox.received(), Restart::NotRestarted);
    let acks = inbox.take_acks().expect("told again");
    outbox.on_acks(&acks, &mut Vec::new());
    assert_eq!((outbox.first_position(), outbox.len()), (2, 1));
    assert!(outbox.next_batch().is_none(), "nothing is sent twice to the same receiver");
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
    Ack,
    BreakStream,
    Crash(bool),
    /// The sender or the receiver re-executes with a handover.
    Reexec(bool),
}

/// Returns the outbox after a handover. Waiters are not part of the packed state, so the test moves them over to keep
/// counting them.
fn after_reexec(mut outbox: Outbox) -> Outbox {
    let state = outbox.pack();
    let mut restored = Outbox::unpack(state.clone(), Window::default()).expect("own state");
    assert_eq!(
        (restored.bytes(), restored.unsettled_count(), restored.pack()),
        (outbox.bytes(), outbox.unsettled_count(), state)
    );
    for (to, from) in restored.entries.iter_mut().zip(&mut outbox.entries) {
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
        4 => Just(Step::Ack),
        1 => Just(Step::BreakStream),
        1 => any::<bool>().prop_map(Step::Crash),
        2 => any::<bool>().prop_map(Step::Reexec),
    ];
    proptest::collection::vec(step, 1..200)
}

proptest! {
    /// Under any faults: each `RetainUntil::Settled` item is settled or refused, no run gets an item twice, each run
    /// gets its items in order, and each position has the body that was pushed. A waiter gets a success only if its
    /// item was done.
    #[test]
    fn no_loss_or_reordering_under_faults(steps in steps()) {
        let mut outbox = Outbox::default();
        let mut inbox = Inbox::default();
        let mut unsettled: Vec<Position> = Vec::new();
        let mut pushed = 0_u64;
        let mut bodies: Vec<Vec<u8>> = Vec::new();
        let mut notified = 0_u64;
        let mut finished = 0_u64;
        let mut poisoned = 0_u64;
        let mut last_position = 0;
        let mut waiters: Vec<(bool, oneshot::Receiver<()>)> = Vec::new();
        let mut failed = BTreeSet::new();
        let deliver_acks = |outbox: &mut Outbox, inbox: &mut Inbox, notified: &mut u64| {
            if let Some(acks) = inbox.take_acks() {
                let mut done = Vec::new();
                outbox.on_acks(&acks, &mut done);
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
                    let retain_until = if until_settled { RetainUntil::Settled } else { RetainUntil::Received };
                    let (waiter, done_rx) = oneshot::channel();
                    outbox.push(Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::copy_from_slice(&body),
                        retain_until }, Completion::Waiter(waiter));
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
                    let p = outbox.first_position();
                    if outbox.settle(p) {
                        finished += 1;
                        failed.insert(p);
                        unsettled.retain(|h| *h != p);
                    }
                }
                Step::Ack => deliver_acks(&mut outbox, &mut inbox, &mut notified),
                Step::BreakStream => {
                    inbox.on_hello(outbox.first_position());
                    outbox.on_stream_open(inbox.received(), Restart::NotRestarted);
                }
                Step::Reexec(is_sender) => {
                    if is_sender {
                        outbox = after_reexec(outbox);
                    } else {
                        inbox = Inbox::unpack(&inbox.pack()).expect("own state");
                    }
                    inbox.on_hello(outbox.first_position());
                    outbox.on_stream_open(inbox.received(), Restart::NotRestarted);
                }
                Step::Crash(culprit_known) => {
                    inbox = Inbox::default();
                    let in_progress = unsettled.first().copied().filter(|_| culprit_known);
                    unsettled.clear();
                    last_position = 0;
                    poisoned += u64::from(outbox.on_stream_open(0, Restart::AfterCrash(in_progress)).is_some());
                }
            }
            while let Some(batch) = outbox.next_batch() {
                for item in inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes") {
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
            deliver_acks(&mut outbox, &mut inbox, &mut notified);
            for p in unsettled.drain(..) { settle(&mut inbox, &mut failed, p); }
            deliver_acks(&mut outbox, &mut inbox, &mut notified);
            while let Some(batch) = outbox.next_batch() {
                unsettled.extend(inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes")
                    .iter().map(|i| i.position));
            }
        }
        prop_assert!(outbox.is_empty());
        prop_assert_eq!((outbox.bytes(), outbox.unsettled_count()), (0, 0));
        prop_assert_eq!(notified + finished + poisoned, pushed);
        let mut unnotified = 0_u64;
        for (position, (until_settled, mut done_rx)) in (1..).zip(waiters) {
            let done = done_rx.try_recv().is_ok();
            if until_settled {
                prop_assert!(!(done && failed.contains(&position)), "position {} failed", position);
                unnotified += u64::from(!done && !failed.contains(&position));
            }
        }
        prop_assert!(unnotified <= poisoned, "an item is done, but its waiter was not notified");
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), first in 0_u64..9) {
        drop(Inbox::default().on_batch(first, &Bytes::from(bytes), false));
    }
}

#[test]
fn handover_preserves_tokens_and_refuses_invalid_state() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    push(&mut outbox, 6, RetainUntil::Settled);
    push(&mut outbox, 7, RetainUntil::Confirmed);
    pump(&mut outbox, &mut inbox);
    let state = outbox.pack();
    let mut restored = Outbox::unpack(state.clone(), Window::default()).expect("own state");
    inbox.on_hello(restored.first_position());
    inbox.settle(1);
    restored.on_stream_open(inbox.received(), Restart::NotRestarted);
    let mut done = Vec::new();
    restored.on_acks(&inbox.take_acks().expect("pending acks"), &mut done);
    assert!(matches!(done[..], [Completion::Token(7)]), "{done:?}");
    assert!(restored.is_empty(), "{done:?}");
    for invalid in [
        pb::RingState { first: 0, ..state.clone() },
        pb::RingState { next: 9, ..state.clone() },
        pb::RingState { received: 5, ..state.clone() },
        pb::RingState { items: vec![pb::ItemState { kind: 200, ..Default::default() }], ..state },
    ] {
        assert!(Outbox::unpack(invalid.clone(), Window::default()).is_none(), "{invalid:?}");
    }
}

#[test]
fn routed_items_move_to_next_owner_with_replay_flag() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    let item = |n: u8| Outgoing {
        bucket: bucket(),
        kind: Kind::Send,
        body: Bytes::copy_from_slice(&[n]),
        retain_until: RetainUntil::Settled,
    };
    for n in 0..2 {
        outbox.push_routed(item(n), Completion::Token(u64::from(n) + 1), Attempt::First);
    }
    push(&mut outbox, 2, RetainUntil::Settled);
    assert_eq!(pump(&mut outbox, &mut inbox), [0, 1, 2]);
    inbox.settle(1);
    let acks = inbox.take_acks().expect("pending acks");
    outbox.on_acks(&acks, &mut Vec::new());
    outbox.push_routed(item(3), Completion::Ignore, Attempt::First);
    let routed: Vec<_> = outbox.take_routed();
    assert_eq!(
        routed.iter().map(|(item, _, attempt)| (item.body[0], attempt.is_replay())).collect::<Vec<_>>(),
        [(1, true), (3, false)]
    );
    assert_eq!((outbox.unsettled_count(), outbox.clear().len()), (1, 1), "only items addressed to this slot remain");
    // The next owner gets the replay flag on items that the old owner may have handled.
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    for (item, completion, attempt) in routed {
        outbox.push_routed(item, completion, attempt);
    }
    let batch = outbox.next_batch().expect("both");
    let items = inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
    assert_eq!(items.iter().map(|i| (i.body[0], i.attempt.is_replay())).collect::<Vec<_>>(), [(1, true), (3, false)]);
}

#[test]
fn ack_requests_depend_on_load() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    let mut ack_requests = Vec::new();
    for n in 0..16 {
        push(&mut outbox, n, RetainUntil::Settled);
        let batch = outbox.next_batch().expect("a lone item never waits");
        inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
        assert_eq!(inbox.ack_urgency(), if batch.wants_ack { AckUrgency::Immediate } else { AckUrgency::Received });
        if batch.wants_ack {
            ack_requests.push(n);
            outbox.on_acks(&inbox.take_acks().expect("receipts"), &mut Vec::new());
        }
    }
    assert_eq!(ack_requests, [7, 15]);
    for n in 0..3 {
        for _ in 0..8 {
            push(&mut outbox, n, RetainUntil::Settled);
        }
        assert_eq!(
            outbox.next_batch().map(|batch| batch.wants_ack),
            (n < 2).then_some(true),
            "the credit is two batches"
        );
    }
}

#[test]
fn awaited_item_is_acked_immediately() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    let mut urgency = |outbox: &mut Outbox, settled: &[Position]| {
        if let Some(batch) = outbox.next_batch() {
            inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
        }
        let escalated: Vec<bool> = settled.iter().map(|position| inbox.settle(*position)).collect();
        let urgency = inbox.ack_urgency();
        inbox.take_acks();
        (urgency, escalated)
    };
    push(&mut outbox, 1, RetainUntil::Confirmed);
    assert_eq!(urgency(&mut outbox, &[]), (AckUrgency::Immediate, vec![]));
    let plain = push(&mut outbox, 2, RetainUntil::Settled);
    assert_eq!(urgency(&mut outbox, &[plain]), (AckUrgency::Settled, vec![true]));
    let item = Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::new(), retain_until: RetainUntil::Settled };
    let (waiter, _done_rx) = oneshot::channel();
    let awaited = outbox.push(item, Completion::Waiter(waiter));
    assert_eq!(urgency(&mut outbox, &[]), (AckUrgency::Received, vec![]));
    assert_eq!(urgency(&mut outbox, &[awaited, awaited]), (AckUrgency::Immediate, vec![true, false]));
    assert_eq!(urgency(&mut outbox, &[]), (AckUrgency::Idle, vec![]));
    let many: Vec<Position> = (0..8).map(|n| push(&mut outbox, n, RetainUntil::Settled)).collect();
    urgency(&mut outbox, &[]);
    let (last_urgency, escalated) = urgency(&mut outbox, &many);
    assert_eq!(
        (last_urgency, escalated),
        (AckUrgency::Immediate, vec![true, false, false, false, false, false, false, true]),
        "every eighth outcome is acknowledged at once"
    );
}

#[test]
fn urgently_settled_item_is_acked_immediately() {
    let mut outbox = Outbox::default();
    let mut inbox = Inbox::default();
    let refused = push(&mut outbox, 1, RetainUntil::Settled);
    let batch = outbox.next_batch().expect("an item");
    inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
    assert_eq!([inbox.settle_urgently(refused), inbox.settle_urgently(refused)], [true, false]);
    assert_eq!(inbox.ack_urgency(), AckUrgency::Immediate);
}

#[test]
fn shrink_frees_a_burst_and_keeps_pending_items() {
    let mut outbox = Outbox::default();
    let positions: Vec<Position> = (0..200).map(|n| push(&mut outbox, n, RetainUntil::Settled)).collect();
    for position in &positions[..199] {
        outbox.settle(*position);
    }
    outbox.shrink();
    assert!(outbox.entries.capacity() < 10);
    assert!(outbox.settle(positions[199]));
    outbox.shrink();
    assert_eq!(outbox.entries.capacity(), 0);
}
