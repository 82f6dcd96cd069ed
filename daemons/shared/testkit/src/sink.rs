//! Webhook receiver that records events. It can refuse requests, hang, or send broken answers.

mod line;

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

use crate::PATIENCE;
use crate::place::Place;

/// Callback for the name and the body of each event, in order of arrival.
pub type Take = dyn Fn(&str, Value) + Send + Sync;

/// Fault in the answers of the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Lie {
    /// No fault.
    #[default]
    None,
    /// The answer has status 200, but ends before its announced length. Nothing is recorded.
    BreaksOff,
    /// The answer is not HTTP. Nothing is recorded.
    Garbage,
    /// The answer is sent this long after the events were recorded.
    Late(Duration),
}

/// An accepted request.
#[derive(Debug, Clone)]
pub struct Taken {
    /// Headers of the request.
    pub headers: HeaderMap,
    /// Unchanged body of the request.
    pub body: String,
}

/// A webhook receiver with its recorded events.
#[derive(Debug)]
pub struct Sink {
    place: Place,
    inner: Arc<Inner>,
}

struct Inner {
    status: AtomicU16,
    /// While true, requests are read but not answered.
    held: watch::Sender<bool>,
    lie: Mutex<Lie>,
    /// While true, every byte of the answers is inverted.
    garbled: Arc<AtomicBool>,
    /// Requests with this text in their body are refused.
    poison: Mutex<Option<String>>,
    events: Mutex<Vec<(String, Value)>>,
    requests: Mutex<Vec<Taken>>,
    take: Option<Box<Take>>,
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

impl Sink {
    /// Starts a receiver on a free port of this machine, which records every event.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn start() -> anyhow::Result<Self> {
        Self::listen(None, Place::new()?).await
    }

    /// Starts a receiver at a reserved address.
    ///
    /// # Errors
    /// Another process listens there.
    pub async fn at(place: Place) -> anyhow::Result<Self> {
        Self::listen(None, place).await
    }

    /// Like [`Sink::start`], but events go to `take` and are not recorded. For load tests whose events would fill the memory.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn start_with(take: Box<Take>) -> anyhow::Result<Self> {
        Self::start_on(Ipv4Addr::LOCALHOST, take).await
    }

    /// Like [`Sink::start_with`], on this address of the machine.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn start_on(ip: Ipv4Addr, take: Box<Take>) -> anyhow::Result<Self> {
        Self::listen(Some(take), Place::on(ip)?).await
    }

    async fn listen(take: Option<Box<Take>>, place: Place) -> anyhow::Result<Self> {
        let inner = Arc::new(Inner {
            status: AtomicU16::new(200),
            held: watch::Sender::new(false),
            lie: Mutex::default(),
            garbled: Arc::default(),
            poison: Mutex::default(),
            events: Mutex::default(),
            requests: Mutex::default(),
            take,
            changed: Notify::new(),
        });
        let listener = tokio::net::TcpListener::bind(place.addr()).await?;
        let router = Router::new().route("/hook", post(receive)).with_state(Arc::clone(&inner));
        let listener = line::Lines { listener, garbled: Arc::clone(&inner.garbled) };
        tokio::spawn(async move { axum::serve(listener, router).await });
        Ok(Self { place, inner })
    }

    /// Returns the value for `webhook.httpAddr`.
    pub fn url(&self) -> String {
        format!("http://{}/hook", self.place)
    }

    /// Sets the status of the next answers. With a status other than 200 nothing is recorded.
    pub fn answer(&self, status: u16) {
        self.inner.status.store(status, Ordering::SeqCst);
    }

    /// While `held` is true, requests are accepted but not answered, as if the backend hangs. Afterwards the waiting requests are recorded and
    /// answered, unless the caller has disconnected.
    pub fn hold(&self, held: bool) {
        self.inner.held.send_replace(held);
    }

    /// Sets the fault of the next answers.
    pub fn lie(&self, lie: Lie) {
        *self.inner.lie.lock() = lie;
        self.inner.garbled.store(lie == Lie::Garbage, Ordering::SeqCst);
    }

    /// From now on, answers 400 to requests whose body contains this text. `None`: no request is refused.
    pub fn refuse(&self, poison: Option<&str>) {
        *self.inner.poison.lock() = poison.map(str::to_owned);
    }

    /// Returns all accepted requests.
    #[must_use]
    pub fn requests(&self) -> Vec<Taken> {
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

    /// Waits until the recorded messages satisfy `ready`.
    ///
    /// # Errors
    /// The condition is not met within [`PATIENCE`].
    pub async fn wait(&self, ready: impl Fn(&[Value]) -> bool) -> anyhow::Result<Vec<Value>> {
        self.wait_for("msg.notify", ready).await
    }

    /// Waits until the recorded events of this name satisfy `ready`.
    ///
    /// # Errors
    /// The condition is not met within [`PATIENCE`].
    pub async fn wait_for(&self, event: &str, ready: impl Fn(&[Value]) -> bool) -> anyhow::Result<Vec<Value>> {
        let wait = async {
            loop {
                let events = self.events(event);
                if ready(&events) {
                    return events;
                }
                self.inner.changed.notified().await;
            }
        };
        tokio::time::timeout(PATIENCE, wait).await.map_err(|_| anyhow::anyhow!("the sink has only {:?}", self.events(event)))
    }
}

