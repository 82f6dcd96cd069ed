//! Builds the request for an answer, and decides how to change it when the endpoint refuses it. No I/O.

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::limits::{ANSWER_TOKENS_MIN, RETRY_DELAY_DEFAULT, RETRY_DELAY_MAX};
use crate::memory::{Text, to_turns};
use crate::settings::Settings;

const OLD_TOKENS_FIELD: &str = "max_tokens";
/// Name of that field for OpenAI's newer models. Many other endpoints ignore it.
const NEW_TOKENS_FIELD: &str = "max_completion_tokens";
/// Parts of the errors with which endpoints refuse the number of tokens for the answer.
const TOKENS_ERRORS: [&str; 7] = [
    OLD_TOKENS_FIELD,
    NEW_TOKENS_FIELD,
    "max_new_tokens",
    "maxOutputTokens",
    "output tokens",
    "in the completion",
    "tokens per minute",
];

#[derive(Debug)]
pub(crate) struct Attempt<'a> {
    /// The last one is the question.
    pub(crate) texts: &'a [Text],
    /// 0: no limit.
    pub(crate) tokens: u32,
    pub(crate) uses_new_field: bool,
    has_waited: bool,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(texts: &'a [Text], tokens: u32, uses_new_field: bool) -> Self {
        Self { texts, tokens, uses_new_field, has_waited: false }
    }

    /// Fields of `extra` replace those of the settings. A null removes a field.
    pub(crate) fn body(&self, settings: &Settings, extra: &Map<String, Value>) -> Map<String, Value> {
        let instructions = Some(("system", settings.instructions.clone())).filter(|(_, text)| !text.is_empty());
        let messages = instructions.into_iter().chain(to_turns(self.texts));
        let messages = messages.map(|(role, content)| json!({"role": role, "content": content})).collect();
        let mut body = Map::from_iter([("stream".into(), true.into()), ("messages".into(), messages)]);
        if !settings.model.is_empty() {
            body.insert("model".into(), settings.model.as_str().into());
        }
        if self.tokens > 0 && !extra.contains_key(OLD_TOKENS_FIELD) && !extra.contains_key(NEW_TOKENS_FIELD) {
            body.insert(
                if self.uses_new_field { NEW_TOKENS_FIELD } else { OLD_TOKENS_FIELD }.into(),
                self.tokens.into(),
            );
        }
        body.extend(extra.clone());
        body.retain(|_, value| !value.is_null());
        body
    }

    /// Prepares the next attempt after an error status, and returns the delay before it. `None`: there is none.
    ///
    /// A 400 that names `max_completion_tokens` switches to that field. An error about too many tokens halves them,
    /// down to 1,000. Any other 400, 413 or 422 drops the older half of the texts, and the last attempt asks for 1,000
    /// tokens. After 408, 429 or 5xx there is one more attempt, which waits for `Retry-After`, but at most 5 s.
    pub(crate) fn after_status(&mut self, status: u16, retry_after: Option<&str>, body: &str) -> Option<Duration> {
        let is_invalid = matches!(status, 400 | 413 | 422);
        let has_spare_tokens = self.tokens > ANSWER_TOKENS_MIN;
        match status {
            408 | 429 | 500.. => return self.after_outage(retry_after),
            400 if !self.uses_new_field && body.contains(NEW_TOKENS_FIELD) => self.uses_new_field = true,
            400 | 402 | 413 | 422 if has_spare_tokens && TOKENS_ERRORS.iter().any(|part| body.contains(part)) => {
                self.tokens = (self.tokens / 2).max(ANSWER_TOKENS_MIN);
            }
            // Providers have no common code for a chat that is too long.
            _ if is_invalid && self.texts.len() > 1 => self.texts = self.texts.split_at(self.texts.len() / 2).1,
            _ if is_invalid && has_spare_tokens => self.tokens = ANSWER_TOKENS_MIN,
            _ => return None,
        }
        // Many models require that a user begins.
        self.texts = self.texts.split_at(self.texts.iter().take_while(|text| text.alias.is_none()).count()).1;
        Some(Duration::ZERO)
    }

    /// Like [`Self::after_status`], for an endpoint that is unreachable or overloaded.
    pub(crate) fn after_outage(&mut self, retry_after: Option<&str>) -> Option<Duration> {
        let delay = retry_after.map_or(RETRY_DELAY_DEFAULT, |text| {
            // The header may also be a date.
            let delay = text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            delay.unwrap_or(RETRY_DELAY_MAX).min(RETRY_DELAY_MAX)
        });
        if self.has_waited {
            return None;
        }
        self.has_waited = true;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers of texts and tokens of each further attempt, if all get this response.
    fn retries(text_count: usize, status: u16, body: &str) -> Vec<(usize, u32)> {
        let text = |index| Text { alias: (index % 2 == 0).then(String::new), content: String::new() };
        let texts: Vec<_> = (0..text_count).map(text).collect();
        let mut attempt = Attempt::new(&texts, 4_000, true);
        std::iter::from_fn(|| attempt.after_status(status, None, body).map(|_| (attempt.texts.len(), attempt.tokens)))
            .collect()
    }

    #[test]
    fn refused_request_shrinks_step_by_step() {
        assert_eq!(retries(19, 400, "too long"), [(9, 4_000), (5, 4_000), (3, 4_000), (1, 4_000), (1, 1_000)]);
        assert_eq!(retries(3, 400, "max_tokens is too large"), [(3, 2_000), (3, 1_000), (1, 1_000)]);
        assert_eq!(retries(3, 503, ""), [(3, 4_000)]);
        for status in [301, 307, 401, 403, 404] {
            assert_eq!(retries(3, status, NEW_TOKENS_FIELD), []);
        }
    }

    #[test]
    fn delay_follows_the_header_up_to_a_limit() {
        let delay = |header| Attempt::new(&[], 0, false).after_status(429, header, "").unwrap();
        assert_eq!((delay(None), delay(Some(" 0.5"))), (RETRY_DELAY_DEFAULT, Duration::from_millis(500)));
        for header in ["3600", "1e99", "-1", "NaN", "Fri, 31 Dec 2027 23:59:59 GMT"] {
            assert_eq!(delay(Some(header)), RETRY_DELAY_MAX, "{header}");
        }
    }
}
