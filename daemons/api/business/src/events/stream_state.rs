//! Reads the current state of streams: for the fields of stream messages, and for the response of
//! `POST /message/eventsync`.

use serde::Deserialize;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{EventStatus, MessageChange};
use wk_proto::events::{FINISH_EVENT_KEY, MAIN_EVENT_KEY};
use wk_types::channel::internal_id;
use wk_types::{ChannelKey, ChannelType};

use super::append::find_stream;
use crate::channel_log::decode_messages;
use crate::dto::{
    EventKeyMeta, EventMeta, EventSnapshot, EventSync, EventSyncHint, Json, MessageResp, StreamFields, SyncedEvent,
    SyncedEvents,
};
use crate::error::{ApiError, internal_error};
use crate::events::SETTING_STREAM;
use crate::infra::memory_budget;
use crate::limits::{EVENTS_BYTES_MAX, EVENTS_LIMIT_DEFAULT, EVENTS_LIMIT_MAX, STREAMS_PER_QUERY};
use crate::node::queries::{channel_ref, lookup, stored_events};
use crate::node::{Node, NodeError};

/// Selects the stream messages of a channel.
pub fn select_stream_messages<'a>(
    channel: &'a ChannelKey,
    messages: &'a mut [MessageResp],
) -> impl Iterator<Item = (&'a ChannelKey, &'a mut MessageResp)> {
    messages.iter_mut().filter(|message| is_stream_message(message)).map(move |message| (channel, message))
}

fn is_stream_message(message: &MessageResp) -> bool {
    message.setting & SETTING_STREAM != 0 && !message.client_msg_no.is_empty()
}

/// Adds the current state of its events to each stream message. Snapshots are included if `mode` is `with_snapshots` or
/// empty. On the port for clients, private keys are left out.
pub async fn fill_stream_state(
    node: &dyn Node,
    streams: Vec<(&ChannelKey, &mut MessageResp)>,
    mode: &str,
) -> Result<(), NodeError> {
    fill_stream_state_with(node, streams, mode, true).await
}

/// Like [`fill_stream_state`]. Without `include_private`, private keys are left out on every port.
pub(crate) async fn fill_stream_state_with(
    node: &dyn Node,
    mut streams: Vec<(&ChannelKey, &mut MessageResp)>,
    mode: &str,
    include_private: bool,
) -> Result<(), NodeError> {
    let public = !include_private || memory_budget::is_client_request();
    let with_snapshots = matches!(mode.trim().to_lowercase().as_str(), "" | "full");
    let values_max = Some(EVENTS_BYTES_MAX.min(memory_budget::response_bytes_max()) as u64);
    let mut budget = pb::EventsRequest { streams: Vec::new(), values_max, public };
    for chunk in streams.chunks_mut(STREAMS_PER_QUERY) {
        let refs = chunk.iter().map(|(channel, message)| stream_ref(channel, &message.client_msg_no)).collect();
        let request = pb::EventsRequest { streams: refs, ..budget };
        let found = memory_budget::read(
            || read_current_state(node, request.clone()),
            |all: &Vec<pb::Events>| all.iter().map(value_bytes).sum(),
        )
        .await?;
        for ((_, message), mut events) in chunk.iter_mut().zip(found) {
            if !events.keys.is_empty() && has_foreign_client_msg_no(node, message).await? {
                continue;
            }
            budget.apply_limits(&mut events);
            if events.omitted {
                memory_budget::mark_truncated();
            }
            if budget.public {
                hide_private(&mut events);
            }
            let fields = stream_fields(&message.client_msg_no, events, with_snapshots);
            message.stream = fields.filter(|fields| !is_overwritten_by_edit(message, fields)).map(Box::new);
        }
    }
    Ok(())
}

/// Removes private keys. Of those that end the message, only the status stays.
fn hide_private(events: &mut pb::Events) {
    events.keys.retain(|key| !key.is_private() || matches!(&*key.key, MAIN_EVENT_KEY | FINISH_EVENT_KEY));
    events.keys.iter_mut().filter(|key| key.is_private()).for_each(|key| key.error.clear());
}

