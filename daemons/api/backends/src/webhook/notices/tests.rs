//! Tests queues with an in-memory spool and a backend that can be down. The clock is simulated, so waiting takes no real time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use wk_business::config::{self, Types};
use wk_journal::spool::{Item, Oldest, Place, Row, Unwritten};
use wk_link::item::{Encoder, Receivers};
use wk_link::record::Message;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::{ChannelType, ConnId, DeviceFlag};

use super::store::Store;
use super::*;
use crate::webhook::sender::{Post, Sender, SenderError};
use crate::webhook::tests::settings;

/// A spool in memory.
#[derive(Default)]
struct Memory {
    rows: Mutex<BTreeMap<Place, Vec<Item>>>,
    last: AtomicU64,
    fails: AtomicBool,
    /// Refuses writes, as a full disk does.
    full: AtomicBool,
    disk_short: AtomicBool,
    clocks_differ: AtomicBool,
    /// The next write is carried out, but its answer is lost.
    unsure: AtomicBool,
    /// Age of new rows. Unit: ms.
    age_ms: AtomicU64,
    dead: Mutex<Vec<serde_json::Value>>,
}

impl Memory {
    fn check(&self) -> Result<(), CallError> {
        if self.fails.load(Ordering::Relaxed) { Err(CallError::NotSent) } else { Ok(()) }
    }

    fn len(&self) -> usize {
        self.rows.lock().len()
    }
}

#[tonic::async_trait]
impl Store for Memory {
    fn changed_ms(&self) -> i64 {
        0
    }

    async fn current(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::Current>, CallError> {
        Ok(vec![pb::Current::default(); copies.len()])
    }

    async fn put(&self, rows: &[&[Item]]) -> Result<Vec<Place>, Unwritten> {
        let full = || pb::Error { code: pb::Code::DiskFull.into(), ..Default::default() }.into();
        let checked = self.check().and_then(|()| if self.full.load(Ordering::Relaxed) { Err(full()) } else { Ok(()) });
        checked.map_err(|err| Unwritten { err, places: Vec::new() })?;
        let mut places = Vec::new();
        for row in rows {
            let now = u64::try_from(wk_rpc::clock::unix_ms()).unwrap();
            let place = (now - self.age_ms.load(Ordering::Relaxed), self.last.fetch_add(1, Ordering::Relaxed));
            self.rows.lock().insert(place, row.to_vec());
            places.push(place);
        }
        if self.unsure.swap(false, Ordering::Relaxed) {
            return Err(Unwritten { err: CallError::UnknownOutcome, places });
        }
        Ok(places)
    }

    async fn oldest(&self, after: Option<Place>, limit: u32) -> Result<Oldest, CallError> {
        self.check()?;
        let (rows, limit) = (self.rows.lock(), usize::try_from(limit).unwrap());
        let row = |(place, items): (&Place, &Vec<Item>)| Row { place: *place, bytes: 1, items: Ok(items.clone()) };
        let bytes = u64::try_from(rows.len()).unwrap();
        let next = || rows.iter().filter(|(place, _)| Some(**place) > after);
        Ok(Oldest {
            rows: next().take(limit).map(row).collect(),
            bytes,
            more: next().count() > limit,
            clocks_differ: self.clocks_differ.load(Ordering::Relaxed),
        })
    }

    async fn remove(&self, places: &[Place]) -> Result<(), CallError> {
        self.check()?;
        places.iter().for_each(|place| drop(self.rows.lock().remove(place)));
        Ok(())
    }

    fn is_behind(&self, _: u64) {}

    fn disk_is_short(&self) -> bool {
        self.disk_short.load(Ordering::Relaxed)
    }

    async fn put_dead(&self, letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.check()?;
        let body = |letter: pb::DeadLetter| match letter.what {
            Some(pb::dead_letter::What::Body(body)) if body.len() < 3 << 20 => serde_json::from_slice(&body).unwrap(),
            _ => unreachable!("the cluster refuses this letter"),
        };
        self.dead.lock().extend(letters.into_iter().map(body));
        Ok(())
    }
}

/// A backend that records what it has accepted, unless it is down.
#[derive(Default)]
struct Sink {
    away: AtomicBool,
    hangs: AtomicBool,
    /// Bodies with one of these texts are refused.
    refuses: Mutex<Vec<String>>,
    bodies: Mutex<Vec<serde_json::Value>>,
}

#[tonic::async_trait]
impl Sender for Sink {
    async fn send(&self, post: &Post<'_>) -> Result<(), SenderError> {
        let body = String::from_utf8(post.body.to_vec()).unwrap();
        if self.hangs.load(Ordering::Relaxed) {
            sleep(Duration::from_secs(30)).await;
            return Err(SenderError::Late(Duration::from_secs(30)));
        }
        if self.away.load(Ordering::Relaxed) {
            return Err(SenderError::Busy { status: 502, retry_after: None });
        }
        if self.refuses.lock().iter().any(|text| body.contains(text)) {
            return Err(SenderError::Status(400));
        }
        self.bodies.lock().push(serde_json::from_str(&body).unwrap());
        Ok(())
    }
}

struct Run {
    store: Arc<Memory>,
    sink: Arc<Sink>,
    workers: mpsc::Sender<Held>,
    settled: Arc<Mutex<Vec<u64>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    process: AbortHandle,
}

impl Run {
    fn start(rules: Rules, store: &Arc<Memory>, sink: &Arc<Sink>) -> Self {
        Self::with(None, rules, store, sink)
    }

