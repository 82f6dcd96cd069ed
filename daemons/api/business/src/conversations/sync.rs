//! Reads of conversations with their newest messages (`docs/reference/semantics.md` §7.2).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use wk_proto::cluster::v1 as pb;
use wk_types::sync_filter::user_facing_id;
use wk_types::{ChannelKey, ChannelType};

use super::{
    CHANNEL_EMPTY, ConversationEntry, ReadPermits, ReadPosition, UID_EMPTY, check_uid, head_query, next_message_limit,
    next_sync_batch, read_recent_messages, read_remaining_messages, read_rows, resolve_channel, with_channel_key,
};
use crate::channel_log::{decode_messages, set_channel_id};
use crate::dto::{Conversation, ConversationSync, RecentMessages, RecentMessagesRequest, SyncByChannelsRequest};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, internal_error};
use crate::events::stream_state::{fill_stream_state, select_stream_messages};
use crate::limits::{SYNC_CHANNELS_MAX, SYNC_LIMIT_MAX};
use crate::node::queries::{channel_ref, to_channel_key};
use crate::node::{Node, NodeError};
use crate::{history, history_start};

const MESSAGES_READ_FAILED: &str = "获取最近消息失败！";
const ROWS_READ_FAILED: &str = "获取会话失败！";
/// Default number of messages for each channel.
const MESSAGE_COUNT_DEFAULT: u32 = 15;
/// Default and maximum number of conversations on a page.
const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;

/// Whether only unread messages are wanted.
fn wants_unread(request: &ConversationSync) -> bool {
    request.version > 0 || request.only_unread == 1
}

/// Query for the messages of a conversation above `after_seq`, and for the number of unread messages.
fn messages_query(uid: &str, channel: &ChannelKey, position: ReadPosition, after_seq: u32) -> pb::HeadQuery {
    pb::HeadQuery {
        count_after_seq: Some(position.read_seq.max(position.deleted_seq)),
        ..head_query(uid, channel, after_seq)
    }
}

/// Range of conversations on a page. Page 0 has all of them.
fn page_range(count: usize, page: i64, size: i64) -> Range<usize> {
    let Some(pages_before) = usize::try_from(page).ok().and_then(|page| page.checked_sub(1)) else { return 0..count };
    let size =
        usize::try_from(size).ok().filter(|size| *size > 0).map_or(PAGE_SIZE_DEFAULT, |size| size.min(PAGE_SIZE_MAX));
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
    filter_before_paging: bool,
) -> Result<Vec<Conversation>, ApiError> {
    let uid = request.uid.as_str();
    check_uid(uid, UID_EMPTY)?;
    let Some(limit) = parse_message_limit(request.msg_count) else { return Ok(Vec::new()) };
    let _permit = permits.acquire(uid).await;
    let entries = select_page(node, permits, conversations_max, &request, filter_before_paging, limit).await;
    let entries = entries.map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    let conversations = read_messages(node, uid, entries, limit).await;
    let mut conversations: Vec<_> = conversations.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?;
    conversations.retain(|(_, conversation)| !conversation.recents.is_empty());
    if request.login_uid == request.uid {
        conversations
            .iter_mut()
            .for_each(|(_, conversation)| set_channel_id(&mut conversation.recents, &conversation.channel_id));
    }
    with_stream_state(node, conversations).await
}

/// Number of messages for each channel. `None`: no messages are wanted.
fn parse_message_limit(count: i64) -> Option<u32> {
    let count = u64::try_from(count).ok().filter(|count| *count > 0)?;
    Some(u32::try_from(count.min(SYNC_LIMIT_MAX)).unwrap_or(u32::MAX))
}

/// Selects the conversations of a page. The first page fixes the order for the later pages. Later pages leave out
/// conversations that were removed in the meantime.
async fn select_page(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: &ConversationSync,
    filter_before_paging: bool,
    message_limit: u32,
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    let (only_unread, excluded_types) = (wants_unread(request), &request.exclude_channel_types.0);
    let range_for = |count| page_range(count, request.page, request.page_size);
    let mut query = pb::ConversationSyncRequest {
        uid: request.uid.clone(),
        kinds: pb::Kinds::Chat.into(),
        // A later page always needs the order of all conversations.
        page_size: if request.page > 1 {
            0
        } else {
            u32::try_from(range_for(conversations_max).end).unwrap_or(u32::MAX)
        },
        message_limit,
        last_msg_seqs: request.last_msg_seqs.clone(),
        only_unread,
        excluded_types: excluded_types.clone(),
        ..pb::ConversationSyncRequest::default()
    };
    // Devices of one user may read lists with different filters and page sizes at the same time.
    let filters = filter_before_paging.then(|| (only_unread, excluded_types.iter().collect::<BTreeSet<_>>()));
    let cache_key = || format!("{} {filters:?} {}", request.page_size, request.uid);
    if request.page > 1
        && let Some(order) = permits.cached_order(&cache_key())
    {
        query.channels = order.get(range_for(order.len())).unwrap_or_default().iter().map(channel_ref).collect();
        return if query.channels.is_empty() { Ok(Vec::new()) } else { next_sync_batch(node, &mut query).await };
    }
    let mut entries = newest_entries(node, query, conversations_max).await?;
    if filter_before_paging {
        // Another device may have fewer messages, so `last_msg_seqs` removes no unread conversation here.
        let read_seq = |entry: &pb::SyncEntry| entry.conversation.as_ref().map_or(0, |row| row.read);
        entries.retain(|entry| {
            entry.after_seq.is_some_and(|after_seq| !only_unread || entry.last_seq > after_seq.min(read_seq(entry)))
        });
    }
    let range = range_for(entries.len());
    // If nothing has changed, the order is unknown, and another device may be reading the pages of the cached one.
    if request.page > 0 && (!entries.is_empty() || request.page == 1 && permits.cached_order(&cache_key()).is_none()) {
        let is_only_page = range == (0..entries.len());
        let channels = entries.iter().filter_map(|entry| entry.conversation.as_ref()?.channel.as_ref());
        let order = if is_only_page { Vec::new() } else { channels.map(to_channel_key).collect() };
        permits.cache_order(&cache_key(), order);
    }
    Ok(entries.drain(range).collect())
}

