//! gRPC server on a Unix listener. Connections of other protocols can use the same socket.

use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either};
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _, stream};
use nix::sys::socket::{MsgFlags, recv};
use nix::unistd::Uid;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tonic::codegen::http;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::util::MapResponseLayer;

use crate::limits::{HTTP2_FRAME_BYTES_MAX, HTTP2_WINDOW_BYTES};
use crate::socket::Socket;

/// Response header that carries the identity of the serving process (`docs/internals/supervisor.md` §4):
/// `<instance>/<generation>/<nonce>`.
pub const INSTANCE_HEADER: &str = "wk-instance";

/// Delay after an accept error such as EMFILE, so that the loop does not use the whole CPU.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(50);

/// Maximum wait at shutdown for peers to close their connections, because a peer may hang.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Options of a server.
#[derive(Debug, Clone, Default)]
pub struct ServeOptions {
    /// Value of the response header [`INSTANCE_HEADER`]; `None`: the header is not sent.
    pub identity: Option<String>,
    /// Other protocols on the same socket.
    pub raw_handlers: Vec<RawHandler>,
}

/// Another protocol on the same socket as gRPC. Its connections begin with known bytes.
#[derive(Clone)]
pub struct RawHandler {
    /// First bytes of the protocol, at most 16. The peer must send them in one write, and no other protocol may begin
    /// with them.
    pub preface: &'static [u8],
    /// Handles such a connection. The preface is still unread. Must not block.
    pub on_conn: Arc<dyn Fn(UnixStream) + Send + Sync>,
}

impl std::fmt::Debug for RawHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawHandler").field("preface", &self.preface).finish_non_exhaustive()
    }
}

/// The server has ended early.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The runtime cannot use the listener.
    #[error("adopt the listener")]
    Listener(#[source] io::Error),
    /// The identity is not valid as a header value.
    #[error("identity {0:?} is not a header value")]
    Identity(String),
    /// The HTTP/2 server failed.
    #[error("serve")]
    Serve(#[source] tonic::transport::Error),
}

/// Serves `routes` on `listener` until `shutdown` completes, then waits for the calls in flight, at most
/// [`SHUTDOWN_TIMEOUT`]. Long streams must end before `shutdown` completes.
///
/// Only root and the user of this process may connect. Connections of other users are closed at once and counted in the
/// log.
///
/// # Errors
/// [`ServeError`] for an unusable listener or a failed server.
///
/// # Cancel safety
/// Dropping the future closes all connections.
pub async fn serve<F>(
    listener: StdUnixListener,
    routes: Routes,
    options: ServeOptions,
    shutdown: F,
) -> Result<(), ServeError>
where
    F: Future<Output = ()> + Send,
{
    serve_boxed(listener, routes, options, Box::pin(shutdown)).await
}

/// Neither generic nor `async`, so that the HTTP/2 server is compiled once, and not in each crate that calls it.
#[inline(never)]
fn serve_boxed(
    listener: StdUnixListener,
    routes: Routes,
    options: ServeOptions,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), ServeError>> {
    Box::pin(async move {
        listener.set_nonblocking(true).map_err(ServeError::Listener)?;
        let listener = UnixListener::from_std(listener).map_err(ServeError::Listener)?;
        let incoming = match options.raw_handlers.clone() {
            none if none.is_empty() => Either::Right(accept_allowed_peers(listener)),
            raw_handlers => Either::Left(dispatch_by_preface(accept_allowed_peers(listener), raw_handlers)),
        };
        serve_incoming(incoming.filter_map(|stream| std::future::ready(into_socket(stream))), routes, options, shutdown)
            .await
    })
}

/// Like [`serve`], for connections that the caller has accepted and checked.
///
/// # Errors
/// [`ServeError`] for a failed server.
///
/// # Cancel safety
/// Dropping the future closes all connections.
pub async fn serve_incoming<S, C, F>(
    incoming: S,
    routes: Routes,
    options: ServeOptions,
    shutdown: F,
) -> Result<(), ServeError>
where
    S: Stream<Item = io::Result<C>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    F: Future<Output = ()>,
{
    let identity = match options.identity {
        Some(text) => Some(http::HeaderValue::from_str(&text).map_err(|_| ServeError::Identity(text))?),
        None => None,
    };
    let identity_layer = MapResponseLayer::new(move |mut response: http::Response<_>| {
        if let Some(identity) = &identity {
            response.headers_mut().insert(INSTANCE_HEADER, identity.clone());
        }
        response
    });
    let shutting_down = CancellationToken::new();
    let shutdown = {
        let shutting_down = shutting_down.clone();
        async move {
            shutdown.await;
            shutting_down.cancel();
        }
    };
    let serving = Server::builder()
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX)
        .layer(identity_layer)
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, shutdown);
    let shutdown_timeout = async {
        shutting_down.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        result = serving => result.map_err(ServeError::Serve),
        () = shutdown_timeout => {
            tracing::warn!(waited_s = SHUTDOWN_TIMEOUT.as_secs(), "peers do not close their connections");
            Ok(())
        }
    }
}

