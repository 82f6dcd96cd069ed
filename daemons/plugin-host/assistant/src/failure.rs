//! Reasons why an answer ends with an apology.

use std::fmt;
use std::io::Write as _;
use std::time::Duration;

use serde_json::Value;

use crate::limits::{ERROR_CODE_BYTES_MAX, LINE_BYTES_MAX, RESPONSE_BYTES_MAX};

/// Shortest key that counts as a secret, and the length from which a part of a key does. Unit: bytes.
const KEY_PART_BYTES: (usize, usize) = (4, 12);

/// Parts of the errors with which endpoints refuse a request that exceeds the model's context. There is no common code.
const CONTEXT_ERRORS: [&str; 8] = [
    "context length",
    "context size",
    "context window",
    "input length",
    "input token count",
    "input is too long",
    "prompt is too long",
    "model token limit",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A setting is missing or invalid.
    Setting(&'static str),
    /// There is no connection to the endpoint, or it broke.
    Connection(String),
    /// The response has an error status, and perhaps an error code.
    Status(u16, Option<String>),
    /// The body of a successful response reports an error, perhaps with a code.
    Reported(Option<String>),
    /// The model has stopped before the end of its answer, perhaps with a `finish_reason`.
    Interrupted(Option<String>),
    /// The request does not fit the model's context, even without the earlier texts.
    ContextExceeded,
    /// The answer has reached a limit of its length.
    Truncated,
    NoText,
    LineTooLong,
    ResponseTooLarge,
    /// No word came for this time.
    Silence(Duration),
    /// The reasoning or the answer did not end within this time.
    NoEnd(Duration),
    /// The node did not accept the answer.
    Node(String),
}

impl Failure {
    /// Classifies a response with an error status.
    pub(crate) fn from_status(status: u16, body: &str, key: &str) -> Self {
        if status == 413 || matches!(status, 400 | 422) && is_context_error(body) {
            return Self::ContextExceeded;
        }
        Self::Status(status, error_code(&serde_json::from_str(body).unwrap_or_default(), key))
    }

    /// Whether the provider may have generated tokens.
    pub(crate) fn may_be_billed(&self) -> bool {
        !matches!(
            self,
            Self::Setting(_)
                | Self::Connection(_)
                | Self::Status(..)
                | Self::Reported(_)
                | Self::Silence(_)
                | Self::ContextExceeded
        )
    }

    /// Whether a content filter has refused this question, which says nothing about the next one.
    pub(crate) fn depends_on_the_question(&self) -> bool {
        matches!(self, Self::Interrupted(Some(code)) | Self::Status(_, Some(code)) if code == "content_filter")
    }

    /// Whether every further question will fail too.
    pub(crate) fn needs_the_operator(&self) -> bool {
        matches!(self, Self::Setting(_) | Self::Status(300..=399 | 401..=405, _))
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting(problem) => write!(f, "the setting {problem}"),
            Self::Connection(reason) => write!(f, "the connection to the endpoint failed: {reason}"),
            Self::Status(status, code) => {
                let hint = match status {
                    300..=399 => ": redirects are not followed, so set `address` to the final one",
                    401 => ": check `key`",
                    402 | 403 => ": check the credit and the permissions of the account",
                    404 | 405 => ": check `address` and `model`",
                    _ => "",
                };
                write!(f, "the endpoint answered {status}{}{hint}", in_brackets(code))
            }
            Self::Reported(code) => write!(f, "the endpoint reported an error{}", in_brackets(code)),
            Self::Interrupted(reason) => write!(f, "the endpoint did not complete the answer{}", in_brackets(reason)),
            Self::ContextExceeded => f.write_str("the context of the model is too small: shorten `instructions`"),
            Self::Truncated => f.write_str("the answer is too long"),
            Self::NoText => f.write_str(
                "the endpoint answered without text: check `address`, or raise `answerTokens` for a reasoning model",
            ),
            Self::LineTooLong => write!(f, "the endpoint sent a line of more than {} MiB", LINE_BYTES_MAX >> 20),
            Self::ResponseTooLarge => write!(f, "the endpoint sent more than {} MiB", RESPONSE_BYTES_MAX >> 20),
            Self::Silence(time) => write!(f, "the endpoint sent no word in {} s", time.as_secs()),
            Self::NoEnd(time) => write!(f, "the endpoint did not finish in {} s", time.as_secs()),
            Self::Node(reason) => write!(f, "the node did not accept the answer: {reason}"),
        }
    }
}

