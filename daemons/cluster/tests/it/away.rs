//! Tests a backend that refuses requests, hangs, sends broken answers, and is unreachable for more than a week. In the end, each message
//! must have been accepted or become a dead letter, and the accepted ones must be in order.
//!
//! The journal consumers and the store are the real ones. The store uses the real clock. The consumers use tokio's paused clock, which does
//! not advance during a call to the store, and otherwise jumps to the next timer.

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
use wk_journal::{Batch, Consumer, Failure, Followers, Journal, Message, Meters, Pace, Patience, Scope, Terms, Trouble};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::dead_letter::What;
use wk_proto::node::v1 as node;
use wk_rpc::table::Table;
use wk_rpc::{CallError, ClusterData, TableWatch};

use crate::client::{PATIENCE, Text, append};
use crate::node::{Node, config};

const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// Start of the simulated time. Unit: s since 1970.
const BEGIN_S: i64 = 1_700_000_000;
const CHANNELS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const ENDPOINT: &str = "crm";

/// The real journal, with timestamps in simulated time.
struct Simulated {
    data: ClusterData,
    real: Handle,
    began: Instant,
    /// When the entry of a group and index was stored. Unit: s since 1970.
    times: Mutex<BTreeMap<(u32, u64), i64>>,
    grew: Notify,
}

impl Simulated {
    /// Makes a call in real time. The simulated clock does not advance meanwhile, because a blocking task is running.
    async fn real<T: Send + 'static>(&self, call: impl Future<Output = T> + Send + 'static) -> T {
        let real = self.real.clone();
        tokio::task::spawn_blocking(move || real.block_on(call)).await.expect("the call ends")
    }

    fn now_s(&self) -> i64 {
        BEGIN_S + i64::try_from(self.began.elapsed().as_secs()).expect("a short test")
    }

    /// Stores messages, and returns where they are: channel, sequence, group and index.
    async fn append(&self, channels: &[(&str, Vec<Text>)]) -> Vec<(String, u64, u32, u64)> {
        let (data, request) = (self.data.clone(), append(channels));
        let reply = self.real(async move { data.append(request, PATIENCE).await }).await.expect("stored");
        let mut places = Vec::new();
        for ((channel, _), stored) in channels.iter().zip(reply.channels) {
            self.times.lock().insert((stored.group, stored.index), self.now_s());
            places.extend(stored.message_seqs.iter().map(|seq| ((*channel).to_owned(), *seq, stored.group, stored.index)));
        }
        self.grew.notify_waiters();
        places
    }
}

#[tonic::async_trait]
impl Journal for Simulated {
    async fn read(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        let until = Instant::now() + Duration::from_millis(request.wait_ms);
        loop {
            let grew = self.grew.notified();
            // Most reads find nothing new. Answer them without calling the store.
            if self.times.lock().range((request.group, request.after + 1)..(request.group + 1, 0)).next().is_none() {
                if timeout_at(until, grew).await.is_err() {
                    return Ok(pb::JournalReply { upto: request.after, ..Default::default() });
                }
                continue;
            }
            let (data, request) = (self.data.clone(), pb::JournalRequest { wait_ms: 0, ..request.clone() });
            let (group, bare) = (request.group, request.bare);
            let mut reply = self.real(async move { data.journal(request).await }).await?;
            if bare {
                let times = self.times.lock();
                for entry in &mut reply.entries {
                    entry.timestamp = times.get(&(group, entry.index)).copied().unwrap_or_else(|| self.now_s());
                }
            }
            if !reply.entries.is_empty() || timeout_at(until, grew).await.is_err() {
                return Ok(reply);
            }
        }
    }

    async fn save(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        let data = self.data.clone();
        self.real(async move { data.save_cursors(cursors).await }).await
    }

    async fn load(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        let (data, consumer) = (self.data.clone(), consumer.to_owned());
        self.real(async move { data.load_cursors(&consumer).await }).await
    }

    async fn put_dead(&self, letter: pb::DeadLetter) -> Result<(), CallError> {
        let data = self.data.clone();
        self.real(async move { data.put_dead(vec![letter]).await }).await
    }

    fn now_ms(&self) -> i64 {
        self.now_s() * 1_000
    }
}

/// Behaviour of the backend. [`MOODS`] lists the hour at which each one begins.
#[derive(Debug, Clone, Copy)]
enum Mood {
    Works,
    /// No request is answered.
    Hangs,
    /// The first attempt gets garbage, the second gets status 200 with a truncated body, and the third is accepted.
    Lies,
    /// Every request is accepted after 20 s.
    IsLate,
    /// Connections are refused.
    Away,
}

