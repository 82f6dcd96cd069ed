//! Tests feeds with an in-memory journal and a consumer that fails, hangs and recovers. The tests use paused time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_telemetry::Metrics;
use wk_testkit::poll::Poller;

use super::*;

mod backlog;
mod outages;

const CONSUMER_NAME: &str = "reader";
const START_TIME_S: i64 = 1_700_000_000;
const HOUR: Duration = Duration::from_secs(3_600);
const POLL: Poller = Poller::new(HOUR).every(Duration::from_millis(50));

/// An in-memory journal. Its clock begins at [`START_TIME_S`] and follows the clock of the test.
struct MemoryJournal {
    started_at: Instant,
    dead_letters: Mutex<Vec<pb::DeadLetter>>,
    entries: Mutex<BTreeMap<u32, Vec<pb::JournalEntry>>>,
    cursors: Mutex<BTreeMap<(String, u32), u64>>,
    applied: Mutex<Vec<u64>>,
    appended: Notify,
    stopped_groups: Mutex<Vec<u32>>,
    saves_fail: AtomicBool,
    /// Unit: ms.
    save_delay_ms: AtomicU64,
    disk_low: AtomicBool,
    reads: AtomicUsize,
}

impl MemoryJournal {
    /// Creates a journal with this many empty groups.
    fn new(groups: usize) -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            dead_letters: Mutex::default(),
            entries: Mutex::default(),
            cursors: Mutex::default(),
            applied: Mutex::new(vec![0; groups]),
            appended: Notify::default(),
            stopped_groups: Mutex::default(),
            saves_fail: AtomicBool::default(),
            save_delay_ms: AtomicU64::default(),
            disk_low: AtomicBool::default(),
            reads: AtomicUsize::default(),
        })
    }

    fn now_s(&self) -> i64 {
        START_TIME_S + i64::try_from(self.started_at.elapsed().as_secs()).unwrap()
    }

    /// Adds an entry with these messages to a channel of the group. The channel type is the batch key.
    fn append(&self, group: u32, index: u64, batch_key: u32, ids: &[u8]) {
        self.append_to("g", (group, index, batch_key), ids);
    }

    fn append_to(&self, channel: &str, (group, index, batch_key): (u32, u64, u32), ids: &[u8]) {
        let channel = pb::ChannelRef { id: channel.into(), r#type: batch_key };
        let count = u32::try_from(ids.len()).unwrap();
        let timestamp = self.now_s();
        let entry = pb::JournalEntry {
            index,
            channel: Some(channel),
            count,
            records: ids.to_vec().into(),
            timestamp,
            ..Default::default()
        };
        self.entries.lock().entry(group).or_default().push(entry);
        if let Some(applied) = self.applied.lock().get_mut(usize::try_from(group).unwrap()) {
            *applied = index;
        }
        self.appended.notify_waiters();
    }

    fn cursor(&self, group: u32) -> Option<u64> {
        self.cursors.lock().get(&(CONSUMER_NAME.to_owned(), group)).copied()
    }

    async fn wait_saved(&self, group: u32, index: u64) {
        let poller = Poller::new(Duration::from_secs(600)).every(Duration::from_millis(50));
        let result = poller.until_true("the cursor", async || Ok(self.cursor(group) == Some(index))).await;
        assert!(result.is_ok(), "saved: {:?}", self.cursors.lock());
    }
}

#[tonic::async_trait]
impl Journal for MemoryJournal {
    async fn read(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let poll = async {
            loop {
                let appended = self.appended.notified();
                let found: Vec<_> = self
                    .entries
                    .lock()
                    .get(&request.group)
                    .into_iter()
                    .flatten()
                    .filter(|entry| entry.index > request.after)
                    .take(usize::try_from(request.limit).unwrap())
                    .cloned()
                    .collect();
                if !found.is_empty() {
                    return found;
                }
                appended.await;
            }
        };
        let entries = timeout(Duration::from_millis(request.wait_ms), poll).await.unwrap_or_default();
        let upto = entries.last().map_or(request.after, |entry| entry.index);
        Ok(pb::JournalReply { entries, upto, groups: 2 })
    }

