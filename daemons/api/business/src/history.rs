//! Reads the messages of a channel (`docs/reference/semantics.md` §8).

use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::{ChannelKey, ChannelType};

use crate::channel_log::{
    CHANNEL_ID_REQUIRED, ChannelView, LOGIN_UID_REQUIRED, decode_messages, internal_channel_key, set_channel_id,
};
use crate::dto::{MessageResp, MessageSync, SyncedMessages};
use crate::error::{ApiError, internal_error};
use crate::events::open_streams::OpenStreamFilter;
use crate::events::stream_state::{fill_stream_state_with, select_stream_messages};
use crate::infra::memory_budget;
use crate::limits::{OPEN_STREAM_REFILL_MAX, READ_PAGE_MESSAGES, SYNC_LIMIT_MAX};
use crate::node::queries::{channel_ref, lookup};
use crate::node::{Node, NodeError};
use crate::{history_start, reactions};

const READ_FAILED: &str = "获取消息失败！";

/// A range of a log to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SeqRange {
    /// First sequence, at least 1.
    first: u64,
    /// Last sequence, inclusive; 0: up to the end.
    last: u64,
    /// At least 1.
    limit: u64,
    /// Return the newest messages of the range, not the oldest.
    from_newest: bool,
}

impl SeqRange {
    /// Removes the messages up to `hidden_seq` from the range. `None`: nothing is left.
    fn without_hidden(self, hidden_seq: u32) -> Option<Self> {
        let first = self.first.max(u64::from(hidden_seq) + 1);
        if hidden_seq != 0 && self.last != 0 && first > self.last {
            return None;
        }
        Some(Self { first, ..self })
    }
}

/// The page that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PageQuery {
    start: u64,
    end: u64,
    /// Requested limit, at most [`SYNC_LIMIT_MAX`]. The meaning of 0 depends on the mode.
    limit: i64,
    ascending: bool,
}

impl PageQuery {
    fn from_request(request: &MessageSync) -> Self {
        let limit = request.limit.min(i64::try_from(SYNC_LIMIT_MAX).unwrap_or(i64::MAX));
        Self {
            start: request.start_message_seq,
            end: request.end_message_seq,
            limit,
            ascending: request.pull_mode == 1,
        }
    }

    /// Range to read. `None`: the page is empty.
    fn to_range(self) -> Option<SeqRange> {
        let (first, last, from_newest) = if self.start == 0 && self.end == 0 {
            (1, 0, true)
        } else if self.ascending {
            (self.start.max(1), self.end.saturating_sub(1), false)
        } else {
            // Messages up to `start` that are newer than `end`.
            (self.end.saturating_add(1), self.start, true)
        };
        let is_unbounded = last == 0 && self.end == 0;
        if first > last && !is_unbounded {
            return None;
        }
        match u64::try_from(self.limit) {
            // COMPAT: a negative limit gives the oldest message of the range.
            Err(_) => Some(SeqRange { first, last, limit: 1, from_newest: false }),
            Ok(0) if from_newest => None,
            Ok(0) => Some(SeqRange { first, last, limit: SYNC_LIMIT_MAX, from_newest }),
            Ok(limit) => Some(SeqRange { first, last, limit, from_newest }),
        }
    }

    /// Handles a gap in the sequences: the requested range had only one message, at its far end. Returns two more
    /// ranges to read. The first shows whether there are messages before the gap. The second continues after the
    /// requested range, in reading direction.
    ///
    /// COMPAT: the SDK for iOS sends such a request to fill the gap between two messages that it has. It treats
    /// a response without new messages as the end of the history.
    fn ranges_around_gap(self, range: SeqRange, messages: &[MessageResp]) -> Option<(SeqRange, SeqRange)> {
        let [found] = messages else { return None };
        let is_wide = self.limit > 1 && range.last.saturating_sub(range.first) >= range.limit;
        let end = if range.from_newest { range.first } else { range.last };
        let limit = range.limit - 1;
        if !is_wide || self.end == 0 || range.first == 1 || found.message_seq != end {
            return None;
        }
        let below = SeqRange { first: 1, last: range.first - 1, limit, from_newest: true };
        let above = SeqRange { first: range.last.saturating_add(1), last: 0, limit, from_newest: false };
        Some(if range.from_newest {
            (SeqRange { limit: 1, ..above }, below)
        } else {
            (SeqRange { limit: 1, ..below }, above)
        })
    }

