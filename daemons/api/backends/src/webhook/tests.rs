//! Tests the messages that an endpoint gets.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::watch;
use wk_business::config::{self, ChannelTypeSet, EndpointAddress};
use wk_journal::{Batch, Consumer as _, Failure, FailureKind, Journal};
use wk_link::record::{Message as MessageRecord, StoredMessage, encode_message, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_rpc::{NodeTableWatch, Table};
use wk_types::NodeId;

use super::health_file::HealthFile;
use super::notify::NotifyConsumer;
use super::sender::{Sender, SenderError, WebhookRequest};
use super::*;

/// A backend that records each request as (is for an agent channel, is a replay, body).
#[derive(Default)]
struct FakeBackend {
    bodies: Mutex<Vec<(bool, bool, Bytes)>>,
    should_refuse: AtomicBool,
}

#[tonic::async_trait]
impl Sender for FakeBackend {
    async fn send(&self, request: &WebhookRequest<'_>) -> Result<(), SenderError> {
        assert_eq!(request.event, "msg.notify");
        self.bodies.lock().push((request.for_agent, request.replay_id.is_some(), request.body.clone()));
        if self.should_refuse.load(Ordering::Relaxed) { Err(SenderError::Status(500)) } else { Ok(()) }
    }
}

/// Settings of an endpoint that wants all events.
pub(super) fn endpoint_config(name: &str) -> config::Endpoint {
    config::Endpoint {
        name: name.into(),
        address: EndpointAddress::Http("http://127.0.0.1:1".into()),
        agent_url: Some("http://127.0.0.1:2".into()),
        wants_notify: true,
        wants_offline: true,
        wants_online_status: true,
        channel_types: ChannelTypeSet::new(&[2, 11]),
        signing_keys: Vec::new(),
        batch_offline: false,
        concurrency: 100,
        retention: Duration::from_secs(60),
        wants_updated: false,
    }
}

fn endpoint(backend: &Arc<FakeBackend>) -> (Arc<Endpoint>, ApiMetrics) {
    let metrics = ApiMetrics::new(&wk_telemetry::Metrics::new());
    (Endpoint::with_sender(Arc::clone(backend) as _, endpoint_config("a"), metrics.clone()), metrics)
}

/// Creates a journal entry for channel `g`, with one message for each id.
fn journal_entry(channel_type: u32, ids: &[i64]) -> pb::JournalEntry {
    let mut records = BytesMut::new();
    for &message_id in ids {
        let message = MessageRecord {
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
        StoredMessage::encode_from_row(&mut records, 5, &encode_row(9, &encode_message(&message)));
    }
    let channel = pb::ChannelRef { id: "g".into(), r#type: channel_type };
    pb::JournalEntry { index: 1, channel: Some(channel), records: records.to_vec().into(), ..Default::default() }
}

#[tokio::test]
async fn messages_are_sent_as_a_json_array() {
    let backend = Arc::new(FakeBackend::default());
    let (endpoint, metrics) = endpoint(&backend);
    let consumer = NotifyConsumer::new(Arc::clone(&endpoint), None, metrics.clone());
    let messages = consumer.decode_entry(&journal_entry(2, &[1, 2])).unwrap();
    assert_eq!((messages[0].seq, messages[0].id, messages[0].timestamp_s, messages[0].batch_key), (5, 1, 9, 0));
    consumer.consume(&Batch::new(&messages)).await.unwrap();
    let replay_consumer = NotifyConsumer::new(endpoint, Some("1".into()), metrics.clone());
    replay_consumer.consume(&Batch::new(&consumer.decode_entry(&journal_entry(11, &[3])).unwrap())).await.unwrap();
    let bodies = backend.bodies.lock();
    let array: Vec<serde_json::Value> = serde_json::from_slice(&bodies[0].2).unwrap();
    assert_eq!(array.iter().map(|message| message["message_id"].as_i64().unwrap()).collect::<Vec<_>>(), [1, 2]);
    let targets: Vec<_> = bodies.iter().map(|(for_agent, replayed, _)| (*for_agent, *replayed)).collect();
    assert_eq!(targets, [(false, false), (true, true)], "agent channels have a target of their own");
    assert_eq!(metrics.webhook_messages.get(), 3);
    let wants = |channel_type| {
        consumer.wants(&pb::JournalEntry {
            channel: Some(pb::ChannelRef { id: "g".into(), r#type: channel_type }),
            ..Default::default()
        })
    };
    assert!(wants(2));
    assert!(!wants(1));
}

#[tokio::test]
async fn refusal_updates_health_and_metrics() {
    let backend = Arc::new(FakeBackend { should_refuse: AtomicBool::new(true), ..FakeBackend::default() });
    let (endpoint, metrics) = endpoint(&backend);
    let consumer = NotifyConsumer::new(Arc::clone(&endpoint), None, metrics.clone());
    let messages = consumer.decode_entry(&journal_entry(2, &[1])).unwrap();
    let failure = consumer.consume(&Batch::new(&messages)).await.unwrap_err();
    assert_eq!(
        failure,
        Failure { kind: FailureKind::Refused, reason: "backend answered 500".into(), retry_after: None }
    );
    let health = endpoint.health();
    assert!(health.failing_since_ms > 0);
    assert!(health.error == failure.reason);
    assert_eq!(metrics.webhook_failures.get(), 1);
}

#[tokio::test]
async fn failing_since_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let backend = Arc::new(FakeBackend { should_refuse: AtomicBool::new(true), ..FakeBackend::default() });
    let file = || dir.path().join("webhooks");
    let force_send = async |endpoint: &Endpoint| {
        let request = WebhookRequest {
            event: MSG_NOTIFY,
            body: Bytes::new(),
            for_agent: false,
            replay_id: None,
            isolated: false,
        };
        endpoint.force_send(&request).await.is_ok()
    };
    let first = endpoint(&backend).0;
    let mut health_file = HealthFile::load(file(), std::slice::from_ref(&first)).await;
    assert!(!force_send(&first).await);
    health_file.save_if_changed(std::slice::from_ref(&first)).await;
    let since_ms = first.health().failing_since_ms;

    let next = endpoint(&backend).0;
    let mut health_file = HealthFile::load(file(), std::slice::from_ref(&next)).await;
    assert_eq!(next.health(), first.health(), "before the first request");
    assert!(!force_send(&next).await);
    assert!(next.health().failing_since_ms == since_ms);
    backend.should_refuse.store(false, Ordering::Relaxed);
    assert!(force_send(&next).await);
    health_file.save_if_changed(std::slice::from_ref(&next)).await;
    let last = endpoint(&backend).0;
    HealthFile::load(file(), std::slice::from_ref(&last)).await;
    assert_eq!(last.health().failing_since_ms, 0);
}

#[tokio::test]
async fn recent_stats_count_refused_requests() {
    let backend = Arc::new(FakeBackend::default());
    let (endpoint, _) = endpoint(&backend);
    for should_refuse in [true, false, true, false] {
        backend.should_refuse.store(should_refuse, Ordering::Relaxed);
        endpoint
            .force_send(&WebhookRequest {
                event: MSG_NOTIFY,
                body: Bytes::new(),
                for_agent: false,
                replay_id: None,
                isolated: false,
            })
            .await
            .ok();
    }
    assert_eq!(endpoint.recent_stats(), (4, 2, "backend answered 500".to_owned()));
}

/// The endpoint accepts other events, so it is not down, even if the last request failed.
#[tokio::test]
async fn isolated_failure_does_not_mark_the_endpoint_down() {
    let backend = Arc::new(FakeBackend::default());
    let (endpoint, _) = endpoint(&backend);
    let send = async |should_refuse: bool, isolated: bool| {
        backend.should_refuse.store(should_refuse, Ordering::Relaxed);
        let request =
            WebhookRequest { event: MSG_NOTIFY, body: Bytes::new(), for_agent: false, replay_id: None, isolated };
        endpoint.send(&request).await.map_err(|failure| failure.reason)
    };
    assert!(send(true, false).await.is_err());
    assert!(send(true, true).await.is_err());
    assert!(endpoint.health().failing_since_ms > 0, "the endpoint has not accepted any request yet");
    assert!(send(false, false).await.is_ok());
    assert!(send(true, true).await.is_err());
    assert!(send(false, false).await.is_ok());
    let health = endpoint.health();
    assert_eq!(
        (health.failing_since_ms, health.error.as_str(), health.refusal.as_str()),
        (0, "", "backend answered 500")
    );
    endpoint.clear_refusal();
    assert_eq!(endpoint.health(), endpoint::Health::default());
}

#[test]
fn corrupt_records_yield_no_messages() {
    let broken = pb::JournalEntry { records: vec![9, 9, 9, 9, 9].into(), ..Default::default() };
    let (endpoint, metrics) = endpoint(&Arc::default());
    assert!(NotifyConsumer::new(endpoint, None, metrics).decode_entry(&broken).is_none());
}

#[test]
fn cursor_names_differ_per_endpoint() {
    assert_eq!(
        (consumer_name("default"), replay_consumer_name("default")),
        ("webhook".into(), "webhook/replay".into())
    );
    assert_eq!((consumer_name("a"), replay_consumer_name("a")), ("webhook:a".into(), "webhook:a/replay".into()));
}

/// In-memory cursors.
#[derive(Default)]
struct MemoryJournal(Mutex<Vec<pb::Cursor>>);

#[tonic::async_trait]
impl Journal for MemoryJournal {
    async fn read(&self, _: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        Err(CallError::NotSent)
    }

    async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        for cursor in cursors {
            self.0.lock().retain(|other| other.consumer != cursor.consumer);
            self.0.lock().extend((!cursor.remove).then_some(cursor));
        }
        Ok(())
    }

    async fn load_cursors(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        let cursors = self.0.lock().iter().filter(|cursor| cursor.consumer == consumer).cloned().collect();
        Ok(pb::LoadCursorsReply { cursors, applied: vec![9], stopped_groups: Vec::new() })
    }

    async fn put_dead_letter(&self, _: pb::DeadLetter) -> Result<(), CallError> {
        Err(CallError::NotSent)
    }
}

#[tokio::test]
async fn cursors_of_a_removed_default_endpoint_are_deleted() {
    let journal = Arc::new(MemoryJournal::default());
    let tasks = TaskTracker::new();
    let stop = CancellationToken::new();
    let registry = wk_telemetry::Metrics::new();
    let ctx = WebhookContext {
        cluster: ClusterDataClient::connect(NodeTableWatch::from_channel(watch::channel(Arc::new(Table::default())).1)),
        consumers: ConsumerRegistry::new(Arc::clone(&journal) as _, &tasks, &stop),
        owners: None,
        config: WebhookConfig::default(),
        metrics: ApiMetrics::new(&registry),
        gauges: Arc::new(EndpointMetrics::new(&registry, &[])),
        identity: ProcessIdentity { node: NodeId(1), incarnation: 1 },
        health_file: PathBuf::new(),
    };
    for name in [consumer_name(DEFAULT_ENDPOINT), replay_consumer_name(DEFAULT_ENDPOINT)] {
        ctx.consumers.register(&name).await.unwrap();
    }
    assert_eq!(journal.0.lock().len(), 2);
    prepare(&ctx, &[]).await.unwrap();
    assert!(journal.0.lock().is_empty(), "{:?}", journal.0.lock());
    // Replayed messages may be older than the time for which the endpoint keeps new ones.
    let (endpoint, _) = endpoint(&Arc::default());
    assert!(
        ctx.consumer_config(&endpoint).dead_letter_policy.retention
            < ctx.replay_config(&endpoint).dead_letter_policy.retention
    );
}
