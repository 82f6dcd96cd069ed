//! Streams: texts that plugins send in pieces (`docs/reference/plugin-protocol.md` §7.1).
//!
//! A stream is a stored message whose text is added later by events, like the streams of backends. Its id is the client
//! message number, so a plugin can continue the stream after a restart of the host.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;
use wk_proto::wkplugin as plugin_pb;

use super::RequestError;
use super::messages::{OutgoingMessage, msg_no_or_random, sender_or_system};
use crate::host::Host;
use crate::limits::{STREAM_IDLE_TIMEOUT, STREAM_ORPHAN_TIMEOUT, STREAMS_MAX};

/// Interval at which the host checks for abandoned streams.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Open streams.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    open: Mutex<HashMap<String, Stream>>,
    /// Notified when a stream is opened.
    opened: Notify,
}

#[derive(Debug, Clone)]
struct Stream {
    plugin_no: String,
    from_uid: String,
    channel_id: String,
    channel_type: u32,
    /// Id of the message. 0 if it is unknown, because the stream was opened before a restart of the host.
    message_id: i64,
    /// Time of the last write.
    last_write_at: Instant,
}

impl Streams {
    fn insert(&self, stream_no: String, stream: Stream) {
        self.open.lock().insert(stream_no, stream);
        self.opened.notify_one();
    }

    /// Whether the plugin may open another stream.
    fn can_open(&self, plugin_no: &str) -> bool {
        self.open.lock().values().filter(|stream| stream.plugin_no == plugin_no).count() < STREAMS_MAX
    }

    /// Records a write to a stream and returns the stream. `None`: it is not open.
    fn touch(&self, stream_no: &str) -> Option<Stream> {
        let mut open = self.open.lock();
        let stream = open.get_mut(stream_no)?;
        stream.last_write_at = Instant::now();
        Some(stream.clone())
    }

    /// Removes the streams that must be ended, and returns them with the reason. `offline_for`: returns how long a
    /// plugin has had no connection.
    fn take_expired(
        &self,
        now: Instant,
        offline_for: impl Fn(&str) -> Option<Duration>,
    ) -> Vec<(String, Stream, &'static str)> {
        let reason = |stream: &Stream| {
            if offline_for(&stream.plugin_no).is_some_and(|duration| duration >= STREAM_ORPHAN_TIMEOUT) {
                Some("plugin disconnected")
            } else if now >= stream.last_write_at + STREAM_IDLE_TIMEOUT {
                Some("stream timeout")
            } else {
                None
            }
        };
        let mut open = self.open.lock();
        let expired: Vec<_> =
            open.iter().filter_map(|(stream_no, stream)| Some((stream_no.clone(), reason(stream)?))).collect();
        expired
            .into_iter()
            .filter_map(|(stream_no, reason)| Some((stream_no.clone(), open.remove(&stream_no)?, reason)))
            .collect()
    }
}

