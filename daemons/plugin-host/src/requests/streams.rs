//! Streams: texts that plugins send in pieces (`docs/protocol/plugins.md` §8.8).
//!
//! A stream is a stored message whose text is added later by events, like the streams of backends. Its id is the client message number, so a plugin
//! can continue the stream after a restart of the host.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;
use wk_proto::wkplugin as kit;

use super::Refusal;
use super::messages::{Outgoing, number, sender};
use crate::host::Host;
use crate::limits::{STREAM_IDLE, STREAM_ORPHAN, STREAMS_MAX};

/// Interval at which the host checks for abandoned streams.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Open streams.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    open: Mutex<HashMap<String, Stream>>,
    /// Notified when a stream is opened.
    opened: Notify,
}

#[derive(Debug, Clone)]
struct Stream {
    plugin: String,
    from_uid: String,
    channel_id: String,
    channel_type: u32,
    /// Id of the message. 0 if it is unknown, because the stream was opened before a restart of the host.
    message_id: i64,
    /// Time of the last write.
    written: Instant,
}

impl Streams {
    fn insert(&self, no: String, stream: Stream) {
        self.open.lock().insert(no, stream);
        self.opened.notify_one();
    }

    /// Whether the plugin may open another stream.
    fn room(&self, plugin: &str) -> bool {
        self.open.lock().values().filter(|stream| stream.plugin == plugin).count() < STREAMS_MAX
    }

    /// Records a write to a stream and returns the stream. `None`: it is not open.
    fn written(&self, no: &str) -> Option<Stream> {
        let mut open = self.open.lock();
        let stream = open.get_mut(no)?;
        stream.written = Instant::now();
        Some(stream.clone())
    }

    /// Removes the streams that must be ended, and returns them with the reason. `away`: returns how long a plugin has had no connection.
    fn overdue(&self, now: Instant, away: impl Fn(&str) -> Option<Duration>) -> Vec<(String, Stream, &'static str)> {
        let why = |stream: &Stream| {
            if away(&stream.plugin).is_some_and(|time| time >= STREAM_ORPHAN) {
                Some("plugin disconnected")
            } else {
                (now >= stream.written + STREAM_IDLE).then_some("stream timeout")
            }
        };
        let mut open = self.open.lock();
        let overdue: Vec<_> = open.iter().filter_map(|(no, stream)| Some((no.clone(), why(stream)?))).collect();
        overdue.into_iter().filter_map(|(no, why)| Some((no.clone(), open.remove(&no)?, why))).collect()
    }
}

/// Ends streams that their plugins have abandoned.
pub(crate) async fn keep_ending(host: &Host) {
    loop {
        if host.streams().open.lock().is_empty() {
            host.streams().opened.notified().await;
        }
        tokio::time::sleep(LOOK_EVERY).await;
        let away = |no: &str| host.registry().get(no).and_then(|plugin| plugin.away(wk_rpc::clock::unix_ms()));
        for (no, stream, why) in host.streams().overdue(Instant::now(), away) {
            tracing::info!(plugin = stream.plugin, stream = no, why, "a stream was left open");
            let error = event(host, &no, &stream, "stream.error", json!({"error": why})).await;
            let finished = event(host, &no, &stream, "stream.finish", Value::Null).await;
            if let Err(refusal) = error.and(finished) {
                tracing::warn!(stream = no, err = refusal.text, "a stream was not ended");
            }
        }
    }
}

