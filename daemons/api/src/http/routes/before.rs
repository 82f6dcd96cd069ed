//! Middleware of all routes: metrics, CORS, admission, limits, deadline, thread (`docs/protocol/http.md` §2.4).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use wk_business::client::trust;
use wk_business::error::ApiError;
use wk_business::limits::{BODIES_BYTES_MAX, BODY_BYTES_MAX, REQUEST_DEADLINE, REQUESTS_MAX};
use wk_business::metrics::{ApiMetrics, Bound, Class};
use wk_business::room;

use super::{Api, LATE};
use crate::http::auth::is_probe;
use crate::http::status::Phase;
use crate::limits::{BODY_BYTES_USUAL, CLIENT_PATIENCE, REQUEST_DEADLINE_PER_MIB};

const ALLOW_HEADERS: &str = "Content-Type, Authorization, Content-Length, Accept-Encoding, X-CSRF-Token, token, accept, origin, \
                             Cache-Control, X-Requested-With, appid, noncestr, sign, timestamp";
const ALLOW_METHODS: &str = "POST, OPTIONS, GET, PUT,DELETE,PATCH";

const CONTENT_EPOCH: HeaderName = HeaderName::from_static("x-wk-content-epoch");

/// Frequent, cheap routes, which run on the current thread: moving them to another one would cost as much as the request. It also keeps messages in
/// the order in which they arrived.
const SMALL: [&str; 4] = ["/message/send", "/message/event", "/user/token", "/route"];

/// Routes that apps use when they are opened. They also run on the current thread, but leave it when an answer becomes large.
const MOSTLY_SMALL: [&str; 7] = [
    "/channel/messagesync",
    "/conversation/sync",
    "/conversations/clearUnread",
    "/conversations/delete",
    "/conversations/setUnread",
    "/message/sync",
    "/message/syncack",
];

/// Limits for requests in flight, shared by all. Above a limit the answer is 503.
#[derive(Debug, Clone)]
pub struct Bounds {
    requests: Arc<Semaphore>,
    /// Time that a request waits for a permit.
    patience: Duration,
    /// Bytes received so far for all large bodies of requests in flight.
    bodies: Arc<AtomicUsize>,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { requests: Arc::new(Semaphore::new(REQUESTS_MAX)), patience: Duration::ZERO, bodies: Arc::default() }
    }
}

impl Bounds {
    /// Limits for clients. Their requests wait for a permit, because after an outage all clients reconnect at once, and their SDKs give up after a
    /// few attempts.
    pub(super) fn of_clients() -> Self {
        Self { patience: CLIENT_PATIENCE, ..Self::default() }
    }

    /// Acquires a permit for a request. `None`: no permit became free in time.
    async fn place(&self) -> Option<SemaphorePermit<'_>> {
        match self.requests.try_acquire() {
            Err(_) if !self.patience.is_zero() => timeout(self.patience, self.requests.acquire()).await.ok()?.ok(),
            place => place.ok(),
        }
    }

    /// Number of requests in flight.
    pub fn requests(&self) -> usize {
        REQUESTS_MAX.saturating_sub(self.requests.available_permits())
    }
}

/// Memory for the body of one request. It is taken as the bytes arrive, and returned at the end of the request.
struct BodyRoom {
    all: Arc<AtomicUsize>,
    own: AtomicUsize,
    is_refused: AtomicBool,
}

impl BodyRoom {
    fn new(bounds: &Bounds) -> Arc<Self> {
        Arc::new(Self { all: Arc::clone(&bounds.bodies), own: AtomicUsize::new(0), is_refused: AtomicBool::new(false) })
    }

    /// Counts received bytes. Bytes beyond [`BODY_BYTES_MAX`] are not kept, so they are not counted.
    fn take(&self, bytes: usize) -> io::Result<()> {
        let bytes = bytes.min(BODY_BYTES_MAX.saturating_sub(self.own.load(Ordering::Relaxed)));
        self.own.fetch_add(bytes, Ordering::Relaxed);
        if self.all.fetch_add(bytes, Ordering::Relaxed) + bytes <= BODIES_BYTES_MAX {
            return Ok(());
        }
        self.is_refused.store(true, Ordering::Relaxed);
        Err(io::ErrorKind::OutOfMemory.into())
    }

    /// Wraps the body, so that it ends with an error when there is no memory for it.
    fn count(self: &Arc<Self>, request: Request) -> Request {
        let room = Arc::clone(self);
        let count = move |part: Result<axum::body::Bytes, axum::Error>| {
            let part = part?;
            room.take(part.len()).map_err(axum::Error::new)?;
            Ok::<_, axum::Error>(part)
        };
        request.map(|body| Body::from_stream(body.into_data_stream().map(count)))
    }
}

impl Drop for BodyRoom {
    fn drop(&mut self) {
        self.all.fetch_sub(*self.own.get_mut(), Ordering::Relaxed);
    }
}

/// Counts every answer and measures its time.
pub(super) async fn measure(State(metrics): State<Arc<ApiMetrics>>, request: Request, next: Next) -> Response {
    let started = Instant::now();
    let response = next.run(request).await;
    metrics.request_seconds.observe(started.elapsed().as_secs_f64());
    metrics.answered(match response.status() {
        StatusCode::UNAUTHORIZED => Class::Unauthorized,
        StatusCode::SERVICE_UNAVAILABLE => Class::Unavailable,
        status if status.is_client_error() => Class::Refused,
        status if status.is_server_error() => Class::Failed,
        _ => Class::Ok,
    });
    response
}

