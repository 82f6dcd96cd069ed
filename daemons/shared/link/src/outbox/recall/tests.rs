use super::*;
use crate::inbox::{Delivery, Inbox};
use crate::item::Kinds;
use crate::outbox::Restart;
use crate::refusal::SendRefusal;

const RECALL_TOKEN: u64 = 99;
const NOTHING_STAYS: fn(Kind, &[u8]) -> bool = |_, _| false;

fn bucket(index: u16) -> Bucket {
    Bucket::from_index(index).unwrap()
}

/// Adds an item whose token is also its body.
fn push(outbox: &mut Outbox, token: u8, bucket: Bucket, retain_until: RetainUntil) {
    let item = Outgoing { bucket, kind: Kind::Deliver, body: vec![token].into(), retain_until };
    outbox.push(item, Completion::Token(token.into()));
}

fn send(outbox: &mut Outbox, inbox: &mut Inbox) -> Vec<Delivery> {
    let batch = outbox.next_batch().unwrap();
    inbox.on_batch(batch.first, &batch.items, batch.wants_ack).unwrap()
}

/// Returns the tokens of the items that are done.
fn ack(outbox: &mut Outbox, inbox: &mut Inbox) -> Vec<u64> {
    let mut done = Vec::new();
    assert_eq!(outbox.on_acks(&inbox.take_acks().unwrap(), &mut done), []);
    done.iter().map(Completion::token).filter(|token| *token != 0).collect()
}

fn bodies(items: &[(Outgoing, Completion)]) -> Vec<u8> {
    items.iter().map(|(item, _)| item.body[0]).collect()
}

fn positions(items: &[Delivery]) -> Vec<Position> {
    items.iter().map(|item| item.position).collect()
}

/// The receiver has the items 1 and 2, and a Recall at position 3.
fn with_open_recall() -> (Outbox, Inbox) {
    let mut outbox = Outbox::default().with_recall(true);
    let mut inbox = Inbox::default();
    push(&mut outbox, 1, bucket(700), RetainUntil::Settled);
    push(&mut outbox, 2, bucket(701), RetainUntil::Settled);
    send(&mut outbox, &mut inbox);
    outbox.recall(NOTHING_STAYS, RECALL_TOKEN);
    send(&mut outbox, &mut inbox);
    (outbox, inbox)
}

/// Refuses the items 1 and 2, and settles the Recall.
fn answer(inbox: &mut Inbox, recall_position: Position) {
    inbox.refuse(1, SendRefusal::SYSTEM_ERROR);
    inbox.refuse(2, SendRefusal::SYSTEM_ERROR);
    inbox.settle(recall_position);
}

#[test]
fn unsent_items_return_at_once_and_queued_ones_after_the_answer() {
    let mut outbox = Outbox::default().with_recall(true);
    let mut inbox = Inbox::default();
    push(&mut outbox, 1, bucket(0), RetainUntil::Confirmed);
    push(&mut outbox, 2, bucket(0), RetainUntil::Settled);
    send(&mut outbox, &mut inbox);
    assert_eq!(ack(&mut outbox, &mut inbox), [1], "the copy delays no notification");
    push(&mut outbox, 3, bucket(0), RetainUntil::Received);
    push(&mut outbox, 4, bucket(0), RetainUntil::Settled);

    assert_eq!(bodies(&outbox.recall(NOTHING_STAYS, RECALL_TOKEN)), [3, 4]);
    let received = send(&mut outbox, &mut inbox);
    assert_eq!(received.iter().map(|item| item.kind).collect::<Vec<_>>(), [Kind::Recall]);

    answer(&mut inbox, received[0].position);
    assert_eq!(ack(&mut outbox, &mut inbox), [RECALL_TOKEN]);
    let returned = outbox.end_recall(NOTHING_STAYS);
    assert_eq!(bodies(&returned), [1, 2]);
    assert_eq!(returned.iter().map(|(_, completion)| completion.token()).collect::<Vec<_>>(), [0, 2]);
    assert!(outbox.is_empty());
}

#[test]
fn newer_items_wait_for_a_late_answer_and_return_behind_the_refused_ones() {
    let (mut outbox, mut inbox) = with_open_recall();
    push(&mut outbox, 3, bucket(700), RetainUntil::Settled);
    assert!(!outbox.can_send());
    assert!(outbox.recall(NOTHING_STAYS, RECALL_TOKEN).is_empty(), "one recall at a time");
    inbox.refuse(1, SendRefusal::SYSTEM_ERROR);
    ack(&mut outbox, &mut inbox);
    assert!(outbox.end_recall(NOTHING_STAYS).is_empty(), "the answer is not complete");

    answer(&mut inbox, 3);
    assert_eq!(ack(&mut outbox, &mut inbox), [RECALL_TOKEN]);
    assert_eq!(outbox.next_batch(), None);
    assert_eq!(bodies(&outbox.end_recall(NOTHING_STAYS)), [1, 2, 3]);
    push(&mut outbox, 1, bucket(700), RetainUntil::Settled);
    assert_eq!(positions(&send(&mut outbox, &mut inbox)), [5]);
}

