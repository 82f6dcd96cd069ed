//! `wk.cluster.v1.Data/Open`: batched requests, answered in any order.
//!
//! Each stream has one task. From the moment a request is read, it holds a place in the answer queue of the stream. So if a client does not read its
//! answers, no further requests are read. Appends, proposals and reads answer from callbacks. Only long polls and calls to several groups are
//! futures, and these run in the task of the stream.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::data_server::Data;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::client::FEATURES_HEADER;
use wk_types::Bucket;
use wk_types::features::{RETENTION, to_reply};

use super::reads;
use crate::answer::{Answer, Standing, StreamItem};
use crate::append::Appender;
use crate::browse;
use crate::channel::command::{CursorChange, encode_cursors};
use crate::channel::lasts::Lasts;
use crate::channel::{command as channel_command, read as messages};
use crate::error::Refusal;
use crate::ids::IdService;
use crate::limits::{CONSUMER_BYTES_MAX, CURSORS_MAX, JOURNAL_WAIT_MS_MAX, QUERIES_INLINE, REQUESTS_IN_FLIGHT, ROWS_INLINE};
use crate::metrics::{Metrics, REQUEST_KINDS, Refused};
use crate::node::Shards;
use crate::readers::Readers;
use crate::retention::{Removal, extent};
use crate::shard::readers::Positions;
use crate::shard::{events, news, read as metadata};

/// Parts of the node that requests need.
#[derive(Debug)]
pub struct Dispatch {
    pub shards: Shards,
    pub appender: Appender,
    pub ids: IdService,
    /// Threads for long reads.
    pub readers: Readers,
    /// Threads for reads of many channels.
    pub slow_readers: Readers,
    /// Threads for searches through all channels.
    pub searchers: Readers,
    /// Thread for lists by age, so that a page of them does not wait for a search.
    pub lister: Readers,
    /// Cached times for lists by age.
    pub ages: Arc<browse::Ages>,
    /// Cached read positions of members.
    pub positions: Arc<Positions>,
    /// Cached last sequence numbers of channels.
    pub lasts: Arc<Lasts>,
    pub removal: Removal,
    pub metrics: Metrics,
}

/// Work that continues after the request was read.
type Later = BoxFuture<'static, ()>;

#[derive(Debug, Clone)]
pub struct DataService {
    dispatch: Arc<Dispatch>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl DataService {
    /// Creates the service. Its streams run in `tasks` and end with `stop`.
    pub fn new(dispatch: Arc<Dispatch>, tasks: TaskTracker, stop: CancellationToken) -> Self {
        Self { dispatch, tasks, stop }
    }
}

#[tonic::async_trait]
impl Data for DataService {
    type OpenStream = ReceiverStream<StreamItem>;

