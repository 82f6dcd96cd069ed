//! Requests to the old server. A failed request is retried, and each failure lowers the number of parallel requests. If
//! the server does not answer for [`IMPORT_RETRY_TIMEOUT`], the run ends.

use std::time::Duration;

use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, DATE, LOCATION};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Method, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use wk_backends::limits::WEBHOOK_DIAL_TIMEOUT;
use wk_backends::webhook::sender;
use wk_business::limits::INLINE_BODY_BYTES_MAX;
use wk_config::Secret;

use super::concurrency::AdaptiveLimiter;
use super::progress::Progress;
use super::responses::{ListEntry, ListPage};
use crate::limits::{
    IMPORT_ATTEMPTS_MAX, IMPORT_BACKOFF, IMPORT_PAGE_SIZE, IMPORT_REQUEST_TIMEOUT, IMPORT_RESPONSE_BYTES_MAX,
    IMPORT_RETRY_TIMEOUT,
};

/// Failed request to the old server.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceError {
    /// The server has not answered for too long.
    #[error("the old server does not respond: {0}")]
    Unresponsive(String),
    /// Status 401.
    #[error("the old server refuses the token")]
    Unauthorized,
    /// Status 404.
    #[error("the old server does not know {0}")]
    NotFound(String),
    /// A redirect to the same route at another address.
    #[error("the old server has moved: wkctl import {0}")]
    Moved(String),
    /// The server always answers this request with an error, but it answers others.
    #[error("the old server answers {request} with {status}{colon}{text}",
        colon = if text.is_empty() { "" } else { ": " })]
    Refused {
        /// Method and path.
        request: String,
        /// HTTP status.
        status: u16,
        /// Error text of the response.
        text: String,
    },
    /// The response is larger than its limit.
    #[error("the answer to {0} is too large")]
    TooLarge(String),
    /// The server returns the same page of a list for every position.
    #[error("the old server repeats a part of {0} endlessly: is there a cache in front of it?")]
    RepeatedPage(String),
    /// The response has another form than expected.
    #[error("the answer to {0} is not that of an original 2.2: {1}")]
    UnexpectedFormat(String, serde_json::Error),
    /// The HTTP client cannot be created.
    #[error(
        "no HTTP client; an address with https needs the CA certificates of the system (Debian package ca-certificates)"
    )]
    Client(#[source] reqwest::Error),
}

/// Result of one attempt.
enum AttemptResult {
    Success(Vec<u8>),
    /// Permanent failure.
    Failed(SourceError),
    /// Temporary failure: status (0: none) and a text.
    Retry(u16, String),
}

/// A request.
#[derive(Debug, Clone)]
struct SourceRequest {
    method: Method,
    url: Url,
    /// JSON; empty: none.
    body: String,
    bytes_max: usize,
}

impl SourceRequest {
    /// Method and path, for error texts.
    fn describe(&self) -> String {
        format!("{} {}", self.method, self.url.path())
    }
}

/// Client of the old server.
#[derive(Debug)]
pub(super) struct Source {
    client: Client,
    base_url: Url,
    token: Secret,
    /// Limits parallel requests.
    limiter: AdaptiveLimiter,
    /// Time of the last successful response.
    last_success: Mutex<Instant>,
    /// Milliseconds by which the clock of the old server is ahead, from its last response.
    clock_skew_ms: Mutex<i64>,
    retry_timeout: Duration,
    progress: Progress,
}

impl Source {
    /// `concurrency`: maximum number of parallel requests.
    ///
    /// # Errors
    /// [`SourceError::Client`].
    pub(super) fn new(
        base_url: Url,
        token: Secret,
        concurrency: usize,
        progress: Progress,
    ) -> Result<Self, SourceError> {
        let client = sender::build_client(&[base_url.as_str()], client_builder).map_err(SourceError::Client)?;
        let limiter = AdaptiveLimiter::new(concurrency);
        let last_success = Mutex::new(Instant::now());
        Ok(Self {
            client,
            base_url,
            token,
            limiter,
            last_success,
            clock_skew_ms: Mutex::default(),
            retry_timeout: IMPORT_RETRY_TIMEOUT,
            progress,
        })
    }

    /// Sets how long requests are retried. Used to fail early while an operator waits for the response.
    pub(super) fn with_retry_timeout(self, retry_timeout: Duration) -> Self {
        Self { retry_timeout, ..self }
    }

    /// Whether the old server needs a token.
    pub(super) fn has_token(&self) -> bool {
        !self.token.is_empty()
    }

    /// Milliseconds by which the old server's clock is ahead of ours, accurate to a second.
    pub(super) fn clock_skew_ms(&self) -> i64 {
        *self.clock_skew_ms.lock()
    }

