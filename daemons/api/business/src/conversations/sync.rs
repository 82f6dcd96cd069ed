//! Reads of conversations with their newest messages (`docs/protocol/semantics.md` §7.2).

use std::collections::BTreeSet;
use std::ops::Range;

use wk_proto::cluster::v1 as pb;
use wk_types::sync_filter::{SyncFilter, user_facing_id};
use wk_types::{ChannelKey, ChannelType, SYSTEM_UID};

use super::{
    CHANNEL_EMPTY, ConversationEntry, ConversationPager, READ_FAILED, ReadPermits, ReadPosition, UID_EMPTY,
    changed_conversations, check_uid, conversation_query, head_query, is_chat, limit_for_size, load_entries,
    lookup_all, read_recent, resolve_channel, with_channel_key,
};
use crate::dto::{Conversation, ConversationSync, ConversationsOfChannels, RecentMessages, RecentOfChannels};
use crate::error::{ApiError, internal_error};
use crate::events::view::{fill_stream_state, stream_messages};
use crate::history::{self, decode_page, set_channel_id};
use crate::limits::{CONVERSATIONS_PAGE, QUERIES_PER_LOOKUP, SYNC_CHANNELS_MAX, SYNC_LIMIT_MAX};
use crate::node::{Node, NodeError};
use crate::{history_start, memory_budget};

const MESSAGES_READ_FAILED: &str = "获取最近消息失败！";
const ROWS_READ_FAILED: &str = "获取会话失败！";
/// Default number of messages for each channel.
const MESSAGE_COUNT_DEFAULT: u32 = 15;
/// Default and maximum number of conversations on a page.
const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 500;

/// Whether only unread messages are wanted.
fn wants_unread(request: &ConversationSync) -> bool {
    request.version > 0 || request.only_unread == 1
}

/// Query for the messages of a conversation above `after_seq`, and for the number of unread messages.
fn messages_query(uid: &str, channel: &ChannelKey, position: ReadPosition, after_seq: u32) -> pb::HeadOf {
    pb::HeadOf { counted: Some(position.read_seq.max(position.deleted_seq)), ..head_query(uid, channel, after_seq) }
}

/// Range of conversations on a page. Page 0 has all of them.
fn page_range(count: usize, page: i64, size: i64) -> Range<usize> {
    let Some(pages_before) = usize::try_from(page).ok().and_then(|page| page.checked_sub(1)) else { return 0..count };
    let size = usize::try_from(size).ok().filter(|size| *size > 0).map_or(PAGE_DEFAULT, |size| size.min(PAGE_MAX));
    let start = pages_before.saturating_mul(size).min(count);
    start..start.saturating_add(size).min(count)
}

/// `POST /conversation/sync`: returns the conversations that have new messages. Only the `conversations_max` newest
/// conversations are considered.
pub async fn sync(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: ConversationSync,
) -> Result<Vec<Conversation>, ApiError> {
    sync_pages(node, permits, conversations_max, request, false).await
}

/// Like [`sync`], for requests of users. The filters for unread messages and channel types are applied before the list
/// is divided into pages, because apps stop at the first empty page.
pub async fn sync_for_user(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: ConversationSync,
) -> Result<Vec<Conversation>, ApiError> {
    let is_filtered = wants_unread(&request) || !request.exclude_channel_types.0.is_empty();
    sync_pages(node, permits, conversations_max, request, is_filtered).await
}

