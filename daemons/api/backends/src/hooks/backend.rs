//! Requests to the hook.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, StatusCode};
use tokio::time::{Instant, sleep_until, timeout_at};
use wk_business::metrics::LastAnswer;
use wk_link::item::{Ask, Body as _};
use wk_rpc::clock::unix_ms;
use wk_telemetry::RateLimited;

use super::Question;
use super::format::{self, Decision, Fault};
use crate::limits::{HOOK_ANSWER_BYTES_MAX, HOOK_PAUSE};
use crate::webhook::sender::{Post, SenderError, client};
use crate::webhook::signature::Signer;

static FAULTS: RateLimited = RateLimited::every(Duration::from_secs(5));

/// Client of the hook.
#[derive(Debug)]
pub(super) struct Backend {
    client: Client,
    url: String,
    timeout: Duration,
    signer: Signer,
    last: LastAnswer,
}

impl Backend {
    /// Creates a client for this URL. `last` gets the result of each request.
    pub(super) fn new(url: String, timeout: Duration, keys: &[Vec<u8>], last: LastAnswer) -> Result<Self, SenderError> {
        let signer = Signer::new(keys);
        Ok(Self { client: client(&[&url], &signer)?, url, timeout, signer, last })
    }

    /// Asks about messages, and returns one answer for each. `None`: there was no answer in time.
    pub(super) async fn ask(&self, questions: &[Question]) -> Vec<Option<Decision>> {
        let until = questions.iter().map(|question| question.until).chain([Instant::now() + self.timeout]).min();
        let asks: Vec<Ask<'_>> = questions.iter().filter_map(|question| Ask::decode(&question.body).ok()).collect();
        let said = self.ask_until(&asks, until.unwrap_or_else(Instant::now)).await;
        // The hook counts as working if it answered for all messages, or if it answered for some and the rest only timed out or lost their
        // connection.
        if said.iter().all(Option::is_some) || self.last.is_missing() && said.iter().any(Option::is_some) {
            self.last.good();
        }
        said
    }

    fn ask_until<'a>(&'a self, asks: &'a [Ask<'a>], until: Instant) -> BoxFuture<'a, Vec<Option<Decision>>> {
        Box::pin(async move {
            match self.post(asks, until).await {
                Ok(said) => said.into_iter().map(|said| said.map_err(|fault| self.complain(&fault, 1)).ok()).collect(),
                Err(fault) if asks.len() > 1 && fault.may_be_of_one() => {
                    let (left, right) = asks.split_at(asks.len() / 2);
                    let (mut said, rest) = join(self.ask_until(left, until), self.ask_until(right, until)).await;
                    said.extend(rest);
                    said
                }
                Err(fault) => {
                    self.complain(&fault, asks.len());
                    vec![None; asks.len()]
                }
            }
        })
    }

    /// Sends a request. Retries until the deadline while the backend cannot be reached, and once after a broken connection: the backend may be
    /// restarting.
    async fn post(&self, asks: &[Ask<'_>], until: Instant) -> Result<Vec<Result<Decision, Fault>>, Fault> {
        let body = format::body(asks, unix_ms() / 1000);
        let mut broke = false;
        loop {
            let fault = match timeout_at(until, self.once(body.clone())).await {
                Ok(Ok(answer)) => return format::read(&answer, asks.len()),
                Ok(Err(fault)) => fault,
                Err(_) => return Err(Fault::Late),
            };
            let again = matches!(&fault, Fault::Http(err) if err.is_connect() || !std::mem::replace(&mut broke, true));
            let next = Instant::now() + HOOK_PAUSE;
            if !again || next >= until {
                return Err(fault);
            }
            sleep_until(next).await;
        }
    }

    async fn once(&self, body: Bytes) -> Result<Vec<u8>, Fault> {
        let mut request = self.client.post(&self.url).header(CONTENT_TYPE, "application/json");
        let post = Post { event: "beforeSend", body, agent: false, replay: None, apart: false };
        for (name, value) in self.signer.headers(&post, unix_ms() / 1000) {
            request = request.header(name, value);
        }
        let request = request.body(post.body);
        let mut answer = request.send().await.map_err(without_address)?;
        if answer.status() != StatusCode::OK {
            return Err(Fault::Status(answer.status().as_u16()));
        }
        let mut whole = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(without_address)? {
            whole.extend_from_slice(&chunk);
            if whole.len() > HOOK_ANSWER_BYTES_MAX {
                return Err(Fault::Large);
            }
        }
        Ok(whole)
    }

    /// Logs why messages have no answer, and what to do.
    fn complain(&self, fault: &Fault, messages: usize) {
        match fault {
            Fault::Late | Fault::Http(_) => self.last.missing(),
            _ => self.last.misread(&fault.to_string()),
        }
        if let Some(suppressed) = FAULTS.pass() {
            let cause = std::error::Error::source(fault).map(ToString::to_string);
            tracing::warn!(%fault, cause, messages, suppressed, "hooks.beforeSend gave no usable answer: hooks.beforeSend.onTimeout decides");
        }
    }
}

/// Removes the URL from the error, because the URL may contain a secret.
fn without_address(err: reqwest::Error) -> Fault {
    Fault::Http(err.without_url())
}

#[cfg(test)]
mod tests;