/// Answers `OPTIONS` before the token is checked, and adds the CORS headers to every answer.
pub(super) async fn cors(request: Request, next: Next) -> Response {
    let mut response = if request.method() == Method::OPTIONS { StatusCode::NO_CONTENT.into_response() } else { next.run(request).await };
    let headers = response.headers_mut();
    // Keep the headers that a plugin has set.
    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOW_HEADERS),
        (header::ACCESS_CONTROL_ALLOW_METHODS, ALLOW_METHODS),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Like [`within_bounds`], for a caller who is already authenticated. Probes always pass.
pub(super) async fn admit(api: State<Api>, request: Request, next: Next) -> Response {
    if is_probe(request.uri().path()) {
        return next.run(request).await;
    }
    trust(request.extensions());
    within_bounds(api, request, next).await
}

/// Accepts a request while the node is admitted and the limits allow it, and ends it at its deadline.
pub(super) async fn within_bounds(State(api): State<Api>, request: Request, next: Next) -> Response {
    let refuse = |bound, text| {
        api.metrics.refused(bound);
        ApiError::Unavailable(text).into_response()
    };
    let Some(_request) = api.bounds.place().await else { return refuse(Bound::Requests, "too many requests") };
    // Check this after the wait, so that a stopping process refuses the requests that have waited.
    match api.gate.phase() {
        Phase::Open => {}
        Phase::Starting => return refuse(Bound::Starting, "server is starting"),
        Phase::Quiescing => return refuse(Bound::Quiescing, "server is stopping"),
    }
    let announced = announced(&request);
    let room = (announced > BODY_BYTES_USUAL).then(|| BodyRoom::new(&api.bounds));
    let request = match &room {
        Some(room) => room.count(request),
        None => request,
    };
    api.metrics.requests_in_flight.inc();
    let answered = timeout(deadline(announced), next.run(request)).await;
    api.metrics.requests_in_flight.dec();
    if room.is_some_and(|room| room.is_refused.load(Ordering::Relaxed)) {
        return refuse(Bound::Bodies, "too many large requests");
    }
    // COMPAT: every internal failure of a business route is a 400. Clients get a 503, because they retry only after this status.
    answered
        .unwrap_or_else(|_| if api.bounds.patience.is_zero() { ApiError::text(LATE) } else { ApiError::Unavailable(LATE) }.into_response())
}

/// Runs requests that may take long on other threads, so that they do not block the thread with the sockets and links. Their answers have a header
/// with the content epoch, by which clients detect that a backup was restored.
pub(super) async fn beside(State(api): State<Api>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if SMALL.contains(&path) || is_probe(path) {
        return next.run(request).await;
    }
    let is_mostly_small = MOSTLY_SMALL.contains(&path);
    let answer = room::scope(next.run(request));
    let answered = if is_mostly_small { api.threads.begin_here(answer).await } else { api.threads.run(answer).await };
    let mut response = answered.unwrap_or_else(|_| ApiError::Unavailable("server is stopping").into_response());
    let headers = response.headers_mut();
    headers.insert(CONTENT_EPOCH, HeaderValue::from(api.node.content_epoch()));
    // Let web pages of other origins read this header.
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("X-WK-Content-Epoch"));
    response
}

/// Returns the timeout of a request with a body of this size.
fn deadline(announced: usize) -> Duration {
    REQUEST_DEADLINE + REQUEST_DEADLINE_PER_MIB * u32::try_from(announced >> 20).unwrap_or(u32::MAX)
}

/// Returns the largest size that the body may have. Unit: bytes.
fn announced(request: &Request) -> usize {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse().ok());
    match length {
        None if request.body().is_end_stream() => 0,
        length => length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_of_clients_wait_for_a_place_and_others_do_not() {
        let (backends, clients) = (Bounds::default(), Bounds::of_clients());
        let all = u32::try_from(REQUESTS_MAX).unwrap();
        let (_others, held) = (backends.requests.acquire_many(all).await, clients.requests.acquire_many(all).await.unwrap());
        let now = tokio::time::Instant::now();
        assert!(backends.place().await.is_none() && now.elapsed().is_zero());
        assert!(clients.place().await.is_none() && now.elapsed() >= CLIENT_PATIENCE);
        let free = async {
            tokio::time::sleep(CLIENT_PATIENCE / 2).await;
            drop(held);
        };
        assert!(tokio::join!(clients.place(), free).0.is_some());
    }

    #[test]
    fn a_list_of_members_has_time_by_its_size() {
        let post =
            |bytes: usize| Request::post("/").header(header::CONTENT_LENGTH, bytes).body(axum::body::Body::empty()).expect("a request");
        for (bytes, seconds) in [(0, 30), (1 << 10, 30), (5 << 20, 180), (BODY_BYTES_MAX, 270)] {
            assert_eq!(deadline(announced(&post(bytes))).as_secs(), seconds, "{bytes}");
        }
    }
}