    /// Removes the messages beyond the limit, at the end towards which the client reads.
    fn truncate(self, messages: &mut Vec<MessageResp>) {
        let Some(range) = self.to_range() else { return };
        let limit = usize::try_from(range.limit).unwrap_or(usize::MAX);
        if range.from_newest {
            messages.drain(..messages.len().saturating_sub(limit));
        }
        messages.truncate(limit);
    }

    /// COMPAT: true means that there may be more messages. It is also true for a page that is exactly full, and for a
    /// request without a limit.
    fn has_more(self, message_count: usize) -> bool {
        i64::try_from(message_count).unwrap_or(i64::MAX) >= self.limit
    }
}

/// `POST /channel/messagesync`.
pub async fn sync(node: &dyn Node, request: MessageSync) -> Result<SyncedMessages, ApiError> {
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::bad_request(CHANNEL_ID_REQUIRED));
    }
    if request.login_uid.trim().is_empty() {
        return Err(ApiError::bad_request(LOGIN_UID_REQUIRED));
    }
    let kind = ChannelType(request.channel_type);
    let channel = internal_channel_key(&request.channel_id, kind, &request.login_uid);
    sync_page(node, request, &ChannelView { channel, deleted_seq: 0 }, true).await
}

/// Like [`sync`], without the messages that the reader has deleted, and without the private keys of streams.
pub async fn sync_for_view(
    node: &dyn Node,
    request: MessageSync,
    view: &ChannelView,
) -> Result<SyncedMessages, ApiError> {
    sync_page(node, request, view, false).await
}

async fn sync_page(
    node: &dyn Node,
    request: MessageSync,
    view: &ChannelView,
    include_private: bool,
) -> Result<SyncedMessages, ApiError> {
    let page = PageQuery::from_request(&request);
    let to_api_error = |err: NodeError| internal_error(READ_FAILED, &err);
    let mut open_streams = OpenStreamFilter::new(&request.login_uid, request.omit_open_streams);
    let mut refill = 0;
    let (mut messages, more) = loop {
        let larger = PageQuery { limit: page.limit + refill, ..page };
        let (mut messages, more) =
            read_with_streams(node, &request, view, larger, include_private).await.map_err(to_api_error)?;
        let open = open_streams.take(node, &view.channel, &mut messages).await.map_err(to_api_error)?;
        if open.is_empty() && refill == 0 {
            break (messages, more);
        }
        let open_count = i64::try_from(open.len()).unwrap_or(i64::MAX);
        // The SDKs take a short page for the end of the history, so other messages replace the open streams.
        if !more || open_count <= refill || page.has_more(messages.len()) || refill == OPEN_STREAM_REFILL_MAX {
            page.truncate(&mut messages);
            let more = more || page.has_more(messages.len());
            break (messages, more);
        }
        refill = open_count.saturating_mul(2).min(OPEN_STREAM_REFILL_MAX);
    };
    if request.uid == request.login_uid {
        set_channel_id(&mut messages, &request.channel_id);
    }
    for reaction in messages.iter_mut().flat_map(|message| &mut message.reactions) {
        reaction.channel_id.clone_from(&request.channel_id);
    }
    Ok(SyncedMessages { start_message_seq: page.start, end_message_seq: page.end, more: more.into(), messages })
}

/// Reads a page with the state of its streams. Also returns whether there may be more messages.
async fn read_with_streams(
    node: &dyn Node,
    request: &MessageSync,
    ChannelView { channel, deleted_seq }: &ChannelView,
    page: PageQuery,
    include_private: bool,
) -> Result<(Vec<MessageResp>, bool), NodeError> {
    // Read both in parallel. For most users `hidden_seq` is 0, so the page need not be read again.
    let uid = &request.login_uid;
    let hidden_seq = history_start::hidden_seq(node, uid, channel);
    let (mut messages, is_truncated) = match tokio::join!(hidden_seq, read_page(node, channel, uid, page, *deleted_seq))
    {
        (Ok(hidden_seq), result) if hidden_seq <= *deleted_seq => result?,
        (hidden_seq, _) => read_page(node, channel, uid, page, hidden_seq?).await?,
    };
    let streams = select_stream_messages(channel, &mut messages).collect();
    fill_stream_state_with(node, streams, &request.event_summary_mode, include_private).await?;
    let more = is_truncated || page.has_more(messages.len());
    Ok((messages, more))
}

