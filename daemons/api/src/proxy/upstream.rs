//! Tracks the api of the serving node, and opens connections to it.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use wk_rpc::{InstanceRow, Socket, Table};
use wk_types::{Daemon, Incarnation, NodeId};

use super::{PREFACE, Port};
use crate::limits::PROXY_TIMEOUT;

/// The node that serves, as far as this node knows.
#[derive(Debug, Clone, Default)]
pub(super) struct Upstream {
    /// Id of the node. 0: this node.
    node: NodeId,
    /// Api of that node. `None`: it is not known, or does not run.
    api: Option<(Incarnation, PathBuf)>,
    /// Cancelled when another node serves, because the old one may never answer.
    on_failover: CancellationToken,
}

impl Upstream {
    /// Finds the api of the serving node in the node table. The api of this node is ignored.
    pub(super) fn find_in_table(table: &Table) -> Option<(NodeId, &InstanceRow)> {
        let addr = table.serving_addr();
        let row = table.row(Daemon::Api, addr).filter(|row| !addr.is_local() && row.is_dialable())?;
        Some((addr.node(), row))
    }

    /// Uses this api from now on. True: something has changed.
    pub(super) fn update(&mut self, target: Option<(NodeId, &InstanceRow)>) -> bool {
        let Some((node, row)) = target else { return self.api.take().is_some() };
        if self.node != node {
            std::mem::take(&mut self.on_failover).cancel();
        }
        let api = Some((row.incarnation, row.link_socket.clone()));
        let has_changed = self.node != node || self.api != api;
        (self.node, self.api) = (node, api);
        has_changed
    }

    /// Returns the host name for the api. The HTTP client uses it as the key of its connection pool.
    pub(super) fn host(&self, port: Port) -> Option<String> {
        let (incarnation, _) = self.api.as_ref()?;
        Some(format!("{}.{}.{incarnation:x}", port.name(), self.node.0))
    }
}

/// Connects to the api of the requested host.
#[derive(Debug, Clone)]
pub(super) struct Connector(pub(super) watch::Receiver<Upstream>);

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<ApiConnection>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let upstream = self.0.borrow().clone();
        Box::pin(async move {
            let not_connected = || io::Error::from(io::ErrorKind::NotConnected);
            let port = Port::ALL
                .into_iter()
                .find(|port| upstream.host(*port).as_deref() == uri.host())
                .ok_or_else(not_connected)?;
            let (_, path) = upstream.api.ok_or_else(not_connected)?;
            let connected = upstream.on_failover.run_until_cancelled(timeout(PROXY_TIMEOUT, connect(path, port))).await;
            let socket = connected.ok_or_else(not_connected)???;
            Ok(TokioIo::new(ApiConnection { socket, on_failover: Box::pin(upstream.on_failover.cancelled_owned()) }))
        })
    }
}

/// Opens a connection on which the other side accepts requests for this port.
async fn connect(path: PathBuf, port: Port) -> io::Result<Socket> {
    let mut socket = Socket::connect(&path).await?;
    let mut head = PREFACE.to_vec();
    head.push(port as u8);
    socket.write_all(&head).await?;
    let mut response = [0; PREFACE.len()];
    socket.read_exact(&mut response).await?;
    if response == PREFACE { Ok(socket) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// A connection to the api. It breaks when another node serves, because the old node may hang without an error.
pub(super) struct ApiConnection {
    socket: Socket,
    on_failover: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Connection for ApiConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for ApiConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.on_failover.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for ApiConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
