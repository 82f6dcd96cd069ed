//! Tests a backend that refuses requests, hangs, sends broken responses, and is unreachable for more than a week. In
//! the end, each message must have been accepted or become a dead letter, and the accepted ones must be in order.
//!
//! The journal consumers and the store are the real ones. The store uses the real clock. The consumers use tokio's
//! paused clock, which does not advance during a call to the store, and otherwise jumps to the next timer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_journal::{
    Batch, BatchLimits, Consumer, ConsumerConfig, ConsumerRegistry, DeadLetterPolicy, Failure, FailureKind,
    FeedMetrics, Journal, Message, TaskScope,
};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::dead_letter::Content;
use wk_proto::node::v1 as node;
use wk_rpc::table::Table;
use wk_rpc::{CallError, ClusterDataClient, NodeTableWatch};

use crate::client::{TIMEOUT, TestMessage, append_request};
use crate::node::{Node, node_config};

const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// Start of the simulated time. Unit: s since 1970.
const START_S: i64 = 1_700_000_000;
const CHANNELS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const ENDPOINT: &str = "crm";

/// The real journal, with timestamps in simulated time.
struct SimulatedJournal {
    client: ClusterDataClient,
    real_runtime: Handle,
    started: Instant,
    /// When the entry of a group and index was stored. Unit: s since 1970.
    stored_at_s: Mutex<BTreeMap<(u32, u64), i64>>,
    appended: Notify,
}

impl SimulatedJournal {
    /// Makes a call in real time. The simulated clock does not advance meanwhile, because a blocking task is running.
    async fn in_real_time<T: Send + 'static>(&self, call: impl Future<Output = T> + Send + 'static) -> T {
        let runtime = self.real_runtime.clone();
        tokio::task::spawn_blocking(move || runtime.block_on(call)).await.expect("the call ends")
    }

    fn now_s(&self) -> i64 {
        START_S + i64::try_from(self.started.elapsed().as_secs()).expect("a short test")
    }

    /// Stores messages, and returns where they are: channel, sequence, group and index.
    async fn append(&self, channels: &[(&str, Vec<TestMessage>)]) -> Vec<(String, u64, u32, u64)> {
        let client = self.client.clone();
        let request = append_request(channels);
        let reply = self.in_real_time(async move { client.append(request, TIMEOUT).await }).await.expect("stored");
        let mut locations = Vec::new();
        for ((channel, _), stored) in channels.iter().zip(reply.channels) {
            self.stored_at_s.lock().insert((stored.group, stored.index), self.now_s());
            locations.extend(
                stored.message_seqs.iter().map(|seq| ((*channel).to_owned(), *seq, stored.group, stored.index)),
            );
        }
        self.appended.notify_waiters();
        locations
    }
}

#[tonic::async_trait]
impl Journal for SimulatedJournal {
    async fn read(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms);
        loop {
            let appended = self.appended.notified();
            // Most reads find nothing new. Answer them without calling the store.
            if self
                .stored_at_s
                .lock()
                .range((request.group, request.after + 1)..(request.group + 1, 0))
                .next()
                .is_none()
            {
                if timeout_at(deadline, appended).await.is_err() {
                    return Ok(pb::JournalReply { upto: request.after, ..Default::default() });
                }
                continue;
            }
            let client = self.client.clone();
            let request = pb::JournalRequest { wait_ms: 0, ..request.clone() };
            let group = request.group;
            let bare = request.without_messages;
            let mut reply = self.in_real_time(async move { client.call(request).await }).await?;
            if bare {
                let stored_at_s = self.stored_at_s.lock();
                for entry in &mut reply.entries {
                    entry.timestamp = stored_at_s.get(&(group, entry.index)).copied().unwrap_or_else(|| self.now_s());
                }
            }
            if !reply.entries.is_empty() || timeout_at(deadline, appended).await.is_err() {
                return Ok(reply);
            }
        }
    }

    async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        let client = self.client.clone();
        self.in_real_time(async move { client.save_cursors(cursors).await }).await
    }

    async fn load_cursors(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        let client = self.client.clone();
        let consumer = consumer.to_owned();
        self.in_real_time(async move { client.load_cursors(&consumer, &[]).await }).await
    }

    async fn put_dead_letter(&self, dead_letter: pb::DeadLetter) -> Result<(), CallError> {
        let client = self.client.clone();
        self.in_real_time(async move { client.put_dead_letters(vec![dead_letter]).await }).await
    }

    fn now_ms(&self) -> i64 {
        self.now_s() * 1_000
    }
}

/// Behaviour of the backend. [`SCHEDULE`] lists the hour at which each one begins.
#[derive(Debug, Clone, Copy)]
enum Behavior {
    Healthy,
    /// No request is answered.
    Hanging,
    /// The first attempt gets garbage, the second gets status 200 with a truncated body, and the third is accepted.
    Garbled,
    /// Every request is accepted after 20 s.
    Slow,
    /// Connections are refused.
    Unreachable,
}

