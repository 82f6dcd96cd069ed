//! Reads of conversations with their newest messages (`docs/protocol/semantics.md` §7.2).

use std::collections::BTreeSet;
use std::ops::Range;

use wk_proto::cluster::v1 as pb;
use wk_types::wanted::{Wanted, outward};
use wk_types::{ChannelKey, ChannelType, SYSTEM_UID};

use super::{
    CHANNEL_EMPTY, ConversationEntry, NOT_READ, Position, Rows, Turns, UID_EMPTY, answers, check_uid, head_of, is_chat, keyed, limit_at,
    lines, named, news, recent, row_query,
};
use crate::dto::{Conversation, ConversationSync, ConversationsOfChannels, RecentMessages, RecentOfChannels};
use crate::error::{ApiError, internal};
use crate::events::view::{fill, streams};
use crate::history::{self, decode_page, name_as_asked};
use crate::limits::{CONVERSATIONS_PAGE, QUERIES_PAGE, SYNC_CHANNELS_MAX, SYNC_LIMIT_MAX};
use crate::node::{Node, NodeError};
use crate::{beginnings, room};

const NO_MESSAGES: &str = "获取最近消息失败！";
const NO_CONVERSATION: &str = "获取会话失败！";
/// Default number of messages for each channel.
const RECENT_DEFAULT: u32 = 15;
/// Default and maximum number of conversations on a page.
const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 500;

/// Whether only unread messages are wanted.
fn wants_unread(request: &ConversationSync) -> bool {
    request.version > 0 || request.only_unread == 1
}

/// Query for the messages of a conversation above `bound`, and for the number of unread messages.
fn question(uid: &str, channel: &ChannelKey, position: Position, bound: u32) -> pb::HeadOf {
    pb::HeadOf { counted: Some(position.read.max(position.deleted)), ..head_of(uid, channel, bound) }
}

/// Range of conversations on a page. Page 0 has all of them.
fn page(count: usize, page: i64, size: i64) -> Range<usize> {
    let Some(before) = usize::try_from(page).ok().and_then(|page| page.checked_sub(1)) else { return 0..count };
    let size = usize::try_from(size).ok().filter(|size| *size > 0).map_or(PAGE_DEFAULT, |size| size.min(PAGE_MAX));
    let start = before.saturating_mul(size).min(count);
    start..start.saturating_add(size).min(count)
}

/// `POST /conversation/sync`: returns the conversations that have new messages. Only the `user_max` newest conversations are considered.
pub async fn sync(node: &dyn Node, turns: &Turns, user_max: usize, request: ConversationSync) -> Result<Vec<Conversation>, ApiError> {
    sync_pages(node, turns, user_max, request, false).await
}

/// Like [`sync`], for requests of users. The filters for unread messages and channel types are applied before the list is divided into pages, because
/// apps stop at the first empty page.
pub async fn sync_own(node: &dyn Node, turns: &Turns, user_max: usize, request: ConversationSync) -> Result<Vec<Conversation>, ApiError> {
    let is_filtered = wants_unread(&request) || !request.exclude_channel_types.0.is_empty();
    sync_pages(node, turns, user_max, request, is_filtered).await
}

async fn sync_pages(
    node: &dyn Node,
    turns: &Turns,
    user_max: usize,
    request: ConversationSync,
    filter_first: bool,
) -> Result<Vec<Conversation>, ApiError> {
    let uid = request.uid.as_str();
    check_uid(uid, UID_EMPTY)?;
    let Some(limit) = limit(request.msg_count) else { return Ok(Vec::new()) };
    let _turn = turns.take(uid).await;
    let found = match page_of(node, turns, user_max, (&request, filter_first), limit).await.map_err(|err| internal(NOT_READ, &err))? {
        Selection::All(news) => at_once(node, &request, news, limit).await,
        Selection::Sorted(lines) => one_by_one(node, &request, lines, limit).await,
    };
    let conversations = found.and_then(|found| found.into_iter().map(|(line, recent)| conversation(uid, line, &recent)).collect());
    let mut conversations: Vec<_> = conversations.map_err(|err| internal(NO_MESSAGES, &err))?;
    conversations.retain(|(_, conversation)| !conversation.recents.is_empty());
    if request.login_uid == request.uid {
        conversations.iter_mut().for_each(|(_, conversation)| name_as_asked(&mut conversation.recents, &conversation.channel_id));
    }
    with_streams(node, conversations).await
}

