//! Writes the whole text of a stream into its message, so that phones, lists of conversations and searches have it
//! (`docs/reference/semantics.md` §12.6).
//!
//! INVARIANT: the text is written before the end of the stream is stored. After a crash, the end is handled again,
//! which also writes the text again. If somebody else has edited the message, that edit is not overwritten.

use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use wk_link::item::{EditNotice, Encoder, Receivers};
use wk_link::record::{Message, StoredMessage, encode_message};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::{Code, EditResult};
use wk_rpc::{CallError, ClusterDataClient};
use wk_telemetry::OkOrReport as _;
use wk_types::features::{LEVEL_EDITS, LEVEL_MESSAGE_CHANGES};
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelType, MessageId, MessageSeq};
use wk_wire::{Flags, Setting};

/// Maximum number of attempts to edit a message that others are editing at the same time.
const EDIT_ATTEMPTS_MAX: usize = 4;
/// Request id of these edits. It distinguishes them from edits of backends.
const EDIT_REQUEST_ID: &str = "stream.end";

/// Stream that ends with its next save.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamEnd {
    pub stream: pb::StreamRef,
    /// Complete text of the message. Empty: there is no text, but the stream still ends.
    pub text: String,
    /// The stream ends with an error or a cancellation.
    pub failed: bool,
}

/// Stream message whose text is complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompletedMessage {
    /// Encoded [`EditNotice`]. `None`: the node has not changed the message.
    pub notice: Option<Bytes>,
    pub message_seq: MessageSeq,
    /// Time when it was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    /// The encoded message.
    pub message: Bytes,
}

/// Whether this is a stream message whose text is written into `content`. Clients without support for EVENTs get such a
/// message only at its end.
#[must_use]
pub fn is_streaming_message(message: &Message<'_>) -> bool {
    let is_stream = Setting::from_byte(message.setting).stream() && !message.client_msg_no.is_empty();
    // Commands cannot be edited.
    is_stream && message.flags & Flags::SYNC_ONCE.get() == 0 && split_at_content(message.payload).is_some()
}

/// Writes the text of a stream into its message. `None`: there is no message, [`is_streaming_message`] is false for it,
/// or it has failed before its first word.
///
/// # Errors
/// [`CallError`] that a retry may fix. The end of the stream waits for the retry.
pub async fn complete_message(
    cluster: &ClusterDataClient,
    stream_end: &StreamEnd,
) -> Result<Option<CompletedMessage>, CallError> {
    if cluster.feature_level() < LEVEL_EDITS {
        return Ok(None);
    }
    match write_text(cluster, stream_end).await {
        Err(err) if !err.is_retryable() && !matches!(err.code(), Code::DiskFull | Code::Damaged) => {
            tracing::warn!(%err, client_msg_no = stream_end.stream.client_msg_no,
                "cannot store the final text of a stream: its message keeps the initial text");
            Ok(None)
        }
        result => result,
    }
}

