//! Removes messages through the raft log of their channel, so that every copy loses the same ones. This also works while the disk is full.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::try_join_all;
use wk_link::record::{Edited, Message, Stored, encode_changed, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_rpc::clock::unix_ms;
use wk_store::{DataDb, StoreError};
use wk_telemetry::CounterVec;
use wk_types::features::{CHANGES, RETENTION};

use super::plan::{Due, old_until};
use super::streams::Forgotten;
use super::temporary::Unused;
use super::{Settings, streams};
use crate::append::ChannelGroup;
use crate::browse::{self, Log};
use crate::channel::command::{Delete, Forget, Remains, encode_delete, encode_forget, encode_recorded_delete, encode_trims, read_removed};
use crate::channel::read::{channel, channel_type};
use crate::error::Refusal;
use crate::limits::{COMMANDS_MAX, TRIMS_MAX};
use crate::metrics::RetentionMetrics;
use crate::node::Shards;
use crate::readers::Readers;
use crate::shard::command::{Command, check_propose, read_answer};

/// Reason for a removal, in the order of the metric's labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Why {
    /// The messages are over a limit.
    Limit = 0,
    /// A backend has asked for it.
    Request = 1,
}

/// Flag in the `setting` field of a message: it is a stream, so it has events.
const STREAM: u8 = 2;

/// Removes messages. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Removal {
    pub shards: Shards,
    pub readers: Readers,
    /// Counts removed messages, by `Why`.
    pub removed: CounterVec,
    /// Configured limits.
    pub settings: Arc<Settings>,
}

impl Removal {
    pub fn new(shards: &Shards, readers: &Readers, settings: &Settings, metrics: &RetentionMetrics) -> Self {
        let settings = Arc::new(settings.clone());
        Self { shards: shards.clone(), readers: readers.clone(), removed: metrics.removed.clone(), settings }
    }

    /// Removes the oldest messages of channels in one group. Their events are removed first, so that no event outlives its message.
    ///
    /// # Errors
    /// [`Refusal`]. Some of the messages may be removed.
    pub(super) async fn trim(&self, group: &Arc<ChannelGroup>, due: &[Due], why: Why) -> Result<u64, Refusal> {
        let mut removed = 0;
        for part in due.chunks(TRIMS_MAX) {
            self.forget_streams(part.iter().flat_map(|due| &due.events)).await?;
            let trims = part.iter().map(Due::trim).collect::<Result<Vec<_>, Refusal>>()?;
            removed += self.propose(group, encode_trims(&trims), why).await?;
        }
        Ok(removed)
    }

    /// Removes a temporary channel, unless it is in use again: first its members, then its messages.
    ///
    /// # Errors
    /// [`Refusal`]. The next walk continues.
    pub(super) async fn expire(&self, group: &Arc<ChannelGroup>, unused: Unused, since_s: i64) -> Result<u64, Refusal> {
        let expire = pb::Expire { channel: Some(unused.channel.clone()), since_ms: since_s * 1000 };
        let change = pb::command::Change::Expire(expire);
        self.change(vec![pb::Command { routing_id: unused.channel.id.clone(), change: Some(change) }]).await?;
        let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(unused.channel.clone()) };
        let mut removed = 0;
        if crate::shard::read::count(self.shards.db(), &list)? == 0 {
            for (id, last_seq, message_ids) in unused.logs {
                let forget = Forget { kind: channel_type(&unused.channel)?, id: &id, last_seq, message_ids };
                removed += self.propose(group, encode_forget(&forget), Why::Limit).await?;
            }
        }
        Ok(removed)
    }

    async fn propose(&self, group: &Arc<ChannelGroup>, command: bytes::Bytes, why: Why) -> Result<u64, Refusal> {
        let proposed = self.shards.opened(group).await?.propose(command).await;
        self.shards.last_change().record(unix_ms());
        let removed = read_removed(&proposed?.response)?;
        self.removed.at(why as usize).inc_by(removed);
        Ok(removed)
    }

    /// Removes the events of streams whose messages are about to be removed.
    async fn forget_streams(&self, streams: impl Iterator<Item = &Forgotten>) -> Result<(), Refusal> {
        let may_close = self.shards.features() >= CHANGES;
        self.change(streams.flat_map(|stream| stream.commands(may_close)).collect()).await
    }

    /// Changes metadata of any shards.
    async fn change(&self, commands: Vec<pb::Command>) -> Result<(), Refusal> {
        for part in commands.chunks(COMMANDS_MAX) {
            let mut shards: BTreeMap<u16, (wk_types::Bucket, Vec<pb::Command>)> = BTreeMap::new();
            let buckets = check_propose(&pb::ProposeRequest { commands: part.to_vec() })?;
            for (bucket, command) in buckets.into_iter().zip(part) {
                let shard = self.shards.layout().shard_of(bucket.index());
                shards.entry(shard).or_insert_with(|| (bucket, Vec::new())).1.push(command.clone());
            }
            let now_ms = unix_ms();
            try_join_all(shards.into_values().map(async |(bucket, commands)| {
                let command = Command { now_ms, request: pb::ProposeRequest { commands } };
                let proposed = self.shards.slot_group(bucket)?.propose(command.encode()).await?;
                read_answer(&proposed.response).map(drop)
            }))
            .await?;
        }
        Ok(())
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.shards.features() < RETENTION {
            return Err(Refusal::not_ready("deletion comes 10 minutes after the upgrade"));
        }
        Ok(())
    }

    /// Removes the oldest messages of a channel on request of a backend.
    pub async fn clear(&self, request: pb::ClearRequest) -> Result<pb::RemovedReply, Refusal> {
        self.check()?;
        let (db, now_s) = (self.shards.db().clone(), unix_ms() / 1000);
        let Some(due) = self.readers.read(move || below(&db, request, now_s)).await? else { return Ok(pb::RemovedReply::default()) };
        let messages = self.trim(self.shards.channel(due.bucket), &[due], Why::Request).await?;
        Ok(pb::RemovedReply { messages })
    }

    /// Removes single messages of a channel on request of a backend.
    ///
    /// # Errors
    /// [`Refusal`]. Some of the messages may be removed.
    pub async fn delete(&self, mut request: pb::FindRequest) -> Result<pb::RemovedReply, Refusal> {
        self.check()?;
        let mut messages = 0;
        loop {
            let (db, asked, now_ms) = (self.shards.db().clone(), request.clone(), unix_ms());
            let found = self.readers.read(move || Deletion::of(&db, &asked, now_ms)).await?;
            if !found.messages.is_empty() {
                let id = &found.channel.id;
                let bucket = crate::shard::keys::bucket(id);
                self.forget_streams(found.events.iter()).await?;
                let delete = Delete { kind: channel_type(&found.channel)?, id, messages: found.messages };
                let command = if self.shards.features() < CHANGES {
                    encode_delete(&delete)
                } else {
                    encode_recorded_delete(&delete, &Remains { now_ms, records: &found.remains })
                };
                messages += self.propose(self.shards.channel(bucket), command, Why::Request).await?;
            }
            if !forget_done(&mut request, found.done) {
                return Ok(pb::RemovedReply { messages });
            }
        }
    }
}

