//! Starts the requests of the other daemons, each on the thread or in the queue that suits it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::limits::CONSUMER_NAME_BYTES_MAX;
use wk_cluster_state::messages::activity_cache::ActivityCache;
use wk_cluster_state::messages::command::{CursorChange, encode_cursors};
use wk_cluster_state::messages::response::ChannelResult;
use wk_cluster_state::messages::{command as channel_command, read as channel_read};
use wk_cluster_state::metadata::conversation_sync::{find_changed, sync_conversations};
use wk_cluster_state::metadata::read_receipts::ReadPositionCache;
use wk_cluster_state::metadata::{read as shard_read, stream_events, unread_totals};
use wk_cluster_state::query;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::requests::{Class, Policy};
use wk_store::DataDb;
use wk_types::Bucket;
use wk_types::features::LEVEL_RETENTION;

use super::{MarkQueue, TextSearchPool, reads};
use crate::fault::RequestFault;
use crate::groups::Shards;
use crate::groups::append::Appender;
use crate::groups::ids::IdService;
use crate::integrity::DamageRecord;
use crate::limits::{CURSORS_PER_SAVE_MAX, INLINE_QUERIES_MAX, INLINE_ROWS_MAX, JOURNAL_WAIT_MS_MAX};
use crate::metrics::{Metrics, RefusalReason};
use crate::read_pool::ReadPool;
use crate::response::{NodeStatus, PendingResponse};
use crate::retention::{Remover, channel_usage};
use crate::routing::{Barrier, Forwarder, OverdueShards};

/// Parts of the node that requests need.
#[derive(Debug)]
pub struct Dispatcher {
    pub shards: Shards,
    pub appender: Appender,
    /// Read marks that wait for a log entry, by shard.
    pub mark_queues: Vec<parking_lot::Mutex<MarkQueue<(pb::Command, PendingResponse)>>>,
    pub id_service: IdService,
    /// Threads for long reads.
    pub read_pool: ReadPool,
    /// Threads for reads of many channels.
    pub slow_read_pool: ReadPool,
    /// Threads for searches through all channels.
    pub search_pool: ReadPool,
    pub text_search_pool: TextSearchPool,
    /// Thread for lists by age, so that a page of them does not wait for a search.
    pub list_pool: ReadPool,
    /// Cached times for lists by age.
    pub age_cache: Arc<query::AgeCache>,
    /// Cached read positions of members.
    pub read_positions: Arc<ReadPositionCache>,
    pub activity_cache: Arc<ActivityCache>,
    pub remover: Remover,
    /// `None`: this node is alone.
    pub barrier: Option<Arc<Barrier>>,
    pub overdue: Arc<OverdueShards>,
    pub forwarder: Forwarder,
    pub damage: Arc<DamageRecord>,
    pub request_fault: Option<RequestFault>,
    pub metrics: Metrics,
}

/// Work that continues after the request was read.
pub(super) type PendingWork = BoxFuture<'static, ()>;

impl Dispatcher {
    /// Starts a request. Returns the future that finishes it, if there is one.
    pub(super) fn dispatch(
        self: &Arc<Self>,
        request: pb::Request,
        permit: mpsc::OwnedPermit<pb::Reply>,
        is_backlogged: bool,
    ) -> Option<PendingWork> {
        let responder = self.new_responder(request.id, request.op.as_ref(), permit);
        let Some(op) = request.op else {
            responder.refuse(&RequestRefusal::rejected("request is empty"));
            return None;
        };
        self.metrics.count_request(&op);
        if let Some(outcome) = self.request_fault.as_ref().and_then(|fault| fault.outcome(&op)) {
            responder.finish(outcome);
            return None;
        }
        let (op, responder) = self.refuse_outdated(op, responder)?;
        match self.barrier_if_needed() {
            Some(barrier) => self.route(barrier, op, responder, is_backlogged),
            None => self.execute_alone(op, responder, is_backlogged),
        }
    }

    /// The read barrier. `None`: no other node has joined.
    pub fn barrier_if_needed(&self) -> Option<&Arc<Barrier>> {
        let barrier = self.barrier.as_ref()?;
        let is_multi_node = self.shards.cluster_state().members().serving_node().is_some();
        if is_multi_node { Some(barrier) } else { None }
    }

