//! Removes messages through the raft log of their channel, so that every replica loses the same ones. This also works
//! while the disk is full.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::try_join_all;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::slot_group_id;
use wk_cluster_state::limits::COMMANDS_PER_REQUEST_MAX;
use wk_cluster_state::messages::command::{
    Delete, DeletedRecords, RemoveChannel, encode_delete, encode_journaled_delete, encode_remove_channel, encode_trims,
};
use wk_cluster_state::messages::message_log::MessageLog;
use wk_cluster_state::messages::read::{channel_type, read_channel};
use wk_cluster_state::messages::response::decode_removed;
use wk_cluster_state::metadata::command::{SlotCommand, check_propose, decode_response};
use wk_cluster_state::query;
use wk_link::record::{EditInfo, Message, StoredMessage, encode_row, encode_with_original_hash};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::{DataDb, StoreError};
use wk_telemetry::CounterVec;
use wk_types::features::{LEVEL_MESSAGE_CHANGES, LEVEL_RETENTION, level_required};

use super::plan::{PlannedTrim, first_seq_not_before};
use super::streams::{self, StreamCleanup};
use super::temp_channels::UnusedChannel;
use crate::config::RetentionSettings;
use crate::groups::Shards;
use crate::groups::append::ChannelGroup;
use crate::limits::TRIMS_PER_ENTRY_MAX;
use crate::metrics::RetentionMetrics;
use crate::read_pool::ReadPool;
use crate::routing::Forwarder;

/// Reason for a removal, in the order of the metric's labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalReason {
    /// The messages are over a limit.
    Limit = 0,
    /// A backend has asked for it.
    Request = 1,
    /// The field `expire` of the messages has passed.
    Expire = 2,
}

/// Flag in the `setting` field of a message: it is a stream, so it has events.
pub(super) const STREAM_FLAG: u8 = 2;

/// Removes messages. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Remover {
    pub shards: Shards,
    pub read_pool: ReadPool,
    pub forwarder: Forwarder,
    /// Counts removed messages, by `RemovalReason`.
    pub removed_counter: CounterVec,
    /// Configured limits.
    pub settings: Arc<RetentionSettings>,
}

impl Remover {
    pub fn new(
        shards: Shards,
        read_pool: ReadPool,
        forwarder: Forwarder,
        settings: &RetentionSettings,
        metrics: &RetentionMetrics,
    ) -> Self {
        let settings = Arc::new(settings.clone());
        Self { shards, read_pool, forwarder, removed_counter: metrics.removed.clone(), settings }
    }

    /// Removes the oldest messages of channels in one group. Their events are removed first, so that no event outlives
    /// its message.
    ///
    /// # Errors
    /// [`RequestRefusal`]. Some of the messages may be removed.
    pub(super) async fn trim(
        &self,
        group: &Arc<ChannelGroup>,
        planned: &[PlannedTrim],
        reason: RemovalReason,
    ) -> Result<u64, RequestRefusal> {
        let mut removed = 0;
        for chunk in planned.chunks(TRIMS_PER_ENTRY_MAX) {
            self.remove_stream_events(chunk.iter().flat_map(|trim| &trim.stream_cleanups)).await?;
            let trims = chunk.iter().map(PlannedTrim::to_command).collect::<Result<Vec<_>, RequestRefusal>>()?;
            removed += self.propose(group, self.shards.upgrade_command(encode_trims(&trims)), reason).await?;
        }
        Ok(removed)
    }