    /// `GET`. The parts of the path are encoded.
    pub(super) async fn get<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> Result<T, SourceError> {
        self.send_with_retries(&self.build_request(Method::GET, path, query)).await
    }

    /// `POST` with a JSON body. `bytes_max`: maximum size of the response.
    pub(super) async fn post<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        body: &Value,
        bytes_max: usize,
    ) -> Result<T, SourceError> {
        self.send_with_retries(&SourceRequest {
            body: body.to_string(),
            bytes_max,
            ..self.build_request(Method::POST, path, &[])
        })
        .await
    }

    fn build_request(&self, method: Method, path: &[&str], query: &[(&str, &str)]) -> SourceRequest {
        let mut url = self.base_url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        SourceRequest { method, url, body: String::new(), bytes_max: IMPORT_RESPONSE_BYTES_MAX }
    }

    /// Retries a request until it succeeds, fails permanently, or the server is silent for too long.
    async fn send_with_retries<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &SourceRequest,
    ) -> Result<T, SourceError> {
        let started = Instant::now();
        let mut failures = 0;
        loop {
            let permit = self.limiter.acquire().await;
            let (status, text) = match self.attempt(request).await {
                AttemptResult::Success(bytes) => {
                    permit.record_success();
                    self.progress.set_problem(String::new());
                    return parse_json(bytes)
                        .await
                        .map_err(|err| SourceError::UnexpectedFormat(request.describe(), err));
                }
                AttemptResult::Failed(err) => return Err(err),
                AttemptResult::Retry(status, text) => (status, text),
            };
            permit.record_failure();
            failures += 1;
            let last_success = *self.last_success.lock();
            if last_success.elapsed() > self.retry_timeout && started.elapsed() > self.retry_timeout {
                return Err(SourceError::Unresponsive(if status > 0 {
                    format!("{} answers {status} {text}", request.describe())
                } else {
                    text
                }));
            }
            // Other requests succeed, so this one fails permanently.
            if status > 0 && failures >= IMPORT_ATTEMPTS_MAX && (last_success > started || self.is_healthy().await) {
                return Err(SourceError::Refused { request: request.describe(), status, text });
            }
            self.progress.set_problem(format!("the old server does not answer {}: {text}", request.describe()));
            sleep(IMPORT_BACKOFF.delay_after(failures).min(self.retry_timeout)).await;
        }
    }

    /// Whether the old server answers a request that cannot fail on a healthy server.
    async fn is_healthy(&self) -> bool {
        !matches!(
            self.attempt(&self.build_request(Method::GET, &["cluster", "allslot"], &[])).await,
            AttemptResult::Retry(..)
        )
    }

    async fn attempt(&self, source_request: &SourceRequest) -> AttemptResult {
        let mut request = self.client.request(source_request.method.clone(), source_request.url.clone());
        if !self.token.is_empty() {
            request = request.header("token", self.token.expose());
        }
        if !source_request.body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json").body(source_request.body.clone());
        }
        let mut response = match request.send().await {
            Ok(response) => response,
            Err(err) => return AttemptResult::Retry(0, root_cause(&err.without_url())),
        };
        let status = response.status();
        let new_base = self.redirect_base(source_request, &response);
        let date = response.headers().get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let mut body = Vec::new();
        loop {
            match response.chunk().await {
                Ok(Some(chunk)) if body.len() + chunk.len() > source_request.bytes_max => {
                    return AttemptResult::Failed(SourceError::TooLarge(source_request.describe()));
                }
                Ok(Some(chunk)) => body.extend_from_slice(&chunk),
                Ok(None) => break,
                Err(err) => return AttemptResult::Retry(0, root_cause(&err.without_url())),
            }
        }
        match status {
            StatusCode::OK => {
                *self.last_success.lock() = Instant::now();
                let remote_time = date.and_then(|date| date.duration_since(std::time::UNIX_EPOCH).ok());
                if let Some(remote_time) =
                    remote_time.and_then(|remote_time| i64::try_from(remote_time.as_millis()).ok())
                {
                    *self.clock_skew_ms.lock() = remote_time - wk_os::clock::unix_ms();
                }
                AttemptResult::Success(body)
            }
            StatusCode::UNAUTHORIZED => AttemptResult::Failed(SourceError::Unauthorized),
            StatusCode::NOT_FOUND => AttemptResult::Failed(SourceError::NotFound(source_request.describe())),
            status if status.is_redirection() => AttemptResult::Failed(
                new_base.map_or_else(|| SourceError::NotFound(source_request.describe()), SourceError::Moved),
            ),
            // COMPAT: the original answers every failure with 400, also internal ones.
            _ => AttemptResult::Retry(status.as_u16(), error_text(&body)),
        }
    }

    /// Returns the new address of the server, if a redirect leads to the same route there. `None`:
    /// it leads to something else, such as a sign-in page.
    fn redirect_base(&self, request: &SourceRequest, response: &Response) -> Option<String> {
        let location = request.url.join(response.headers().get(LOCATION)?.to_str().ok()?).ok()?;
        let route = request.url.path().strip_prefix(self.base_url.path().trim_end_matches('/'))?;
        Some(format!("{}{}", wk_config::SecretUrl::from(location.as_str()), location.path().strip_suffix(route)?))
    }

    /// Reads the next page of a list that is sorted newest first. `None`: the list has ended. `position`: end of the
    /// previous page.
    pub(super) async fn next_page<T: ListEntry + DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        position: &mut ListPosition,
    ) -> Result<Option<Vec<T>>, SourceError> {
        loop {
            if position.is_exhausted {
                return Ok(None);
            }
            let limit = IMPORT_PAGE_SIZE.to_string();
            let offset = position.next_offset().to_string();
            let page: ListPage<T> = self.get(path, &[("limit", &limit), ("offset_created_at", &offset)]).await?;
            if let Some(entries) = position.advance(page) {
                return Ok(Some(entries));
            }
            if position.is_stuck {
                return Err(SourceError::RepeatedPage(self.build_request(Method::GET, path, &[]).describe()));
            }
        }
    }
}

