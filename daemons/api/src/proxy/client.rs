//! Client side of the proxy: forwards requests to the serving node, and retries them when that node fails.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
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
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use wk_business::client_info::PeerAddr;
use wk_business::error::ApiError;
use wk_business::infra::adaptive_semaphore::{AdaptivePermit, AdaptiveSemaphore};
use wk_business::limits::REQUESTS_MAX;
use wk_business::metrics::{ApiMetrics, UnavailableReason};
use wk_business::sending::new_client_msg_no;
use wk_manager::pages::outage::Unanswered;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{InstanceRow, NodeTableWatch};
use wk_types::NodeId;

use super::Port;
use super::headers::{UNPROCESSED_HEADER, prepare_request, strip_hop_by_hop};
use super::replay_body::{ReplayBody, Upload};
use super::retry::{Retry, marks_unread};
use super::upstream::{Connector, Upstream};
use crate::limits::{
    CLIENT_BODY_BYTES_MAX, CLIENT_PERMIT_TIMEOUT, PROXY_CLIENT_REQUESTS_MAX, PROXY_CLIENT_UPLOADS_MAX,
    PROXY_CONNECT_TIME_MIN, PROXY_IDLE_CONNS_MAX, PROXY_IDLE_TIMEOUT, PROXY_RETRIES_MAX, READ_AHEAD_TIMEOUT,
    REPLAY_BUDGET_KIB,
};

const NO_SERVING_NODE: &str = "暂无节点提供服务，请稍后重试！ The cluster has no serving node now, so nothing was done. A failover \
 takes seconds: send the request again. If the error persists, `wkctl nodes` says why";
const NODE_REMOVED: &str = "该节点已被移出集群，请改用其他节点！ This node was removed from the cluster, nothing was done. \
    Send the request to another node";
const OUTCOME_UNKNOWN: &str = "服务节点中断，结果未知！ The serving node was lost before it responded, so the request may have \
 been carried out or not. Check whether it was, and send it again if it was not";
pub(crate) const BODY_INCOMPLETE: &str = "the rest of the body did not arrive";

/// Forwards requests to the serving node. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    upstream: watch::Sender<Upstream>,
    client: Client<Connector, Upload>,
    /// Permits for requests in flight.
    request_permits: AdaptiveSemaphore,
    /// Separate permits for requests whose body is still arriving, so that slow senders delay only each other. Set only
    /// for clients.
    upload_permits: Option<AdaptiveSemaphore>,
    /// Permits for the memory of buffered bodies.
    replay_budget_kib: Arc<Semaphore>,
    metrics: ApiMetrics,
    /// Cancelled when no request may wait any more.
    shutdown: CancellationToken,
    /// True while this node is removed from the cluster. No request waits then either.
    is_removed: watch::Sender<bool>,
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxy").field("upstream", &self.upstream).finish_non_exhaustive()
    }
}

fn new_semaphore(count: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(count))
}

/// Reason why there is no answer.
enum SendError {
    /// The other side has not received the request.
    NotSent,
    /// The request may have been carried out.
    OutcomeUnknown,
}

/// A request that is being forwarded.
struct ProxyRequest {
    port: Port,
    retry: Retry,
    head: Parts,
    body: ReplayBody,
    /// The client's connection, if the request asks for another protocol.
    upgrade: Option<OnUpgrade>,
}

impl Proxy {
    /// Creates a proxy that knows no node yet.
    #[must_use]
    pub fn new(metrics: ApiMetrics) -> Self {
        let upstream = watch::channel(Upstream::default()).0;
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(PROXY_IDLE_TIMEOUT)
            .pool_max_idle_per_host(PROXY_IDLE_CONNS_MAX)
            .build(Connector(upstream.subscribe()));
        let request_permits = AdaptiveSemaphore::new(REQUESTS_MAX);
        let replay_budget_kib = new_semaphore(REPLAY_BUDGET_KIB.get());
        Self {
            upstream,
            client,
            request_permits,
            upload_permits: None,
            replay_budget_kib,
            metrics,
            shutdown: CancellationToken::new(),
            is_removed: watch::Sender::new(false),
        }
    }

    /// Returns a proxy for the requests of clients. It has its own limits, so that clients cannot use up those of
    /// backends. Requests share a few connections, and wait for them.
    #[must_use]
    pub fn for_clients(&self) -> Self {
        let request_permits = AdaptiveSemaphore::new(PROXY_CLIENT_REQUESTS_MAX);
        let upload_permits = Some(AdaptiveSemaphore::new(PROXY_CLIENT_UPLOADS_MAX));
        Self {
            request_permits,
            upload_permits,
            replay_budget_kib: new_semaphore(REPLAY_BUDGET_KIB.get()),
            ..self.clone()
        }
    }

