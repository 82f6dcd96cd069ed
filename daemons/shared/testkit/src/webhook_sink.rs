//! Webhook receiver that records events. It can refuse requests, hang, or send broken answers.

mod garbling;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, watch};

use crate::TEST_TIMEOUT;
use crate::reserved_port::ReservedPort;

/// Callback for the name and the body of each event, in order of arrival.
pub type EventCallback = dyn Fn(&str, Value) + Send + Sync;

/// Fault in the answers of the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ResponseFault {
    /// No fault.
    #[default]
    None,
    /// The answer has status 200, but ends before its announced length. Nothing is recorded.
    Truncated,
    /// The answer is not HTTP. Nothing is recorded.
    Garbage,
    /// The answer is sent this long after the events were recorded.
    Delayed(Duration),
}

/// An accepted request.
#[derive(Debug, Clone)]
pub struct RecordedRequest {
    /// Headers of the request.
    pub headers: HeaderMap,
    /// Unchanged body of the request.
    pub body: String,
}

/// A webhook receiver with its recorded events.
#[derive(Debug)]
pub struct WebhookSink {
    port: ReservedPort,
    inner: Arc<Inner>,
}

struct Inner {
    status: AtomicU16,
    /// While true, requests are read but not answered.
    is_hanging: watch::Sender<bool>,
    fault: Mutex<ResponseFault>,
    /// While true, every byte of the answers is inverted.
    is_garbled: Arc<AtomicBool>,
    /// Requests with this text in their body are refused.
    refuse_pattern: Mutex<Option<String>>,
    events: Mutex<Vec<(String, Value)>>,
    requests: Mutex<Vec<RecordedRequest>>,
    on_event: Option<Box<EventCallback>>,
    changed: Notify,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").field("status", &self.status).finish_non_exhaustive()
    }
}

#[derive(serde::Deserialize)]
struct EventQuery {
    event: String,
}

impl WebhookSink {
    /// Starts a receiver on a free port of this machine, which records every event.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn start() -> anyhow::Result<Self> {
        Self::listen(None, ReservedPort::new()?).await
    }

    /// Starts a receiver at a reserved address.
    ///
    /// # Errors
    /// Another process listens there.
    pub async fn start_at(port: ReservedPort) -> anyhow::Result<Self> {
        Self::listen(None, port).await
    }

    /// Like [`WebhookSink::start`], but events go to `on_event` and are not recorded. For load tests whose events would
    /// fill the memory.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn with_callback(on_event: Box<EventCallback>) -> anyhow::Result<Self> {
        Self::with_callback_on(Ipv4Addr::LOCALHOST, on_event).await
    }

    /// Like [`WebhookSink::with_callback`], on this address of the machine.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn with_callback_on(ip: Ipv4Addr, on_event: Box<EventCallback>) -> anyhow::Result<Self> {
        Self::listen(Some(on_event), ReservedPort::with_ip(ip)?).await
    }

    async fn listen(on_event: Option<Box<EventCallback>>, port: ReservedPort) -> anyhow::Result<Self> {
        let inner = Arc::new(Inner {
            status: AtomicU16::new(200),
            is_hanging: watch::Sender::new(false),
            fault: Mutex::default(),
            is_garbled: Arc::default(),
            refuse_pattern: Mutex::default(),
            events: Mutex::default(),
            requests: Mutex::default(),
            on_event,
            changed: Notify::new(),
        });
        let listener = tokio::net::TcpListener::bind(port.addr()).await?;
        let router = Router::new().route("/hook", post(receive)).with_state(Arc::clone(&inner));
        let listener = garbling::GarblingListener { listener, is_garbled: Arc::clone(&inner.is_garbled) };
        tokio::spawn(async move { axum::serve(listener, router).await });
        Ok(Self { port, inner })
    }

    /// Returns the value for `webhook.httpAddr`.
    pub fn url(&self) -> String {
        format!("http://{}/hook", self.port)
    }

    /// Sets the status of the next answers. With a status other than 200 nothing is recorded.
    pub fn set_status(&self, status: u16) {
        self.inner.status.store(status, Ordering::SeqCst);
    }

    /// While `is_hanging` is true, requests are accepted but not answered, as if the backend hangs. Afterwards the
    /// waiting requests are recorded and answered, unless the caller has disconnected.
    pub fn set_hanging(&self, is_hanging: bool) {
        self.inner.is_hanging.send_replace(is_hanging);
    }

    /// Sets the fault of the next answers.
    pub fn set_fault(&self, fault: ResponseFault) {
        *self.inner.fault.lock() = fault;
        self.inner.is_garbled.store(fault == ResponseFault::Garbage, Ordering::SeqCst);
    }

    /// From now on, answers 400 to requests whose body contains this text. `None`: no request is refused.
    pub fn refuse_containing(&self, refuse_pattern: Option<&str>) {
        *self.inner.refuse_pattern.lock() = refuse_pattern.map(str::to_owned);
    }

    /// Returns all accepted requests.
    #[must_use]
    pub fn requests(&self) -> Vec<RecordedRequest> {
        self.inner.requests.lock().clone()
    }

    /// Returns the messages of all recorded `msg.notify` events, in order of arrival.
    pub fn messages(&self) -> Vec<Value> {
        self.events("msg.notify")
    }

    /// Returns all recorded events of this name, in order of arrival. Arrays are split into their events.
    #[must_use]
    pub fn events(&self, event: &str) -> Vec<Value> {
        let events = self.inner.events.lock();
        let bodies = events.iter().filter(|(name, _)| name == event).map(|(_, body)| body);
        bodies.flat_map(|body| body.as_array().cloned().unwrap_or_else(|| vec![body.clone()])).collect()
    }

    /// Waits until the recorded messages satisfy `predicate`.
    ///
    /// # Errors
    /// The condition is not met within [`TEST_TIMEOUT`].
    pub async fn wait_messages(&self, predicate: impl Fn(&[Value]) -> bool) -> anyhow::Result<Vec<Value>> {
        self.wait_events("msg.notify", predicate).await
    }

    /// Waits until the recorded events of this name satisfy `predicate`.
    ///
    /// # Errors
    /// The condition is not met within [`TEST_TIMEOUT`].
    pub async fn wait_events(&self, event: &str, predicate: impl Fn(&[Value]) -> bool) -> anyhow::Result<Vec<Value>> {
        let wait = async {
            loop {
                let events = self.events(event);
                if predicate(&events) {
                    return events;
                }
                self.inner.changed.notified().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, wait)
            .await
            .map_err(|_| anyhow::anyhow!("the sink has only {:?}", self.events(event)))
    }
}