    pub(super) fn new_responder(
        &self,
        id: u64,
        op: Option<&Op>,
        permit: mpsc::OwnedPermit<pb::Reply>,
    ) -> PendingResponse {
        let is_write = op.is_some_and(|op| Policy::of(op).class == Class::Write);
        let in_flight = if is_write { self.metrics.writes_in_flight() } else { self.metrics.others_in_flight() };
        if matches!(op, Some(Op::Lookup(_))) {
            self.shards.conditions().check_clock();
        }
        let node_status = NodeStatus {
            feature_level: self.shards.feature_level(),
            disk_low: self.appender.write_gate().is_disk_low(),
            content_epoch: self.shards.content_epoch(),
            last_change: self.shards.last_change().clone(),
            clock: self.shards.conditions().clock(),
        };
        PendingResponse::new(id, permit, in_flight.clone(), node_status)
    }

    /// Carries out a request with the replicas of this node. Returns the future that finishes it, if there is one.
    ///
    /// Small reads of messages and conversations run on this thread, unless `is_backlogged`. Otherwise appends would
    /// wait behind the reads of all clients that come back at once.
    pub(super) fn execute(
        self: &Arc<Self>,
        op: Op,
        responder: PendingResponse,
        is_backlogged: bool,
    ) -> Option<PendingWork> {
        match op {
            Op::Append(request) => self.appender.append(&request, responder),
            Op::Lookup(request) if request.queries.len() <= INLINE_QUERIES_MAX => {
                responder.finish(reads::lookup(self.shards.db(), &request).map(ReplyResult::Lookup));
            }
            Op::Lookup(request) => {
                let pool = if reads::has_channel_head_query(&request) { &self.slow_read_pool } else { &self.read_pool };
                self.submit_read(pool, responder, move |db| reads::lookup(db, &request).map(ReplyResult::Lookup));
            }
            Op::Read(request) => {
                let is_inline = !is_backlogged && request.limit <= INLINE_ROWS_MAX;
                if is_inline && let Ok(reply) = channel_read::read_range(&self.shards.db().memory_only(), &request) {
                    responder.respond(ReplyResult::Read(reply));
                } else {
                    self.submit_read(&self.read_pool, responder, move |db| {
                        channel_read::read_range(db, &request).map(ReplyResult::Read)
                    });
                }
            }
            Op::ConversationSync(request) => {
                self.compare_channels(responder, is_backlogged, move |db, cache, rows_max| {
                    sync_conversations(db, cache, &request, rows_max).map(ReplyResult::ConversationSync)
                })
            }
            Op::Changed(request) => self.compare_channels(responder, is_backlogged, move |db, cache, rows_max| {
                find_changed(db, cache, &request, rows_max).map(ReplyResult::Changed)
            }),
            Op::Scan(request) => self.submit_read(&self.read_pool, responder, move |db| {
                shard_read::scan_members(db, &request).map(ReplyResult::Scan)
            }),
            Op::Propose(request) => self.propose(responder, request),
            Op::AllocIds(request) => return Some(Arc::clone(self).alloc_ids(responder, request).boxed()),
            Op::Journal(request) => return Some(Arc::clone(self).poll_journal(responder, request).boxed()),
            Op::SaveCursors(request) => return Some(Arc::clone(self).save_cursors(responder, request).boxed()),
            Op::Clear(request) => return Some(Arc::clone(self).clear(responder, request).boxed()),
            Op::Delete(request) => return Some(Arc::clone(self).delete(responder, request).boxed()),
            Op::Import(request) => return Some(Arc::clone(self).import(responder, request).boxed()),
            Op::Edit(request) => return Some(Arc::clone(self).edit(responder, request).boxed()),
            Op::Edited(request) => self.submit_read(&self.read_pool, responder, move |db| {
                query::list_edited(db, &request).map(ReplyResult::Edited)
            }),
            Op::React(request) => return Some(Arc::clone(self).react(responder, request).boxed()),
            Op::EraseReactions(request) => return Some(Arc::clone(self).erase_reactions(responder, request).boxed()),
            op if reads::is_list(&op) => self.list(self.shards.db().clone(), op, responder),
            Op::Find(request) => {
                let this = Arc::clone(self);
                self.submit(&self.slow_read_pool, responder, move |db, responder| {
                    match query::try_find_quickly(db, &request) {
                        Ok(None) => this.submit_search(&this.search_pool, db.clone(), responder, Op::Find(request)),
                        found => responder.finish(found.map(|reply| ReplyResult::Find(reply.unwrap_or_default()))),
                    }
                });
            }
            Op::ChannelUsage(request) => {
                let settings = Arc::clone(&self.remover.settings);
                self.submit_read(&self.slow_read_pool, responder, move |db| {
                    channel_usage(db, &settings, &request).map(ReplyResult::ChannelUsage)
                });
            }
            Op::Readers(request) => {
                let read_positions = Arc::clone(&self.read_positions);
                self.submit_read(&self.slow_read_pool, responder, move |db| {
                    read_positions.count_readers(db, &request, Instant::now()).map(ReplyResult::Readers)
                });
            }
            Op::Current(request) => {
                let now_ms = self.shards.conditions().clock().now_ms();
                // Every push waits for this read, so it must not have a low priority.
                self.submit_read(&self.read_pool, responder, move |db| {
                    query::revalidate(db, &request, now_ms).map(ReplyResult::Current)
                });
            }
            Op::Events(request) => self.submit_read(&self.read_pool, responder, move |db| {
                stream_events::read(db, request).map(ReplyResult::Events)
            }),
            other_op => self.submit_read(&self.slow_read_pool, responder, move |db| reads::slow_read(db, &other_op)),
        }
        None
    }

