//! Requests to the old server. A failed request is retried, and each failure lowers the number of parallel requests. If the server does not answer
//! for [`IMPORT_PATIENCE`], the run ends.

use std::time::Duration;

use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, DATE, LOCATION};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use wk_backends::limits::WEBHOOK_DIAL_TIMEOUT;
use wk_backends::webhook::sender;
use wk_business::limits::BODY_BYTES_BESIDE;
use wk_business::text::without_secrets;
use wk_config::Secret;

use super::answers::{ListPage, Listed};
use super::progress::Progress;
use super::turns::Turns;
use crate::limits::{
    IMPORT_ANSWER_BYTES_MAX, IMPORT_ATTEMPTS, IMPORT_PAGE, IMPORT_PATIENCE, IMPORT_PAUSE_MAX, IMPORT_PAUSE_MIN, IMPORT_REQUEST_DEADLINE,
};

/// Failed request to the old server.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceError {
    /// The server has not answered for too long.
    #[error("the old server is silent: {0}")]
    Silent(String),
    /// Status 401.
    #[error("the old server refuses the token")]
    Token,
    /// Status 404.
    #[error("the old server does not know {0}")]
    Missing(String),
    /// A redirect to the same route at another address.
    #[error("the old server has moved: wkctl import {0}")]
    Moved(String),
    /// The server always answers this request with an error, but it answers others.
    #[error("the old server answers {asked} with {status}{colon}{text}", colon = if text.is_empty() { "" } else { ": " })]
    Refused {
        /// Method and path.
        asked: String,
        /// HTTP status.
        status: u16,
        /// Error text of the answer.
        text: String,
    },
    /// The answer is larger than its limit.
    #[error("the answer to {0} is too large")]
    TooLarge(String),
    /// The server returns the same part of a list for every position.
    #[error("the old server repeats a part of {0} endlessly: is there a cache in front of it?")]
    Repeats(String),
    /// The answer has another form than expected.
    #[error("the answer to {0} is not that of an original 2.2: {1}")]
    Strange(String, serde_json::Error),
    /// The HTTP client cannot be created.
    #[error("no HTTP client; an address with https needs the CA certificates of the system (Debian package ca-certificates)")]
    Client(#[source] reqwest::Error),
}

/// Result of one attempt.
enum Tried {
    Answer(Vec<u8>),
    /// Permanent failure.
    Failed(SourceError),
    /// Temporary failure: status (0: none) and a text.
    Again(u16, String),
}

/// A request.
#[derive(Debug, Clone)]
struct Ask {
    method: Method,
    url: Url,
    /// JSON; empty: none.
    body: String,
    bytes_max: usize,
}

impl Ask {
    /// Method and path, for error texts.
    fn name(&self) -> String {
        format!("{} {}", self.method, self.url.path())
    }
}

/// Client of the old server.
#[derive(Debug)]
pub(super) struct Source {
    client: Client,
    base: Url,
    token: Secret,
    /// Limits parallel requests.
    turns: Turns,
    /// Time of the last successful answer.
    heard: Mutex<Instant>,
    /// Milliseconds by which the clock of the old server is ahead, from its last answer.
    ahead_ms: Mutex<i64>,
    patience: Duration,
    progress: Progress,
}

impl Source {
    /// `parallel`: maximum number of parallel requests.
    ///
    /// # Errors
    /// [`SourceError::Client`].
    pub(super) fn new(base: Url, token: Secret, parallel: usize, progress: Progress) -> Result<Self, SourceError> {
        // Redirects are not followed. They would send the token to another host, and change each POST to a GET.
        let builder = || {
            let builder = Client::builder().connect_timeout(WEBHOOK_DIAL_TIMEOUT).timeout(IMPORT_REQUEST_DEADLINE);
            builder.redirect(Policy::none()).no_proxy()
        };
        let client = sender::build(&[base.as_str()], builder).map_err(SourceError::Client)?;
        let (turns, heard) = (Turns::new(parallel), Mutex::new(Instant::now()));
        Ok(Self { client, base, token, turns, heard, ahead_ms: Mutex::default(), patience: IMPORT_PATIENCE, progress })
    }

    /// Sets how long requests are retried. Used to fail early while an operator waits for the answer.
    pub(super) fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Whether the old server needs a token.
    pub(super) fn wants_token(&self) -> bool {
        !self.token.is_empty()
    }