/// Finds the messages that a request removes.
fn below(db: &DataDb, request: pb::ClearRequest, now_s: i64) -> Result<Option<Due>, Refusal> {
    use pb::clear_request::Before;
    let reference = request.channel.ok_or_else(|| Refusal::rejected("request has no channel"))?;
    let (bucket, Some(row)) = channel(db, &reference)? else { return Ok(None) };
    let log = Log { db, bucket, row };
    let first = match request.before {
        Some(Before::Seq(seq)) => seq,
        Some(Before::Second(second)) => old_until(&log, second)?,
        None => row.last_seq + 1,
    };
    Ok(Due::below(&log, reference, first, now_s, &streams::open(db)?)?)
}

/// Messages that a request wants to delete.
struct Deletion {
    channel: pb::ChannelRef,
    /// Sequence number and id of each message.
    messages: Vec<(u64, i64)>,
    /// See [`Remains::records`].
    remains: BytesMut,
    /// Streams of the messages.
    events: Vec<Forgotten>,
    /// Number of sequence numbers, ids and client numbers in the request that were handled.
    done: usize,
}

impl Deletion {
    fn of(db: &DataDb, request: &pb::FindRequest, now_ms: i64) -> Result<Self, Refusal> {
        let reply = browse::find(db, request)?;
        let mut rows = Stored::read_all(&reply.records).map_err(|_| StoreError::Shape { what: "message row" })?;
        // A request may name the same message in several ways.
        rows.sort_unstable_by_key(|row| row.message_seq);
        rows.dedup_by_key(|row| row.message_seq);
        let channel = request.channel.clone().unwrap_or_default();
        let (mut remains, mut events) = (BytesMut::new(), Vec::new());
        for row in &rows {
            Stored::encode_from_row(&mut remains, row.message_seq, &without_payload(row, now_ms));
            if row.message.setting & STREAM != 0 && !row.message.client_msg_no.is_empty() {
                events.extend(streams::of_deleted(db, &channel, &row.message)?);
            }
        }
        Ok(Self {
            messages: rows.iter().map(|row| (row.message_seq, row.message.message_id)).collect(),
            remains,
            events,
            done: usize::try_from(reply.done).unwrap_or(usize::MAX),
            channel,
        })
    }
}

/// Encodes the last version of a deleted message as a `msg` row.
fn without_payload(stored: &Stored<'_>, now_ms: i64) -> Vec<u8> {
    let mut message = BytesMut::from(encode_changed(&Message { payload: &[], ..stored.message }, Some(0)));
    let time_ms = stored.edited.map_or(now_ms, |edited| now_ms.max(edited.time_ms + 1));
    Edited { version: stored.version().saturating_add(1), time_ms, request: 0, change: pb::MessageChange::Delete }.encode(&mut message);
    encode_row(stored.timestamp_s, &message)
}

/// Removes the first `done` items from a request, because they were handled. Returns false if no item is left.
fn forget_done(request: &mut pb::FindRequest, mut done: usize) -> bool {
    fn cut<T>(names: &mut Vec<T>, done: &mut usize) {
        let count = names.len().min(*done);
        names.drain(..count);
        *done -= count;
    }
    cut(&mut request.seqs, &mut done);
    cut(&mut request.message_ids, &mut done);
    cut(&mut request.client_msg_nos, &mut done);
    !(request.seqs.is_empty() && request.message_ids.is_empty() && request.client_msg_nos.is_empty())
}