async fn sync_pages(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: ConversationSync,
    filter_first: bool,
) -> Result<Vec<Conversation>, ApiError> {
    let uid = request.uid.as_str();
    check_uid(uid, UID_EMPTY)?;
    let Some(limit) = message_limit(request.msg_count) else { return Ok(Vec::new()) };
    let _permit = permits.acquire(uid).await;
    let found = match select_page(node, permits, conversations_max, (&request, filter_first), limit)
        .await
        .map_err(|err| internal_error(READ_FAILED, &err))?
    {
        Selection::Unsorted(changed) => complete_and_sort(node, &request, changed, limit).await,
        Selection::Sorted(entries) => read_messages(node, &request, entries, limit).await,
    };
    let conversations =
        found.and_then(|found| found.into_iter().map(|(entry, recent)| to_conversation(uid, entry, &recent)).collect());
    let mut conversations: Vec<_> = conversations.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?;
    conversations.retain(|(_, conversation)| !conversation.recents.is_empty());
    if request.login_uid == request.uid {
        conversations
            .iter_mut()
            .for_each(|(_, conversation)| set_channel_id(&mut conversation.recents, &conversation.channel_id));
    }
    with_stream_state(node, conversations).await
}

/// Reads the heads and messages that are still missing in `changed`, and then sorts all conversations.
async fn complete_and_sort(
    node: &dyn Node,
    request: &ConversationSync,
    changed: Vec<pb::News>,
    limit: u32,
) -> Result<Vec<(ConversationEntry, pb::Recent)>, NodeError> {
    let (mut found, mut incomplete) = (Vec::with_capacity(changed.len()), Vec::new());
    for pb::News { conversation, recent } in changed {
        let Some((channel, row)) = conversation.and_then(with_channel_key) else { continue };
        let entry = ConversationEntry { channel, row, head: pb::Head::default() };
        match recent {
            Some(recent) => found.push((entry, recent)),
            None => incomplete.push(entry),
        }
    }
    found.extend(read_messages(node, request, incomplete, limit).await?);
    let mut found: Vec<_> = found
        .into_iter()
        .map(|(entry, recent)| (ConversationEntry { head: recent.head.unwrap_or_default(), ..entry }, recent))
        .collect();
    found.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.time_ms()));
    if found.iter().map(|(_, recent)| recent.records.len()).sum::<usize>() < memory_budget::response_bytes_max() {
        return Ok(found);
    }
    // The response reached its size limit. Read again in sorted order, so that the newest conversations get their
    // messages first.
    read_messages(node, request, found.into_iter().map(|(entry, _)| entry).collect(), limit).await
}

/// Reads the wanted messages of these conversations, in the same order.
async fn read_messages(
    node: &dyn Node,
    request: &ConversationSync,
    entries: Vec<ConversationEntry>,
    limit: u32,
) -> Result<Vec<(ConversationEntry, pb::Recent)>, NodeError> {
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let uid = request.uid.as_str();
    let filter = SyncFilter::new(&request.last_msg_seqs, wants_unread(request), &request.exclude_channel_types.0);
    let bound = |entry: ConversationEntry| {
        let ChannelKey { id, kind } = &entry.channel;
        Some((filter.lower_bound(user_facing_id(uid, id, *kind), *kind, entry.row.read)?.max(entry.row.deleted), entry))
    };
    let entries: Vec<(u32, ConversationEntry)> = entries.into_iter().filter_map(bound).collect();
    let recents = read_recent(
        node,
        &entries,
        |(bound, entry)| messages_query(uid, &entry.channel, entry.position(), *bound),
        limit,
    )
    .await?;
    Ok(entries.into_iter().map(|(_, entry)| entry).zip(recents).collect())
}

/// Number of messages for each channel. `None`: no messages are wanted.
fn message_limit(count: i64) -> Option<u32> {
    let count = u64::try_from(count).ok().filter(|count| *count > 0)?;
    Some(u32::try_from(count.min(SYNC_LIMIT_MAX)).unwrap_or(u32::MAX))
}

/// Conversations for a response.
enum Selection {
    /// All conversations of the user, in any order, or only those with new messages. All fit in the response, so they
    /// need not be sorted first.
    Unsorted(Vec<pb::News>),
    /// Selected conversations, in the order of the response.
    Sorted(Vec<ConversationEntry>),
}

