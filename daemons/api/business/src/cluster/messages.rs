//! Search for messages in all channels.

use std::cmp::Reverse;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::Bucket;
use wk_types::channel::strip_cmd_suffix;

use super::{Services, paging};
use crate::dto::{CountedList, MessageListEntry, RequestedId};
use crate::error::{ApiError, internal_error};
use crate::infra::memory_budget;
use crate::infra::text::format_minute;
use crate::limits::SEARCH_TIME_LIMIT;
use crate::node::NodeError;

const READ_FAILED: &str = "查询消息失败！";
/// Maximum number of messages that are checked as candidates for a rounded `offset_message_id`.
const CURSOR_CANDIDATES_MAX: u32 = 20;

/// `GET /cluster/messages`: messages that match all filters, newest first. Channel type 0 means all channels with this
/// id. Messages that are not found within [`SEARCH_TIME_LIMIT`] are left out. `id`: filter by message id, which may be
/// rounded; 0: no filter. `cursor_id`: id of the message at which the previous page ended.
pub async fn search(
    services: Services<'_>,
    mut filter: pb::SearchRequest,
    id: RequestedId,
    cursor_id: RequestedId,
) -> Result<CountedList<MessageListEntry>, ApiError> {
    let _permit = services.permits.acquire_for_scan().await;
    let deadline = Instant::now() + SEARCH_TIME_LIMIT;
    if let Some(position) = &filter.cursor {
        let message_id = resolve_cursor_id(services, &filter, cursor_id, position.seq).await?;
        filter.cursor = Some(pb::SearchCursor { message_id, ..position.clone() });
    }
    filter.message_id = id.literal;
    filter.ids = id_range(id.primary_range());
    let mut data = find_matching(services, filter.clone(), deadline).await?;
    if data.is_empty()
        && let Some(fallback) = id.fallback_range()
    {
        data = find_matching(services, pb::SearchRequest { ids: id_range(fallback), ..filter }, deadline).await?;
    }
    let literal = id.literal.to_string();
    // A query does not show whether a program has rounded the id. If a message has exactly this id, return only that
    // message.
    if data.iter().any(|entry| entry.message_id == literal) {
        data.retain(|entry| entry.message_id == literal);
    }
    Ok(CountedList { total: 0, data })
}

/// Range of ids that a rounded id may mean. `None`: the id is exact.
fn id_range(id: RequestedId) -> Option<pb::IdRange> {
    if id.is_exact() { None } else { Some(pb::IdRange { first: id.first, last: id.last }) }
}

