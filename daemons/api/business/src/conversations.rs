//! Conversations of a user: the list, unread messages, and changes by the user (`docs/reference/http.md` §8).
//!
//! Only positions and settings are stored. Unread messages are counted for each request.

mod badges;
mod devices;
mod list;
mod membership;
mod named;
mod permits;
mod positions;
pub mod readers;
mod removals;
mod selection;
pub mod settings;
mod streams;
mod sync;
mod unread;
mod version;

use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::channel::person_channel_id;
use wk_types::features::{LEVEL_CHAT_STATE, level_required};
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelKey, ChannelType};

use crate::channel_log::ChannelView;
use crate::dto::InternalChannel;
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, internal_error};
use crate::history_start;
use crate::infra::memory_budget;
use crate::infra::thread_pool::move_to_pool;
use crate::limits::{
    CONVERSATIONS_MAX, CONVERSATIONS_PAGE_SIZE, HEADS_PER_QUERY, INLINE_CONVERSATIONS_MAX, QUERIES_PER_LOOKUP,
    UNCUT_RECENTS_BYTES_MAX,
};
use crate::node::queries::{channel_ref, conversation_query, lookup_all, to_channel_key};
use crate::node::{Node, NodeError};

pub use badges::unread_totals;
pub use list::list;
pub use permits::ReadPermits;
pub use positions::{UnreadState, clear_unread, delete, delete_for_user, set_unread, set_unread_for_user};
pub use readers::{count_readers, list_readers};
pub use sync::{sync, sync_channels, sync_messages};
use unread::ReadPosition;
pub use version::UNKNOWN_VERSION;

const CHANNEL_EMPTY: &str = "channel_id or channel_type cannot be empty";
const UID_EMPTY: &str = "uid cannot be empty";
const ID_TOO_LONG: &str = "频道ID过长！";

/// A conversation and the *head* of its channel: the first and last sequence of the log, with their times.
#[derive(Debug, Clone, PartialEq)]
pub struct ConversationEntry {
    pub channel: ChannelKey,
    pub row: pb::Conversation,
    pub head: pb::Head,
}

impl ConversationEntry {
    pub fn position(&self) -> ReadPosition {
        ReadPosition::from(&self.row)
    }

    /// Time of the newest remaining message, or of the conversation in an unused channel. Unit: ms since 1970.
    fn time_ms(&self) -> i64 {
        if self.head.last == 0 { self.row.updated_at_ms } else { self.head.remaining_ms.unwrap_or(self.head.last_ms) }
    }
}

/// Returns the internal key of a channel that a user names.
fn resolve_channel(uid: &str, channel_id: &str, channel_type: u8) -> Result<ChannelKey, ApiError> {
    if channel_id.is_empty() || channel_type == 0 {
        return Err(ApiError::bad_request(CHANNEL_EMPTY));
    }
    let kind = ChannelType(channel_type);
    let id = if kind == ChannelType::PERSON { person_channel_id(uid, channel_id) } else { channel_id.to_owned() };
    if uid.len() > ID_BYTES_MAX || id.len() > 2 * ID_BYTES_MAX {
        Err(ApiError::bad_request(ID_TOO_LONG))
    } else {
        Ok(ChannelKey::new(id, kind))
    }
}

/// Returns a conversation with its channel.
pub fn with_channel_key(row: pb::Conversation) -> Option<(ChannelKey, pb::Conversation)> {
    Some((to_channel_key(row.channel.as_ref()?), row))
}

/// Reads the conversations of a user with their channels, in key order. It reads page by page, because a user may have
/// any number of them.
pub(crate) struct ConversationPager<'a> {
    node: &'a dyn Node,
    uid: &'a str,
    after: Option<pb::ChannelRef>,
    has_more: bool,
    /// The caller needs only settings, so most other conversations are left out.
    only_with_settings: bool,
}

impl<'a> ConversationPager<'a> {
    pub(crate) fn new(node: &'a dyn Node, uid: &'a str) -> Self {
        // COMPAT: no user can have an invalid uid, so its list is empty.
        Self { node, uid, after: None, has_more: (1..=ID_BYTES_MAX).contains(&uid.len()), only_with_settings: false }
    }