const SCHEDULE: [(u32, Behavior); 7] = [
    (0, Behavior::Healthy),
    (3, Behavior::Hanging),
    (9, Behavior::Garbled),
    (12, Behavior::Slow),
    (15, Behavior::Unreachable),
    // The backend was unreachable for longer than messages are kept.
    (15 + 7 * 24 + 12, Behavior::Healthy),
    (u32::MAX, Behavior::Healthy),
];

struct FakeBackend {
    started: Instant,
    refused_connections: AtomicU64,
    /// Number of attempts, by the first message of the request.
    attempts: Mutex<BTreeMap<(String, u64), u32>>,
    /// Accepted messages, in the order of their arrival.
    accepted: Mutex<Vec<(String, u64)>>,
}

impl FakeBackend {
    fn behavior(&self) -> Behavior {
        let phase = SCHEDULE.iter().rev().find(|(hour, _)| HOUR.saturating_mul(*hour) <= self.started.elapsed());
        phase.map_or(Behavior::Healthy, |(_, behavior)| *behavior)
    }

    fn count_attempt(&self, batch: &Batch<'_>) -> u32 {
        let first = batch.messages.first().map(|message| (message.channel.id.clone(), message.seq)).unwrap_or_default();
        let mut attempts = self.attempts.lock();
        let attempts = attempts.entry(first).or_default();
        *attempts += u32::from(matches!(self.behavior(), Behavior::Garbled));
        *attempts
    }
}

fn failure<T>(kind: FailureKind, reason: &str) -> Result<T, Failure> {
    Err(Failure { kind, reason: reason.into(), retry_after: None })
}

#[tonic::async_trait]
impl Consumer for FakeBackend {
    /// The payload of a message is the second in which it was stored.
    fn decode_entry(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone()?);
        let message = |stored: &StoredMessage<'_>| Message {
            channel: Arc::clone(&channel),
            seq: stored.message_seq,
            id: stored.message.message_id,
            timestamp_s: std::str::from_utf8(stored.message.payload)
                .ok()
                .and_then(|text| text.parse().ok())
                .unwrap_or(0),
            batch_key: 0,
            body: stored.message.client_msg_no.to_owned().into(),
            change: pb::MessageChange::Unspecified,
            version: 0,
        };
        Some(StoredMessage::read_all(&entry.records).ok()?.iter().map(message).collect())
    }

    async fn consume(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        match (self.behavior(), self.count_attempt(batch)) {
            (Behavior::Unreachable, _) => {
                self.refused_connections.fetch_add(1, Ordering::Relaxed);
                return failure(FailureKind::Unavailable, "connection refused");
            }
            (Behavior::Hanging, _) => {
                sleep(Duration::from_secs(30)).await;
                return failure(FailureKind::Overloaded, "no answer within 30 s");
            }
            // The backend always fails on certain messages.
            _ if batch.messages.iter().any(|message| &message.body[..] == b"bad") => {
                return failure(FailureKind::Refused, "backend answered 500");
            }
            (Behavior::Garbled, 1) => return failure(FailureKind::UnknownOutcome, "no HTTP"),
            (Behavior::Garbled, 2) => {
                return failure(FailureKind::UnknownOutcome, "backend answered 200 and broke off");
            }
            (Behavior::Slow, _) => sleep(Duration::from_secs(20)).await,
            (Behavior::Healthy | Behavior::Garbled, _) => {}
        }
        self.accepted.lock().extend(batch.messages.iter().map(|message| (message.channel.id.clone(), message.seq)));
        Ok(())
    }
}

fn consumer_config() -> ConsumerConfig {
    let registry = wk_telemetry::Metrics::new();
    ConsumerConfig {
        batch_limits: BatchLimits { messages_max: 100, bytes_max: 4 << 20, linger: Duration::from_millis(500) },
        dead_letter_policy: DeadLetterPolicy {
            refusals_max: 5,
            retention: WEEK,
            endpoint: ENDPOINT.into(),
            event: "msg.notify".into(),
        },
        metrics: FeedMetrics {
            pending: registry.gauge("wk_test_pending", "Test."),
            unreadable: registry.counter("wk_test_unreadable_total", "Test."),
        },
    }
}

/// Connects to the cluster daemon, through a node table that lists no other process.
fn connect(socket: &std::path::Path) -> ClusterDataClient {
    let instance = node::Instance {
        name: "cluster@0".into(),
        generation: 1,
        incarnation: 1,
        state: node::State::Ready.into(),
        link_socket: socket.display().to_string(),
        ..node::Instance::default()
    };
    let table =
        Table::from(node::Table { epoch: 1, node_id: 1001, instances: vec![instance], ..node::Table::default() });
    ClusterDataClient::connect(NodeTableWatch::from_channel(watch::channel(Arc::new(table)).1))
}