/// Reads the heads and messages that are still missing in `news`, and then sorts all conversations.
async fn at_once(
    node: &dyn Node,
    request: &ConversationSync,
    news: Vec<pb::News>,
    limit: u32,
) -> Result<Vec<(ConversationEntry, pb::Recent)>, NodeError> {
    let (mut found, mut rest) = (Vec::with_capacity(news.len()), Vec::new());
    for pb::News { conversation, recent } in news {
        let Some((channel, row)) = conversation.and_then(keyed) else { continue };
        let line = ConversationEntry { channel, row, head: pb::Head::default() };
        match recent {
            Some(recent) => found.push((line, recent)),
            None => rest.push(line),
        }
    }
    found.extend(one_by_one(node, request, rest, limit).await?);
    let mut found: Vec<_> =
        found.into_iter().map(|(line, recent)| (ConversationEntry { head: recent.head.unwrap_or_default(), ..line }, recent)).collect();
    found.sort_by_key(|(line, _)| std::cmp::Reverse(line.time_ms()));
    if found.iter().map(|(_, recent)| recent.records.len()).sum::<usize>() < room::bytes_max() {
        return Ok(found);
    }
    // The answer reached its size limit. Read again in sorted order, so that the newest conversations get their messages first.
    one_by_one(node, request, found.into_iter().map(|(line, _)| line).collect(), limit).await
}

/// Reads the wanted messages of these conversations, in the same order.
async fn one_by_one(
    node: &dyn Node,
    request: &ConversationSync,
    lines: Vec<ConversationEntry>,
    limit: u32,
) -> Result<Vec<(ConversationEntry, pb::Recent)>, NodeError> {
    if lines.is_empty() {
        return Ok(Vec::new());
    }
    let uid = request.uid.as_str();
    let wanted = Wanted::new(&request.last_msg_seqs, wants_unread(request), &request.exclude_channel_types.0);
    let bound = |line: ConversationEntry| {
        let ChannelKey { id, kind } = &line.channel;
        Some((wanted.bound(outward(uid, id, *kind), *kind, line.row.read)?.max(line.row.deleted), line))
    };
    let lines: Vec<(u32, ConversationEntry)> = lines.into_iter().filter_map(bound).collect();
    let recents = recent(node, &lines, |(bound, line)| question(uid, &line.channel, line.position(), *bound), limit).await?;
    Ok(lines.into_iter().map(|(_, line)| line).zip(recents).collect())
}

/// Number of messages for each channel. `None`: no messages are wanted.
fn limit(count: i64) -> Option<u32> {
    let count = u64::try_from(count).ok().filter(|count| *count > 0)?;
    Some(u32::try_from(count.min(SYNC_LIMIT_MAX)).unwrap_or(u32::MAX))
}

/// Conversations for an answer.
enum Selection {
    /// All conversations of the user, in any order, or only those with new messages. All fit in the answer, so they need not be sorted first.
    All(Vec<pb::News>),
    /// Selected conversations, in the order of the answer.
    Sorted(Vec<ConversationEntry>),
}

fn news_of(request: &ConversationSync, user_max: usize, limit: u32) -> pb::NewsRequest {
    pb::NewsRequest {
        uid: request.uid.clone(),
        kinds: pb::Kinds::Chat.into(),
        conversations_max: u32::try_from(user_max).unwrap_or(u32::MAX).min(CONVERSATIONS_PAGE),
        limit,
        unless: Some(beginnings::of_name(&request.uid)),
        known: request.last_msg_seqs.clone(),
        unread: wants_unread(request),
        excluded: request.exclude_channel_types.0.clone(),
    }
}

