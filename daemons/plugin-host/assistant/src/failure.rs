//! Reasons why an answer ends with an apology.

use std::fmt;
use std::io::Write as _;

use serde_json::Value;

use crate::limits::{
    ANSWER_TIMEOUT, ERROR_CODE_BYTES_MAX, FIRST_WORD_TIMEOUT, LINE_BYTES_MAX, PAUSE_TIMEOUT, RESPONSE_BYTES_MAX,
};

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
    NoText,
    LineTooLong,
    ResponseTooLarge,
    NoFirstWord,
    Pause,
    NoEnd,
    /// The node did not accept the answer.
    Node(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let in_brackets = |code: &Option<String>| code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default();
        match self {
            Self::Setting(problem) => write!(f, "the setting {problem}"),
            Self::Connection(reason) => write!(f, "the connection to the endpoint failed: {reason}"),
            Self::Status(status, code) => {
                let hint = match status {
                    300..=399 => ": redirects are not followed, so set `address` to the final one",
                    401 | 403 => ": check `key`",
                    404 | 405 => ": check `address` and `model`",
                    _ => "",
                };
                write!(f, "the endpoint answered {status}{}{hint}", in_brackets(code))
            }
            Self::Reported(code) => write!(f, "the endpoint reported an error{}", in_brackets(code)),
            Self::NoText => f.write_str(
                "the endpoint answered without text: check `address`, or raise `answerTokens` for a reasoning model",
            ),
            Self::LineTooLong => write!(f, "the endpoint sent a line of more than {} MiB", LINE_BYTES_MAX >> 20),
            Self::ResponseTooLarge => write!(f, "the endpoint sent more than {} MiB", RESPONSE_BYTES_MAX >> 20),
            Self::NoFirstWord => write!(f, "the endpoint sent no word in {} s", FIRST_WORD_TIMEOUT.as_secs()),
            Self::Pause => write!(f, "the endpoint paused for {} s", PAUSE_TIMEOUT.as_secs()),
            Self::NoEnd => write!(f, "the endpoint did not finish in {} s", ANSWER_TIMEOUT.as_secs()),
            Self::Node(reason) => write!(f, "the node did not accept the answer: {reason}"),
        }
    }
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

/// Returns the code of an error object, such as `insufficient_quota`. Anything that is not such an identifier is left
/// out, because it may quote the key or a user's text.
pub(crate) fn error_code(error: &Value, key: &str) -> Option<String> {
    let is_identifier = |code: &&str| {
        code.len() <= ERROR_CODE_BYTES_MAX
            && code.contains('_')
            && code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            && (key.is_empty() || !code.contains(key))
    };
    ["code", "type"].into_iter().filter_map(|name| error[name].as_str()).find(is_identifier).map(str::to_owned)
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
}