    /// Milliseconds by which the old server's clock is ahead of ours, accurate to a second.
    pub(super) fn ahead_ms(&self) -> i64 {
        *self.ahead_ms.lock()
    }

    /// `GET`. The parts of the path are encoded.
    pub(super) async fn get<T: DeserializeOwned + Send + 'static>(&self, path: &[&str], query: &[(&str, &str)]) -> Result<T, SourceError> {
        self.ask(&self.request(Method::GET, path, query)).await
    }

    /// `POST` with a JSON body. `bytes_max`: maximum size of the answer.
    pub(super) async fn post<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        body: &Value,
        bytes_max: usize,
    ) -> Result<T, SourceError> {
        self.ask(&Ask { body: body.to_string(), bytes_max, ..self.request(Method::POST, path, &[]) }).await
    }

    fn request(&self, method: Method, path: &[&str], query: &[(&str, &str)]) -> Ask {
        let mut url = self.base.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        Ask { method, url, body: String::new(), bytes_max: IMPORT_ANSWER_BYTES_MAX }
    }

    /// Retries a request until it succeeds, fails permanently, or the server is silent for too long.
    async fn ask<T: DeserializeOwned + Send + 'static>(&self, ask: &Ask) -> Result<T, SourceError> {
        let first = Instant::now();
        let mut pause = IMPORT_PAUSE_MIN;
        let mut failures = 0;
        loop {
            let turn = self.turns.take().await;
            let (status, text) = match self.attempt(ask).await {
                Tried::Answer(bytes) => {
                    turn.went_well();
                    self.progress.trouble(String::new());
                    return read(bytes).await.map_err(|err| SourceError::Strange(ask.name(), err));
                }
                Tried::Failed(err) => return Err(err),
                Tried::Again(status, text) => (status, text),
            };
            turn.failed();
            failures += 1;
            let heard = *self.heard.lock();
            if heard.elapsed() > self.patience && first.elapsed() > self.patience {
                return Err(SourceError::Silent(if status > 0 { format!("{} answers {status} {text}", ask.name()) } else { text }));
            }
            // Other requests succeed, so this one fails permanently.
            if status > 0 && failures >= IMPORT_ATTEMPTS && (heard > first || self.is_well().await) {
                return Err(SourceError::Refused { asked: ask.name(), status, text });
            }
            self.progress.trouble(format!("the old server does not answer {}: {text}", ask.name()));
            sleep(pause.min(self.patience)).await;
            pause = (pause * 2).min(IMPORT_PAUSE_MAX);
        }
    }

    /// Whether the old server answers a request that cannot fail on a healthy server.
    async fn is_well(&self) -> bool {
        !matches!(self.attempt(&self.request(Method::GET, &["cluster", "allslot"], &[])).await, Tried::Again(..))
    }

    async fn attempt(&self, ask: &Ask) -> Tried {
        let mut request = self.client.request(ask.method.clone(), ask.url.clone());
        if !self.token.is_empty() {
            request = request.header("token", self.token.expose());
        }
        if !ask.body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json").body(ask.body.clone());
        }
        let mut answer = match request.send().await {
            Ok(answer) => answer,
            Err(err) => return Tried::Again(0, cause(&err.without_url())),
        };
        let (status, moved) = (answer.status(), self.moved(ask, &answer));
        let date = answer.headers().get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let mut body = Vec::new();
        loop {
            match answer.chunk().await {
                Ok(Some(chunk)) if body.len() + chunk.len() > ask.bytes_max => return Tried::Failed(SourceError::TooLarge(ask.name())),
                Ok(Some(chunk)) => body.extend_from_slice(&chunk),
                Ok(None) => break,
                Err(err) => return Tried::Again(0, cause(&err.without_url())),
            }
        }
        match status {
            StatusCode::OK => {
                *self.heard.lock() = Instant::now();
                let theirs = date.and_then(|date| date.duration_since(std::time::UNIX_EPOCH).ok());
                if let Some(theirs) = theirs.and_then(|theirs| i64::try_from(theirs.as_millis()).ok()) {
                    *self.ahead_ms.lock() = theirs - wk_rpc::clock::unix_ms();
                }
                Tried::Answer(body)
            }
            StatusCode::UNAUTHORIZED => Tried::Failed(SourceError::Token),
            StatusCode::NOT_FOUND => Tried::Failed(SourceError::Missing(ask.name())),
            status if status.is_redirection() => Tried::Failed(moved.map_or_else(|| SourceError::Missing(ask.name()), SourceError::Moved)),
            // COMPAT: the original answers every failure with 400, also internal ones.
            _ => Tried::Again(status.as_u16(), said(&body)),
        }
    }

    /// Returns the new address of the server, if a redirect leads to the same route there. `None`:
    /// it leads to something else, such as a sign-in page.
    fn moved(&self, ask: &Ask, answer: &Response) -> Option<String> {
        let to = ask.url.join(answer.headers().get(LOCATION)?.to_str().ok()?).ok()?;
        let route = ask.url.path().strip_prefix(self.base.path().trim_end_matches('/'))?;
        without_secrets(to.as_str()).strip_suffix(route).map(str::to_owned)
    }

    /// Reads the next part of a list that is sorted newest first. `None`: the list has ended. `place`: end of the previous part.
    pub(super) async fn next<T: Listed + DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        place: &mut ListPosition,
    ) -> Result<Option<Vec<T>>, SourceError> {
        loop {
            if place.ended {
                return Ok(None);
            }
            let (limit, from) = (IMPORT_PAGE.to_string(), place.from().to_string());
            let page: ListPage<T> = self.get(path, &[("limit", &limit), ("offset_created_at", &from)]).await?;
            if let Some(entries) = place.follow(page) {
                return Ok(Some(entries));
            }
            if place.repeats {
                return Err(SourceError::Repeats(self.request(Method::GET, path, &[]).name()));
            }
        }
    }
}

