//! Carries out requests on a node that has other nodes, along their [`Route`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, join_all};
use tokio::sync::mpsc;
use tokio::time::sleep;
use wk_cluster_peer::ForwardHandler;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::{channel_group_id, shard_of_group, slot_group_id};
use wk_cluster_state::metadata::conversation_sync::is_reused_uid;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::GroupId;

use super::data::PendingWork;
use super::overdue::LocalRead;
use super::{Dispatcher, reads};
use crate::limits::{
    BARRIER_TIMEOUT, CLAIM_LEADERSHIP_TIMEOUT, CURSORS_PER_SAVE_MAX, LEADER_POLL_INTERVAL, PARTIAL_BARRIER_TIMEOUT,
};
use crate::response::{PendingResponse, into_outcome};
use crate::routing::{Barrier, ReadSet, Route, Sharding, groups_of, reads_global_settings};

impl Dispatcher {
    /// Starts a request of a local daemon. Returns the future that finishes it, if there is one.
    pub(super) fn route(
        self: &Arc<Self>,
        barrier: &Arc<Barrier>,
        op: Op,
        responder: PendingResponse,
        is_backlogged: bool,
    ) -> Option<PendingWork> {
        let this = Arc::clone(self);
        let barrier = Arc::clone(barrier);
        let work = match Route::of(&op, Sharding::new(self.shards.shard_count())) {
            Route::Local => return self.execute(op, responder, is_backlogged),
            Route::Journal(shard) if self.can_read(&[shard]) => return self.execute(op, responder, is_backlogged),
            Route::Read(read_set) if self.leaves_out_shards(&op) => {
                async move { responder.finish(this.read_working_shards(op, read_set).await) }.boxed()
            }
            Route::Read(read_set)
                if reads_global_settings(&op) && groups_of(&read_set).any(|group| self.shards.is_stopped(group)) =>
            {
                return self.execute(op, responder, is_backlogged);
            }
            Route::Read(read_set) => {
                let pin = self.shards.pin_replicas();
                if !self.can_read(&read_set.messages) {
                    return Some(async move { responder.finish(this.gather(&barrier, op).await) }.boxed());
                }
                let groups = barrier.unleased_groups(&read_set);
                let responder = responder.with_pin(pin);
                let read = LocalRead { op, shards: read_set.messages, scope: None, is_backlogged };
                if groups.is_empty() {
                    return self.start_read(read, responder);
                }
                async move {
                    let Op::ConversationSync(request) = &read.op else {
                        return this.read_after_barrier(&barrier, groups, read, responder).await;
                    };
                    match this.pass_sync_barrier(&barrier, request, read.shards.clone()).await {
                        Ok(()) => this.read_to_end(read, responder).await,
                        Err(refusal) => responder.refuse(&refusal),
                    }
                }
                .boxed()
            }
            Route::Journal(_) => async move { responder.finish(this.gather(&barrier, op).await) }.boxed(),
            Route::Claim(shards) => this.claim_as_leader(shards, op, responder).boxed(),
            Route::ChannelLeader(shard) => this.change_messages(shard, op, responder).boxed(),
            Route::Split => async move { responder.finish(this.run_parts(&barrier, op).await) }.boxed(),
        };
        Some(work)
    }

