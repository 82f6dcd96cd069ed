//! Client of a backend. Each body is sent with one POST or one gRPC call. Over HTTP, only status 200 is a success, and
//! only if redirects have kept the body. Endpoints other than `default` may answer any 2xx, as Standard Webhooks says.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RETRY_AFTER, TRANSFER_ENCODING};
use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, ClientBuilder, Response, StatusCode, Url};
use tokio::time::timeout;
use tonic::Code;
use wk_business::config::{Endpoint, EndpointAddress};
use wk_config::SecretUrl;
use wk_config::events::DEFAULT_ENDPOINT;
use wk_journal::{Failure, FailureKind};
use wk_os::clock::{unix_ms, unix_ms_u64};
use wk_proto::{Reason, reasons};

use super::grpc::GrpcSender;
use super::signature::Signer;
use crate::limits::{
    WEBHOOK_BODY_READ_TIMEOUT, WEBHOOK_DIAL_TIMEOUT, WEBHOOK_IDLE_PER_HOST, WEBHOOK_IDLE_TIMEOUT,
    WEBHOOK_REDIRECTS_MAX, WEBHOOK_TOTAL_TIMEOUT,
};

/// A response is read up to this size, so that its connection can be reused. Longer responses close the connection.
/// Unit: bytes.
const RESPONSE_DRAIN_BYTES_MAX: usize = 64 << 10;

/// Sent because firewalls refuse requests without a user agent.
const USER_AGENT: &str = concat!("WuKongIM/", env!("CARGO_PKG_VERSION"));

/// Reason why a webhook request failed.
#[derive(Debug, thiserror::Error)]
pub enum SenderError {
    /// The client cannot be created.
    #[error(
        "no HTTP client; a target with https needs the CA certificates of the system (Debian package ca-certificates)"
    )]
    Client(#[source] reqwest::Error),
    /// The request failed.
    #[error("http")]
    Http(#[source] reqwest::Error),
    #[error("no answer within {} s", .0.as_secs())]
    Timeout(Duration),
    /// The backend answered with a status that is not a success.
    #[error("backend answered {status}{hint}", status = .0,
        hint = if (201..300).contains(.0) { ": the status must be 200" } else { "" })]
    Status(u16),
    /// The backend, or a proxy in front of it, is busy or down.
    #[error("backend answered {status}")]
    Busy {
        /// Status of the response.
        status: u16,
        /// Pause that the backend asks for.
        retry_after: Option<Duration>,
    },
    /// A redirect that would drop the body, or one redirect too many.
    #[error(
        "backend answered {status} with a redirect to {location:?}, which is not followed: configure the final URL"
    )]
    Redirected {
        /// Status of the response.
        status: u16,
        /// Target of the redirect.
        location: String,
    },
    /// The gRPC call failed.
    #[error("gRPC: {code:?}{colon}{detail}", colon = if detail.is_empty() { "" } else { ": " })]
    Grpc {
        /// Status of the call.
        code: Code,
        /// Error text of the backend.
        detail: String,
        /// True: the backend, or a proxy in front of it, sent this status. False: the connection failed.
        is_remote_status: bool,
    },
    /// The backend answered with a status that is not a success.
    #[error("backend reported a failure")]
    Refused,
    /// The connection broke during the response. The backend may have crashed while handling the request.
    #[error("backend answered {0}, but the response was incomplete")]
    TruncatedResponse(u16),
}

impl SenderError {
    /// Describes the error for operators.
    pub(super) fn reason(&self) -> Reason {
        // The last cause is the most precise one: "Connection refused".
        let cause = std::iter::successors(std::error::Error::source(self), |cause| cause.source()).last();
        let text = cause.map_or_else(|| self.to_string(), |cause| format!("{self}: {cause}"));
        match self {
            Self::Timeout(time) => reasons::backend_timeout(text, time.as_secs()),
            Self::Status(status @ 201..300) => reasons::backend_not_200(text, *status),
            Self::Status(status) | Self::Busy { status, .. } => reasons::backend_status(text, *status),
            Self::Redirected { status, location } => reasons::backend_redirected(text, *status, location),
            Self::Refused => reasons::backend_failed(text),
            Self::TruncatedResponse(status) => reasons::backend_truncated(text, *status),
            Self::Client(_) | Self::Http(_) | Self::Grpc { .. } => {
                match cause.and_then(|cause| cause.downcast_ref()).map(io::Error::kind) {
                    Some(io::ErrorKind::ConnectionRefused) => reasons::connection_refused(text),
                    Some(io::ErrorKind::ConnectionReset) => reasons::connection_reset(text),
                    _ => text.into(),
                }
            }
        }
    }