    async fn open(&self, request: Request<Streaming<pb::Request>>) -> Result<Response<Self::OpenStream>, Status> {
        let (answers, stream) = mpsc::channel(REQUESTS_IN_FLIGHT);
        let serve = serve(Arc::clone(&self.dispatch), request.into_inner(), answers, self.stop.clone());
        self.tasks.spawn(serve);
        let mut response = Response::new(ReceiverStream::new(stream));
        response.metadata_mut().insert(FEATURES_HEADER, to_reply(self.dispatch.shards.features()).into());
        Ok(response)
    }
}

/// Reads one stream to its end.
async fn serve(dispatch: Arc<Dispatch>, mut requests: Streaming<pb::Request>, answers: mpsc::Sender<StreamItem>, stop: CancellationToken) {
    let mut later: FuturesUnordered<Later> = FuturesUnordered::new();
    loop {
        // Cancel-safe: a dropped reservation frees its place, and a message is received as a whole or not at all.
        let next = async {
            let place = answers.clone().reserve_owned().await.ok()?;
            // A broken stream is handled like a closed one: the client repeats its requests on the next stream.
            let request = requests.message().await.ok().flatten()?;
            Some((place, request))
        };
        // A request that is there without waiting has queued up behind others.
        let (mut next, mut is_queued) = (pin!(next), true);
        let next = poll_fn(|context| {
            let polled = next.as_mut().poll(context);
            is_queued &= polled.is_ready();
            polled
        });
        tokio::select! {
            next = next => match next {
                Some((place, request)) => later.extend(dispatch.request(request, place, is_queued)),
                None => break,
            },
            Some(()) = later.next(), if !later.is_empty() => {}
            () = stop.cancelled() => break,
        }
    }
}

impl Dispatch {
    /// Starts a request. Returns the future that finishes it, if there is one.
    ///
    /// Small reads of messages and conversations run on this thread, unless `is_queued`. Otherwise appends would wait behind the reads of all
    /// clients that come back at once.
    fn request(self: &Arc<Self>, request: pb::Request, place: mpsc::OwnedPermit<StreamItem>, is_queued: bool) -> Option<Later> {
        let open = match &request.op {
            Some(Op::Append(_) | Op::Propose(_) | Op::Clear(_) | Op::Delete(_) | Op::Import(_) | Op::Edit(_)) => self.metrics.writes_open(),
            _ => self.metrics.others_open(),
        };
        let standing = Standing {
            features: self.shards.features(),
            disk_short: self.appender.gate().disk_is_short(),
            content_epoch: self.shards.content_epoch(),
            last_change: self.shards.last_change().clone(),
        };
        let answer = Answer::new(request.id, place, open.clone(), standing);
        let Some(op) = request.op else {
            answer.refuse(&Refusal::rejected("request is empty"));
            return None;
        };
        self.metrics.requests.at(kind(&op)).inc();
        match op {
            Op::Append(request) => self.appender.append(&request, answer),
            Op::Lookup(request) if request.queries.len() <= QUERIES_INLINE => {
                answer.finish(reads::lookup(self.shards.db(), &request).map(ReplyResult::Lookup));
            }
            Op::Lookup(request) => {
                let readers = if reads::asks_heads(&request) { &self.slow_readers } else { &self.readers };
                self.read(readers, answer, move |db| reads::lookup(db, &request).map(ReplyResult::Lookup));
            }
            Op::Read(request) => {
                let is_inline = !is_queued && request.limit <= ROWS_INLINE;
                match is_inline.then(|| messages::range(&self.shards.db().in_memory(), &request)) {
                    Some(Ok(reply)) => answer.done(ReplyResult::Read(reply)),
                    _ => self.read(&self.readers, answer, move |db| messages::range(db, &request).map(ReplyResult::Read)),
                }
            }
            Op::News(request) => self.news(answer, request, is_queued),
            Op::Scan(request) => self.read(&self.readers, answer, move |db| metadata::scan(db, &request).map(ReplyResult::Scan)),
            Op::LoadCursors(request) => self.load_cursors(answer, request.consumer),
            Op::Propose(request) => self.propose(answer, request),
            Op::AllocIds(request) => return Some(Arc::clone(self).alloc_ids(answer, request).boxed()),
            Op::Journal(request) => return Some(Arc::clone(self).journal(answer, request).boxed()),
            Op::SaveCursors(request) => return Some(Arc::clone(self).save_cursors(answer, request).boxed()),
            Op::Clear(request) => return Some(Arc::clone(self).clear(answer, request).boxed()),
            Op::Delete(request) => return Some(Arc::clone(self).delete(answer, request).boxed()),
            Op::Import(request) => return Some(Arc::clone(self).import(answer, request).boxed()),
            Op::Edit(request) => return Some(Arc::clone(self).edit(answer, request).boxed()),
            Op::Edited(request) => self.read(&self.readers, answer, move |db| browse::edited(db, &request).map(ReplyResult::Edited)),
            Op::Search(_) => self.search(&self.searchers, answer, op),
            Op::Newest(_) => self.search(&self.lister, answer, op),
            Op::Channels(ref request) if request.newest && request.through.is_some() => self.search(&self.lister, answer, op),
            Op::Find(request) => {
                let searcher = Arc::clone(self);
                self.submit(&self.slow_readers, answer, move |db, answer| match browse::find_quickly(db, &request) {
                    Ok(None) => searcher.search(&searcher.searchers, answer, Op::Find(request)),
                    found => answer.finish(found.map(|reply| ReplyResult::Find(reply.unwrap_or_default()))),
                });
            }
            Op::Extent(request) => {
                let settings = Arc::clone(&self.removal.settings);
                self.read(&self.slow_readers, answer, move |db| extent(db, &settings, &request).map(ReplyResult::Extent));
            }
            Op::Readers(request) => {
                let positions = Arc::clone(&self.positions);
                self.read(&self.slow_readers, answer, move |db| positions.count(db, &request, Instant::now()).map(ReplyResult::Readers));
            }
            Op::Events(request) => self.read(&self.readers, answer, move |db| events::read(db, request).map(ReplyResult::Events)),
            Op::Spool(request) => self.read(&self.slow_readers, answer, reads::spool(request, self.appender.gate().clocks_differ())),
            slow => self.read(&self.slow_readers, answer, move |db| reads::slow(db, slow)),
        }
        None
    }

    /// Finds conversations with new messages. Answers at once if the rows are in memory and the request has not queued up.
    fn news(&self, answer: Answer, request: pb::NewsRequest, is_queued: bool) {
        match (!is_queued).then(|| news::news(&self.shards.db().in_memory(), &self.lasts, &request, ROWS_INLINE)) {
            Some(Ok(reply)) => answer.done(ReplyResult::News(reply)),
            _ => {
                let lasts = Arc::clone(&self.lasts);
                self.read(&self.slow_readers, answer, move |db| news::news(db, &lasts, &request, u32::MAX).map(ReplyResult::News));
            }
        }
    }