const MOODS: [(u32, Mood); 7] = [
    (0, Mood::Works),
    (3, Mood::Hangs),
    (9, Mood::Lies),
    (12, Mood::IsLate),
    (15, Mood::Away),
    // The backend was unreachable for longer than messages are kept.
    (15 + 7 * 24 + 12, Mood::Works),
    (u32::MAX, Mood::Works),
];

struct Backend {
    began: Instant,
    away: AtomicU64,
    /// Number of attempts, by the first message of the request.
    tries: Mutex<BTreeMap<(String, u64), u32>>,
    /// Accepted messages, in the order of their arrival.
    taken: Mutex<Vec<(String, u64)>>,
}

impl Backend {
    fn mood(&self) -> Mood {
        let began = MOODS.iter().rev().find(|(hour, _)| HOUR.saturating_mul(*hour) <= self.began.elapsed());
        began.map_or(Mood::Works, |(_, mood)| *mood)
    }

    fn tries(&self, batch: &Batch<'_>) -> u32 {
        let first = batch.messages.first().map(|message| (message.channel.id.clone(), message.seq)).unwrap_or_default();
        let mut tries = self.tries.lock();
        let tries = tries.entry(first).or_default();
        *tries += u32::from(matches!(self.mood(), Mood::Lies));
        *tries
    }
}

fn failure<T>(trouble: Trouble, reason: &str) -> Result<T, Failure> {
    Err(Failure { trouble, reason: reason.into(), retry_after: None })
}

#[tonic::async_trait]
impl Consumer for Backend {
    /// The payload of a message is the second in which it was stored.
    fn messages(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone()?);
        let message = |stored: &Stored<'_>| Message {
            channel: Arc::clone(&channel),
            seq: stored.message_seq,
            id: stored.message.message_id,
            timestamp_s: std::str::from_utf8(stored.message.payload).ok().and_then(|text| text.parse().ok()).unwrap_or(0),
            lane: 0,
            body: stored.message.client_msg_no.to_owned().into(),
            change: pb::MessageChange::Unspecified,
            version: 0,
        };
        Some(Stored::read_all(&entry.records).ok()?.iter().map(message).collect())
    }

    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        match (self.mood(), self.tries(batch)) {
            (Mood::Away, _) => {
                self.away.fetch_add(1, Ordering::Relaxed);
                return failure(Trouble::Away, "connection refused");
            }
            (Mood::Hangs, _) => {
                sleep(Duration::from_secs(30)).await;
                return failure(Trouble::TooMuch, "no answer within 30 s");
            }
            // The backend always fails on certain messages.
            _ if batch.messages.iter().any(|message| &message.body[..] == b"bad") => {
                return failure(Trouble::Refused, "backend answered 500");
            }
            (Mood::Lies, 1) => return failure(Trouble::Unclear, "no HTTP"),
            (Mood::Lies, 2) => return failure(Trouble::Unclear, "backend answered 200 and broke off"),
            (Mood::IsLate, _) => sleep(Duration::from_secs(20)).await,
            (Mood::Works | Mood::Lies, _) => {}
        }
        self.taken.lock().extend(batch.messages.iter().map(|message| (message.channel.id.clone(), message.seq)));
        Ok(())
    }
}

fn terms() -> Terms {
    let registry = wk_telemetry::Metrics::new();
    Terms {
        pace: Pace { messages: 100, bytes: 4 << 20, interval: Duration::from_millis(500) },
        patience: Patience { refusals: 5, keep_for: WEEK, endpoint: ENDPOINT.into(), event: "msg.notify".into() },
        meters: Meters {
            pending: registry.gauge("wk_test_pending", "Test."),
            unreadable: registry.counter("wk_test_unreadable_total", "Test."),
        },
    }
}

/// Connects to the cluster daemon, through a node table that lists no other process.
fn client(socket: &std::path::Path) -> ClusterData {
    let row = node::Instance {
        name: "cluster@0".into(),
        generation: 1,
        incarnation: 1,
        state: node::State::Ready.into(),
        link_socket: socket.display().to_string(),
        ..node::Instance::default()
    };
    let table = Table::from(node::Table { epoch: 1, node_id: 1001, instances: vec![row], ..node::Table::default() });
    ClusterData::connect(TableWatch::from_channel(watch::channel(Arc::new(table)).1))
}

