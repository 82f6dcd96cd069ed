//! Server side of the proxy: receives the requests that other nodes pass on.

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
use wk_business::client::{Peer, Through};
use wk_business::error::CarriedOut;
use wk_business::limits::REQUEST_DEADLINE;
use wk_rpc::{Beside, Socket};
use wk_types::NodeId;
use wk_types::limits::ID_BYTES_MAX;

use super::headers::{CLIENT, NODE, NOT_TAKEN, NUMBER, take};
use super::{PREFACE, Port};
use crate::http::routes::drop_rest;
use crate::http::status::{Gate, Phase};
use crate::limits::{CONNECTIONS_MAX, PASSED_PATIENCE};

/// Client number for a message that has none. A repeated request has the same number. Only requests through an [`Inlet`] have it.
#[derive(Debug, Clone)]
pub struct Number(pub Arc<str>);

/// Receives requests that other nodes pass on, and gives them to the routers of the ports. Cheap to clone.
///
/// The connection does not authenticate the client. Each request has the client's address as the forwarding node has seen it, and needs the
/// same token as on a port.
#[derive(Debug, Clone)]
pub struct Inlet {
    routers: watch::Sender<[Option<Router>; Port::ALL.len()]>,
    gate: Gate,
    /// Permits for connections, by port. So traffic on the port for clients cannot block backends.
    permits: Arc<[Semaphore; Port::ALL.len()]>,
    stop: CancellationToken,
    connections: TaskTracker,
}

impl Inlet {
    /// `gate` tells whether this process accepts requests.
    pub fn new(gate: Gate) -> Self {
        let (routers, permits) = (watch::channel(Default::default()).0, Arc::new(Port::ALL.map(|_| Semaphore::new(CONNECTIONS_MAX))));
        Self { routers, gate, permits, stop: CancellationToken::new(), connections: TaskTracker::new() }
    }

    /// Accepts requests for this port from now on.
    pub fn open(&self, port: Port, router: Router) {
        self.routers.send_modify(|routers| {
            if let Some(place) = routers.get_mut(port as usize) {
                *place = Some(router);
            }
        });
    }

    /// Returns the handler for connections on the link socket, which other daemons and nodes use.
    #[must_use]
    pub fn beside(&self) -> Beside {
        let inlet = self.clone();
        let take = move |stream| {
            let one = inlet.clone();
            inlet.connections.spawn(async move {
                if let Err(err) = one.serve(stream).await {
                    tracing::debug!(%err, "a connection of another node ended");
                }
            });
        };
        Beside { preface: &PREFACE, take: Arc::new(take) }
    }

    /// Number of connections of other nodes.
    #[cfg(test)]
    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Finishes the requests in flight, and closes all connections.
    pub async fn finish(&self) {
        self.stop.cancel();
        self.connections.close();
        self.connections.wait().await;
    }

    async fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let mut socket = Socket::new(stream)?;
        // The other node gives up after this time.
        let opened = timeout(PASSED_PATIENCE, async {
            let mut head = [0; PREFACE.len() + 1];
            socket.read_exact(&mut head).await?;
            let port = head[PREFACE.len()];
            let router = self.router(port).await?;
            let permits = self.permits.get(usize::from(port)).ok_or(io::ErrorKind::InvalidData)?;
            let permit = permits.acquire().await.map_err(io::Error::other)?;
            socket.write_all(&PREFACE).await?;
            io::Result::Ok((router, permit))
        });
        let Some(opened) = self.stop.run_until_cancelled(opened).await else { return Ok(()) };
        let (router, _permit) = opened??;
        let service = service_fn(|request| self.answer(router.clone(), request));
        let mut serving = std::pin::pin!(http1::Builder::new().serve_connection(TokioIo::new(socket), service).with_upgrades());
        // Cancel-safe: `serving` continues below.
        let ended = tokio::select! {
            ended = &mut serving => ended,
            () = self.stop.cancelled() => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        };
        ended.map_err(io::Error::other)
    }

    /// Waits until requests for this port are accepted.
    async fn router(&self, port: u8) -> io::Result<Router> {
        let mut routers = self.routers.subscribe();
        let port = usize::from(port);
        if port >= Port::ALL.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let open = routers.wait_for(|routers| routers.get(port).is_some_and(Option::is_some)).await.map_err(io::Error::other)?;
        open.get(port).cloned().flatten().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    async fn answer(&self, router: Router, request: hyper::Request<Incoming>) -> Result<Response, Infallible> {
        let request = request.map(|body| Body::new(Whole { body: Some(body), stop: self.stop.clone() }));
        let mut answer = router.oneshot(received(request)).await?;
        // The request was not carried out, so the next process or node can take it.
        let is_refused = answer.status() == StatusCode::SERVICE_UNAVAILABLE && answer.extensions().get::<CarriedOut>().is_none();
        if is_refused && self.gate.phase() == Phase::Quiescing {
            answer.headers_mut().insert(NOT_TAKEN, HeaderValue::from_static("1"));
        }
        Ok(answer)
    }
}

/// Restores the request as a port would have received it from its client.
fn received(mut request: Request) -> Request {
    let client = take(request.headers_mut(), CLIENT).and_then(|client| client.parse().ok());
    let client = client.unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let number = take(request.headers_mut(), NUMBER).filter(|number| number.len() <= ID_BYTES_MAX);
    request.extensions_mut().insert(ConnectInfo(Peer(client)));
    if let Some(node) = take(request.headers_mut(), NODE).and_then(|node| node.parse().ok()) {
        request.extensions_mut().insert(Through(NodeId(node)));
    }
    if let Some(number) = number {
        request.extensions_mut().insert(Number(number.into()));
    }
    request
}

/// A body that is always read to its end, even if its route ignores the rest. Otherwise the connection would break, perhaps before the answer was
/// read.
struct Whole {
    /// `None` after the end.
    body: Option<Incoming>,
    stop: CancellationToken,
}

impl HttpBody for Whole {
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

impl Drop for Whole {
    fn drop(&mut self) {
        if let Some(rest) = self.body.take().filter(|body| !body.is_end_stream()) {
            let stop = self.stop.clone();
            drop(tokio::spawn(async move { stop.run_until_cancelled(timeout(REQUEST_DEADLINE, drop_rest(Body::new(rest)))).await }));
        }
    }
}