/// Selects the conversations of a page. The first page fixes the order for the later pages. Later pages leave out conversations that were removed in
/// the meantime.
async fn page_of(
    node: &dyn Node,
    turns: &Turns,
    user_max: usize,
    (request, filter_first): (&ConversationSync, bool),
    limit: u32,
) -> Result<Selection, NodeError> {
    let (uid, unread, excluded) = (request.uid.as_str(), wants_unread(request), &request.exclude_channel_types.0);
    // Devices of one user may read lists with different filters and page sizes at the same time.
    let list = format!("{} {:?} {uid}", request.page_size, filter_first.then(|| (unread, excluded.iter().collect::<BTreeSet<_>>())));
    // All conversations may fit on the first page.
    let most = if request.page == 1 { page(user_max, 1, request.page_size).end } else { user_max };
    if request.page <= 1
        && let Some(news) = news(node, news_of(request, most, limit)).await?
    {
        // Later pages are empty. Without news, the user may have more conversations than this, and another device may be reading their pages.
        if request.page == 1 && (!news.is_empty() || turns.kept(&list).is_none()) {
            turns.keep(&list, Vec::new());
        }
        return Ok(Selection::All(news));
    }
    if request.page > 1
        && let Some(order) = turns.kept(&list)
    {
        let channels = order.get(page(order.len(), request.page, request.page_size)).unwrap_or_default();
        let found = rows_of(node, uid, channels).await?;
        let mut found: Vec<_> = found.into_iter().filter_map(|(channel, row)| Some((channel, row.filter(is_chat)?))).collect();
        beginnings::hide(node, uid, &mut found).await?;
        return lines(node, uid, found).await.map(Selection::Sorted);
    }
    let is_listed = |channel: &ChannelKey| outward(uid, &channel.id, channel.kind) != SYSTEM_UID;
    let mut pages = Rows::new(node, uid);
    let mut rows = pages.next().await?.unwrap_or_default();
    rows.retain(|(channel, row)| is_chat(row) && is_listed(channel));
    if request.page <= 0 && !pages.has_more && rows.len() <= user_max {
        let news = |(_, row)| pb::News { conversation: Some(row), recent: None };
        return Ok(Selection::All(rows.into_iter().map(news).collect()));
    }
    // Conversations without visible messages do not count towards the size of a page.
    let is_visible = |line: &ConversationEntry| is_listed(&line.channel) && line.head.last > line.position().hidden(&line.head);
    let mut lines = pages.newest(rows, user_max, is_visible).await?;
    if filter_first {
        let wanted = Wanted::new(&request.last_msg_seqs, unread, excluded);
        lines.retain(|ConversationEntry { channel: ChannelKey { id, kind }, row, head }| {
            // Another device may have fewer messages, so `last_msg_seqs` removes no unread conversation here.
            wanted.bound(outward(uid, id, *kind), *kind, row.read).is_some_and(|bound| !unread || head.last > bound.min(row.read))
        });
    }
    let range = page(lines.len(), request.page, request.page_size);
    if request.page > 0 {
        turns.keep(&list, lines.iter().map(|line| line.channel.clone()).collect());
    }
    Ok(Selection::Sorted(lines.drain(range).collect()))
}

/// Reads the user's conversations in these channels.
async fn rows_of(node: &dyn Node, uid: &str, channels: &[ChannelKey]) -> Result<Vec<(ChannelKey, Option<pb::Conversation>)>, NodeError> {
    let mut rows = Vec::with_capacity(channels.len());
    for some in channels.chunks(QUERIES_PAGE) {
        let found = answers(node, some.iter().map(|channel| row_query(uid, channel)).collect()).await?;
        rows.extend(some.iter().cloned().zip(found.into_iter().map(|answer| answer.conversation)));
    }
    Ok(rows)
}

/// Adds the current state of stream messages to these conversations.
async fn with_streams(node: &dyn Node, mut conversations: Vec<(ChannelKey, Conversation)>) -> Result<Vec<Conversation>, ApiError> {
    let messages = conversations.iter_mut().flat_map(|(channel, conversation)| streams(channel, &mut conversation.recents)).collect();
    fill(node, messages, "").await.map_err(|err| internal(NO_MESSAGES, &err))?;
    Ok(conversations.into_iter().map(|(_, conversation)| conversation).collect())
}

/// Builds the answer for one conversation. The head in `recent` is newer than the head in `line`, so it is preferred.
fn conversation(uid: &str, line: ConversationEntry, recent: &pb::Recent) -> Result<(ChannelKey, Conversation), NodeError> {
    let mut recents = decode_page(&line.channel, &recent.records)?;
    recents.reverse();
    let (position, head) = (line.position(), recent.head.unwrap_or(line.head));
    let newest = recents.first();
    let timestamp = newest.map_or(0, |message| i64::from(message.timestamp));
    let conversation = Conversation {
        channel_id: outward(uid, &line.channel.id, line.channel.kind).to_owned(),
        channel_type: line.channel.kind.0,
        unread: position.unread(&head),
        timestamp,
        last_msg_seq: newest.map_or(0, |message| u32::try_from(message.message_seq).unwrap_or(u32::MAX)),
        last_client_msg_no: newest.map_or_else(String::new, |message| message.client_msg_no.clone()),
        offset_msg_seq: 0,
        readed_to_msg_seq: position.read_to(&head),
        version: if newest.is_some() { timestamp.saturating_mul(1_000_000_000) } else { line.row.updated_at_ms.saturating_mul(1_000_000) },
        recents,
    };
    Ok((line.channel, conversation))
}

/// Refuses a request with too many channels.
fn check_count(channels: usize) -> Result<(), ApiError> {
    if channels <= SYNC_CHANNELS_MAX {
        return Ok(());
    }
    Err(ApiError::Refused(format!("at most {SYNC_CHANNELS_MAX} channels at a time").into()))
}