    /// Returns the next page. `None`: all pages were read.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<(ChannelKey, pb::Conversation)>>, NodeError> {
        if !self.has_more {
            return Ok(None);
        }
        let request = pb::ConversationsRequest {
            uid: self.uid.to_owned(),
            after: self.after.take(),
            limit: CONVERSATIONS_PAGE_SIZE,
            only_with_settings: self.only_with_settings,
        };
        let page = self.node.call(request).await?;
        if page.conversations.len() > INLINE_CONVERSATIONS_MAX {
            move_to_pool().await;
        }
        self.after = page.conversations.last().and_then(|row| row.channel.clone());
        self.has_more = page.more && self.after.is_some();
        let mut rows: Vec<_> = page.conversations.into_iter().filter_map(with_channel_key).collect();
        if !self.only_with_settings {
            history_start::hide_erased_messages(self.node, self.uid, &mut rows).await?;
        }
        Ok(Some(rows))
    }

    /// Reads all pages, and returns the `count` newest chats and the pinned ones, newest first. The flag is true if
    /// there are more.
    async fn collect_newest(mut self, count: usize) -> Result<(Vec<ConversationEntry>, bool), NodeError> {
        let mut newest = Vec::new();
        let mut is_cut = false;
        while let Some(mut rows) = self.next_page().await? {
            rows.retain(|(_, row)| is_chat(row));
            membership::retain_entitled(self.node, self.uid, pb::Kinds::Chat, &mut rows, |(_, row)| Some(row)).await?;
            newest.extend(load_entries(self.node, self.uid, rows).await?);
            if !self.has_more || newest.len() / 2 > count {
                newest.sort_by_key(|entry| std::cmp::Reverse(entry.time_ms()));
                is_cut |= truncate_unpinned(&mut newest, count, |entry| Some(&entry.row));
            }
        }
        if is_cut {
            memory_budget::mark_truncated();
        }
        Ok((newest, is_cut))
    }
}

/// Keeps the first `count` chats, and all pinned ones after them. Returns whether a chat was removed.
fn truncate_unpinned<T>(chats: &mut Vec<T>, count: usize, row_of: fn(&T) -> Option<&pb::Conversation>) -> bool {
    let is_unpinned = |chat: &mut T| row_of(chat).is_none_or(|row| row.pinned_at == 0);
    chats.extract_if(count.min(chats.len()).., is_unpinned).count() > 0
}

/// Sends a sync request to the cluster daemon, and advances it to the next batch. Returns the entries that the user
/// may see. More follow while `request.after` is set.
pub(crate) async fn next_sync_batch(
    node: &dyn Node,
    request: &mut pb::ConversationSyncRequest,
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    // COMPAT: no user can have an invalid uid, so its list is empty.
    if request.uid.len() > ID_BYTES_MAX {
        return Ok(Vec::new());
    }
    let mut reply = memory_budget::read(|| node.call(request.clone()), reply_bytes).await?;
    if reply.entries.len() > INLINE_CONVERSATIONS_MAX {
        move_to_pool().await;
    }
    request.after = reply.next;
    membership::retain_entitled(node, &request.uid, request.kinds(), &mut reply.entries, |entry| {
        entry.conversation.as_ref()
    })
    .await?;
    Ok(reply.entries)
}

fn reply_bytes(reply: &pb::ConversationSyncReply) -> usize {
    reply.entries.iter().filter_map(|entry| entry.recent.as_ref()).map(|recent| recent.records.len()).sum()
}

/// Reads the user's conversations in these channels.
async fn read_rows(
    node: &dyn Node,
    uid: &str,
    channels: &[ChannelKey],
) -> Result<Vec<(ChannelKey, Option<pb::Conversation>)>, NodeError> {
    let mut rows = Vec::with_capacity(channels.len());
    for chunk in channels.chunks(QUERIES_PER_LOOKUP) {
        let found = lookup_all(node, chunk.iter().map(|channel| conversation_query(uid, channel)).collect()).await?;
        rows.extend(chunk.iter().cloned().zip(found.into_iter().map(|response| response.conversation)));
    }
    Ok(rows)
}