    /// Removes a temporary channel, unless it is in use again: first its members, then its messages.
    ///
    /// # Errors
    /// [`RequestRefusal`]. The next sweep continues.
    pub(super) async fn expire_temp_channel(
        &self,
        group: &Arc<ChannelGroup>,
        unused: UnusedChannel,
        since_s: i64,
    ) -> Result<u64, RequestRefusal> {
        let expire = pb::ExpireChannel { channel: Some(unused.channel.clone()), since_ms: since_s * 1000 };
        let change = pb::command::Change::ExpireChannel(expire);
        self.propose_metadata(vec![pb::Command { routing_id: unused.channel.id.clone(), change: Some(change) }])
            .await?;
        let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(unused.channel.clone()) };
        let mut removed = 0;
        if wk_cluster_state::metadata::read::member_count(self.shards.db(), &list)? == 0 {
            for (id, last_seq, message_ids) in unused.message_logs {
                let remove_channel = RemoveChannel {
                    channel_type: channel_type(&unused.channel)?,
                    channel_id: &id,
                    last_seq,
                    message_ids,
                };
                removed += self.propose(group, encode_remove_channel(&remove_channel), RemovalReason::Limit).await?;
            }
        }
        Ok(removed)
    }

    pub(super) async fn propose(
        &self,
        group: &Arc<ChannelGroup>,
        command: bytes::Bytes,
        reason: RemovalReason,
    ) -> Result<u64, RequestRefusal> {
        let proposed = self.shards.wait_until_open(group).await?.propose(command).await?;
        let removed = decode_removed(&proposed.response)?;
        self.removed_counter.at(reason as usize).inc_by(removed);
        Ok(removed)
    }

    /// Removes the events of streams whose messages are about to be removed.
    async fn remove_stream_events(&self, cleanups: impl Iterator<Item = &StreamCleanup>) -> Result<(), RequestRefusal> {
        let can_mark_deleted = self.shards.feature_level() >= LEVEL_MESSAGE_CHANGES;
        self.propose_metadata(cleanups.flat_map(|cleanup| cleanup.commands(can_mark_deleted)).collect()).await
    }

    /// Changes metadata of any shards.
    pub(super) async fn propose_metadata(&self, commands: Vec<pb::Command>) -> Result<(), RequestRefusal> {
        for chunk in commands.chunks(COMMANDS_PER_REQUEST_MAX) {
            let mut by_shard: BTreeMap<u16, (wk_types::Bucket, Vec<pb::Command>)> = BTreeMap::new();
            let buckets = check_propose(&pb::ProposeRequest { commands: chunk.to_vec() })?;
            for (bucket, command) in buckets.into_iter().zip(chunk) {
                let shard = self.shards.layout().shard_of(bucket.index());
                by_shard.entry(shard).or_insert_with(|| (bucket, Vec::new())).1.push(command.clone());
            }
            try_join_all(by_shard.into_iter().map(|(shard, (bucket, commands))| async move {
                let request = pb::ProposeRequest { commands };
                let command = SlotCommand { now_ms: unix_ms(), request: request.clone() }.encode();
                let propose_locally = || async {
                    let proposed = self.shards.slot_group(bucket)?.propose(command.clone()).await?;
                    decode_response(&proposed.response).map(|_| ReplyResult::Propose(pb::ProposeReply::default()))
                };
                self.forwarder.run_on_leader(slot_group_id(shard), &Op::Propose(request), propose_locally).await
            }))
            .await?;
        }
        Ok(())
    }

    /// Runs a read on a reader thread.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&DataDb) -> Result<T, RequestRefusal> + Send + 'static,
    ) -> Result<T, RequestRefusal> {
        let db = self.shards.db().clone();
        self.read_pool.read(move || read(&db)).await
    }

    fn check_feature_level(&self) -> Result<(), RequestRefusal> {
        if self.shards.feature_level() < LEVEL_RETENTION {
            return Err(RequestRefusal::not_ready(level_required("deletions", LEVEL_RETENTION)));
        }
        Ok(())
    }

    /// Removes the oldest messages of a channel on request of a backend.
    pub async fn clear(&self, request: pb::ClearRequest) -> Result<pb::RemovedReply, RequestRefusal> {
        self.check_feature_level()?;
        let db = self.shards.db().clone();
        let now_s = unix_ms() / 1000;
        let Some(planned) = self.read_pool.read(move || plan_clear(&db, request, now_s)).await? else {
            return Ok(pb::RemovedReply::default());
        };
        let removed = self.trim(self.shards.channel_group(planned.bucket), &[planned], RemovalReason::Request).await?;
        Ok(pb::RemovedReply { messages: removed })
    }

    /// Removes single messages of a channel on request of a backend.
    ///
    /// # Errors
    /// [`RequestRefusal`]. Some of the messages may be removed.
    pub async fn delete(&self, request: pb::FindRequest) -> Result<pb::RemovedReply, RequestRefusal> {
        self.check_feature_level()?;
        self.delete_messages(request, RemovalReason::Request).await
    }

    pub(super) async fn delete_messages(
        &self,
        mut request: pb::FindRequest,
        reason: RemovalReason,
    ) -> Result<pb::RemovedReply, RequestRefusal> {
        let mut removed = 0;
        loop {
            let db = self.shards.db().clone();
            let query = request.clone();
            let now_ms = unix_ms();
            let deletion = self.read_pool.read(move || Deletion::plan(&db, &query, now_ms)).await?;
            if !deletion.messages.is_empty() {
                let id = &deletion.channel.id;
                let bucket = wk_cluster_state::metadata::keys::bucket(id);
                self.remove_stream_events(deletion.stream_cleanups.iter()).await?;
                let delete = Delete {
                    channel_type: channel_type(&deletion.channel)?,
                    channel_id: id,
                    messages: deletion.messages,
                };
                let command = if self.shards.feature_level() < LEVEL_MESSAGE_CHANGES {
                    encode_delete(&delete)
                } else {
                    self.shards.upgrade_command(encode_journaled_delete(
                        &delete,
                        &DeletedRecords { now_ms, records: &deletion.tombstones },
                    ))
                };
                removed += self.propose(self.shards.channel_group(bucket), command, reason).await?;
            }
            if !drop_handled(&mut request, deletion.handled_count) {
                return Ok(pb::RemovedReply { messages: removed });
            }
        }
    }
}

