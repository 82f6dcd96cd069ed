//! Tests queues with an in-memory spool and a backend that can be down. The clock is simulated, so waiting takes no
//! real time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use wk_business::config::{self, ChannelTypeSet};
use wk_journal::spool::{Row, RowPage, RowPosition, SpoolItem, WriteError};
use wk_link::item::{Encoder, Receivers};
use wk_link::record::Message;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::OnlineConn;
use wk_rpc::CallError;
use wk_testkit::poll::Poller;
use wk_types::{ChannelType, ConnId, DeviceFlag};

use super::store::{NewRow, NoticeStore};
use super::*;
use crate::webhook::sender::{Sender, SenderError, WebhookRequest};
use crate::webhook::tests::endpoint_config;

mod repetitions;
mod speed;

/// A spool in memory.
#[derive(Default)]
struct MemoryStore {
    rows: Mutex<BTreeMap<RowPosition, Vec<SpoolItem>>>,
    next_row_id: AtomicU64,
    is_failing: AtomicBool,
    /// Refuses writes, as a full disk does.
    is_full: AtomicBool,
    is_disk_low: AtomicBool,
    clocks_differ: AtomicBool,
    /// The next write is carried out, but its response is lost.
    lose_next_response: AtomicBool,
    /// Age of new rows. Unit: ms.
    age_ms: AtomicU64,
    dead_letters: Mutex<Vec<serde_json::Value>>,
    /// Time before a call takes effect, and again before its response. Unit: ms.
    write_delay_ms: AtomicU64,
    read_delay_ms: AtomicU64,
    refresh_calls: AtomicU64,
    /// Largest number of receivers in one of these calls.
    refresh_receivers_max: AtomicUsize,
    /// Time at which all messages were deleted. 0: never. Unit: ms since 1970.
    deleted_ms: AtomicU64,
    /// Present connections of the user "u". `None`: its worker does not answer, like those of all other users.
    conns: Mutex<Option<Vec<u64>>>,
}

async fn delay(delay_ms: &AtomicU64) {
    if let delay_ms @ 1.. = delay_ms.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(delay_ms)).await;
    }
}

impl MemoryStore {
    fn append(&self, items: Vec<SpoolItem>) {
        self.rows.lock().insert(self.next_position(), items);
    }

    fn check_available(&self) -> Result<(), CallError> {
        if self.is_failing.load(Ordering::Relaxed) { Err(CallError::NotSent) } else { Ok(()) }
    }

    fn page(&self, after: Option<RowPosition>, limit: u32) -> RowPage {
        let rows = self.rows.lock();
        let limit = usize::try_from(limit).unwrap();
        let row = |(position, items): (&RowPosition, &Vec<SpoolItem>)| Row {
            position: *position,
            bytes: 1,
            items: Ok(items.clone()),
        };
        let bytes = u64::try_from(rows.len()).unwrap();
        let remaining = || rows.iter().filter(|(position, _)| Some(**position) > after);
        RowPage {
            rows: remaining().take(limit).map(row).collect(),
            total_bytes: bytes,
            has_more: remaining().count() > limit,
            clocks_differ: self.clocks_differ.load(Ordering::Relaxed),
        }
    }

    fn len(&self) -> usize {
        self.rows.lock().len()
    }
}

#[tonic::async_trait]
impl NoticeStore for MemoryStore {
    fn last_change_ms(&self) -> i64 {
        self.deleted_ms.load(Ordering::Relaxed).cast_signed()
    }

    async fn current_messages(&self, queries: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        self.refresh_calls.fetch_add(1, Ordering::Relaxed);
        let receiver_count = queries.iter().map(|query| query.receivers.len()).sum();
        self.refresh_receivers_max.fetch_max(receiver_count, Ordering::Relaxed);
        delay(&self.read_delay_ms).await;
        Ok(vec![pb::CurrentMessage { deleted: self.last_change_ms() > 0, ..Default::default() }; queries.len()])
    }

    async fn online_conns(&self, mut uids: Vec<String>) -> store::PresentConns {
        let ids = self.conns.lock().clone();
        uids.retain(|uid| uid != "u" || ids.is_none());
        let conns = ids.into_iter().flatten().map(|conn| OnlineConn { uid: "u".into(), conn, ..OnlineConn::default() });
        store::PresentConns { conns: conns.collect(), unanswered: uids.into_iter().collect() }
    }