/// Reads the heads of the channels of these conversations, in the same order.
async fn load_entries(
    node: &dyn Node,
    uid: &str,
    rows: Vec<(ChannelKey, pb::Conversation)>,
) -> Result<Vec<ConversationEntry>, NodeError> {
    let to_query = |(channel, row): &(_, _)| pb::HeadQuery { find_mention: true, ..unread_query(uid, channel, row) };
    let heads = read_recent_messages(node, &rows, to_query, 0).await?;
    let mut entries = Vec::with_capacity(rows.len());
    for ((channel, row), recent) in rows.into_iter().zip(heads) {
        entries.push(ConversationEntry { channel, row, head: recent.head.unwrap_or_default() });
    }
    Ok(entries)
}

pub fn head_query(uid: &str, channel: &ChannelKey, floor: u32) -> pb::HeadQuery {
    pb::HeadQuery {
        channel: Some(channel_ref(channel)),
        uid: uid.to_owned(),
        after_seq: floor,
        ..pb::HeadQuery::default()
    }
}

/// Query for the head from which [`ReadPosition::unread_count`] counts.
fn unread_query(uid: &str, channel: &ChannelKey, row: &pb::Conversation) -> pb::HeadQuery {
    pb::HeadQuery {
        count_after_seq: Some(row.read.max(row.deleted)),
        marked_seq: row.marked,
        red_dot_only: true,
        ..head_query(uid, channel, 0)
    }
}

/// Reads heads and newest messages of any number of channels, in the same order. Once the response exceeds
/// [`memory_budget::response_bytes_max`], each further channel gets at most one message.
pub async fn read_recent_messages<T: Sync>(
    node: &dyn Node,
    channels: &[T],
    to_head_query: impl Fn(&T) -> pb::HeadQuery + Send + Sync,
    limit: u32,
) -> Result<Vec<pb::RecentMessages>, NodeError> {
    read_remaining_messages(node, channels, Vec::with_capacity(channels.len()), to_head_query, limit, usize::MAX).await
}

/// Like [`read_recent_messages`], when `found` already has the results for the first channels. The result ends early
/// when its messages have reached `bytes_max`.
async fn read_remaining_messages<T: Sync>(
    node: &dyn Node,
    channels: &[T],
    mut found: Vec<pb::RecentMessages>,
    to_head_query: impl Fn(&T) -> pb::HeadQuery + Send + Sync,
    limit: u32,
    bytes_max: usize,
) -> Result<Vec<pb::RecentMessages>, NodeError> {
    let mut bytes = records_bytes(&found);
    // Number of channels that were read with the full limit.
    let mut full_count = found.len();
    while bytes < bytes_max
        && let Some(rest) = channels.get(found.len()..).filter(|rest| !rest.is_empty())
    {
        let read = || {
            let channels = rest.iter().take(HEADS_PER_QUERY).map(&to_head_query).collect();
            node.call(pb::RecentRequest { channels, limit: next_message_limit(limit, bytes) })
        };
        let page = memory_budget::read(read, |reply: &pb::RecentReply| records_bytes(&reply.channels)).await?.channels;
        if page.is_empty() {
            return Err(CallError::Mismatch.into());
        }
        if next_message_limit(limit, bytes) == limit {
            full_count += page.len();
        }
        bytes = bytes.saturating_add(records_bytes(&page));
        found.extend(page);
    }
    for (index, (channel, recent)) in channels.iter().zip(&found).enumerate() {
        let is_at_size_limit = index >= full_count || recent.records.len() > UNCUT_RECENTS_BYTES_MAX;
        if is_at_size_limit && recent.count < limit.min(seq_count(&to_head_query(channel), recent)) {
            memory_budget::mark_truncated();
        }
    }
    Ok(found)
}

/// Number of sequences that a query covers, including those of deleted messages.
fn seq_count(query: &pb::HeadQuery, recent: &pb::RecentMessages) -> u32 {
    let head = recent.head.unwrap_or_default();
    let last_seq = head.last.min(query.up_to_seq.unwrap_or(u32::MAX));
    last_seq.saturating_sub(query.after_seq.max(head.first.saturating_sub(1)))
}

fn records_bytes(page: &[pb::RecentMessages]) -> usize {
    page.iter().map(|recent| recent.records.len()).sum()
}

/// Maximum number of messages for the next channel, when the response already has this size.
fn next_message_limit(limit: u32, bytes: usize) -> u32 {
    if bytes < memory_budget::response_bytes_max() { limit } else { limit.min(1) }
}

