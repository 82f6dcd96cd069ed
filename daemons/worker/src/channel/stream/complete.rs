//! Writes the whole text of a stream into its message, so that phones, lists of conversations and searches have it
//! (`docs/protocol/semantics.md` §13.7).
//!
//! INVARIANT: the text is written before the end of the stream is stored. After a crash, the end is handled again, which also writes the text again.
//! If somebody else has edited the message, that edit is not overwritten.

use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use wk_link::item::{EditNotice, Encoder, Receivers};
use wk_link::record::{Message, Stored, encode_message};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Of;
use wk_proto::cluster::v1::{Code, EditResult};
use wk_rpc::{CallError, ClusterData};
use wk_types::features::{CHANGES, EDITS};
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelType, MessageId, MessageSeq};
use wk_wire::{Flags, Setting};

/// Maximum number of attempts to edit a message that others are editing at the same time.
const ATTEMPTS: usize = 4;
/// Request id of these edits. It distinguishes them from edits of backends.
const REQUEST_ID: &str = "stream.end";

/// Stream that ends with its next save.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ending {
    pub of: pb::EventsOf,
    /// Complete text of the message. Empty: there is no text, but the stream still ends.
    pub text: String,
    /// The stream ends with an error or a cancellation.
    pub failed: bool,
}

/// Stream message whose text is complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grown {
    /// Encoded [`EditNotice`]. `None`: the node has not changed the message.
    pub notice: Option<Bytes>,
    pub message_seq: MessageSeq,
    /// Time when it was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    /// The encoded message.
    pub message: Bytes,
}

/// Whether this is a stream message whose text is written into `content`. Clients without support for EVENTs get such a message only at its end.
#[must_use]
pub fn grows(message: &Message<'_>) -> bool {
    let is_stream = Setting::from_byte(message.setting).stream() && !message.client_msg_no.is_empty();
    // Commands cannot be edited.
    is_stream && message.flags & Flags::SYNC_ONCE.get() == 0 && around_text(message.payload).is_some()
}

/// Writes the text of a stream into its message. `None`: there is no message, [`grows`] is false for it, or it has failed before its first word.
///
/// # Errors
/// [`CallError`] that a retry may fix. The end of the stream waits for the retry.
pub async fn complete(cluster: &ClusterData, ending: &Ending) -> Result<Option<Grown>, CallError> {
    if cluster.features() < EDITS {
        return Ok(None);
    }
    match write(cluster, ending).await {
        Err(err) if !err.retryable() && err.code() != Code::DiskFull => {
            tracing::warn!(%err, client_msg_no = ending.of.client_msg_no, "message of a stream keeps its first text");
            Ok(None)
        }
        written => written,
    }
}

async fn write(cluster: &ClusterData, Ending { of, text, failed }: &Ending) -> Result<Option<Grown>, CallError> {
    let Some((message_id, seq)) = message_of(cluster, of).await? else { return Ok(None) };
    let edit = |expected_version, payload: &[u8]| pb::EditRequest {
        channel: of.channel.clone(),
        message_seq: u32::try_from(seq).unwrap_or(u32::MAX),
        expected_version,
        request_id: REQUEST_ID.to_owned(),
        payload: Bytes::copy_from_slice(payload),
        change: pb::MessageChange::StreamEnd.into(),
    };
    // Webhooks report the end of a stream also if its message does not change.
    let record_end = async || if cluster.features() < CHANGES { Ok(()) } else { cluster.edit(edit(0, &[])).await.map(drop) };
    for _ in 0..ATTEMPTS {
        let request = pb::ReadRequest { channel: of.channel.clone(), first: seq, last: seq, limit: 1, newest: true };
        let read = cluster.read(request).await?;
        let stored = Stored::read_all(&read.records).map_err(|_| CallError::Mismatch)?;
        let Some(&Stored { timestamp_s, message, edited, .. }) = stored.first() else { return Ok(None) };
        if !grows(&message) {
            return record_end().await.map(|()| None);
        }
        let grown = |payload: &[u8], reply: Option<&pb::EditReply>| Grown {
            notice: reply.map(|reply| notice(of, message_id, seq, reply)),
            message_seq: seq,
            timestamp_s,
            message: encode_message(&Message { payload, ..message }),
        };
        let version = edited.map_or(0, |edited| edited.version);
        let payload = with_text(message.payload, text);
        let new = payload.as_deref().filter(|payload| *payload != message.payload);
        if version > 0 {
            // Repeat the last edit, which changes nothing. The answer shows whether the node itself made it, and not a backend.
            let last = cluster.edit(edit(version - 1, message.payload)).await?;
            let ours = Some(&last).filter(|last| last.result() == EditResult::Done);
            if ours.is_none() || new.is_none() {
                return Ok(Some(grown(message.payload, ours)));
            }
        }
        let Some(new) = new else {
            record_end().await?;
            return Ok((!failed || has_text(message.payload)).then(|| grown(message.payload, None)));
        };
        let reply = cluster.edit(edit(version, new)).await?;
        match reply.result() {
            EditResult::Done => return Ok(Some(grown(new, Some(&reply)))),
            EditResult::Conflict => {}
            EditResult::Missing | EditResult::Unspecified => return Ok(None),
        }
    }
    Ok(None)
}

