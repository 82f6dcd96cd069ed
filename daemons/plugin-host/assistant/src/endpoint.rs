//! Client of OpenAI's chat API. Its only timeout is for connecting; the others are in [`crate::relay`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use reqwest::header::{ACCEPT, RETRY_AFTER};
use reqwest::redirect::Policy;
use reqwest::{Client, Response, Url};
use serde_json::{Map, Value};
use tokio::sync::mpsc;

use crate::attempt::Attempt;
use crate::decoder::Decoder;
use crate::failure::{Failure, log};
use crate::limits::{CONNECT_TIMEOUT, ERROR_BYTES_MAX};
use crate::memory::Text;
use crate::relay::Piece;
use crate::settings::Settings;

#[derive(Debug)]
pub(crate) struct Endpoint {
    client: Client,
    url: Url,
    extra_body: Map<String, Value>,
    /// Whether the endpoint has asked for `max_completion_tokens`.
    needs_new_field: AtomicBool,
}

struct FailedAttempt {
    failure: Failure,
    /// `None`: there is no further attempt.
    retry_after: Option<Duration>,
}

impl Endpoint {
    pub(crate) fn new(settings: &Settings) -> Result<Self, Failure> {
        let url = settings.url()?;
        let headers = settings.auth_headers()?;
        let extra_body = settings.extra_body()?;
        let client = match client_builder(&headers).build() {
            // A machine without certificates can still use http.
            Err(_) if url.scheme() == "http" => client_builder(&headers).tls_certs_only([]).build(),
            built => built,
        };
        Ok(Self { client: client?, url, extra_body, needs_new_field: AtomicBool::new(false) })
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

    async fn post_with_retry(&self, settings: &Settings, texts: &[Text]) -> Result<Response, Failure> {
        let mut attempt = Attempt::new(texts, settings.answer_tokens, self.needs_new_field.load(Ordering::Relaxed));
        let response = loop {
            match self.post(settings, &mut attempt).await {
                Ok(response) => break response,
                Err(FailedAttempt { failure, retry_after }) => tokio::time::sleep(retry_after.ok_or(failure)?).await,
            }
        };
        self.needs_new_field.fetch_or(attempt.uses_new_field, Ordering::Relaxed);
        if attempt.texts.len() < texts.len() {
            log(&format!("the endpoint accepted only the newest {} of {} texts", attempt.texts.len(), texts.len()));
        }
        if attempt.tokens < settings.answer_tokens {
            log(&format!("the endpoint accepted only {} tokens for the answer: lower `answerTokens`", attempt.tokens));
        }
        Ok(response)
    }

    async fn post(&self, settings: &Settings, attempt: &mut Attempt<'_>) -> Result<Response, FailedAttempt> {
        let request = self.client.post(self.url.clone()).header(ACCEPT, "text/event-stream, application/json");
        let mut response = request
            .json(&attempt.body(settings, &self.extra_body))
            .send()
            .await
            .map_err(|err| FailedAttempt { failure: err.into(), retry_after: attempt.after_outage(None) })?;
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
        let status = response.status().as_u16();
        let body = String::from_utf8_lossy(&body);
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        Err(FailedAttempt {
            failure: Failure::from_status(status, &body, settings.key()),
            retry_after: attempt.after_status(status, retry_after, &body),
        })
    }
}

fn client_builder(headers: &reqwest::header::HeaderMap) -> reqwest::ClientBuilder {
    Client::builder()
        .user_agent(concat!("wk-assistant/", env!("CARGO_PKG_VERSION")))
        .default_headers(headers.clone())
        .connect_timeout(CONNECT_TIMEOUT)
        // A redirect would send the chat to an address that the operator has not chosen.
        .redirect(Policy::none())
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
        if let Some(text) = decoder.take_text() {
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
