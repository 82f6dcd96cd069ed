//! Reads of conversations with their newest messages (`docs/reference/semantics.md` §7.2).

use wk_proto::cluster::v1 as pb;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::sync_filter::user_facing_id;
use wk_types::{ChannelKey, ChannelType};

use super::membership::{last_visible_seqs, visible_edit_ends};
use super::named::NamedChats;
use super::removals::to_removal;
use super::selection::{Page, entry_unread_query, is_returned, select_page};
use super::streams::{MESSAGES_READ_FAILED, with_stream_state};
use super::version::{Filter, response_version};
use super::{
    CHANNEL_EMPTY, ConversationEntry, ReadPermits, UID_EMPTY, check_uid, head_query, load_entries, next_message_limit,
    read_recent_messages, read_remaining_messages, read_rows, resolve_channel, seq_count, unread_query,
    with_channel_key,
};
use crate::channel_log::{decode_messages, set_channel_id};
use crate::dto::{
    ChannelSyncCursor, Conversation, ConversationSync, MessageResp, RecentMessages, RecentMessagesRequest,
    SyncByChannelsRequest,
};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, internal_error};
use crate::events::open_streams::OpenStreamFilter;
use crate::events::stream_state::{fill_stream_state, select_stream_messages};
use crate::infra::memory_budget;
use crate::limits::{SYNC_CHANNELS_MAX, SYNC_CUT_BYTES_FACTOR, SYNC_LIMIT_MAX};
use crate::node::{Node, NodeError};
use crate::{history, history_start};

const ROWS_READ_FAILED: &str = "获取会话失败！";
/// Default number of messages for each channel.
const MESSAGE_COUNT_DEFAULT: u32 = 15;

/// Result of [`read_messages`].
struct Responses {
    conversations: Vec<(ChannelKey, Conversation)>,
    /// The entries whose messages do not fit into the response.
    over_limit: Vec<pb::SyncEntry>,
}

/// `POST /conversation/sync`: returns the conversations that the client lacks. `conversations_max` limits them, see
/// [`select_page`].
pub async fn sync(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: ConversationSync,
) -> Result<Vec<Conversation>, ApiError> {
    Ok(sync_page(node, permits, conversations_max, request).await?.items)
}

pub(super) async fn sync_page(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: ConversationSync,
) -> Result<Page<Conversation>, ApiError> {
    let uid = request.uid.as_str();
    check_uid(uid, UID_EMPTY)?;
    let Some(limit) = parse_message_limit(request.msg_count) else { return Ok(Page::default()) };
    let _permit = permits.acquire(uid).await;
    // Taken before the read, so that a change during the read is newer than the version.
    let now_ms = node.status().clock.now_ms();
    let filter = Filter::new(&request, now_ms);
    let page = select_page(node, permits, conversations_max, &request, filter, limit).await;
    let Page { items: mut entries, has_more, is_cut } =
        page.map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    entries.retain(is_returned);
    let removed: Vec<_> = entries.extract_if(.., |entry| entry.last_seq == 0).collect();
    // Only such a sync can be continued after a cut.
    let bytes_max = if request.page <= 0 {
        memory_budget::response_bytes_max().saturating_mul(SYNC_CUT_BYTES_FACTOR)
    } else {
        usize::MAX
    };
    let named = NamedChats::new(uid, &request.last_msg_seqs);
    let to_api_error = |err: NodeError| internal_error(MESSAGES_READ_FAILED, &err);
    let Responses { conversations, over_limit } =
        read_messages(node, uid, entries, &named, limit, bytes_max).await.map_err(to_api_error)?;
    let mut conversations = with_stream_state(node, uid, conversations, request.omit_open_streams).await?;
    conversations.retain(|conversation| !conversation.recents.is_empty());
    let lacks_messages = over_limit.iter().any(|entry| !has_newest_message(&named, entry));
    if !over_limit.is_empty() {
        memory_budget::mark_truncated();
        if !lacks_messages {
            conversations.extend(Box::pin(read_states(node, uid, over_limit)).await.map_err(to_api_error)?);
        }
    }
    conversations.extend(removed.into_iter().filter_map(|entry| to_removal(uid, entry)));
    let is_cut = is_cut || lacks_messages;
    let version = response_version(&request, filter, is_cut, now_ms);
    for conversation in &mut conversations {
        conversation.version = version;
        if request.login_uid == request.uid {
            set_channel_id(&mut conversation.recents, &conversation.channel_id);
        }
    }
    Ok(Page { items: conversations, has_more, is_cut })
}

/// Number of messages for each channel. `None`: no messages are wanted.
fn parse_message_limit(count: i64) -> Option<u32> {
    let count = u64::try_from(count).ok().filter(|count| *count > 0)?;
    Some(u32::try_from(count.min(SYNC_LIMIT_MAX)).unwrap_or(u32::MAX))
}

