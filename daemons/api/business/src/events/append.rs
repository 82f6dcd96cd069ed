//! Handles `POST /message/event`, and registers the stream messages of `/message/send`.

use std::time::Duration;

use tokio::time::timeout;
use wk_link::item::{Event, EventRefusal};
use wk_os::clock::monotonic_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::events::{FINISH_EVENT_KEY, MAIN_EVENT_KEY, change_open_streams};
use wk_telemetry::{LogRateLimiter, OkOrReport as _};
use wk_types::channel::internal_id;
use wk_types::features::LEVEL_MESSAGE_CHANGES;
use wk_types::limits::{ID_BYTES_MAX, STREAM_BYTES_MAX};
use wk_types::{ChannelKey, ChannelType, MessageId, SYSTEM_UID};

use crate::dto::{AcceptedEvent, MessageEvent};
use crate::error::{ApiError, BUSY, DISK_FULL, INVALID_CHANNEL_ID, PAYLOAD_TOO_LARGE, internal_error};
use crate::infra::text::fnv1a64;
use crate::limits::DIAGNOSTIC_TIMEOUT;
use crate::message_ids::resolve_ids;
use crate::message_lookup::find_by_client_msg_no;
use crate::node::queries::{channel_ref, lookup, propose};
use crate::node::{Announcement, Node, NodeError};

const APPEND_FAILED: &str = "追加事件失败！";
/// Types of `stream.…` events, without this prefix. Only such events extend or end a text.
const STREAM_EVENTS: [&str; 6] = ["delta", "close", "error", "cancel", "finish", "snapshot"];

static PREFIX_WARNING_LIMITER: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));
/// Rate limit for the check whether an event's message exists, and for its warning. The check needs a read, which would
/// slow down every event.
static MESSAGE_CHECK_LIMITER: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

/// Accepts an event. Returns after receivers were notified. By then the event is also stored, unless it is a delta.
///
/// # Errors
/// [`ApiError`] for an illegal request, for a refused event, or when the outcome is not known in time.
pub async fn append(node: &dyn Node, request: MessageEvent) -> Result<AcceptedEvent, ApiError> {
    validate(&request)?;
    if !node.supports_events() {
        return Err(ApiError::bad_request("event cache not available"));
    }
    let kind = ChannelType(request.channel_type);
    let client_msg_no = request.client_msg_no.trim();
    let from_uid = match request.from_uid.trim() {
        // The id of such a channel contains the sender.
        "" if matches!(kind, ChannelType::PERSON | ChannelType::AGENT) => {
            let stream = find_stream(node, client_msg_no).await.map_err(|err| internal_error(APPEND_FAILED, &err))?;
            stream.map(|stream| stream.from_uid).filter(|uid| !uid.is_empty()).unwrap_or_else(|| SYSTEM_UID.to_owned())
        }
        uid => uid.to_owned(),
    };
    let event_type = request.event_type.trim();
    let key = match request.event_key.trim() {
        _ if event_type.eq_ignore_ascii_case("stream.finish") => FINISH_EVENT_KEY,
        "" => MAIN_EVENT_KEY,
        key => key,
    };
    let id = request.event_id.trim();
    let channel = ChannelKey::new(internal_id(kind, &request.channel_id, &from_uid), kind);
    // The cluster daemon deletes expired messages without telling the owner, which would keep storing their text.
    let stream = find_stream(node, client_msg_no).await.map_err(|err| internal_error(APPEND_FAILED, &err))?;
    if stream.is_some_and(|stream| stream.deleted) {
        node.announce(Announcement::Deletion(&channel_ref(&channel)));
    }
    let message_id = match request.message_idstr.unwrap_or(request.message_id).primary_range() {
        requested if requested.is_exact() => requested.literal,
        // If the id could mean several messages, `client_msg_no` identifies the message.
        requested => resolve_ids(node, &channel, &[requested], APPEND_FAILED)
            .await
            .ok()
            .and_then(|ids| ids.first().copied())
            .unwrap_or(0),
    };
    let event = Event {
        event_number: 0,
        request_hash: fnv1a64(format!("{client_msg_no}\n{id}\n{event_type}\n{key}\n{}", request.payload.0).as_bytes()),
        accepted_ms: monotonic_ms(),
        occurred_at_ms: request.occurred_at,
        message_id,
        channel_type: kind,
        channel_id: &channel.id,
        sender_channel_id: &request.channel_id,
        from_uid: &from_uid,
        client_msg_no,
        id,
        kind: &request.event_type,
        key,
        visibility: &request.visibility,
        payload: &request.payload.0,
    };
    let outcome = node.send_event(event).await.map_err(|err| match err {
        NodeError::Congested => ApiError::bad_request(BUSY),
        err => internal_error(APPEND_FAILED, &err),
    })?;
    if let Some(refusal) = outcome.refusal {
        return Err(refusal_error(refusal));
    }
    warn_if_prefix_missing(event_type, client_msg_no);
    if MESSAGE_CHECK_LIMITER.check().is_some() && is_message_missing(node, &channel, client_msg_no).await {
        tracing::warn!(
            client_msg_no = client_msg_no,
            channel_id = &*channel.id,
            "the message of an event does not exist: nobody sees its text until a message with this client_msg_no is \
             sent"
        );
    }
    Ok(AcceptedEvent {
        client_msg_no: client_msg_no.to_owned(),
        event_key: key.to_owned(),
        event_id: outcome.id,
        msg_event_seq: outcome.seq,
        stream_status: outcome.status,
        channel_id: request.channel_id,
        channel_type: request.channel_type,
        from_uid: outcome.from_uid,
    })
}