    fn next_position(&self) -> RowPosition {
        let time_ms = wk_os::clock::unix_ms_u64() - self.age_ms.load(Ordering::Relaxed);
        (time_ms, self.next_row_id.fetch_add(1, Ordering::Relaxed))
    }

    async fn put(&self, rows: Vec<NewRow>) -> Result<(), WriteError> {
        delay(&self.write_delay_ms).await;
        let disk_full = || pb::Error { code: pb::Code::DiskFull.into(), ..Default::default() }.into();
        let checked = self
            .check_available()
            .and_then(|()| if self.is_full.load(Ordering::Relaxed) { Err(disk_full()) } else { Ok(()) });
        checked.map_err(|err| WriteError { err, positions: Vec::new() })?;
        let positions = rows.iter().map(|(position, _)| *position).collect();
        self.rows.lock().extend(rows);
        delay(&self.write_delay_ms).await;
        if self.lose_next_response.swap(false, Ordering::Relaxed) {
            return Err(WriteError { err: CallError::UnknownOutcome, positions });
        }
        Ok(())
    }

    async fn read_oldest(&self, after: Option<RowPosition>, limit: u32) -> Result<RowPage, CallError> {
        self.check_available()?;
        delay(&self.read_delay_ms).await;
        let page = self.page(after, limit);
        delay(&self.read_delay_ms).await;
        Ok(page)
    }

    async fn remove(&self, positions: &[RowPosition]) -> Result<(), CallError> {
        self.check_available()?;
        delay(&self.write_delay_ms).await;
        positions.iter().for_each(|position| drop(self.rows.lock().remove(position)));
        delay(&self.write_delay_ms).await;
        Ok(())
    }

    fn advance_past(&self, _: u64) {}

    fn is_disk_low(&self) -> bool {
        self.is_disk_low.load(Ordering::Relaxed)
    }

    async fn put_dead_letters(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.check_available()?;
        let body = |dead_letter: pb::DeadLetter| match dead_letter.content {
            Some(pb::dead_letter::Content::Body(body)) if body.len() < 3 << 20 => {
                serde_json::from_slice(&body).unwrap()
            }
            _ => unreachable!("the cluster would reject this dead letter"),
        };
        self.dead_letters.lock().extend(dead_letters.into_iter().map(body));
        Ok(())
    }
}

/// A backend that records what it has accepted, unless it is down.
#[derive(Default)]
struct FakeBackend {
    is_down: AtomicBool,
    should_hang: AtomicBool,
    delay_ms: AtomicU64,
    /// Bodies with one of these texts are refused.
    refused_patterns: Mutex<Vec<String>>,
    bodies: Mutex<Vec<serde_json::Value>>,
}

#[tonic::async_trait]
impl Sender for FakeBackend {
    async fn send(&self, request: &WebhookRequest<'_>) -> Result<(), SenderError> {
        let body = String::from_utf8(request.body.to_vec()).unwrap();
        delay(&self.delay_ms).await;
        if self.should_hang.load(Ordering::Relaxed) {
            sleep(Duration::from_secs(30)).await;
            return Err(SenderError::Timeout(Duration::from_secs(30)));
        }
        if self.is_down.load(Ordering::Relaxed) {
            return Err(SenderError::Busy { status: 502, retry_after: None });
        }
        if self.refused_patterns.lock().iter().any(|text| body.contains(text)) {
            return Err(SenderError::Status(400));
        }
        self.bodies.lock().push(serde_json::from_str(&body).unwrap());
        Ok(())
    }
}

struct Harness {
    store: Arc<MemoryStore>,
    backend: Arc<FakeBackend>,
    endpoint: Arc<Endpoint>,
    worker_tx: mpsc::Sender<UnsettledNotice>,
    settled: Arc<Mutex<Vec<u64>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    task: AbortHandle,
}

impl Harness {
    fn start(rules: RequestRules, store: &Arc<MemoryStore>, backend: &Arc<FakeBackend>) -> Self {
        Self::with_bug(None, rules, store, backend)
    }

