//! Requests to the hook.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, StatusCode};
use tokio::time::{Instant, sleep_until, timeout_at};
use wk_business::metrics::LastResponse;
use wk_link::item::{Body as _, HookRequest};
use wk_os::clock::unix_ms;
use wk_telemetry::LogRateLimiter;

use super::PendingCheck;
use super::codec::{self, Decision, HookFault};
use crate::limits::{HOOK_RESPONSE_BYTES_MAX, HOOK_RETRY_DELAY};
use crate::webhook::sender::{SenderError, WebhookRequest, pooled_client};
use crate::webhook::signature::Signer;

static FAILURE_LOG_LIMIT: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Client of the hook.
#[derive(Debug)]
pub(super) struct HookClient {
    http: Client,
    url: String,
    timeout: Duration,
    signer: Signer,
    last_response: LastResponse,
}

impl HookClient {
    /// Creates a client for this URL. `last_response` gets the result of each request.
    pub(super) fn new(
        url: String,
        timeout: Duration,
        keys: &[Vec<u8>],
        last_response: LastResponse,
    ) -> Result<Self, SenderError> {
        let signer = Signer::new(keys);
        Ok(Self { http: pooled_client(&[&url], &signer)?, url, timeout, signer, last_response })
    }

    /// Asks about messages, and returns one response for each. `None`: there was no response in time.
    pub(super) async fn check(&self, checks: &[PendingCheck]) -> Vec<Option<Decision>> {
        let deadline = checks.iter().map(|check| check.deadline).chain([Instant::now() + self.timeout]).min();
        let requests: Vec<HookRequest<'_>> =
            checks.iter().filter_map(|check| HookRequest::decode(&check.body).ok()).collect();
        let decisions = self.check_until(&requests, deadline.unwrap_or_else(Instant::now)).await;
        // The hook counts as working if it answered for all messages, or if it answered for some and the rest only
        // timed out or lost their connection.
        if decisions.iter().all(Option::is_some)
            || self.last_response.is_missing() && decisions.iter().any(Option::is_some)
        {
            self.last_response.record_valid();
        }
        decisions
    }

    fn check_until<'a>(
        &'a self,
        requests: &'a [HookRequest<'a>],
        deadline: Instant,
    ) -> BoxFuture<'a, Vec<Option<Decision>>> {
        Box::pin(async move {
            match self.post_with_retry(requests, deadline).await {
                Ok(results) => results
                    .into_iter()
                    .map(|result| result.map_err(|fault| self.report_failure(&fault, 1)).ok())
                    .collect(),
                Err(fault) if requests.len() > 1 && fault.may_be_message_specific() => {
                    let (left, right) = requests.split_at(requests.len() / 2);
                    let (mut decisions, rest) =
                        join(self.check_until(left, deadline), self.check_until(right, deadline)).await;
                    decisions.extend(rest);
                    decisions
                }
                Err(fault) => {
                    self.report_failure(&fault, requests.len());
                    vec![None; requests.len()]
                }
            }
        })
    }

    /// Sends a request. Retries until the deadline while the backend cannot be reached, and once after a broken
    /// connection: the backend may be restarting.
    async fn post_with_retry(
        &self,
        requests: &[HookRequest<'_>],
        deadline: Instant,
    ) -> Result<Vec<Result<Decision, HookFault>>, HookFault> {
        let body = codec::encode_request(requests, unix_ms() / 1000);
        let mut has_retried = false;
        loop {
            let fault = match timeout_at(deadline, self.post_once(body.clone())).await {
                Ok(Ok(response)) => return codec::decode_response(&response, requests.len()),
                Ok(Err(fault)) => fault,
                Err(_) => return Err(HookFault::Timeout),
            };
            let should_retry = matches!(&fault,
                HookFault::Http(err) if err.is_connect() || !std::mem::replace(&mut has_retried, true));
            let retry_at = Instant::now() + HOOK_RETRY_DELAY;
            if !should_retry || retry_at >= deadline {
                return Err(fault);
            }
            sleep_until(retry_at).await;
        }
    }

    async fn post_once(&self, body: Bytes) -> Result<Vec<u8>, HookFault> {
        let mut request = self.http.post(&self.url).header(CONTENT_TYPE, "application/json");
        let webhook = WebhookRequest { event: "beforeSend", body, for_agent: false, replay_id: None, isolated: false };
        for (name, value) in self.signer.headers(&webhook, unix_ms() / 1000) {
            request = request.header(name, value);
        }
        let request = request.body(webhook.body);
        let mut response = request.send().await.map_err(strip_url)?;
        if response.status() != StatusCode::OK {
            return Err(HookFault::Status(response.status().as_u16()));
        }
        let mut response_body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(strip_url)? {
            response_body.extend_from_slice(&chunk);
            if response_body.len() > HOOK_RESPONSE_BYTES_MAX {
                return Err(HookFault::TooLarge);
            }
        }
        Ok(response_body)
    }

    /// Logs why messages have no response, and what to do.
    fn report_failure(&self, fault: &HookFault, messages: usize) {
        match fault {
            HookFault::Timeout | HookFault::Http(_) => self.last_response.record_missing(),
            _ => self.last_response.record_malformed(&fault.to_string()),
        }
        if let Some(suppressed) = FAILURE_LOG_LIMIT.check() {
            let cause = std::error::Error::source(fault).map(ToString::to_string);
            tracing::warn!(%fault, cause, messages, suppressed,
                "hooks.beforeSend gave no usable response: hooks.beforeSend.onTimeout decides");
        }
    }
}

/// Removes the URL from the error, because the URL may contain a secret.
fn strip_url(err: reqwest::Error) -> HookFault {
    HookFault::Http(err.without_url())
}

#[cfg(test)]
mod tests;
