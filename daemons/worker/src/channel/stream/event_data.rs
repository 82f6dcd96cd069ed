//! Encodes the data that clients get in an EVENT (`docs/reference/semantics.md` §12.5).

use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use wk_link::item::Event;
use wk_proto::cluster::v1::EventKey;
use wk_types::MessageId;

#[derive(Serialize)]
struct EventData<'a> {
    client_msg_no: &'a str,
    channel_id: &'a str,
    channel_type: u8,
    from_uid: &'a str,
    message_id: MessageId,
    /// The id as a string, for clients that would round the number.
    #[serde(serialize_with = "serialize_as_string")]
    message_idstr: MessageId,
    event_key: &'a str,
    msg_event_seq: u64,
    stream_status: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    visibility: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a RawValue>,
}

fn serialize_as_string<S: Serializer>(id: &MessageId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

/// JSON text for an event. `row` is the state of the event's key after the event was applied.
pub(super) fn encode(event: &Event<'_>, from_uid: &str, message_id: MessageId, row: Option<&EventKey>) -> Vec<u8> {
    let data = EventData {
        client_msg_no: event.client_msg_no,
        channel_id: event.sender_channel_id,
        channel_type: event.channel_type.0,
        from_uid,
        message_id,
        message_idstr: message_id,
        event_key: event.key,
        msg_event_seq: row.map_or(0, |row| row.seq),
        stream_status: row.map_or("", |row| row.status().name()),
        visibility: event.visibility,
        payload: serde_json::from_str(event.payload).ok(),
    };
    // Encoding strings and numbers cannot fail.
    serde_json::to_vec(&data).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::EventStatus;

    use super::super::tests::event;
    use super::*;

    #[test]
    fn encodes_fields_in_protocol_order() {
        let mut delta = event(1, "stream.delta", r#"{"kind": "text", "delta": "你"}"#);
        let row = EventKey { seq: 2, status: EventStatus::Open.into(), ..EventKey::default() };
        let encode_str =
            |event: &Event<'_>, row| String::from_utf8(encode(event, "bot", 7, row)).expect("JSON is UTF-8");
        assert_eq!(
            encode_str(&delta, Some(&row)),
            r#"{"client_msg_no":"no","channel_id":"g","channel_type":2,"from_uid":"bot","message_id":7,"message_idstr":"7","event_key":"main","msg_event_seq":2,"stream_status":"open","payload":{"kind": "text", "delta": "你"}}"#
        );
        (delta.visibility, delta.payload) = ("private", "");
        assert!(encode_str(&delta, None).ends_with(r#""msg_event_seq":0,"stream_status":"","visibility":"private"}"#));
    }
}