#[test]
fn receiver_that_dies_in_its_answer_changes_no_order() {
    let (mut outbox, mut inbox) = with_open_recall();
    inbox.refuse(1, SendRefusal::SYSTEM_ERROR);
    ack(&mut outbox, &mut inbox);
    push(&mut outbox, 3, bucket(700), RetainUntil::Settled);

    outbox.on_stream_open(0, Restart::AfterCrash(None));
    let mut inbox = Inbox::default();
    assert_eq!(positions(&send(&mut outbox, &mut inbox)), [1, 2, 3]);
    inbox.settle(1);
    answer(&mut inbox, 3);
    assert_eq!(ack(&mut outbox, &mut inbox), [1, RECALL_TOKEN]);
    assert_eq!(bodies(&outbox.end_recall(NOTHING_STAYS)), [2, 3]);
}

#[test]
fn answer_survives_a_broken_stream() {
    let (mut outbox, mut inbox) = with_open_recall();
    answer(&mut inbox, 3);
    inbox.take_acks();
    inbox.on_hello(outbox.first_position());
    outbox.on_stream_open(inbox.received(), Restart::NotRestarted);
    assert_eq!(ack(&mut outbox, &mut inbox), [RECALL_TOKEN]);
    assert_eq!(bodies(&outbox.end_recall(NOTHING_STAYS)), [1, 2]);
}

#[test]
fn receiver_of_an_earlier_release_keeps_its_items() {
    let mut outbox = Outbox::default().with_recall(true);
    let mut inbox = Inbox::default();
    push(&mut outbox, 1, bucket(0), RetainUntil::Settled);
    send(&mut outbox, &mut inbox);
    outbox.recall(NOTHING_STAYS, RECALL_TOKEN);
    let removed = outbox.remove_unsupported(Kinds::from_bits(1 << Kind::Deliver as u8));
    assert_eq!(removed[0].1.token(), RECALL_TOKEN);
    assert!(outbox.end_recall(NOTHING_STAYS).is_empty());
    assert_eq!(outbox.unsettled_count(), 1, "the sent item blocks the move");
    push(&mut outbox, 2, bucket(0), RetainUntil::Settled);
    assert_eq!(positions(&send(&mut outbox, &mut inbox)), [3]);
}

#[test]
fn recall_is_pending_in_no_bucket() {
    let (outbox, _) = with_open_recall();
    assert!(!outbox.has_pending_in(&BucketSet::from_fn(|other| other.index() < 700)));
}

#[test]
fn receiver_that_has_nothing_is_not_asked() {
    let mut outbox = Outbox::default().with_recall(true);
    push(&mut outbox, 1, bucket(0), RetainUntil::Settled);
    assert_eq!(bodies(&outbox.recall(NOTHING_STAYS, RECALL_TOKEN)), [1]);
    assert!(outbox.is_empty());
}

#[test]
fn item_that_must_stay_keeps_its_bucket_at_both_ends() {
    let mut outbox = Outbox::default().with_recall(true);
    let mut inbox = Inbox::default();
    push(&mut outbox, 1, bucket(0), RetainUntil::Settled);
    send(&mut outbox, &mut inbox);
    push(&mut outbox, 2, bucket(700), RetainUntil::Received);
    push(&mut outbox, 3, bucket(0), RetainUntil::Settled);
    push(&mut outbox, 4, bucket(700), RetainUntil::Settled);
    assert_eq!(bodies(&outbox.recall(|_, body| body == [4], RECALL_TOKEN)), [3]);
    let received = send(&mut outbox, &mut inbox);
    assert_eq!(positions(&received), [2, 4, 5]);
    assert_eq!(BucketSet::from_bytes(&received[2].body), Some(BucketSet::from_fn(|other| other == bucket(700))));
}

#[test]
fn newer_item_that_must_stay_follows_the_refused_ones_of_its_bucket() {
    let (mut outbox, mut inbox) = with_open_recall();
    push(&mut outbox, 3, bucket(700), RetainUntil::Settled);
    answer(&mut inbox, 3);
    ack(&mut outbox, &mut inbox);
    assert_eq!(bodies(&outbox.end_recall(|_, body| body == [3])), [2]);
    let received = send(&mut outbox, &mut inbox);
    assert_eq!(received.iter().map(|item| item.body[0]).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn copy_of_a_received_item_is_not_replayed() {
    let mut outbox = Outbox::default().with_recall(true);
    let mut inbox = Inbox::default();
    push(&mut outbox, 1, bucket(0), RetainUntil::Received);
    push(&mut outbox, 2, bucket(0), RetainUntil::Settled);
    send(&mut outbox, &mut inbox);
    ack(&mut outbox, &mut inbox);
    push(&mut outbox, 3, bucket(0), RetainUntil::Received);
    send(&mut outbox, &mut inbox);
    outbox.on_stream_open(0, Restart::AfterCrash(None));
    assert_eq!(positions(&send(&mut outbox, &mut Inbox::default())), [2, 3]);
}