async fn write_text(
    cluster: &ClusterDataClient,
    StreamEnd { stream, text, failed }: &StreamEnd,
) -> Result<Option<CompletedMessage>, CallError> {
    let Some((message_id, seq)) = find_message(cluster, stream).await? else { return Ok(None) };
    for _ in 0..EDIT_ATTEMPTS_MAX {
        let request =
            pb::ReadRequest { channel: stream.channel.clone(), first: seq, last: seq, limit: 1, newest: true };
        let page = cluster.call(request).await?;
        let stored = StoredMessage::read_all(&page.records).map_err(|_| CallError::Mismatch)?;
        let Some(&StoredMessage { timestamp_s, message, last_edit, .. }) = stored.first() else { return Ok(None) };
        if !is_streaming_message(&message) {
            record_end(cluster, stream, seq).await?;
            return Ok(None);
        }
        let to_completed = |payload: &[u8], reply: Option<&pb::EditReply>| CompletedMessage {
            notice: reply.map(|reply| encode_notice(stream, message_id, seq, reply)),
            message_seq: seq,
            timestamp_s,
            message: encode_message(&Message { payload, ..message }),
        };
        let version = last_edit.map_or(0, |last_edit| last_edit.version);
        let payload = replace_content(message.payload, text);
        let new_payload = payload.as_deref().filter(|payload| *payload != message.payload);
        if version > 0 {
            // Repeat the last edit, which changes nothing. The response shows whether the node itself made it, and not
            // a backend.
            let repeated = cluster.call(edit_request(stream, seq, version - 1, message.payload)).await?;
            let own_edit = Some(&repeated).filter(|reply| reply.result() == EditResult::Done);
            if own_edit.is_none() || new_payload.is_none() {
                return Ok(Some(to_completed(message.payload, own_edit)));
            }
        }
        let Some(new_payload) = new_payload else {
            record_end(cluster, stream, seq).await?;
            if *failed && !has_content(message.payload) {
                return Ok(None);
            }
            return Ok(Some(to_completed(message.payload, None)));
        };
        let reply = cluster.call(edit_request(stream, seq, version, new_payload)).await?;
        match reply.result() {
            EditResult::Done => return Ok(Some(to_completed(new_payload, Some(&reply)))),
            EditResult::Conflict => {}
            EditResult::Missing | EditResult::Unspecified => return Ok(None),
        }
    }
    Ok(None)
}

fn edit_request(stream: &pb::StreamRef, seq: u64, expected_version: u32, payload: &[u8]) -> pb::EditRequest {
    pb::EditRequest {
        channel: stream.channel.clone(),
        message_seq: u32::try_from(seq).unwrap_or(u32::MAX),
        expected_version,
        request_id: EDIT_REQUEST_ID.to_owned(),
        payload: Bytes::copy_from_slice(payload),
        change: pb::MessageChange::StreamEnd.into(),
    }
}

/// Records the end of a stream whose message does not change, so that webhooks report it.
async fn record_end(cluster: &ClusterDataClient, stream: &pb::StreamRef, seq: u64) -> Result<(), CallError> {
    if cluster.feature_level() >= LEVEL_MESSAGE_CHANGES {
        cluster.call(edit_request(stream, seq, 0, &[])).await?;
    }
    Ok(())
}

/// Id and sequence of the message with which `/message/send` started this stream. `None`: there is none.
async fn find_message(
    cluster: &ClusterDataClient,
    stream: &pb::StreamRef,
) -> Result<Option<(MessageId, u64)>, CallError> {
    let row = lookup(cluster, Kind::Row(pb::StreamRow::key(&stream.client_msg_no))).await?;
    let row = row
        .value
        .and_then(|value| pb::StreamRow::decode(&*value).ok_or_report_row("stream row", &stream.client_msg_no));
    let Some(row) = row.filter(|row| row.message_id != 0) else { return Ok(None) };
    if row.channel != stream.channel {
        return find_by_client_msg_no(cluster, stream).await;
    }
    // Search by `client_msg_no`, because the index by id contains only messages without one.
    let pb::StreamRow { channel, from_uid, message_id, .. } = row;
    let key = pb::StoredKey {
        check_order: false,
        channel,
        message_id,
        from_uid,
        client_msg_no: stream.client_msg_no.clone(),
        payload: None,
    };
    let seq = lookup(cluster, Kind::Stored(key)).await?.number;
    Ok(if seq == 0 { None } else { Some((message_id, seq)) })
}

/// Searches the channel for the message. That is needed when a later stream in another channel has the same
/// `client_msg_no`, and has replaced the row.
async fn find_by_client_msg_no(
    cluster: &ClusterDataClient,
    stream: &pb::StreamRef,
) -> Result<Option<(MessageId, u64)>, CallError> {
    let request = pb::FindRequest {
        channel: stream.channel.clone(),
        client_msg_nos: vec![stream.client_msg_no.clone()],
        ..Default::default()
    };
    let found = cluster.call(request).await?;
    let stored = StoredMessage::read_all(&found.records).map_err(|_| CallError::Mismatch)?;
    let backend_message = stored.iter().find(|stored| stored.message.client_seq == 0);
    Ok(backend_message.map(|stored| (stored.message.message_id, stored.message_seq)))
}

