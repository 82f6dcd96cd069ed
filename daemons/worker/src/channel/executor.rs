//! Connects the decisions of [`ChannelWorker`] to the event loop of the pool. Also reads the list of system accounts
//! and saves cursors periodically.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;
use tokio::time::Instant;
use wk_link::routes::BucketSet;
use wk_link::sender::{LostItem, PoisonedItem};
use wk_link::{Delivery, Kind, Outgoing};
use wk_proto::cluster::v1 as pb;
use wk_proto::reasons::delivery_backlog;
use wk_proto::worker::v1::{TagsReply, TagsRequest};
use wk_rpc::Table;
use wk_types::{ChannelType, Daemon, Incarnation, Pool, features};

use super::calls::{Call, ClusterCaller, Reply};
use super::counters::update_metrics;
use super::cursor_schedule::CursorScope;
use super::handler::ChannelWorker;
use super::output::Links;
use super::recall::{RecalledItem, must_stay};
use super::stream::handler::Streams;
use super::token::LinkToken;
use crate::changes::members::MemberChange;
use crate::changes::tracker::ChangeTracker;
use crate::event_loop::{PendingCalls, PoolHandler};
use crate::fault::FaultInjector;
use crate::limits::{BACKLOG_AGE_MAX_MS, BACKLOG_CHECK_INTERVAL_MS, SYSTEM_UIDS_TTL};
use crate::metrics::ChannelMetrics;
use crate::moves::recovered_buckets;
use crate::peers::Peers;
use crate::state::PoolState;
use crate::types::{Now, SenderInfo};

/// Control calls, and reports of activations.
#[derive(Debug)]
pub enum Control {
    /// Rows or lists of these channels have changed in the cluster.
    Invalidate(Vec<(String, ChannelType)>, MemberChange, oneshot::Sender<()>),
    /// Cursors are loaded. Id of the activation, number of groups, and where the distribution of each gained bucket
    /// continues.
    CursorsLoaded(u64, u32, Vec<(u16, u64)>),
    /// Distribute journal entries again. Answered when there is capacity for more.
    ReplayJournal(Vec<pb::JournalEntry>, oneshot::Sender<()>),
    /// Journals are read. Id of the activation, and buckets to open.
    OpenBuckets(u64, Vec<u16>),
    /// A journal cannot be read. Id of the activation, and buckets that cannot open.
    JournalDamaged(u64, Vec<u16>),
    /// Save the cursors now, also those of idle buckets. Answered after the attempt.
    SaveCursors(oneshot::Sender<()>),
    /// Read the current state of these streams.
    ReadStreams(pb::EventsRequest, oneshot::Sender<pb::EventsReply>),
    /// The system accounts have changed. Answered after a read of the list that began after this request.
    ReloadSystemUids(oneshot::Sender<()>),
    /// Rows and lists of any channel or user may have changed.
    InvalidateAll(oneshot::Sender<()>),
    /// Return the cached lists of receivers.
    ListTags(TagsRequest, oneshot::Sender<TagsReply>),
}

/// Channel pool.
#[derive(Debug)]
pub struct ChannelPool {
    /// Number of starts of this slot, as the supervisor counts them.
    pub generation: u64,
    /// Incarnation of this worker.
    pub incarnation: Incarnation,
    /// Changes of rows in progress.
    pub change_tracker: ChangeTracker,
    pub worker: ChannelWorker,
    /// Streams: messages whose text arrives piece by piece in events.
    pub streams: Streams,
    pub links: Links,
    /// Starts calls to the cluster.
    pub caller: ClusterCaller,
    /// Readiness and counts, read by the process.
    pub state: Arc<PoolState>,
    pub metrics: ChannelMetrics,
    /// Fault injection for tests.
    pub fault_injector: FaultInjector,
    /// State of the periodic work.
    pub background: BackgroundState,
}

/// State of the periodic work.
#[derive(Debug, Default)]
pub struct BackgroundState {
    is_saving: bool,
    last_system_uids_load: Option<Instant>,
    /// The system accounts are being read. There is one read at a time, so that an older list never replaces a newer
    /// one.
    is_loading_system_uids: bool,
    /// Callers that wait for the next read (`next_system_uids_waiters`), and callers that wait for the read in progress
    /// (`system_uids_waiters`).
    next_system_uids_waiters: Vec<oneshot::Sender<()>>,
    system_uids_waiters: Vec<oneshot::Sender<()>>,
    /// Readers of the journal that wait for capacity.
    journal_waiters: Vec<oneshot::Sender<()>>,
    /// Callers that wait for the next save of cursors (`next_save_waiters`), and callers that wait for the save in
    /// progress (`save_waiters`).
    next_save_waiters: Vec<oneshot::Sender<()>>,
    save_waiters: Vec<oneshot::Sender<()>>,
    /// Epoch of the first node table.
    first_epoch: Option<u64>,
    /// Epoch at which this worker last gained buckets. It may lose others in the same epoch, but a move drains those
    /// first, so no request for them carries this epoch.
    last_gain_epoch: u64,
    /// Buckets are leaving this worker, so cursors are saved as soon as they change.
    is_releasing_buckets: bool,
    /// Unit: monotonic ms.
    next_backlog_check_ms: u64,
}

