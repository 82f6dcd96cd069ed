//! Conversations of a user: the list, unread messages, and changes by the user (`docs/protocol/http.md` §8).
//!
//! Only positions are stored. Unread messages are counted for each request. Positions only grow, and the larger one wins. Changes are therefore
//! idempotent and may arrive in any order, so they go to the cluster directly.

pub mod readers;
mod sync;
mod turns;
mod unread;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::CallError;
use wk_types::channel::person_channel_id;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelKey, ChannelType};

use crate::access::View;
use crate::dto::{ClearUnread, DeleteConversation, InternalChannel, SetUnread, Status};
use crate::error::{ApiError, INTERNAL, internal};
use crate::history::reference;
use crate::limits::{CONVERSATIONS_HERE, CONVERSATIONS_MAX, CONVERSATIONS_PAGE, HEADS_PAGE};
use crate::node::{Node, NodeError};
use crate::threads::leave;
use crate::{beginnings, room};

pub use readers::{count_readers, readers};
pub use sync::{recent_of, sync, sync_channels, sync_own};
pub use turns::Turns;
use unread::{Position, read_for};

/// Error text when conversations cannot be read.
pub const NOT_READ: &str = "获取conversation失败！";

const CHANNEL_EMPTY: &str = "channel_id or channel_type cannot be empty";
const UID_EMPTY: &str = "uid cannot be empty";
const ID_LONG: &str = "频道ID过长！";

/// A conversation and the *head* of its channel: the first and last sequence of the log, with their times.
#[derive(Debug, Clone, PartialEq)]
pub struct ConversationEntry {
    pub channel: ChannelKey,
    pub row: pb::Conversation,
    pub head: pb::Head,
}

impl ConversationEntry {
    pub fn position(&self) -> Position {
        Position { read: self.row.read, deleted: self.row.deleted }
    }

    /// Time of the newest message, or of the conversation if there is no message. Unit: ms since 1970.
    fn time_ms(&self) -> i64 {
        if self.head.last == 0 { self.row.updated_at_ms } else { self.head.last_ms }
    }
}

/// Returns the internal key of a channel that a user names.
fn named(uid: &str, channel_id: &str, channel_type: u8) -> Result<ChannelKey, ApiError> {
    if channel_id.is_empty() || channel_type == 0 {
        return Err(ApiError::text(CHANNEL_EMPTY));
    }
    let kind = ChannelType(channel_type);
    let id = if kind == ChannelType::PERSON { person_channel_id(uid, channel_id) } else { channel_id.to_owned() };
    if uid.len() > ID_BYTES_MAX || id.len() > 2 * ID_BYTES_MAX { Err(ApiError::text(ID_LONG)) } else { Ok(ChannelKey::new(id, kind)) }
}

