//! Server side of the proxy: receives the requests that other nodes forward.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;
use wk_business::client_info::{ForwardedBy, PeerAddr};
use wk_business::error::RequestExecuted;
use wk_business::limits::REQUEST_DEADLINE;
use wk_rpc::{RawHandler, Socket};
use wk_types::NodeId;
use wk_types::limits::ID_BYTES_MAX;

use super::headers::{CLIENT_ADDR_HEADER, CLIENT_MSG_NO_HEADER, NODE_ID_HEADER, UNPROCESSED_HEADER, take_header};
use super::{PREFACE, Port};
use crate::http::readiness::{Phase, RequestGate};
use crate::http::routes::drain_body;
use crate::limits::{CONNECTIONS_MAX, PROXY_TIMEOUT};

/// Default for a message that has no `client_msg_no`. A retry has the same one. Only requests through a [`ProxyServer`]
/// have it.
#[derive(Debug, Clone)]
pub struct ClientMsgNo(pub Arc<str>);

/// Receives requests that other nodes forward, and gives them to the routers of the ports. Cheap to clone.
///
/// The connection does not authenticate the client. Each request has the client's address as the forwarding node has
/// seen it, and needs the same token as on a port.
#[derive(Debug, Clone)]
pub struct ProxyServer {
    routers: watch::Sender<[Option<Router>; Port::ALL.len()]>,
    request_gate: RequestGate,
    /// Permits for connections, by port. So traffic on the port for clients cannot block backends.
    permits: Arc<[Semaphore; Port::ALL.len()]>,
    stop: CancellationToken,
    connections: TaskTracker,
}

impl ProxyServer {
    /// `request_gate` tells whether this process accepts requests.
    pub fn new(request_gate: RequestGate) -> Self {
        let routers = watch::channel(Default::default()).0;
        let permits = Arc::new(Port::ALL.map(|_| Semaphore::new(CONNECTIONS_MAX)));
        Self { routers, request_gate, permits, stop: CancellationToken::new(), connections: TaskTracker::new() }
    }

    /// Accepts requests for this port from now on.
    pub fn set_router(&self, port: Port, router: Router) {
        self.routers.send_modify(|routers| {
            if let Some(entry) = routers.get_mut(port as usize) {
                *entry = Some(router);
            }
        });
    }

    /// Returns the handler for connections on the link socket, which other daemons and nodes use.
    #[must_use]
    pub fn socket_handler(&self) -> RawHandler {
        let server = self.clone();
        RawHandler { preface: &PREFACE, on_conn: Arc::new(move |stream| server.spawn_connection(stream)) }
    }

    fn spawn_connection(&self, stream: UnixStream) {
        let handler = self.clone();
        self.connections.spawn(async move {
            if let Err(err) = handler.serve(stream).await {
                tracing::debug!(%err, "a connection of another node ended");
            }
        });
    }

    /// Number of connections of other nodes.
    #[cfg(test)]
    pub(super) fn connection_count(&self) -> usize {
        self.connections.len()
    }

    /// Finishes the requests in flight, and closes all connections.
    pub async fn drain(&self) {
        self.stop.cancel();
        self.connections.close();
        self.connections.wait().await;
    }

    async fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let mut socket = Socket::new(stream)?;
        // The other node gives up after this time.
        let handshake = timeout(PROXY_TIMEOUT, async {
            let mut head = [0; PREFACE.len() + 1];
            socket.read_exact(&mut head).await?;
            let port = head[PREFACE.len()];
            let router = self.wait_for_router(port).await?;
            let permits = self.permits.get(usize::from(port)).ok_or(io::ErrorKind::InvalidData)?;
            let permit = permits.acquire().await.map_err(io::Error::other)?;
            socket.write_all(&PREFACE).await?;
            io::Result::Ok((router, permit))
        });
        let Some(handshake) = self.stop.run_until_cancelled(handshake).await else { return Ok(()) };
        let (router, _permit) = handshake??;
        let service = service_fn(|request| self.handle(router.clone(), request));
        let mut connection =
            std::pin::pin!(http1::Builder::new().serve_connection(TokioIo::new(socket), service).with_upgrades());
        // Cancel-safe: `connection` continues below.
        let result = tokio::select! {
            result = &mut connection => result,
            () = self.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        result.map_err(io::Error::other)
    }

    /// Waits until requests for this port are accepted.
    async fn wait_for_router(&self, port: u8) -> io::Result<Router> {
        let mut routers = self.routers.subscribe();
        let port = usize::from(port);
        if port >= Port::ALL.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let current = routers
            .wait_for(|routers| routers.get(port).is_some_and(Option::is_some))
            .await
            .map_err(io::Error::other)?;
        current.get(port).cloned().flatten().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    async fn handle(&self, router: Router, request: hyper::Request<Incoming>) -> Result<Response, Infallible> {
        let request = request.map(|body| Body::new(DrainOnDrop { body: Some(body), stop: self.stop.clone() }));
        let mut response = router.oneshot(restore_request(request)).await?;
        // The request was not carried out, so the next process or node can take it.
        let is_refused = response.status() == StatusCode::SERVICE_UNAVAILABLE
            && response.extensions().get::<RequestExecuted>().is_none();
        if is_refused && self.request_gate.phase() == Phase::Quiescing {
            response.headers_mut().insert(UNPROCESSED_HEADER, HeaderValue::from_static("1"));
        }
        Ok(response)
    }
}

/// Restores the request as a port would have received it from its client.
fn restore_request(mut request: Request) -> Request {
    let client_addr =
        take_header(request.headers_mut(), CLIENT_ADDR_HEADER).and_then(|client_addr| client_addr.parse().ok());
    let client_addr = client_addr.unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let client_msg_no = take_header(request.headers_mut(), CLIENT_MSG_NO_HEADER)
        .filter(|client_msg_no| client_msg_no.len() <= ID_BYTES_MAX);
    request.extensions_mut().insert(ConnectInfo(PeerAddr(client_addr)));
    if let Some(node) = take_header(request.headers_mut(), NODE_ID_HEADER).and_then(|node| node.parse().ok()) {
        request.extensions_mut().insert(ForwardedBy(NodeId(node)));
    }
    if let Some(client_msg_no) = client_msg_no {
        request.extensions_mut().insert(ClientMsgNo(client_msg_no.into()));
    }
    request
}

/// A body that is always read to its end, even if its route ignores the rest. Otherwise the connection would break,
/// perhaps before the answer was read.
struct DrainOnDrop {
    /// `None` after the end.
    body: Option<Incoming>,
    stop: CancellationToken,
}

impl HttpBody for DrainOnDrop {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if let Some(rest) = self.body.take().filter(|body| !body.is_end_stream()) {
            let stop = self.stop.clone();
            drop(tokio::spawn(async move {
                stop.run_until_cancelled(timeout(REQUEST_DEADLINE, drain_body(Body::new(rest)))).await
            }));
        }
    }
}