impl PoolHandler for ChannelPool {
    type Control = Control;
    type Reply = Reply;

    fn peers(&mut self) -> &mut Peers {
        &mut self.links.peers
    }

    fn on_table(&mut self, table: &Table, previous: &Table, now: Now) {
        if table.epoch > 0 {
            self.background.first_epoch.get_or_insert(table.owner_epoch());
            let host = table.serving_row(Daemon::PluginHost).filter(|row| row.is_dialable());
            if table.cluster_node_id().0 == 0 {
                self.worker.set_plugin_host_running(host.is_some(), now);
            } else {
                self.worker.set_serving_plugin_host(host.map_or(0, |row| row.incarnation), now, &mut self.links);
            }
        }
        if !recovered_buckets(table, previous, Daemon::Worker(Pool::User)).is_empty() {
            // A user worker on the lost node may have changed rules of users without telling this worker.
            self.worker.invalidate_users();
        }
        self.background.is_releasing_buckets = table.is_pool_draining(self.caller.instance.daemon);
        self.update_stream_ownership(table);
        self.worker.track_move(table, now);
        if self.worker.on_table(table, self.caller.instance.process_addr(), &mut self.links) {
            self.background.last_gain_epoch = table.owner_epoch();
        }
        if self.worker.needs_recall() {
            self.keep_recalled(self.links.push_workers.recall(must_stay, LinkToken::Recall.to_raw()));
        }
    }

    /// A stopping pool still accepts responses of hooks and backends, because messages in progress wait for them.
    fn accepts_in_drain(kind: Kind) -> bool {
        matches!(kind, Kind::Verdict | Kind::Pulled)
    }

    fn on_new_sender(&mut self, sender: SenderInfo) {
        self.worker.on_new_sender(sender);
    }

    fn on_item(&mut self, sender: SenderInfo, item: Delivery, now: Now) {
        self.fault_injector.abort_on_match(&item.body);
        match item.kind {
            Kind::Event => self.on_stream_event(sender, &item, now),
            Kind::MessagesDeleted => self.on_messages_deleted(sender, &item),
            _ => self.worker.on_item(sender, item, now, &mut self.links),
        }
    }

    fn on_settled(&mut self, tokens: &[u64]) {
        for token in tokens {
            match LinkToken::from_raw(*token) {
                LinkToken::Deliver(message) => self.worker.on_deliver_settled(message, &mut self.links),
                LinkToken::Response(settle_token) => self.links.peers.settle(settle_token),
                LinkToken::Recall => self.keep_recalled(self.links.push_workers.end_recalls(must_stay)),
                LinkToken::None => {}
            }
        }
    }

    fn on_lost(&mut self, lost_items: Vec<LostItem>) {
        for item in lost_items {
            match LinkToken::from_raw(item.token) {
                LinkToken::Deliver(message) => self.worker.on_deliver_lost(message, item),
                LinkToken::Response(_) | LinkToken::Recall | LinkToken::None => self.on_settled(&[item.token]),
            }
        }
    }

    /// Settles an item that has crashed two receivers, so that nothing waits for it. If the item is a Deliver, its
    /// users do not get it. If it is a SENDACK, the client has lost its connection in the crash anyway.
    fn on_poisoned(&mut self, item: &PoisonedItem) {
        self.on_settled(&[item.token]);
    }