    /// Waits for the metadata that a conversation sync reads, and for the messages of these shards.
    pub(super) async fn pass_sync_barrier(
        &self,
        barrier: &Barrier,
        request: &pb::ConversationSyncRequest,
        messages: Vec<u16>,
    ) -> Result<(), RequestRefusal> {
        let shard_count = self.shards.shard_count();
        barrier.pass(&ReadSet::with_user(shard_count, &request.uid, messages), BARRIER_TIMEOUT).await?;
        if is_reused_uid(self.shards.db(), request)? {
            barrier.pass(&ReadSet::with_all_metadata(shard_count, Vec::new()), BARRIER_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Whether a read covers only the shards that have a quorum.
    fn leaves_out_shards(&self, op: &Op) -> bool {
        match op {
            Op::LoadCursors(request) => request.partial,
            Op::Spool(request) => request.all_nodes && !self.shards.conditions().stopped_flags().is_empty(),
            _ => false,
        }
    }

    async fn execute_to_end(self: &Arc<Self>, op: Op, responder: PendingResponse, is_backlogged: bool) {
        if let Some(work) = self.execute(op, responder, is_backlogged) {
            work.await;
        }
    }

    /// Whether this node can read the messages of all these shards.
    pub(super) fn can_read(&self, shards: &[u16]) -> bool {
        let members = self.shards.cluster_state().members();
        shards.iter().all(|shard| self.shards.can_read(&members, *shard))
    }

    /// Carries out a part of a read with the local replicas. Lists and searches cover only `shards`.
    pub(super) async fn read_here(self: Arc<Self>, op: Op, shards: Vec<u16>) -> pb::Reply {
        let (reply_tx, mut reply_rx) = mpsc::channel(1);
        // The sender is consumed first, so that the wait below also ends without a barrier.
        if let Ok(permit) = reply_tx.try_reserve_owned()
            && let Some(barrier) = &self.barrier
        {
            let responder = self.new_responder(0, Some(&op), permit);
            let shard_count = self.shards.shard_count();
            match Route::of(&op, Sharding { count: shard_count, scope: Some(&shards) }) {
                Route::Journal(shard) if self.can_read(&[shard]) => self.execute_to_end(op, responder, false).await,
                Route::Read(read_set) => {
                    let responder = responder.with_pin(self.shards.pin_replicas());
                    let scope = if reads::is_list(&op) {
                        Some(self.shards.db().with_scope(|bucket| shards.contains(&(bucket.index() % shard_count))))
                    } else {
                        None
                    };
                    let groups = barrier.unleased_groups(&read_set);
                    let read = LocalRead { op, shards: read_set.messages, scope, is_backlogged: false };
                    match self.can_read(&read.shards) {
                        true => self.read_after_barrier(barrier, groups, read, responder).await,
                        false => responder.refuse(&RequestRefusal::no_leader()),
                    }
                }
                _ => responder.refuse(&RequestRefusal::no_leader()),
            }
        }
        reply_rx.recv().await.unwrap_or_default()
    }

    async fn read_after_barrier(
        self: &Arc<Self>,
        barrier: &Barrier,
        groups: Vec<GroupId>,
        read: LocalRead,
        responder: PendingResponse,
    ) {
        let is_partial = matches!(&read.op, Op::Lookup(request) if request.partial);
        let limit = if is_partial { barrier.with_round_trips(PARTIAL_BARRIER_TIMEOUT) } else { BARRIER_TIMEOUT };
        let failed_shards = if groups.is_empty() { Vec::new() } else { barrier.wait(groups, limit).await };
        if failed_shards.is_empty() {
            self.read_to_end(read, responder).await;
        } else {
            // Older data are never returned instead, because a client would then miss messages for good.
            self.refuse_shards(read.op, failed_shards, RequestRefusal::no_leader(), responder);
        }
    }

    async fn read_to_end(self: &Arc<Self>, read: LocalRead, responder: PendingResponse) {
        if let Some(work) = self.start_read(read, responder) {
            work.await;
        }
    }

    /// Refuses a read that needs these shards. Of a partial lookup, only their queries are refused.
    pub(super) fn refuse_shards(&self, op: Op, shards: Vec<u16>, refusal: RequestRefusal, responder: PendingResponse) {
        let Op::Lookup(request @ pb::LookupRequest { partial: true, .. }) = op else {
            return responder.refuse(&refusal);
        };
        let shard_count = self.shards.shard_count();
        self.submit_read(&self.read_pool, responder, move |db| {
            let mut reply = reads::lookup(db, &request)?;
            for (query, answer) in request.queries.iter().zip(&mut reply.results) {
                if shards.contains(&Sharding::new(shard_count).of_query(query)) {
                    *answer = pb::QueryResult { error: Some(refusal.to_proto()), ..pb::QueryResult::default() };
                }
            }
            Ok(ReplyResult::Lookup(reply))
        });
    }

    /// A worker learns of its new buckets a moment before its node leads their groups.
    async fn claim_as_leader(self: Arc<Self>, shards: Vec<u16>, op: Op, responder: PendingResponse) {
        let deadline = Instant::now() + CLAIM_LEADERSHIP_TIMEOUT;
        while !shards.iter().all(|shard| self.shards.has_lease(channel_group_id(*shard))) && Instant::now() < deadline {
            sleep(LEADER_POLL_INTERVAL).await;
        }
        self.execute_to_end(op, responder, false).await;
    }

    async fn change_messages(self: Arc<Self>, shard: u16, op: Op, responder: PendingResponse) {
        let outcome = self.run_on_leader(channel_group_id(shard), op).await;
        if !self.can_read(&[shard]) {
            self.shards.last_change().record_remote(unix_ms());
        }
        responder.finish(outcome);
    }

    async fn run_on_leader(self: &Arc<Self>, group: GroupId, op: Op) -> Result<ReplyResult, RequestRefusal> {
        let run_locally = || Arc::clone(self).run_as_leader(op.clone()).map(into_outcome);
        self.forwarder.run_on_leader(group, &op, run_locally).await
    }

    /// Splits a request by shard, and carries out the parts on their leaders. The reply is that of the first part, or
    /// the first refusal.
    async fn run_parts(self: &Arc<Self>, barrier: &Barrier, op: Op) -> Result<ReplyResult, RequestRefusal> {
        let (parts, empty_reply) = match op {
            Op::Propose(request) => {
                let empty_reply = ReplyResult::Propose(pb::ProposeReply::default());
                let parts = self.split_proposal(request)?;
                if let [(group, request)] = parts.as_slice()
                    && self.is_noop_ack(request)
                    && (self.shards.has_lease(*group) || barrier.wait(vec![*group], BARRIER_TIMEOUT).await.is_empty())
                    && self.is_noop_ack(request)
                {
                    return Ok(empty_reply);
                }
                (parts.into_iter().map(|(group, request)| (group, Op::Propose(request))).collect(), empty_reply)
            }
            Op::SaveCursors(request) => {
                (self.split_cursors(request.cursors)?, ReplyResult::SaveCursors(pb::SaveCursorsReply::default()))
            }
            _ => return Err(RequestRefusal::rejected("request cannot be split")),
        };
        let outcomes = join_all(parts.into_iter().map(|(group, op)| self.run_on_leader(group, op))).await;
        let replies: Vec<ReplyResult> = outcomes.into_iter().collect::<Result<_, _>>()?;
        Ok(replies.into_iter().next().unwrap_or(empty_reply))
    }

    /// Splits the commands by shard, keeping their order. The part with the first command comes first.
    fn split_proposal(
        &self,
        request: pb::ProposeRequest,
    ) -> Result<Vec<(GroupId, pb::ProposeRequest)>, RequestRefusal> {
        let (first_shard, by_shard) = self.split_by_shard(request)?;
        let mut parts: Vec<(u16, Vec<pb::Command>)> = by_shard.into_iter().collect();
        parts.sort_by_key(|(shard, _)| *shard != first_shard);
        Ok(parts.into_iter().map(|(shard, commands)| (slot_group_id(shard), pb::ProposeRequest { commands })).collect())
    }

    fn split_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<Vec<(GroupId, Op)>, RequestRefusal> {
        if cursors.len() > CURSORS_PER_SAVE_MAX {
            return Err(RequestRefusal::too_large("too many cursors"));
        }
        let mut by_group: BTreeMap<GroupId, Vec<pb::Cursor>> = BTreeMap::new();
        for cursor in cursors {
            let group =
                self.shards.channel_group_at(cursor.group).ok_or_else(|| RequestRefusal::rejected("no such group"))?;
            by_group.entry(group.placement().group).or_default().push(cursor);
        }
        let mut ops = Vec::with_capacity(by_group.len());
        for (group, cursors) in by_group {
            ops.push((group, Op::SaveCursors(pb::SaveCursorsRequest { cursors, owner: None })));
        }
        Ok(ops)
    }

    /// Carries out a write of one shard, without forwarding it. Writes may read first, so that needs a barrier.
    async fn run_as_leader(self: Arc<Self>, op: Op) -> pb::Reply {
        let (reply_tx, mut reply_rx) = mpsc::channel(1);
        // The sender is consumed first, so that the wait below also ends without a barrier.
        if let Ok(permit) = reply_tx.try_reserve_owned()
            && let Some(barrier) = &self.barrier
        {
            let responder = self.new_responder(0, Some(&op), permit).with_pin(self.shards.pin_replicas());
            let shard_count = self.shards.shard_count();
            let groups = match (&op, Route::of(&op, Sharding::new(shard_count))) {
                // These also read the state of streams, which is kept in other shards.
                (Op::Delete(_) | Op::Clear(_), Route::ChannelLeader(shard)) => {
                    barrier.unleased_groups(&ReadSet::with_all_metadata(shard_count, vec![shard]))
                }
                (_, Route::ChannelLeader(shard)) => barrier.unleased_groups(&ReadSet::both(vec![shard])),
                (Op::Propose(request), _) if self.is_noop_ack(request) => {
                    let parts = self.split_proposal(request.clone()).unwrap_or_default();
                    parts.into_iter().map(|(group, _)| group).filter(|group| !self.shards.has_lease(*group)).collect()
                }
                _ => Vec::new(),
            };
            if groups.is_empty()
                || barrier.wait(groups, barrier.with_round_trips(PARTIAL_BARRIER_TIMEOUT)).await.is_empty()
            {
                self.execute_to_end(op, responder, false).await;
            } else {
                responder.refuse(&RequestRefusal::no_leader());
            }
        }
        reply_rx.recv().await.unwrap_or_default()
    }
}

impl ForwardHandler for Dispatcher {
    fn serve_forwarded(self: Arc<Self>, request: pb::Request) -> BoxFuture<'static, pb::Reply> {
        match request.op.filter(|op| matches!(Route::of(op, Sharding::new(1)), Route::Split | Route::ChannelLeader(_)))
        {
            Some(op) => self.run_as_leader(op).boxed(),
            None => {
                let error = Some(RequestRefusal::rejected("request cannot be forwarded").to_proto());
                std::future::ready(pb::Reply { error, ..pb::Reply::default() }).boxed()
            }
        }
    }

    fn serve_read(self: Arc<Self>, request: pb::Request, shards: Vec<u16>) -> BoxFuture<'static, pb::Reply> {
        match request.op {
            Some(op) => self.read_here(op, shards).boxed(),
            None => self.serve_forwarded(request),
        }
    }

    fn overdue_for(&self, group: GroupId) -> Option<Duration> {
        let shard = shard_of_group(group).filter(|shard| channel_group_id(*shard) == group)?;
        let leadership = self.overdue.leadership(shard)?;
        leadership.overdue_since().map(|since| since.elapsed())
    }
}
