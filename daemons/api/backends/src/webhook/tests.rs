//! Tests the messages that an endpoint gets.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::watch;
use wk_business::config::{self, Address, Types};
use wk_journal::{Batch, Consumer as _, Failure, Journal, Trouble};
use wk_link::record::{Message as Sent, Stored, encode_message, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_rpc::{Table, TableWatch};
use wk_types::NodeId;

use super::failing::Failing;
use super::notify::Notify;
use super::sender::{Post, Sender, SenderError};
use super::*;

/// A backend that records each request as (is for an agent channel, is a replay, body).
#[derive(Default)]
struct Sink {
    bodies: Mutex<Vec<(bool, bool, Bytes)>>,
    refuses: AtomicBool,
}

#[tonic::async_trait]
impl Sender for Sink {
    async fn send(&self, post: &Post<'_>) -> Result<(), SenderError> {
        assert_eq!(post.event, "msg.notify");
        self.bodies.lock().push((post.agent, post.replay.is_some(), post.body.clone()));
        if self.refuses.load(Ordering::Relaxed) { Err(SenderError::Status(500)) } else { Ok(()) }
    }
}

/// Settings of an endpoint that wants all events.
pub(super) fn settings(name: &str) -> config::Endpoint {
    config::Endpoint {
        name: name.into(),
        address: Address::Http("http://127.0.0.1:1".into()),
        agent_url: Some("http://127.0.0.1:2".into()),
        notify: true,
        offline: true,
        online: true,
        types: Types::of(&[2, 11]),
        keys: Vec::new(),
        batch: false,
        keep_for: Duration::from_secs(60),
        updated: false,
    }
}

fn endpoint(sink: &Arc<Sink>) -> (Arc<Endpoint>, ApiMetrics) {
    let metrics = ApiMetrics::new(&wk_telemetry::Metrics::new());
    (Endpoint::over(Arc::clone(sink) as _, settings("a"), metrics.clone()), metrics)
}

/// Creates a journal entry for channel `g`, with one message for each id.
fn entry(channel_type: u32, ids: &[i64]) -> pb::JournalEntry {
    let mut records = BytesMut::new();
    for &message_id in ids {
        let message = Sent {
            message_id,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "u1",
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        Stored::encode_from_row(&mut records, 5, &encode_row(9, &encode_message(&message)));
    }
    let channel = pb::ChannelRef { id: "g".into(), r#type: channel_type };
    pb::JournalEntry { index: 1, channel: Some(channel), records: records.to_vec().into(), ..Default::default() }
}

#[tokio::test]
async fn messages_travel_as_an_array() {
    let sink = Arc::new(Sink::default());
    let (endpoint, metrics) = endpoint(&sink);
    let consumer = Notify::new(Arc::clone(&endpoint), None, metrics.clone());
    let messages = consumer.messages(&entry(2, &[1, 2])).unwrap();
    assert_eq!((messages[0].seq, messages[0].id, messages[0].timestamp_s, messages[0].lane), (5, 1, 9, 0));
    consumer.take(&Batch::of(&messages)).await.unwrap();
    let again = Notify::new(endpoint, Some("1".into()), metrics.clone());
    again.take(&Batch::of(&consumer.messages(&entry(11, &[3])).unwrap())).await.unwrap();
    let bodies = sink.bodies.lock();
    let array: Vec<serde_json::Value> = serde_json::from_slice(&bodies[0].2).unwrap();
    assert_eq!(array.iter().map(|m| m["message_id"].as_i64().unwrap()).collect::<Vec<_>>(), [1, 2]);
    let targets: Vec<_> = bodies.iter().map(|(agent, replayed, _)| (*agent, *replayed)).collect();
    assert_eq!(targets, [(false, false), (true, true)], "agent channels have a target of their own");
    assert_eq!(metrics.webhook_messages.get(), 3);
    let wants =
        |kind| consumer.wants(&pb::JournalEntry { channel: Some(pb::ChannelRef { id: "g".into(), r#type: kind }), ..Default::default() });
    assert!(wants(2) && !wants(1));
}

#[tokio::test]
async fn a_refusal_is_counted_and_remembered_until_something_is_taken() {
    let sink = Arc::new(Sink { refuses: AtomicBool::new(true), ..Sink::default() });
    let (endpoint, metrics) = endpoint(&sink);
    let consumer = Notify::new(Arc::clone(&endpoint), None, metrics.clone());
    let messages = consumer.messages(&entry(2, &[1])).unwrap();
    let failure = consumer.take(&Batch::of(&messages)).await.unwrap_err();
    assert_eq!(failure, Failure { trouble: Trouble::Refused, reason: "backend answered 500".into(), retry_after: None });
    let health = endpoint.health();
    assert!(health.failing_since_ms > 0 && health.error == failure.reason);
    assert_eq!(metrics.webhook_failures.get(), 1);
}

#[tokio::test]
async fn the_next_process_knows_since_when_an_endpoint_takes_nothing() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Arc::new(Sink { refuses: AtomicBool::new(true), ..Sink::default() }));
    let file = || dir.path().join("webhooks");
    let ask = async |endpoint: &Endpoint| {
        let post = Post { event: MSG_NOTIFY, body: Bytes::new(), agent: false, replay: None, apart: false };
        endpoint.ask(&post).await.is_ok()
    };
    let first = endpoint(&sink).0;
    let mut failing = Failing::resume(file(), std::slice::from_ref(&first)).await;
    assert!(!ask(&first).await);
    failing.keep(std::slice::from_ref(&first)).await;
    let since_ms = first.health().failing_since_ms;

    let next = endpoint(&sink).0;
    let mut failing = Failing::resume(file(), std::slice::from_ref(&next)).await;
    assert_eq!(next.health(), first.health(), "before the first request");
    assert!(!ask(&next).await && next.health().failing_since_ms == since_ms);
    sink.refuses.store(false, Ordering::Relaxed);
    assert!(ask(&next).await);
    failing.keep(std::slice::from_ref(&next)).await;
    let last = endpoint(&sink).0;
    Failing::resume(file(), std::slice::from_ref(&last)).await;
    assert_eq!(last.health().failing_since_ms, 0);
}

#[tokio::test]
async fn refused_requests_are_counted_beside_those_that_are_taken() {
    let sink = Arc::new(Sink::default());
    let (endpoint, _) = endpoint(&sink);
    for refuses in [true, false, true, false] {
        sink.refuses.store(refuses, Ordering::Relaxed);
        endpoint.ask(&Post { event: MSG_NOTIFY, body: Bytes::new(), agent: false, replay: None, apart: false }).await.ok();
    }
    assert_eq!(endpoint.recent(), (4, 2, "backend answered 500".to_owned()));
}

/// The endpoint accepts other events, so it is not down, even if the last request failed.
#[tokio::test]
async fn what_fails_alone_says_nothing_about_the_endpoint() {
    let sink = Arc::new(Sink::default());
    let (endpoint, _) = endpoint(&sink);
    let send = async |refuses: bool, apart: bool| {
        sink.refuses.store(refuses, Ordering::Relaxed);
        let post = Post { event: MSG_NOTIFY, body: Bytes::new(), agent: false, replay: None, apart };
        endpoint.send(&post).await.map_err(|failure| failure.reason)
    };
    assert!(send(true, false).await.is_err() && send(true, true).await.is_err());
    assert!(endpoint.health().failing_since_ms > 0, "nothing was taken yet");
    assert!(send(false, false).await.is_ok() && send(true, true).await.is_err() && send(false, false).await.is_ok());
    let health = endpoint.health();
    assert_eq!((health.failing_since_ms, health.error.as_str(), health.refusal.as_str()), (0, "", "backend answered 500"));
    endpoint.forget_refusal();
    assert_eq!(endpoint.health(), endpoint::Health::default());
}

#[test]
fn broken_records_are_not_messages() {
    let broken = pb::JournalEntry { records: vec![9, 9, 9, 9, 9].into(), ..Default::default() };
    let (endpoint, metrics) = endpoint(&Arc::default());
    assert!(Notify::new(endpoint, None, metrics).messages(&broken).is_none());
}

#[test]
fn each_endpoint_has_cursors_of_its_own() {
    assert_eq!((consumer("default"), replay("default")), ("webhook".into(), "webhook/replay".into()));
    assert_eq!((consumer("a"), replay("a")), ("webhook:a".into(), "webhook:a/replay".into()));
}

/// In-memory cursors.
#[derive(Default)]
struct Positions(Mutex<Vec<pb::Cursor>>);

#[tonic::async_trait]
impl Journal for Positions {
    async fn read(&self, _: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        Err(CallError::NotSent)
    }

    async fn save(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        for cursor in cursors {
            self.0.lock().retain(|other| other.consumer != cursor.consumer);
            self.0.lock().extend((!cursor.remove).then_some(cursor));
        }
        Ok(())
    }

    async fn load(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        let cursors = self.0.lock().iter().filter(|cursor| cursor.consumer == consumer).cloned().collect();
        Ok(pb::LoadCursorsReply { cursors, applied: vec![9] })
    }

    async fn put_dead(&self, _: pb::DeadLetter) -> Result<(), CallError> {
        Err(CallError::NotSent)
    }
}

#[tokio::test]
async fn nothing_is_kept_for_a_default_endpoint_that_is_gone() {
    let journal = Arc::new(Positions::default());
    let tasks = TaskTracker::new();
    let stop = CancellationToken::new();
    let registry = wk_telemetry::Metrics::new();
    let parts = Parts {
        cluster: ClusterData::connect(TableWatch::from_channel(watch::channel(Arc::new(Table::default())).1)),
        followers: Followers::new(Arc::clone(&journal) as _, &tasks, &stop),
        nodes: None,
        config: Config::default(),
        metrics: ApiMetrics::new(&registry),
        gauges: Arc::new(EndpointMetrics::new(&registry, &[])),
        me: Me { node: NodeId(1), incarnation: 1 },
        failing: PathBuf::new(),
    };
    for name in [consumer(DEFAULT_ENDPOINT), replay(DEFAULT_ENDPOINT)] {
        parts.followers.register(&name).await.unwrap();
    }
    assert_eq!(journal.0.lock().len(), 2);
    prepare(&parts, &[]).await.unwrap();
    assert!(journal.0.lock().is_empty(), "{:?}", journal.0.lock());
    // Replayed messages may be older than the time for which the endpoint keeps new ones.
    let (endpoint, _) = endpoint(&Arc::default());
    assert!(parts.terms(&endpoint).patience.keep_for < parts.terms_again(&endpoint).patience.keep_for);
}