    /// Tracks which node is the serving node. Never returns.
    ///
    /// # Cancel safety
    /// After a cancellation the last node stays in use.
    pub async fn track_upstream(&self, mut table: NodeTableWatch) -> Infallible {
        let mut current = table.get();
        loop {
            self.upstream.send_if_modified(|upstream| upstream.update(Upstream::find_in_table(&current)));
            current = table.changed().await;
        }
    }

    /// Sends waiting requests to the api of this node, because it serves now.
    pub fn switch_to_local(&self, local_api: &InstanceRow) {
        self.upstream.send_if_modified(|upstream| upstream.update(Some((NodeId(0), local_api))));
    }

    /// Answers waiting and future requests at once, because this process ends.
    pub fn shut_down(&self) {
        self.shutdown.cancel();
    }

    /// Sets whether this node is removed. That can end, because the node may join again with another id.
    pub fn set_removed(&self, is_removed: bool) {
        self.is_removed.send_if_modified(|current| std::mem::replace(current, is_removed) != is_removed);
    }

    /// Returns the response of the serving node. `wait_timeout`: time to wait for a node that accepts the request.
    pub async fn forward(&self, port: Port, request: Request, retry: Retry, wait_timeout: Duration) -> Response {
        let proxied = ProxyRequest::new(port, request, retry, &self.replay_budget_kib);
        let Some(_permit) = self.acquire_permit(&proxied.body).await else {
            self.metrics.count_unavailable(UnavailableReason::RequestLimit);
            return ApiError::Unavailable("too many requests").into_response();
        };
        let mut deadline = Instant::now() + wait_timeout;
        let mut retries = 0;
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            let failure = match self.try_send(&proxied, deadline).await {
                Ok(response) if response.headers().contains_key(UNPROCESSED_HEADER) && proxied.can_resend() => {
                    SendError::NotSent
                }
                Ok(response) => return proxied.into_client_response(response),
                Err(failure) => failure,
            };
            match failure {
                _ if proxied.body.is_aborted() => return ApiError::bad_request(BODY_INCOMPLETE).into_response(),
                SendError::NotSent => {}
                SendError::OutcomeUnknown if proxied.can_retry() && retries < PROXY_RETRIES_MAX => {
                    // The timeout starts again for the next node.
                    (deadline, retries) = (Instant::now() + wait_timeout, retries + 1);
                    self.metrics.forward_retries.inc();
                }
                SendError::OutcomeUnknown => {
                    return (Extension(Unanswered), ApiError::OutcomeUnknown(OUTCOME_UNKNOWN)).into_response();
                }
            }
            // Cancel-safe: both only wait.
            tokio::select! {
                () = sleep(backoff.next_delay()) => {}
                () = self.sleep_or_shutdown(deadline) => break,
            }
        }
        let is_removed = *self.is_removed.borrow();
        let error = if retries == 0 {
            ApiError::Unavailable(if is_removed { NODE_REMOVED } else { NO_SERVING_NODE })
        } else {
            ApiError::OutcomeUnknown(OUTCOME_UNKNOWN)
        };
        // A new connection lets a load balancer choose another node.
        let closes = is_removed || self.shutdown.is_cancelled();
        (closes.then_some([(axum::http::header::CONNECTION, "close")]), Extension(Unanswered), error).into_response()
    }

    /// Returns the permit to forward a request. Only requests of clients wait for it.
    async fn acquire_permit(&self, body: &ReplayBody) -> Option<AdaptivePermit> {
        let Some(upload_permits) = &self.upload_permits else { return self.request_permits.try_acquire() };
        let is_complete = timeout(READ_AHEAD_TIMEOUT, body.read_ahead(CLIENT_BODY_BYTES_MAX)).await == Ok(true);
        let permits = if is_complete { &self.request_permits } else { upload_permits };
        timeout(CLIENT_PERMIT_TIMEOUT, permits.acquire()).await.ok()
    }

    /// Returns at `deadline`, or when this process ends or its node is removed.
    async fn sleep_or_shutdown(&self, deadline: Instant) {
        let mut is_removed = self.is_removed.subscribe();
        let removal = async { drop(is_removed.wait_for(|is_removed| *is_removed).await) };
        drop(timeout_at(deadline, self.shutdown.run_until_cancelled(removal)).await);
    }

    /// Sends the request as soon as a node serves.
    async fn try_send(&self, proxied: &ProxyRequest, deadline: Instant) -> Result<Response<Incoming>, SendError> {
        let mut upstream = self.upstream.subscribe();
        let upstream_host = async {
            upstream.wait_for(|upstream| upstream.host(proxied.port).is_some()).await.ok()?.host(proxied.port)
        };
        // Cancel-safe: both only wait.
        let host = tokio::select! {
            host = upstream_host => host,
            () = self.sleep_or_shutdown(deadline) => None,
        };
        let mut request = proxied.to_http(&host.ok_or(SendError::NotSent)?);
        let mut connection = capture_connection(&mut request);
        let deadline = deadline.max(Instant::now() + PROXY_CONNECT_TIME_MIN);
        let connected = async { drop(connection.wait_for_connection_metadata().await) };
        let timed_out = async {
            // Once there is a connection, the request may have been sent, so the timeout no longer applies. `biased`
            // decides if both happen at once.
            tokio::select! {
                biased;
                () = connected => std::future::pending().await,
                () = self.sleep_or_shutdown(deadline) => {}
            }
        };
        // Cancel-safe: without a connection nothing was sent.
        tokio::select! {
            response = self.client.request(request) => response.map_err(|err| classify_error(&err)),
            () = timed_out => Err(SendError::NotSent),
        }
    }
}

