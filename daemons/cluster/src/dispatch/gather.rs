//! Reads that need messages of which this node has no replica. Each part goes to the owner of its shards.
//!
//! | Request | How it is split |
//! |---|---|
//! | about one channel; the journal of one shard | not at all |
//! | lookups, newest messages of many channels | by item; the responses are put back in order |
//! | conversations | this node reads them, and the nodes with their channels return the new messages |
//! | totals of unread messages | each node counts in its channels; the counts are added |
//! | lists of channels, searches | a page from each node; the merged page ends where the first incomplete one ends |
//!
//! While an owner is not available, the read is repeated for 10 s.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, join_all};
use tokio::time::sleep;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::channel_group_id;
use wk_cluster_state::metadata::conversation_sync::SyncCandidates;
use wk_cluster_state::query::{self, SearchMode};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::requests::ExpiryWait;
use wk_types::NodeId;

use super::Dispatcher;
use crate::limits::{
    BARRIER_TIMEOUT, INLINE_ROWS_MAX, JOURNAL_WAIT_MS_MAX, PARTIAL_READ_TIMEOUT, REMOTE_READ_RETRY_DELAY,
};
use crate::response::into_outcome;
use crate::routing::split::{self, Part};
use crate::routing::{Barrier, ReadSet, Route, Sharding};

type Outcome = Result<ReplyResult, RequestRefusal>;

impl Dispatcher {
    /// Carries out a read on the nodes that have its messages.
    pub(super) async fn gather(self: &Arc<Self>, barrier: &Barrier, op: Op) -> Outcome {
        let time_limit = match &op {
            Op::Lookup(request) if request.partial => barrier.with_round_trips(PARTIAL_READ_TIMEOUT),
            Op::Journal(request) => BARRIER_TIMEOUT + Duration::from_millis(request.wait_ms.min(JOURNAL_WAIT_MS_MAX)),
            op if ExpiryWait::of(op) == Some(ExpiryWait::Read) => BARRIER_TIMEOUT + ExpiryWait::Read.limit(),
            _ => BARRIER_TIMEOUT,
        };
        let deadline = Instant::now() + time_limit;
        match op {
            Op::ConversationSync(request) => self.gather_conversations(barrier, request, deadline).await,
            Op::Search(request) => self.gather_search(request, deadline).await.map(ReplyResult::Search),
            op => self.read_everywhere(op, deadline).await,
        }
    }

    /// Reads the cursors or the spool of those shards that have a quorum.
    pub(super) async fn read_working_shards(self: Arc<Self>, op: Op, read_set: ReadSet) -> Outcome {
        let is_stopped = |shard: &u16| self.shards.conditions().is_stopped(*shard);
        let (stopped, working): (Vec<u16>, Vec<u16>) =
            read_set.metadata.iter().chain(&read_set.messages).copied().partition(is_stopped);
        if read_set.messages.is_empty() {
            return into_outcome(self.read_here(op, working).await);
        }
        let mut reply = self.read_shards(&op, &working, Instant::now() + BARRIER_TIMEOUT).await?;
        if let ReplyResult::LoadCursors(reply) = &mut reply {
            reply.stopped_groups = stopped.into_iter().map(u32::from).collect();
        }
        Ok(reply)
    }

    async fn read_everywhere(self: &Arc<Self>, op: Op, deadline: Instant) -> Outcome {
        let shard_count = self.shards.shard_count();
        let shards = match Route::of(&op, Sharding::new(shard_count)) {
            Route::Read(read_set) => split::shards_to_read(&op, shard_count, read_set.messages),
            Route::Journal(shard) => vec![shard],
            _ => return Err(RequestRefusal::rejected("request is not a read")),
        };
        self.read_shards(&op, &shards, deadline).await
    }