/// Prepares a connection for serving. `None`: the runtime cannot watch it, and it is closed.
fn into_socket(stream: io::Result<UnixStream>) -> Option<io::Result<Socket>> {
    stream.and_then(Socket::new).inspect_err(|err| tracing::warn!(%err, "connection cannot be served")).ok().map(Ok)
}

/// Returns the connections whose peers are allowed to connect.
pub fn accept_allowed_peers(listener: UnixListener) -> impl Stream<Item = io::Result<UnixStream>> {
    stream::unfold(listener, |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) if is_peer_allowed(&stream) => return Some((Ok(stream), listener)),
                Ok(_) => {}
                Err(err) => {
                    tracing::warn!(%err, "accept failed");
                    tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                }
            }
        }
    })
}

/// Passes connections of other protocols to their handlers, and returns those of gRPC. A connection that sends nothing
/// does not delay others.
fn dispatch_by_preface(
    incoming: impl Stream<Item = io::Result<UnixStream>>,
    raw_handlers: Vec<RawHandler>,
) -> impl Stream<Item = io::Result<UnixStream>> {
    let peeking = FuturesUnordered::new();
    stream::unfold(
        (Box::pin(incoming), peeking, raw_handlers),
        |(mut incoming, mut peeking, raw_handlers)| async move {
            loop {
                // Cancel safe: a connection leaves a stream only in the poll that returns it.
                tokio::select! {
                    Some((stream, prefix)) = peeking.next(), if !peeking.is_empty() => match prefix {
                        Ok(prefix) => match find_handler(&raw_handlers, prefix) {
                            Some(handler) => (handler.on_conn)(stream),
                            None => return Some((Ok(stream), (incoming, peeking, raw_handlers))),
                        },
                        Err(err) => tracing::debug!(%err, "a peer disconnected"),
                    },
                    accepted = incoming.next() => match accepted? {
                        Ok(stream) => peeking.push(peek_prefix(stream)),
                        Err(err) => return Some((Err(err), (incoming, peeking, raw_handlers))),
                    },
                }
            }
        },
    )
}

/// Returns the protocol that begins with these bytes. `None`: gRPC.
fn find_handler(handlers: &[RawHandler], prefix: [u8; 16]) -> Option<&RawHandler> {
    handlers.iter().find(|handler| prefix.starts_with(handler.preface))
}

/// Returns a connection with its first bytes, padded with zeros. The bytes stay unread.
async fn peek_prefix(stream: UnixStream) -> (UnixStream, io::Result<[u8; 16]>) {
    let mut prefix = [0; 16];
    // A preface is sent in one write, so one peek is enough: an incomplete preface means another protocol.
    let peeked =
        stream.async_io(Interest::READABLE, || Ok(recv(stream.as_raw_fd(), &mut prefix, MsgFlags::MSG_PEEK)?)).await;
    (stream, peeked.map(|_| prefix))
}

/// True when the peer runs as root or as the user of this process.
fn is_peer_allowed(stream: &UnixStream) -> bool {
    match stream.peer_cred() {
        Ok(cred) => {
            let allowed = cred.uid() == 0 || cred.uid() == Uid::effective().as_raw();
            if !allowed {
                tracing::warn!(uid = cred.uid(), pid = cred.pid(), "peer of another user refused");
            }
            allowed
        }
        Err(err) => {
            tracing::warn!(%err, "peer without credentials refused");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_peer_does_not_block_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let listener = StdUnixListener::bind(&path).unwrap();
        let mut hung = std::os::unix::net::UnixStream::connect(&path).unwrap();
        // Send the HTTP/2 preface and empty SETTINGS like a normal client, but never read.
        hung.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
        let started = tokio::time::Instant::now();
        let shutdown = async { tokio::time::sleep(Duration::from_secs(1)).await };
        serve(listener, Routes::default(), ServeOptions::default(), shutdown).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), 1 + SHUTDOWN_TIMEOUT.as_secs());
    }
}