    fn with(bug: Option<Bug>, rules: Rules, store: &Arc<Memory>, sink: &Arc<Sink>) -> Self {
        let (workers, incoming) = mpsc::channel(1_000);
        let metrics = ApiMetrics::new(&wk_telemetry::Metrics::new());
        let (store, sink) = (Arc::clone(store), Arc::clone(sink));
        let endpoint = Endpoint::over(Arc::clone(&sink) as _, settings("a"), metrics.clone());
        let mut queue = NoticeQueue::new(("event", rules, 3), incoming, Arc::clone(&store) as _, endpoint, metrics);
        queue.bug = bug;
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let process = tasks.spawn(queue.run(stop.clone())).abort_handle();
        tasks.close();
        Self { store, sink, workers, settled: Arc::default(), tasks, stop, process }
    }

    fn tell(&self, kind: Kind, body: Bytes, number: u64) {
        let settled = Arc::clone(&self.settled);
        let settle = Box::new(move || settled.lock().push(number));
        self.workers.try_send(Held { kind, body, from: "worker.user@0".into(), since: Instant::now(), settle }).unwrap();
    }

    fn online(&self, number: u64, behind_ms: u64) {
        let (conn, device_flag) = (ConnId(number), DeviceFlag(0));
        let event = Online { conn, online: true, device_flag, same_flag: 1, total: 1, behind_ms, uid: "u" };
        self.tell(Kind::Online, Encoder::default().encode(&event), number);
    }

    fn offline(&self, message_id: i64, client_msg_no: &str) {
        self.offline_in((ChannelType::PERSON, &["u2"]), message_id, client_msg_no);
    }

    fn offline_in(&self, to: (ChannelType, &[&str]), message_id: i64, client_msg_no: &str) {
        self.tell(Kind::Offline, Self::event(to, message_id, client_msg_no), u64::try_from(message_id).unwrap());
    }

    fn event((channel_type, uids): (ChannelType, &[&str]), message_id: i64, client_msg_no: &str) -> Bytes {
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
        let x = Offline { message_seq: 1, timestamp_s: 1, channel_type, channel_id: "u2", message, receivers };
        Encoder::default().encode(&x)
    }

    /// Numbers of the connections in the events that the backend has accepted, in order.
    fn heard(&self) -> Vec<u64> {
        let bodies = self.sink.bodies.lock();
        let events = bodies.iter().flat_map(|body| body.as_array().unwrap().clone());
        events.map(|event| event.as_str().unwrap().split('-').nth(3).unwrap().parse().unwrap()).collect()
    }

    async fn until(&self, done: impl Fn(&Self) -> bool) {
        let wait = async {
            while !done(self) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(300), wait).await.unwrap_or_else(|_| unreachable!("{:?} {}", self.heard(), self.store.len()));
    }

