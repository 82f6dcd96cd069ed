//! Changes that users make to their conversations: reading, marking as unread, and deleting.
//!
//! They go to the cluster directly, and may arrive in any order and more than once. Positions are merged by maximum,
//! and an unread mark is a compare-and-set.

use serde::Serialize;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{Kinds, Membership, MergeMode};
use wk_types::sync_filter::user_facing_id;
use wk_types::{ChannelKey, ChannelType};

use super::unread::ReadPosition;
use super::{
    UID_EMPTY, check_uid, devices, head_query, is_chat, load_entries, membership, require_chat_state_level,
    resolve_channel,
};
use crate::dto::{ClearUnread, DeleteConversation, SetUnread, Status};
use crate::error::{ApiError, GENERIC_FAILURE, account_write_error};
use crate::node::queries::{self, channel_ref, conversation_query, lookup_all};
use crate::node::{Node, NodeError};

/// State of a chat after its read position has moved.
#[derive(Debug, Serialize)]
pub struct UnreadState<'a> {
    channel_id: &'a str,
    channel_type: u8,
    pub(super) unread: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    mention_seq: Option<u32>,
}

impl UnreadState<'_> {
    /// Sends the state to all devices of the user, in a command that the mobile SDKs handle.
    pub async fn notify_devices(&self, node: &dyn Node, uid: &str) {
        devices::notify(node, uid, "unreadClear", self).await;
    }
}

/// Parameter of the command about a deleted chat.
#[derive(Debug, Serialize)]
struct Deletion<'a> {
    channel_id: &'a str,
    channel_type: u8,
    /// Newest message that is hidden. A newer one may reach a device before the command.
    message_seq: u32,
}

/// Origin of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    /// COMPAT: reading creates a missing chat, if the user is entitled to it.
    Backend,
    User,
}

/// `POST /conversations/clearUnread`: marks all messages as read.
pub async fn clear_unread(node: &dyn Node, request: ClearUnread) -> Result<Status, ApiError> {
    check_uid(&request.uid, UID_EMPTY)?;
    let ClearUnread { uid, channel_id, channel_type, .. } = request;
    set_unread(node, SetUnread { uid, channel_id, channel_type, ..SetUnread::default() }).await
}

/// `POST /conversations/setUnread`: sets the number of unread messages, or the newest sequence that the user has seen.
pub async fn set_unread(node: &dyn Node, request: SetUnread) -> Result<Status, ApiError> {
    check_uid(&request.uid, "UID cannot be empty")?;
    let channel = resolve_channel(&request.uid, &request.channel_id, request.channel_type)?;
    move_read_position(node, &channel, &request, Caller::Backend).await.map(|_| Status::OK)
}

/// Like [`set_unread`], for a channel that the user may read. `None`: the read position has not moved.
pub async fn set_unread_for_user<'a>(
    node: &dyn Node,
    channel: &ChannelKey,
    request: &'a SetUnread,
) -> Result<Option<UnreadState<'a>>, ApiError> {
    let Some(row) = move_read_position(node, channel, request, Caller::User).await? else { return Ok(None) };
    let entries = load_entries(node, &request.uid, vec![(channel.clone(), row)]).await.map_err(to_api_error)?;
    Ok(entries.first().map(|entry| UnreadState {
        channel_id: &request.channel_id,
        channel_type: request.channel_type,
        unread: entry.position().unread_count(&entry.head),
        mention_seq: entry.head.mention_seq,
    }))
}

/// `POST /conversations/delete`: hides the conversation until there is a newer message, and notifies the user's online
/// devices.
pub async fn delete(node: &dyn Node, request: DeleteConversation) -> Result<Status, ApiError> {
    check_uid(&request.uid, "Uid cannot be empty")?;
    let channel = resolve_channel(&request.uid, &request.channel_id, request.channel_type)?;
    delete_for_user(node, &request.uid, &channel).await
}

/// Like [`delete`], for a channel that the user may read.
pub async fn delete_for_user(node: &dyn Node, uid: &str, channel: &ChannelKey) -> Result<Status, ApiError> {
    let (head, row) = read_head_and_row(node, uid, channel, 0).await?;
    if head.last > 0
        && let Some(mode) = merge_mode(node, uid, channel, row.as_ref(), Caller::User).await?
    {
        propose(node, uid, channel, mode, pb::ConversationChange { deleted: Some(head.last), ..Default::default() })
            .await?;
        // Also if the chat was already deleted: this may be the retry of a request that has notified nobody.
        let channel_id = user_facing_id(uid, &channel.id, channel.kind);
        let deletion = Deletion { channel_id, channel_type: channel.kind.0, message_seq: head.last };
        devices::notify(node, uid, "conversationDeleted", &deletion).await;
    }
    Ok(Status::OK)
}