/// Builds the responses for the changed conversations, in their order. Reads the messages that the entries do not
/// contain yet, up to about `bytes_max`.
async fn read_messages(
    node: &dyn Node,
    uid: &str,
    entries: Vec<pb::SyncEntry>,
    named: &NamedChats<'_>,
    limit: u32,
    bytes_max: usize,
) -> Result<Responses, NodeError> {
    let is_wanted = |entry: &pb::SyncEntry| entry.after_seq.is_some() && entry.conversation.is_some();
    let mut entries: Vec<_> = entries.into_iter().filter(is_wanted).enumerate().collect();
    if bytes_max < usize::MAX && entries.iter().any(|(_, entry)| entry.recent.is_none()) {
        // Messages that the client lacks are read first, so that the repetition of a cut sync progresses.
        entries.sort_by_cached_key(|(_, entry)| {
            let is_unpinned = entry.conversation.as_ref().is_none_or(|row| row.pinned_at == 0);
            (entry.recent.is_none(), has_newest_message(named, entry), is_unpinned)
        });
    }
    let mut recents = Vec::with_capacity(entries.len());
    recents.extend(entries.iter_mut().map_while(|(_, entry)| entry.recent.take()));
    let to_query = |(_, entry): &(usize, pb::SyncEntry)| pb::HeadQuery {
        after_seq: entry.after_seq(),
        find_mention: true,
        ..entry_unread_query(uid, entry).unwrap_or_default()
    };
    let recents = read_remaining_messages(node, &entries, recents, to_query, limit, bytes_max).await?;
    let over_limit = entries.drain(recents.len().min(entries.len())..).map(|(_, entry)| entry).collect();
    let mut read: Vec<_> = entries.into_iter().zip(recents).collect();
    read.sort_by_key(|((position, _), _)| *position);
    let mut conversations = Vec::with_capacity(read.len());
    for ((_, entry), recent) in read {
        let Some((channel, row)) = entry.conversation.and_then(with_channel_key) else { continue };
        let entry = ConversationEntry { channel, row, head: pb::Head::default() };
        conversations.push(to_conversation(uid, entry, &recent)?);
    }
    Ok(Responses { conversations, over_limit })
}

fn has_newest_message(named: &NamedChats<'_>, entry: &pb::SyncEntry) -> bool {
    named.seq(entry).is_some_and(|seq| seq >= entry.last_seq)
}

/// Builds responses without messages.
async fn read_states(node: &dyn Node, uid: &str, entries: Vec<pb::SyncEntry>) -> Result<Vec<Conversation>, NodeError> {
    let rows = entries.iter().filter_map(|entry| with_channel_key(entry.conversation.clone()?)).collect();
    let mut conversations = Vec::with_capacity(entries.len());
    for (loaded, entry) in load_entries(node, uid, rows).await?.into_iter().zip(entries) {
        let (_, state) = to_conversation(uid, loaded, &pb::RecentMessages::default())?;
        conversations.push(Conversation { last_msg_seq: entry.last_seq, timestamp: entry.last_ms / 1000, ..state });
    }
    Ok(conversations)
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
    let position = entry.position();
    let head = recent.head.unwrap_or(entry.head);
    let time_ms = recents.first().map_or(entry.row.updated_at_ms, |newest| i64::from(newest.timestamp) * 1000);
    let mut conversation = Conversation {
        channel_id: user_facing_id(uid, &entry.channel.id, entry.channel.kind).to_owned(),
        channel_type: entry.channel.kind.0,
        unread: position.unread_count(&head),
        mention_seq: head.mention_seq,
        readed_to_msg_seq: position.reported_read_seq(&head),
        version: time_ms.saturating_mul(1_000_000),
        recents,
        ..Conversation::default()
    };
    conversation.describe_newest_message();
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
/// It has only the messages that the user is entitled to.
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
    let last_seqs = last_visible_seqs(node, uid, &rows).await.map_err(to_api_error)?;
    let edit_ends = visible_edit_ends(node, uid, &rows).await.map_err(to_api_error)?;
    let mut entries = Vec::with_capacity(rows.len());
    for (((channel, row), after_seq), up_to_seq) in rows.into_iter().zip(hidden_seqs).zip(last_seqs) {
        let mut row = row.unwrap_or_default();
        // Nothing is unread in a chat that is not in the user's list.
        row.deleted = if up_to_seq.is_some() { u32::MAX } else { row.deleted.max(after_seq) };
        let query = pb::HeadQuery { after_seq, up_to_seq, find_mention: true, ..unread_query(uid, &channel, &row) };
        entries.push((query, ConversationEntry { channel, row, head: pb::Head::default() }));
    }
    let limit = parse_message_limit(request.msg_count).unwrap_or(MESSAGE_COUNT_DEFAULT);
    let to_api_error = |err: NodeError| internal_error(MESSAGES_READ_FAILED, &err);
    let recents =
        read_recent_messages(node, &entries, |(query, _)| query.clone(), limit).await.map_err(to_api_error)?;
    let conversations =
        entries.into_iter().zip(&recents).map(|((_, entry), recent)| to_conversation(uid, entry, recent));
    let conversations = conversations.collect::<Result<_, _>>().map_err(to_api_error)?;
    let mut conversations = with_stream_state(node, uid, conversations, request.omit_open_streams).await?;
    for (conversation, end_ms) in conversations.iter_mut().zip(edit_ends) {
        if let Some(end_ms) = end_ms {
            conversation.recents.retain(|message| !is_edited_since(message, end_ms));
            conversation.describe_newest_message();
        }
    }
    Ok(conversations)
}