    fn on_control(&mut self, control: Control, now: Now) {
        match control {
            Control::Invalidate(channels, change, reply_tx) => {
                for (id, channel_type) in channels {
                    if id.is_empty() {
                        self.background.last_system_uids_load = None;
                    }
                    self.worker.invalidate(&id, channel_type, &change);
                }
                notify_all(&mut vec![reply_tx]);
            }
            Control::InvalidateAll(reply_tx) => {
                self.worker.invalidate_all();
                notify_all(&mut vec![reply_tx]);
            }
            Control::CursorsLoaded(activation_id, group_count, start_indexes) => {
                self.worker.on_cursors_loaded(activation_id, group_count, &start_indexes)
            }
            Control::ReplayJournal(entries, reply_tx) => {
                for entry in entries {
                    self.worker.replay_journal_entry(&entry, now);
                }
                self.background.journal_waiters.push(reply_tx);
            }
            Control::OpenBuckets(activation_id, buckets) => self.worker.open_buckets(activation_id, &buckets),
            Control::JournalDamaged(activation_id, buckets) => self.worker.on_journal_damaged(activation_id, &buckets),
            Control::SaveCursors(reply_tx) => {
                self.streams.save_now();
                self.background.next_save_waiters.push(reply_tx);
            }
            // An error means that the caller has given up, which is harmless.
            Control::ListTags(request, reply_tx) => drop(reply_tx.send(self.worker.list_tags(&request, now))),
            Control::ReadStreams(request, reply_tx) => drop(reply_tx.send(self.read_streams(request))),
            Control::ReloadSystemUids(reply_tx) => {
                self.background.next_system_uids_waiters.push(reply_tx);
                self.background.last_system_uids_load = None;
            }
        }
    }

    fn on_reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::Lookup(request_id, responses) => self.worker.on_lookup_done(request_id, responses),
            Reply::Members(channel_index, epoch, members) => {
                self.worker.on_members_loaded(channel_index, epoch, members, now)
            }
            Reply::SystemUids(uids) => self.on_system_uids(uids),
            Reply::ConversationsCreated(request_id, created) => {
                self.worker.on_conversations_created(request_id, created, now, &mut self.links)
            }
            Reply::Append(request_id, result) => self.worker.on_append_reply(request_id, result, now, &mut self.links),
            Reply::CursorsSaved(cursors, saved) => {
                self.background.is_saving = false;
                if saved {
                    self.worker.mark_cursors_saved(&cursors);
                }
                notify_all(&mut self.background.save_waiters);
            }
            Reply::StreamsLoaded(..) | Reply::MessageCompleted(..) | Reply::StreamsSaved(..) => {
                self.on_stream_reply(reply, now)
            }
            Reply::Activated => {}
        }
    }

    fn on_tick(&mut self, now: Now) {
        self.worker.tick(now, &mut self.links);
        self.streams.tick(now);
        let instant = Instant::now();
        let is_due = self.background.last_system_uids_load.is_none_or(|last| instant - last >= SYSTEM_UIDS_TTL);
        if is_due && !self.background.is_loading_system_uids {
            self.background.last_system_uids_load = Some(instant);
            self.background.is_loading_system_uids = true;
            self.background.system_uids_waiters.append(&mut self.background.next_system_uids_waiters);
            self.links.calls.push(Call::LoadSystemUids);
        }
        let unsettled = self.links.peers.unsettled();
        self.state.unsettled.store(u64::try_from(self.worker.in_flight()).unwrap_or(0), Ordering::Relaxed);
        update_metrics(&self.metrics, &self.worker, &self.streams, unsettled);
        self.report_backlog(now);
    }

    fn has_retries(&self) -> bool {
        self.worker.has_append_retries()
    }

    fn on_retry_tick(&mut self, now: Now) {
        self.worker.retry_appends(now, &mut self.links);
    }

    fn save_now(&mut self) {
        self.streams.save_now();
    }

    fn flush(&mut self, calls: &PendingCalls<Reply>, now: Now) {
        let feature_level = self.caller.cluster.feature_level();
        self.worker.set_creates_conversations(feature_level >= features::LEVEL_CONVERSATIONS);
        self.worker.set_stores_payload_hash(feature_level >= features::LEVEL_RETENTION);
        self.worker.set_completes_streams(feature_level >= features::LEVEL_EDITS);
        self.worker.set_log_records_refusals(feature_level >= features::LEVEL_CHAT_STATE);
        self.flush_streams(now);
        self.worker.unblock_all(now, &mut self.links);
        self.worker.flush(now, &mut self.links);
        self.resume_journal_readers();
        self.flush_cursors();
        self.save_due_cursors(now);
        if self.background.is_releasing_buckets {
            self.save_cursors(CursorScope::Active);
        }
        let owner = self.owner();
        for call in self.links.calls.drain(..) {
            calls.push(self.caller.start(call, owner));
        }
    }

    fn has_more_work(&self) -> bool {
        self.worker.can_resend_recalled(&self.links)
    }

    fn is_ready(&self) -> bool {
        self.worker.are_all_buckets_open()
    }

    fn can_ack_epoch(&self, table: &Table) -> bool {
        let unsettled_delivers =
            if table.is_moving(Daemon::Worker(Pool::Push)) { self.links.push_workers.pending_count() } else { 0 };
        let daemon = self.caller.instance.daemon;
        if table.is_pool_draining(daemon) {
            let moving = BucketSet::from_fn(|bucket| table.is_bucket_moving(daemon, bucket));
            // No message waits for an event on a link, but the next owner must not overtake it.
            if !self.streams.is_idle(|bucket| moving.contains(bucket))
                || self.links.push_workers.has_pending_in(&moving)
            {
                return false;
            }
        }
        self.worker.can_move_buckets(table, unsettled_delivers) && self.change_tracker.can_move_buckets(table, daemon)
    }

    fn is_idle(&self) -> bool {
        self.streams.is_idle(|_| true)
            && self.worker.in_flight() == 0
            && self.worker.is_recall_done()
            && self.links.pending_count() == 0
    }

    /// Saves the cursors of all settled messages.
    async fn finish(&mut self, _deadline: Instant) {
        let cursors = self.worker.unsaved_cursors(CursorScope::All);
        let in_flight = self.worker.in_flight();
        if !cursors.is_empty()
            && let Err(err) = self.caller.cluster.save_cursors(cursors).await
        {
            tracing::warn!(%err, "last cursors are not saved: the next process will distribute some messages again");
        }
        tracing::info!(in_flight, "channel pool has drained");
    }
}

