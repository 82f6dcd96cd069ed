//! Client of OpenAI's chat API. Its only timeout is for connecting; the others are in [`crate::relay`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderMap, RETRY_AFTER};
use reqwest::redirect::Policy;
use reqwest::{Client, Response, Url};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::decoder::Decoder;
use crate::failure::{Failure, error_code};
use crate::limits::{CONNECT_TIMEOUT, ERROR_BYTES_MAX, RETRY_DELAY_DEFAULT, RETRY_DELAY_MAX};
use crate::memory::{Role, Text, merge_turns};
use crate::relay::Piece;
use crate::settings::Settings;

/// Name of `max_tokens` for OpenAI's newer models. Many other endpoints ignore it.
const NEW_TOKENS_FIELD: &str = "max_completion_tokens";

#[derive(Debug)]
pub(crate) struct Endpoint {
    client: Client,
    url: Url,
    /// Whether the endpoint has asked for [`NEW_TOKENS_FIELD`].
    needs_new_field: AtomicBool,
}

/// A failed attempt.
struct Refusal {
    failure: Failure,
    retry: Retry,
}

#[derive(Debug, PartialEq, Eq)]
enum Retry {
    Never,
    WithNewField,
    /// The chat may be too long for the model.
    QuestionAlone,
    After(Duration),
}

impl Endpoint {
    pub(crate) fn new(settings: &Settings) -> Result<Self, Failure> {
        let url = settings.url()?;
        let headers: HeaderMap = settings.authorization()?.map(|value| (AUTHORIZATION, value)).into_iter().collect();
        let builder = || {
            Client::builder()
                .user_agent(concat!("wk-assistant/", env!("CARGO_PKG_VERSION")))
                .default_headers(headers.clone())
                .connect_timeout(CONNECT_TIMEOUT)
                // A redirect would send the chat to an address that the operator has not chosen.
                .redirect(Policy::none())
        };
        let client = match builder().build() {
            // A machine without certificates can still use http.
            Err(_) if url.scheme() == "http" => builder().tls_certs_only([]).build(),
            built => built,
        };
        Ok(Self { client: client?, url, needs_new_field: AtomicBool::new(false) })
    }

    /// Asks for the answer to the last of `texts`, and sends its pieces to `piece_tx`. Dropping the future cancels the
    /// request.
    pub(crate) async fn ask(&self, settings: &Settings, texts: &[Text], piece_tx: mpsc::Sender<Piece>) {
        let result = match self.post_with_retry(settings, texts).await {
            Ok(response) => {
                read_answer(response, Decoder::new(settings.key(), settings.answer_tokens), &piece_tx).await
            }
            Err(failure) => Err(failure),
        };
        if let Err(failure) = result {
            // The error is ignored: nobody waits for the answer any more.
            piece_tx.send(Err(failure)).await.ok();
        }
    }

    async fn post_with_retry(&self, settings: &Settings, mut texts: &[Text]) -> Result<Response, Failure> {
        let mut has_retried = false;
        loop {
            let uses_new_field = self.needs_new_field.load(Ordering::Relaxed);
            let Refusal { failure, retry } = match self.post(settings, texts, uses_new_field).await {
                Ok(response) => return Ok(response),
                Err(refusal) => refusal,
            };
            match retry {
                Retry::WithNewField if !uses_new_field => {
                    self.needs_new_field.store(true, Ordering::Relaxed);
                    continue;
                }
                Retry::Never => return Err(failure),
                _ if has_retried => return Err(failure),
                Retry::WithNewField | Retry::QuestionAlone => {
                    texts = texts.last().map(std::slice::from_ref).unwrap_or_default();
                }
                Retry::After(delay) => tokio::time::sleep(delay).await,
            }
            has_retried = true;
        }
    }