const QUERY_CHANNEL_ID_REQUIRED: &str = "channel_id不能为空";
const QUERY_LOGIN_UID_REQUIRED: &str = "login_uid不能为空";

/// `GET /channel/max_message_seq`; 0 for a channel without a log.
pub async fn max_seq(node: &dyn Node, channel_id: &str, kind: ChannelType, login_uid: &str) -> Result<u64, ApiError> {
    let channel = resolve_query_channel(channel_id, kind, login_uid, channel_id.contains('@'))?;
    last_seq(node, &channel).await.map_err(|err| internal_error(READ_FAILED, &err))
}

/// `GET /channel/last_message`; `None` for a channel without a log.
pub async fn last_message(
    node: &dyn Node,
    channel_id: &str,
    kind: ChannelType,
    login_uid: &str,
) -> Result<Option<MessageResp>, ApiError> {
    let channel = resolve_query_channel(channel_id, kind, login_uid, false)?;
    let range = SeqRange { first: 1, last: 0, limit: 1, from_newest: true };
    let read = async {
        read_visible(node, &channel, login_uid, range, history_start::hidden_seq(node, login_uid, &channel).await?)
            .await
    };
    let (mut messages, _) = read.await.map_err(|err| internal_error(READ_FAILED, &err))?;
    Ok(messages.pop())
}

/// Reads the oldest messages from sequence `first` on, at most `limit`.
pub async fn read_oldest(
    node: &dyn Node,
    channel: &ChannelKey,
    first: u64,
    limit: usize,
) -> Result<Vec<MessageResp>, NodeError> {
    let range = SeqRange { first, last: 0, limit: u64::try_from(limit).unwrap_or(u64::MAX), from_newest: false };
    read_range(node, channel, "", range).await.map(|(messages, _)| messages)
}

/// Reads the newest messages before a sequence (0: no bound), at most `limit`, in ascending order.
pub async fn read_newest(
    node: &dyn Node,
    channel: &ChannelKey,
    before: u64,
    limit: u64,
) -> Result<Vec<MessageResp>, NodeError> {
    if before == 1 {
        return Ok(Vec::new());
    }
    let range = SeqRange { first: 1, last: before.saturating_sub(1), limit, from_newest: true };
    read_range(node, channel, "", range).await.map(|(messages, _)| messages)
}

/// Returns the channel that a query names. `is_internal`: the id of a person channel is already in its stored form.
fn resolve_query_channel(
    channel_id: &str,
    kind: ChannelType,
    login_uid: &str,
    is_internal: bool,
) -> Result<ChannelKey, ApiError> {
    if channel_id.is_empty() {
        return Err(ApiError::bad_request(QUERY_CHANNEL_ID_REQUIRED));
    }
    if kind == ChannelType::PERSON && !is_internal {
        if login_uid.trim().is_empty() {
            return Err(ApiError::bad_request(QUERY_LOGIN_UID_REQUIRED));
        }
        return Ok(internal_channel_key(channel_id, kind, login_uid));
    }
    Ok(ChannelKey::new(channel_id, kind))
}

async fn last_seq(node: &dyn Node, channel: &ChannelKey) -> Result<u64, NodeError> {
    let query = pb::Query { kind: Some(pb::query::Kind::LastSeq(channel_ref(channel))) };
    let response = lookup(node, vec![query]).await?.pop().unwrap_or_default();
    match response.error {
        Some(error) => Err(CallError::from(error).into()),
        None => Ok(response.number),
    }
}