    /// Whether there was no response, neither from the backend nor from a proxy in front of it.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Client(_) | Self::Http(_) | Self::Timeout(_) | Self::Grpc { code: Code::Unavailable, .. })
    }

    /// Returns what the error means for the messages (`docs/reference/webhook-protocol.md` §8).
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Client(_) | Self::Busy { status: 429, .. } | Self::Busy { retry_after: Some(_), .. } => {
                FailureKind::Unavailable
            }
            Self::Http(err) if err.is_connect() => FailureKind::Unavailable,
            Self::Status(413) => FailureKind::TooLarge,
            // The network, a proxy or the backend may handle a smaller body in time.
            Self::Timeout(_) | Self::Busy { status: 408 | 504, .. } => FailureKind::Overloaded,
            Self::Status(400..=500) | Self::Refused => FailureKind::Refused,
            Self::Grpc { code, is_remote_status, .. } => grpc_failure_kind(*code, *is_remote_status),
            // A broken connection, or a 502 of a proxy, may mean that this body crashes the backend.
            Self::Http(_)
            | Self::Busy { .. }
            | Self::Status(_)
            | Self::Redirected { .. }
            | Self::TruncatedResponse(_) => FailureKind::UnknownOutcome,
        }
    }
}

/// COMPAT: gRPC servers return `ResourceExhausted` both when they are busy and when a message exceeds their limit (4
/// MiB by default).
fn grpc_failure_kind(code: Code, is_remote_status: bool) -> FailureKind {
    match code {
        Code::ResourceExhausted | Code::DeadlineExceeded => FailureKind::Overloaded,
        Code::Unavailable if !is_remote_status => FailureKind::Unavailable,
        Code::Unavailable | Code::Cancelled | Code::Aborted => FailureKind::UnknownOutcome,
        _ if is_remote_status => FailureKind::Refused,
        _ => FailureKind::UnknownOutcome,
    }
}

impl From<SenderError> for Failure {
    fn from(err: SenderError) -> Self {
        let kind = err.failure_kind();
        let retry_after = if let SenderError::Busy { retry_after, .. } = err { retry_after } else { None };
        Self { kind, reason: err.reason().text, retry_after }
    }
}

/// A request to an endpoint.
#[derive(Debug, Clone)]
pub struct WebhookRequest<'a> {
    /// Name of the event.
    pub event: &'a str,
    /// JSON body of the request.
    pub body: Bytes,
    /// Send it to the target of agent channels.
    pub for_agent: bool,
    /// Id of the replay, if the request is part of one.
    pub replay_id: Option<&'a str>,
    /// Send the request over a separate connection, because its event has already failed in a request of its own.
    pub isolated: bool,
}

/// Client that sends events. It is a trait, so that tests can count requests and let them fail.
#[tonic::async_trait]
pub trait Sender: Send + Sync + 'static {
    /// Sends one request, without retries.
    async fn send(&self, webhook: &WebhookRequest<'_>) -> Result<(), SenderError>;
}

