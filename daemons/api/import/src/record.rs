//! Converts old messages, and the state of their streams, to the form in which this server stores them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use wk_business::sending::SETTING_STREAM;
use wk_link::record::{Message, Stored, encode_message, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::EventStatus;
use wk_types::SYSTEM_UID;
use wk_types::limits::{ID_BYTES_MAX, PAYLOAD_BYTES_MAX, STREAM_KEYS_MAX};

use super::answers;

/// Key of `stream.finish`.
const FINISH: &str = "__finish__";
/// Writer id for the events of imported streams. Workers use their incarnation number as writer id, and that is never 1.
const WRITER: u64 = 1;

/// Reason why a message cannot be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unfit {
    /// The id or the sequence is missing, or the payload is not valid base64.
    Broken,
    /// A text or the payload is too long for this server.
    Long,
}

impl Unfit {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Broken => "messages that cannot be read",
            Self::Long => "messages that are longer than this server takes (1 MiB, 512 bytes for ids)",
        }
    }
}

/// Appends the frame of a message to `out`.
pub(super) fn put(out: &mut BytesMut, old: &answers::Message) -> Result<(), Unfit> {
    let payload = STANDARD.decode(&old.payload).map_err(|_| Unfit::Broken)?;
    // COMPAT: answers leave out the name of the system account.
    let from_uid = if old.from_uid.is_empty() { SYSTEM_UID } else { &old.from_uid };
    let seq = u32::try_from(old.message_seq).ok().filter(|seq| *seq > 0);
    if seq.is_none() || old.message_id <= 0 {
        return Err(Unfit::Broken);
    }
    if payload.len() > PAYLOAD_BYTES_MAX || [from_uid, &old.client_msg_no, &old.topic].iter().any(|text| text.len() > ID_BYTES_MAX) {
        return Err(Unfit::Long);
    }
    let header = &old.header;
    let message = Message {
        message_id: old.message_id,
        flags: u8::from(header.no_persist == 1) | u8::from(header.red_dot == 1) << 1 | u8::from(header.sync_once == 1) << 2,
        setting: old.setting | if old.is_stream == 1 { SETTING_STREAM } else { 0 },
        expire: old.expire,
        client_seq: 0,
        from_uid,
        client_msg_no: &old.client_msg_no,
        topic: &old.topic,
        stream_no: "",
        payload: &payload,
    };
    let second = old.timestamp.clamp(0, u32::MAX.into());
    Stored::encode_from_row(out, old.message_seq, &encode_row(second, &encode_message(&message)));
    Ok(())
}

/// Converts the state of a stream message. Returns `None` if the message has no events. `channel` is the stream's channel, never its command channel.
/// `revision` is the revision of the events that this server has stored so far.
pub(super) fn events(old: &answers::Message, channel: &pb::ChannelRef, revision: u64) -> Option<pb::EventsChange> {
    let meta = &old.event_meta;
    let mut keys: Vec<pb::EventKey> = meta.events.iter().take(STREAM_KEYS_MAX - 1).map(key).collect();
    if meta.completed {
        keys.push(pb::EventKey { key: FINISH.to_owned(), status: EventStatus::Closed.into(), ..pb::EventKey::default() });
    }
    if keys.is_empty() || old.client_msg_no.is_empty() {
        return None;
    }
    let last_seq = keys.iter().map(|key| key.seq).max().unwrap_or(0);
    let of = pb::EventsOf { channel: Some(channel.clone()), client_msg_no: old.client_msg_no.clone() };
    let events = pb::Events { revision: revision + 1, writer: WRITER, last_seq, keys, absorbed: Vec::new(), omitted: false };
    Some(pb::EventsChange { of: Some(of), events: Some(events), pieces: Vec::new() })
}

fn key(old: &answers::Event) -> pb::EventKey {
    let status = match old.status.as_str() {
        "open" => EventStatus::Open,
        "closed" => EventStatus::Closed,
        "error" => EventStatus::Error,
        "cancelled" => EventStatus::Cancelled,
        _ => EventStatus::Unspecified,
    };
    pb::EventKey {
        key: old.event_key.clone(),
        status: status.into(),
        seq: old.last_msg_event_seq,
        snapshot: old.snapshot.as_ref().map(ToString::to_string).unwrap_or_default(),
        end_reason: old.end_reason.into(),
        error: old.error.clone(),
        ..pb::EventKey::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(json: &str) -> answers::Message {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_message_keeps_all_that_was_answered() {
        let old = message(
            r#"{"header":{"red_dot":1,"sync_once":1},"setting":8,"message_id":7,"message_seq":3,"client_msg_no":"n","from_uid":"",
                "topic":"t","expire":9,"timestamp":1700000000,"payload":"/wAB"}"#,
        );
        let mut out = BytesMut::new();
        assert_eq!(put(&mut out, &old), Ok(()));
        let all = Stored::read_all(&out).unwrap();
        let stored = all[0];
        assert_eq!((all.len(), stored.message_seq, stored.timestamp_s), (1, 3, 1_700_000_000));
        let got = stored.message;
        assert_eq!((got.flags, got.setting, got.expire, got.message_id), (6, 8, 9, 7));
        assert_eq!((got.from_uid, got.client_msg_no, got.topic, got.payload), (SYSTEM_UID, "n", "t", &[255, 0, 1][..]));
    }

    #[test]
    fn what_cannot_be_a_message_is_none() {
        for (json, unfit) in [
            (r#"{"message_id":7,"message_seq":0}"#, Unfit::Broken),
            (r#"{"message_id":0,"message_seq":1}"#, Unfit::Broken),
            (r#"{"message_id":7,"message_seq":1,"payload":"?"}"#, Unfit::Broken),
            (&format!(r#"{{"message_id":7,"message_seq":1,"client_msg_no":"{}"}}"#, "x".repeat(513)), Unfit::Long),
        ] {
            let mut out = BytesMut::new();
            assert_eq!((put(&mut out, &message(json)), out.is_empty()), (Err(unfit), true), "{json}");
        }
    }

    #[test]
    fn streams_keep_what_their_events_have_come_to() {
        let old = message(
            r#"{"client_msg_no":"s","event_meta":{"completed":true,"events":[
                {"event_key":"main","status":"closed","last_msg_event_seq":2,"snapshot":{"kind":"text","text":"ab"},"end_reason":1}]}}"#,
        );
        let channel = pb::ChannelRef { id: "g".to_owned(), r#type: 2 };
        let change = events(&old, &channel, 4).unwrap();
        let events = change.events.unwrap();
        assert_eq!((events.revision, events.last_seq, events.keys.len(), events.are_over()), (5, 2, 2, true));
        assert_eq!((&*events.keys[0].snapshot, events.keys[0].end_reason), (r#"{"kind":"text","text":"ab"}"#, 1));
        assert_eq!(super::events(&message(r#"{"client_msg_no":"s"}"#), &channel, 0), None);
    }
}
