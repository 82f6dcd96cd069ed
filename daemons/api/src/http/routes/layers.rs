//! Middleware of all routes: metrics, CORS, admission, limits, deadline, thread (`docs/reference/http.md` §2.4).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use wk_business::client_info::mark_authenticated;
use wk_business::error::ApiError;
use wk_business::infra::memory_budget;
use wk_business::limits::{BODY_BUDGET_BYTES, BODY_BYTES_MAX, REQUEST_DEADLINE, REQUESTS_MAX};
use wk_business::metrics::{ApiMetrics, ResponseClass, UnavailableReason};
use wk_telemetry::IntGauge;

use super::policy::Thread;
use super::registry::policy_for;
use super::{Api, DEADLINE_EXCEEDED, audit};
use crate::http::auth::{authorize_backend, is_probe};
use crate::http::readiness::Phase;
use crate::limits::{CLIENT_PERMIT_TIMEOUT, REQUEST_DEADLINE_PER_MIB, SMALL_BODY_BYTES_MAX};

const ALLOW_HEADERS: &str = "Content-Type, Authorization, Content-Length, Accept-Encoding, X-CSRF-Token, token, \
                             accept, origin, Cache-Control, X-Requested-With, appid, noncestr, sign, timestamp";
const ALLOW_METHODS: &str = "POST, OPTIONS, GET, PUT,DELETE,PATCH";

const CONTENT_EPOCH: HeaderName = HeaderName::from_static("x-wk-content-epoch");

/// Limits for requests in flight, shared by all. Above a limit the answer is 503.
#[derive(Debug, Clone)]
pub struct RequestLimits {
    in_flight: Arc<Semaphore>,
    /// Separate permits for syncs, histories and unread counts, so that messages are not refused while these wait.
    syncs_in_flight: Arc<Semaphore>,
    /// Time that a request waits for a permit.
    permit_timeout: Duration,
    /// Bytes received so far for all large bodies of requests in flight.
    body_bytes: Arc<AtomicUsize>,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            in_flight: Arc::new(Semaphore::new(REQUESTS_MAX)),
            syncs_in_flight: Arc::new(Semaphore::new(REQUESTS_MAX)),
            permit_timeout: Duration::ZERO,
            body_bytes: Arc::default(),
        }
    }
}

impl RequestLimits {
    /// Limits for clients. Their requests wait for a permit, because after an outage all clients reconnect at once, and
    /// their SDKs give up after a few attempts.
    pub(super) fn for_clients() -> Self {
        Self { permit_timeout: CLIENT_PERMIT_TIMEOUT, ..Self::default() }
    }

    /// Acquires a permit for a request. `None`: no permit became free in time.
    async fn acquire(&self, path: &str) -> Option<SemaphorePermit<'_>> {
        let is_sync = path.starts_with("/conversation") || matches!(path, "/message/sync" | "/channel/messagesync");
        let permits = if is_sync { &self.syncs_in_flight } else { &self.in_flight };
        match permits.try_acquire() {
            Err(_) if !self.permit_timeout.is_zero() => {
                timeout(self.permit_timeout, permits.acquire()).await.ok()?.ok()
            }
            permit => permit.ok(),
        }
    }

    /// Number of requests in flight.
    pub fn in_flight(&self) -> usize {
        2 * REQUESTS_MAX - self.in_flight.available_permits() - self.syncs_in_flight.available_permits()
    }
}

/// Counts a request in a gauge until it ends. A request whose client has left ends by being dropped.
struct GaugeGuard<'a>(&'a IntGauge);