/// Creates the client of an endpoint.
///
/// # Errors
/// [`SenderError::Client`].
pub fn open(endpoint: &Endpoint) -> Result<Arc<dyn Sender>, SenderError> {
    let agent_url = endpoint.agent_url.as_ref().map(SecretUrl::expose);
    let signer = Signer::new(&endpoint.signing_keys);
    Ok(match &endpoint.address {
        EndpointAddress::Http(url) => {
            // COMPAT: the original accepts only 200.
            let only_200 = endpoint.name == DEFAULT_ENDPOINT;
            let url = url.expose();
            let sender = HttpSender::new(url, agent_url.unwrap_or(url), signer, endpoint.concurrency)?;
            Arc::new(HttpSender { only_200, ..sender })
        }
        EndpointAddress::Grpc(address) => {
            let agent_sender =
                agent_url.map(|url| HttpSender::new(url, url, Signer::default(), endpoint.concurrency)).transpose()?;
            Arc::new(GrpcSender::new(address, agent_sender, signer))
        }
    })
}

/// Creates a client for this URL alone, which accepts any 2xx.
///
/// # Errors
/// [`SenderError::Client`].
pub fn for_url(url: &str, keys: &[Vec<u8>]) -> Result<Arc<dyn Sender>, SenderError> {
    Ok(Arc::new(HttpSender { only_200: false, ..HttpSender::new(url, url, Signer::new(keys), WEBHOOK_IDLE_PER_HOST)? }))
}

/// Client over HTTP.
#[derive(Debug)]
pub(super) struct HttpSender {
    client: Client,
    /// Client that opens a connection for each request.
    isolated_client: OnceLock<Client>,
    only_200: bool,
    url: String,
    agent_url: String,
    signer: Signer,
}

impl HttpSender {
    pub(super) fn new(url: &str, agent_url: &str, signer: Signer, idle_max: usize) -> Result<Self, SenderError> {
        let client = client_with_pool_size(idle_max, &[url, agent_url], &signer)?;
        Ok(Self {
            client,
            isolated_client: OnceLock::new(),
            only_200: true,
            url: url.to_owned(),
            agent_url: agent_url.to_owned(),
            signer,
        })
    }

    fn client(&self, isolated: bool) -> Result<&Client, SenderError> {
        if !isolated {
            return Ok(&self.client);
        }
        let built = match self.isolated_client.get() {
            None => Some(client_with_pool_size(0, &[&self.url, &self.agent_url], &self.signer)?),
            Some(_) => None,
        };
        Ok(self.isolated_client.get_or_init(|| built.unwrap_or_else(|| self.client.clone())))
    }

    fn is_success(&self, status: u16) -> bool {
        status == 200 || !self.only_200 && (201..300).contains(&status)
    }
}

/// Creates an HTTP client for these URLs. `signer` signs its requests.
///
/// # Errors
/// [`SenderError::Client`].
pub fn pooled_client(urls: &[&str], signer: &Signer) -> Result<Client, SenderError> {
    client_with_pool_size(WEBHOOK_IDLE_PER_HOST, urls, signer)
}

/// Like [`pooled_client`], with at most `idle_max` idle connections per host.
fn client_with_pool_size(idle_max: usize, urls: &[&str], signer: &Signer) -> Result<Client, SenderError> {
    // COMPAT: some backends compare header names case-sensitively. They expect `Content-Type`, as the original server
    // sends it, or `webhook-id`, as Standard Webhooks spells it.
    build_client(urls, || {
        if signer.has_keys() { client_builder(idle_max) } else { client_builder(idle_max).http1_title_case_headers() }
    })
    .map_err(SenderError::Client)
}

/// Builds a client for these URLs. It works on a system without CA certificates, unless one of the URLs needs them.
pub fn build_client(urls: &[&str], make_builder: impl Fn() -> ClientBuilder) -> reqwest::Result<Client> {
    // An error means that a provider is already installed.
    wk_tls::install_crypto_provider();
    match make_builder().build() {
        // Without certificates only a redirect to https fails, and that request reports the error.
        Err(_) if !urls.iter().any(|url| is_https(url)) => make_builder().tls_certs_only([]).build(),
        built => built,
    }
}

fn client_builder(idle_max: usize) -> ClientBuilder {
    Client::builder()
        .user_agent(USER_AGENT)
        .connect_timeout(WEBHOOK_DIAL_TIMEOUT)
        .timeout(WEBHOOK_TOTAL_TIMEOUT)
        .redirect(Policy::custom(redirect_policy))
        .pool_idle_timeout(WEBHOOK_IDLE_TIMEOUT)
        .pool_max_idle_per_host(idle_max)
        .no_proxy()
}

