//! Tests links over real sockets: order, replay after a restart, reconnects, preambles, items that crash the receiver,
//! windows of one item, peers of an earlier release, and peers on other nodes.

mod nodes;
mod old_release;
mod pacing;
mod raw_link;
mod slow_receiver;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_link::crash_record::CrashRecord;
use wk_link::outbox::Window;
use wk_link::sender::SenderHandover;
use wk_link::{
    Delivery, Handler, Kind, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Peer, PeerEvent, Preamble, Quarantine,
    RetainUntil,
};
use wk_proto::node::v1 as pb;
use wk_rpc::{NodeTableWatch, ServeOptions, Table};
use wk_types::{Bucket, Daemon, InstanceName, Pool, ProcessAddr};

const RECEIVER: Daemon = Daemon::Worker(Pool::User);

fn bucket() -> Bucket {
    Bucket::from_index(7).expect("in range")
}

/// Items and events that one run of the receiver got.
#[derive(Default)]
struct RecordingHandler {
    items: Mutex<Vec<(Peer, Delivery)>>,
    /// Number of batches that were delivered.
    batch_count: AtomicU32,
    events: Mutex<Vec<PeerEvent>>,
    changed: Notify,
}

impl Handler for RecordingHandler {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        self.batch_count.fetch_add(1, Ordering::Relaxed);
        self.items.lock().extend(items.into_iter().map(|i| (peer.clone(), i)));
        self.changed.notify_one();
    }

    fn on_peer_event(&self, _: &Peer, event: PeerEvent) {
        self.events.lock().push(event);
        self.changed.notify_one();
    }
}

impl RecordingHandler {
    async fn wait_for_items(&self, count: usize) {
        let wait = async {
            while self.items.lock().len() < count {
                self.changed.notified().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("items arrive");
    }

    async fn wait_for_removal(&self) {
        let wait = async {
            while !self.events.lock().contains(&PeerEvent::Removed) {
                self.changed.notified().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("a sender is gone");
    }

    fn bodies(&self) -> Vec<u8> {
        self.items.lock().iter().map(|(_, i)| i.body.first().copied().unwrap_or_default()).collect()
    }
}

/// A small receiver process: one incarnation on one socket. It has its own runtime, so that its end closes everything.
struct FakeReceiver {
    handler: Arc<RecordingHandler>,
    crash_record: CrashRecord,
    server: LinkServer,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
    row: pb::Instance,
}

impl FakeReceiver {
    fn start(dir: &Path, incarnation: u64) -> Self {
        Self::start_as(RECEIVER, dir, incarnation)
    }

    fn start_as(daemon: Daemon, dir: &Path, incarnation: u64) -> Self {
        let name = InstanceName { daemon, slot: 0 };
        let socket = dir.join(format!("s{incarnation}"));
        let listener = std::os::unix::net::UnixListener::bind(&socket).expect("bind");
        let handler = Arc::new(RecordingHandler::default());
        let (crash_record, previous_exit) = CrashRecord::open(&dir.join("box")).expect("a file");
        let server = LinkServer::with_previous_exit(name, incarnation, handler.clone(), previous_exit);
        let options = ServeOptions { identity: None, raw_handlers: vec![server.raw_handler()] };
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
            runtime.block_on(async {
                tokio::select! {
                    result = wk_rpc::serve(listener, Default::default(), options, std::future::pending()) =>
                        result.expect("serves"),
                    () = stopped.cancelled() => {}
                }
            });
        });
        let row = pb::Instance {
            name: name.to_string(),
            generation: incarnation,
            incarnation,
            state: pb::State::Ready.into(),
            link_socket: socket.display().to_string(),
            pid: 1,
            ..pb::Instance::default()
        };
        Self { handler, crash_record, server, stop, thread: Some(thread), row }
    }
}

impl Drop for FakeReceiver {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the receiver exits cleanly");
        }
    }
}

struct FakePreamble;

impl Preamble for FakePreamble {
    fn items(&self, _: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        vec![
            (Kind::SnapshotBegin, bucket(), Bytes::from_static(b"<")),
            (Kind::SnapshotEnd, bucket(), Bytes::from_static(b">")),
        ]
    }
}

/// The sending side, with a node table that the test controls.
struct TestSender {
    links: LinkSet,
    table: watch::Sender<Arc<Table>>,
    done: Arc<Mutex<Vec<u64>>>,
    poisoned: Arc<Mutex<Vec<u64>>>,
    changed: Arc<Notify>,
    stop: CancellationToken,
    _dir: tempfile::TempDir,
}

impl TestSender {
    fn start(window: Window) -> Self {
        Self::resume(SenderHandover::default(), window)
    }

    /// Starts with the items that the previous program of this process left.
    fn resume(handover: SenderHandover, window: Window) -> Self {
        Self::connect_to(RECEIVER, handover, window)
    }

    fn connect_to(target: Daemon, handover: SenderHandover, window: Window) -> Self {
        Self::with_batch_interval(target, handover, window, Duration::ZERO)
    }

