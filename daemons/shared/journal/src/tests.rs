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

use super::*;

mod backlog;
mod outages;

const NAME: &str = "reader";
const BEGIN_S: i64 = 1_700_000_000;
const HOUR: Duration = Duration::from_secs(3_600);

/// An in-memory journal. Its clock begins at [`BEGIN_S`] and follows the clock of the test.
struct Memory {
    began: Instant,
    dead: Mutex<Vec<pb::DeadLetter>>,
    entries: Mutex<BTreeMap<u32, Vec<pb::JournalEntry>>>,
    saved: Mutex<BTreeMap<(String, u32), u64>>,
    applied: Mutex<Vec<u64>>,
    grew: Notify,
    saves_fail: AtomicBool,
    /// Unit: ms.
    save_takes: AtomicU64,
    disk_short: AtomicBool,
    reads: AtomicUsize,
}

impl Memory {
    /// Creates a journal with this many empty groups.
    fn new(groups: usize) -> Arc<Self> {
        Arc::new(Self {
            began: Instant::now(),
            dead: Mutex::default(),
            entries: Mutex::default(),
            saved: Mutex::default(),
            applied: Mutex::new(vec![0; groups]),
            grew: Notify::default(),
            saves_fail: AtomicBool::default(),
            save_takes: AtomicU64::default(),
            disk_short: AtomicBool::default(),
            reads: AtomicUsize::default(),
        })
    }

    fn now_s(&self) -> i64 {
        BEGIN_S + i64::try_from(self.began.elapsed().as_secs()).unwrap()
    }

    /// Adds an entry with these messages to a channel of the group. The channel type is the lane.
    fn append(&self, group: u32, index: u64, lane: u32, ids: &[u8]) {
        self.append_to("g", (group, index, lane), ids);
    }

    fn append_to(&self, channel: &str, (group, index, lane): (u32, u64, u32), ids: &[u8]) {
        let channel = pb::ChannelRef { id: channel.into(), r#type: lane };
        let (count, timestamp) = (u32::try_from(ids.len()).unwrap(), self.now_s());
        let entry =
            pb::JournalEntry { index, channel: Some(channel), count, records: ids.to_vec().into(), timestamp, ..Default::default() };
        self.entries.lock().entry(group).or_default().push(entry);
        if let Some(applied) = self.applied.lock().get_mut(usize::try_from(group).unwrap()) {
            *applied = index;
        }
        self.grew.notify_waiters();
    }

    fn position(&self, group: u32) -> Option<u64> {
        self.saved.lock().get(&(NAME.to_owned(), group)).copied()
    }

    async fn saved(&self, group: u32, index: u64) {
        let seen = async {
            while self.position(group) != Some(index) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(600), seen).await.unwrap_or_else(|_| unreachable!("saved: {:?}", self.saved.lock()));
    }
}

#[tonic::async_trait]
impl Journal for Memory {
    async fn read(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let look = async {
            loop {
                let grew = self.grew.notified();
                let found: Vec<_> = self
                    .entries
                    .lock()
                    .get(&request.group)
                    .into_iter()
                    .flatten()
                    .filter(|e| e.index > request.after)
                    .take(usize::try_from(request.limit).unwrap())
                    .cloned()
                    .collect();
                if !found.is_empty() {
                    return found;
                }
                grew.await;
            }
        };
        let entries = timeout(Duration::from_millis(request.wait_ms), look).await.unwrap_or_default();
        let upto = entries.last().map_or(request.after, |e| e.index);
        Ok(pb::JournalReply { entries, upto, groups: 2 })
    }

    async fn save(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        let (fails, takes) = (self.saves_fail.load(Ordering::Relaxed), self.save_takes.load(Ordering::Relaxed));
        if takes > 0 {
            tokio::time::sleep(Duration::from_millis(takes)).await;
        }
        if fails {
            return Err(CallError::NotSent);
        }
        let mut saved = self.saved.lock();
        for cursor in cursors {
            assert_eq!(cursor.bucket, 0xffff);
            let key = (cursor.consumer, cursor.group);
            if cursor.remove {
                saved.remove(&key);
            } else {
                let position = saved.entry(key).or_default();
                *position = cursor.index.max(*position);
            }
        }
        Ok(())
    }

