//! Channel group of this node: its queue, the task that proposes its entries, and its raft group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::messages::response::ChannelResult;
use wk_link::codec::Reader;
use wk_os::clock::unix_ms;
use wk_raft::{AppliedProposal, Group, ProposeError};

use super::pending::PendingAppend;
use super::queue::{Item, PreparedEntry, Queue, ReplyTo};
use crate::groups::versions::CommandVersions;
use crate::limits::ENTRIES_IN_FLIGHT_MAX;
use crate::metrics::{Metrics, RefusalReason};

/// A channel group. Every shard has one. If the group has data, its raft group is opened when this process starts.
/// Otherwise the first request opens it. On a node that does not keep the shard, it stays closed.
#[derive(Debug)]
pub struct ChannelGroup {
    placement: GroupPlacement,
    metrics: Metrics,
    versions: CommandVersions,
    state: Mutex<State>,
    /// Wakes the task when there is work, when a proposed entry has a result, or when the group closes.
    wake: Notify,
    /// Number of proposed entries without a result.
    in_flight: AtomicUsize,
    raft_group: RwLock<Option<Group>>,
    /// See [`ChannelGroup::is_in_sync`].
    in_sync: AtomicBool,
    /// Wakes callers when the raft group is open.
    opened: Notify,
    /// Newest journal index that can be read. Long polls wait for it.
    journal_head: watch::Sender<u64>,
    change_head: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    queue: Queue,
    /// Whether opening the group has begun.
    started: bool,
    /// Whether the task runs. It stays when the raft group is closed.
    has_task: bool,
    /// Whether new work is refused.
    closed: bool,
}

impl ChannelGroup {
    /// Creates a group that is not open yet.
    pub fn new(placement: GroupPlacement, metrics: Metrics, versions: CommandVersions) -> Self {
        Self {
            placement,
            metrics,
            versions,
            state: Mutex::default(),
            wake: Notify::new(),
            in_flight: AtomicUsize::new(0),
            raft_group: RwLock::default(),
            in_sync: AtomicBool::new(false),
            opened: Notify::new(),
            journal_head: watch::channel(0).0,
            change_head: watch::channel(0).0,
        }
    }

    pub fn placement(&self) -> GroupPlacement {
        self.placement
    }

    /// Newest journal index that readers can see.
    pub fn journal_head(&self) -> &watch::Sender<u64> {
        &self.journal_head
    }

    /// Newest journal index about a change of messages that this process has applied.
    pub fn change_head(&self) -> &watch::Sender<u64> {
        &self.change_head
    }

    /// Raft group. `None`: it is not open.
    pub fn raft_group(&self) -> Option<Group> {
        self.raft_group.read().clone()
    }

    /// Sets the raft group that has been opened. Returns true the first time: the caller then has to run the task.
    #[must_use]
    pub fn attach(&self, raft_group: Group) -> bool {
        self.set_in_sync(false);
        raft_group.delay_commit_notices();
        *self.raft_group.write() = Some(raft_group);
        self.metrics.open_channel_groups.inc();
        self.opened.notify_waiters();
        self.wake.notify_one();
        !std::mem::replace(&mut self.state.lock().has_task, true)
    }

    /// Gives up the raft group, so that its replica can be deleted. Call [`ChannelGroup::reset`] afterwards.
    pub fn detach(&self) {
        if self.raft_group.write().take().is_some() {
            self.metrics.open_channel_groups.dec();
        }
        // Long polls have to continue on another node.
        self.journal_head.send_modify(|_| {});
        self.change_head.send_modify(|_| {});
    }

    /// Whether the replica is close enough to the others to be read. It is set only if the number of replicas has ever
    /// been limited.
    pub fn is_in_sync(&self) -> bool {
        self.in_sync.load(Ordering::Relaxed)
    }

    pub fn set_in_sync(&self, in_sync: bool) {
        self.in_sync.store(in_sync, Ordering::Relaxed);
    }