async fn lookup(cluster: &ClusterDataClient, subject: Kind) -> Result<pb::QueryResult, CallError> {
    let response = cluster.lookup(vec![pb::Query { kind: Some(subject) }]).await?.pop().unwrap_or_default();
    if let Some(error) = response.error { Err(error.into()) } else { Ok(response) }
}

fn encode_notice(stream: &pb::StreamRef, message_id: MessageId, message_seq: u64, reply: &pb::EditReply) -> Bytes {
    let channel = stream.channel.clone().unwrap_or_default();
    let channel_type = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    let is_one_to_one = matches!(channel_type, ChannelType::PERSON | ChannelType::AGENT);
    Encoder::default().encode(&EditNotice {
        updated_at_ms: reply.time_ms,
        // In groups, leave out the id. This is usually the newest message of the channel, and each client that
        // recognizes it by the id would read its whole list of conversations again.
        message_id: if is_one_to_one { message_id } else { 0 },
        message_seq,
        version: reply.version,
        channel_type,
        channel_id: &channel.id,
        receivers: Receivers::NONE,
    })
}

/// Payload with this text as its `content`, and otherwise unchanged. `None`: the text is empty, the payload has no
/// string `content`, or the result is too large.
fn replace_content(payload: &[u8], text: &str) -> Option<Vec<u8>> {
    if text.is_empty() {
        return None;
    }
    let (before, after) = split_at_content(payload)?;
    let payload = format!("{before}{}{after}", Value::from(text));
    if payload.len() > PAYLOAD_BYTES_MAX {
        return None;
    }
    Some(payload.into_bytes())
}

/// Whether the `content` of a payload is more than the two quotes of an empty string.
fn has_content(payload: &[u8]) -> bool {
    split_at_content(payload).is_some_and(|(before, after)| before.len() + after.len() + 2 < payload.len())
}

/// Parts of a payload before and after the text of its `content`. `None`: the payload is not a JSON object whose
/// `content` is a string.
fn split_at_content(payload: &[u8]) -> Option<(&str, &str)> {
    #[derive(Deserialize)]
    struct Payload<'a> {
        #[serde(borrow)]
        content: &'a RawValue,
    }
    let json = str::from_utf8(payload).ok().filter(|json| json.trim_start().starts_with('{'))?;
    let content = serde_json::from_str::<Payload<'_>>(json).ok()?.content.get();
    if !content.starts_with('"') {
        return None;
    }
    // `content` is a part of `json`, so its address gives its position.
    let start = content.as_ptr().addr().checked_sub(json.as_ptr().addr())?;
    Some((json.get(..start)?, json.get(start + content.len()..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_the_content_field() {
        let replace = |payload: &str| {
            replace_content(payload.as_bytes(), "a \"b\"\n你").map(|payload| String::from_utf8(payload).expect("JSON"))
        };
        let changed = [
            (r#"{"type":1,"content":""}"#, r#"{"type":1,"content":"a \"b\"\n你"}"#),
            (
                r#" {"z": 1.50, "content" : "… \u4f60" , "a":{"content":2}}"#,
                r#" {"z": 1.50, "content" : "a \"b\"\n你" , "a":{"content":2}}"#,
            ),
        ];
        for (payload, expected) in changed {
            assert_eq!(replace(payload).as_deref(), Some(expected));
        }
        let unsupported = [
            "thinking",
            "{}",
            r#"{"content":1}"#,
            r#"{"content":{"a":"b"}}"#,
            r#"["text"]"#,
            r#"{"content":"a","content":"b"}"#,
            "\u{1}",
        ];
        for payload in unsupported {
            assert_eq!(replace(payload), None, "{payload}");
        }
        assert_eq!(replace_content(br#"{"content":""}"#, &"x".repeat(PAYLOAD_BYTES_MAX)), None);
        assert_eq!((replace_content(b"\xff", "x"), replace_content(br#"{"content":""}"#, "")), (None, None));
    }
}
