//! Channel workers that take their backlog back before a move.

use super::*;

fn deliver_item(position: u64) -> Delivery {
    item(Kind::Deliver, position, message(position.cast_signed(), 0, ConnId::NONE, &["u2"]))
}

#[test]
fn recall_returns_only_what_is_not_begun_and_may_move() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[(conn(0, 1), "u2")], &mut out);
    push.on_item(channel_worker(), deliver_item(1), &mut out);
    push.process_queue(at(0), &mut out);
    let staying = Bucket::from_index(9).unwrap();
    push.on_item(channel_worker(), deliver_item(2), &mut out);
    push.on_item(channel_worker(), item(Kind::EventOut, 3, Bytes::new()), &mut out);
    push.on_item(channel_worker(), Delivery { bucket: staying, ..deliver_item(4) }, &mut out);
    push.on_item(SenderInfo { id: PeerId(101), ..channel_worker() }, deliver_item(50), &mut out);
    push.on_item(channel_worker(), deliver_item(5), &mut out);

    let body = BucketSet::from_fn(|bucket| bucket == staying).to_bytes();
    push.on_item(channel_worker(), item(Kind::Recall, 6, body), &mut out);
    assert_eq!(out.returned, [2, 3, 5]);
    assert_eq!(out.settled, [SettleToken::new(channel_worker().id, 6)]);
    push.process_queue(at(0), &mut out);
    assert_eq!(out.item_per_frame, [Some(1), Some(4), Some(50)]);
}

#[test]
fn oldest_items_of_a_very_long_queue_are_not_returned() {
    let mut out = FakeOutput::default();
    let mut push = worker_with_sessions(&[], &mut out);
    let last = RETURNED_ITEMS_MAX as u64 + 2;
    for position in 1..=last {
        push.on_item(channel_worker(), item(Kind::EventOut, position, Bytes::new()), &mut out);
    }
    push.on_item(channel_worker(), item(Kind::Recall, last + 1, BucketSet::default().to_bytes()), &mut out);
    assert!(out.returned.iter().copied().eq(3..=last));
    assert_eq!(push.waiting_count(), 2);
}