/// Redirects are not followed. They would send the token to another host, and change each POST to a GET.
fn client_builder() -> ClientBuilder {
    let builder = Client::builder().connect_timeout(WEBHOOK_DIAL_TIMEOUT).timeout(IMPORT_REQUEST_TIMEOUT);
    builder.redirect(Policy::none()).no_proxy()
}

/// Position in a list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ListPosition {
    /// Time of the last entry; 0: nothing was read. Unit: ns since 1970.
    pub(super) created_at: i64,
    /// Entries with the time `created_at` that were read.
    boundary_keys: Vec<(String, u64)>,
    /// All entries with the time `created_at` were read.
    is_boundary_done: bool,
    /// The next page was requested, but had nothing new.
    is_stuck: bool,
    is_exhausted: bool,
}

impl ListPosition {
    /// Position after all entries with this time.
    pub(super) fn after(created_at: i64) -> Self {
        Self { created_at, is_boundary_done: true, ..Self::default() }
    }

    /// Value for `offset_created_at`: the next page has only entries older than this; 0 for the first page. Entries
    /// with equal times may be split over two pages, so the time of the last entry is included once more.
    fn next_offset(&self) -> i64 {
        if self.created_at == 0 { 0 } else { self.created_at + i64::from(!self.is_boundary_done) }
    }

    /// Returns the new entries in a page of the list. `None`: there are none, so another page has to be requested.
    fn advance<T: ListEntry>(&mut self, page: ListPage<T>) -> Option<Vec<T>> {
        let owned_key = |entry: &T| (entry.key().0.to_owned(), entry.key().1);
        let previous_time = self.created_at;
        let offset = self.next_offset();
        let page_len = page.data.len();
        let mut entries = page.data;
        // An empty list may have one entry with only zeros.
        entries.retain(|entry| {
            let is_duplicate = entry.created_at() == previous_time && self.boundary_keys.contains(&owned_key(entry));
            let is_in_range = offset == 0 || entry.created_at() < offset;
            is_in_range && !is_duplicate && !entry.key().0.is_empty()
        });
        self.is_exhausted = page.more == 0 || page_len == 0;
        let Some(last_time) = entries.last().map(ListEntry::created_at) else {
            self.is_stuck = std::mem::replace(&mut self.is_boundary_done, true) && !self.is_exhausted;
            return None;
        };
        if last_time <= 0 {
            self.is_exhausted = true;
        }
        if last_time != previous_time {
            self.boundary_keys.clear();
        }
        self.boundary_keys.extend(entries.iter().filter(|entry| entry.created_at() == last_time).map(owned_key));
        (self.created_at, self.is_boundary_done) = (last_time, false);
        Some(entries)
    }
}

/// Parses a response. A large one is parsed in a blocking task, so that it does not delay other work of this process.
async fn parse_json<T: DeserializeOwned + Send + 'static>(bytes: Vec<u8>) -> Result<T, serde_json::Error> {
    if bytes.len() <= INLINE_BODY_BYTES_MAX {
        return serde_json::from_slice(&bytes);
    }
    let task = tokio::task::spawn_blocking(move || serde_json::from_slice(&bytes));
    task.await.unwrap_or_else(|err| Err(serde::de::Error::custom(err)))
}