impl ProxyRequest {
    fn new(port: Port, request: Request, retry: Retry, budget_kib: &Arc<Semaphore>) -> Self {
        let (mut head, body) = request.into_parts();
        let client = head
            .extensions
            .get()
            .map_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), |ConnectInfo(PeerAddr(client))| *client);
        let client_msg_no = if retry == Retry::WithMsgNo { new_client_msg_no() } else { String::new() };
        let upgrade = prepare_request(&mut head.headers, client, &client_msg_no).and_then(|_| head.extensions.remove());
        Self { port, retry, head, body: ReplayBody::new(body, budget_kib), upgrade }
    }

    /// Whether the request may be sent again after the 503 of a stopping node. A mark may not, because on the port for
    /// clients a write with an unknown outcome has this status too.
    fn can_resend(&self) -> bool {
        let is_mark = self.retry == Retry::UnlessMark && self.body.matches(marks_unread);
        !is_mark && self.body.is_replayable()
    }

    /// Whether the request may be sent again after an unknown outcome.
    fn can_retry(&self) -> bool {
        self.can_resend() && self.retry.allows(&self.head.method)
    }

    fn to_http(&self, host: &str) -> hyper::Request<Upload> {
        let path = self.head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(host).path_and_query(path).build();
        let mut request = hyper::Request::new(self.body.start_upload());
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = uri.expect("host and path are valid");
        *request.version_mut() = Version::HTTP_11;
        *request.headers_mut() = self.head.headers.clone();
        request
    }

    /// Builds the answer for the client.
    fn into_client_response(self, mut response: Response<Incoming>) -> Response {
        let protocol = strip_hop_by_hop(response.headers_mut());
        response.headers_mut().remove(UNPROCESSED_HEADER);
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(protocol) = protocol
            && let Some(client) = self.upgrade
        {
            // The relay ends when either side closes the connection, and when another node serves.
            drop(tokio::spawn(relay_upgraded(client, hyper::upgrade::on(&mut response))));
            response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
            response.headers_mut().insert(header::UPGRADE, protocol);
        }
        // A client that was refused must not keep a connection between the nodes by never finishing its body.
        response.map(|body| {
            if self.port == Port::Clients { Body::new(self.body.bind_to_response(body)) } else { Body::new(body) }
        })
    }
}

/// Relays the bytes of another protocol between client and node.
async fn relay_upgraded(client: OnUpgrade, node: OnUpgrade) {
    if let Ok((client, node)) = tokio::try_join!(client, node) {
        let result = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(node)).await;
        tracing::debug!(outcome = ?result, "a connection with another protocol ended");
    }
}

/// Tells whether a failed request may have been carried out.
fn classify_error(err: &Error) -> SendError {
    let cause = std::error::Error::source(err).and_then(|cause| cause.downcast_ref::<hyper::Error>());
    tracing::debug!(%err, ?cause, "the serving node did not respond");
    // Cancelled: the connection had ended before the request was written.
    if err.is_connect() || cause.is_some_and(hyper::Error::is_canceled) {
        SendError::NotSent
    } else {
        SendError::OutcomeUnknown
    }
}