/// Returns the conversation with its new position, if that has moved.
async fn move_read_position(
    node: &dyn Node,
    channel: &ChannelKey,
    request: &SetUnread,
    caller: Caller,
) -> Result<Option<pb::Conversation>, ApiError> {
    let uid = request.uid.as_str();
    let unread = u32::try_from(request.unread.max(0)).unwrap_or(u32::MAX);
    let (head, row) = read_head_and_row(node, uid, channel, unread).await?;
    let read_seq = requested_read_seq(request, &head);
    let Some(mode) = merge_mode(node, uid, channel, row.as_ref(), caller).await? else { return Ok(None) };
    let mut row = row.unwrap_or_default();
    let mut change = pb::ConversationChange { read: Some(read_seq), ..Default::default() };
    if request.mark_unread && read_seq < ReadPosition::from(&row).reported_read_seq(&head) {
        require_chat_state_level(node, "mark_unread")?;
        change.mark =
            Some(pb::UnreadMark { expected_read: row.read, expected_mark_count: row.mark_count, last_seq: head.last });
        propose(node, uid, channel, MergeMode::MarkUnread, change).await?;
        // Another device may have won the compare-and-set.
        return Ok(read_head_and_row(node, uid, channel, 0).await?.1);
    }
    if read_seq <= row.read.min(row.seen.unwrap_or(row.read)) {
        return Ok(None);
    }
    propose(node, uid, channel, mode, change).await?;
    row.read = row.read.max(read_seq);
    Ok(Some(row))
}

/// Returns the read position that a request asks for.
fn requested_read_seq(request: &SetUnread, head: &pb::Head) -> u32 {
    match request.read_to_msg_seq {
        Some(seen_seq) => seen_seq.min(head.last),
        None if request.unread > 0 => head.newest_start_seq.saturating_sub(1),
        None => head.last,
    }
}

/// Decides whether a change may create the chat. `None`: the user has no conversation to change.
async fn merge_mode(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    row: Option<&pb::Conversation>,
    caller: Caller,
) -> Result<Option<MergeMode>, ApiError> {
    // The first message of a personal chat may not have created it yet.
    if channel.kind == ChannelType::PERSON {
        return Ok(Some(MergeMode::Change));
    }
    if caller == Caller::Backend && row.is_none_or(|row| !is_chat(row) && row.membership() == Membership::Unspecified) {
        let is_entitled = membership::check_lists(node, uid, Kinds::Chat, std::slice::from_ref(channel)).await;
        if is_entitled.map_err(to_api_error)? == [true] {
            return Ok(Some(MergeMode::Change));
        }
    }
    Ok(row.filter(|row| row.membership() != Membership::Left).map(|_| MergeMode::IfPresent))
}

/// Reads the head of a channel and the user's conversation. The head also has the first sequence of the last
/// `newest_count` messages. A command log appears empty: commands cannot be marked as read or deleted here.
async fn read_head_and_row(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    newest_count: u32,
) -> Result<(pb::Head, Option<pb::Conversation>), ApiError> {
    if channel.is_cmd() {
        return Ok((pb::Head::default(), None));
    }
    let head = pb::HeadQuery { newest_count, red_dot_only: true, ..head_query(uid, channel, u32::MAX) };
    let queries = vec![pb::Query { kind: Some(pb::query::Kind::Head(head)) }, conversation_query(uid, channel)];
    let mut responses = lookup_all(node, queries).await.map_err(to_api_error)?.into_iter();
    let head = responses.next().and_then(|response| response.head).unwrap_or_default();
    Ok((head, responses.next().and_then(|response| response.conversation)))
}

pub(super) async fn propose(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    merge_mode: MergeMode,
    values: pb::ConversationChange,
) -> Result<(), ApiError> {
    // Naming the kind would show the chat of a denied member again.
    let kinds = if merge_mode == MergeMode::Change { Kinds::Chat } else { Kinds::Unspecified };
    let change = pb::ConversationChange {
        uid: uid.to_owned(),
        channel: Some(channel_ref(channel)),
        kinds: kinds.into(),
        merge_mode: merge_mode.into(),
        ..values
    };
    let command = pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) };
    queries::propose(node, vec![command]).await.map_err(to_api_error)
}

fn to_api_error(err: NodeError) -> ApiError {
    account_write_error(GENERIC_FAILURE, &err)
}