    async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        let should_fail = self.saves_fail.load(Ordering::Relaxed);
        let delay_ms = self.save_delay_ms.load(Ordering::Relaxed);
        if delay_ms > 0 {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        if should_fail {
            return Err(CallError::NotSent);
        }
        let mut stored = self.cursors.lock();
        for cursor in cursors {
            assert_eq!(cursor.bucket, 0xffff);
            let key = (cursor.consumer, cursor.group);
            if cursor.remove {
                stored.remove(&key);
            } else {
                let position = stored.entry(key).or_default();
                *position = cursor.index.max(*position);
            }
        }
        Ok(())
    }

    async fn load_cursors(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        let stored = self.cursors.lock();
        let stopped_groups = self.stopped_groups.lock().clone();
        let matching = stored.iter().filter(|((name, group), _)| name == consumer && !stopped_groups.contains(group));
        let cursors = matching.map(|((name, group), index)| cursors::group_cursor(name, *group, *index)).collect();
        Ok(pb::LoadCursorsReply { cursors, applied: self.applied.lock().clone(), stopped_groups })
    }

    async fn put_dead_letter(&self, dead_letter: pb::DeadLetter) -> Result<(), CallError> {
        let mut dead_letters = self.dead_letters.lock();
        dead_letters.retain(|other| other.key != dead_letter.key);
        dead_letters.push(dead_letter);
        Ok(())
    }

    fn now_ms(&self) -> i64 {
        self.now_s() * 1_000
    }

    fn is_disk_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }
}

/// A consumer that records its messages. The first `failures_left` batches fail, and a batch with the message `hang_on`
/// never ends.
#[derive(Default)]
struct FakeConsumer {
    accepted: Mutex<Vec<(u8, Vec<u8>)>>,
    failures_left: AtomicUsize,
    hang_on: AtomicUsize,
    /// Messages that are always refused.
    refused_ids: Mutex<BTreeSet<u8>>,
    refuses_all: AtomicBool,
    /// Maximum number of messages that it accepts at once; 0: no limit.
    batch_len_max: AtomicUsize,
    attempts: AtomicUsize,
}

impl FakeConsumer {
    fn accepted_ids(&self) -> Vec<u8> {
        self.accepted.lock().iter().flat_map(|(_, ids)| ids.clone()).collect()
    }
}

#[tonic::async_trait]
impl Consumer for FakeConsumer {
    fn decode_entry(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone()?);
        let batch_key = u8::try_from(channel.r#type).ok()?;
        let message = |id: &u8| Message {
            channel: Arc::clone(&channel),
            seq: entry.index,
            id: i64::from(*id),
            timestamp_s: entry.timestamp,
            batch_key,
            body: vec![*id].into(),
            change: pb::MessageChange::Unspecified,
            version: 0,
        };
        Some(entry.records.iter().map(message).collect())
    }

    async fn consume(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        let fail = |kind| Err(Failure { kind, reason: "no".into(), retry_after: None });
        self.attempts.fetch_add(1, Ordering::Relaxed);
        let ids: Vec<u8> = batch.messages.iter().flat_map(|message| message.body.to_vec()).collect();
        let hang_on = u8::try_from(self.hang_on.load(Ordering::Relaxed)).unwrap();
        if hang_on != 0 && ids.contains(&hang_on) {
            std::future::pending::<()>().await;
        }
        if self.failures_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)).is_ok() {
            return fail(FailureKind::Unavailable);
        }
        let is_refused = self.refused_ids.lock().iter().any(|id| ids.contains(id));
        if is_refused || self.refuses_all.load(Ordering::Relaxed) {
            return fail(FailureKind::Refused);
        }
        if (1..ids.len()).contains(&self.batch_len_max.load(Ordering::Relaxed)) {
            return fail(FailureKind::Overloaded);
        }
        self.accepted.lock().push((batch.key(), ids));
        Ok(())
    }
}