    /// Carries out a read through all shards that `db` covers.
    pub(super) fn list(&self, db: DataDb, op: Op, responder: PendingResponse) {
        match op {
            Op::LoadCursors(request) => self.load_cursors(&db, responder, request.consumer),
            Op::Spool(request) => {
                let clocks_differ = self.shards.conditions().clocks_differ();
                self.submit_read(&self.slow_read_pool, responder, move |_| reads::spool(&db, &request, clocks_differ));
            }
            Op::UnreadTotals(request) => {
                let cache = Arc::clone(&self.activity_cache);
                let now_ms = self.shards.conditions().clock().now_ms();
                self.submit_read(&self.slow_read_pool, responder, move |_| {
                    unread_totals::count(&db, &cache, &request, now_ms).map(ReplyResult::UnreadTotals)
                });
            }
            Op::Search(_) => self.submit_search(&self.search_pool, db, responder, op),
            Op::TextSearch(request) => self.search_text(&db, request, responder),
            Op::Channels(request) if !request.newest || request.last_bucket.is_none() => {
                self.submit_read(&self.slow_read_pool, responder, move |_| {
                    query::list_channels(&db, &request).map(ReplyResult::Channels)
                });
            }
            _ => self.submit_search(&self.list_pool, db, responder, op),
        }
    }

    /// Finds channels with new messages. Answers at once if the rows are in memory and the request has not queued up.
    /// `compare` gets the maximum number of rows to read.
    fn compare_channels(
        &self,
        responder: PendingResponse,
        is_backlogged: bool,
        compare: impl Fn(&DataDb, &ActivityCache, u32) -> Result<ReplyResult, RequestRefusal> + Send + 'static,
    ) {
        if !is_backlogged
            && let Ok(reply) = compare(&self.shards.db().memory_only(), &self.activity_cache, INLINE_ROWS_MAX)
        {
            return responder.respond(reply);
        }
        let activity_cache = Arc::clone(&self.activity_cache);
        self.submit_read(&self.slow_read_pool, responder, move |db| compare(db, &activity_cache, u32::MAX));
    }

    /// Runs a search, unless the request has waited for too long.
    fn submit_search(&self, pool: &ReadPool, db: DataDb, responder: PendingResponse, op: Op) {
        let age_cache = Arc::clone(&self.age_cache);
        let received_at = Instant::now();
        self.submit_read(pool, responder, move |_| reads::search(&db, &age_cache, &op, received_at));
    }

    /// Runs a read on a reader thread, and answers with its result.
    pub(super) fn submit_read(
        &self,
        pool: &ReadPool,
        responder: PendingResponse,
        read: impl FnOnce(&DataDb) -> Result<ReplyResult, RequestRefusal> + Send + 'static,
    ) {
        self.submit(pool, responder, move |db, responder| responder.finish(read(db)));
    }

