//! Connections of a sink whose answers can be turned into garbage.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

/// Listener that accepts these connections.
pub(super) struct GarblingListener {
    pub(super) listener: TcpListener,
    pub(super) is_garbled: Arc<AtomicBool>,
}

impl Listener for GarblingListener {
    type Io = GarblingStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (GarblingStream, SocketAddr) {
        let (stream, addr) = Listener::accept(&mut self.listener).await;
        (GarblingStream { stream, is_garbled: Arc::clone(&self.is_garbled) }, addr)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection whose answers can be turned into garbage.
pub(super) struct GarblingStream {
    stream: TcpStream,
    is_garbled: Arc<AtomicBool>,
}

impl AsyncRead for GarblingStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for GarblingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let garbage: Vec<u8> =
            if self.is_garbled.load(Ordering::SeqCst) { buf.iter().map(|byte| !byte).collect() } else { Vec::new() };
        Pin::new(&mut self.stream).poll_write(cx, if garbage.is_empty() { buf } else { &garbage })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
