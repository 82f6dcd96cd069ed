//! Tests a link to a receiver of an earlier release, which does not support all kinds of items.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::UnixListener;
use wk_link::inbox::Inbox;
use wk_link::outbox::Window;
use wk_link::{Kind, Outgoing, RetainUntil};
use wk_proto::link::v1 as pb;
use wk_proto::node::v1 as node;

use super::raw_link::RawLink;
use super::{RECEIVER, TestSender, bucket};

/// Kinds that the receiver supports.
const SUPPORTED_KINDS: [Kind; 3] = [Kind::Send, Kind::SnapshotBegin, Kind::SnapshotEnd];

/// Serves one link, settles every item at once, and records the kinds of the received items.
pub(super) async fn serve(listener: UnixListener, kinds: Arc<Mutex<Vec<Kind>>>) {
    let mut raw_link = RawLink(listener.accept().await.expect("a sender").0);
    assert!(raw_link.read_preface().await);
    raw_link.write_preface().await;
    let mut inbox = Inbox::default();
    while let Some(pb::Up { message: Some(message) }) = raw_link.read().await {
        let response = match message {
            pb::up::Message::Hello(hello) => {
                inbox.on_hello(hello.first_position);
                let kinds = SUPPORTED_KINDS.into_iter().map(|kind| 1_u64 << kind as u8).sum();
                pb::down::Message::Welcome(pb::Welcome { kinds, ..pb::Welcome::default() })
            }
            pb::up::Message::Ping(ping) => pb::down::Message::Pong(pb::Pong { nonce: ping.nonce }),
            pb::up::Message::Batch(batch) => {
                for item in inbox.on_batch(batch.first, &batch.items, true).expect("items") {
                    kinds.lock().push(item.kind);
                    inbox.settle(item.position);
                }
                let Some(acks) = inbox.take_acks() else { continue };
                let settled = acks.settled.into_iter().flat_map(|(first, count)| [first, count]).collect();
                pb::down::Message::Report(pb::Report {
                    received: acks.received,
                    settled,
                    failed: acks.failed,
                    refused: Vec::new(),
                })
            }
        };
        raw_link.write(&pb::Down { message: Some(response) }).await;
    }
}

#[tokio::test]
async fn old_receiver_gets_only_supported_kinds() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let socket = dir.path().join("s");
    let kinds = Arc::<Mutex<Vec<Kind>>>::default();
    tokio::spawn(serve(UnixListener::bind(&socket).expect("bind"), Arc::clone(&kinds)));
    let sender = TestSender::start(Window::default());
    let push = |n: u8, kind| {
        sender.links.push(bucket(), kind, Bytes::copy_from_slice(&[n]), RetainUntil::Settled, u64::from(n))
    };
    push(1, Kind::Online);
    push(2, Kind::Send);
    assert!(!sender.links.supports(Kind::Send), "the receiver has not announced its kinds yet");
    sender.publish(&node::Instance {
        name: format!("{RECEIVER}@0"),
        generation: 1,
        incarnation: 1,
        state: node::State::Ready.into(),
        link_socket: socket.display().to_string(),
        ..node::Instance::default()
    });
    sender.wait_until(|s| s.done.lock().len() == 2).await;
    push(3, Kind::Offline);
    push(4, Kind::Send);
    let done_rx = sender.links.push_to_owner_acked(Outgoing {
        bucket: bucket(),
        kind: Kind::Event,
        body: Bytes::new(),
        retain_until: RetainUntil::Settled,
    });
    assert!(done_rx.await.is_err(), "a dropped item must not count as done");
    sender.wait_until(|s| s.done.lock().len() == 4 && s.links.pending_count() == 0).await;
    assert_eq!(*kinds.lock(), [Kind::SnapshotBegin, Kind::SnapshotEnd, Kind::Send, Kind::Send]);
    assert!(sender.links.supports(Kind::Send));
    assert!(!sender.links.supports(Kind::Event));
}
