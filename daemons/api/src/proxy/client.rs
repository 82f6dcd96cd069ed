//! Client side of the proxy: forwards requests to the serving node, and retries them when that node fails.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::request::Parts;
use axum::http::uri::{PathAndQuery, Scheme};
use axum::http::{StatusCode, Uri, Version, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::copy_bidirectional;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use wk_business::client::Peer;
use wk_business::error::ApiError;
use wk_business::limits::REQUESTS_MAX;
use wk_business::metrics::{ApiMetrics, Bound};
use wk_business::sending::fresh_number;
use wk_rpc::backoff::Backoff;
use wk_rpc::{Row, TableWatch};
use wk_types::NodeId;

use super::Port;
use super::again::{is_numbered, is_repeatable};
use super::headers::{NOT_TAKEN, end_to_end, outward};
use super::line::{Connector, Lead};
use super::upload::{Kept, Upload};
use crate::limits::{
    CLIENT_BODY_BYTES_MAX, CLIENT_PATIENCE, PASSED_AGAIN_MAX, PASSED_BODIES_KEPT_KIB, PASSED_BODY_WAIT, PASSED_CLIENT_REQUESTS,
    PASSED_CLIENT_UPLOADS, PASSED_IDLE, PASSED_IDLE_TIME,
};

const NO_NODE: &str = "暂无节点提供服务，请稍后重试！ No node of the cluster serves now, nothing was done. Another one takes over within seconds: send the \
                       request again. If none does, `wkctl nodes` says why";
const UNKNOWN: &str = "服务节点中断，结果未知！ The node that serves was lost before it answered, so the request may have been carried out or not. Look \
                       whether it was, and send it again if it was not";
const LEFT: &str = "the rest of the body did not come";

/// Passes requests to the node that serves. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    lead: watch::Sender<Lead>,
    client: Client<Connector, Upload>,
    /// Permits for requests in flight.
    requests: Arc<Semaphore>,
    /// Separate permits for requests whose body is still arriving, so that slow senders delay only each other. Set only for clients.
    uploads: Option<Arc<Semaphore>>,
    /// Permits for the memory of bodies.
    bodies_kib: Arc<Semaphore>,
    metrics: ApiMetrics,
    /// Cancelled when this process ends.
    ending: CancellationToken,
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxy").field("lead", &self.lead).finish_non_exhaustive()
    }
}

fn permits(count: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(count))
}

/// Reason why there is no answer.
enum Lost {
    /// The other side has not received the request.
    NotSent,
    /// The request may have been carried out.
    Unknown,
}

/// A request that is being passed on.
struct Asked {
    port: Port,
    head: Parts,
    body: Kept,
    /// The client's connection, if the request asks for another protocol.
    upgrade: Option<OnUpgrade>,
}

impl Proxy {
    /// Creates a proxy that knows no node yet.
    #[must_use]
    pub fn new(metrics: ApiMetrics) -> Self {
        let lead = watch::channel(Lead::default()).0;
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(PASSED_IDLE_TIME)
            .pool_max_idle_per_host(PASSED_IDLE)
            .build(Connector(lead.subscribe()));
        let (requests, bodies_kib) = (permits(REQUESTS_MAX), permits(PASSED_BODIES_KEPT_KIB));
        Self { lead, client, requests, uploads: None, bodies_kib, metrics, ending: CancellationToken::new() }
    }

    /// Returns a proxy for the requests of clients. It has its own limits, so that clients cannot use up those of backends. Requests share a
    /// few connections, and wait for them.
    #[must_use]
    pub fn of_clients(&self) -> Self {
        let (requests, uploads) = (permits(PASSED_CLIENT_REQUESTS), Some(permits(PASSED_CLIENT_UPLOADS)));
        Self { requests, uploads, bodies_kib: permits(PASSED_BODIES_KEPT_KIB), ..self.clone() }
    }

    /// Tracks which node is the serving node. Never returns.
    ///
    /// # Cancel safety
    /// After a cancellation the last node stays in use.
    pub async fn follow(&self, mut table: TableWatch) -> Infallible {
        let mut now = table.get();
        loop {
            self.lead.send_if_modified(|lead| lead.follow(Lead::in_table(&now)));
            now = table.changed().await;
        }
    }

    /// Sends waiting requests to the api of this node, because it serves now.
    pub fn stay(&self, own: &Row) {
        self.lead.send_if_modified(|lead| lead.follow(Some((NodeId(0), own))));
    }

    /// Answers waiting requests now, because this process ends.
    pub fn leave(&self) {
        self.ending.cancel();
    }