/// Reads the messages of a page in ascending order. Also returns whether the response was truncated. Messages up to
/// `hidden_seq` are hidden from the reader.
async fn read_page(
    node: &dyn Node,
    channel: &ChannelKey,
    reader: &str,
    page: PageQuery,
    hidden_seq: u32,
) -> Result<(Vec<MessageResp>, bool), NodeError> {
    let Some(range) = page.to_range() else { return Ok((Vec::new(), false)) };
    let (messages, is_truncated) = read_visible(node, channel, reader, range, hidden_seq).await?;
    let Some((before_gap, after_gap)) = page.ranges_around_gap(range, &messages) else {
        return Ok((messages, is_truncated));
    };
    if read_visible(node, channel, reader, before_gap, hidden_seq).await?.0.is_empty() {
        // There is no gap: the log begins or ends there.
        return Ok((messages, is_truncated));
    }
    let (extra, is_truncated) = read_visible(node, channel, reader, after_gap, hidden_seq).await?;
    let (mut first, second) = if range.from_newest { (extra, messages) } else { (messages, extra) };
    first.extend(second);
    Ok((first, is_truncated))
}

async fn read_visible(
    node: &dyn Node,
    channel: &ChannelKey,
    reader: &str,
    range: SeqRange,
    hidden_seq: u32,
) -> Result<(Vec<MessageResp>, bool), NodeError> {
    match range.without_hidden(hidden_seq) {
        Some(range) => read_range(node, channel, reader, range).await,
        None => Ok((Vec::new(), false)),
    }
}

/// Reads the messages of a range in ascending order. Also returns whether the response was truncated at
/// [`memory_budget::response_bytes_max`]. `reader`: the uid for `own_reaction`, or empty.
///
/// Reads in pages, from the newest or from the oldest message on. If a page is too large for one reply, it is requested
/// again with half the size.
async fn read_range(
    node: &dyn Node,
    channel: &ChannelKey,
    reader: &str,
    range: SeqRange,
) -> Result<(Vec<MessageResp>, bool), NodeError> {
    let mut rest = range;
    let mut pages: Vec<Vec<MessageResp>> = Vec::new();
    let mut page_limit = READ_PAGE_MESSAGES;
    let mut last_seq = 0;
    let mut bytes = 0_usize;
    let mut is_truncated = false;
    while rest.limit > 0 && !is_truncated {
        let limit = u32::try_from(rest.limit).unwrap_or(u32::MAX).min(page_limit);
        let first = rest.first;
        let last = rest.last;
        let from_newest = rest.from_newest;
        let read = || {
            node.call(pb::ReadRequest { channel: Some(channel_ref(channel)), first, last, limit, newest: from_newest })
        };
        let reply = match memory_budget::read(read, |reply: &pb::ReadReply| reply.records.len()).await {
            Err(err) if page_limit > 1 && is_too_large(&err) => {
                page_limit /= 2;
                continue;
            }
            reply => reply?,
        };
        last_seq = last_seq.max(reply.last_seq);
        bytes = bytes.saturating_add(reply.records.len());
        let mut page = decode_messages(channel, &reply.records)?;
        if reply.has_reactions {
            reactions::add_to_page(node, channel, reader, &mut page).await?;
        }
        let Some(first) = page.first().map(|m| m.message_seq) else {
            break;
        };
        let Some(last) = page.last().map(|m| m.message_seq) else {
            break;
        };
        rest.limit = rest.limit.saturating_sub(u64::try_from(page.len()).unwrap_or(u64::MAX));
        pages.push(page);
        let done = if range.from_newest {
            first <= rest.first
        } else {
            last >= last_seq || rest.last != 0 && last >= rest.last
        };
        if done {
            break;
        }
        if range.from_newest {
            rest.last = first - 1;
        } else {
            rest.first = last + 1;
        }
        is_truncated = rest.limit > 0 && bytes >= memory_budget::response_bytes_max();
    }
    if is_truncated {
        memory_budget::mark_truncated();
    }
    if range.from_newest {
        pages.reverse();
    }
    Ok((pages.into_iter().flatten().collect(), is_truncated))
}

fn is_too_large(err: &NodeError) -> bool {
    matches!(err, NodeError::Cluster(call) if call.code() == pb::Code::TooLarge)
}

#[cfg(test)]
mod tests;