    /// Runs a search, unless the request has waited for too long.
    fn search(&self, readers: &Readers, answer: Answer, op: Op) {
        let (ages, asked) = (Arc::clone(&self.ages), Instant::now());
        self.read(readers, answer, move |db| reads::search(db, &ages, &op, asked));
    }

    /// Runs a read on a reader thread, and answers with its result.
    fn read(
        &self,
        readers: &Readers,
        answer: Answer,
        read: impl FnOnce(&wk_store::DataDb) -> Result<ReplyResult, Refusal> + Send + 'static,
    ) {
        self.submit(readers, answer, move |db, answer| answer.finish(read(db)));
    }

    /// Runs a job on a reader thread. The job sends the answer itself.
    fn submit(&self, readers: &Readers, answer: Answer, run: impl FnOnce(&wk_store::DataDb, Answer) + Send + 'static) {
        let db = self.shards.db().clone();
        // Shared with the job, so that the request can still be refused when the queue is full.
        let answer = Arc::new(parking_lot::Mutex::new(Some(answer)));
        let later = Arc::clone(&answer);
        let job = move || {
            let answer = later.lock().take();
            if let Some(answer) = answer {
                run(&db, answer);
            }
        };
        if let Err(refusal) = readers.submit(job) {
            self.metrics.refuse(Refused::Reader);
            if let Some(answer) = answer.lock().take() {
                answer.refuse(&refusal);
            }
        }
    }

    async fn alloc_ids(self: Arc<Self>, answer: Answer, request: pb::AllocIdsRequest) {
        let reply = self.ids.alloc(&request).await;
        if reply.is_ok() {
            self.metrics.ids.inc_by(request.made);
        }
        answer.finish(reply.map(ReplyResult::AllocIds));
    }

    async fn clear(self: Arc<Self>, answer: Answer, request: pb::ClearRequest) {
        answer.finish(self.removal.clear(request).await.map(ReplyResult::Clear));
    }

    async fn delete(self: Arc<Self>, answer: Answer, request: pb::FindRequest) {
        answer.finish(self.removal.delete(request).await.map(ReplyResult::Delete));
    }

    async fn journal(self: Arc<Self>, answer: Answer, request: pb::JournalRequest) {
        let outcome = self.journal_rows(request).await;
        answer.finish(outcome.map(ReplyResult::Journal));
    }