    async fn post(&self, settings: &Settings, texts: &[Text], uses_new_field: bool) -> Result<Response, Refusal> {
        let request = self.client.post(self.url.clone()).header(ACCEPT, "text/event-stream, application/json");
        let mut response = request
            .json(&request_body(settings, texts, uses_new_field))
            .send()
            .await
            .map_err(|err| Refusal { failure: err.without_url().into(), retry: Retry::After(RETRY_DELAY_DEFAULT) })?;
        if response.status().is_success() {
            return Ok(response);
        }
        let mut body = Vec::new();
        // An error is ignored: the status is enough.
        while body.len() < ERROR_BYTES_MAX
            && let Ok(Some(bytes)) = response.chunk().await
        {
            body.extend_from_slice(&bytes);
        }
        let (status, body) = (response.status().as_u16(), String::from_utf8_lossy(&body));
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        let code = error_code(&serde_json::from_str::<Value>(&body).unwrap_or_default()["error"], settings.key());
        Err(Refusal { failure: Failure::Status(status, code), retry: choose_retry(status, retry_after, &body) })
    }
}

fn request_body(settings: &Settings, texts: &[Text], uses_new_field: bool) -> Value {
    let instructions = Some(&settings.instructions).filter(|text| !text.is_empty());
    let instructions = instructions.map(|text| json!({"role": "system", "content": text}));
    let turns = merge_turns(texts).into_iter().map(
        |turn| json!({"role": if turn.role == Role::User { "user" } else { "assistant" }, "content": turn.content}),
    );
    let mut body = json!({"stream": true, "messages": instructions.into_iter().chain(turns).collect::<Vec<_>>()});
    if !settings.model.is_empty() {
        body["model"] = settings.model.as_str().into();
    }
    if settings.answer_tokens > 0 {
        body[if uses_new_field { NEW_TOKENS_FIELD } else { "max_tokens" }] = settings.answer_tokens.into();
    }
    body
}

fn choose_retry(status: u16, retry_after: Option<&str>, body: &str) -> Retry {
    match status {
        400 if body.contains(NEW_TOKENS_FIELD) => Retry::WithNewField,
        400 | 413 | 422 => Retry::QuestionAlone,
        408 | 429 | 500.. => Retry::After(retry_after.map_or(RETRY_DELAY_DEFAULT, |text| {
            // The header may also be a date.
            let delay = text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            delay.unwrap_or(RETRY_DELAY_MAX).min(RETRY_DELAY_MAX)
        })),
        _ => Retry::Never,
    }
}

async fn read_answer(
    mut response: Response,
    mut decoder: Decoder<'_>,
    piece_tx: &mpsc::Sender<Piece>,
) -> Result<(), Failure> {
    loop {
        let bytes = if decoder.is_complete() { None } else { response.chunk().await? };
        let result = match &bytes {
            Some(bytes) => decoder.push(bytes),
            None => decoder.finish(),
        };
        let text = decoder.take_text();
        if !text.is_empty() {
            // The error is ignored: the receiver is dropped together with this future.
            piece_tx.send(Ok(text)).await.ok();
        }
        if result.is_err() || bytes.is_none() {
            return result;
        }
        // A flood must not delay the other answers.
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_depends_on_the_status() {
        assert_eq!(choose_retry(400, None, "Use 'max_completion_tokens' instead."), Retry::WithNewField);
        assert_eq!(choose_retry(400, Some("3"), "too long"), Retry::QuestionAlone);
        for status in [301, 307, 401, 403, 404] {
            assert_eq!(choose_retry(status, Some("3"), NEW_TOKENS_FIELD), Retry::Never);
        }
        assert_eq!(choose_retry(503, None, ""), Retry::After(RETRY_DELAY_DEFAULT));
        assert_eq!(choose_retry(429, Some(" 0.5"), ""), Retry::After(Duration::from_millis(500)));
        for header in ["3600", "1e99", "-1", "NaN", "Fri, 31 Dec 2027 23:59:59 GMT"] {
            assert_eq!(choose_retry(429, Some(header), ""), Retry::After(RETRY_DELAY_MAX), "{header}");
        }
    }
}