    /// Runs a job on a reader thread. The job sends the answer itself.
    fn submit(
        &self,
        pool: &ReadPool,
        responder: PendingResponse,
        run: impl FnOnce(&DataDb, PendingResponse) + Send + 'static,
    ) {
        let db = self.shards.db().clone();
        // Shared with the job, so that the request can still be refused when the queue is full.
        let responder = Arc::new(parking_lot::Mutex::new(Some(responder)));
        let job_responder = Arc::clone(&responder);
        let job = move || {
            let responder = job_responder.lock().take();
            if let Some(responder) = responder {
                run(&db, responder);
            }
        };
        if let Err(refusal) = pool.submit(job) {
            self.metrics.count_refusal(RefusalReason::ReadersBusy);
            if let Some(responder) = responder.lock().take() {
                responder.refuse(&refusal);
            }
        }
    }

    async fn alloc_ids(self: Arc<Self>, responder: PendingResponse, request: pb::AllocIdsRequest) {
        let reply = self.id_service.alloc(&request).await;
        if reply.is_ok() {
            self.metrics.ids_issued.inc_by(request.created_count);
        }
        responder.finish(reply.map(ReplyResult::AllocIds));
    }

    async fn clear(self: Arc<Self>, responder: PendingResponse, request: pb::ClearRequest) {
        responder.finish(self.remover.clear(request).await.map(ReplyResult::Clear));
    }

    async fn delete(self: Arc<Self>, responder: PendingResponse, request: pb::FindRequest) {
        responder.finish(self.remover.delete(request).await.map(ReplyResult::Delete));
    }

    async fn poll_journal(self: Arc<Self>, responder: PendingResponse, request: pb::JournalRequest) {
        let outcome = self.wait_for_journal_rows(request).await;
        responder.finish(outcome.map(ReplyResult::Journal));
    }