/// `POST /conversation/syncByChannels`: returns one entry for each channel, also where the user has no conversation.
pub async fn sync_channels(node: &dyn Node, turns: &Turns, request: ConversationsOfChannels) -> Result<Vec<Conversation>, ApiError> {
    let uid = request.uid.as_str();
    check_uid(uid, UID_EMPTY)?;
    if request.channels.is_empty() {
        return Err(ApiError::text("channels cannot be empty"));
    }
    check_count(request.channels.len())?;
    let channels = request.channels.iter().map(|channel| named(uid, &channel.channel_id, channel.channel_type));
    let channels = channels.collect::<Result<Vec<_>, _>>()?;
    let _turn = turns.take(uid).await;
    let failed = |err: NodeError| internal(NO_CONVERSATION, &err);
    let rows = rows_of(node, uid, &channels).await.map_err(failed)?;
    let ends = beginnings::of_all(node, uid, &channels.iter().collect::<Vec<_>>()).await.map_err(failed)?;
    let line = |((channel, row), end): ((_, Option<pb::Conversation>), u32)| {
        let row = row.unwrap_or_default();
        (end, ConversationEntry { channel, row: pb::Conversation { deleted: row.deleted.max(end), ..row }, head: pb::Head::default() })
    };
    let lines: Vec<(u32, ConversationEntry)> = rows.into_iter().zip(ends).map(line).collect();
    let limit = limit(request.msg_count).unwrap_or(RECENT_DEFAULT);
    let recents = recent(node, &lines, |(end, line)| question(uid, &line.channel, line.position(), *end), limit).await;
    let recents = recents.map_err(|err| internal(NO_MESSAGES, &err))?;
    let conversations = lines.into_iter().zip(&recents).map(|((_, line), recent)| conversation(uid, line, recent));
    with_streams(node, conversations.collect::<Result<_, _>>().map_err(|err| internal(NO_MESSAGES, &err))?).await
}

/// `POST /conversation/syncMessages`: returns messages of channels, from a given sequence on. Channels are named by internal ids.
pub async fn recent_of(node: &dyn Node, turns: &Turns, request: RecentOfChannels) -> Result<Vec<RecentMessages>, ApiError> {
    check_count(request.channels.len())?;
    let limit = limit(request.msg_count).unwrap_or(RECENT_DEFAULT);
    let from = |seq: u64| u32::try_from(seq.saturating_sub(1)).unwrap_or(u32::MAX);
    if request.channels.iter().any(|channel| channel.channel_id.is_empty() || channel.channel_type == 0) {
        return Err(ApiError::text(CHANNEL_EMPTY));
    }
    let mut channels: Vec<(ChannelKey, u32)> = request
        .channels
        .into_iter()
        .map(|channel| (ChannelKey::new(channel.channel_id, ChannelType(channel.channel_type)), from(channel.last_msg_seq)))
        .collect();
    let _turn = turns.take(&request.uid).await;
    let failed = |err: NodeError| internal(NO_MESSAGES, &err);
    let ends = beginnings::of_all(node, &request.uid, &channels.iter().map(|(channel, _)| channel).collect::<Vec<_>>()).await;
    channels.iter_mut().zip(ends.map_err(failed)?).for_each(|((_, floor), end)| *floor = end.max(*floor));
    let newest = request.order_by_last == 1;
    let recents = recent(node, &channels, |(channel, floor)| head_of(&request.uid, channel, *floor), if newest { limit } else { 0 });
    let (mut answer, mut bytes) = (Vec::with_capacity(channels.len()), 0);
    for ((channel, floor), recent) in channels.iter().zip(recents.await.map_err(failed)?) {
        let mut messages = if newest {
            let mut messages = decode_page(channel, &recent.records).map_err(failed)?;
            messages.reverse();
            messages
        } else {
            let limit = limit_at(limit, bytes).try_into().unwrap_or(usize::MAX);
            history::oldest(node, channel, u64::from(*floor) + 1, limit).await.map_err(failed)?
        };
        bytes += messages.iter().map(|message| message.payload.len()).sum::<usize>();
        fill(node, streams(channel, &mut messages).collect(), "").await.map_err(failed)?;
        answer.push(RecentMessages {
            channel_id: channel.id.to_string(),
            channel_type: channel.kind.0,
            messages,
            user_last_msg_seq: recent.head.unwrap_or_default().own.into(),
        });
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cut_the_list() {
        assert_eq!((page(250, 0, 10), page(250, -1, 10)), (0..250, 0..250));
        assert_eq!((page(250, 1, 0), page(250, 3, -5), page(250, 4, 0)), (0..100, 200..250, 250..250));
        assert_eq!((page(2000, 2, 9999), page(3, i64::MAX, i64::MAX)), (500..1000, 3..3));
    }
}