/// Follows redirects that keep the body. 307 and 308 repeat the POST with its body. After any other redirect the client
/// would send an empty GET (RFC 9110 §15.4), whose response says nothing about the messages. A redirect from https to
/// http is not followed.
fn redirect_policy(attempt: Attempt<'_>) -> Action {
    let keeps_body = matches!(attempt.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
    if keeps_body
        && !is_tls_downgrade(attempt.previous(), attempt.url())
        && attempt.previous().len() <= WEBHOOK_REDIRECTS_MAX
    {
        attempt.follow()
    } else {
        attempt.stop()
    }
}

fn is_tls_downgrade(previous: &[Url], next: &Url) -> bool {
    next.scheme() == "http" && previous.iter().any(|url| url.scheme() == "https")
}

fn is_https(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| url.scheme() == "https")
}

/// Adds the event to the query of the target.
fn event_url(target: &str, event: &str) -> String {
    let separator = if target.contains('?') { '&' } else { '?' };
    format!("{target}{separator}event={event}")
}

#[tonic::async_trait]
impl Sender for HttpSender {
    async fn send(&self, webhook: &WebhookRequest<'_>) -> Result<(), SenderError> {
        let url = event_url(if webhook.for_agent { &self.agent_url } else { &self.url }, webhook.event);
        let mut request = self
            .client(webhook.isolated)?
            .post(url)
            .header(CONTENT_TYPE, "application/json")
            .body(webhook.body.clone());
        for (name, value) in self.signer.headers(webhook, unix_ms() / 1_000) {
            request = request.header(name, value);
        }
        let result = request.send().await;
        // A timeout while connecting does not depend on the body.
        let response = result.map_err(|err| {
            if err.is_timeout() && !err.is_connect() {
                SenderError::Timeout(WEBHOOK_TOTAL_TIMEOUT)
            } else {
                SenderError::Http(err.without_url())
            }
        })?;
        let status = response.status().as_u16();
        let location = response.headers().get(LOCATION).map(strip_query);
        let retry_after = parse_retry_after(response.headers());
        let is_complete = drain_response(response).await;
        match location {
            _ if self.is_success(status) && is_complete => Ok(()),
            _ if self.is_success(status) => Err(SenderError::TruncatedResponse(status)),
            Some(location) if (300..400).contains(&status) => Err(SenderError::Redirected { status, location }),
            _ if matches!(status, 408 | 429 | 502..=504) => Err(SenderError::Busy { status, retry_after }),
            _ => Err(SenderError::Status(status)),
        }
    }
}

/// Removes the query from a redirect target, because it may contain a key.
fn strip_query(location: &HeaderValue) -> String {
    String::from_utf8_lossy(location.as_bytes()).split('?').next().unwrap_or_default().to_owned()
}

/// Reads `Retry-After`: seconds, or an HTTP date.
fn parse_retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms_u64());
    httpdate::parse_http_date(text).ok()?.duration_since(now).ok()
}

/// Reads a response to its end, so that its connection can be reused. False: the connection broke before the announced
/// end.
async fn drain_response(mut response: Response) -> bool {
    let has_length = [CONTENT_LENGTH, TRANSFER_ENCODING].iter().any(|name| response.headers().contains_key(name));
    let mut read_bytes = 0;
    loop {
        // Cancel-safe: after a timeout the response is dropped.
        match timeout(WEBHOOK_BODY_READ_TIMEOUT, response.chunk()).await {
            Ok(Ok(Some(chunk))) if read_bytes <= RESPONSE_DRAIN_BYTES_MAX => read_bytes += chunk.len(),
            Ok(Err(err)) if !err.is_timeout() => return !has_length,
            // The end, a very long response, or a backend that never ends its responses.
            _ => return true,
        }
    }
}

#[cfg(test)]
mod tests;