    fn with_batch_interval(target: Daemon, handover: SenderHandover, window: Window, batch_interval: Duration) -> Self {
        let (table, rx) = watch::channel(Arc::new(Table::default()));
        let done = Arc::new(Mutex::new(Vec::new()));
        let poisoned = Arc::new(Mutex::new(Vec::new()));
        let changed = Arc::new(Notify::new());
        let stop = CancellationToken::new();
        let instance = InstanceName { daemon: Daemon::Gateway, slot: 0 };
        let config = LinkSetConfig { window, batch_interval, ..LinkSetConfig::new(target, instance, 99) };
        let dir = tempfile::tempdir().expect("temporary folder");
        let file = dir.path().join(format!("quarantine/{instance}.jsonl"));
        let done_tokens = Arc::clone(&done);
        let poisoned_tokens = Arc::clone(&poisoned);
        let on_done_changed = Arc::clone(&changed);
        let on_poison_changed = Arc::clone(&changed);
        let links = LinkSet::resume(
            handover,
            config,
            NodeTableWatch::from_channel(rx),
            LinkHooks {
                preamble: Some(Arc::new(FakePreamble)),
                on_done: Arc::new(move |tokens| {
                    done_tokens.lock().extend(tokens);
                    on_done_changed.notify_one();
                }),
                quarantine: Some(Quarantine::new(dir.path(), instance)),
                on_refused: None,
                on_lost: None,
                on_poison: Arc::new(move |item| {
                    assert_eq!(
                        std::fs::read_to_string(&file)
                            .expect("the item is quarantined before the callback")
                            .lines()
                            .count(),
                        1
                    );
                    poisoned_tokens.lock().push(item.token);
                    on_poison_changed.notify_one();
                }),
            },
            &TaskTracker::new(),
            stop.clone(),
        );
        Self { links, table, done, poisoned, changed, stop, _dir: dir }
    }

    fn publish(&self, row: &pb::Instance) {
        let pools = vec![pb::PoolSlots { daemon: RECEIVER.to_string(), slots: vec![0], ..Default::default() }];
        let table = pb::Table {
            epoch: row.generation,
            node_id: 1,
            instances: vec![row.clone()],
            pools,
            ..pb::Table::default()
        };
        self.table.send_replace(Arc::new(table.into()));
    }

    fn push(&self, n: u8, retain_until: RetainUntil) {
        self.links.push(bucket(), Kind::Send, Bytes::copy_from_slice(&[n]), retain_until, u64::from(n));
    }

    async fn wait_until(&self, mut condition: impl FnMut(&Self) -> bool) {
        let wait = async {
            while !condition(self) {
                self.changed.notified().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the sender is notified");
    }
}

impl Drop for TestSender {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[tokio::test]
async fn restarted_receiver_gets_preamble_then_replays_then_new_items() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let sender = TestSender::start(Window::default());
    for n in 1..=3 {
        sender.push(n, RetainUntil::Settled);
    }
    let first = FakeReceiver::start(dir.path(), 1);
    sender.publish(&first.row);
    first.handler.wait_for_items(5).await;
    assert_eq!(first.handler.bodies(), [b'<', b'>', 1, 2, 3]);
    let (peer, item) = first.handler.items.lock()[3].clone();
    peer.settle(item.position);
    sender.wait_until(|s| *s.done.lock() == [2]).await;
    drop(first);

    sender.push(4, RetainUntil::Settled);
    let second = FakeReceiver::start(dir.path(), 2);
    sender.publish(&second.row);
    for count in 3..=5 {
        second.handler.wait_for_items(count).await;
        let (peer, item) = second.handler.items.lock()[count - 1].clone();
        assert!(item.attempt.is_replay() || item.body[0] == 4, "4 may have been sent into the dying stream");
        peer.settle(item.position);
    }
    assert_eq!(second.handler.bodies(), [b'<', b'>', 1, 3, 4]);
    sender.wait_until(|s| s.done.lock().len() == 4 && s.links.pending_count() == 0).await;
    assert_eq!(sender.links.unsettled_count(), 0);
}

#[tokio::test]
async fn two_crashes_quarantine_only_the_faulty_item() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let sender = TestSender::start(Window::default());
    sender.push(1, RetainUntil::Settled);
    sender.push(2, RetainUntil::Settled);
    sender.push(9, RetainUntil::Received);
    let first = FakeReceiver::start(dir.path(), 1);
    sender.publish(&first.row);
    // Wait for the receipt of item 9, which shows that items 1 and 2 were received before the receiver dies.
    sender.wait_until(|s| *s.done.lock() == [9]).await;
    drop(first);
    sender.push(8, RetainUntil::Received);
    let second = FakeReceiver::start(dir.path(), 2);
    sender.publish(&second.row);
    second.handler.wait_for_items(4).await;
    assert_eq!(second.handler.bodies()[..4], [b'<', b'>', 1, 2], "what was held goes at once");
    let (peer, item) = second.handler.items.lock()[2].clone();
    second.crash_record.begin_item(peer.instance(), peer.incarnation(), item.position);
    drop(second);
    let third = FakeReceiver::start(dir.path(), 3);
    sender.publish(&third.row);
    sender.wait_until(|s| !s.poisoned.lock().is_empty()).await;
    assert_eq!(*sender.poisoned.lock(), [1]);
    third.handler.wait_for_items(3).await;
    assert_eq!(third.handler.bodies()[2], 2);
    third.crash_record.mark_drained();
    drop(third);
    let fourth = FakeReceiver::start(dir.path(), 4);
    sender.publish(&fourth.row);
    fourth.handler.wait_for_items(3).await;
    assert_eq!(fourth.handler.bodies()[2], 2, "the item was in progress at two exits and a drain");
}

#[tokio::test]
async fn window_of_one_preserves_order_without_loss() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let sender = TestSender::start(Window { batches: 1, items: 1 });
    let receiver = FakeReceiver::start(dir.path(), 1);
    sender.publish(&receiver.row);
    for n in 1..=200 {
        sender.push(n, if n % 2 == 0 { RetainUntil::Settled } else { RetainUntil::Received });
    }
    receiver.handler.wait_for_items(202).await;
    let all = receiver.handler.items.lock().clone();
    assert!(all.iter().skip(2).map(|(_, i)| u64::from(i.body[0])).eq(1..=200));
    for (peer, item) in all {
        peer.settle(item.position);
    }
    sender.wait_until(|s| s.done.lock().len() == 200 && s.links.pending_count() == 0).await;
}