    async fn load(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        let saved = self.saved.lock();
        let ours = saved.iter().filter(|((name, _), _)| name == consumer);
        let cursors = ours.map(|((name, group), index)| cursors::cursor(name, *group, *index)).collect();
        Ok(pb::LoadCursorsReply { cursors, applied: self.applied.lock().clone() })
    }

    async fn put_dead(&self, letter: pb::DeadLetter) -> Result<(), CallError> {
        let mut dead = self.dead.lock();
        dead.retain(|other| other.key != letter.key);
        dead.push(letter);
        Ok(())
    }

    fn now_ms(&self) -> i64 {
        self.now_s() * 1_000
    }

    fn disk_is_short(&self) -> bool {
        self.disk_short.load(Ordering::Relaxed)
    }
}

/// A consumer that records its messages. The first `failures` batches fail, and a batch with the message `hang_on` never ends.
#[derive(Default)]
struct Sink {
    taken: Mutex<Vec<(u8, Vec<u8>)>>,
    failures: AtomicUsize,
    hang_on: AtomicUsize,
    /// Messages that are always refused.
    refuses: Mutex<BTreeSet<u8>>,
    refuses_all: AtomicBool,
    /// Maximum number of messages that it accepts at once; 0: no limit.
    takes: AtomicUsize,
    attempts: AtomicUsize,
}

impl Sink {
    fn ids(&self) -> Vec<u8> {
        self.taken.lock().iter().flat_map(|(_, ids)| ids.clone()).collect()
    }
}

#[tonic::async_trait]
impl Consumer for Sink {
    fn messages(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone()?);
        let lane = u8::try_from(channel.r#type).ok()?;
        let message = |id: &u8| Message {
            channel: Arc::clone(&channel),
            seq: entry.index,
            id: i64::from(*id),
            timestamp_s: entry.timestamp,
            lane,
            body: vec![*id].into(),
            change: pb::MessageChange::Unspecified,
            version: 0,
        };
        Some(entry.records.iter().map(message).collect())
    }

    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        let fails = |trouble| Err(Failure { trouble, reason: "no".into(), retry_after: None });
        self.attempts.fetch_add(1, Ordering::Relaxed);
        let ids: Vec<u8> = batch.messages.iter().flat_map(|message| message.body.to_vec()).collect();
        let hang_on = u8::try_from(self.hang_on.load(Ordering::Relaxed)).unwrap();
        if hang_on != 0 && ids.contains(&hang_on) {
            std::future::pending::<()>().await;
        }
        if self.failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)).is_ok() {
            return fails(Trouble::Away);
        }
        let refuses = self.refuses.lock().iter().any(|id| ids.contains(id));
        if refuses || self.refuses_all.load(Ordering::Relaxed) {
            return fails(Trouble::Refused);
        }
        if (1..ids.len()).contains(&self.takes.load(Ordering::Relaxed)) {
            return fails(Trouble::TooMuch);
        }
        self.taken.lock().push((batch.lane(), ids));
        Ok(())
    }
}

struct Run {
    journal: Arc<Memory>,
    sink: Arc<Sink>,
    meters: Meters,
    following: Following,
    followers: Followers,
    scope: Scope,
}

fn terms(messages: usize) -> Terms {
    let metrics = Metrics::new();
    let patience = Patience { refusals: 3, keep_for: HOUR * 7, endpoint: "e".into(), event: "msg.notify".into() };
    Terms {
        pace: Pace { messages, bytes: 1 << 20, interval: Duration::from_millis(500) },
        patience,
        meters: Meters { pending: metrics.gauge("pending", "Pending."), unreadable: metrics.counter("unreadable_total", "Unreadable.") },
    }
}