fn changes_request(request: &ConversationSync, conversations_max: usize, limit: u32) -> pb::NewsRequest {
    pb::NewsRequest {
        uid: request.uid.clone(),
        kinds: pb::Kinds::Chat.into(),
        conversations_max: u32::try_from(conversations_max).unwrap_or(u32::MAX).min(CONVERSATIONS_PAGE),
        limit,
        unless: Some(history_start::marker_key(&request.uid)),
        known: request.last_msg_seqs.clone(),
        unread: wants_unread(request),
        excluded: request.exclude_channel_types.0.clone(),
    }
}

/// Selects the conversations of a page. The first page fixes the order for the later pages. Later pages leave out
/// conversations that were removed in the meantime.
async fn select_page(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    (request, filter_first): (&ConversationSync, bool),
    limit: u32,
) -> Result<Selection, NodeError> {
    let (uid, unread_only, excluded) = (request.uid.as_str(), wants_unread(request), &request.exclude_channel_types.0);
    // Devices of one user may read lists with different filters and page sizes at the same time.
    let cache_key = format!(
        "{} {:?} {uid}",
        request.page_size,
        filter_first.then(|| (unread_only, excluded.iter().collect::<BTreeSet<_>>()))
    );
    // All conversations may fit on the first page.
    let max_count =
        if request.page == 1 { page_range(conversations_max, 1, request.page_size).end } else { conversations_max };
    if request.page <= 1
        && let Some(changed) = changed_conversations(node, changes_request(request, max_count, limit)).await?
    {
        // Later pages are empty. If none has changed, the user may have more conversations than this, and another
        // device may be reading their pages.
        if request.page == 1 && (!changed.is_empty() || permits.cached_order(&cache_key).is_none()) {
            permits.cache_order(&cache_key, Vec::new());
        }
        return Ok(Selection::Unsorted(changed));
    }
    if request.page > 1
        && let Some(order) = permits.cached_order(&cache_key)
    {
        let channels = order.get(page_range(order.len(), request.page, request.page_size)).unwrap_or_default();
        let found = read_rows(node, uid, channels).await?;
        let mut found: Vec<_> =
            found.into_iter().filter_map(|(channel, row)| Some((channel, row.filter(is_chat)?))).collect();
        history_start::apply(node, uid, &mut found).await?;
        return load_entries(node, uid, found).await.map(Selection::Sorted);
    }
    let is_listed = |channel: &ChannelKey| user_facing_id(uid, &channel.id, channel.kind) != SYSTEM_UID;
    let mut pages = ConversationPager::new(node, uid);
    let mut rows = pages.next_page().await?.unwrap_or_default();
    rows.retain(|(channel, row)| is_chat(row) && is_listed(channel));
    if request.page <= 0 && !pages.has_more && rows.len() <= conversations_max {
        let changed = |(_, row)| pb::News { conversation: Some(row), recent: None };
        return Ok(Selection::Unsorted(rows.into_iter().map(changed).collect()));
    }
    // Conversations without visible messages do not count towards the size of a page.
    let is_visible = |entry: &ConversationEntry| {
        is_listed(&entry.channel) && entry.head.last > entry.position().hidden_seq(&entry.head)
    };
    let mut entries = pages.collect_newest(rows, conversations_max, is_visible).await?;
    if filter_first {
        let filter = SyncFilter::new(&request.last_msg_seqs, unread_only, excluded);
        entries.retain(|ConversationEntry { channel: ChannelKey { id, kind }, row, head }| {
            // Another device may have fewer messages, so `last_msg_seqs` removes no unread conversation here.
            filter
                .lower_bound(user_facing_id(uid, id, *kind), *kind, row.read)
                .is_some_and(|after_seq| !unread_only || head.last > after_seq.min(row.read))
        });
    }
    let range = page_range(entries.len(), request.page, request.page_size);
    if request.page > 0 {
        permits.cache_order(&cache_key, entries.iter().map(|entry| entry.channel.clone()).collect());
    }
    Ok(Selection::Sorted(entries.drain(range).collect()))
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

/// Adds the current state of stream messages to these conversations.
async fn with_stream_state(
    node: &dyn Node,
    mut conversations: Vec<(ChannelKey, Conversation)>,
) -> Result<Vec<Conversation>, ApiError> {
    let messages = conversations
        .iter_mut()
        .flat_map(|(channel, conversation)| stream_messages(channel, &mut conversation.recents))
        .collect();
    fill_stream_state(node, messages, "").await.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?;
    Ok(conversations.into_iter().map(|(_, conversation)| conversation).collect())
}

/// Builds the response for one conversation. The head in `recent` is newer than the head in `entry`, so it is
/// preferred.
fn to_conversation(
    uid: &str,
    entry: ConversationEntry,
    recent: &pb::Recent,
) -> Result<(ChannelKey, Conversation), NodeError> {
    let mut recents = decode_page(&entry.channel, &recent.records)?;
    recents.reverse();
    let (position, head) = (entry.position(), recent.head.unwrap_or(entry.head));
    let newest = recents.first();
    let timestamp = newest.map_or(0, |message| i64::from(message.timestamp));
    let conversation = Conversation {
        channel_id: user_facing_id(uid, &entry.channel.id, entry.channel.kind).to_owned(),
        channel_type: entry.channel.kind.0,
        unread: position.unread_count(&head),
        timestamp,
        last_msg_seq: newest.map_or(0, |message| u32::try_from(message.message_seq).unwrap_or(u32::MAX)),
        last_client_msg_no: newest.map_or_else(String::new, |message| message.client_msg_no.clone()),
        offset_msg_seq: 0,
        readed_to_msg_seq: position.reported_read_seq(&head),
        version: if newest.is_some() {
            timestamp.saturating_mul(1_000_000_000)
        } else {
            entry.row.updated_at_ms.saturating_mul(1_000_000)
        },
        recents,
    };
    Ok((entry.channel, conversation))
}

/// Refuses a request with too many channels.
fn check_channel_count(count: usize) -> Result<(), ApiError> {
    if count <= SYNC_CHANNELS_MAX {
        return Ok(());
    }
    Err(ApiError::Refused(format!("at most {SYNC_CHANNELS_MAX} channels at a time").into()))
}

/// `POST /conversation/syncByChannels`: returns one entry for each channel, also where the user has no conversation.
pub async fn sync_channels(
    node: &dyn Node,
    permits: &ReadPermits,
    request: ConversationsOfChannels,
) -> Result<Vec<Conversation>, ApiError> {
    let uid = request.uid.as_str();
    check_uid(uid, UID_EMPTY)?;
    if request.channels.is_empty() {
        return Err(ApiError::bad_request("channels cannot be empty"));
    }
    check_channel_count(request.channels.len())?;
    let channels =
        request.channels.iter().map(|channel| resolve_channel(uid, &channel.channel_id, channel.channel_type));
    let channels = channels.collect::<Result<Vec<_>, _>>()?;
    let _permit = permits.acquire(uid).await;
    let to_api_error = |err: NodeError| internal_error(ROWS_READ_FAILED, &err);
    let rows = read_rows(node, uid, &channels).await.map_err(to_api_error)?;
    let hidden_seqs =
        history_start::hidden_seqs(node, uid, &channels.iter().collect::<Vec<_>>()).await.map_err(to_api_error)?;
    let entry = |((channel, row), hidden_seq): ((_, Option<pb::Conversation>), u32)| {
        let row = row.unwrap_or_default();
        (
            hidden_seq,
            ConversationEntry {
                channel,
                row: pb::Conversation { deleted: row.deleted.max(hidden_seq), ..row },
                head: pb::Head::default(),
            },
        )
    };
    let entries: Vec<(u32, ConversationEntry)> = rows.into_iter().zip(hidden_seqs).map(entry).collect();
    let limit = message_limit(request.msg_count).unwrap_or(MESSAGE_COUNT_DEFAULT);
    let recents = read_recent(
        node,
        &entries,
        |(hidden_seq, entry)| messages_query(uid, &entry.channel, entry.position(), *hidden_seq),
        limit,
    )
    .await;
    let recents = recents.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?;
    let conversations =
        entries.into_iter().zip(&recents).map(|((_, entry), recent)| to_conversation(uid, entry, recent));
    with_stream_state(
        node,
        conversations.collect::<Result<_, _>>().map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?,
    )
    .await
}

/// `POST /conversation/syncMessages`: returns messages of channels, from a given sequence on. Channels are named by
/// internal ids.
pub async fn sync_messages(
    node: &dyn Node,
    permits: &ReadPermits,
    request: RecentOfChannels,
) -> Result<Vec<RecentMessages>, ApiError> {
    check_channel_count(request.channels.len())?;
    let limit = message_limit(request.msg_count).unwrap_or(MESSAGE_COUNT_DEFAULT);
    let to_floor = |seq: u64| u32::try_from(seq.saturating_sub(1)).unwrap_or(u32::MAX);
    if request.channels.iter().any(|channel| channel.channel_id.is_empty() || channel.channel_type == 0) {
        return Err(ApiError::bad_request(CHANNEL_EMPTY));
    }
    let mut channels: Vec<(ChannelKey, u32)> = request
        .channels
        .into_iter()
        .map(|channel| {
            (ChannelKey::new(channel.channel_id, ChannelType(channel.channel_type)), to_floor(channel.last_msg_seq))
        })
        .collect();
    let _permit = permits.acquire(&request.uid).await;
    let to_api_error = |err: NodeError| internal_error(MESSAGES_READ_FAILED, &err);
    let hidden_seqs = history_start::hidden_seqs(
        node,
        &request.uid,
        &channels.iter().map(|(channel, _)| channel).collect::<Vec<_>>(),
    )
    .await;
    channels
        .iter_mut()
        .zip(hidden_seqs.map_err(to_api_error)?)
        .for_each(|((_, floor), hidden_seq)| *floor = hidden_seq.max(*floor));
    let newest_first = request.order_by_last == 1;
    let recents = read_recent(
        node,
        &channels,
        |(channel, floor)| head_query(&request.uid, channel, *floor),
        if newest_first { limit } else { 0 },
    );
    let (mut response, mut bytes) = (Vec::with_capacity(channels.len()), 0);
    for ((channel, floor), recent) in channels.iter().zip(recents.await.map_err(to_api_error)?) {
        let mut messages = if newest_first {
            let mut messages = decode_page(channel, &recent.records).map_err(to_api_error)?;
            messages.reverse();
            messages
        } else {
            let limit = limit_for_size(limit, bytes).try_into().unwrap_or(usize::MAX);
            history::read_oldest(node, channel, u64::from(*floor) + 1, limit).await.map_err(to_api_error)?
        };
        bytes += messages.iter().map(|message| message.payload.len()).sum::<usize>();
        fill_stream_state(node, stream_messages(channel, &mut messages).collect(), "").await.map_err(to_api_error)?;
        response.push(RecentMessages {
            channel_id: channel.id.to_string(),
            channel_type: channel.kind.0,
            messages,
            user_last_msg_seq: recent.head.unwrap_or_default().own.into(),
        });
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_range_is_clamped_to_the_list() {
        assert_eq!((page_range(250, 0, 10), page_range(250, -1, 10)), (0..250, 0..250));
        assert_eq!(
            (page_range(250, 1, 0), page_range(250, 3, -5), page_range(250, 4, 0)),
            (0..100, 200..250, 250..250)
        );
        assert_eq!((page_range(2000, 2, 9999), page_range(3, i64::MAX, i64::MAX)), (500..1000, 3..3));
    }
}