/// Stores messages until the backend has gone through all of [`MOODS`]. Some are messages that it refuses. Returns the position of each.
async fn talk(journal: &Simulated) -> Vec<(String, u64, u32, u64)> {
    let (mut stored, mut id) = (Vec::new(), 0);
    let end = HOUR * (MOODS[5].0 + 2);
    for round in 0.. {
        if journal.began.elapsed() >= end {
            break;
        }
        let now = journal.now_s().to_string();
        let mut message = || {
            id += 1;
            Text::new(id, "ann", if id % 61 == 0 { "bad" } else { "" }, now.as_bytes())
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
        stored.extend(journal.append(&[(CHANNELS[round % CHANNELS.len()], vec![Text::new(id, "ann", "", now.as_bytes())])]).await);
        sleep(HOUR / 60).await;
    }
    stored
}

async fn letters(journal: &Simulated) -> Vec<pb::DeadLetter> {
    let data = journal.data.clone();
    journal.real(async move { data.dead(ENDPOINT, None, 1_000).await }).await.expect("dead letters").letters
}

/// Whether a dead letter covers the message.
fn is_dead(letters: &[pb::DeadLetter], (channel, seq, group, index): &(String, u64, u32, u64)) -> bool {
    letters.iter().any(|letter| match &letter.what {
        Some(What::Message(place)) => place.channel.as_ref().is_some_and(|of| of.id == *channel) && u64::from(place.seq) == *seq,
        Some(What::Passed(passed)) => passed.group == *group && passed.after < *index && *index <= passed.upto,
        _ => false,
    })
}

#[test]
fn a_backend_that_is_away_for_a_week_misses_nothing_unknowingly() {
    let folder = tempfile::tempdir().unwrap();
    let machine = Builder::new_current_thread().enable_all().build().unwrap();
    let (node, data) = machine.block_on(async {
        let node = Node::open_with(folder.path(), &config(folder.path(), 2)).await.unwrap();
        let data = client(&node.socket);
        data.ready().await;
        (node, data)
    });
    let (real, stop_machine) = (machine.handle().clone(), CancellationToken::new());
    let machine = std::thread::spawn({
        let stop = stop_machine.clone();
        move || {
            machine.block_on(stop.cancelled());
            machine
        }
    });
    let simulated = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    simulated.block_on(async {
        let began = Instant::now();
        let (times, grew) = (Mutex::default(), Notify::new());
        let journal = Arc::new(Simulated { data, real, began, times, grew });
        let backend = Arc::new(Backend { began, away: AtomicU64::new(0), tries: Mutex::default(), taken: Mutex::default() });
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let followers = Followers::new(journal.clone(), &tasks, &stop);
        let registered = followers.register("webhook:crm").await.expect("registered");
        let following = registered.start(backend.clone(), terms(), &Scope { tasks: tasks.clone(), stop: stop.clone() });

        let stored = talk(&journal).await;
        assert_eq!(following.lag().await.expect("the lag").messages, 0, "two hours later everything is done");
        let (letters, came) = (letters(&journal).await, backend.taken.lock().clone());
        let taken: BTreeSet<_> = came.iter().cloned().collect();
        let missing: Vec<_> =
            stored.iter().filter(|place| !taken.contains(&(place.0.clone(), place.1)) && !is_dead(&letters, place)).collect();
        assert!(missing.is_empty(), "neither taken nor dead: {missing:?}");
        let mut newest = BTreeMap::new();
        for (channel, seq) in &came {
            let last = newest.entry(channel).or_insert(0);
            assert!(seq > last, "{channel} {seq} came behind {last}");
            *last = *seq;
        }
        let passed = letters.iter().filter(|letter| matches!(letter.what, Some(What::Passed(_)))).count();
        let bad = letters.len() - passed;
        let requests = backend.away.load(Ordering::Relaxed);
        eprintln!("{} stored, {} taken, {bad} refused, {passed} ranges, {requests} requests in vain", stored.len(), taken.len());
        assert!(bad >= 5 && passed > 0 && taken.len() > stored.len() * 8 / 10);
        // A request every 30 s for each of two groups.
        assert!(requests < 2 * 2 * 60 * 24 * 8 + 100, "{requests}");
        stop.cancel();
        tasks.close();
        tasks.wait().await;
    });
    stop_machine.cancel();
    machine.join().unwrap().block_on(node.close());
}