/// Text of the last cause, which is the most precise: "Connection refused".
fn root_cause(err: &reqwest::Error) -> String {
    std::iter::successors(Some(err as &dyn std::error::Error), |err| err.source())
        .last()
        .map(ToString::to_string)
        .unwrap_or_default()
}

/// Error text of a response.
fn error_text(body: &[u8]) -> String {
    let msg = serde_json::from_slice::<Value>(body).ok().and_then(|body| body.get("msg")?.as_str().map(str::to_owned));
    msg.unwrap_or_else(|| String::from_utf8_lossy(body).chars().take(200).collect())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use axum::Router;
    use axum::http::Uri;
    use axum::response::Redirect;
    use tokio::net::TcpListener;
    use wk_testkit::original::FakeOriginal;

    use super::super::responses::User;
    use super::*;

    fn page(entries: &[(&str, i64)], more: u8) -> ListPage<User> {
        ListPage {
            data: entries
                .iter()
                .map(|(uid, created_at)| User { uid: (*uid).to_owned(), created_at: *created_at })
                .collect(),
            more,
        }
    }

    fn uids(entries: Option<Vec<User>>) -> Vec<String> {
        entries.unwrap_or_default().into_iter().map(|user| user.uid).collect()
    }

    #[test]
    fn equal_timestamps_across_a_page_boundary_are_read_once() {
        let mut position = ListPosition::default();
        assert_eq!(uids(position.advance(page(&[("a", 9), ("b", 7)], 1))), ["a", "b"]);
        assert_eq!((position.created_at, position.is_boundary_done), (7, false));
        assert_eq!(uids(position.advance(page(&[("b", 7), ("c", 7)], 1))), ["c"]);
        assert!(position.advance(page(&[("b", 7), ("c", 7)], 1)).is_none(), "the next request skips that time");
        assert!(position.is_boundary_done, "the next request skips that time");
        assert!(!position.is_exhausted, "the next request skips that time");
        assert_eq!(uids(position.advance(page(&[("d", 5)], 0))), ["d"]);
        assert!(position.is_exhausted);
    }

    #[tokio::test]
    async fn endlessly_repeated_page_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = super::super::address::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let fixed_page = || ready(r#"{"data":[{"uid":"a","created_at":9},{"uid":"b","created_at":7}],"more":1}"#);
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(fixed_page)).await });
        let source = Source::new(base, Secret::new(""), 1, Progress::default()).unwrap();
        let mut position = ListPosition::default();
        assert_eq!(uids(source.next_page::<User>(&["cluster", "users"], &mut position).await.unwrap()), ["a", "b"]);
        let err = source.next_page::<User>(&["cluster", "users"], &mut position).await.unwrap_err();
        assert!(err.to_string().starts_with("the old server repeats a part of GET /cluster/users"), "{err}");
    }

    #[test]
    fn empty_list_ends_paging() {
        for empty in [page(&[], 1), page(&[("", 0)], 0)] {
            let mut position = ListPosition::default();
            assert!(position.advance(empty).is_none());
            assert!(position.is_exhausted);
        }
    }

    #[tokio::test]
    async fn redirect_is_reported_and_not_followed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = super::super::address::parse(&format!("http://{}/im", listener.local_addr().unwrap())).unwrap();
        let redirect = |uri: Uri| {
            let location = if uri.path() == "/im/varz" {
                "/login".to_owned()
            } else {
                format!("https://127.0.0.1:1{}", uri.path())
            };
            ready(Redirect::permanent(&location))
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(redirect)).await });
        let source = Source::new(base, Secret::new("secret"), 1, Progress::default()).unwrap();
        let err = source.get::<Value>(&["cluster", "nodes"], &[]).await.unwrap_err();
        assert_eq!(err.to_string(), "the old server has moved: wkctl import https://127.0.0.1:1/im");
        let other = source.get::<Value>(&["varz"], &[]).await.unwrap_err();
        assert_eq!(other.to_string(), "the old server does not know GET /im/varz");
    }

    #[tokio::test]
    async fn paging_completes_despite_failed_requests() {
        let original = FakeOriginal::start("").await.unwrap();
        original.fail_every(2);
        let url = super::super::address::parse(&original.url()).unwrap();
        let source = Source::new(url, Secret::new(""), 4, Progress::default()).unwrap();
        let mut position = ListPosition::default();
        let mut found = Vec::new();
        while let Some(users) = source.next_page::<User>(&["cluster", "users"], &mut position).await.unwrap() {
            found.extend(users.into_iter().map(|user| user.uid));
        }
        let expected: Vec<String> = original.data()["users"]
            .as_array()
            .unwrap()
            .iter()
            .map(|user| user["uid"].as_str().unwrap().to_owned())
            .collect();
        assert_eq!(found, expected);
        assert!(source.clock_skew_ms().abs() < 5_000);
    }
}