    fn with_bug(
        injected_bug: Option<InjectedBug>,
        rules: RequestRules,
        store: &Arc<MemoryStore>,
        backend: &Arc<FakeBackend>,
    ) -> Self {
        let concurrency = if matches!(rules, RequestRules::Online) { 1 } else { 100 };
        Self::with_config(QueueConfig { injected_bug, ..queue_config(rules, concurrency) }, store, backend)
    }

    fn with_config(config: QueueConfig, store: &Arc<MemoryStore>, backend: &Arc<FakeBackend>) -> Self {
        let (worker_tx, incoming) = mpsc::channel(NOTICE_QUEUE_CAPACITY);
        let metrics = ApiMetrics::new(&wk_telemetry::Metrics::new());
        let store = Arc::clone(store);
        let backend = Arc::clone(backend);
        let endpoint = Endpoint::with_sender(Arc::clone(&backend) as _, endpoint_config("a"), metrics.clone());
        let driver = Driver::new("event", config, Arc::clone(&store) as _, Arc::clone(&endpoint), metrics);
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let task = tasks.spawn(driver.run(incoming, stop.clone())).abort_handle();
        tasks.close();
        Self { store, backend, endpoint, worker_tx, settled: Arc::default(), tasks, stop, task }
    }

    fn submit(&self, kind: Kind, body: Bytes, id: u64) {
        let settled = Arc::clone(&self.settled);
        let settle = Box::new(move || settled.lock().push(id));
        self.worker_tx
            .try_send(UnsettledNotice {
                kind,
                body,
                worker_name: "worker.user@0".into(),
                received_at: Instant::now(),
                settle,
            })
            .unwrap();
    }

    fn submit_online(&self, id: u64, spooled_until_ms: u64) {
        let conn = ConnId(id);
        let device_flag = DeviceFlag(0);
        let event = OnlineNotice {
            conn,
            online: true,
            device_flag,
            device_conn_count: 1,
            total_conn_count: 1,
            last_spooled_ms: spooled_until_ms,
            uid: "u",
        };
        *self.store.conns.lock() = Some(vec![id]);
        self.submit(Kind::Online, Encoder::default().encode(&event), id);
    }

    fn submit_offline(&self, message_id: i64, client_msg_no: &str) {
        self.submit_offline_to((ChannelType::PERSON, &["u2"]), message_id, client_msg_no);
    }

    fn submit_offline_to(&self, destination: (ChannelType, &[&str]), message_id: i64, client_msg_no: &str) {
        self.submit(
            Kind::Offline,
            Self::offline_body(destination, message_id, client_msg_no),
            u64::try_from(message_id).unwrap(),
        );
    }

    fn offline_body((channel_type, uids): (ChannelType, &[&str]), message_id: i64, client_msg_no: &str) -> Bytes {
        let (count, list) = Receivers::encode_list(uids.iter().copied());
        let message = Message {
            message_id,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "u1",
            client_msg_no,
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        let receivers = Receivers::new(count, &list);
        let offline =
            OfflineNotice { message_seq: 1, timestamp_s: 1, channel_type, channel_id: uids[0], message, receivers };
        Encoder::default().encode(&offline)
    }

    /// Numbers of the connections in the events that the backend has accepted, in order.
    fn received_ids(&self) -> Vec<u64> {
        let bodies = self.backend.bodies.lock();
        let events = bodies.iter().flat_map(|body| body.as_array().unwrap().clone());
        events.map(|event| event.as_str().unwrap().split('-').nth(3).unwrap().parse().unwrap()).collect()
    }

    async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let poller = Poller::new(Duration::from_secs(300)).every(Duration::from_millis(10));
        let result = poller.until_true("a condition", async || Ok(condition(self))).await;
        assert!(result.is_ok(), "{:?} {}", self.received_ids(), self.store.len());
    }

    async fn shutdown(self) {
        self.stop.cancel();
        timeout(Duration::from_secs(60), self.tasks.wait()).await.unwrap();
    }
}

fn queue_config(rules: RequestRules, concurrency: usize) -> QueueConfig {
    QueueConfig { rules, concurrency, refusals_max: 3, unread_window: refresh::UNREAD_WINDOW, injected_bug: None }
}

fn ids_upto(upto: u64) -> Vec<u64> {
    (1..=upto).collect()
}