/// Whether a client has given its message the number of another stream. Otherwise any member could read a recalled
/// answer in this way.
async fn has_foreign_client_msg_no(node: &dyn Node, message: &MessageResp) -> Result<bool, NodeError> {
    if !message.is_from_client {
        return Ok(false);
    }
    let stream = find_stream(node, &message.client_msg_no).await?;
    Ok(stream.is_some_and(|stream| stream.message_id != 0 && stream.message_id != message.message_id))
}

/// True when a backend or a user has edited the message of a stream. Apps show the text of a stream instead of the
/// payload, so the text must be removed.
fn is_overwritten_by_edit(message: &MessageResp, fields: &StreamFields) -> bool {
    #[derive(Deserialize)]
    struct ContentPayload {
        content: String,
    }
    if message.change != MessageChange::Unspecified {
        return message.change != MessageChange::StreamEnd;
    }
    if message.version.is_none() || !has_ended(fields) {
        return false;
    }
    // Edits from before feature level 7 do not say who made them. When a stream ends, the node itself edits the
    // message, with the text as `content`. After a `stream.finish`, the text may be longer than this `content`.
    let Ok(ContentPayload { content }) = serde_json::from_slice(&message.payload) else { return true };
    let content = content.as_bytes();
    let text = &*fields.stream_data;
    let matches_text = content == text || fields.end == 0 && !content.is_empty() && text.starts_with(content);
    !matches_text
}

pub(super) fn has_ended(fields: &StreamFields) -> bool {
    fields.end != 0 || fields.event_meta.completed
}

fn value_bytes(events: &pb::Events) -> usize {
    usize::try_from(events.value_bytes()).unwrap_or(usize::MAX)
}

fn stream_ref(channel: &ChannelKey, client_msg_no: &str) -> pb::StreamRef {
    // A message may be in a command log, but its events are stored under the channel itself.
    let channel = pb::ChannelRef { id: channel.routing_id().to_owned(), r#type: channel.kind.0.into() };
    pb::StreamRef { channel: Some(channel), client_msg_no: client_msg_no.to_owned() }
}

/// Reads the current state of streams. Streams that have not ended are read from the owner of their channel.
async fn read_current_state(node: &dyn Node, request: pb::EventsRequest) -> Result<Vec<pb::Events>, NodeError> {
    let mut states = stored_events(node, request.clone()).await?;
    let mut open: Vec<usize> =
        states.iter().enumerate().filter(|(_, events)| !events.all_keys_terminal()).map(|(index, _)| index).collect();
    if open.is_empty() {
        return Ok(states);
    }
    let request_for = |indexes: &[usize]| pb::EventsRequest {
        streams: indexes.iter().filter_map(|index| request.streams.get(*index).cloned()).collect(),
        ..request
    };
    let live = node.live_stream_state(request_for(&open)).await;
    let mut live = live.into_iter();
    open.retain(|index| match (live.next(), states.get_mut(*index)) {
        (Some(events), Some(stored)) if !events.keys.is_empty() => {
            if !events.omitted || stored.omitted || stored.keys.is_empty() {
                *stored = events;
            }
            false
        }
        // The stream may have ended since it was read, and left the owner's memory. Then it is read again.
        (_, Some(stored)) => !stored.keys.is_empty(),
        _ => false,
    });
    if !open.is_empty() {
        for (index, events) in open.iter().zip(stored_events(node, request_for(&open)).await?) {
            if let Some(stored) = states.get_mut(*index) {
                *stored = events;
            }
        }
    }
    Ok(states)
}

/// Reads the current state of one stream, without its values.
pub async fn read_stream_status(
    node: &dyn Node,
    channel: &ChannelKey,
    client_msg_no: &str,
) -> Result<pb::Events, NodeError> {
    let request =
        pb::EventsRequest { streams: vec![stream_ref(channel, client_msg_no)], values_max: Some(0), public: false };
    Ok(read_current_state(node, request).await?.pop().unwrap_or_default())
}

/// Stream fields of a message. `None`: it has no events.
fn stream_fields(client_msg_no: &str, mut events: pb::Events, with_snapshots: bool) -> Option<StreamFields> {
    if events.keys.is_empty() {
        return None;
    }
    events.keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let mut fields = StreamFields {
        event_sync_hint: EventSyncHint { client_msg_no: client_msg_no.to_owned(), from_msg_event_seq: 0 },
        event_meta: EventMeta { has_events: true, ..EventMeta::default() },
        ..StreamFields::default()
    };
    let meta = &mut fields.event_meta;
    for key in events.keys {
        if key.key == FINISH_EVENT_KEY {
            meta.completed = true;
            continue;
        }
        let status = key.status();
        let seq = key.seq;
        let end_reason = u8::try_from(key.end_reason).unwrap_or(u8::MAX);
        let error = key.error.clone();
        let key_name = key.key.clone();
        let snapshot = to_snapshot(key);
        if key_name == MAIN_EVENT_KEY {
            fields.end = status.is_terminal().into();
            (fields.end_reason, fields.error) = (end_reason, error.clone());
            fields.stream_data = snapshot.as_ref().map(legacy_stream_data).unwrap_or_default();
        }
        meta.last_msg_event_seq = meta.last_msg_event_seq.max(seq);
        meta.open_event_count += usize::from(status == EventStatus::Open);
        meta.events.push(EventKeyMeta {
            event_key: key_name,
            status: status.name().to_owned(),
            last_msg_event_seq: seq,
            snapshot: if with_snapshots { snapshot } else { None },
            end_reason,
            error,
        });
    }
    (meta.event_version, meta.event_count) = (meta.last_msg_event_seq, meta.events.len());
    Some(fields)
}

/// Current value of a key: its text, or its last JSON if it has no text.
fn to_snapshot(key: pb::EventKey) -> Option<EventSnapshot> {
    if !key.text.is_empty() {
        return Some(EventSnapshot::Text(key.text));
    }
    [key.payload, key.snapshot].into_iter().find(|json| !json.is_empty()).map(|json| EventSnapshot::Json(Json(json)))
}

/// Snapshot in the form for older clients: the text, the data of a binary value, or the JSON itself.
fn legacy_stream_data(snapshot: &EventSnapshot) -> Vec<u8> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct SnapshotFields {
        kind: String,
        text: Option<String>,
        data: Option<String>,
    }
    let json = match snapshot {
        EventSnapshot::Text(text) => return text.clone().into_bytes(),
        EventSnapshot::Json(Json(json)) => json,
    };
    let parsed: SnapshotFields = serde_json::from_str(json).unwrap_or_default();
    match (&*parsed.kind, parsed.text, parsed.data) {
        ("text", text, _) => text.unwrap_or_default(),
        ("binary", _, Some(data)) => data,
        _ => json.clone(),
    }
    .into_bytes()
}