fn in_brackets(code: &Option<String>) -> String {
    code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default()
}

impl From<reqwest::Error> for Failure {
    fn from(err: reqwest::Error) -> Self {
        // The URL may contain a key.
        let err = err.without_url();
        let causes = std::iter::successors(Some(&err as &dyn std::error::Error), |err| err.source());
        Self::Connection(causes.last().map(ToString::to_string).unwrap_or_default())
    }
}

impl From<wk_plugin::Error> for Failure {
    fn from(err: wk_plugin::Error) -> Self {
        Self::Node(err.to_string())
    }
}

fn is_context_error(body: &str) -> bool {
    let body = body.to_lowercase().replace('_', " ");
    CONTEXT_ERRORS.iter().any(|part| body.contains(part))
}

/// Returns the most specific code in the body of an error, such as `insufficient_quota` or `1113`.
pub(crate) fn error_code(body: &Value, key: &str) -> Option<String> {
    let body = body.get(0).unwrap_or(body);
    let error = body.get("error").filter(|error| error.is_object()).unwrap_or(body);
    let reasons = error["details"].as_array().into_iter().flatten().map(|detail| &detail["reason"]);
    let codes = reasons.chain(["code", "type", "status"].map(|name| &error[name]));
    let is_http_status = |code: &String| matches!(code.parse(), Ok(100..600_u16));
    codes.filter_map(|code| identifier(code, key)).min_by_key(is_http_status)
}

/// Returns a value if it is a number or a single short word. Anything else may quote the key or a user's text.
pub(crate) fn identifier(value: &Value, key: &str) -> Option<String> {
    let text = value.as_str().map(str::to_owned).or_else(|| value.as_i64().map(|number| number.to_string()))?;
    if !(1..=ERROR_CODE_BYTES_MAX).contains(&text.len()) {
        return None;
    }
    let is_word = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    let quotes_key = key
        .as_bytes()
        .windows(key.len().clamp(KEY_PART_BYTES.0, KEY_PART_BYTES.1))
        .any(|part| text.as_bytes().windows(part.len()).any(|other| other == part));
    if is_word && !quotes_key { Some(text) } else { None }
}

/// Prints a line, which the host adds to its log.
pub(crate) fn log(line: &str) {
    // The error is ignored: the host may be gone.
    writeln!(std::io::stdout(), "{line}").ok();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn error_code_is_only_an_identifier() {
        let code = |error| error_code(&error, "my_key");
        assert_eq!(code(json!({"code": 400, "type": "too_long", "message": "a secret"})).unwrap(), "too_long");
        for error in [json!({"code": "a secret_"}), json!({"code": "bad_my_key"}), json!("a_text"), json!([1])] {
            assert_eq!(code(error), None);
        }
    }

    #[test]
    fn tells_a_full_context_from_other_refusals() {
        for (status, body, is_exceeded) in [
            (400, r#"{"error":{"type":"exceed_context_size_error"}}"#, true),
            (400, r#"{"error":{"code":"context_length_exceeded"}}"#, true),
            (422, "Prompt is too long", true),
            (413, "<html>", true),
            (400, "unknown model", false),
            (500, "no memory for this context size", false),
        ] {
            assert_eq!(Failure::from_status(status, body, "") == Failure::ContextExceeded, is_exceeded, "{body}");
        }
    }

    #[test]
    fn finds_the_code_of_each_provider() {
        for (body, expected) in [
            (
                json!([{"error": {"status": "INVALID_ARGUMENT", "details": [{"reason": "API_KEY_INVALID"}]}}]),
                "API_KEY_INVALID",
            ),
            (json!({"error": {"code": "Arrearage"}}), "Arrearage"),
            (json!({"error": {"code": "1113"}}), "1113"),
            (json!({"code": 30011}), "30011"),
            (json!({"object": "error", "type": "BadRequestError", "code": 400}), "BadRequestError"),
            (json!({"error": {"code": 502, "type": "sk-0123456789ab..."}}), "502"),
        ] {
            assert_eq!(error_code(&body, "sk-0123456789abcdef").as_deref(), Some(expected));
        }
        assert!(!Failure::Status(403, Some("30011".into())).to_string().contains("`key`"));
    }
}