impl Run {
    async fn start(journal: Arc<Memory>, sink: Arc<Sink>, messages: usize) -> Self {
        let (terms, scope) = (terms(messages), Scope::default());
        let followers = Followers::new(Arc::clone(&journal) as Arc<dyn Journal>, &scope.tasks, &scope.stop);
        for group in 0..journal.applied.lock().len() {
            journal.saved.lock().entry((NAME.into(), u32::try_from(group).unwrap())).or_default();
        }
        let registered = followers.register(NAME).await.unwrap();
        let following = registered.start(Arc::clone(&sink) as _, terms.clone(), &scope);
        Self { journal, sink, meters: terms.meters, following, followers, scope }
    }

    async fn until(&self, done: impl Fn(&Self) -> bool) {
        let wait = async {
            while !done(self) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(HOUR, wait).await.unwrap_or_else(|_| unreachable!("{:?} {:?}", self.sink.ids(), self.journal.dead.lock()));
    }

    async fn end(self) -> (Arc<Memory>, Arc<Sink>) {
        self.scope.stop.cancel();
        self.scope.tasks.close();
        timeout(Duration::from_secs(60), self.scope.tasks.wait()).await.unwrap();
        assert_eq!(self.meters.pending.get(), 0);
        (self.journal, self.sink)
    }
}

#[tokio::test(start_paused = true)]
async fn batches_are_bounded_and_in_commit_order() {
    let journal = Memory::new(1);
    journal.append(0, 3, 2, &[1, 2, 3]);
    journal.append(0, 5, 2, &[4]);
    journal.append(0, 6, 2, &[5]);
    let run = Run::start(journal, Arc::default(), 2).await;
    run.journal.saved(0, 6).await;
    let (_, sink) = run.end().await;
    assert_eq!(*sink.taken.lock(), [(2, vec![1, 2]), (2, vec![3, 4]), (2, vec![5])]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_dropped_while_the_consumer_is_away() {
    let journal = Memory::new(1);
    let sink = Arc::new(Sink { failures: AtomicUsize::new(20), ..Sink::default() });
    journal.append(0, 1, 2, &[1]);
    let run = Run::start(journal, sink, 100).await;
    run.journal.append(0, 2, 2, &[2]);
    run.journal.saved(0, 2).await;
    let (_, sink) = run.end().await;
    assert_eq!((sink.ids(), sink.attempts.load(Ordering::Relaxed)), (vec![1, 2], 21));
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_too_much_arrives_in_parts() {
    let journal = Memory::new(1);
    let sink = Arc::new(Sink { takes: AtomicUsize::new(3), ..Sink::default() });
    let ids: Vec<u8> = (1..=10).collect();
    journal.append(0, 1, 2, &ids);
    let run = Run::start(journal, sink, 10).await;
    run.journal.saved(0, 1).await;
    // When the limit is gone, batches are full again after a while.
    run.sink.takes.store(0, Ordering::Relaxed);
    for index in 2..12 {
        run.journal.append(0, index, 2, &ids);
    }
    run.journal.saved(0, 11).await;
    let (_, sink) = run.end().await;
    assert_eq!(sink.ids(), ids.repeat(11));
    let sizes: Vec<usize> = sink.taken.lock().iter().map(|(_, ids)| ids.len()).collect();
    assert!(sizes[0] == 2 && sizes.contains(&10), "{sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cursor_moves_only_past_what_was_taken() {
    let journal = Memory::new(1);
    let sink = Arc::new(Sink { hang_on: AtomicUsize::new(2), ..Sink::default() });
    journal.append(0, 1, 2, &[1]);
    journal.append(0, 2, 2, &[2]);
    let run = Run::start(journal, sink, 1).await;
    run.journal.saved(0, 1).await;
    let (journal, sink) = run.end().await;
    assert_eq!((journal.position(0), sink.ids()), (Some(1), vec![1]));
    // The next run begins at the cursor and delivers the rest.
    sink.hang_on.store(0, Ordering::Relaxed);
    journal.applied.lock()[0] = 2;
    let run = Run::start(journal, sink, 1).await;
    run.journal.saved(0, 2).await;
    assert_eq!(run.end().await.1.ids(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_group_that_hangs_does_not_hold_the_others() {
    let journal = Memory::new(2);
    let sink = Arc::new(Sink { hang_on: AtomicUsize::new(1), ..Sink::default() });
    journal.append(0, 1, 2, &[1]);
    journal.append(1, 1, 2, &[11]);
    let run = Run::start(journal, sink, 100).await;
    run.journal.saved(1, 1).await;
    run.journal.append(1, 2, 2, &[12]);
    run.journal.saved(1, 2).await;
    let (journal, sink) = run.end().await;
    assert_eq!((journal.position(0), sink.ids()), (Some(0), vec![11, 12]));
}

#[tokio::test(start_paused = true)]
async fn lanes_never_share_a_batch() {
    let journal = Memory::new(1);
    journal.append(0, 1, 2, &[1]);
    journal.append(0, 2, 11, &[2, 3]);
    journal.append(0, 3, 2, &[4]);
    let run = Run::start(journal, Arc::default(), 100).await;
    run.journal.saved(0, 3).await;
    let (_, sink) = run.end().await;
    assert_eq!(*sink.taken.lock(), [(2, vec![1, 4]), (11, vec![2, 3])]);
}

#[tokio::test(start_paused = true)]
async fn entries_that_cannot_be_read_are_passed_over_and_counted() {
    let journal = Memory::new(1);
    journal.append(0, 1, 999, &[1]);
    let run = Run::start(journal, Arc::default(), 100).await;
    run.journal.saved(0, 1).await;
    assert_eq!(run.meters.unreadable.get(), 1);
    assert_eq!(run.end().await.1.attempts.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn positions_survive_a_failed_save() {
    let journal = Memory::new(1);
    let run = Run::start(journal, Arc::default(), 100).await;
    run.journal.saves_fail.store(true, Ordering::Relaxed);
    run.journal.append(0, 1, 2, &[1]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    run.journal.saves_fail.store(false, Ordering::Relaxed);
    run.journal.saved(0, 1).await;
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_consumer_begins_where_the_groups_are_and_leaves_nothing_behind() {
    let journal = Memory::new(0);
    journal.applied.lock().extend([7, 9]);
    journal.saved.lock().extend([((NAME.into(), 1), 4), (("other".into(), 1), 3)]);
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let followers = Followers::new(Arc::clone(&journal) as Arc<dyn Journal>, &tasks, &stop);
    assert_eq!(followers.register(NAME).await.unwrap().starts(), [7, 4]);
    assert_eq!((journal.position(0), journal.position(1)), (Some(7), Some(4)));
    assert_eq!(followers.remove(NAME).await.unwrap(), 2);
    assert_eq!(*journal.saved.lock(), BTreeMap::from([(("other".to_owned(), 1), 3)]));
}

#[tokio::test(start_paused = true)]
async fn a_save_under_way_does_not_bring_a_removed_consumer_back() {
    let journal = Memory::new(1);
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let followers = Followers::new(Arc::clone(&journal) as Arc<dyn Journal>, &tasks, &stop);
    followers.register(NAME).await.unwrap();
    journal.save_takes.store(300, Ordering::Relaxed);
    journal.saves_fail.store(true, Ordering::Relaxed);
    followers.cursors.moved(&NAME.into(), 0, 5);
    let (saved, kept) = (followers.cursors.clone(), Arc::clone(&journal));
    let saving = tokio::spawn(async move { saved.save(&*kept).await });
    tokio::task::yield_now().await;
    journal.saves_fail.store(false, Ordering::Relaxed);
    followers.remove(NAME).await.unwrap();
    saving.await.unwrap();
    followers.cursors.save(&*journal).await;
    assert!(journal.saved.lock().is_empty(), "the journal would be kept for it for ever");
}