async fn find_matching(
    services: Services<'_>,
    filter: pb::SearchRequest,
    deadline: Instant,
) -> Result<Vec<MessageListEntry>, ApiError> {
    let is_any_type = filter.channel.as_ref().is_some_and(|channel| channel.r#type == 0);
    let found = if is_any_type {
        find_in_any_type(services, filter, deadline).await
    } else {
        find(services, filter, deadline).await
    };
    found.map_err(|err| internal_error(READ_FAILED, &err))
}

/// Finds the exact id of the message at which the previous page ended. If a program has rounded the id, the sequence
/// selects the right candidate. Otherwise the page could begin anywhere.
async fn resolve_cursor_id(
    services: Services<'_>,
    filter: &pb::SearchRequest,
    cursor_id: RequestedId,
    seq: u32,
) -> Result<i64, ApiError> {
    let Some(ids) = id_range(cursor_id) else { return Ok(cursor_id.literal) };
    let channel = filter.channel.clone().filter(|channel| channel.r#type != 0);
    let request = pb::SearchRequest {
        channel,
        message_id: cursor_id.literal,
        ids: Some(ids),
        limit: CURSOR_CANDIDATES_MAX,
        ..Default::default()
    };
    let reply = services.node.call(request).await.map_err(|err| internal_error(READ_FAILED, &err))?;
    let ids: Vec<i64> = reply.messages.iter().filter_map(|found| candidate_id(found, seq)).collect();
    match ids.as_slice() {
        [id] => Ok(*id),
        ids if ids.is_empty() || ids.contains(&cursor_id.literal) => Ok(cursor_id.literal),
        _ => {
            let text = format!(
                "offset_message_id: {} has been rounded and could be several messages: give the text of message_id",
                cursor_id.literal
            );
            Err(ApiError::Refused(text.into()))
        }
    }
}

fn candidate_id(found: &pb::FoundMessage, seq: u32) -> Option<i64> {
    let records = StoredMessage::read_all(&found.record).ok_or_report(Damaged::Row, "message row")?;
    let stored = records.first().filter(|stored| seq == 0 || stored.message_seq == u64::from(seq))?;
    Some(stored.message.message_id)
}

/// Finds messages in all channels with the given id, whatever their type, newest first.
async fn find_in_any_type(
    services: Services<'_>,
    filter: pb::SearchRequest,
    deadline: Instant,
) -> Result<Vec<MessageListEntry>, NodeError> {
    let id = filter.channel.clone().unwrap_or_default().id;
    let limit = usize::try_from(filter.limit).unwrap_or(usize::MAX);
    let mut data = Vec::new();
    let mut channels = paging::bucket_channels(services.node, Bucket::for_key(strip_cmd_suffix(&id)).index()).await?;
    channels.retain(|channel| channel.id == id);
    let has_several = channels.len() > 1;
    for channel in channels {
        data.extend(find(services, pb::SearchRequest { channel: Some(channel), ..filter.clone() }, deadline).await?);
    }
    if has_several {
        data.sort_by_key(|entry| Reverse((entry.timestamp, entry.message_id.parse::<i64>().unwrap_or(0))));
    }
    if filter.newer {
        data.drain(..data.len().saturating_sub(limit));
    }
    data.truncate(limit);
    Ok(data)
}

/// Messages of one channel or of all, newest first.
async fn find(
    services: Services<'_>,
    mut filter: pb::SearchRequest,
    deadline: Instant,
) -> Result<Vec<MessageListEntry>, NodeError> {
    resolve_start(services, &mut filter).await?;
    let newer = filter.newer;
    let mut data = Vec::new();
    loop {
        let reply = services.node.call(filter.clone()).await?;
        filter.limit = filter.limit.saturating_sub(u32::try_from(reply.messages.len()).unwrap_or(u32::MAX));
        let found = reply.messages.iter().filter_map(to_entry);
        if newer {
            data.splice(0..0, found);
        } else {
            data.extend(found);
        }
        if reply.next.is_none() || filter.limit == 0 {
            return Ok(data);
        }
        if Instant::now() >= deadline {
            memory_budget::mark_truncated();
            return Ok(data);
        }
        filter.cursor = reply.next;
    }
}

/// Adds the message id to a start position that has only a sequence. If there is no such message, removes the start
/// position.
async fn resolve_start(services: Services<'_>, filter: &mut pb::SearchRequest) -> Result<(), NodeError> {
    let Some(position) = filter.cursor.as_mut().filter(|position| position.message_id == 0) else { return Ok(()) };
    let request =
        pb::FindRequest { channel: filter.channel.clone(), seqs: vec![position.seq], ..pb::FindRequest::default() };
    let found = if filter.channel.is_some() && position.seq > 0 {
        services.node.call(request).await?.records
    } else {
        Vec::new().into()
    };
    match StoredMessage::read_all(&found).ok().and_then(|found| found.first().map(|stored| stored.message.message_id)) {
        Some(message_id) => position.message_id = message_id,
        None => filter.cursor = None,
    }
    Ok(())
}

fn to_entry(found: &pb::FoundMessage) -> Option<MessageListEntry> {
    let channel = found.channel.as_ref()?;
    let records = StoredMessage::read_all(&found.record).ok_or_report(Damaged::Row, "message row")?;
    let stored = records.first()?;
    let message = &stored.message;
    Some(MessageListEntry {
        message_id: message.message_id.to_string(),
        message_seq: stored.message_seq,
        client_msg_no: message.client_msg_no.to_owned(),
        timestamp: stored.timestamp_s,
        timestamp_format: format_minute(stored.timestamp_s.saturating_mul(1000)),
        channel_id: channel.id.clone(),
        channel_type: channel.r#type,
        topic: message.topic.to_owned(),
        from_uid: message.from_uid.to_owned(),
        payload: STANDARD.encode(message.payload),
        expire: message.expire,
        term: 1,
        is_stream: (message.setting & 2 != 0).into(),
    })
}
