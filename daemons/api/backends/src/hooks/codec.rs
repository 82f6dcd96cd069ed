//! Encodes requests to the hook, and reads its responses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use wk_business::dto::MessageResp;
use wk_link::item::HookRequest;
use wk_link::record::StoredMessage;
use wk_types::Reason;
use wk_types::limits::PAYLOAD_BYTES_MAX;

use crate::limits::HOOK_RESPONSE_BYTES_MAX;
use crate::misspelled::is_misspelled;

/// Decision of the backend about one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decision {
    /// The message may be sent.
    Allow,
    /// The message may not be sent.
    Refuse(Reason),
    /// The message may be sent with this payload.
    Rewrite(Vec<u8>),
}

/// Reason why a request, or one message of it, has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum HookFault {
    #[error("no answer in time: answer sooner, or raise hooks.beforeSend.timeout")]
    Timeout,
    #[error("the backend cannot be reached")]
    Http(#[source] reqwest::Error),
    #[error("the backend answered {0}: the status must be 200")]
    Status(u16),
    #[error("the answer is larger than {HOOK_RESPONSE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the answer is not a JSON array: answer [{{\"allow\":true}}] for one message")]
    NotAnArray,
    #[error("{responses} answers to {messages} messages: give one for each, in their order")]
    CountMismatch { messages: usize, responses: usize },
    #[error("an answer is not an object with \"allow\": true or false")]
    MissingAllow,
    #[error("unknown field {found:?}, expected {name:?}")]
    Misspelled { found: String, name: &'static str },
    #[error("\"reason\" must be a number from 2 to 255")]
    InvalidReason,
    #[error("\"payload\" must be the new payload in base64, of 1 to {PAYLOAD_BYTES_MAX} bytes")]
    InvalidPayload,
}

impl HookFault {
    /// Whether a single message in the request may have caused the fault.
    pub(super) fn may_be_message_specific(&self) -> bool {
        match self {
            Self::Timeout => false,
            Self::Http(err) => !err.is_connect(),
            // A proxy returns these statuses when the backend is down.
            Self::Status(status) => !matches!(status, 429 | 502..=504),
            _ => true,
        }
    }
}

/// Encodes the messages for the backend.
pub(super) fn encode_request(requests: &[HookRequest<'_>], now_s: i64) -> Bytes {
    let messages: Vec<_> = requests.iter().map(|request| to_hook_message(request, now_s)).collect();
    // Cannot fail: numbers and texts always have a JSON form.
    serde_json::to_vec(&messages).unwrap_or_default().into()
}

fn to_hook_message(request: &HookRequest<'_>, now_s: i64) -> MessageResp {
    let stored_message =
        StoredMessage { message_seq: 0, timestamp_s: now_s, message: request.message, last_edit: None };
    MessageResp::from_stored_verbatim(request.channel_id, request.channel_type, &stored_message)
}

/// Reads the response, with one decision for each message.
pub(super) fn decode_response(
    response: &[u8],
    message_count: usize,
) -> Result<Vec<Result<Decision, HookFault>>, HookFault> {
    let text = response.strip_prefix(b"\xef\xbb\xbf").unwrap_or(response);
    let Ok(Value::Array(responses)) = serde_json::from_slice(text) else { return Err(HookFault::NotAnArray) };
    if responses.len() != message_count {
        return Err(HookFault::CountMismatch { messages: message_count, responses: responses.len() });
    }
    Ok(responses.iter().map(decode_decision).collect())
}

fn decode_decision(response: &Value) -> Result<Decision, HookFault> {
    let allow = match find_field(response, "allow") {
        Some(Value::Bool(allow)) => *allow,
        Some(Value::Number(number)) if number.as_u64().is_some_and(|n| n <= 1) => number.as_u64() == Some(1),
        Some(_) => return Err(HookFault::MissingAllow),
        None => {
            let misspelling = find_misspelling(response, "allow", |value| !value.is_null());
            return Err(misspelling.unwrap_or(HookFault::MissingAllow));
        }
    };
    if !allow {
        let reason = find_field(response, "reason").map_or(Some(u64::from(Reason::NOT_ALLOW_SEND.0)), Value::as_u64);
        let reason = reason.and_then(|reason| u8::try_from(reason).ok()).filter(|reason| *reason > Reason::SUCCESS.0);
        return reason.map(|reason| Decision::Refuse(Reason(reason))).ok_or(HookFault::InvalidReason);
    }
    let Some(payload) = find_field(response, "payload") else {
        return match find_misspelling(response, "payload", |value| decode_payload(value).is_some()) {
            Some(fault) => Err(fault),
            None => Ok(Decision::Allow),
        };
    };
    decode_payload(payload).map(Decision::Rewrite).ok_or(HookFault::InvalidPayload)
}

/// Ignores case, because some languages write their keys with capital letters.
fn find_field<'a>(response: &'a Value, name: &str) -> Option<&'a Value> {
    let fields = response.as_object()?.iter();
    fields.filter(|(_, value)| !value.is_null()).find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// A misspelled field must not let a message pass. Other unknown fields are ignored.
fn find_misspelling(response: &Value, name: &'static str, is_plausible: fn(&Value) -> bool) -> Option<HookFault> {
    let mut fields = response.as_object()?.iter();
    let (found, _) = fields.find(|(key, value)| is_misspelled(key, name) && is_plausible(value))?;
    Some(HookFault::Misspelled { found: found.clone(), name })
}

fn decode_payload(value: &Value) -> Option<Vec<u8>> {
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
    fn request_encodes_messages_like_webhooks() {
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
        let request =
            HookRequest { request_id: 1, deadline_ms: 2, conn, device, channel_type, channel_id: "ben", message };
        let expected = r#"[{"header":{"no_persist":0,"red_dot":1,"sync_once":0},"setting":0,"message_id":7,"message_idstr":"7","client_msg_no":"n1","message_seq":0,"from_uid":"ann","channel_id":"ben","channel_type":1,"expire":0,"timestamp":1700000000,"payload":"aGk="}]"#;
        assert_eq!(encode_request(&[request], 1_700_000_000), expected);
    }

    #[test]
    fn decodes_valid_decisions_and_rejects_invalid_ones() {
        let decode_one = |response: &str| {
            decode_response(format!("\u{feff}[{response}]").as_bytes(), 1).expect("an array").remove(0)
        };
        for (response, expected) in [
            (r#"{"allow":true}"#, Decision::Allow),
            (r#"{"Allow":1,"payload":null,"note":"fine"}"#, Decision::Allow),
            (r#"{"allow":false}"#, Decision::Refuse(Reason::NOT_ALLOW_SEND)),
            (r#"{"allow":0,"reason":25,"payload":"aG8="}"#, Decision::Refuse(Reason::SEND_BAN)),
            (r#"{"allow":true,"payload":"aG8="}"#, Decision::Rewrite(b"ho".to_vec())),
            // Additional fields of the backend.
            (r#"{"allow":true,"allowed_by":"ann","payloads":7,"alow":false}"#, Decision::Allow),
        ] {
            assert_eq!(decode_one(response).ok(), Some(expected), "{response}");
        }
        for response in [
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
            assert!(decode_one(response).is_err(), "{response}");
        }
    }

    #[test]
    fn misspelled_field_is_an_error() {
        for (response, expected) in [
            (r#"{"alow":false}"#, r#"unknown field "alow", expected "allow""#),
            (r#"{"allow":true,"pay_load":"aG8="}"#, r#"unknown field "pay_load", expected "payload""#),
        ] {
            let fault = decode_response(format!("[{response}]").as_bytes(), 1)
                .expect("an array")
                .remove(0)
                .expect_err("a slip");
            assert_eq!(fault.to_string(), expected);
        }
    }

    #[test]
    fn response_needs_one_entry_per_message() {
        for (response, message_count) in
            [("", 1), ("ok", 1), (r#"{"allow":true}"#, 1), ("[]", 1), (r#"[{"allow":true}]"#, 2), ("[1,2]", 1)]
        {
            assert!(decode_response(response.as_bytes(), message_count).is_err(), "{response}");
        }
        assert_eq!(
            decode_response(r#"[{"allow":true},7]"#.as_bytes(), 2)
                .expect("an array")
                .iter()
                .filter(|decision| decision.is_ok())
                .count(),
            1
        );
    }
}