#[tokio::test(start_paused = true)]
async fn accepted_notices_bypass_the_spool() {
    let harness = Harness::start(RequestRules::Online, &Arc::default(), &Arc::default());
    for id in 1..=3 {
        harness.submit_online(id, 0);
        harness.wait_until(|harness| harness.settled.lock().len() as u64 == id).await;
    }
    assert_eq!((harness.received_ids(), harness.store.next_row_id.load(Ordering::Relaxed)), (ids_upto(3), 0));
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn notices_are_settled_while_backend_is_down_or_hangs() {
    for should_hang in [false, true] {
        let store = Arc::default();
        let backend = Arc::new(FakeBackend::default());
        if should_hang { &backend.should_hang } else { &backend.is_down }.store(true, Ordering::Relaxed);
        let harness = Harness::start(RequestRules::Online, &store, &backend);
        for id in 1..=50 {
            harness.submit_online(id, 0);
            sleep(Duration::from_millis(20)).await;
        }
        sleep(SPILL_DELAY).await;
        assert_eq!(*harness.settled.lock(), ids_upto(50));
        assert!(harness.received_ids().is_empty());
        assert!(harness.store.len() > 1);
        backend.should_hang.store(false, Ordering::Relaxed);
        backend.is_down.store(false, Ordering::Relaxed);
        harness.submit_online(51, 0);
        harness.wait_until(|harness| harness.received_ids().len() >= 51 && harness.store.len() == 0).await;
        assert_eq!(harness.received_ids(), ids_upto(51), "in order, once");
        harness.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_queue_sends_spooled_notices_first() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    backend.is_down.store(true, Ordering::Relaxed);
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    harness.submit_online(1, 0);
    harness.submit_online(2, 0);
    sleep(Duration::from_millis(100)).await;
    harness.shutdown().await;
    assert!(store.len() > 0);
    backend.is_down.store(false, Ordering::Relaxed);
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    harness.submit_online(3, 0);
    harness.wait_until(|harness| harness.received_ids().len() == 3).await;
    assert_eq!(harness.received_ids(), ids_upto(3));
    harness.wait_until(|harness| harness.store.len() == 0).await;
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn rows_spooled_by_a_worker_are_sent_first() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    harness.submit_online(1, 0);
    harness.wait_until(|harness| harness.received_ids().len() == 1).await;
    let event = |id| {
        let online = OnlineNotice {
            conn: ConnId(id),
            online: true,
            device_flag: DeviceFlag(0),
            device_conn_count: 1,
            total_conn_count: 1,
            last_spooled_ms: 0,
            uid: "u",
        };
        (Kind::Online, Encoder::default().encode(&online))
    };
    store.append(vec![event(2), event(3)]);
    harness.submit_online(4, 7);
    harness.submit_online(5, 0);
    harness.wait_until(|harness| harness.received_ids().len() == 5).await;
    assert_eq!(harness.received_ids(), ids_upto(5));
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn spool_drains_while_the_disk_is_full() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    backend.is_down.store(true, Ordering::Relaxed);
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    for id in 1..=3 {
        harness.submit_online(id, 0);
        sleep(SPILL_DELAY * 2).await;
    }
    assert!(store.len() > 0);
    store.is_full.store(true, Ordering::Relaxed);
    harness.submit_online(4, 0);
    sleep(SPILL_DELAY * 2).await;
    backend.is_down.store(false, Ordering::Relaxed);
    harness.wait_until(|harness| harness.received_ids() == ids_upto(4) && harness.store.len() == 0).await;
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn failed_spool_write_is_retried() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    store.is_failing.store(true, Ordering::Relaxed);
    backend.is_down.store(true, Ordering::Relaxed);
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    harness.submit_online(1, 0);
    sleep(Duration::from_secs(3)).await;
    assert!(harness.settled.lock().is_empty(), "the notice must not be settled yet");
    store.is_failing.store(false, Ordering::Relaxed);
    harness.wait_until(|harness| harness.settled.lock().len() == 1).await;
    backend.is_down.store(false, Ordering::Relaxed);
    harness.wait_until(|harness| harness.received_ids() == [1] && harness.store.len() == 0).await;
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_spool_write_does_not_reorder_events() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    backend.is_down.store(true, Ordering::Relaxed);
    store.lose_next_response.store(true, Ordering::Relaxed);
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    harness.submit_online(1, 0);
    harness.wait_until(|harness| harness.store.len() == 1).await;
    backend.is_down.store(false, Ordering::Relaxed);
    harness.wait_until(|harness| harness.received_ids() == [1]).await;
    harness.submit_online(2, 0);
    sleep(Duration::from_secs(120)).await;
    assert_eq!((harness.received_ids(), harness.store.len()), (ids_upto(2), 0));
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unsubscribed_events_are_not_spooled() {
    let rules = RequestRules::Offline {
        compress_above: usize::MAX,
        node: NodeId(1),
        channel_types: ChannelTypeSet::new(&[2]),
        batch_size: None,
    };
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    backend.is_down.store(true, Ordering::Relaxed);
    let harness = Harness::start(rules, &store, &backend);
    (1..=3).for_each(|id| harness.submit_offline_to((ChannelType::GROUP, &["u2"]), id, ""));
    harness.wait_until(|harness| harness.settled.lock().len() == 3).await;
    let rows = store.next_row_id.load(Ordering::Relaxed);
    harness.submit_offline(4, "");
    harness.wait_until(|harness| harness.settled.lock().len() == 4).await;
    assert_eq!(store.next_row_id.load(Ordering::Relaxed), rows);
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn dead_letter_with_many_receivers_is_split() {
    let rules = RequestRules::Offline {
        compress_above: usize::MAX,
        node: NodeId(1),
        channel_types: ChannelTypeSet::ALL,
        batch_size: None,
    };
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    *backend.refused_patterns.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    let harness = Harness::start(rules, &store, &backend);
    let uids: Vec<String> = (0..100_000).map(|id| format!("a-user-with-a-long-name-{id:010}")).collect();
    harness.submit_offline_to((ChannelType::GROUP, &uids.iter().map(String::as_str).collect::<Vec<_>>()), 1, "bad");
    for id in 2..100 {
        harness.submit_offline(id, "good");
        sleep(Duration::from_secs(5)).await;
    }
    let receivers: Vec<usize> =
        store.dead_letters.lock().iter().map(|body| body["to_uids"].as_array().unwrap().len()).collect();
    assert_eq!(receivers, [50_000; 2]);
    harness.shutdown().await;
}

/// An event that the backend refuses forever becomes a dead letter, and all newer ones arrive.
#[tokio::test(start_paused = true)]
async fn refused_event_does_not_block_newer_events() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    *backend.refused_patterns.lock() = vec!["-1-3-1-1".into(), "-1-4-1-1".into()];
    let harness = Harness::start(RequestRules::Online, &store, &backend);
    for id in 1..=12 {
        harness.submit_online(id, 0);
    }
    harness.wait_until(|harness| harness.received_ids().len() == 10).await;
    // Refusals count only if others are accepted between them.
    let mut last_id = 12;
    while harness.store.dead_letters.lock().len() < 2 {
        last_id += 1;
        harness.submit_online(last_id, 0);
        sleep(Duration::from_secs(5)).await;
    }
    assert!(last_id < 40, "{last_id}");
    harness.wait_until(|harness| harness.received_ids().len() as u64 == last_id - 2 && harness.store.len() == 0).await;
    let dead_letters: Vec<String> =
        store.dead_letters.lock().iter().map(|body| body[0].as_str().unwrap().to_owned()).collect();
    assert_eq!(dead_letters, ["u-0-1-3-1-1", "u-0-1-4-1-1"]);
    assert_eq!(harness.settled.lock().len() as u64, last_id);
    // While the backend refuses everything, no event is given up.
    backend.refused_patterns.lock().push("u-".into());
    (last_id + 1..=last_id + 3).for_each(|id| harness.submit_online(id, 0));
    sleep(Duration::from_secs(3_600)).await;
    assert_eq!((store.dead_letters.lock().len(), harness.settled.lock().len() as u64), (2, last_id + 3));
    backend.refused_patterns.lock().clear();
    harness.wait_until(|harness| harness.received_ids().len() as u64 == last_id + 1 && harness.store.len() == 0).await;
    let mut received = harness.received_ids();
    received.sort_unstable();
    assert_eq!(received, (1..=last_id + 3).filter(|id| ![3, 4].contains(id)).collect::<Vec<u64>>());
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn refused_offline_notices_do_not_block_others() {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    *backend.refused_patterns.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    for batch_size in [None, Some(50)] {
        let rules = RequestRules::Offline {
            compress_above: usize::MAX,
            node: NodeId(1),
            channel_types: ChannelTypeSet::ALL,
            batch_size,
        };
        let harness = Harness::start(rules, &store, &backend);
        (1..=30).for_each(|id| harness.submit_offline(id, "bad"));
        (151..=160).for_each(|id| harness.submit_offline(id, "good"));
        sleep(Duration::from_secs(60)).await;
        let bodies = std::mem::take(&mut *backend.bodies.lock());
        let delivered: usize = bodies.iter().map(|body| body.as_array().map_or(1, Vec::len)).sum();
        assert_eq!((delivered, bodies[0].is_array()), (10, batch_size.is_some()));
        // Each event is given up when others were accepted between its refusals.
        for id in 161..1_000 {
            harness.submit_offline(id, "good");
            sleep(Duration::from_secs(5)).await;
        }
        assert_eq!((harness.store.dead_letters.lock().len(), harness.store.len()), (30, 0));
        store.dead_letters.lock().clear();
        backend.bodies.lock().clear();
        harness.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_channel_with_many_refused_events_does_not_delay_others() {
    let rules = RequestRules::Offline {
        compress_above: usize::MAX,
        node: NodeId(1),
        channel_types: ChannelTypeSet::ALL,
        batch_size: None,
    };
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    *backend.refused_patterns.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    let harness = Harness::start(rules, &store, &backend);
    let mut backlogs = Vec::new();
    for second in 1..=400 {
        harness.submit_offline_to((ChannelType::GROUP, &["u2"]), second, "bad");
        if second % 10 == 0 {
            harness.submit_offline(1_000 + second, "good");
            backlogs.push(usize::try_from(second / 10).unwrap() - backend.bodies.lock().len());
        }
        sleep(Duration::from_secs(1)).await;
    }
    assert!(backlogs.iter().all(|backlog| *backlog <= 5), "{backlogs:?}");
    harness.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_spool_is_read_past_the_rows_of_a_refused_channel() {
    let rules = RequestRules::Offline {
        compress_above: usize::MAX,
        node: NodeId(1),
        channel_types: ChannelTypeSet::ALL,
        batch_size: None,
    };
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    *backend.refused_patterns.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    for id in 0..=1_100 {
        let (channel_type, client_msg_no) =
            if id % 1_100 == 0 { (ChannelType::PERSON, "good") } else { (ChannelType::GROUP, "bad") };
        store.append(vec![(Kind::Offline, Harness::offline_body((channel_type, &["u2"]), id + 1, client_msg_no))]);
    }
    let harness = Harness::start(rules, &store, &backend);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(backend.bodies.lock().len(), 2);
    harness.shutdown().await;
}

#[tokio::test]
async fn opens_one_queue_per_subscribed_event() {
    let endpoints = vec![
        endpoint_config("a"),
        config::Endpoint { wants_online_status: false, ..endpoint_config("b") },
        endpoint_config("c"),
    ];
    let (router, queues) = open(&WebhookConfig { endpoints, ..WebhookConfig::default() });
    assert_eq!((router.offline.len(), router.online.len()), (3, 2));
    let has_queue: Vec<bool> = queues.online.iter().map(Option::is_some).collect();
    assert_eq!(has_queue, [true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn spooled_offline_notices_arrive_in_order() {
    let rules = RequestRules::Offline {
        compress_above: usize::MAX,
        node: NodeId(1),
        channel_types: ChannelTypeSet::ALL,
        batch_size: None,
    };
    let store = Arc::default();
    let backend = Arc::new(FakeBackend::default());
    backend.is_down.store(true, Ordering::Relaxed);
    let harness = Harness::start(rules, &store, &backend);
    (1..=300).for_each(|message_id| harness.submit_offline(message_id, ""));
    harness.wait_until(|harness| harness.settled.lock().len() == 300).await;
    backend.is_down.store(false, Ordering::Relaxed);
    harness.wait_until(|harness| harness.backend.bodies.lock().len() >= 300 && harness.store.len() == 0).await;
    let ids: Vec<i64> = backend.bodies.lock().iter().map(|body| body["message_id"].as_i64().unwrap()).collect();
    assert_eq!(ids, (1..=300).collect::<Vec<i64>>(), "the notices of a channel arrive in order");
    harness.shutdown().await;
}

/// Returns the notices that the backend never gets if the api dies after this time. The next process gets unsettled
/// notices from the worker.
async fn lost_after_crash(injected_bug: Option<InjectedBug>, crash_after: Duration) -> Vec<u64> {
    let store = Arc::<MemoryStore>::default();
    let backend = Arc::new(FakeBackend::default());
    backend.is_down.store(true, Ordering::Relaxed);
    let harness = Harness::with_bug(injected_bug, RequestRules::Online, &store, &backend);
    let submit_all = async {
        for id in 1..=10 {
            harness.submit_online(id, 0);
            sleep(Duration::from_millis(40)).await;
        }
    };
    drop(timeout(crash_after, submit_all).await);
    harness.task.abort();
    harness.tasks.wait().await;
    let settled = harness.settled.lock().clone();
    backend.is_down.store(false, Ordering::Relaxed);
    let restarted = Harness::with_bug(injected_bug, RequestRules::Online, &store, &backend);
    ids_upto(10).into_iter().filter(|id| !settled.contains(id)).for_each(|id| restarted.submit_online(id, 0));
    sleep(Duration::from_secs(120)).await;
    let received = restarted.received_ids();
    restarted.shutdown().await;
    ids_upto(10).into_iter().filter(|id| !received.contains(id)).collect()
}

#[tokio::test(start_paused = true)]
async fn no_notice_is_lost_at_any_crash_point() {
    let mut detected = 0;
    let crash_times = (0..60).map(|n| Duration::from_millis(n * 10));
    for crash_after in crash_times {
        assert_eq!(lost_after_crash(None, crash_after).await, [0_u64; 0], "{crash_after:?}");
        detected += usize::from(!lost_after_crash(Some(InjectedBug::AckNoticeEarly), crash_after).await.is_empty());
    }
    assert!(detected > 10, "the injected bug was detected only {detected} times");
}

#[tokio::test(start_paused = true)]
async fn low_disk_evicts_old_notices_but_not_recent_ones() {
    for (age_ms, is_evicted) in [(0, false), (61_000, true)] {
        let store = Arc::<MemoryStore>::default();
        let backend = Arc::new(FakeBackend::default());
        store.age_ms.store(age_ms, Ordering::Relaxed);
        backend.is_down.store(true, Ordering::Relaxed);
        let harness = Harness::start(RequestRules::Online, &store, &backend);
        for id in 1..=100 {
            harness.submit_online(id, 0);
            sleep(SPILL_DELAY * 2).await;
        }
        let waiting = store.len();
        store.is_disk_low.store(true, Ordering::Relaxed);
        sleep(Duration::from_secs(65)).await;
        store.is_disk_low.store(false, Ordering::Relaxed);
        let remaining = store.len();
        assert!((remaining < waiting) == is_evicted, "{remaining} of {waiting}");
        assert!(remaining > waiting / 2, "{remaining} of {waiting}");
        backend.is_down.store(false, Ordering::Relaxed);
        harness.wait_until(|harness| harness.store.len() == 0 && harness.received_ids().last() == Some(&100)).await;
        assert!(harness.received_ids().is_sorted());
        assert!(harness.received_ids().len() > 50);
        harness.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_notice_expires_while_clocks_differ() {
    for clocks_differ in [false, true] {
        let store = Arc::<MemoryStore>::default();
        let backend = Arc::new(FakeBackend::default());
        store.age_ms.store(25 * 3_600_000, Ordering::Relaxed);
        store.clocks_differ.store(clocks_differ, Ordering::Relaxed);
        backend.is_down.store(true, Ordering::Relaxed);
        let harness = Harness::start(RequestRules::Online, &store, &backend);
        harness.submit_online(1, 0);
        sleep(Duration::from_secs(200)).await;
        assert_eq!(store.len(), usize::from(clocks_differ));
        harness.shutdown().await;
    }
}
