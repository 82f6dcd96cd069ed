//! gRPC channels over Unix sockets.

use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::limits::{CONNECT_TIMEOUT, HTTP2_FRAME_BYTES_MAX, HTTP2_WINDOW_BYTES};
use crate::socket::Socket;

/// The socket could not be connected.
#[derive(Debug, thiserror::Error)]
#[error("connect to {}", path.display())]
pub struct DialError {
    /// Socket that was dialled.
    pub path: PathBuf,
    /// The cause.
    #[source]
    pub source: tonic::transport::Error,
}

/// Options of a channel.
#[derive(Debug, Clone, Copy, Default)]
pub struct DialOptions {
    /// Interval and timeout of HTTP/2 pings, which are also sent while the channel is idle. `None`: no pings.
    pub keep_alive: Option<(Duration, Duration)>,
    /// Timeout of a call until its response or the beginning of its stream. `None`: no timeout.
    pub response_timeout: Option<Duration>,
}

/// Connects a channel.
///
/// If the connection is lost, the channel reconnects with a later call. Calls in flight at that moment fail.
///
/// # Errors
/// [`DialError`] when no process accepts within [`CONNECT_TIMEOUT`].
///
/// # Cancel safety
/// Cancelling drops the attempt.
pub async fn dial(path: impl Into<PathBuf>) -> Result<Channel, DialError> {
    dial_with(path, DialOptions::default()).await
}

/// Connects a channel with options.
///
/// # Errors
/// [`DialError`] when no process accepts within [`CONNECT_TIMEOUT`].
pub async fn dial_with(path: impl Into<PathBuf>, options: DialOptions) -> Result<Channel, DialError> {
    let path = path.into();
    let connector = Connector { path: path.clone() };
    endpoint(options).connect_with_connector(connector).await.map_err(|source| DialError { path, source })
}

/// Creates a channel that connects with its first call.
pub fn dial_lazy(path: impl Into<PathBuf>) -> Channel {
    dial_lazy_with(path, DialOptions::default())
}

/// Creates a channel with options that connects with its first call.
pub fn dial_lazy_with(path: impl Into<PathBuf>, options: DialOptions) -> Channel {
    endpoint(options).connect_with_connector_lazy(Connector { path: path.into() })
}

fn endpoint(options: DialOptions) -> Endpoint {
    let endpoint = Endpoint::from_static("http://unix")
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX);
    let endpoint = match options.response_timeout {
        Some(timeout) => endpoint.timeout(timeout),
        None => endpoint,
    };
    match options.keep_alive {
        Some((interval, timeout)) => {
            endpoint.http2_keep_alive_interval(interval).keep_alive_timeout(timeout).keep_alive_while_idle(true)
        }
        None => endpoint,
    }
}

/// Connects to the Unix socket, whatever the URI is.
#[derive(Debug, Clone)]
struct Connector {
    path: PathBuf,
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        let path = self.path.clone();
        Box::pin(async move { Socket::connect(&path).await.map(TokioIo::new) })
    }
}
