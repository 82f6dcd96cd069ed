//! Search for messages in all channels.

use std::cmp::Reverse;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_types::Bucket;
use wk_types::channel::base_id;

use super::{Sources, listed};
use crate::dto::{AskedId, Counted, MessageLine};
use crate::error::{ApiError, internal};
use crate::limits::SEARCH_TIME;
use crate::node::NodeError;
use crate::text::minute;

const NOT_READ: &str = "查询消息失败！";
/// Maximum number of messages that are checked as candidates for a rounded `offset_message_id`.
const BESIDE_MAX: u32 = 20;

/// `GET /cluster/messages`: messages that match all filters, newest first. Channel type 0 means all channels with this id. Messages that are not
/// found within [`SEARCH_TIME`] are left out. `id`: filter by message id, which may be rounded; 0: no filter. `beside`: id of the message at which
/// the previous page ended.
pub async fn search(
    from: Sources<'_>,
    mut wanted: pb::SearchRequest,
    id: AskedId,
    beside: AskedId,
) -> Result<Counted<MessageLine>, ApiError> {
    let _turn = from.turns.take_list().await;
    let until = Instant::now() + SEARCH_TIME;
    if let Some(place) = &wanted.from {
        let message_id = which(from, &wanted, beside, place.seq).await?;
        wanted.from = Some(pb::Place { message_id, ..place.clone() });
    }
    wanted.message_id = id.written;
    wanted.ids = range(id.first_guess());
    let mut data = fitting(from, wanted.clone(), until).await?;
    if data.is_empty()
        && let Some(other) = id.second_guess()
    {
        data = fitting(from, pb::SearchRequest { ids: range(other), ..wanted }, until).await?;
    }
    let written = id.written.to_string();
    // A query does not show whether a program has rounded the id. If a message has exactly this id, return only that message.
    if data.iter().any(|line| line.message_id == written) {
        data.retain(|line| line.message_id == written);
    }
    Ok(Counted { total: 0, data })
}

/// Range of ids that a rounded id may mean. `None`: the id is exact.
fn range(id: AskedId) -> Option<pb::IdRange> {
    (!id.is_exact()).then_some(pb::IdRange { first: id.first, last: id.last })
}

async fn fitting(from: Sources<'_>, wanted: pb::SearchRequest, until: Instant) -> Result<Vec<MessageLine>, ApiError> {
    let is_any_type = wanted.channel.as_ref().is_some_and(|channel| channel.r#type == 0);
    let found = if is_any_type { of_any_type(from, wanted, until).await } else { find(from, wanted, until).await };
    found.map_err(|err| internal(NOT_READ, &err))
}

/// Finds the exact id of the message at which the previous page ended. If a program has rounded the id, the sequence selects the
/// right candidate. Otherwise the page could begin anywhere.
async fn which(from: Sources<'_>, wanted: &pb::SearchRequest, beside: AskedId, seq: u32) -> Result<i64, ApiError> {
    let Some(ids) = range(beside) else { return Ok(beside.written) };
    let channel = wanted.channel.clone().filter(|channel| channel.r#type != 0);
    let request = pb::SearchRequest { channel, message_id: beside.written, ids: Some(ids), limit: BESIDE_MAX, ..Default::default() };
    let reply = from.monitor.search(request).await.map_err(|err| internal(NOT_READ, &err))?;
    let id = |found: &pb::Found| {
        let records = Stored::read_all(&found.record).ok()?;
        let stored = records.first().filter(|stored| seq == 0 || stored.message_seq == u64::from(seq))?;
        Some(stored.message.message_id)
    };
    let ids: Vec<i64> = reply.messages.iter().filter_map(id).collect();
    match ids.as_slice() {
        [id] => Ok(*id),
        ids if ids.is_empty() || ids.contains(&beside.written) => Ok(beside.written),
        _ => {
            let text = format!(
                "offset_message_id: {} has been rounded and could be several messages: give the text of message_id",
                beside.written
            );
            Err(ApiError::Refused(text.into()))
        }
    }
}

/// Finds messages in all channels with the given id, whatever their type, newest first.
async fn of_any_type(from: Sources<'_>, wanted: pb::SearchRequest, until: Instant) -> Result<Vec<MessageLine>, NodeError> {
    let id = wanted.channel.clone().unwrap_or_default().id;
    let (limit, mut data) = (usize::try_from(wanted.limit).unwrap_or(usize::MAX), Vec::new());
    let mut channels = listed::channels(from.monitor, Bucket::of(base_id(&id)).index()).await?;
    channels.retain(|channel| channel.id == id);
    let several = channels.len() > 1;
    for channel in channels {
        data.extend(find(from, pb::SearchRequest { channel: Some(channel), ..wanted.clone() }, until).await?);
    }
    if several {
        data.sort_by_key(|line| Reverse((line.timestamp, line.message_id.parse::<i64>().unwrap_or(0))));
    }
    if wanted.newer {
        data.drain(..data.len().saturating_sub(limit));
    }
    data.truncate(limit);
    Ok(data)
}

/// Messages of one channel or of all, newest first.
async fn find(from: Sources<'_>, mut wanted: pb::SearchRequest, until: Instant) -> Result<Vec<MessageLine>, NodeError> {
    begin(from, &mut wanted).await?;
    let (newer, mut data) = (wanted.newer, Vec::new());
    loop {
        let reply = from.monitor.search(wanted.clone()).await?;
        wanted.limit = wanted.limit.saturating_sub(u32::try_from(reply.messages.len()).unwrap_or(u32::MAX));
        let found = reply.messages.iter().filter_map(line);
        if newer {
            data.splice(0..0, found);
        } else {
            data.extend(found);
        }
        if reply.next.is_none() || wanted.limit == 0 || Instant::now() >= until {
            return Ok(data);
        }
        wanted.from = reply.next;
    }
}

/// Adds the message id to a start position that has only a sequence. If there is no such message, removes the start position.
async fn begin(from: Sources<'_>, wanted: &mut pb::SearchRequest) -> Result<(), NodeError> {
    let Some(place) = wanted.from.as_mut().filter(|place| place.message_id == 0) else { return Ok(()) };
    let request = pb::FindRequest { channel: wanted.channel.clone(), seqs: vec![place.seq], ..pb::FindRequest::default() };
    let found = if wanted.channel.is_some() && place.seq > 0 { from.node.find(request).await?.records } else { Vec::new().into() };
    match Stored::read_all(&found).ok().and_then(|found| found.first().map(|stored| stored.message.message_id)) {
        Some(message_id) => place.message_id = message_id,
        None => wanted.from = None,
    }
    Ok(())
}

fn line(found: &pb::Found) -> Option<MessageLine> {
    let (channel, records) = (found.channel.as_ref()?, Stored::read_all(&found.record).ok()?);
    let stored = records.first()?;
    let message = &stored.message;
    Some(MessageLine {
        message_id: message.message_id.to_string(),
        message_seq: stored.message_seq,
        client_msg_no: message.client_msg_no.to_owned(),
        timestamp: stored.timestamp_s,
        timestamp_format: minute(stored.timestamp_s.saturating_mul(1000)),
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