/// `POST /message/eventsync`: returns the latest event of each key, without deltas.
pub async fn sync(node: &dyn Node, request: EventSync) -> Result<SyncedEvents, ApiError> {
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::bad_request("channel_id不能为空！"));
    }
    if request.client_msg_no.trim().is_empty() {
        return Err(ApiError::bad_request("client_msg_no不能为空！"));
    }
    let limit = match usize::try_from(request.limit) {
        Err(_) => return Err(ApiError::bad_request("limit不能为负数！")),
        Ok(0) => EVENTS_LIMIT_DEFAULT,
        Ok(limit) => limit.min(EVENTS_LIMIT_MAX),
    };
    let client_msg_no = request.client_msg_no.trim();
    let read = async {
        let channel = resolve_channel(node, &request).await?;
        wait_for_overdue_deletions(node, &channel).await?;
        let stored = stored_events(
            node,
            pb::EventsRequest { streams: vec![stream_ref(&channel, client_msg_no)], ..pb::EventsRequest::default() },
        )
        .await?
        .pop()
        .unwrap_or_default();
        Ok(if is_text_replaced(node, &channel, client_msg_no, &stored).await? { pb::Events::default() } else { stored })
    };
    let stored = read.await.map_err(|err: NodeError| internal_error("加载事件失败！", &err))?;
    let key_filter = request.event_key.trim();
    let after_seq = request.from_msg_event_seq;
    let mut keys: Vec<pb::EventKey> = stored
        .keys
        .into_iter()
        .filter(|key| key.seq > after_seq && (key_filter.is_empty() || key.key == key_filter))
        .collect();
    keys.sort_unstable_by_key(|key| key.seq);
    let is_visible =
        |key: &pb::EventKey| request.include_private == 1 || !matches!(&*key.visibility, "private" | "restricted");
    let mut events: Vec<SyncedEvent> =
        keys.into_iter().filter(is_visible).take(limit + 1).map(to_synced_event).collect();
    let more = events.len() > limit;
    events.truncate(limit);
    Ok(SyncedEvents {
        next_msg_event_seq: events.last().map_or(after_seq, |event| event.msg_event_seq),
        client_msg_no: request.client_msg_no,
        from_msg_event_seq: after_seq,
        more: more.into(),
        events,
        filtered_by_event_key: request.event_key,
    })
}