#[tokio::test]
async fn recvacks_are_batched() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let interval = Duration::from_millis(50);
    let sender = TestSender::with_batch_interval(RECEIVER, SenderHandover::default(), Window::default(), interval);
    let receiver = FakeReceiver::start(dir.path(), 1);
    sender.publish(&receiver.row);
    receiver.handler.wait_for_items(2).await;
    let started = Instant::now();
    let before = receiver.handler.batch_count.load(Ordering::Relaxed);
    for n in 0..50 {
        sender.links.push(bucket(), Kind::Receipts, Bytes::copy_from_slice(&[n]), RetainUntil::Received, 0);
        // Let the link run after each item.
        for _ in 0..5 {
            tokio::task::yield_now().await;
        }
    }
    receiver.handler.wait_for_items(52).await;
    let batch_count = receiver.handler.batch_count.load(Ordering::Relaxed) - before;
    let elapsed_ms = started.elapsed().as_millis();
    // The first item leaves at once, and the others on the ticks.
    assert!(u128::from(batch_count) <= 3 + elapsed_ms / 50, "{batch_count} in {elapsed_ms} ms");
    assert!(receiver.handler.bodies().into_iter().skip(2).eq(0..50));
}

#[tokio::test]
async fn buffered_pushes_from_another_thread_flush_in_order() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let sender = TestSender::start(Window::default());
    let receiver = FakeReceiver::start(dir.path(), 1);
    sender.publish(&receiver.row);
    receiver.handler.wait_for_items(2).await;
    for round in 0..20 {
        let links = sender.links.clone();
        let push = move || {
            for n in 0..10 {
                let body = Bytes::copy_from_slice(&[round * 10 + n]);
                links
                    .push_buffered(
                        wk_link::Outgoing {
                            bucket: bucket(),
                            kind: Kind::Send,
                            body,
                            retain_until: RetainUntil::Received,
                        },
                        wk_link::Attempt::First,
                        0,
                    )
                    .expect("its owner is known");
            }
            links.flush();
        };
        std::thread::spawn(push).join().expect("it ends well");
        receiver.handler.wait_for_items(2 + 10 * (usize::from(round) + 1)).await;
    }
    assert!(receiver.handler.bodies().into_iter().skip(2).eq(0..200));
}

#[tokio::test]
async fn crashes_from_another_senders_item_poison_nothing() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let sender = TestSender::start(Window::default());
    sender.push(1, RetainUntil::Settled);
    for incarnation in 1..=5 {
        let receiver = FakeReceiver::start(dir.path(), incarnation);
        sender.publish(&receiver.row);
        receiver.handler.wait_for_items(3).await;
        assert_eq!(receiver.handler.bodies()[2], 1);
        receiver.crash_record.begin_item(InstanceName { daemon: Daemon::Api, slot: 0 }, 7, 12);
    }
    assert!(sender.poisoned.lock().is_empty());
}

#[tokio::test]
async fn close_delivers_final_acks_to_the_sender() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let sender = TestSender::start(Window::default());
    for incarnation in 1..=20 {
        let receiver = FakeReceiver::start(dir.path(), incarnation);
        sender.publish(&receiver.row);
        for n in 1..=100 {
            sender.push(n, RetainUntil::Settled);
        }
        receiver.handler.wait_for_items(102).await;
        let all = receiver.handler.items.lock().clone();
        assert!(
            all.iter().skip(2).all(|(_, item)| !item.attempt.is_replay()),
            "the previous run had settled all its items"
        );
        for (peer, item) in all {
            peer.settle(item.position);
        }
        receiver.server.close(Duration::from_secs(60)).await;
        // `close` has waited until the sender has read the last ack.
        assert_eq!(sender.links.unsettled_count(), 0);
    }
}