pub(super) async fn open(host: &Host, caller: &str, request: kit::Stream) -> Result<kit::StreamOpenResp, Refusal> {
    if request.channel_id.trim().is_empty() {
        return Err(Refusal::error("channelId is empty"));
    }
    if !host.streams().room(caller) {
        return Err(Refusal::error("too many open streams"));
    }
    let first = if request.payload.is_empty() { Bytes::from_static(br#"{"content":"","type":1}"#) } else { request.payload };
    let outgoing = Outgoing {
        from_uid: sender(&request.from_uid),
        channel_id: request.channel_id,
        channel_type: request.channel_type,
        client_msg_no: number(&request.client_msg_no)?,
        header: request.header.unwrap_or_default(),
        payload: first,
        is_stream: true,
    };
    let message_id = outgoing.send(host).await?;
    let Outgoing { from_uid, channel_id, channel_type, client_msg_no, .. } = outgoing;
    let stream = Stream { plugin: caller.to_owned(), from_uid, channel_id, channel_type, message_id, written: Instant::now() };
    host.streams().insert(client_msg_no.clone(), stream);
    Ok(kit::StreamOpenResp { stream_no: client_msg_no })
}

pub(super) async fn write(host: &Host, caller: &str, request: kit::StreamWriteReq) -> Result<kit::StreamWriteResp, Refusal> {
    let no = request.stream_no;
    let known = host.streams().written(&no);
    let stream = match known {
        Some(stream) => stream,
        // The stream was opened before a restart of the host, so take its channel and sender from the request.
        None if !no.is_empty() && !request.channel_id.is_empty() && !request.from_uid.is_empty() && host.streams().room(caller) => {
            let plugin = caller.to_owned();
            let message_id = 0;
            let written = Instant::now();
            let from_uid = request.from_uid;
            let channel_id = request.channel_id;
            let channel_type = request.channel_type;
            let stream = Stream { plugin, from_uid, channel_id, channel_type, message_id, written };
            host.streams().insert(no.clone(), stream.clone());
            stream
        }
        None => return Err(Refusal::error("stream not found")),
    };
    event(host, &no, &stream, "stream.delta", delta(&request.payload)).await?;
    Ok(kit::StreamWriteResp { message_id: stream.message_id, client_msg_no: no })
}

/// Closes a stream, if it is open. If this fails, the stream stays open until its idle timeout.
pub(super) async fn close(host: &Host, request: kit::StreamCloseReq) -> Result<(), Refusal> {
    let Some(stream) = host.streams().written(&request.stream_no) else { return Ok(()) };
    event(host, &request.stream_no, &stream, "stream.close", json!({"end_reason": 0})).await?;
    event(host, &request.stream_no, &stream, "stream.finish", Value::Null).await?;
    host.streams().open.lock().remove(&request.stream_no);
    Ok(())
}

/// Adds an event to the message of the stream.
async fn event(host: &Host, no: &str, stream: &Stream, kind: &str, payload: Value) -> Result<(), Refusal> {
    // A unique event id makes the request idempotent: all retries use the same id.
    let id = format!("{no}-{}", host.ids().next());
    let request = json!({
        "channel_id": stream.channel_id,
        "channel_type": stream.channel_type,
        "from_uid": stream.from_uid,
        "client_msg_no": no,
        "event_id": id,
        "event_type": kind,
        "payload": payload,
    });
    host.node_api().post::<Value>("/message/event", &request).await.map(drop)
}

/// Converts a piece of text to the payload of an event.
fn delta(payload: &[u8]) -> Value {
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
    fn pieces_become_deltas() {
        let vectors: Value = serde_json::from_str(include_str!("../../testdata/protocol/vectors.json")).unwrap();
        for vector in vectors["stream_delta_mapping"].as_array().unwrap() {
            let payload = match vector["write_payload_text"].as_str() {
                Some(text) => text.as_bytes().to_vec(),
                None => vec![0xff, 0xfe, 0],
            };
            let expected = match vector["delta"].as_str() {
                Some(delta) => json!({"kind": "text", "delta": delta}),
                None => vector["event_payload"].clone(),
            };
            assert_eq!(delta(&payload), expected, "{vector}");
        }
    }

    #[test]
    fn a_stream_that_is_left_ends() {
        let (streams, now) = (Streams::default(), Instant::now());
        let stream = |plugin: &str, written| Stream {
            plugin: plugin.into(),
            from_uid: "bot".into(),
            channel_id: "g".into(),
            channel_type: 2,
            message_id: 1,
            written,
        };
        streams.open.lock().extend([("a".into(), stream("here", now)), ("b".into(), stream("gone", now))]);
        let away = |no: &str| (no == "gone").then_some(STREAM_ORPHAN);
        let ended: Vec<_> = streams.overdue(now, away).into_iter().map(|(no, _, why)| (no, why)).collect();
        assert_eq!(ended, [("b".to_owned(), "plugin disconnected")]);
        assert!(streams.overdue(now, away).is_empty());
        assert_eq!(streams.overdue(now + STREAM_IDLE, away).len(), 1);
    }
}