    async fn wait_for_journal_rows(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, RequestRefusal> {
        let channel_group =
            self.shards.channel_group_at(request.group).ok_or_else(|| RequestRefusal::rejected("no such group"))?;
        if !request.after_each.is_empty() && request.after_each.len() != request.buckets.len() {
            return Err(RequestRefusal::rejected("after_each must have one index for each bucket"));
        }
        let after_each = request.after_each.iter().copied().chain(std::iter::repeat(0));
        let buckets = request
            .buckets
            .iter()
            .zip(after_each)
            .filter_map(|(bucket, after)| Some((u16::try_from(*bucket).ok()?, after)));
        let mut buckets: Vec<(u16, u64)> = buckets.collect();
        buckets.sort_unstable();
        let poll_timeout = Duration::from_millis(request.wait_ms.min(JOURNAL_WAIT_MS_MAX));
        let deadline = tokio::time::Instant::now() + poll_timeout;
        let mut query = channel_read::JournalQuery {
            group: channel_group.placement().group,
            after: request.after,
            limit: request.limit,
            buckets,
            omit_messages: request.without_messages,
            include_changes: request.changes,
        };
        let only_changes = query.wants_only_changes();
        let head = if only_changes { channel_group.change_head() } else { channel_group.journal_head() };
        let mut journal_head = head.subscribe();
        let shard = channel_group.placement().shard;
        let groups = u32::from(self.shards.shard_count());
        loop {
            let pin = self.shards.pin_replicas();
            let was_open = channel_group.raft_group().is_some();
            if !self.can_read(&[shard]) {
                // The next request goes to a node that has the journal.
                return Ok(pb::JournalReply { entries: Vec::new(), upto: query.after, groups });
            }
            // The applied index is read before the rows: all rows up to it are then visible.
            let applied = channel_group.applied_index();
            let db = self.shards.db().clone();
            let page_query = query.clone();
            let (entries, upto) =
                self.read_pool.read(move || channel_read::read_journal(&db, &page_query, applied)).await?;
            drop(pin);
            query.after = upto;
            let new_rows =
                journal_head.wait_for(|index| *index > upto || (was_open && channel_group.raft_group().is_none()));
            let is_cut = only_changes && upto < applied;
            if !entries.is_empty() || is_cut || tokio::time::timeout_at(deadline, new_rows).await.is_err() {
                return Ok(pb::JournalReply { entries, upto, groups });
            }
        }
    }

    async fn save_cursors(self: Arc<Self>, responder: PendingResponse, request: pb::SaveCursorsRequest) {
        let outcome = self.propose_cursors(&request.cursors, request.owner.as_ref()).await;
        responder.finish(outcome.map(|applied| ReplyResult::SaveCursors(pb::SaveCursorsReply { applied })));
    }

    /// Saves cursors in all groups in parallel. With an owner, the commands go through the queues of the groups, after
    /// all appends that were accepted before. So once the cursors are saved, no append of an earlier owner is pending.
    async fn propose_cursors(
        &self,
        cursors: &[pb::Cursor],
        owner: Option<&pb::Owner>,
    ) -> Result<Vec<u64>, RequestRefusal> {
        if cursors.len() > CURSORS_PER_SAVE_MAX {
            return Err(RequestRefusal::too_large("too many cursors"));
        }
        let mut by_group: std::collections::BTreeMap<u32, Vec<CursorChange<'_>>> = std::collections::BTreeMap::new();
        for cursor in cursors {
            if cursor.consumer.is_empty() || cursor.consumer.len() > CONSUMER_NAME_BYTES_MAX {
                return Err(RequestRefusal::rejected("consumer name is empty or too long"));
            }
            let bucket =
                u16::try_from(cursor.bucket).map_err(|_| RequestRefusal::rejected("bucket is out of range"))?;
            if let Some(owner) = owner {
                let bucket =
                    Bucket::from_index(bucket).ok_or_else(|| RequestRefusal::rejected("bucket is out of range"))?;
                self.appender.claim_bucket(bucket, owner)?;
            }
            let change =
                CursorChange { consumer: &cursor.consumer, bucket, index: cursor.index, remove: cursor.remove };
            by_group.entry(cursor.group).or_default().push(change);
        }
        let mut proposals = FuturesUnordered::new();
        for (shard, changes) in by_group {
            let channel_group =
                self.shards.channel_group_at(shard).ok_or_else(|| RequestRefusal::rejected("no such group"))?;
            if channel_group.raft_group().is_none() && self.shards.cluster_state().members().replication().is_some() {
                return Err(RequestRefusal::no_leader());
            }
            // A group without data has no appends of an older owner, and a bucket gets its cursor with its first
            // message. So there is nothing to save, and the group need not be opened.
            let is_unused =
                owner.is_some() && !channel_group.is_started() && changes.iter().all(|change| change.index == 0);
            // Nor does a stalled group apply such appends. Refusing it would keep the buckets of all groups closed.
            let is_stalled = owner.is_some()
                && self.shards.cluster_state().members().voters().len() <= 1
                && channel_group.raft_group().is_some_and(|group| group.stall().is_some());
            if is_unused
                || is_stalled
                || channel_group.raft_group().is_none() && changes.iter().all(|change| change.remove)
            {
                continue;
            }
            let version = if self.shards.feature_level() < LEVEL_RETENTION {
                channel_command::BASE_VERSION
            } else {
                channel_command::RETENTION_VERSION
            };
            let command = encode_cursors(version, changes.into_iter());
            proposals.push(async move {
                let group = self.shards.wait_until_open(channel_group).await?;
                let proposed = if owner.is_some() {
                    channel_group.propose_in_order(command, 0).await?
                } else {
                    group.propose(command).await?
                };
                if proposed.response.is_empty() {
                    return Ok((shard, proposed.index));
                }
                match ChannelResult::read(&mut wk_link::codec::Reader::new(&proposed.response)) {
                    Ok(ChannelResult::Refused(refusal)) => Err(refusal),
                    _ => Err(RequestRefusal::unknown_outcome("answer of the state machine is broken")),
                }
            });
        }
        let mut applied = vec![0; if owner.is_some() { usize::from(self.shards.shard_count()) } else { 0 }];
        while let Some(result) = proposals.next().await {
            let (shard, index) = result?;
            if let Some(applied) = usize::try_from(shard).ok().and_then(|shard| applied.get_mut(shard)) {
                *applied = index;
            }
        }
        Ok(applied)
    }

    fn load_cursors(&self, scope: &DataDb, responder: PendingResponse, consumer: String) {
        let is_covered = |placement: &GroupPlacement| placement.buckets().take(1).all(|bucket| scope.covers(bucket));
        let groups = self.shards.channel_groups().iter();
        let placements: Vec<_> = groups.clone().map(|group| group.placement()).filter(is_covered).collect();
        let applied: Vec<u64> =
            groups.map(|group| if is_covered(&group.placement()) { group.applied_index() } else { 0 }).collect();
        self.submit_read(&self.read_pool, responder, move |db| {
            let mut cursors = Vec::new();
            for placement in placements {
                cursors.extend(channel_read::read_cursors(db, placement.group, placement.shard, &consumer)?);
            }
            Ok(ReplyResult::LoadCursors(pb::LoadCursorsReply { cursors, applied, stopped_groups: Vec::new() }))
        });
    }
}