    /// Reads these shards. While their node is not available, the read is repeated, and split again if the shards have
    /// got different owners.
    fn read_shards<'a>(
        self: &'a Arc<Self>,
        op: &'a Op,
        shards: &'a [u16],
        deadline: Instant,
    ) -> BoxFuture<'a, Outcome> {
        let local_id = self.shards.groups().node();
        let shard_count = self.shards.shard_count();
        let read_part = move |shards: Vec<u16>| async move {
            let outcome = self.read_shards(&split::restrict(op, shard_count, &shards), &shards, deadline).await;
            Part { shards, outcome }
        };
        let may_retry = !matches!(op, Op::Lookup(request) if request.partial);
        async move {
            loop {
                let by_host = self.group_by_host(shards);
                if by_host.len() > 1 {
                    return split::merge(op, shard_count, join_all(by_host.into_values().map(read_part)).await);
                }
                let outcome = match by_host.into_keys().find(|host| *host != local_id) {
                    Some(host) => self.forwarder.read_on(host, op, shards, deadline).await,
                    None => into_outcome(Arc::clone(self).read_here(op.clone(), shards.to_vec()).await),
                };
                let is_stopped = || shards.iter().any(|shard| self.shards.conditions().is_stopped(*shard));
                let is_transient = outcome.as_ref().is_err_and(RequestRefusal::is_no_leader) && !is_stopped();
                if !may_retry || !is_transient || Instant::now() >= deadline {
                    return outcome;
                }
                sleep(REMOTE_READ_RETRY_DELAY).await;
            }
        }
        .boxed()
    }

    /// The node that reads each shard: this one if it can, and otherwise the shard's owner.
    fn group_by_host(&self, shards: &[u16]) -> BTreeMap<NodeId, Vec<u16>> {
        let members = self.shards.cluster_state().members();
        let mut by_host = BTreeMap::<_, Vec<u16>>::new();
        for shard in shards {
            let host = match members.preferred_leader(channel_group_id(*shard)) {
                Some(owner) if !self.shards.can_read(&members, *shard) => owner,
                _ => self.shards.groups().node(),
            };
            by_host.entry(host).or_default().push(*shard);
        }
        by_host
    }

    /// Reads the conversations here, and asks the nodes with their channels for the new messages.
    async fn gather_conversations(
        self: &Arc<Self>,
        barrier: &Barrier,
        request: pb::ConversationSyncRequest,
        deadline: Instant,
    ) -> Outcome {
        self.pass_sync_barrier(barrier, &request, Vec::new()).await?;
        let db = self.shards.db().clone();
        let candidates = match SyncCandidates::find(&db.memory_only(), &request, INLINE_ROWS_MAX) {
            Ok(candidates) => candidates,
            Err(_) => self.slow_read_pool.read(move || SyncCandidates::find(&db, &request, u32::MAX)).await?,
        };
        match self.read_everywhere(Op::Changed(candidates.to_request()), deadline).await? {
            ReplyResult::Changed(changed) => candidates.to_reply(changed).map(ReplyResult::ConversationSync),
            _ => Err(RequestRefusal::mismatched_reply()),
        }
    }

    /// Runs the steps of a search one after the other, each on all nodes.
    async fn gather_search(
        self: &Arc<Self>,
        mut request: pb::SearchRequest,
        deadline: Instant,
    ) -> Result<pb::SearchReply, RequestRefusal> {
        match (SearchMode::of(&request), request.cursor.clone()) {
            (SearchMode::Id, _) if request.channel.is_none() => {
                // The slow second pass must not run on any node if another one has found the message.
                let started = Instant::now();
                let first_pass = pb::SearchRequest { assume_synced_clocks: Some(true), ..request.clone() };
                let reply = self.search_everywhere(first_pass, deadline).await?;
                if !reply.messages.is_empty() || reply.next.is_some() {
                    return Ok(reply);
                }
                let remaining = query::search_timeout(&request).saturating_sub(started.elapsed());
                request.timeout_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX).max(1);
                let second_pass = pb::SearchRequest { assume_synced_clocks: Some(false), ..request };
                let reply = self.search_everywhere(second_pass, deadline).await?;
                return Ok(pb::SearchReply { next: None, ..reply });
            }
            (SearchMode::Scan, Some(from)) => {
                let channel = from.channel.clone().or_else(|| request.channel.clone());
                let lookup = pb::SearchRequest { channel, limit: 0, ..request.clone() };
                let found = self.search_everywhere(lookup, deadline).await?.sort_keys.pop();
                request.start = Some(found.unwrap_or_else(|| query::estimate_search_key(&from)));
            }
            (SearchMode::Locate, _) => return Err(RequestRefusal::rejected("limit is out of range")),
            _ => request.cursor = None,
        }
        self.search_everywhere(request, deadline).await
    }

    async fn search_everywhere(
        self: &Arc<Self>,
        request: pb::SearchRequest,
        deadline: Instant,
    ) -> Result<pb::SearchReply, RequestRefusal> {
        match self.read_everywhere(Op::Search(request), deadline).await? {
            ReplyResult::Search(reply) => Ok(reply),
            _ => Err(RequestRefusal::mismatched_reply()),
        }
    }
}