/// Whether the conversation is for messages. Users do not see conversations that are only for commands.
fn is_chat(row: &pb::Conversation) -> bool {
    row.kinds & KIND_CHAT != 0
}

const KIND_CHAT: i32 = pb::Kinds::Chat as i32;

/// `POST /conversation/channels`: newest first, including deleted conversations. COMPAT: the ids are internal ones.
pub async fn list_channels(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    uid: &str,
) -> Result<Vec<InternalChannel>, ApiError> {
    check_uid(uid, UID_EMPTY)?;
    let _permit = permits.acquire(uid).await;
    let (entries, _) = ConversationPager::new(node, uid)
        .collect_newest(conversations_max)
        .await
        .map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    Ok(entries.into_iter().map(to_internal_channel).collect())
}

fn to_internal_channel(entry: ConversationEntry) -> InternalChannel {
    InternalChannel { channel_id: entry.channel.id.into(), channel_type: entry.channel.kind.0 }
}

/// The newest [`CONVERSATIONS_MAX`] conversations of a user for operators, except those that are only for commands. A
/// metric counts the lists that leave older ones out.
pub async fn list_newest(
    node: &dyn Node,
    permits: &ReadPermits,
    uid: &str,
) -> Result<Vec<ConversationEntry>, NodeError> {
    let (entries, is_cut) = ConversationPager::new(node, uid).collect_newest(CONVERSATIONS_MAX).await?;
    if is_cut {
        permits.count_truncated();
    }
    Ok(entries)
}

/// The user's `count` newest and the pinned chats whose channels are wanted, in no particular order, and whether there
/// are more.
pub(crate) async fn newest_views(
    node: &dyn Node,
    uid: &str,
    count: usize,
    is_wanted: impl Fn(&ChannelKey) -> bool + Send + Sync,
) -> Result<(Vec<ChannelView>, bool), NodeError> {
    let mut pager = ConversationPager::new(node, uid);
    let mut rows = Vec::new();
    let mut has_more = false;
    while let Some(page) = pager.next_page().await? {
        rows.extend(page.into_iter().filter(|(channel, row)| is_chat(row) && is_wanted(channel)));
        // The times are in the heads of the channels, which most users do not need to read.
        if rows.len() > count {
            let mut entries = load_entries(node, uid, rows).await?;
            entries.sort_by_key(|entry| std::cmp::Reverse(entry.time_ms()));
            has_more |= truncate_unpinned(&mut entries, count, |entry| Some(&entry.row));
            rows = entries.into_iter().map(|entry| (entry.channel, entry.row)).collect();
        }
    }
    Ok((rows.into_iter().map(|(channel, row)| ChannelView { channel, deleted_seq: row.deleted }).collect(), has_more))
}

pub(crate) fn require_chat_state_level(node: &dyn Node, feature: &str) -> Result<(), ApiError> {
    if node.status().feature_level < LEVEL_CHAT_STATE {
        return Err(ApiError::Refused(level_required(feature, LEVEL_CHAT_STATE).into()));
    }
    Ok(())
}

/// Checks a uid on a route that the original does not have.
pub(crate) fn check_uid_field(field: &str, uid: &str) -> Result<(), ApiError> {
    if uid.trim().is_empty() || uid.len() > ID_BYTES_MAX {
        return Err(ApiError::Refused(format!("{field}: expected a uid of 1 to {ID_BYTES_MAX} bytes").into()));
    }
    Ok(())
}

/// Checks `channel_id` and `channel_type` on a route that the original does not have.
pub(crate) fn check_channel_fields(channel_id: &str, channel_type: u8) -> Result<(), ApiError> {
    if channel_id.trim().is_empty() || channel_id.len() > ID_BYTES_MAX {
        return Err(ApiError::Refused(format!("channel_id: expected an id of 1 to {ID_BYTES_MAX} bytes").into()));
    }
    if channel_type == 0 {
        return Err(ApiError::bad_request("channel_type: expected a number from 1 to 255"));
    }
    Ok(())
}

fn check_uid(uid: &str, error_text: &'static str) -> Result<(), ApiError> {
    if uid.is_empty() { Err(ApiError::bad_request(error_text)) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