    async fn end(self) {
        self.stop.cancel();
        timeout(Duration::from_secs(60), self.tasks.wait()).await.unwrap();
    }
}

fn all(upto: u64) -> Vec<u64> {
    (1..=upto).collect()
}

#[tokio::test(start_paused = true)]
async fn what_the_backend_takes_never_sees_the_spool() {
    let run = Run::start(Rules::Online, &Arc::default(), &Arc::default());
    for number in 1..=3 {
        run.online(number, 0);
        run.until(|run| run.settled.lock().len() as u64 == number).await;
    }
    assert_eq!((run.heard(), run.store.last.load(Ordering::Relaxed)), (all(3), 0));
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn no_worker_waits_for_a_backend_that_is_away_or_hangs() {
    for hangs in [false, true] {
        let (store, sink) = (Arc::default(), Arc::new(Sink::default()));
        if hangs { &sink.hangs } else { &sink.away }.store(true, Ordering::Relaxed);
        let run = Run::start(Rules::Online, &store, &sink);
        for number in 1..=50 {
            run.online(number, 0);
            sleep(Duration::from_millis(20)).await;
        }
        sleep(HELD_MAX).await;
        assert_eq!(*run.settled.lock(), all(50));
        assert!(run.heard().is_empty() && run.store.len() > 1);
        sink.hangs.store(false, Ordering::Relaxed);
        sink.away.store(false, Ordering::Relaxed);
        run.online(51, 0);
        run.until(|run| run.heard().len() >= 51 && run.store.len() == 0).await;
        assert_eq!(run.heard(), all(51), "in order, once");
        run.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_life_begins_with_what_was_left() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    sink.away.store(true, Ordering::Relaxed);
    let run = Run::start(Rules::Online, &store, &sink);
    run.online(1, 0);
    run.online(2, 0);
    sleep(Duration::from_millis(100)).await;
    run.end().await;
    assert!(store.len() > 0);
    sink.away.store(false, Ordering::Relaxed);
    let run = Run::start(Rules::Online, &store, &sink);
    run.online(3, 0);
    run.until(|run| run.heard().len() == 3).await;
    assert_eq!(run.heard(), all(3));
    run.until(|run| run.store.len() == 0).await;
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn what_a_worker_stored_itself_comes_first() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    let run = Run::start(Rules::Online, &store, &sink);
    run.online(1, 0);
    run.until(|run| run.heard().len() == 1).await;
    let event = |number| {
        let online =
            Online { conn: ConnId(number), online: true, device_flag: DeviceFlag(0), same_flag: 1, total: 1, behind_ms: 0, uid: "u" };
        (Kind::Online, Encoder::default().encode(&online))
    };
    store.put(&[&[event(2), event(3)]]).await.unwrap();
    run.online(4, 7);
    run.online(5, 0);
    run.until(|run| run.heard().len() == 5).await;
    assert_eq!(run.heard(), all(5));
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_does_not_keep_the_spool_from_getting_empty() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    sink.away.store(true, Ordering::Relaxed);
    let run = Run::start(Rules::Online, &store, &sink);
    for number in 1..=3 {
        run.online(number, 0);
        sleep(HELD_MAX * 2).await;
    }
    assert!(store.len() > 0);
    store.full.store(true, Ordering::Relaxed);
    run.online(4, 0);
    sleep(HELD_MAX * 2).await;
    sink.away.store(false, Ordering::Relaxed);
    run.until(|run| run.heard() == all(4) && run.store.len() == 0).await;
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_spool_that_fails_is_asked_again() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    store.fails.store(true, Ordering::Relaxed);
    sink.away.store(true, Ordering::Relaxed);
    let run = Run::start(Rules::Online, &store, &sink);
    run.online(1, 0);
    sleep(Duration::from_secs(3)).await;
    assert!(run.settled.lock().is_empty(), "its worker keeps it");
    store.fails.store(false, Ordering::Relaxed);
    run.until(|run| run.settled.lock().len() == 1).await;
    sink.away.store(false, Ordering::Relaxed);
    run.until(|run| run.heard() == [1] && run.store.len() == 0).await;
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn an_event_whose_write_had_no_answer_is_not_sent_after_newer_ones() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    sink.away.store(true, Ordering::Relaxed);
    store.unsure.store(true, Ordering::Relaxed);
    let run = Run::start(Rules::Online, &store, &sink);
    run.online(1, 0);
    run.until(|run| run.store.len() == 1).await;
    sink.away.store(false, Ordering::Relaxed);
    run.until(|run| run.heard() == [1]).await;
    run.online(2, 0);
    sleep(Duration::from_secs(120)).await;
    assert_eq!((run.heard(), run.store.len()), (all(2), 0));
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn events_that_an_endpoint_does_not_want_need_no_place_in_the_spool() {
    let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::of(&[2]), batch: None };
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    sink.away.store(true, Ordering::Relaxed);
    let run = Run::start(rules, &store, &sink);
    (1..=3).for_each(|id| run.offline_in((ChannelType::GROUP, &["u2"]), id, ""));
    run.until(|run| run.settled.lock().len() == 3).await;
    let rows = store.last.load(Ordering::Relaxed);
    run.offline(4, "");
    run.until(|run| run.settled.lock().len() == 4).await;
    assert_eq!(store.last.load(Ordering::Relaxed), rows);
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_dead_letter_of_a_message_with_many_receivers_is_divided() {
    let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::ALL, batch: None };
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    *sink.refuses.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    let run = Run::start(rules, &store, &sink);
    let uids: Vec<String> = (0..100_000).map(|number| format!("a-user-with-a-long-name-{number:010}")).collect();
    run.offline_in((ChannelType::GROUP, &uids.iter().map(String::as_str).collect::<Vec<_>>()), 1, "bad");
    for id in 2..100 {
        run.offline(id, "good");
        sleep(Duration::from_secs(5)).await;
    }
    let receivers: Vec<usize> = store.dead.lock().iter().map(|body| body["to_uids"].as_array().unwrap().len()).collect();
    assert_eq!(receivers, [50_000; 2]);
    run.end().await;
}

/// An event that the backend refuses forever becomes a dead letter, and all newer ones arrive.
#[tokio::test(start_paused = true)]
async fn an_event_that_is_refused_does_not_hold_up_newer_ones() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    *sink.refuses.lock() = vec!["-1-3-1-1".into(), "-1-4-1-1".into()];
    let run = Run::start(Rules::Online, &store, &sink);
    for number in 1..=12 {
        run.online(number, 0);
    }
    run.until(|run| run.heard().len() == 10).await;
    // Refusals count only if others are accepted between them.
    let mut last = 12;
    while run.store.dead.lock().len() < 2 {
        last += 1;
        run.online(last, 0);
        sleep(Duration::from_secs(5)).await;
    }
    assert!(last < 40, "{last}");
    run.until(|run| run.heard().len() as u64 == last - 2 && run.store.len() == 0).await;
    let dead: Vec<String> = store.dead.lock().iter().map(|body| body[0].as_str().unwrap().to_owned()).collect();
    assert_eq!(dead, ["u-0-1-3-1-1", "u-0-1-4-1-1"]);
    assert_eq!(run.settled.lock().len() as u64, last);
    // While the backend refuses everything, no event is given up.
    sink.refuses.lock().push("u-".into());
    (last + 1..=last + 3).for_each(|number| run.online(number, 0));
    sleep(Duration::from_secs(3_600)).await;
    assert_eq!((store.dead.lock().len(), run.settled.lock().len() as u64), (2, last + 3));
    sink.refuses.lock().clear();
    run.until(|run| run.heard().len() as u64 == last + 1 && run.store.len() == 0).await;
    let mut heard = run.heard();
    heard.sort_unstable();
    assert_eq!(heard, (1..=last + 3).filter(|number| ![3, 4].contains(number)).collect::<Vec<u64>>());
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn refused_offline_notices_leave_the_way_to_others() {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    *sink.refuses.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    for batch in [None, Some(50)] {
        let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::ALL, batch };
        let run = Run::start(rules, &store, &sink);
        (1..=30).for_each(|id| run.offline(id, "bad"));
        (151..=160).for_each(|id| run.offline(id, "good"));
        sleep(Duration::from_secs(60)).await;
        let bodies = std::mem::take(&mut *sink.bodies.lock());
        let told: usize = bodies.iter().map(|body| body.as_array().map_or(1, Vec::len)).sum();
        assert_eq!((told, bodies[0].is_array()), (10, batch.is_some()));
        // Each event is given up when others were accepted between its refusals.
        for id in 161..1_000 {
            run.offline(id, "good");
            sleep(Duration::from_secs(5)).await;
        }
        assert_eq!((run.store.dead.lock().len(), run.store.len()), (30, 0));
        store.dead.lock().clear();
        sink.bodies.lock().clear();
        run.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_channel_with_many_refused_events_does_not_delay_others() {
    let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::ALL, batch: None };
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    *sink.refuses.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    let run = Run::start(rules, &store, &sink);
    let mut late = Vec::new();
    for second in 1..=400 {
        run.offline_in((ChannelType::GROUP, &["u2"]), second, "bad");
        if second % 10 == 0 {
            run.offline(1_000 + second, "good");
            late.push(usize::try_from(second / 10).unwrap() - sink.bodies.lock().len());
        }
        sleep(Duration::from_secs(1)).await;
    }
    assert!(late.iter().all(|late| *late <= 5), "{late:?}");
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_spool_is_read_past_the_rows_of_a_refused_channel() {
    let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::ALL, batch: None };
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    *sink.refuses.lock() = vec!["\"client_msg_no\":\"bad\"".into()];
    for id in 0..=1_100 {
        let (channel_type, text) = if id % 1_100 == 0 { (ChannelType::PERSON, "good") } else { (ChannelType::GROUP, "bad") };
        store.put(&[&[(Kind::Offline, Run::event((channel_type, &["u2"]), id + 1, text))]]).await.unwrap();
    }
    let run = Run::start(rules, &store, &sink);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(sink.bodies.lock().len(), 2);
    run.end().await;
}

#[tokio::test]
async fn a_notice_is_settled_when_every_endpoint_has_it() {
    let endpoints = vec![settings("a"), config::Endpoint { online: false, ..settings("b") }, settings("c")];
    let (notices, queues) = open(&Config { endpoints, ..Config::default() });
    assert_eq!((notices.offline.len(), notices.online.len()), (3, 2));
    let there: Vec<bool> = queues.online.iter().map(Option::is_some).collect();
    assert_eq!(there, [true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn offline_notices_wait_in_the_spool_and_come_in_order() {
    let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::ALL, batch: None };
    let (store, sink) = (Arc::default(), Arc::new(Sink::default()));
    sink.away.store(true, Ordering::Relaxed);
    let run = Run::start(rules, &store, &sink);
    (1..=300).for_each(|message_id| run.offline(message_id, ""));
    run.until(|run| run.settled.lock().len() == 300).await;
    sink.away.store(false, Ordering::Relaxed);
    run.until(|run| run.sink.bodies.lock().len() >= 300 && run.store.len() == 0).await;
    let ids: Vec<i64> = sink.bodies.lock().iter().map(|body| body["message_id"].as_i64().unwrap()).collect();
    assert_eq!(ids, (1..=300).collect::<Vec<i64>>(), "the notices of a channel arrive in order");
    run.end().await;
}

/// Returns the notices that the backend never gets if the api dies after this time. The next process gets unsettled notices from the worker.
async fn missed(bug: Option<Bug>, dies_after: Duration) -> Vec<u64> {
    let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
    sink.away.store(true, Ordering::Relaxed);
    let run = Run::with(bug, Rules::Online, &store, &sink);
    let told = async {
        for number in 1..=10 {
            run.online(number, 0);
            sleep(Duration::from_millis(40)).await;
        }
    };
    drop(timeout(dies_after, told).await);
    run.process.abort();
    run.tasks.wait().await;
    let settled = run.settled.lock().clone();
    sink.away.store(false, Ordering::Relaxed);
    let next = Run::with(bug, Rules::Online, &store, &sink);
    all(10).into_iter().filter(|number| !settled.contains(number)).for_each(|number| next.online(number, 0));
    sleep(Duration::from_secs(120)).await;
    let heard = next.heard();
    next.end().await;
    all(10).into_iter().filter(|number| !heard.contains(number)).collect()
}

#[tokio::test(start_paused = true)]
async fn whenever_the_api_dies_the_backend_hears_of_all() {
    let (mut found, moments) = (0, (0..60).map(|n| Duration::from_millis(n * 10)));
    for dies_after in moments {
        assert_eq!(missed(None, dies_after).await, [0_u64; 0], "{dies_after:?}");
        found += usize::from(!missed(Some(Bug::EarlyNotice), dies_after).await.is_empty());
    }
    assert!(found > 10, "the injected bug was detected only {found} times");
}

#[tokio::test(start_paused = true)]
async fn the_oldest_notices_go_while_a_disk_is_short_but_no_fresh_ones() {
    for (age_ms, is_cut) in [(0, false), (61_000, true)] {
        let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
        store.age_ms.store(age_ms, Ordering::Relaxed);
        sink.away.store(true, Ordering::Relaxed);
        let run = Run::start(Rules::Online, &store, &sink);
        for number in 1..=100 {
            run.online(number, 0);
            sleep(HELD_MAX * 2).await;
        }
        let waiting = store.len();
        store.disk_short.store(true, Ordering::Relaxed);
        sleep(Duration::from_secs(65)).await;
        store.disk_short.store(false, Ordering::Relaxed);
        let left = store.len();
        assert!((left < waiting) == is_cut && left > waiting / 2, "{left} of {waiting}");
        sink.away.store(false, Ordering::Relaxed);
        run.until(|run| run.store.len() == 0 && run.heard().last() == Some(&100)).await;
        assert!(run.heard().is_sorted() && run.heard().len() > 50);
        run.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_notice_expires_while_clocks_differ() {
    for clocks_differ in [false, true] {
        let (store, sink) = (Arc::<Memory>::default(), Arc::new(Sink::default()));
        store.age_ms.store(25 * 3_600_000, Ordering::Relaxed);
        store.clocks_differ.store(clocks_differ, Ordering::Relaxed);
        sink.away.store(true, Ordering::Relaxed);
        let run = Run::start(Rules::Online, &store, &sink);
        run.online(1, 0);
        sleep(Duration::from_secs(200)).await;
        assert_eq!(store.len(), usize::from(clocks_differ));
        run.end().await;
    }
}