/// Id and sequence of the message with which `/message/send` started this stream. `None`: there is none.
async fn message_of(cluster: &ClusterData, of: &pb::EventsOf) -> Result<Option<(MessageId, u64)>, CallError> {
    let row = lookup(cluster, Of::Row(pb::StreamRow::key(&of.client_msg_no))).await?;
    let row = row.value.and_then(|value| pb::StreamRow::decode(&*value).ok());
    let Some(row) = row.filter(|row| row.message_id != 0) else { return Ok(None) };
    if row.channel != of.channel {
        return message_by_number(cluster, of).await;
    }
    // Search by client number, because the index by id contains only messages without one.
    let pb::StreamRow { channel, from_uid, message_id, .. } = row;
    let key = pb::StoredKey { channel, message_id, from_uid, client_msg_no: of.client_msg_no.clone(), payload: None };
    let seq = lookup(cluster, Of::Stored(key)).await?.number;
    Ok((seq > 0).then_some((message_id, seq)))
}

/// Searches the channel for the message. That is needed when a later stream in another channel has the same number, and has replaced the row.
async fn message_by_number(cluster: &ClusterData, of: &pb::EventsOf) -> Result<Option<(MessageId, u64)>, CallError> {
    let request = pb::FindRequest { channel: of.channel.clone(), client_msg_nos: vec![of.client_msg_no.clone()], ..Default::default() };
    let found = cluster.find(request).await?;
    let stored = Stored::read_all(&found.records).map_err(|_| CallError::Mismatch)?;
    let of_backend = stored.iter().find(|stored| stored.message.client_seq == 0);
    Ok(of_backend.map(|stored| (stored.message.message_id, stored.message_seq)))
}

async fn lookup(cluster: &ClusterData, of: Of) -> Result<pb::Answer, CallError> {
    let answer = cluster.lookup(vec![pb::Query { of: Some(of) }]).await?.pop().unwrap_or_default();
    if let Some(error) = answer.error { Err(error.into()) } else { Ok(answer) }
}

fn notice(of: &pb::EventsOf, message_id: MessageId, message_seq: u64, reply: &pb::EditReply) -> Bytes {
    let channel = of.channel.clone().unwrap_or_default();
    let channel_type = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    let is_pair = matches!(channel_type, ChannelType::PERSON | ChannelType::AGENT);
    Encoder::default().encode(&EditNotice {
        updated_at_ms: reply.time_ms,
        // In groups, leave out the id. This is usually the newest message of the channel, and each client that recognizes it by the id would read its
        // whole list of conversations again.
        message_id: if is_pair { message_id } else { 0 },
        message_seq,
        version: reply.version,
        channel_type,
        channel_id: &channel.id,
        receivers: Receivers::NONE,
    })
}

/// Payload with this text as its `content`, and otherwise unchanged. `None`: the text is empty, the payload has no string `content`, or the result is
/// too large.
fn with_text(payload: &[u8], text: &str) -> Option<Vec<u8>> {
    let (before, after) = around_text(payload).filter(|_| !text.is_empty())?;
    let payload = format!("{before}{}{after}", Value::from(text));
    (payload.len() <= PAYLOAD_BYTES_MAX).then(|| payload.into_bytes())
}

/// Whether the `content` of a payload is more than the two quotes of an empty string.
fn has_text(payload: &[u8]) -> bool {
    around_text(payload).is_some_and(|(before, after)| before.len() + after.len() + 2 < payload.len())
}

/// Parts of a payload before and after the text of its `content`. `None`: the payload is not a JSON object whose `content` is a string.
fn around_text(payload: &[u8]) -> Option<(&str, &str)> {
    #[derive(Deserialize)]
    struct Shown<'a> {
        #[serde(borrow)]
        content: &'a RawValue,
    }
    let json = str::from_utf8(payload).ok().filter(|json| json.trim_start().starts_with('{'))?;
    let old = serde_json::from_str::<Shown<'_>>(json).ok()?.content.get();
    // `old` is a part of `json`, so its address gives its position.
    let start = old.as_ptr().addr().checked_sub(json.as_ptr().addr()).filter(|_| old.starts_with('"'))?;
    Some((json.get(..start)?, json.get(start + old.len()..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_of_a_payload_changes() {
        let with = |payload: &str| with_text(payload.as_bytes(), "a \"b\"\n你").map(|payload| String::from_utf8(payload).expect("JSON"));
        let changed = [
            (r#"{"type":1,"content":""}"#, r#"{"type":1,"content":"a \"b\"\n你"}"#),
            (
                r#" {"z": 1.50, "content" : "… \u4f60" , "a":{"content":2}}"#,
                r#" {"z": 1.50, "content" : "a \"b\"\n你" , "a":{"content":2}}"#,
            ),
        ];
        for (payload, expected) in changed {
            assert_eq!(with(payload).as_deref(), Some(expected));
        }
        let kept =
            ["thinking", "{}", r#"{"content":1}"#, r#"{"content":{"a":"b"}}"#, r#"["text"]"#, r#"{"content":"a","content":"b"}"#, "\u{1}"];
        for payload in kept {
            assert_eq!(with(payload), None, "{payload}");
        }
        assert_eq!(with_text(br#"{"content":""}"#, &"x".repeat(PAYLOAD_BYTES_MAX)), None);
        assert_eq!((with_text(b"\xff", "x"), with_text(br#"{"content":""}"#, "")), (None, None));
    }
}