/// Warns about an event type without the prefix `stream.`, because such an event does not extend the text. COMPAT:
/// events of any type are accepted.
fn warn_if_prefix_missing(event_type: &str, client_msg_no: &str) {
    if STREAM_EVENTS.contains(&event_type)
        && let Some(suppressed) = PREFIX_WARNING_LIMITER.check()
    {
        tracing::warn!(
            event_type,
            client_msg_no,
            suppressed,
            "an event changes no text: its type lacks the prefix `stream.`"
        );
    }
}

/// Whether the channel has no message with this `client_msg_no`. False if that is not known in time.
pub async fn is_message_missing(node: &dyn Node, channel: &ChannelKey, client_msg_no: &str) -> bool {
    let found =
        timeout(DIAGNOSTIC_TIMEOUT, find_by_client_msg_no(node, &channel.id, channel.kind, client_msg_no)).await;
    matches!(found, Ok(Ok(None)))
}

/// Validates a request. The checks run in the same order as in the original server.
fn validate(request: &MessageEvent) -> Result<(), ApiError> {
    let required = [
        (&request.channel_id, "channel_id不能为空！"),
        (&request.client_msg_no, "client_msg_no不能为空！"),
        (&request.event_id, "event_id不能为空！"),
        (&request.event_type, "event_type不能为空！"),
    ];
    if let Some((_, text)) = required.iter().find(|(value, _)| value.trim().is_empty()) {
        return Err(ApiError::bad_request(text));
    }
    let optional = [&request.from_uid, &request.event_key, &request.visibility];
    if required.iter().map(|(value, _)| *value).chain(optional).any(|value| value.len() > ID_BYTES_MAX) {
        return Err(ApiError::bad_request(INVALID_CHANNEL_ID));
    }
    if request.payload.0.len() > STREAM_BYTES_MAX { Err(ApiError::bad_request(PAYLOAD_TOO_LARGE)) } else { Ok(()) }
}

fn refusal_error(refusal: EventRefusal) -> ApiError {
    ApiError::bad_request(match refusal {
        EventRefusal::KeyClosed => "stream closed",
        EventRefusal::OtherChannel => "message event channel mismatch",
        EventRefusal::TooLarge => PAYLOAD_TOO_LARGE,
        EventRefusal::TooManyKeys => "event_key过多！",
        EventRefusal::Busy => BUSY,
        EventRefusal::DiskFull => DISK_FULL,
        EventRefusal::Failed => APPEND_FAILED,
        EventRefusal::Damaged => return ApiError::Damaged,
    })
}

/// Finds the channel, sender and id of a stream message by its `client_msg_no`. `None`: there is no such message.
pub(crate) async fn find_stream(node: &dyn Node, client_msg_no: &str) -> Result<Option<pb::StreamRow>, NodeError> {
    let query = pb::Query { kind: Some(pb::query::Kind::Row(pb::StreamRow::key(client_msg_no))) };
    let response = lookup(node, vec![query]).await?.pop().unwrap_or_default();
    match response.error {
        Some(error) => Err(wk_rpc::CallError::from(error).into()),
        None => Ok(response.value.and_then(|value| {
            <pb::StreamRow as prost::Message>::decode(&*value).ok_or_report_row("stream row", client_msg_no)
        })),
    }
}

/// Stores the channel, sender and id of a stream message under its `client_msg_no`, so that events need not name sender
/// and message. `needs_idle_timeout`: phones get the message only at its end, so the node ends it if the backend does
/// not ([`super::idle`]).
///
/// # Errors
/// [`NodeError`]. The call can be repeated.
pub async fn register_stream(
    node: &dyn Node,
    channel: &ChannelKey,
    from_uid: &str,
    client_msg_no: &str,
    message_id: MessageId,
    needs_idle_timeout: bool,
) -> Result<(), NodeError> {
    if !node.supports_events() {
        return Ok(());
    }
    let row = pb::StreamRow {
        channel: Some(channel_ref(channel)),
        from_uid: from_uid.to_owned(),
        message_id,
        deleted: false,
    };
    let mut commands = vec![row.put_command(client_msg_no)];
    if needs_idle_timeout && node.status().feature_level >= LEVEL_MESSAGE_CHANGES {
        commands.push(change_open_streams(pb::command::Change::Add, vec![client_msg_no.to_owned()]));
    }
    propose(node, commands).await
}