/// Reads all batches of a query, and returns the `count` newest entries, newest first.
async fn newest_entries(
    node: &dyn Node,
    mut query: pb::ConversationSyncRequest,
    count: usize,
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    let mut entries = Vec::new();
    loop {
        entries.extend(next_sync_batch(node, &mut query).await?);
        entries.sort_by_key(|entry| Reverse(entry.last_ms));
        entries.truncate(count);
        if query.after.is_none() {
            return Ok(entries);
        }
    }
}

/// Builds the responses for the changed conversations. Reads the messages that the entries do not contain yet.
async fn read_messages(
    node: &dyn Node,
    uid: &str,
    entries: Vec<pb::SyncEntry>,
    limit: u32,
) -> Result<Vec<(ChannelKey, Conversation)>, NodeError> {
    let (mut changed, mut recents) = (Vec::with_capacity(entries.len()), Vec::with_capacity(entries.len()));
    for pb::SyncEntry { conversation, last_seq, after_seq, recent, .. } in entries {
        let Some(after_seq) = after_seq.filter(|after_seq| last_seq > *after_seq) else { continue };
        let Some((channel, row)) = conversation.and_then(with_channel_key) else { continue };
        if recents.len() == changed.len() {
            recents.extend(recent);
        }
        changed.push((ConversationEntry { channel, row, head: pb::Head::default() }, after_seq));
    }
    let to_query = |(entry, after_seq): &(ConversationEntry, u32)| {
        messages_query(uid, &entry.channel, entry.position(), *after_seq)
    };
    let recents = read_remaining_messages(node, &changed, recents, to_query, limit).await?;
    changed.into_iter().zip(&recents).map(|((entry, _), recent)| to_conversation(uid, entry, recent)).collect()
}

/// Adds the current state of stream messages to these conversations.
async fn with_stream_state(
    node: &dyn Node,
    mut conversations: Vec<(ChannelKey, Conversation)>,
) -> Result<Vec<Conversation>, ApiError> {
    let messages = conversations
        .iter_mut()
        .flat_map(|(channel, conversation)| select_stream_messages(channel, &mut conversation.recents))
        .collect();
    fill_stream_state(node, messages, "").await.map_err(|err| internal_error(MESSAGES_READ_FAILED, &err))?;
    Ok(conversations.into_iter().map(|(_, conversation)| conversation).collect())
}

/// Builds the response for one conversation. The head in `recent` is newer than the head in `entry`, so it is
/// preferred.
fn to_conversation(
    uid: &str,
    entry: ConversationEntry,
    recent: &pb::RecentMessages,
) -> Result<(ChannelKey, Conversation), NodeError> {
    let mut recents = decode_messages(&entry.channel, &recent.records)?;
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
    request: SyncByChannelsRequest,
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
    let to_entry = |((channel, row), hidden_seq): ((_, Option<pb::Conversation>), u32)| {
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
    let entries: Vec<(u32, ConversationEntry)> = rows.into_iter().zip(hidden_seqs).map(to_entry).collect();
    let limit = parse_message_limit(request.msg_count).unwrap_or(MESSAGE_COUNT_DEFAULT);
    let recents = read_recent_messages(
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
    request: RecentMessagesRequest,
) -> Result<Vec<RecentMessages>, ApiError> {
    check_channel_count(request.channels.len())?;
    let limit = parse_message_limit(request.msg_count).unwrap_or(MESSAGE_COUNT_DEFAULT);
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
    let recents = read_recent_messages(
        node,
        &channels,
        |(channel, floor)| head_query(&request.uid, channel, *floor),
        if newest_first { limit } else { 0 },
    );
    let (mut response, mut bytes) = (Vec::with_capacity(channels.len()), 0);
    for ((channel, floor), recent) in channels.iter().zip(recents.await.map_err(to_api_error)?) {
        let mut messages = if newest_first {
            let mut messages = decode_messages(channel, &recent.records).map_err(to_api_error)?;
            messages.reverse();
            messages
        } else {
            let limit = next_message_limit(limit, bytes).try_into().unwrap_or(usize::MAX);
            history::read_oldest(node, channel, u64::from(*floor) + 1, limit).await.map_err(to_api_error)?
        };
        bytes += messages.iter().map(|message| message.payload.len()).sum::<usize>();
        fill_stream_state(node, select_stream_messages(channel, &mut messages).collect(), "")
            .await
            .map_err(to_api_error)?;
        response.push(RecentMessages {
            channel_id: channel.id.to_string(),
            channel_type: channel.kind.0,
            messages,
            user_last_msg_seq: recent.head.unwrap_or_default().last_sent_seq.into(),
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
