//! gRPC server on a Unix listener. Connections of other protocols can use the same socket.

use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;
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

use crate::limits::{FRAME_BYTES, WINDOW_BYTES};
use crate::socket::Socket;

/// Response header that carries the identity of the serving process (`docs/supervisor.md` §4): `<instance>/<generation>/<nonce>`.
pub const INSTANCE_HEADER: &str = "wk-instance";

/// Pause after an accept error such as EMFILE, so that the loop does not use the whole CPU.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Maximum wait at shutdown for peers to close their connections, because a peer may hang.
const LINGER: Duration = Duration::from_secs(5);

/// Options of a server.
#[derive(Debug, Clone, Default)]
pub struct ServeOptions {
    /// Value of the response header [`INSTANCE_HEADER`]; `None`: the header is not sent.
    pub identity: Option<String>,
    /// Other protocols on the same socket.
    pub beside: Vec<Beside>,
}

/// Another protocol on the same socket as gRPC. Its connections begin with known bytes.
#[derive(Clone)]
pub struct Beside {
    /// First bytes of the protocol, at most 16. The peer must send them in one write, and no other protocol may begin with them.
    pub preface: &'static [u8],
    /// Handles such a connection. The preface is still unread. Must not block.
    pub take: Arc<dyn Fn(UnixStream) + Send + Sync>,
}

impl std::fmt::Debug for Beside {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Beside").field("preface", &self.preface).finish_non_exhaustive()
    }
}

/// The server has ended early.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The runtime cannot use the listener.
    #[error("take over the listener")]
    Listener(#[source] io::Error),
    /// The identity is not valid as a header value.
    #[error("identity {0:?} is not a header value")]
    Identity(String),
    /// The HTTP/2 server failed.
    #[error("serve")]
    Serve(#[source] tonic::transport::Error),
}

/// Serves `routes` on `listener` until `shutdown` completes, then waits for the calls in flight, at most [`LINGER`]. Long streams must end before
/// `shutdown` completes.
///
/// Only root and the user of this process may connect. Connections of other users are closed at once and counted in the log.
///
/// # Errors
/// [`ServeError`] for an unusable listener or a failed server.
///
/// # Cancel safety
/// Dropping the future closes all connections.
pub async fn serve<F>(listener: StdUnixListener, routes: Routes, options: ServeOptions, shutdown: F) -> Result<(), ServeError>
where
    F: Future<Output = ()>,
{
    listener.set_nonblocking(true).map_err(ServeError::Listener)?;
    let listener = UnixListener::from_std(listener).map_err(ServeError::Listener)?;
    let incoming = match options.beside.clone() {
        none if none.is_empty() => Either::Right(accepted(listener)),
        beside => Either::Left(sorted(accepted(listener), beside)),
    };
    serve_incoming(incoming.filter_map(|stream| std::future::ready(watched(stream))), routes, options, shutdown).await
}

/// Like [`serve`], for connections that the caller has accepted and checked.
///
/// # Errors
/// [`ServeError`] for a failed server.
///
/// # Cancel safety
/// Dropping the future closes all connections.
pub async fn serve_incoming<S, C, F>(incoming: S, routes: Routes, options: ServeOptions, shutdown: F) -> Result<(), ServeError>
where
    S: Stream<Item = io::Result<C>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    F: Future<Output = ()>,
{
    let identity = match options.identity {
        Some(text) => Some(http::HeaderValue::from_str(&text).map_err(|_| ServeError::Identity(text))?),
        None => None,
    };
    let stamp = MapResponseLayer::new(move |mut response: http::Response<_>| {
        if let Some(identity) = &identity {
            response.headers_mut().insert(INSTANCE_HEADER, identity.clone());
        }
        response
    });
    let ending = CancellationToken::new();
    let shutdown = {
        let ending = ending.clone();
        async move {
            shutdown.await;
            ending.cancel();
        }
    };
    let serving = Server::builder()
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .layer(stamp)
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, shutdown);
    let overdue = async {
        ending.cancelled().await;
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        served = serving => served.map_err(ServeError::Serve),
        () = overdue => {
            tracing::warn!(waited_s = LINGER.as_secs(), "peers do not close their connections");
            Ok(())
        }
    }
}

/// Prepares a connection for serving. `None`: the runtime cannot watch it, and it is closed.
fn watched(stream: io::Result<UnixStream>) -> Option<io::Result<Socket>> {
    stream.and_then(Socket::new).inspect_err(|err| tracing::warn!(%err, "connection cannot be served")).ok().map(Ok)
}

/// Returns the connections whose peers are allowed to connect.
pub fn accepted(listener: UnixListener) -> impl Stream<Item = io::Result<UnixStream>> {
    stream::unfold(listener, |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) if peer_allowed(&stream) => return Some((Ok(stream), listener)),
                Ok(_) => {}
                Err(err) => {
                    tracing::warn!(%err, "accept failed");
                    tokio::time::sleep(ACCEPT_ERROR_PAUSE).await;
                }
            }
        }
    })
}

/// Passes connections of other protocols to their handlers, and returns those of gRPC. A connection that sends nothing does not delay others.
fn sorted(incoming: impl Stream<Item = io::Result<UnixStream>>, beside: Vec<Beside>) -> impl Stream<Item = io::Result<UnixStream>> {
    let silent = FuturesUnordered::new();
    stream::unfold((Box::pin(incoming), silent, beside), |(mut incoming, mut silent, beside)| async move {
        loop {
            // Cancel safe: a connection leaves a stream only in the poll that returns it.
            tokio::select! {
                Some((stream, first)) = silent.next(), if !silent.is_empty() => match first {
                    Ok(first) => match kind_of(&beside, first) {
                        Some(kind) => (kind.take)(stream),
                        None => return Some((Ok(stream), (incoming, silent, beside))),
                    },
                    Err(err) => tracing::debug!(%err, "a peer went away"),
                },
                accepted = incoming.next() => match accepted? {
                    Ok(stream) => silent.push(first_bytes(stream)),
                    Err(err) => return Some((Err(err), (incoming, silent, beside))),
                },
            }
        }
    })
}

/// Returns the protocol that begins with these bytes. `None`: gRPC.
fn kind_of(kinds: &[Beside], first: [u8; 16]) -> Option<&Beside> {
    kinds.iter().find(|kind| first.starts_with(kind.preface))
}

/// Returns a connection with its first bytes, padded with zeros. The bytes stay unread.
async fn first_bytes(stream: UnixStream) -> (UnixStream, io::Result<[u8; 16]>) {
    let mut first = [0; 16];
    // A preface is sent in one write, so one peek is enough: an incomplete preface means another protocol.
    let peeked = stream.async_io(Interest::READABLE, || Ok(recv(stream.as_raw_fd(), &mut first, MsgFlags::MSG_PEEK)?)).await;
    (stream, peeked.map(|_| first))
}

/// True when the peer runs as root or as the user of this process.
fn peer_allowed(stream: &UnixStream) -> bool {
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
    async fn a_peer_that_hangs_does_not_hold_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let listener = StdUnixListener::bind(&path).unwrap();
        let mut hung = std::os::unix::net::UnixStream::connect(&path).unwrap();
        // Send the HTTP/2 preface and empty SETTINGS like a normal client, but never read.
        hung.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
        let began = tokio::time::Instant::now();
        let accepted = async { tokio::time::sleep(Duration::from_secs(1)).await };
        serve(listener, Routes::default(), ServeOptions::default(), accepted).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 1 + LINGER.as_secs());
    }
}