/// Starts a backend that answers requests of the datasource. If `handler` returns `None`, the request fails. Returns
/// the value for `datasource.addr`.
///
/// # Errors
/// No socket can be opened.
pub async fn start_datasource(
    handler: impl Fn(&Value) -> Option<Value> + Clone + Send + Sync + 'static,
) -> anyhow::Result<String> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    let handler = async move |request: String| match handler(&serde_json::from_str(&request).unwrap_or_default()) {
        Some(body) => (StatusCode::OK, body.to_string()),
        None => (StatusCode::INTERNAL_SERVER_ERROR, String::new()),
    };
    let router = Router::new().route("/data", post(handler));
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(format!("http://{addr}/data"))
}

/// Starts a backend that returns these system accounts. Returns the value for `datasource.addr`.
///
/// # Errors
/// No socket can be opened.
pub async fn start_system_uids_source(uids: &'static [&'static str]) -> anyhow::Result<String> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    let handler = async move |request: String| {
        let request: Value = serde_json::from_str(&request).unwrap_or_default();
        let is_expected = request == serde_json::json!({"cmd": "getSystemUIDs", "data": {}});
        if is_expected {
            (StatusCode::OK, serde_json::json!(uids).to_string())
        } else {
            (StatusCode::BAD_REQUEST, String::new())
        }
    };
    let router = Router::new().route("/data", post(handler));
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(format!("http://{addr}/data"))
}

async fn receive(
    State(inner): State<Arc<Inner>>,
    Query(query): Query<EventQuery>,
    headers: HeaderMap,
    body: String,
) -> Response {
    // An error means that the sink is gone, and nobody waits for the answer.
    drop(inner.is_hanging.subscribe().wait_for(|is_hanging| !is_hanging).await);
    let fault = *inner.fault.lock();
    if inner.refuse_pattern.lock().as_ref().is_some_and(|refuse_pattern| body.contains(refuse_pattern)) {
        return StatusCode::BAD_REQUEST.into_response();
    }
    match fault {
        ResponseFault::Truncated => return truncated_response(),
        ResponseFault::Garbage => return StatusCode::OK.into_response(),
        ResponseFault::None | ResponseFault::Delayed(_) => {}
    }
    let status = inner.status.load(Ordering::SeqCst);
    if status == 200 {
        let event = serde_json::from_str(&body).unwrap_or(Value::Null);
        match &inner.on_event {
            Some(on_event) => on_event(&query.event, event),
            None => {
                inner.events.lock().push((query.event, event));
                inner.requests.lock().push(RecordedRequest { headers, body });
            }
        }
        inner.changed.notify_one();
    }
    if let ResponseFault::Delayed(delay) = fault {
        tokio::time::sleep(delay).await;
    }
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR).into_response()
}

/// Returns an answer with status 200 whose body ends too early.
fn truncated_response() -> Response {
    let chunks = [Ok("take"), Err(io::Error::other("broken off"))];
    ([(CONTENT_LENGTH, "100")], Body::from_stream(futures_util::stream::iter(chunks))).into_response()
}
