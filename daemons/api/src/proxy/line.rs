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
use wk_rpc::{Row, Socket, Table};
use wk_types::{Daemon, Incarnation, NodeId};

use super::{PREFACE, Port};
use crate::limits::PASSED_PATIENCE;

/// The node that serves, as far as this node knows.
#[derive(Debug, Clone, Default)]
pub(super) struct Lead {
    /// Id of the node. 0: this node.
    node: NodeId,
    /// Api of that node. `None`: it is not known, or does not run.
    api: Option<(Incarnation, PathBuf)>,
    /// Cancelled when another node serves, because the old one may never answer.
    lost: CancellationToken,
}

impl Lead {
    /// Finds the api of the serving node in the node table. The api of this node is ignored.
    pub(super) fn in_table(table: &Table) -> Option<(NodeId, &Row)> {
        let rows = table.everywhere(Daemon::Api).filter(|(place, row)| !place.is_here() && row.dialable());
        rows.map(|(place, row)| (place.node(), row)).next()
    }

    /// Uses this api from now on. True: something has changed.
    pub(super) fn follow(&mut self, now: Option<(NodeId, &Row)>) -> bool {
        let Some((node, row)) = now else { return self.api.take().is_some() };
        if self.node != node {
            std::mem::take(&mut self.lost).cancel();
        }
        let api = Some((row.incarnation, row.link_socket.clone()));
        let changes = self.node != node || self.api != api;
        (self.node, self.api) = (node, api);
        changes
    }

    /// Returns the host name for the api. The HTTP client uses it as the key of its connection pool.
    pub(super) fn host(&self, port: Port) -> Option<String> {
        let (incarnation, _) = self.api.as_ref()?;
        Some(format!("{}.{}.{incarnation:x}", port.name(), self.node.0))
    }
}

/// Connects to the api of the requested host.
#[derive(Debug, Clone)]
pub(super) struct Connector(pub(super) watch::Receiver<Lead>);

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<ApiConnection>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let lead = self.0.borrow().clone();
        Box::pin(async move {
            let gone = || io::Error::from(io::ErrorKind::NotConnected);
            let port = Port::ALL.into_iter().find(|port| lead.host(*port).as_deref() == uri.host()).ok_or_else(gone)?;
            let (_, path) = lead.api.ok_or_else(gone)?;
            let opened = lead.lost.run_until_cancelled(timeout(PASSED_PATIENCE, open(path, port))).await;
            let socket = opened.ok_or_else(gone)???;
            Ok(TokioIo::new(ApiConnection { socket, lost: Box::pin(lead.lost.cancelled_owned()) }))
        })
    }
}

/// Opens a connection on which the other side accepts requests for this port.
async fn open(path: PathBuf, port: Port) -> io::Result<Socket> {
    let mut socket = Socket::connect(&path).await?;
    let mut head = PREFACE.to_vec();
    head.push(port as u8);
    socket.write_all(&head).await?;
    let mut answer = [0; PREFACE.len()];
    socket.read_exact(&mut answer).await?;
    if answer == PREFACE { Ok(socket) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// A connection to the api. It breaks when another node serves, because the old node may hang without an error.
pub(super) struct ApiConnection {
    socket: Socket,
    lost: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Connection for ApiConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for ApiConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.lost.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for ApiConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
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