struct Fixture {
    journal: Arc<MemoryJournal>,
    consumer: Arc<FakeConsumer>,
    metrics: FeedMetrics,
    subscription: Subscription,
    consumers: ConsumerRegistry,
    scope: TaskScope,
}

fn consumer_config(messages_max: usize) -> ConsumerConfig {
    let metrics = Metrics::new();
    let dead_letter_policy =
        DeadLetterPolicy { refusals_max: 3, retention: HOUR * 7, endpoint: "e".into(), event: "msg.notify".into() };
    ConsumerConfig {
        batch_limits: BatchLimits { messages_max, bytes_max: 1 << 20, linger: Duration::from_millis(500) },
        dead_letter_policy,
        metrics: FeedMetrics {
            pending: metrics.gauge("pending", "Pending."),
            unreadable: metrics.counter("unreadable_total", "Unreadable."),
        },
    }
}

impl Fixture {
    async fn start(journal: Arc<MemoryJournal>, consumer: Arc<FakeConsumer>, messages_max: usize) -> Self {
        let config = consumer_config(messages_max);
        let scope = TaskScope::default();
        let consumers = ConsumerRegistry::new(Arc::clone(&journal) as Arc<dyn Journal>, &scope.tasks, &scope.stop);
        for group in 0..journal.applied.lock().len() {
            journal.cursors.lock().entry((CONSUMER_NAME.into(), u32::try_from(group).unwrap())).or_default();
        }
        let registration = consumers.register(CONSUMER_NAME).await.unwrap();
        let subscription = registration.start(Arc::clone(&consumer) as _, config.clone(), &scope);
        Self { journal, consumer, metrics: config.metrics, subscription, consumers, scope }
    }

    async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let result = POLL.until_true("a condition", async || Ok(condition(self))).await;
        assert!(result.is_ok(), "{:?} {:?}", self.consumer.accepted_ids(), self.journal.dead_letters.lock());
    }

    async fn shutdown(self) -> (Arc<MemoryJournal>, Arc<FakeConsumer>) {
        self.scope.stop.cancel();
        self.scope.tasks.close();
        timeout(Duration::from_secs(60), self.scope.tasks.wait()).await.unwrap();
        assert_eq!(self.metrics.pending.get(), 0);
        (self.journal, self.consumer)
    }
}

#[tokio::test(start_paused = true)]
async fn batches_are_bounded_and_in_commit_order() {
    let journal = MemoryJournal::new(1);
    journal.append(0, 3, 2, &[1, 2, 3]);
    journal.append(0, 5, 2, &[4]);
    journal.append(0, 6, 2, &[5]);
    let fixture = Fixture::start(journal, Arc::default(), 2).await;
    fixture.journal.wait_saved(0, 6).await;
    let (_, consumer) = fixture.shutdown().await;
    assert_eq!(*consumer.accepted.lock(), [(2, vec![1, 2]), (2, vec![3, 4]), (2, vec![5])]);
}

#[tokio::test(start_paused = true)]
async fn steady_messages_share_reads_and_arrive_within_the_batch_interval() {
    let fixture = Fixture::start(MemoryJournal::new(1), Arc::default(), 100).await;
    for id in 1..=200 {
        fixture.journal.append(0, id.into(), 2, &[id]);
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(fixture.consumer.accepted_ids().len() + 11 >= id.into(), "{id}");
    }
    let reads = fixture.journal.reads.load(Ordering::Relaxed);
    assert!(reads <= 50, "{reads}");
}