    async fn journal_rows(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, Refusal> {
        let channel = self.shards.channel_of_shard(request.group).ok_or_else(|| Refusal::rejected("no such group"))?;
        if !request.after_each.is_empty() && request.after_each.len() != request.buckets.len() {
            return Err(Refusal::rejected("after_each must have one index for each bucket"));
        }
        let after_each = request.after_each.iter().copied().chain(std::iter::repeat(0));
        let buckets = request.buckets.iter().zip(after_each).filter_map(|(bucket, after)| Some((u16::try_from(*bucket).ok()?, after)));
        let mut buckets: Vec<(u16, u64)> = buckets.collect();
        buckets.sort_unstable();
        let wait = Duration::from_millis(request.wait_ms.min(JOURNAL_WAIT_MS_MAX));
        let until = tokio::time::Instant::now() + wait;
        let mut journal = channel.journal().subscribe();
        let mut query = messages::JournalQuery {
            group: channel.place().group,
            after: request.after,
            limit: request.limit,
            buckets,
            bare: request.bare,
            changes: request.changes,
        };
        loop {
            // The applied index is read before the rows: all rows up to it are then visible.
            let applied = channel.applied();
            let (db, asked) = (self.shards.db().clone(), query.clone());
            let (entries, upto) = self.readers.read(move || messages::journal(&db, &asked, applied)).await?;
            query.after = upto;
            let newer = journal.wait_for(|index| *index > upto);
            if !entries.is_empty() || tokio::time::timeout_at(until, newer).await.is_err() {
                return Ok(pb::JournalReply { entries, upto, groups: u32::from(self.shards.count()) });
            }
        }
    }

    async fn save_cursors(self: Arc<Self>, answer: Answer, request: pb::SaveCursorsRequest) {
        let outcome = self.save_all(&request.cursors, request.owner.as_ref()).await;
        let reply = |applied| ReplyResult::SaveCursors(pb::SaveCursorsReply { applied });
        answer.finish(outcome.map(reply));
    }

    /// Saves cursors in all groups in parallel. With an owner, the commands go through the queues of the groups, after all appends that were accepted
    /// before. So once the cursors are saved, no append of an earlier owner is pending.
    async fn save_all(&self, cursors: &[pb::Cursor], owner: Option<&pb::Owner>) -> Result<Vec<u64>, Refusal> {
        if cursors.len() > CURSORS_MAX {
            return Err(Refusal::too_large("too many cursors"));
        }
        let mut by_group: std::collections::BTreeMap<u32, Vec<CursorChange<'_>>> = std::collections::BTreeMap::new();
        for cursor in cursors {
            if cursor.consumer.is_empty() || cursor.consumer.len() > CONSUMER_BYTES_MAX {
                return Err(Refusal::rejected("consumer name is empty or too long"));
            }
            let bucket = u16::try_from(cursor.bucket).map_err(|_| Refusal::rejected("bucket is out of range"))?;
            if let Some(owner) = owner {
                let bucket = Bucket::from_index(bucket).ok_or_else(|| Refusal::rejected("bucket is out of range"))?;
                self.appender.take_over(bucket, owner)?;
            }
            let change = CursorChange { consumer: &cursor.consumer, bucket, index: cursor.index, remove: cursor.remove };
            by_group.entry(cursor.group).or_default().push(change);
        }
        let mut saving = FuturesUnordered::new();
        for (shard, changes) in by_group {
            let channel = self.shards.channel_of_shard(shard).ok_or_else(|| Refusal::rejected("no such group"))?;
            // A group without data has no appends of an older owner, and a bucket gets its cursor with its first message. So there is nothing to
            // save, and the group need not be opened.
            let empty = owner.is_some() && !channel.is_started() && changes.iter().all(|change| change.index == 0);
            if empty || channel.group().is_none() && changes.iter().all(|change| change.remove) {
                continue;
            }
            let version = if self.shards.features() < RETENTION { channel_command::VERSION } else { channel_command::RETENTION_VERSION };
            let command = encode_cursors(version, changes.into_iter());
            saving.push(async move {
                let group = self.shards.opened(channel).await?;
                let proposed = if owner.is_some() { channel.in_order(command, 0).await? } else { group.propose(command).await? };
                if proposed.response.is_empty() {
                    return Ok((shard, proposed.index));
                }
                match channel_command::ChannelResult::read(&mut wk_link::codec::Reader::new(&proposed.response)) {
                    Ok(channel_command::ChannelResult::Refused(refusal)) => Err(refusal),
                    _ => Err(Refusal::unknown("answer of the state machine is broken")),
                }
            });
        }
        let mut applied = vec![0; if owner.is_some() { usize::from(self.shards.count()) } else { 0 }];
        while let Some(saved) = saving.next().await {
            let (shard, index) = saved?;
            if let Some(applied) = usize::try_from(shard).ok().and_then(|shard| applied.get_mut(shard)) {
                *applied = index;
            }
        }
        Ok(applied)
    }

    fn load_cursors(self: &Arc<Self>, answer: Answer, consumer: String) {
        let applied: Vec<u64> = self.shards.channels().iter().map(|channel| channel.applied()).collect();
        let places: Vec<_> = self.shards.channels().iter().map(|channel| channel.place()).collect();
        self.read(&self.readers, answer, move |db| {
            let mut cursors = Vec::new();
            for place in places {
                cursors.extend(messages::cursors(db, place.group, place.shard, &consumer)?);
            }
            Ok(ReplyResult::LoadCursors(pb::LoadCursorsReply { cursors, applied }))
        });
    }
}

/// Index of a request's kind in [`REQUEST_KINDS`].
fn kind(op: &Op) -> usize {
    let index = match op {
        Op::Append(_) => 0,
        Op::Lookup(_) => 1,
        Op::Read(_) => 2,
        Op::Propose(_) => 3,
        Op::AllocIds(_) => 4,
        Op::Journal(_) => 5,
        Op::SaveCursors(_) => 6,
        Op::Scan(_) => 7,
        Op::LoadCursors(_) => 8,
        Op::Conversations(_) => 9,
        Op::Recent(_) => 10,
        Op::Owed(_) => 11,
        Op::Channels(_) => 12,
        Op::Rows(_) => 13,
        Op::Find(_) => 14,
        Op::Search(_) => 15,
        Op::Spool(_) => 16,
        Op::Events(_) => 17,
        Op::Dead(_) => 18,
        Op::Clear(_) => 19,
        Op::Delete(_) => 20,
        Op::Extent(_) => 21,
        Op::Import(_) => 22,
        Op::Newest(_) => 23,
        Op::Edit(_) => 24,
        Op::Edited(_) => 25,
        Op::Readers(_) => 26,
        Op::News(_) => 27,
        Op::Current(_) => 28,
    };
    debug_assert!(index < REQUEST_KINDS.len(), "every kind has a series");
    index
}