/// Ends streams that their plugins have abandoned.
pub(crate) async fn close_abandoned_streams(host: &Host) {
    loop {
        if host.streams().open.lock().is_empty() {
            host.streams().opened.notified().await;
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let offline_for = |plugin_no: &str| {
            host.registry().get(plugin_no).and_then(|plugin| plugin.offline_for(wk_os::clock::unix_ms()))
        };
        for (stream_no, stream, reason) in host.streams().take_expired(Instant::now(), offline_for) {
            tracing::info!(plugin = stream.plugin_no, stream = stream_no, reason, "a stream was left open");
            let error_result = post_event(host, &stream_no, &stream, "stream.error", json!({"error": reason})).await;
            let finish_result = post_event(host, &stream_no, &stream, "stream.finish", Value::Null).await;
            if let Err(err) = error_result.and(finish_result) {
                tracing::warn!(stream = stream_no, err = err.message, "a stream was not ended");
            }
        }
    }
}

pub(super) async fn open(
    host: &Host,
    caller: &str,
    request: plugin_pb::Stream,
) -> Result<plugin_pb::StreamOpenResp, RequestError> {
    if request.channel_id.trim().is_empty() {
        return Err(RequestError::new("channelId is empty"));
    }
    if !host.streams().can_open(caller) {
        return Err(RequestError::new("too many open streams"));
    }
    let first_payload =
        if request.payload.is_empty() { Bytes::from_static(br#"{"content":"","type":1}"#) } else { request.payload };
    let message = OutgoingMessage {
        from_uid: sender_or_system(&request.from_uid),
        channel_id: request.channel_id,
        channel_type: request.channel_type,
        client_msg_no: msg_no_or_random(&request.client_msg_no)?,
        header: request.header,
        payload: first_payload,
        is_stream: true,
    };
    let message_id = message.send(host).await?;
    let OutgoingMessage { from_uid, channel_id, channel_type, client_msg_no, .. } = message;
    let stream = Stream {
        plugin_no: caller.to_owned(),
        from_uid,
        channel_id,
        channel_type,
        message_id,
        last_write_at: Instant::now(),
    };
    host.streams().insert(client_msg_no.clone(), stream);
    Ok(plugin_pb::StreamOpenResp { stream_no: client_msg_no })
}

pub(super) async fn write(
    host: &Host,
    caller: &str,
    request: plugin_pb::StreamWriteReq,
) -> Result<plugin_pb::StreamWriteResp, RequestError> {
    let stream_no = request.stream_no;
    let existing = host.streams().touch(&stream_no);
    let stream = match existing {
        Some(stream) => stream,
        // The stream was opened before a restart of the host, so take its channel and sender from the request.
        None if !stream_no.is_empty()
            && !request.channel_id.is_empty()
            && !request.from_uid.is_empty()
            && host.streams().can_open(caller) =>
        {
            let plugin_no = caller.to_owned();
            let message_id = 0;
            let last_write_at = Instant::now();
            let from_uid = request.from_uid;
            let channel_id = request.channel_id;
            let channel_type = request.channel_type;
            let stream = Stream { plugin_no, from_uid, channel_id, channel_type, message_id, last_write_at };
            host.streams().insert(stream_no.clone(), stream.clone());
            stream
        }
        None => return Err(RequestError::new("stream not found")),
    };
    post_event(host, &stream_no, &stream, "stream.delta", to_delta_payload(&request.payload)).await?;
    Ok(plugin_pb::StreamWriteResp { message_id: stream.message_id, client_msg_no: stream_no })
}

/// Closes a stream, if it is open. If this fails, the stream stays open until its idle timeout.
pub(super) async fn close(host: &Host, request: plugin_pb::StreamCloseReq) -> Result<(), RequestError> {
    let Some(stream) = host.streams().touch(&request.stream_no) else { return Ok(()) };
    post_event(host, &request.stream_no, &stream, "stream.close", json!({"end_reason": 0})).await?;
    post_event(host, &request.stream_no, &stream, "stream.finish", Value::Null).await?;
    host.streams().open.lock().remove(&request.stream_no);
    Ok(())
}

/// Adds an event to the message of the stream.
async fn post_event(
    host: &Host,
    stream_no: &str,
    stream: &Stream,
    event_type: &str,
    payload: Value,
) -> Result<(), RequestError> {
    // A unique event id makes the request idempotent: all retries use the same id.
    let event_id = format!("{stream_no}-{}", host.request_ids().next());
    let request = json!({
        "channel_id": stream.channel_id,
        "channel_type": stream.channel_type,
        "from_uid": stream.from_uid,
        "client_msg_no": stream_no,
        "event_id": event_id,
        "event_type": event_type,
        "payload": payload,
    });
    host.node_api().post::<Value>("/message/event", &request).await.map(drop)
}

/// Converts a piece of text to the payload of an event.
fn to_delta_payload(payload: &[u8]) -> Value {
    let Ok(text) = str::from_utf8(payload) else { return json!({"kind": "raw", "base64": STANDARD.encode(payload)}) };
    match serde_json::from_str::<Value>(text) {
        Ok(Value::Object(object)) if object.get("content").is_some_and(Value::is_string) => {
            json!({"kind": "text", "delta": object["content"]})
        }
        Ok(data) => json!({"kind": "raw", "data": data}),
        Err(_) => json!({"kind": "text", "delta": text}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_convert_to_delta_events() {
        let vectors: Value = serde_json::from_str(include_str!("../../testdata/protocol/vectors.json")).unwrap();
        for vector in vectors["stream_delta_mapping"].as_array().unwrap() {
            let payload = match vector["write_payload_text"].as_str() {
                Some(text) => text.as_bytes().to_vec(),
                None => vec![0xff, 0xfe, 0],
            };
            let expected = match vector["delta"].as_str() {
                Some(text) => json!({"kind": "text", "delta": text}),
                None => vector["event_payload"].clone(),
            };
            assert_eq!(to_delta_payload(&payload), expected, "{vector}");
        }
    }

    #[test]
    fn idle_and_orphaned_streams_expire() {
        let streams = Streams::default();
        let now = Instant::now();
        let stream = |plugin_no: &str, last_write_at| Stream {
            plugin_no: plugin_no.into(),
            from_uid: "bot".into(),
            channel_id: "g".into(),
            channel_type: 2,
            message_id: 1,
            last_write_at,
        };
        streams.open.lock().extend([("a".into(), stream("here", now)), ("b".into(), stream("gone", now))]);
        let offline_for = |plugin_no: &str| (plugin_no == "gone").then_some(STREAM_ORPHAN_TIMEOUT);
        let expired: Vec<_> = streams
            .take_expired(now, offline_for)
            .into_iter()
            .map(|(stream_no, _, reason)| (stream_no, reason))
            .collect();
        assert_eq!(expired, [("b".to_owned(), "plugin disconnected")]);
        assert!(streams.take_expired(now, offline_for).is_empty());
        assert_eq!(streams.take_expired(now + STREAM_IDLE_TIMEOUT, offline_for).len(), 1);
    }
}