/// Converts a reference to a key. An invalid type becomes 0, which no channel has.
pub fn key(channel: &pb::ChannelRef) -> ChannelKey {
    ChannelKey::new(channel.id.as_str(), ChannelType(u8::try_from(channel.r#type).unwrap_or(0)))
}

/// Returns a conversation with its channel.
pub fn keyed(row: pb::Conversation) -> Option<(ChannelKey, pb::Conversation)> {
    Some((key(row.channel.as_ref()?), row))
}

/// Reads the conversations of a user with their channels, in key order. It reads page by page, because a user may have any number of them.
pub(crate) struct Rows<'a> {
    node: &'a dyn Node,
    uid: &'a str,
    after: Option<pb::ChannelRef>,
    has_more: bool,
}

impl<'a> Rows<'a> {
    pub(crate) fn new(node: &'a dyn Node, uid: &'a str) -> Self {
        // COMPAT: no user can have an invalid uid, so its list is empty.
        Self { node, uid, after: None, has_more: (1..=ID_BYTES_MAX).contains(&uid.len()) }
    }

    /// Returns the next page. `None`: all pages were read.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<(ChannelKey, pb::Conversation)>>, NodeError> {
        if !self.has_more {
            return Ok(None);
        }
        let page = self.node.conversations(self.uid, self.after.take(), CONVERSATIONS_PAGE).await?;
        if page.conversations.len() > CONVERSATIONS_HERE {
            leave().await;
        }
        self.after = page.conversations.last().and_then(|row| row.channel.clone());
        self.has_more = page.more && self.after.is_some();
        let mut rows: Vec<_> = page.conversations.into_iter().filter_map(keyed).collect();
        beginnings::hide(self.node, self.uid, &mut rows).await?;
        Ok(Some(rows))
    }

    /// Reads the remaining pages, and returns the `count` newest conversations for messages that are `wanted`, newest first. `first`: rows that
    /// were already read.
    async fn newest(
        mut self,
        first: Vec<(ChannelKey, pb::Conversation)>,
        count: usize,
        wanted: impl Fn(&ConversationEntry) -> bool + Send + Sync,
    ) -> Result<Vec<ConversationEntry>, NodeError> {
        let (mut newest, mut page) = (Vec::new(), Some(first));
        while let Some(mut rows) = page {
            rows.retain(|(_, row)| is_chat(row));
            newest.extend(lines(self.node, self.uid, rows).await?.into_iter().filter(&wanted));
            page = self.next().await?;
            if page.is_none() || newest.len() / 2 > count {
                newest.sort_by_key(|line| std::cmp::Reverse(line.time_ms()));
                newest.truncate(count);
            }
        }
        Ok(newest)
    }
}

/// Reads the conversations that have new messages, in one request and in key order. `None`: the cluster daemon refused the request, so the caller has
/// to read all conversations.
pub async fn news(node: &dyn Node, request: pb::NewsRequest) -> Result<Option<Vec<pb::News>>, NodeError> {
    let size = |reply: &pb::NewsReply| reply.news.iter().filter_map(|news| news.recent.as_ref()).map(|recent| recent.records.len()).sum();
    match room::read(|| node.news(request.clone()), size).await {
        Ok(reply) => Ok(Some(reply.news)),
        // The user has too many conversations, or has the uid of an erased user. UNTIL 0.4: a cluster daemon of an earlier release rejects every such
        // request.
        Err(NodeError::Cluster(err)) if matches!(err.code(), pb::Code::TooLarge | pb::Code::Rejected) => Ok(None),
        Err(err) => Err(err),
    }
}

/// Reads the heads of the channels of these conversations, in the same order.
async fn lines(node: &dyn Node, uid: &str, rows: Vec<(ChannelKey, pb::Conversation)>) -> Result<Vec<ConversationEntry>, NodeError> {
    let floor = |(_, row): &(ChannelKey, pb::Conversation)| row.read.max(row.deleted);
    let heads = recent(node, &rows, |row| head_of(uid, &row.0, floor(row)), 0).await?;
    let line = |((channel, row), recent): (_, pb::Recent)| ConversationEntry { channel, row, head: recent.head.unwrap_or_default() };
    Ok(rows.into_iter().zip(heads).map(line).collect())
}

pub fn head_of(uid: &str, channel: &ChannelKey, floor: u32) -> pb::HeadOf {
    pb::HeadOf { channel: Some(reference(channel)), uid: uid.to_owned(), floor, ..pb::HeadOf::default() }
}

/// Reads heads and newest messages of any number of channels, in the same order. Once the answer exceeds [`room::bytes_max`], each further
/// channel gets at most one message.
pub async fn recent<T: Sync>(
    node: &dyn Node,
    channels: &[T],
    head_of: impl Fn(&T) -> pb::HeadOf + Send + Sync,
    limit: u32,
) -> Result<Vec<pb::Recent>, NodeError> {
    let mut found: Vec<pb::Recent> = Vec::with_capacity(channels.len());
    let mut bytes = 0_usize;
    while let Some(rest) = channels.get(found.len()..).filter(|rest| !rest.is_empty()) {
        let read = || node.recent(rest.iter().take(HEADS_PAGE).map(&head_of).collect(), limit_at(limit, bytes));
        let page = room::read(read, |page: &Vec<pb::Recent>| size(page)).await?;
        if page.is_empty() {
            return Err(CallError::Mismatch.into());
        }
        bytes = bytes.saturating_add(size(&page));
        found.extend(page);
    }
    Ok(found)
}

fn size(page: &[pb::Recent]) -> usize {
    page.iter().map(|recent| recent.records.len()).sum()
}

/// Maximum number of messages for the next channel, when the answer already has this size.
fn limit_at(limit: u32, bytes: usize) -> u32 {
    if bytes < room::bytes_max() { limit } else { limit.min(1) }
}

/// Whether the conversation is for messages. Users do not see conversations that are only for commands.
fn is_chat(row: &pb::Conversation) -> bool {
    row.kinds & KIND_CHAT != 0
}

const KIND_CHAT: i32 = pb::Kinds::Chat as i32;

/// `POST /conversation/channels`: newest first, including deleted conversations. COMPAT: the ids are internal ones.
pub async fn channels(node: &dyn Node, turns: &Turns, user_max: usize, uid: &str) -> Result<Vec<InternalChannel>, ApiError> {
    check_uid(uid, UID_EMPTY)?;
    let _turn = turns.take(uid).await;
    let lines = Rows::new(node, uid).newest(Vec::new(), user_max, |_| true).await.map_err(|err| internal(NOT_READ, &err))?;
    let channel = |line: ConversationEntry| InternalChannel { channel_id: line.channel.id.into(), channel_type: line.channel.kind.0 };
    Ok(lines.into_iter().map(channel).collect())
}

/// The newest [`CONVERSATIONS_MAX`] conversations of a user for operators, except those that are only for commands. A metric counts the lists that
/// leave older ones out.
pub async fn newest_first(node: &dyn Node, turns: &Turns, uid: &str) -> Result<Vec<ConversationEntry>, NodeError> {
    let mut lines = Rows::new(node, uid).newest(Vec::new(), CONVERSATIONS_MAX + 1, |_| true).await?;
    if lines.len() > CONVERSATIONS_MAX {
        lines.pop();
        turns.cut();
    }
    Ok(lines)
}

/// `POST /conversations/clearUnread`: marks all messages as read.
pub async fn clear_unread(node: &dyn Node, request: ClearUnread) -> Result<Status, ApiError> {
    check_uid(&request.uid, UID_EMPTY)?;
    let channel = named(&request.uid, &request.channel_id, request.channel_type)?;
    read_up_to(node, &request.uid, &channel, 0, None, pb::How::Change).await.map(|_| Status::OK)
}

/// `POST /conversations/setUnread`: sets the number of unread messages, or the newest sequence that the user has seen. COMPAT: the number can only
/// be lowered.
pub async fn set_unread(node: &dyn Node, request: SetUnread) -> Result<Status, ApiError> {
    check_uid(&request.uid, "UID cannot be empty")?;
    let channel = named(&request.uid, &request.channel_id, request.channel_type)?;
    read_up_to(node, &request.uid, &channel, request.unread, request.read_to_msg_seq, pb::How::Change).await.map(|_| Status::OK)
}

/// `POST /conversations/delete`: hides the conversation until there is a newer message.
pub async fn delete(node: &dyn Node, request: DeleteConversation) -> Result<Status, ApiError> {
    check_uid(&request.uid, "Uid cannot be empty")?;
    let channel = named(&request.uid, &request.channel_id, request.channel_type)?;
    delete_own(node, &request.uid, &channel).await
}

/// Like [`delete`], for a channel that the user may read.
pub async fn delete_own(node: &dyn Node, uid: &str, channel: &ChannelKey) -> Result<Status, ApiError> {
    let last = stand(node, uid, channel, 0).await.map_err(|err| internal(INTERNAL, &err))?.0.last;
    let deleted = pb::ConversationChange { deleted: Some(last), how: how_own(channel).into(), ..pb::ConversationChange::default() };
    if last > 0 {
        change(node, uid, channel, deleted).await?;
    }
    Ok(Status::OK)
}

/// Like [`set_unread`], for a channel that the user may read. `seen` has the meaning of `read_to_msg_seq`. Returns the number of unread messages if
/// the read position has moved.
pub async fn read_own(
    node: &dyn Node,
    uid: &str,
    View { channel, deleted }: &View,
    unread: i64,
    seen: Option<u32>,
) -> Result<Option<u32>, ApiError> {
    let Some(read) = read_up_to(node, uid, channel, unread, seen, how_own(channel)).await? else { return Ok(None) };
    let head = pb::Query { of: Some(pb::query::Of::Head(head_of(uid, channel, read.max(*deleted)))) };
    let head = answers(node, vec![head]).await.map_err(|err| internal(INTERNAL, &err))?.pop().and_then(|answer| answer.head);
    Ok(Some(Position { read, deleted: *deleted }.unread(&head.unwrap_or_default())))
}

/// Whether a change by the user may create the conversation. In a personal chat it may, because the conversation may not be stored yet. In other
/// channels, users get the conversation when they become members. In these channels a change must not create it, because the user may be leaving the
/// channel at this moment.
fn how_own(channel: &ChannelKey) -> pb::How {
    if channel.kind == ChannelType::PERSON { pb::How::Change } else { pb::How::IfPresent }
}

fn check_uid(uid: &str, empty: &'static str) -> Result<(), ApiError> {
    if uid.is_empty() { Err(ApiError::text(empty)) } else { Ok(()) }
}

/// Moves the read position forward to `seen`, or so that `unread` messages stay unread. Returns the new position if it has moved.
async fn read_up_to(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    unread: i64,
    seen: Option<u32>,
    how: pb::How,
) -> Result<Option<u32>, ApiError> {
    let newest = u32::try_from(unread.max(0)).unwrap_or(u32::MAX);
    let (head, row) = stand(node, uid, channel, newest).await.map_err(|err| internal(INTERNAL, &err))?;
    let read = seen.map_or_else(|| read_for(&head, unread), |seen| seen.min(head.last));
    // If there is no conversation, `IfPresent` changes nothing.
    let before = row.as_ref().map_or(0, |row| row.read);
    let has_moved = row.map_or(read > 0 && how != pb::How::IfPresent, |row| read > row.read.min(row.seen.unwrap_or(row.read)));
    if has_moved {
        change(node, uid, channel, pb::ConversationChange { read: Some(read), how: how.into(), ..pb::ConversationChange::default() })
            .await?;
    }
    Ok(has_moved.then_some(read.max(before)))
}

/// Reads the head of a channel and the user's conversation. The head also has the first sequence of the last `newest` messages. A command log
/// appears empty: commands cannot be marked as read or deleted here.
async fn stand(node: &dyn Node, uid: &str, channel: &ChannelKey, newest: u32) -> Result<(pb::Head, Option<pb::Conversation>), NodeError> {
    if channel.is_cmd() {
        return Ok((pb::Head::default(), None));
    }
    let head = pb::HeadOf { newest, ..head_of("", channel, 0) };
    let queries = vec![pb::Query { of: Some(pb::query::Of::Head(head)) }, row_query(uid, channel)];
    let mut answers = answers(node, queries).await?.into_iter();
    let head = answers.next().and_then(|answer| answer.head).unwrap_or_default();
    Ok((head, answers.next().and_then(|answer| answer.conversation)))
}

pub(crate) fn row_query(uid: &str, channel: &ChannelKey) -> pb::Query {
    let key = pb::ConversationKey { uid: uid.to_owned(), channel: Some(reference(channel)) };
    pb::Query { of: Some(pb::query::Of::Conversation(key)) }
}

/// Looks up all queries. Fails if one of the answers is an error.
pub async fn answers(node: &dyn Node, queries: Vec<pb::Query>) -> Result<Vec<pb::Answer>, NodeError> {
    let mut answers = node.lookup(queries).await?;
    match answers.iter_mut().find_map(|answer| answer.error.take()) {
        Some(error) => Err(CallError::from(error).into()),
        None => Ok(answers),
    }
}

async fn change(node: &dyn Node, uid: &str, channel: &ChannelKey, change: pb::ConversationChange) -> Result<(), ApiError> {
    // A user on the deny list still has the conversation for commands. This change must not enable it for ordinary messages again.
    let kinds = if change.how() == pb::How::IfPresent { pb::Kinds::Unspecified } else { pb::Kinds::Chat }.into();
    let change = pb::ConversationChange { uid: uid.to_owned(), channel: Some(reference(channel)), kinds, ..change };
    let command = pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) };
    node.propose(vec![command]).await.map_err(|err| internal(INTERNAL, &err))
}

#[cfg(test)]
mod tests;