    /// Waits until the group is open.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_open(&self) -> Group {
        loop {
            let opened = self.opened.notified();
            if let Some(raft_group) = self.raft_group() {
                return raft_group;
            }
            opened.await;
        }
    }

    /// Last applied index. 0: the group is not open.
    pub fn applied_index(&self) -> u64 {
        let Some(raft_group) = self.raft_group() else { return 0 };
        // The journal may be ahead. Readers are notified as soon as a journal row is written, but the applied index is
        // updated a moment later, perhaps on another thread.
        raft_group.status().applied.unwrap_or(0).max(*self.journal_head.borrow())
    }

    /// Whether opening the group has begun. If not, the group has no data and no queued work, because groups with data
    /// are opened when this process starts.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.state.lock().started
    }

    /// Marks the group as started. If it returns true, the caller has to open the group and run its task.
    #[must_use]
    pub fn try_mark_started(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().started, true)
    }

    /// Proposes a command after everything already in the queue, and waits for its response. `message_count`: number of
    /// messages in the command.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the command may still be applied.
    pub async fn propose_in_order(
        &self,
        command: Bytes,
        message_count: usize,
    ) -> Result<AppliedProposal, RequestRefusal> {
        let (result_tx, result_rx) = oneshot::channel();
        self.push(Item { frame: command, message_count, reply_to: ReplyTo::Command(result_tx) });
        result_rx.await.unwrap_or_else(|_| Err(RequestRefusal::unknown_outcome("the group ended before the command")))
    }

    /// Adds an item to the queue, or refuses it.
    pub(super) fn push(&self, item: Item) {
        let message_count = item.message_count;
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            return refuse_item(item, &RequestRefusal::not_ready("cluster daemon is stopping"));
        }
        if !state.started {
            drop(state);
            return refuse_item(item, &RequestRefusal::no_leader());
        }
        match state.queue.push(item) {
            Ok(()) => {
                drop(state);
                self.metrics.queue_messages.add(i64::try_from(message_count).unwrap_or(0));
                self.wake.notify_one();
            }
            Err(item) => {
                drop(state);
                self.metrics.count_refusal(RefusalReason::QueueFull);
                refuse_item(item, &RequestRefusal::overloaded("queue of the channel group is full"));
            }
        }
    }

    /// Proposes entries until `stop`, and then until the queue is empty. Must run on the thread of the raft group.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut closed = false;
        loop {
            // Cancel-safe: a notification between two rounds is kept. If both branches are ready, the one not chosen
            // runs in the next round.
            tokio::select! {
                () = self.wake.notified() => {}
                () = stop.cancelled(), if !closed => {
                    closed = true;
                    self.state.lock().closed = true;
                }
            }
            while self.in_flight.load(Ordering::Relaxed) < ENTRIES_IN_FLIGHT_MAX {
                let Some(entry) = self.next_entry() else { break };
                match self.raft_group() {
                    Some(raft_group) => self.propose(&raft_group, entry),
                    None => self.complete_items(entry.items, Err(ProposeError::NoLeader)),
                }
            }
            if closed && self.in_flight.load(Ordering::Relaxed) == 0 && self.state.lock().queue.is_empty() {
                break;
            }
        }
    }

    /// Refuses all queued work, because the group is not open. It can be opened again afterwards.
    pub fn reset(&self, refusal: &RequestRefusal) {
        let items: Vec<Item> = {
            let mut state = self.state.lock();
            state.started = false;
            state.queue.drain().collect()
        };
        for item in items {
            self.metrics.queue_messages.sub(i64::try_from(item.message_count).unwrap_or(0));
            refuse_item(item, refusal);
        }
    }

    fn next_entry(&self) -> Option<PreparedEntry> {
        let entry_items = self.state.lock().queue.pop_entry_items()?;
        let entry = entry_items.into_entry(self.versions.append(), unix_ms());
        self.metrics.queue_messages.sub(i64::try_from(entry.message_count).unwrap_or(0));
        Some(entry)
    }

    fn propose(self: &Arc<Self>, raft_group: &Group, entry: PreparedEntry) {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.metrics.entry_messages.observe(f64::from(u32::try_from(entry.message_count).unwrap_or(u32::MAX)));
        let this = Arc::clone(self);
        let items = entry.items;
        let started = Instant::now();
        let callback = Box::new(move |outcome: Result<AppliedProposal, ProposeError>| {
            this.metrics.channel_propose.record(started.elapsed(), outcome.is_ok());
            this.complete_items(items, outcome);
            this.in_flight.fetch_sub(1, Ordering::Relaxed);
            this.wake.notify_one();
        });
        raft_group.propose_with(entry.command, callback);
    }

    /// Gives each request its results from a proposed entry.
    fn complete_items(&self, items: Vec<Item>, outcome: Result<AppliedProposal, ProposeError>) {
        let applied_proposal = match outcome {
            Ok(applied_proposal) => applied_proposal,
            Err(error) => {
                let refusal = RequestRefusal::from(error);
                items.into_iter().for_each(|item| refuse_item(item, &refusal));
                return;
            }
        };
        let mut reader = Reader::new(&applied_proposal.response);
        for item in items {
            let (pending, channel_index) = match item.reply_to {
                ReplyTo::Append(pending, channel_index) => (pending, channel_index),
                ReplyTo::Command(result_tx) => {
                    // The error is ignored: the caller may have given up.
                    drop(result_tx.send(Ok(applied_proposal)));
                    return;
                }
            };
            // If a result is missing, the state machine could not read this part of the entry, and stored neither this
            // nor the following parts.
            let result = ChannelResult::read(&mut reader)
                .unwrap_or_else(|_| ChannelResult::Refused(RequestRefusal::rejected("frame has no result")));
            self.complete_channel(&pending, channel_index, result, applied_proposal.index);
        }
    }

    fn complete_channel(&self, pending: &PendingAppend, channel_index: usize, result: ChannelResult, log_index: u64) {
        if let ChannelResult::Stored { messages, .. } = &result {
            let stored = messages.iter().filter(|message| message.seq != 0);
            let duplicates = stored.clone().filter(|message| message.duplicate).count();
            self.metrics.duplicates.inc_by(duplicates as u64);
            self.metrics.messages_stored.inc_by((stored.count() - duplicates) as u64);
        }
        pending.complete(channel_index, result.to_proto(self.placement.shard, log_index));
    }
}

fn refuse_item(item: Item, refusal: &RequestRefusal) {
    match item.reply_to {
        ReplyTo::Append(pending, channel_index) => pending.refuse(channel_index, refusal),
        // The error is ignored: the caller may have given up.
        ReplyTo::Command(result_tx) => drop(result_tx.send(Err(refusal.clone()))),
    }
}
