//! Channel group of this node: its queue, the task that proposes its entries, and its raft group.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;
use wk_link::codec::Reader;
use wk_proto::cluster::v1 as pb;
use wk_raft::{Group, ProposeError, Proposed};
use wk_rpc::clock::unix_ms;
use wk_types::features::CONVERSATIONS;

use super::pending::PendingAppend;
use super::queue::{Entry, Item, Owner, Queue};
use crate::channel::command::{ChannelResult, SENDERS_VERSION, VERSION};
use crate::error::Refusal;
use crate::limits::ENTRIES_IN_FLIGHT;
use crate::metrics::{Metrics, Refused};
use crate::node::{GroupPlace, SharedLayout};

/// A channel group. Every shard has one. If the group has data, its raft group is opened when this process starts. Otherwise the first request opens
/// it.
#[derive(Debug)]
pub struct ChannelGroup {
    place: GroupPlace,
    metrics: Metrics,
    agreed: SharedLayout,
    state: Mutex<State>,
    /// Wakes the task when there is work, when a proposed entry has a result, or when the group closes.
    wake: Notify,
    /// Number of proposed entries without a result.
    in_flight: AtomicUsize,
    group: OnceLock<Group>,
    /// Wakes callers when `group` is set.
    opened: Notify,
    /// Newest journal index that can be read. Long polls wait for it.
    journal: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    queue: Queue,
    /// Whether opening the group has begun.
    started: bool,
    /// Whether new work is refused.
    closed: bool,
}

impl ChannelGroup {
    /// Creates a group that is not open yet.
    pub fn new(place: GroupPlace, metrics: Metrics, agreed: SharedLayout) -> Self {
        Self {
            place,
            metrics,
            agreed,
            state: Mutex::default(),
            wake: Notify::new(),
            in_flight: AtomicUsize::new(0),
            group: OnceLock::new(),
            opened: Notify::new(),
            journal: watch::channel(0).0,
        }
    }

    pub fn place(&self) -> GroupPlace {
        self.place
    }

    /// Newest journal index that readers can see.
    pub fn journal(&self) -> &watch::Sender<u64> {
        &self.journal
    }

    /// Raft group. `None`: it is not open yet.
    pub fn group(&self) -> Option<&Group> {
        self.group.get()
    }