/// Starts a backend that answers requests of the datasource. If `answer` returns `None`, the request fails. Returns the value for `datasource.addr`.
///
/// # Errors
/// No socket can be opened.
pub async fn source(answer: impl Fn(&Value) -> Option<Value> + Clone + Send + Sync + 'static) -> anyhow::Result<String> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    let answer = async move |question: String| match answer(&serde_json::from_str(&question).unwrap_or_default()) {
        Some(answer) => (StatusCode::OK, answer.to_string()),
        None => (StatusCode::INTERNAL_SERVER_ERROR, String::new()),
    };
    let router = Router::new().route("/data", post(answer));
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(format!("http://{addr}/data"))
}

/// Starts a backend that returns these system accounts. Returns the value for `datasource.addr`.
///
/// # Errors
/// No socket can be opened.
pub async fn datasource(uids: &'static [&'static str]) -> anyhow::Result<String> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    let answer = async move |question: String| {
        let question: Value = serde_json::from_str(&question).unwrap_or_default();
        let known = question == serde_json::json!({"cmd": "getSystemUIDs", "data": {}});
        if known { (StatusCode::OK, serde_json::json!(uids).to_string()) } else { (StatusCode::BAD_REQUEST, String::new()) }
    };
    let router = Router::new().route("/data", post(answer));
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(format!("http://{addr}/data"))
}

async fn receive(State(inner): State<Arc<Inner>>, Query(query): Query<EventQuery>, headers: HeaderMap, body: String) -> Response {
    // An error means that the sink is gone, and nobody waits for the answer.
    drop(inner.held.subscribe().wait_for(|held| !held).await);
    let lie = *inner.lie.lock();
    if inner.poison.lock().as_ref().is_some_and(|poison| body.contains(poison)) {
        return StatusCode::BAD_REQUEST.into_response();
    }
    match lie {
        Lie::BreaksOff => return broken(),
        Lie::Garbage => return StatusCode::OK.into_response(),
        Lie::None | Lie::Late(_) => {}
    }
    let status = inner.status.load(Ordering::SeqCst);
    if status == 200 {
        let event = serde_json::from_str(&body).unwrap_or(Value::Null);
        match &inner.take {
            Some(take) => take(&query.event, event),
            None => {
                inner.events.lock().push((query.event, event));
                inner.requests.lock().push(Taken { headers, body });
            }
        }
        inner.changed.notify_one();
    }
    if let Lie::Late(time) = lie {
        tokio::time::sleep(time).await;
    }
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR).into_response()
}

/// Returns an answer with status 200 whose body ends too early.
fn broken() -> Response {
    let chunks = [Ok("take"), Err(io::Error::other("broken off"))];
    ([(CONTENT_LENGTH, "100")], Body::from_stream(futures_util::stream::iter(chunks))).into_response()
}
