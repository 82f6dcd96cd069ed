//! Links with a batch interval.

use super::*;

/// Returns a link that has just sent its preamble and the item 1.
async fn after_first_batch(dir: &Path, batch_interval: Duration) -> (TestSender, FakeReceiver) {
    let sender =
        TestSender::with_batch_interval(RECEIVER, SenderHandover::default(), Window::default(), batch_interval);
    let receiver = FakeReceiver::start(dir, 1);
    sender.publish(&receiver.row);
    sender.push(1, RetainUntil::Settled);
    receiver.handler.wait_for_items(3).await;
    (sender, receiver)
}

#[tokio::test]
async fn later_sends_are_held_until_they_are_expedited() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let (sender, receiver) = after_first_batch(dir.path(), Duration::from_secs(86_400)).await;
    let batches_before = receiver.handler.batch_count.load(Ordering::Relaxed);
    sender.push(2, RetainUntil::Settled);
    // The ack shows that the task of the stream has run since then.
    let (peer, item) = receiver.handler.items.lock()[2].clone();
    peer.settle(item.position);
    sender.wait_until(|sender| *sender.done.lock() == [1]).await;
    sender.push(3, RetainUntil::Settled);
    sender.links.expedite();
    sender.links.flush();
    receiver.handler.wait_for_items(5).await;
    assert_eq!(receiver.handler.batch_count.load(Ordering::Relaxed), batches_before + 1);
}

#[tokio::test]
async fn held_send_leaves_at_the_end_of_the_interval() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let (sender, receiver) = after_first_batch(dir.path(), Duration::from_millis(200)).await;
    sender.push(2, RetainUntil::Settled);
    receiver.handler.wait_for_items(4).await;
    assert_eq!(receiver.handler.bodies(), [b'<', b'>', 1, 2]);
}