/// Position in a list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ListPosition {
    /// Time of the last entry; 0: nothing was read. Unit: ns since 1970.
    pub(super) created_at: i64,
    /// Entries with the time `created_at` that were read.
    edge: Vec<(String, u64)>,
    /// All entries with the time `created_at` were read.
    passes: bool,
    /// The next part was requested, but had nothing new.
    repeats: bool,
    ended: bool,
}

impl ListPosition {
    /// Position after all entries with this time.
    pub(super) fn behind(created_at: i64) -> Self {
        Self { created_at, passes: true, ..Self::default() }
    }

    /// Value for `offset_created_at`: the next part has only entries older than this; 0 for the first part. Entries with equal times may be split
    /// over two parts, so the time of the last entry is included once more.
    fn from(&self) -> i64 {
        if self.created_at == 0 { 0 } else { self.created_at + i64::from(!self.passes) }
    }

    /// Returns the new entries in a part of the list. `None`: there are none, so another part has to be requested.
    fn follow<T: Listed>(&mut self, page: ListPage<T>) -> Option<Vec<T>> {
        let owned = |entry: &T| (entry.name().0.to_owned(), entry.name().1);
        let before = self.created_at;
        let from = self.from();
        let all = page.data.len();
        let mut entries = page.data;
        // An empty list may have one entry with only zeros.
        entries.retain(|entry| {
            let was_there = entry.created_at() == before && self.edge.contains(&owned(entry));
            let is_asked = from == 0 || entry.created_at() < from;
            is_asked && !was_there && !entry.name().0.is_empty()
        });
        self.ended = page.more == 0 || all == 0;
        let Some(last) = entries.last().map(Listed::created_at) else {
            self.repeats = std::mem::replace(&mut self.passes, true) && !self.ended;
            return None;
        };
        if last <= 0 {
            self.ended = true;
        }
        if last != before {
            self.edge.clear();
        }
        self.edge.extend(entries.iter().filter(|entry| entry.created_at() == last).map(owned));
        (self.created_at, self.passes) = (last, false);
        Some(entries)
    }
}

/// Parses an answer. A large one is parsed in a blocking task, so that it does not delay other work of this process.
async fn read<T: DeserializeOwned + Send + 'static>(bytes: Vec<u8>) -> Result<T, serde_json::Error> {
    if bytes.len() <= BODY_BYTES_BESIDE {
        return serde_json::from_slice(&bytes);
    }
    let read = tokio::task::spawn_blocking(move || serde_json::from_slice(&bytes));
    read.await.unwrap_or_else(|err| Err(serde::de::Error::custom(err)))
}