/// Reads the head of a channel, which waits until its overdue messages are deleted. A read of events does not wait,
/// because sending needs it.
async fn wait_for_overdue_deletions(node: &dyn Node, channel: &ChannelKey) -> Result<(), NodeError> {
    let head = pb::HeadQuery { channel: Some(channel_ref(channel)), after_seq: u32::MAX, ..Default::default() };
    lookup(node, vec![pb::Query { kind: Some(pb::query::Kind::Head(head)) }]).await.map(drop)
}

/// Reads the message of a stream, and returns whether its text was replaced, recalled or deleted.
async fn is_text_replaced(
    node: &dyn Node,
    channel: &ChannelKey,
    client_msg_no: &str,
    events: &pb::Events,
) -> Result<bool, NodeError> {
    let Some(fields) = stream_fields(client_msg_no, events.clone(), false) else { return Ok(false) };
    let stream = find_stream(node, client_msg_no).await?.filter(|stream| stream.message_id != 0);
    let Some(stream) = stream.filter(|stream| stream.channel == Some(channel_ref(channel))) else { return Ok(false) };
    if stream.deleted {
        return Ok(true);
    }
    if !has_ended(&fields) {
        return Ok(false);
    }
    let request =
        pb::FindRequest { channel: stream.channel, message_ids: vec![stream.message_id], ..pb::FindRequest::default() };
    let found = memory_budget::read(|| node.call(request.clone()), |reply: &pb::FindReply| reply.records.len()).await?;
    Ok(decode_messages(channel, &found.records)?
        .first()
        .is_some_and(|message| is_overwritten_by_edit(message, &fields)))
}

/// Finds the channel of a stream. Without a sender, the id is already an internal one, or the sender is looked up by
/// the `client_msg_no`.
async fn resolve_channel(node: &dyn Node, request: &EventSync) -> Result<ChannelKey, NodeError> {
    let kind = ChannelType(request.channel_type);
    let id = &request.channel_id;
    let from_uid = request.from_uid.trim();
    let is_two_party = matches!(kind, ChannelType::PERSON | ChannelType::AGENT);
    if is_two_party && from_uid.is_empty() && !id.contains('@') {
        let stream = find_stream(node, request.client_msg_no.trim()).await?;
        let from_uid = stream.map(|stream| stream.from_uid).unwrap_or_default();
        return Ok(ChannelKey::new(internal_id(kind, id, &from_uid), kind));
    }
    Ok(if is_two_party && !from_uid.is_empty() {
        ChannelKey::new(internal_id(kind, id, from_uid), kind)
    } else {
        ChannelKey::new(&**id, kind)
    })
}

fn to_synced_event(key: pb::EventKey) -> SyncedEvent {
    let status = key.status();
    let msg_event_seq = key.seq;
    let event_id = key.event_id.clone();
    let occurred_at = key.occurred_at_ms;
    let event_key = key.key.clone();
    let event_type = key.event_type.clone();
    let visibility = key.visibility.clone();
    let mut end_status = serde_json::json!({ "status": status.name(), "end_reason": key.end_reason });
    if !key.error.is_empty() {
        end_status["error"] = key.error.clone().into();
    }
    // Text that still grows is not returned here.
    let key =
        if status.is_terminal() { key } else { pb::EventKey { text: String::new(), payload: String::new(), ..key } };
    let payload = to_snapshot(key).unwrap_or_else(|| EventSnapshot::Json(Json(end_status.to_string())));
    SyncedEvent { msg_event_seq, event_id, event_key, event_type, visibility, occurred_at, payload }
}

#[cfg(test)]
mod tests;
