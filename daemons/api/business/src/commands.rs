//! Offline commands: command messages that are kept until their user fetches them (`docs/protocol/semantics.md` §9).
//!
//! There is no queue. The waiting commands are those above the user's position in the command logs of the user's channels. Each answer is stored as
//! an *offer*. An acknowledgement moves the user's positions to those of one offer, so only commands that a device has received are acknowledged.

use futures_util::{StreamExt as _, stream};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelKey;
use wk_types::channel::CMD_SUFFIX;
use wk_types::limits::ID_BYTES_MAX;

use crate::access::{receives, unavailable};
use crate::conversations::{NOT_READ, Rows, Turns, head_of, keyed, news, recent};
use crate::dto::{CommandSync, CommandSyncAck, MessageResp, Status};
use crate::error::{ApiError, internal};
use crate::events::view::{fill, streams};
use crate::history::reference;
use crate::limits::{COMMAND_LOGS_AT_ONCE, CONVERSATIONS_PAGE, OFFER_CHANNELS_MAX, SYNC_LIMIT_MAX};
use crate::node::{Node, NodeError};
use crate::{history, room};

const KIND_COMMANDS: i32 = pb::Kinds::Commands as i32;
const NO_MESSAGES: &str = "获取最近消息失败！";
/// Default number of commands in an answer.
const LIMIT_DEFAULT: u64 = 200;

/// `POST /message/sync`: returns the oldest commands without an acknowledgement, channel by channel.
pub async fn sync(node: &dyn Node, turns: &Turns, request: CommandSync) -> Result<Vec<MessageResp>, ApiError> {
    sync_from(node, turns, request, false).await
}

/// Like [`sync`], for requests of users: returns only commands of channels from which the user still receives. A stored conversation alone does not
/// prove that.
pub async fn sync_own(node: &dyn Node, turns: &Turns, request: CommandSync) -> Result<Vec<MessageResp>, ApiError> {
    sync_from(node, turns, request, true).await
}

async fn sync_from(node: &dyn Node, turns: &Turns, request: CommandSync, only_own: bool) -> Result<Vec<MessageResp>, ApiError> {
    if request.uid.trim().is_empty() {
        return Err(ApiError::text("用户uid不能为空！"));
    }
    let Ok(limit) = u64::try_from(request.limit) else { return Err(ApiError::text("limit不能为负数！")) };
    let limit = if limit == 0 { LIMIT_DEFAULT } else { limit.min(SYNC_LIMIT_MAX) };
    let _turn = turns.take(&request.uid).await;
    let mut waiting = waiting(node, &request.uid).await.map_err(|err| internal(NOT_READ, &err))?;
    if only_own {
        let channels: Vec<_> = waiting.iter().map(|(log, _)| ChannelKey::new(log.routing_id(), log.kind)).collect();
        let mut is_own = receives(node, &request.uid, &channels, false).await.map_err(unavailable(NOT_READ))?.into_iter();
        waiting.retain(|_| is_own.next() == Some(true));
    }
    let (messages, offered) = collect(node, waiting, limit).await.map_err(|err| internal(NO_MESSAGES, &err))?;
    if !offered.is_empty() {
        let offer = Change::Offer(pb::Offer { uid: request.uid.clone(), channels: offered });
        match propose(node, request.uid, offer).await {
            // Return the commands anyway. Without a stored offer, the next request returns them again.
            Err(NodeError::DiskFull) => tracing::debug!("an offer was not stored"),
            stored => stored.map_err(|err| internal(NO_MESSAGES, &err))?,
        }
    }
    Ok(messages)
}

/// `POST /message/syncack`: acknowledges the offer whose last or largest sequence equals `last_message_seq`. If no offer matches, it acknowledges the
/// oldest one. Without any offer, it succeeds and changes nothing.
pub async fn acknowledge(node: &dyn Node, request: CommandSyncAck) -> Result<Status, ApiError> {
    if request.uid.trim().is_empty() {
        return Err(ApiError::text("用户UID不能为空！"));
    }
    if request.last_message_seq == 0 {
        return Err(ApiError::text("最后一次messageSeq不能为0！"));
    }
    if request.uid.len() > ID_BYTES_MAX {
        return Ok(Status::OK);
    }
    let seq = u32::try_from(request.last_message_seq).unwrap_or(u32::MAX);
    let ack = Change::Ack(pb::Ack { uid: request.uid.clone(), seq });
    propose(node, request.uid, ack).await.map_err(|err| internal("消息同步回执失败！", &err))?;
    Ok(Status::OK)
}

async fn propose(node: &dyn Node, uid: String, change: Change) -> Result<(), NodeError> {
    node.propose(vec![pb::Command { routing_id: uid, change: Some(change) }]).await
}

/// Finds the command logs with messages above the user's position. Returns each log with this position.
async fn waiting(node: &dyn Node, uid: &str) -> Result<Vec<(ChannelKey, u32)>, NodeError> {
    let log = |(channel, row): (ChannelKey, pb::Conversation)| {
        (ChannelKey::new(format!("{}{CMD_SUFFIX}", channel.id), channel.kind), row.commands)
    };
    let (kinds, conversations_max) = (KIND_COMMANDS, CONVERSATIONS_PAGE);
    if let Some(news) = news(node, pb::NewsRequest { uid: uid.to_owned(), kinds, conversations_max, ..Default::default() }).await? {
        return Ok(news.into_iter().filter_map(|news| keyed(news.conversation?)).map(log).collect());
    }
    let has_news = |((_, floor), recent): &((ChannelKey, u32), pb::Recent)| recent.head.is_some_and(|head| head.last > *floor);
    let (mut pages, mut waiting) = (Rows::new(node, uid), Vec::new());
    while let Some(rows) = pages.next().await? {
        let logs: Vec<_> = rows.into_iter().filter(|(_, row)| row.kinds & KIND_COMMANDS != 0).map(log).collect();
        let heads = recent(node, &logs, |(channel, floor)| head_of("", channel, *floor), 0).await?;
        waiting.extend(logs.into_iter().zip(heads).filter(has_news).map(|(log, _)| log));
    }
    Ok(waiting)
}

/// Reads the oldest messages of these logs, at most `limit` in total. Also returns the last sequence that was read in each log.
async fn collect(node: &dyn Node, waiting: Vec<(ChannelKey, u32)>, limit: u64) -> Result<(Vec<MessageResp>, Vec<pb::Position>), NodeError> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let read = |(channel, floor): (ChannelKey, u32)| async move {
        let page = history::oldest(node, &channel, u64::from(floor) + 1, limit).await;
        page.map(|page| (channel, page))
    };
    let mut pages = stream::iter(waiting).map(read).buffered(COMMAND_LOGS_AT_ONCE);
    let mut messages = Vec::new();
    let mut offered = Vec::new();
    let mut bytes = 0;
    while messages.len() < limit && offered.len() < OFFER_CHANNELS_MAX && bytes < room::bytes_max() {
        let Some(page) = pages.next().await else { break };
        let (channel, mut page) = page?;
        page.truncate(limit - messages.len());
        let Some(last) = page.last() else { continue };
        offered.push(pb::Position { channel: Some(reference(&channel)), seq: u32::try_from(last.message_seq).unwrap_or(u32::MAX) });
        fill(node, streams(&channel, &mut page).collect(), "").await?;
        bytes += page.iter().map(|message| message.payload.len()).sum::<usize>();
        messages.extend(page);
    }
    Ok((messages, offered))
}