/// Text of the last cause, which is the most precise: "Connection refused".
fn cause(err: &reqwest::Error) -> String {
    std::iter::successors(Some(err as &dyn std::error::Error), |err| err.source()).last().map(ToString::to_string).unwrap_or_default()
}

/// Error text of an answer.
fn said(body: &[u8]) -> String {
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
    use wk_testkit::original::Original;

    use super::super::answers::User;
    use super::*;

    fn page(entries: &[(&str, i64)], more: u8) -> ListPage<User> {
        ListPage { data: entries.iter().map(|(uid, created_at)| User { uid: (*uid).to_owned(), created_at: *created_at }).collect(), more }
    }

    fn uids(entries: Option<Vec<User>>) -> Vec<String> {
        entries.unwrap_or_default().into_iter().map(|user| user.uid).collect()
    }

    #[test]
    fn entries_of_one_moment_are_read_on_both_sides_of_a_border() {
        let mut place = ListPosition::default();
        assert_eq!(uids(place.follow(page(&[("a", 9), ("b", 7)], 1))), ["a", "b"]);
        assert_eq!((place.created_at, place.passes), (7, false));
        assert_eq!(uids(place.follow(page(&[("b", 7), ("c", 7)], 1))), ["c"]);
        assert!(place.follow(page(&[("b", 7), ("c", 7)], 1)).is_none() && place.passes && !place.ended, "the next request skips that time");
        assert_eq!(uids(place.follow(page(&[("d", 5)], 0))), ["d"]);
        assert!(place.ended);
    }

    #[tokio::test]
    async fn a_server_that_repeats_a_part_for_ever_is_named() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = super::super::address::read(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let same = || ready(r#"{"data":[{"uid":"a","created_at":9},{"uid":"b","created_at":7}],"more":1}"#);
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(same)).await });
        let source = Source::new(base, Secret::new(""), 1, Progress::default()).unwrap();
        let mut place = ListPosition::default();
        assert_eq!(uids(source.next::<User>(&["cluster", "users"], &mut place).await.unwrap()), ["a", "b"]);
        let repeats = source.next::<User>(&["cluster", "users"], &mut place).await.unwrap_err();
        assert!(repeats.to_string().starts_with("the old server repeats a part of GET /cluster/users"), "{repeats}");
    }

    #[test]
    fn a_list_without_entries_ends() {
        for nothing in [page(&[], 1), page(&[("", 0)], 0)] {
            let mut place = ListPosition::default();
            assert!(place.follow(nothing).is_none() && place.ended);
        }
    }

    #[tokio::test]
    async fn a_redirect_is_told_and_not_followed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = super::super::address::read(&format!("http://{}/im", listener.local_addr().unwrap())).unwrap();
        let elsewhere = |uri: Uri| {
            let to = if uri.path() == "/im/varz" { "/login".to_owned() } else { format!("https://127.0.0.1:1{}", uri.path()) };
            ready(Redirect::permanent(&to))
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(elsewhere)).await });
        let source = Source::new(base, Secret::new("secret"), 1, Progress::default()).unwrap();
        let moved = source.get::<Value>(&["cluster", "nodes"], &[]).await.unwrap_err();
        assert_eq!(moved.to_string(), "the old server has moved: wkctl import https://127.0.0.1:1/im");
        let other = source.get::<Value>(&["varz"], &[]).await.unwrap_err();
        assert_eq!(other.to_string(), "the old server does not know GET /im/varz");
    }

    #[tokio::test]
    async fn all_parts_of_a_list_come_though_requests_fail() {
        let old = Original::start("").await.unwrap();
        old.fail_each(2);
        let url = super::super::address::read(&old.address()).unwrap();
        let source = Source::new(url, Secret::new(""), 4, Progress::default()).unwrap();
        let (mut place, mut found) = (ListPosition::default(), Vec::new());
        while let Some(users) = source.next::<User>(&["cluster", "users"], &mut place).await.unwrap() {
            found.extend(users.into_iter().map(|user| user.uid));
        }
        let there: Vec<String> =
            old.data()["users"].as_array().unwrap().iter().map(|user| user["uid"].as_str().unwrap().to_owned()).collect();
        assert_eq!(found, there);
        assert!(source.ahead_ms().abs() < 5_000);
    }
}