impl ChannelPool {
    fn keep_recalled(&mut self, items: Vec<(Outgoing, u64)>) {
        self.worker.on_recalled(items.into_iter().map(|(item, token)| RecalledItem::new(item, token)).collect());
    }

    fn report_backlog(&mut self, now: Now) {
        if now.mono_ms < self.background.next_backlog_check_ms {
            return;
        }
        self.background.next_backlog_check_ms = now.mono_ms + BACKLOG_CHECK_INTERVAL_MS;
        let oldest = self.worker.oldest_undelivered(now);
        self.metrics.backlog_age.set(oldest.map_or(0, |(_, age_ms)| age_ms / 1_000).cast_signed());
        let late = oldest.filter(|(_, age_ms)| *age_ms > BACKLOG_AGE_MAX_MS);
        // Users choose the id, so it is quoted and escaped.
        self.state.set_warning(late.map(|(key, age_ms)| delivery_backlog(age_ms / 1_000, format!("{:?}", key.id))));
    }

    fn resume_journal_readers(&mut self) {
        if !self.background.journal_waiters.is_empty() && self.worker.has_capacity() {
            notify_all(&mut self.background.journal_waiters);
        }
    }

    /// Handles the system accounts; `None`: they could not be read, and the next tick tries again.
    fn on_system_uids(&mut self, uids: Option<Vec<String>>) {
        self.background.is_loading_system_uids = false;
        match uids {
            Some(uids) => {
                self.worker.set_system_uids(uids);
                notify_all(&mut self.background.system_uids_waiters);
            }
            None => {
                self.background.next_system_uids_waiters.append(&mut self.background.system_uids_waiters);
                self.background.last_system_uids_load = None;
            }
        }
    }

    /// Identity for requests to the cluster, which refuses older owners of a bucket.
    fn owner(&self) -> pb::Owner {
        let epoch = self.background.last_gain_epoch;
        pb::Owner {
            slot: u32::from(self.caller.instance.slot),
            generation: self.generation,
            epoch,
            first_epoch: self.background.first_epoch.unwrap_or(epoch),
            incarnation: self.incarnation,
        }
    }

    /// Saves cursors that have moved, unless a save is in progress.
    fn save_cursors(&mut self, scope: CursorScope) {
        if self.background.is_saving {
            return;
        }
        let cursors = self.worker.unsaved_cursors(scope);
        if !cursors.is_empty() {
            self.background.is_saving = true;
            self.links.calls.push(Call::SaveCursors(cursors));
        }
    }

    fn save_due_cursors(&mut self, now: Now) {
        let is_appending = self.links.calls.iter().any(|call| matches!(call, Call::Append(..)));
        if !self.background.is_saving
            && let Some(scope) = self.worker.take_due_cursor_save(now, is_appending)
        {
            self.save_cursors(scope);
        }
    }

    /// Begins the save that a quiesce request waits for, when no other save is in progress.
    fn flush_cursors(&mut self) {
        if self.background.next_save_waiters.is_empty() || self.background.is_saving {
            return;
        }
        self.background.save_waiters.append(&mut self.background.next_save_waiters);
        self.save_cursors(CursorScope::All);
        if !self.background.is_saving {
            notify_all(&mut self.background.save_waiters);
        }
    }
}

/// Responds to waiting callers. Those that have given up are ignored.
fn notify_all(waiters: &mut Vec<oneshot::Sender<()>>) {
    for waiter in waiters.drain(..) {
        if waiter.send(()).is_err() {
            tracing::debug!("the caller no longer waits");
        }
    }
}