impl<'a> GaugeGuard<'a> {
    fn new(gauge: &'a IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Memory for the body of one request. It is taken as the bytes arrive, and returned at the end of the request.
struct BodyReservation {
    total_bytes: Arc<AtomicUsize>,
    reserved_bytes: AtomicUsize,
    is_refused: AtomicBool,
}

impl BodyReservation {
    fn new(limits: &RequestLimits) -> Arc<Self> {
        Arc::new(Self {
            total_bytes: Arc::clone(&limits.body_bytes),
            reserved_bytes: AtomicUsize::new(0),
            is_refused: AtomicBool::new(false),
        })
    }

    /// Counts received bytes. Bytes beyond [`BODY_BYTES_MAX`] are not kept, so they are not counted.
    fn reserve(&self, bytes: usize) -> io::Result<()> {
        let bytes = bytes.min(BODY_BYTES_MAX.saturating_sub(self.reserved_bytes.load(Ordering::Relaxed)));
        self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.total_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= BODY_BUDGET_BYTES.get() {
            return Ok(());
        }
        self.is_refused.store(true, Ordering::Relaxed);
        Err(io::ErrorKind::OutOfMemory.into())
    }

    /// Wraps the body, so that it ends with an error when there is no memory for it.
    fn track(self: &Arc<Self>, request: Request) -> Request {
        let reservation = Arc::clone(self);
        let reserve_chunk = move |chunk: Result<axum::body::Bytes, axum::Error>| {
            let chunk = chunk?;
            reservation.reserve(chunk.len()).map_err(axum::Error::new)?;
            Ok::<_, axum::Error>(chunk)
        };
        request.map(|body| Body::from_stream(body.into_data_stream().map(reserve_chunk)))
    }
}

impl Drop for BodyReservation {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(*self.reserved_bytes.get_mut(), Ordering::Relaxed);
    }
}

/// The whole middleware of the business port. It is one layer, because axum clones all inner layers for each layer
/// that a request passes.
///
/// From outside to inside: count and time → CORS (answers `OPTIONS`) → token → rights → audit log → admission and
/// limits → deadline → thread → route.
pub(super) async fn serve_backend(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let started = Instant::now();
    let response = match preflight_response(&request).or_else(|| authorize_backend(&api, &mut request)) {
        Some(response) => response,
        None => run_authorized(&api, request, |request| offload_to_pool(State(api.clone()), request, next)).await,
    };
    count_response(&api.metrics, started, &response);
    with_cors_headers(response)
}

/// Middleware for the requests of an authorized operator.
pub(super) async fn serve_operator(State(api): State<Api>, request: Request, next: Next) -> Response {
    run_authorized(&api, request, |request| next.run(request)).await
}

/// Middleware for the requests of an authenticated user.
pub(super) async fn limit_client(State(api): State<Api>, request: Request, next: Next) -> Response {
    enforce_limits(&api, request, |request| next.run(request)).await
}

/// Counts every answer and measures its time.
pub(super) async fn record_metrics(State(metrics): State<Arc<ApiMetrics>>, request: Request, next: Next) -> Response {
    let started = Instant::now();
    let response = next.run(request).await;
    count_response(&metrics, started, &response);
    response
}

fn count_response(metrics: &ApiMetrics, started: Instant, response: &Response) {
    metrics.request_seconds.observe(started.elapsed().as_secs_f64());
    metrics.count_response(match response.status() {
        StatusCode::UNAUTHORIZED => ResponseClass::Unauthorized,
        StatusCode::SERVICE_UNAVAILABLE => ResponseClass::Unavailable,
        status if status.is_client_error() => ResponseClass::Refused,
        status if status.is_server_error() => ResponseClass::Failed,
        _ => ResponseClass::Ok,
    });
}

/// Answers `OPTIONS` before the token is checked, and adds the CORS headers to every answer.
pub(super) async fn cors(request: Request, next: Next) -> Response {
    with_cors_headers(match preflight_response(&request) {
        Some(response) => response,
        None => next.run(request).await,
    })
}

fn preflight_response(request: &Request) -> Option<Response> {
    if request.method() == Method::OPTIONS { Some(StatusCode::NO_CONTENT.into_response()) } else { None }
}

fn with_cors_headers(mut response: Response) -> Response {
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

/// Applies the audit log and the limits to the request of an authorized caller. Probes always pass.
async fn run_authorized<F: Future<Output = Response>>(
    api: &Api,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    if is_probe(request.uri().path()) {
        return next(request).await;
    }
    mark_authenticated(request.extensions());
    DefaultBodyLimit::max(BODY_BYTES_MAX).apply(&mut request);
    audit::record_change(api, request, |request| enforce_limits(api, request, next)).await
}

/// Accepts a request while the node accepts clients and the limits allow it, and ends it at its deadline.
async fn enforce_limits<F: Future<Output = Response>>(
    api: &Api,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let Some(_permit) = api.request_limits.acquire(request.uri().path()).await else {
        return refuse_request(api, UnavailableReason::RequestLimit, "too many requests");
    };
    // Check this after the wait, so that a stopping process refuses the requests that have waited.
    match api.request_gate.phase() {
        Phase::Open => {}
        Phase::Starting => return refuse_request(api, UnavailableReason::Starting, "server is starting"),
        Phase::Quiescing => return refuse_request(api, UnavailableReason::Quiescing, "server is stopping"),
    }
    let body_bytes = body_size_bound(&request);
    let reservation =
        if body_bytes > SMALL_BODY_BYTES_MAX { Some(BodyReservation::new(&api.request_limits)) } else { None };
    let request = match &reservation {
        Some(reservation) => reservation.track(request),
        None => request,
    };
    let _in_flight = GaugeGuard::new(&api.metrics.requests_in_flight);
    let result = timeout(request_timeout(body_bytes), next(request)).await;
    if reservation.is_some_and(|reservation| reservation.is_refused.load(Ordering::Relaxed)) {
        return refuse_request(api, UnavailableReason::BodyBudget, "too many large requests");
    }
    // COMPAT: every internal failure of a business route is a 400. Clients get a 503, because they retry only after
    // this status.
    result.unwrap_or_else(|_| {
        if api.request_limits.permit_timeout.is_zero() {
            ApiError::bad_request(DEADLINE_EXCEEDED)
        } else {
            ApiError::Unavailable(DEADLINE_EXCEEDED)
        }
        .into_response()
    })
}

fn refuse_request(api: &Api, reason: UnavailableReason, text: &'static str) -> Response {
    api.metrics.count_unavailable(reason);
    ApiError::Unavailable(text).into_response()
}

/// Runs requests that may take long on other threads, so that they do not block the thread with the sockets and links.
/// Their answers have a header with the content epoch, by which clients detect that a backup was restored.
pub(super) async fn offload_to_pool(State(api): State<Api>, request: Request, next: Next) -> Response {
    let thread = policy_for(&request).thread;
    if thread == Thread::Inline {
        return next.run(request).await;
    }
    let handler = memory_budget::scope(next.run(request));
    let result = if thread == Thread::InlineFirst {
        api.thread_pool.run_inline_first(handler).await
    } else {
        api.thread_pool.run(handler).await
    };
    let mut response = result.unwrap_or_else(|_| ApiError::Unavailable("server is stopping").into_response());
    let headers = response.headers_mut();
    headers.insert(CONTENT_EPOCH, HeaderValue::from(api.node.status().content_epoch));
    // Let web pages of other origins read these headers.
    headers
        .insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("X-WK-Content-Epoch, X-WK-Truncated"));
    response
}

/// Returns the timeout of a request with a body of this size.
fn request_timeout(body_bytes: usize) -> Duration {
    REQUEST_DEADLINE + REQUEST_DEADLINE_PER_MIB * u32::try_from(body_bytes >> 20).unwrap_or(u32::MAX)
}

/// Returns the largest size that the body may have. Unit: bytes.
fn body_size_bound(request: &Request) -> usize {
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
    async fn only_client_requests_wait_for_a_permit() {
        let backends = RequestLimits::default();
        let clients = RequestLimits::for_clients();
        let all_permits = u32::try_from(REQUESTS_MAX).unwrap();
        let _backend_permits = backends.in_flight.acquire_many(all_permits).await;
        let client_permits = clients.in_flight.acquire_many(all_permits).await.unwrap();
        let now = tokio::time::Instant::now();
        assert!(backends.acquire("/route").await.is_none());
        assert!(now.elapsed().is_zero());
        assert!(clients.acquire("/route").await.is_none());
        assert!(now.elapsed() >= CLIENT_PERMIT_TIMEOUT);
        let release = async {
            tokio::time::sleep(CLIENT_PERMIT_TIMEOUT / 2).await;
            drop(client_permits);
        };
        assert!(tokio::join!(clients.acquire("/route"), release).0.is_some());
    }

    #[test]
    fn request_timeout_grows_with_body_size() {
        let post = |bytes: usize| {
            Request::post("/").header(header::CONTENT_LENGTH, bytes).body(axum::body::Body::empty()).expect("a request")
        };
        for (bytes, seconds) in [(0, 30), (1 << 10, 30), (5 << 20, 180), (BODY_BYTES_MAX, 270)] {
            assert_eq!(request_timeout(body_size_bound(&post(bytes))).as_secs(), seconds, "{bytes}");
        }
    }
}