/// Stores messages until the backend has gone through all of [`SCHEDULE`]. Some are messages that it refuses. Returns
/// the position of each.
async fn produce_messages(journal: &SimulatedJournal) -> Vec<(String, u64, u32, u64)> {
    let mut stored = Vec::new();
    let mut id = 0;
    let end = HOUR * (SCHEDULE[5].0 + 2);
    for round in 0.. {
        if journal.started.elapsed() >= end {
            break;
        }
        let now = journal.now_s().to_string();
        let mut message = || {
            id += 1;
            TestMessage::new(id, "ann", if id % 61 == 0 { "bad" } else { "" }, now.as_bytes())
        };
        let channel = CHANNELS[round % CHANNELS.len()];
        let other = CHANNELS[(round * 5 + 1) % CHANNELS.len()];
        let mut batches = vec![(channel, vec![message(), message()])];
        if other != channel {
            batches.push((other, vec![message()]));
        }
        stored.extend(journal.append(&batches).await);
        sleep(HOUR / 2).await;
    }
    // Store more messages, because a refused message becomes a dead letter only if others are accepted in between.
    for round in 0..60 {
        id += 1;
        let now = journal.now_s().to_string();
        stored.extend(
            journal
                .append(&[(CHANNELS[round % CHANNELS.len()], vec![TestMessage::new(id, "ann", "", now.as_bytes())])])
                .await,
        );
        sleep(HOUR / 60).await;
    }
    stored
}

async fn list_dead_letters(journal: &SimulatedJournal) -> Vec<pb::DeadLetter> {
    let client = journal.client.clone();
    journal
        .in_real_time(async move { client.list_dead_letters(ENDPOINT, None, 1_000).await })
        .await
        .expect("dead letters")
        .letters
}

/// Whether a dead letter covers the message.
fn is_dead_lettered(dead_letters: &[pb::DeadLetter], (channel, seq, group, index): &(String, u64, u32, u64)) -> bool {
    dead_letters.iter().any(|dead_letter| match &dead_letter.content {
        Some(Content::Message(location)) => {
            location.channel.as_ref().is_some_and(|channel_ref| channel_ref.id == *channel)
                && u64::from(location.seq) == *seq
        }
        Some(Content::Skipped(range)) => range.group == *group && range.after < *index && *index <= range.upto,
        _ => false,
    })
}

#[test]
fn week_long_outage_delivers_or_dead_letters_every_message() {
    let dir = tempfile::tempdir().unwrap();
    let node_runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let (node, client) = node_runtime.block_on(async {
        let node = Node::open_with(dir.path(), &node_config(dir.path(), 2)).await.unwrap();
        let client = connect(&node.socket);
        client.ready().await;
        (node, client)
    });
    let real_runtime = node_runtime.handle().clone();
    let stop_runtime = CancellationToken::new();
    let node_thread = std::thread::spawn({
        let stop = stop_runtime.clone();
        move || {
            node_runtime.block_on(stop.cancelled());
            node_runtime
        }
    });
    let simulated_runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    simulated_runtime.block_on(async {
        let started = Instant::now();
        let stored_at_s = Mutex::default();
        let appended = Notify::new();
        let journal = Arc::new(SimulatedJournal { client, real_runtime, started, stored_at_s, appended });
        let backend = Arc::new(FakeBackend {
            started,
            refused_connections: AtomicU64::new(0),
            attempts: Mutex::default(),
            accepted: Mutex::default(),
        });
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let consumers = ConsumerRegistry::new(journal.clone(), &tasks, &stop);
        let registered = consumers.register("webhook:crm").await.expect("registered");
        let feed = registered.start(
            backend.clone(),
            consumer_config(),
            &TaskScope { tasks: tasks.clone(), stop: stop.clone() },
        );

        let stored = produce_messages(&journal).await;
        assert_eq!(feed.lag().await.expect("the lag").messages, 0, "two hours later everything is done");
        let dead_letters = list_dead_letters(&journal).await;
        let arrivals = backend.accepted.lock().clone();
        let accepted: BTreeSet<_> = arrivals.iter().cloned().collect();
        let missing: Vec<_> = stored
            .iter()
            .filter(|location| {
                !accepted.contains(&(location.0.clone(), location.1)) && !is_dead_lettered(&dead_letters, location)
            })
            .collect();
        assert!(missing.is_empty(), "neither taken nor dead: {missing:?}");
        let mut last_seqs = BTreeMap::new();
        for (channel, seq) in &arrivals {
            let last = last_seqs.entry(channel).or_insert(0);
            assert!(seq > last, "{channel} {seq} came behind {last}");
            *last = *seq;
        }
        let skipped_ranges =
            dead_letters.iter().filter(|dead_letter| matches!(dead_letter.content, Some(Content::Skipped(_)))).count();
        let refused_count = dead_letters.len() - skipped_ranges;
        let refused_connections = backend.refused_connections.load(Ordering::Relaxed);
        eprintln!(
            "{} stored, {} taken, {refused_count} refused, {skipped_ranges} ranges, {refused_connections} requests in \
             vain",
            stored.len(),
            accepted.len()
        );
        assert!(refused_count >= 5);
        assert!(skipped_ranges > 0);
        assert!(accepted.len() > stored.len() * 8 / 10);
        // A request every 30 s for each of two groups.
        assert!(refused_connections < 2 * 2 * 60 * 24 * 8 + 100, "{refused_connections}");
        stop.cancel();
        tasks.close();
        tasks.wait().await;
    });
    stop_runtime.cancel();
    node_thread.join().unwrap().block_on(node.close());
}