    /// Returns the answer of the node that serves. `patience`: time to wait for a node that accepts the request.
    pub async fn pass(&self, port: Port, request: Request, patience: Duration) -> Response {
        let asked = Asked::new(port, request, &self.bodies_kib);
        let Some(_turn) = self.permit(&asked.body).await else {
            self.metrics.refused(Bound::Requests);
            return ApiError::Unavailable("too many requests").into_response();
        };
        let mut until = Instant::now() + patience;
        let mut repeated = 0;
        let mut pause = Backoff::default();
        loop {
            let lost = match self.ask(&asked, until).await {
                Ok(answer) if answer.headers().contains_key(NOT_TAKEN) && asked.body.is_whole() => Lost::NotSent,
                Ok(answer) => return asked.answer(answer),
                Err(lost) => lost,
            };
            match lost {
                _ if asked.body.is_broken() => return ApiError::text(LEFT).into_response(),
                Lost::NotSent => {}
                Lost::Unknown if asked.may_repeat() && repeated < PASSED_AGAIN_MAX => {
                    // The timeout starts again for the next node.
                    (until, repeated) = (Instant::now() + patience, repeated + 1);
                    self.metrics.passed_again.inc();
                }
                Lost::Unknown => return ApiError::Unknown(UNKNOWN).into_response(),
            }
            // Cancel-safe: both only wait.
            tokio::select! {
                () = sleep(pause.pause()) => {}
                () = self.late(until) => break,
            }
        }
        if repeated == 0 { ApiError::Unavailable(NO_NODE) } else { ApiError::Unknown(UNKNOWN) }.into_response()
    }

    /// Returns the permit to forward a request. Only requests of clients wait for it.
    async fn permit(&self, body: &Kept) -> Option<SemaphorePermit<'_>> {
        let Some(uploads) = &self.uploads else { return self.requests.try_acquire().ok() };
        let is_complete = timeout(PASSED_BODY_WAIT, body.read_ahead(CLIENT_BODY_BYTES_MAX)).await == Ok(true);
        let permits = if is_complete { &self.requests } else { uploads };
        timeout(CLIENT_PATIENCE, permits.acquire()).await.ok()?.ok()
    }

    /// Returns at `until`, or when this process ends.
    async fn late(&self, until: Instant) {
        drop(timeout_at(until, self.ending.cancelled()).await);
    }

    /// Sends the request as soon as a node serves.
    async fn ask(&self, asked: &Asked, until: Instant) -> Result<Response<Incoming>, Lost> {
        let mut lead = self.lead.subscribe();
        let known = async { lead.wait_for(|lead| lead.host(asked.port).is_some()).await.ok()?.host(asked.port) };
        // Cancel-safe: both only wait.
        let host = tokio::select! {
            host = known => host,
            () = self.late(until) => None,
        };
        let mut request = asked.request(&host.ok_or(Lost::NotSent)?);
        let mut connection = capture_connection(&mut request);
        let connected = async { drop(connection.wait_for_connection_metadata().await) };
        let late = async {
            // Once there is a connection, the request may have been sent, so the timeout no longer applies. `biased` decides if both happen at once.
            tokio::select! {
                biased;
                () = connected => std::future::pending().await,
                () = self.late(until) => {}
            }
        };
        // Cancel-safe: without a connection nothing was sent.
        tokio::select! {
            answer = self.client.request(request) => answer.map_err(|err| lost(&err)),
            () = late => Err(Lost::NotSent),
        }
    }
}

impl Asked {
    fn new(port: Port, request: Request, rooms: &Arc<Semaphore>) -> Self {
        let (mut head, body) = request.into_parts();
        let client = head.extensions.get().map_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), |ConnectInfo(Peer(client))| *client);
        let number = if is_numbered(&head.method, head.uri.path()) { fresh_number() } else { String::new() };
        let upgrade = outward(&mut head.headers, client, &number).and_then(|_| head.extensions.remove());
        Self { port, head, body: Kept::new(body, rooms), upgrade }
    }

    fn may_repeat(&self) -> bool {
        self.body.is_whole() && is_repeatable(&self.head.method, self.head.uri.path())
    }

    fn request(&self, host: &str) -> hyper::Request<Upload> {
        let path = self.head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(host).path_and_query(path).build();
        let mut request = hyper::Request::new(self.body.send());
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = uri.expect("host and path are valid");
        *request.version_mut() = Version::HTTP_11;
        *request.headers_mut() = self.head.headers.clone();
        request
    }

    /// Builds the answer for the client.
    fn answer(self, mut answer: Response<Incoming>) -> Response {
        let protocol = end_to_end(answer.headers_mut());
        answer.headers_mut().remove(NOT_TAKEN);
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS
            && let (Some(protocol), Some(client)) = (protocol, self.upgrade)
        {
            // The relay ends when either side closes the connection, and when another node serves.
            drop(tokio::spawn(relay(client, hyper::upgrade::on(&mut answer))));
            answer.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
            answer.headers_mut().insert(header::UPGRADE, protocol);
        }
        // A client that was refused must not keep a connection between the nodes by never finishing its body.
        answer.map(|body| if self.port == Port::Clients { Body::new(self.body.end_with(body)) } else { Body::new(body) })
    }
}

/// Relays the bytes of another protocol between client and node.
async fn relay(client: OnUpgrade, node: OnUpgrade) {
    if let Ok((client, node)) = tokio::try_join!(client, node) {
        let ended = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(node)).await;
        tracing::debug!(?ended, "a connection with another protocol ended");
    }
}

/// Tells whether a failed request may have been carried out.
fn lost(err: &Error) -> Lost {
    let cause = std::error::Error::source(err).and_then(|cause| cause.downcast_ref::<hyper::Error>());
    tracing::debug!(%err, ?cause, "the node that serves did not answer");
    // Cancelled: the connection had ended before the request was written.
    if err.is_connect() || cause.is_some_and(hyper::Error::is_canceled) { Lost::NotSent } else { Lost::Unknown }
}