/// Finds the messages that a request removes.
fn plan_clear(db: &DataDb, request: pb::ClearRequest, now_s: i64) -> Result<Option<PlannedTrim>, RequestRefusal> {
    use pb::clear_request::Before;
    let channel_ref = request.channel.ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
    let (bucket, Some(row)) = read_channel(db, &channel_ref)? else { return Ok(None) };
    let message_log = MessageLog { db, bucket, row };
    let first_seq = match request.before {
        Some(Before::Seq(seq)) => seq,
        Some(Before::Second(timestamp_s)) => first_seq_not_before(&message_log, timestamp_s)?,
        None => row.last_seq + 1,
    };
    Ok(PlannedTrim::below_seq(&message_log, channel_ref, first_seq, now_s, &streams::list_open_streams(db)?)?)
}

/// Messages that a request wants to delete.
struct Deletion {
    channel: pb::ChannelRef,
    /// Sequence number and id of each message.
    messages: Vec<(u64, i64)>,
    /// See [`DeletedRecords::records`].
    tombstones: BytesMut,
    /// Streams of the messages.
    stream_cleanups: Vec<StreamCleanup>,
    /// Number of sequence numbers, ids and `client_msg_no`s in the request that were handled.
    handled_count: usize,
}

impl Deletion {
    fn plan(db: &DataDb, request: &pb::FindRequest, now_ms: i64) -> Result<Self, RequestRefusal> {
        let reply = query::find_messages(db, request)?;
        let mut rows =
            StoredMessage::read_all(&reply.records).map_err(|_| StoreError::Malformed { what: "message row" })?;
        // A request may name the same message in several ways.
        rows.sort_unstable_by_key(|row| row.message_seq);
        rows.dedup_by_key(|row| row.message_seq);
        let channel = request.channel.clone().unwrap_or_default();
        let mut tombstones = BytesMut::new();
        let mut stream_cleanups = Vec::new();
        for row in &rows {
            StoredMessage::encode_from_row(&mut tombstones, row.message_seq, &tombstone_row(row, now_ms));
            if row.message.setting & STREAM_FLAG != 0 && !row.message.client_msg_no.is_empty() {
                stream_cleanups.extend(streams::cleanup_for_delete(db, &channel, &row.message)?);
            }
        }
        Ok(Self {
            messages: rows.iter().map(|row| (row.message_seq, row.message.message_id)).collect(),
            tombstones,
            stream_cleanups,
            handled_count: usize::try_from(reply.done).unwrap_or(usize::MAX),
            channel,
        })
    }
}

/// Encodes the last version of a deleted message as a `msg` row.
fn tombstone_row(stored: &StoredMessage<'_>, now_ms: i64) -> Vec<u8> {
    let mut message = BytesMut::from(encode_with_original_hash(&Message { payload: &[], ..stored.message }, Some(0)));
    let time_ms = stored.last_edit.map_or(now_ms, |edited| now_ms.max(edited.time_ms + 1));
    EditInfo {
        version: stored.version().saturating_add(1),
        time_ms,
        request_hash: 0,
        change: pb::MessageChange::Delete,
    }
    .encode(&mut message);
    encode_row(stored.timestamp_s, &message)
}

/// Removes the first `handled_count` items from a request, because they were handled. Returns false if no item is left.
fn drop_handled(request: &mut pb::FindRequest, mut handled_count: usize) -> bool {
    fn drop_front<T>(items: &mut Vec<T>, handled_count: &mut usize) {
        let count = items.len().min(*handled_count);
        items.drain(..count);
        *handled_count -= count;
    }
    drop_front(&mut request.seqs, &mut handled_count);
    drop_front(&mut request.message_ids, &mut handled_count);
    drop_front(&mut request.client_msg_nos, &mut handled_count);
    !(request.seqs.is_empty() && request.message_ids.is_empty() && request.client_msg_nos.is_empty())
}