    /// Waits until the group is open.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_open(&self) -> Group {
        loop {
            let opened = self.opened.notified();
            if let Some(group) = self.group.get() {
                return group.clone();
            }
            opened.await;
        }
    }

    /// Last applied index. 0: the group is not open.
    pub fn applied(&self) -> u64 {
        let Some(group) = self.group.get() else { return 0 };
        // The journal may be ahead. Readers are notified as soon as a journal row is written, but the applied index is updated a moment later,
        // perhaps on another thread.
        group.status().applied.unwrap_or(0).max(*self.journal.borrow())
    }

    /// Whether opening the group has begun. If not, the group has no data and no queued work, because groups with data are opened when this process
    /// starts.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.state.lock().started
    }

    /// Marks the group as started. If it returns true, the caller has to open the group and run its task.
    #[must_use]
    pub fn claim_start(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().started, true)
    }

    /// Proposes a command after everything already in the queue, and waits for its response. `messages`: number of messages in the command.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the command may still be applied.
    pub async fn in_order(&self, command: Bytes, messages: usize) -> Result<Proposed, Refusal> {
        let (done, wait) = oneshot::channel();
        self.push(Item { frame: command, messages, owner: Owner::Command(done) });
        wait.await.unwrap_or_else(|_| Err(Refusal::unknown("the group ended before the command")))
    }

    /// Adds an item to the queue, or refuses it.
    pub(super) fn push(&self, item: Item) {
        let messages = item.messages;
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            return refuse(item, &Refusal::not_ready("cluster daemon is stopping"));
        }
        match state.queue.push(item) {
            Ok(()) => {
                drop(state);
                self.metrics.queue_messages.add(i64::try_from(messages).unwrap_or(0));
                self.wake.notify_one();
            }
            Err(item) => {
                drop(state);
                self.metrics.refuse(Refused::Queue);
                refuse(item, &Refusal::overloaded("queue of the channel group is full"));
            }
        }
    }

    /// Proposes entries until `stop`, and then until the queue is empty. Must run on the thread of the raft group.
    pub async fn run(self: Arc<Self>, group: Group, stop: CancellationToken) {
        if self.group.set(group.clone()).is_err() {
            return;
        }
        self.opened.notify_waiters();
        self.metrics.channel_active.inc();
        self.wake.notify_one();
        let mut closed = false;
        loop {
            // Cancel-safe: a notification between two rounds is kept. If both branches are ready, the one not chosen runs in the next round.
            tokio::select! {
                () = self.wake.notified() => {}
                () = stop.cancelled(), if !closed => {
                    closed = true;
                    self.state.lock().closed = true;
                }
            }
            while self.in_flight.load(Ordering::Relaxed) < ENTRIES_IN_FLIGHT {
                let Some(entry) = self.next_entry() else { break };
                self.propose(&group, entry);
            }
            if closed && self.in_flight.load(Ordering::Relaxed) == 0 && self.state.lock().queue.is_empty() {
                break;
            }
        }
        self.metrics.channel_active.dec();
    }

    /// Refuses all queued work, because the group could not be opened. The next request tries again.
    pub fn open_failed(&self, refusal: &Refusal) {
        let items: Vec<Item> = {
            let mut state = self.state.lock();
            state.started = false;
            state.queue.drain().collect()
        };
        for item in items {
            self.metrics.queue_messages.sub(i64::try_from(item.messages).unwrap_or(0));
            refuse(item, refusal);
        }
    }

    fn next_entry(&self) -> Option<Entry> {
        let version = if self.agreed.features() < CONVERSATIONS { VERSION } else { SENDERS_VERSION };
        let next = self.state.lock().queue.next()?;
        let entry = next.into_entry(version, unix_ms());
        self.metrics.queue_messages.sub(i64::try_from(entry.messages).unwrap_or(0));
        Some(entry)
    }

    fn propose(self: &Arc<Self>, group: &Group, entry: Entry) {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.metrics.entry_messages.observe(f64::from(u32::try_from(entry.messages).unwrap_or(u32::MAX)));
        let this = Arc::clone(self);
        let items = entry.items;
        let began = Instant::now();
        let done = Box::new(move |outcome: Result<Proposed, ProposeError>| {
            this.metrics.channel_propose.ended(began.elapsed(), outcome.is_ok());
            this.answer(items, outcome);
            this.in_flight.fetch_sub(1, Ordering::Relaxed);
            this.wake.notify_one();
        });
        group.propose_with(entry.command, done);
    }

    /// Gives each request its results from a proposed entry.
    fn answer(&self, items: Vec<Item>, outcome: Result<Proposed, ProposeError>) {
        let proposed = match outcome {
            Ok(proposed) => proposed,
            Err(error) => {
                let refusal = Refusal::from(error);
                items.into_iter().for_each(|item| refuse(item, &refusal));
                return;
            }
        };
        let mut r = Reader::new(&proposed.response);
        for item in items {
            let (pending, at) = match item.owner {
                Owner::Append(pending, at) => (pending, at),
                Owner::Command(done) => {
                    // The error is ignored: the caller may have given up.
                    drop(done.send(Ok(proposed)));
                    return;
                }
            };
            // If a result is missing, the state machine could not read this part of the entry, and stored neither this nor the following parts.
            let result = ChannelResult::read(&mut r).unwrap_or_else(|_| ChannelResult::Refused(Refusal::rejected("frame has no result")));
            self.complete(&pending, at, result, proposed.index);
        }
    }

    fn complete(&self, pending: &PendingAppend, at: usize, result: ChannelResult, index: u64) {
        match result {
            ChannelResult::Refused(refusal) => pending.refuse(at, &refusal),
            ChannelResult::Stored { timestamp_s, messages } => {
                let duplicates = messages.iter().filter(|message| message.duplicate).count();
                self.metrics.duplicates.inc_by(duplicates as u64);
                let new = messages.iter().filter(|message| !message.duplicate && message.seq != 0).count();
                self.metrics.messages.inc_by(new as u64);
                let appended = pb::ChannelAppended {
                    error: None,
                    message_ids: messages.iter().map(|message| message.message_id).collect(),
                    message_seqs: messages.iter().map(|message| message.seq).collect(),
                    duplicates: messages.iter().map(|message| message.duplicate).collect(),
                    group: u32::from(self.place.shard),
                    index,
                    timestamp: timestamp_s,
                };
                pending.complete(at, appended);
            }
        }
    }
}

fn refuse(item: Item, refusal: &Refusal) {
    match item.owner {
        Owner::Append(pending, at) => pending.refuse(at, refusal),
        // The error is ignored: the caller may have given up.
        Owner::Command(done) => drop(done.send(Err(refusal.clone()))),
    }
}
