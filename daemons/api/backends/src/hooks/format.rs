//! Encodes requests to the hook, and reads its answers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use wk_business::dto::MessageResp;
use wk_link::item::Ask;
use wk_link::record::Stored;
use wk_types::Reason;
use wk_types::limits::PAYLOAD_BYTES_MAX;

use crate::limits::HOOK_ANSWER_BYTES_MAX;
use crate::misspelled::is_misspelled;

/// Decision of the backend about one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decision {
    /// The message may be sent.
    Allow,
    /// The message may not be sent.
    Refuse(Reason),
    /// The message may be sent with this payload.
    Change(Vec<u8>),
}

/// Reason why a request, or one message of it, has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("no answer in time: answer sooner, or raise hooks.beforeSend.timeout")]
    Late,
    #[error("the backend cannot be reached")]
    Http(#[source] reqwest::Error),
    #[error("the backend answered {0}: only 200 counts")]
    Status(u16),
    #[error("the answer is larger than {HOOK_ANSWER_BYTES_MAX} bytes")]
    Large,
    #[error("the answer is not a JSON array: answer [{{\"allow\":true}}] for one message")]
    NoArray,
    #[error("{answers} answers to {messages} messages: give one for each, in their order")]
    Count { messages: usize, answers: usize },
    #[error("an answer is not an object with \"allow\": true or false")]
    NoAllow,
    #[error("unknown field {given:?}, expected {name:?}")]
    Name { given: String, name: &'static str },
    #[error("\"reason\" must be a number from 2 to 255")]
    Reason,
    #[error("\"payload\" must be the new payload in base64, of 1 to {PAYLOAD_BYTES_MAX} bytes")]
    Payload,
}

impl Fault {
    /// Whether a single message in the request may have caused the fault.
    pub(super) fn may_be_of_one(&self) -> bool {
        match self {
            Self::Late => false,
            Self::Http(err) => !err.is_connect(),
            // A proxy returns these statuses when the backend is down.
            Self::Status(status) => !matches!(status, 429 | 502..=504),
            _ => true,
        }
    }
}

/// Encodes the messages for the backend.
pub(super) fn body(asks: &[Ask<'_>], now_s: i64) -> Bytes {
    let message = |ask: &Ask<'_>| {
        let stored = Stored { message_seq: 0, timestamp_s: now_s, message: ask.message, edited: None };
        MessageResp::as_sent(ask.channel_id, ask.channel_type, &stored)
    };
    // Cannot fail: numbers and texts always have a JSON form.
    serde_json::to_vec(&asks.iter().map(message).collect::<Vec<_>>()).unwrap_or_default().into()
}

/// Reads the answer, with one decision for each of `messages` messages.
pub(super) fn read(answer: &[u8], messages: usize) -> Result<Vec<Result<Decision, Fault>>, Fault> {
    let text = answer.strip_prefix(b"\xef\xbb\xbf").unwrap_or(answer);
    let Ok(Value::Array(answers)) = serde_json::from_slice(text) else { return Err(Fault::NoArray) };
    if answers.len() != messages {
        return Err(Fault::Count { messages, answers: answers.len() });
    }
    Ok(answers.iter().map(said).collect())
}

fn said(answer: &Value) -> Result<Decision, Fault> {
    // Some languages write their keys with capital letters.
    let field = |name: &str| {
        let fields = answer.as_object()?.iter();
        fields.filter(|(_, value)| !value.is_null()).find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    // A misspelled field must not let a message pass. Other unknown fields are ignored.
    let instead_of = |name: &'static str, is_meant: fn(&Value) -> bool| {
        let mut fields = answer.as_object()?.iter();
        let (given, _) = fields.find(|(key, value)| is_misspelled(key, name) && is_meant(value))?;
        Some(Fault::Name { given: given.clone(), name })
    };
    let allow = match field("allow") {
        Some(Value::Bool(allow)) => *allow,
        Some(Value::Number(number)) if number.as_u64().is_some_and(|n| n <= 1) => number.as_u64() == Some(1),
        Some(_) => return Err(Fault::NoAllow),
        None => return Err(instead_of("allow", |value| !value.is_null()).unwrap_or(Fault::NoAllow)),
    };
    if !allow {
        let reason = field("reason").map_or(Some(u64::from(Reason::NOT_ALLOW_SEND.0)), Value::as_u64);
        let reason = reason.and_then(|reason| u8::try_from(reason).ok()).filter(|reason| *reason > Reason::SUCCESS.0);
        return reason.map(|reason| Decision::Refuse(Reason(reason))).ok_or(Fault::Reason);
    }
    let Some(payload) = field("payload") else {
        return instead_of("payload", |value| new_payload(value).is_some()).map_or(Ok(Decision::Allow), Err);
    };
    new_payload(payload).map(Decision::Change).ok_or(Fault::Payload)
}

fn new_payload(value: &Value) -> Option<Vec<u8>> {
    let payload = STANDARD.decode(value.as_str()?).ok()?;
    Some(payload).filter(|payload| (1..=PAYLOAD_BYTES_MAX).contains(&payload.len()))
}

#[cfg(test)]
mod tests {
    use wk_link::item::Device;
    use wk_link::record::Message;
    use wk_types::{ChannelType, ConnId};

    use super::*;

    #[test]
    fn messages_look_like_those_of_webhooks() {
        let message = Message {
            message_id: 7,
            flags: 2,
            setting: 0,
            expire: 0,
            client_seq: 1,
            from_uid: "ann",
            client_msg_no: "n1",
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        let conn = ConnId(1);
        let device = Device::default();
        let channel_type = ChannelType::PERSON;
        let ask = Ask { number: 1, until_ms: 2, conn, device, channel_type, channel_id: "ben", message };
        let expected = r#"[{"header":{"no_persist":0,"red_dot":1,"sync_once":0},"setting":0,"message_id":7,"message_idstr":"7","client_msg_no":"n1","message_seq":0,"from_uid":"ann","channel_id":"ben","channel_type":1,"expire":0,"timestamp":1700000000,"payload":"aGk="}]"#;
        assert_eq!(body(&[ask], 1_700_000_000), expected);
    }

    #[test]
    fn answers_mean_what_they_say() {
        let one = |answer: &str| read(format!("\u{feff}[{answer}]").as_bytes(), 1).expect("an array").remove(0);
        for (answer, said) in [
            (r#"{"allow":true}"#, Decision::Allow),
            (r#"{"Allow":1,"payload":null,"note":"fine"}"#, Decision::Allow),
            (r#"{"allow":false}"#, Decision::Refuse(Reason::NOT_ALLOW_SEND)),
            (r#"{"allow":0,"reason":25,"payload":"aG8="}"#, Decision::Refuse(Reason::SEND_BAN)),
            (r#"{"allow":true,"payload":"aG8="}"#, Decision::Change(b"ho".to_vec())),
            // Additional fields of the backend.
            (r#"{"allow":true,"allowed_by":"ann","payloads":7,"alow":false}"#, Decision::Allow),
        ] {
            assert_eq!(one(answer).ok(), Some(said), "{answer}");
        }
        for answer in [
            "null",
            "true",
            "{}",
            r#"{"alow":false}"#,
            r#"{"allow":"no"}"#,
            r#"{"allow":2}"#,
            r#"{"allow":false,"reason":1}"#,
            r#"{"allow":false,"reason":"spam"}"#,
            r#"{"allow":false,"reason":256}"#,
            r#"{"allow":true,"payload":""}"#,
            r#"{"allow":true,"payload":"not base64!"}"#,
            r#"{"allow":true,"payload":{"content":"hi"}}"#,
        ] {
            assert!(one(answer).is_err(), "{answer}");
        }
    }

    #[test]
    fn a_slip_in_a_name_lets_no_message_pass() {
        for (answer, told) in [
            (r#"{"alow":false}"#, r#"unknown field "alow", expected "allow""#),
            (r#"{"allow":true,"pay_load":"aG8="}"#, r#"unknown field "pay_load", expected "payload""#),
        ] {
            let fault = read(format!("[{answer}]").as_bytes(), 1).expect("an array").remove(0).expect_err("a slip");
            assert_eq!(fault.to_string(), told);
        }
    }

    #[test]
    fn an_answer_has_as_many_entries_as_messages() {
        for (answer, messages) in [("", 1), ("ok", 1), (r#"{"allow":true}"#, 1), ("[]", 1), (r#"[{"allow":true}]"#, 2), ("[1,2]", 1)] {
            assert!(read(answer.as_bytes(), messages).is_err(), "{answer}");
        }
        assert_eq!(read(r#"[{"allow":true},7]"#.as_bytes(), 2).expect("an array").iter().filter(|said| said.is_ok()).count(), 1);
    }
}