#[tokio::test(start_paused = true)]
async fn no_message_is_lost_while_consumer_is_unavailable() {
    let journal = MemoryJournal::new(1);
    let consumer = Arc::new(FakeConsumer { failures_left: AtomicUsize::new(20), ..FakeConsumer::default() });
    journal.append(0, 1, 2, &[1]);
    let fixture = Fixture::start(journal, consumer, 100).await;
    fixture.journal.append(0, 2, 2, &[2]);
    fixture.journal.wait_saved(0, 2).await;
    let (_, consumer) = fixture.shutdown().await;
    assert_eq!((consumer.accepted_ids(), consumer.attempts.load(Ordering::Relaxed)), (vec![1, 2], 21));
}

#[tokio::test(start_paused = true)]
async fn batch_is_split_when_consumer_is_overloaded() {
    let journal = MemoryJournal::new(1);
    let consumer = Arc::new(FakeConsumer { batch_len_max: AtomicUsize::new(3), ..FakeConsumer::default() });
    let ids: Vec<u8> = (1..=10).collect();
    journal.append(0, 1, 2, &ids);
    let fixture = Fixture::start(journal, consumer, 10).await;
    fixture.journal.wait_saved(0, 1).await;
    // When the limit is gone, batches are full again after a while.
    fixture.consumer.batch_len_max.store(0, Ordering::Relaxed);
    for index in 2..12 {
        fixture.journal.append(0, index, 2, &ids);
    }
    fixture.journal.wait_saved(0, 11).await;
    let (_, consumer) = fixture.shutdown().await;
    assert_eq!(consumer.accepted_ids(), ids.repeat(11));
    let sizes: Vec<usize> = consumer.accepted.lock().iter().map(|(_, ids)| ids.len()).collect();
    assert_eq!(sizes[0], 2, "{sizes:?}");
    assert!(sizes.contains(&10), "{sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn cursor_advances_only_past_accepted_messages() {
    let journal = MemoryJournal::new(1);
    let consumer = Arc::new(FakeConsumer { hang_on: AtomicUsize::new(2), ..FakeConsumer::default() });
    journal.append(0, 1, 2, &[1]);
    journal.append(0, 2, 2, &[2]);
    let fixture = Fixture::start(journal, consumer, 1).await;
    fixture.journal.wait_saved(0, 1).await;
    let (journal, consumer) = fixture.shutdown().await;
    assert_eq!((journal.cursor(0), consumer.accepted_ids()), (Some(1), vec![1]));
    // The next run begins at the cursor and delivers the rest.
    consumer.hang_on.store(0, Ordering::Relaxed);
    journal.applied.lock()[0] = 2;
    let fixture = Fixture::start(journal, consumer, 1).await;
    fixture.journal.wait_saved(0, 2).await;
    assert_eq!(fixture.shutdown().await.1.accepted_ids(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn hung_group_does_not_block_other_groups() {
    let journal = MemoryJournal::new(2);
    let consumer = Arc::new(FakeConsumer { hang_on: AtomicUsize::new(1), ..FakeConsumer::default() });
    journal.append(0, 1, 2, &[1]);
    journal.append(1, 1, 2, &[11]);
    let fixture = Fixture::start(journal, consumer, 100).await;
    fixture.journal.wait_saved(1, 1).await;
    fixture.journal.append(1, 2, 2, &[12]);
    fixture.journal.wait_saved(1, 2).await;
    let (journal, consumer) = fixture.shutdown().await;
    assert_eq!((journal.cursor(0), consumer.accepted_ids()), (Some(0), vec![11, 12]));
}

#[tokio::test(start_paused = true)]
async fn group_without_quorum_delays_only_its_own_messages() {
    let journal = MemoryJournal::new(2);
    journal.append(0, 1, 0, &[1]);
    journal.append(1, 1, 0, &[2]);
    journal.stopped_groups.lock().push(0);
    let fixture = Fixture::start(journal, Arc::default(), 10).await;
    fixture.wait_until(|fixture| fixture.consumer.accepted_ids() == [2]).await;
    assert!(fixture.subscription.skip_backlog().await.is_err(), "the end of one group is not known");
    fixture.journal.stopped_groups.lock().clear();
    fixture.wait_until(|fixture| fixture.consumer.accepted_ids() == [2, 1]).await;
}

#[tokio::test(start_paused = true)]
async fn batch_keys_never_share_a_batch() {
    let journal = MemoryJournal::new(1);
    journal.append(0, 1, 2, &[1]);
    journal.append(0, 2, 11, &[2, 3]);
    journal.append(0, 3, 2, &[4]);
    let fixture = Fixture::start(journal, Arc::default(), 100).await;
    fixture.journal.wait_saved(0, 3).await;
    let (_, consumer) = fixture.shutdown().await;
    assert_eq!(*consumer.accepted.lock(), [(2, vec![1, 4]), (11, vec![2, 3])]);
}

#[tokio::test(start_paused = true)]
async fn unreadable_entries_are_skipped_and_counted() {
    let journal = MemoryJournal::new(1);
    journal.append(0, 1, 999, &[1]);
    let fixture = Fixture::start(journal, Arc::default(), 100).await;
    fixture.journal.wait_saved(0, 1).await;
    assert_eq!(fixture.metrics.unreadable.get(), 1);
    assert_eq!(fixture.shutdown().await.1.attempts.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn cursors_survive_a_failed_save() {
    let journal = MemoryJournal::new(1);
    let fixture = Fixture::start(journal, Arc::default(), 100).await;
    fixture.journal.saves_fail.store(true, Ordering::Relaxed);
    fixture.journal.append(0, 1, 2, &[1]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    fixture.journal.saves_fail.store(false, Ordering::Relaxed);
    fixture.journal.wait_saved(0, 1).await;
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn new_consumer_starts_at_head_and_remove_deletes_cursors() {
    let journal = MemoryJournal::new(0);
    journal.applied.lock().extend([7, 9]);
    journal.cursors.lock().extend([((CONSUMER_NAME.into(), 1), 4), (("other".into(), 1), 3)]);
    let tasks = TaskTracker::new();
    let stop = CancellationToken::new();
    let consumers = ConsumerRegistry::new(Arc::clone(&journal) as Arc<dyn Journal>, &tasks, &stop);
    assert_eq!(consumers.register(CONSUMER_NAME).await.unwrap().start_indexes(), [7, 4]);
    assert_eq!((journal.cursor(0), journal.cursor(1)), (Some(7), Some(4)));
    assert_eq!(consumers.remove(CONSUMER_NAME).await.unwrap(), 2);
    assert_eq!(*journal.cursors.lock(), BTreeMap::from([(("other".to_owned(), 1), 3)]));
}

#[tokio::test(start_paused = true)]
async fn in_flight_save_does_not_restore_removed_consumer() {
    let journal = MemoryJournal::new(1);
    let tasks = TaskTracker::new();
    let stop = CancellationToken::new();
    let consumers = ConsumerRegistry::new(Arc::clone(&journal) as Arc<dyn Journal>, &tasks, &stop);
    consumers.register(CONSUMER_NAME).await.unwrap();
    journal.save_delay_ms.store(300, Ordering::Relaxed);
    journal.saves_fail.store(true, Ordering::Relaxed);
    consumers.cursors.advance(&CONSUMER_NAME.into(), 0, 5);
    let cursors = consumers.cursors.clone();
    let task_journal = Arc::clone(&journal);
    let saving = tokio::spawn(async move { cursors.save(&*task_journal).await });
    tokio::task::yield_now().await;
    journal.saves_fail.store(false, Ordering::Relaxed);
    consumers.remove(CONSUMER_NAME).await.unwrap();
    saving.await.unwrap();
    consumers.cursors.save(&*journal).await;
    assert!(journal.cursors.lock().is_empty(), "a leftover cursor would retain the journal forever");
}