/// The text from before an edit is not kept, so a reader who may not see the edit does not get the message.
fn is_edited_since(message: &MessageResp, time_ms: i64) -> bool {
    message.updated_at_ms.is_some_and(|edited_ms| edited_ms >= time_ms)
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
    if request.channels.iter().any(|channel| channel.channel_id.is_empty() || channel.channel_type == 0) {
        return Err(ApiError::bad_request(CHANNEL_EMPTY));
    }
    let channels: Vec<ChannelKey> = request.channels.iter().map(cursor_channel).collect();
    let uid = request.uid.as_str();
    let _permit = permits.acquire(uid).await;
    let to_api_error = |err: NodeError| internal_error(MESSAGES_READ_FAILED, &err);
    let hidden_seqs = history_start::hidden_seqs(node, uid, &Vec::from_iter(&channels)).await.map_err(to_api_error)?;
    let mut queries = Vec::with_capacity(channels.len());
    for ((channel, cursor), hidden_seq) in channels.iter().zip(&request.channels).zip(hidden_seqs) {
        let after_seq = u32::try_from(cursor.last_msg_seq.saturating_sub(1)).unwrap_or(u32::MAX);
        queries.push(head_query(uid, channel, after_seq.max(hidden_seq)));
    }
    let mut edit_ends = Vec::new();
    if (1..=ID_BYTES_MAX).contains(&uid.len()) {
        let rows = read_rows(node, uid, &channels).await.map_err(to_api_error)?;
        let last_seqs = last_visible_seqs(node, uid, &rows).await.map_err(to_api_error)?;
        for ((query, last_seq), (_, row)) in queries.iter_mut().zip(last_seqs).zip(&rows) {
            // COMPAT: backends also name users who have no conversation with the channel, such as a sender.
            query.up_to_seq = if row.is_some() { last_seq } else { None };
        }
        edit_ends = visible_edit_ends(node, uid, &rows).await.map_err(to_api_error)?;
    }
    let newest_first = request.order_by_last == 1;
    let recents = read_recent_messages(node, &queries, Clone::clone, if newest_first { limit } else { 0 });
    let mut response = Vec::with_capacity(channels.len());
    let mut bytes = 0;
    let mut edit_ends = edit_ends.into_iter();
    let mut open_streams = OpenStreamFilter::new(uid, request.omit_open_streams);
    for ((channel, query), recent) in channels.iter().zip(&queries).zip(recents.await.map_err(to_api_error)?) {
        let mut messages = if newest_first {
            let mut messages = decode_messages(channel, &recent.records).map_err(to_api_error)?;
            messages.reverse();
            messages
        } else {
            let allowed = next_message_limit(limit, bytes);
            if allowed < limit.min(seq_count(query, &recent)) {
                memory_budget::mark_truncated();
            }
            let limit = allowed.try_into().unwrap_or(usize::MAX);
            history::read_oldest(node, channel, u64::from(query.after_seq) + 1, limit).await.map_err(to_api_error)?
        };
        messages.retain(|message| query.up_to_seq.is_none_or(|last_seq| message.message_seq <= last_seq.into()));
        if let Some(end_ms) = edit_ends.next().flatten() {
            messages.retain(|message| !is_edited_since(message, end_ms));
        }
        bytes += messages.iter().map(|message| message.payload.len()).sum::<usize>();
        fill_stream_state(node, select_stream_messages(channel, &mut messages).collect(), "")
            .await
            .map_err(to_api_error)?;
        open_streams.take(node, channel, &mut messages).await.map_err(to_api_error)?;
        response.push(RecentMessages {
            channel_id: channel.id.to_string(),
            channel_type: channel.kind.0,
            messages,
            user_last_msg_seq: recent.head.unwrap_or_default().last_sent_seq.into(),
        });
    }
    Ok(response)
}

fn cursor_channel(cursor: &ChannelSyncCursor) -> ChannelKey {
    ChannelKey::new(&*cursor.channel_id, ChannelType(cursor.channel_type))
}
