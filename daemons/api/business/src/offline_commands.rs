//! Offline commands: command messages that are kept until their user fetches them (`docs/reference/semantics.md` §9).
//!
//! There is no queue. The waiting commands are those above the user's position in the command logs of the user's
//! channels, apart from those that the conversation skips. Each response is stored as a *sync record*. An
//! acknowledgement moves the user's positions to those of one record, so only commands that a device has received are
//! acknowledged.

use futures_util::{StreamExt as _, stream};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelKey;
use wk_types::channel::CMD_SUFFIX;
use wk_types::limits::ID_BYTES_MAX;

use crate::conversations::{ReadPermits, next_sync_batch, with_channel_key};
use crate::dto::{CommandSync, CommandSyncAck, MessageResp, Status};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, account_write_error, internal_error};
use crate::events::stream_state::{fill_stream_state, select_stream_messages};
use crate::history;
use crate::infra::memory_budget;
use crate::limits::{COMMAND_LOG_CONCURRENCY, COMMAND_SYNC_CHANNELS_MAX, SYNC_LIMIT_MAX};
use crate::node::queries::{self, channel_ref};
use crate::node::{Node, NodeError};

const MESSAGES_READ_FAILED: &str = "获取最近消息失败！";
/// Default number of commands in a response.
const LIMIT_DEFAULT: u64 = 200;

/// `POST /message/sync`: returns the oldest commands without an acknowledgement, channel by channel.
pub async fn sync(node: &dyn Node, permits: &ReadPermits, request: CommandSync) -> Result<Vec<MessageResp>, ApiError> {
    if request.uid.trim().is_empty() {
        return Err(ApiError::bad_request("用户uid不能为空！"));
    }
    let Ok(limit) = u64::try_from(request.limit) else { return Err(ApiError::bad_request("limit不能为负数！")) };
    let limit = if limit == 0 { LIMIT_DEFAULT } else { limit.min(SYNC_LIMIT_MAX) };
    let _permit = permits.acquire(&request.uid).await;
    let pending = pending_command_channels(node, &request.uid)
        .await
        .map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    let (messages, positions) =
        read_commands(node, pending, limit).await.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?;
    if !positions.is_empty() {
        let record_sync =
            Change::RecordCommandSync(pb::RecordCommandSync { uid: request.uid.clone(), channels: positions });
        match propose(node, request.uid, record_sync).await {
            // Return the commands anyway. Without a sync record, the next request returns them again.
            Err(NodeError::DiskFull) => tracing::debug!("a sync of commands was not recorded"),
            result => result.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?,
        }
    }
    Ok(messages)
}

/// `POST /message/syncack`: acknowledges the sync record whose last or largest sequence equals `last_message_seq`. If
/// no record matches, it acknowledges the oldest one. Without any record, it succeeds and changes nothing.
pub async fn acknowledge(node: &dyn Node, request: CommandSyncAck) -> Result<Status, ApiError> {
    if request.uid.trim().is_empty() {
        return Err(ApiError::bad_request("用户UID不能为空！"));
    }
    if request.last_message_seq == 0 {
        return Err(ApiError::bad_request("最后一次messageSeq不能为0！"));
    }
    if request.uid.len() > ID_BYTES_MAX {
        return Ok(Status::OK);
    }
    let seq = u32::try_from(request.last_message_seq).unwrap_or(u32::MAX);
    let ack = Change::AckCommandSync(pb::AckCommandSync { uid: request.uid.clone(), seq });
    propose(node, request.uid, ack).await.map_err(|err| account_write_error("消息同步回执失败！", &err))?;
    Ok(Status::OK)
}

async fn propose(node: &dyn Node, uid: String, change: Change) -> Result<(), NodeError> {
    queries::propose(node, vec![pb::Command { routing_id: uid, change: Some(change) }]).await
}

/// Finds the command logs with messages above the user's position. Returns each log with its conversation.
async fn pending_command_channels(
    node: &dyn Node,
    uid: &str,
) -> Result<Vec<(ChannelKey, pb::Conversation)>, NodeError> {
    let kinds = pb::Kinds::Commands.into();
    let mut query = pb::ConversationSyncRequest { uid: uid.to_owned(), kinds, ..Default::default() };
    let mut pending = Vec::new();
    loop {
        let entries = next_sync_batch(node, &mut query).await?;
        for (channel, row) in entries.into_iter().filter_map(|entry| with_channel_key(entry.conversation?)) {
            pending.push((ChannelKey::new(format!("{}{CMD_SUFFIX}", channel.id), channel.kind), row));
        }
        if query.after.is_none() {
            return Ok(pending);
        }
    }
}

/// Reads the oldest messages of these logs, at most `limit` in total. Also returns the last sequence that was read in
/// each log.
async fn read_commands(
    node: &dyn Node,
    pending: Vec<(ChannelKey, pb::Conversation)>,
    limit: u64,
) -> Result<(Vec<MessageResp>, Vec<pb::Position>), NodeError> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let read = |(channel, row): (ChannelKey, pb::Conversation)| async move {
        let page = read_waiting(node, &channel, &row, limit).await;
        page.map(|page| (channel, page))
    };
    let mut unread_logs = pending.len();
    let mut pages = stream::iter(pending).map(read).buffered(COMMAND_LOG_CONCURRENCY);
    let mut messages = Vec::new();
    let mut positions = Vec::new();
    let mut bytes = 0;
    while messages.len() < limit
        && positions.len() < COMMAND_SYNC_CHANNELS_MAX
        && bytes < memory_budget::response_bytes_max()
    {
        let Some(page) = pages.next().await else { break };
        let (channel, mut page) = page?;
        unread_logs -= 1;
        page.truncate(limit - messages.len());
        let Some(last) = page.last() else { continue };
        positions.push(pb::Position {
            channel: Some(channel_ref(&channel)),
            seq: u32::try_from(last.message_seq).unwrap_or(u32::MAX),
        });
        fill_stream_state(node, select_stream_messages(&channel, &mut page).collect(), "").await?;
        bytes += page.iter().map(|message| message.payload.len()).sum::<usize>();
        messages.extend(page);
    }
    if unread_logs > 0 && messages.len() < limit {
        memory_budget::mark_truncated();
    }
    Ok((messages, positions))
}

/// Reads the oldest commands of one log that wait for the user, at most `limit`.
async fn read_waiting(
    node: &dyn Node,
    channel: &ChannelKey,
    row: &pb::Conversation,
    limit: usize,
) -> Result<Vec<MessageResp>, NodeError> {
    let mut waiting: Vec<MessageResp> = Vec::new();
    let mut after_seq = row.commands;
    let mut skipped = row.skipped_commands.iter();
    loop {
        let mut page = history::read_oldest(node, channel, u64::from(after_seq) + 1, limit - waiting.len()).await?;
        // A page that ends before the next skipped range has reached a limit, or the end of the log.
        let reached =
            skipped.next().filter(|range| page.last().is_some_and(|last| last.message_seq >= range.first.into()));
        page.retain(|message| reached.is_none_or(|range| message.message_seq < range.first.into()));
        waiting.extend(page);
        let bytes: usize = waiting.iter().map(|message| message.payload.len()).sum();
        let Some(range) = reached.filter(|range| range.last < u32::MAX) else { return Ok(waiting) };
        if bytes >= memory_budget::response_bytes_max() {
            memory_budget::mark_truncated();
            return Ok(waiting);
        }
        after_seq = range.last;
    }
}
