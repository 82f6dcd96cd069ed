//! Byte stream of a connection: the socket itself, or a TLS session on it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Timeout, timeout};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::Conn;
use crate::limits::TLS_HANDSHAKE_TIMEOUT;

/// A connection with or without TLS. The handshake runs with the first read, in the connection's own task, so it does
/// not delay others.
pub(super) enum MaybeTlsStream {
    Plain(Conn),
    Handshaking(Pin<Box<Timeout<Accept<Conn>>>>),
    Tls(Box<TlsStream<Conn>>),
}

impl MaybeTlsStream {
    pub(super) fn new(conn: Conn, tls_config: Option<&Arc<ServerConfig>>) -> Self {
        match tls_config {
            None => Self::Plain(conn),
            Some(config) => Self::Handshaking(Box::pin(timeout(
                TLS_HANDSHAKE_TIMEOUT,
                TlsAcceptor::from(Arc::clone(config)).accept(conn),
            ))),
        }
    }

    /// Returns the stream for plaintext, after the handshake.
    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        if let Self::Handshaking(accept) = self {
            let tls_stream = ready!(accept.as_mut().poll(cx)).map_err(|_| io::ErrorKind::TimedOut)??;
            *self = Self::Tls(Box::new(tls_stream));
        }
        match self {
            Self::Plain(conn) => Poll::Ready(Ok(Pin::new(conn))),
            Self::Tls(tls_stream) => Poll::Ready(Ok(Pin::new(&mut **tls_stream))),
            Self::Handshaking(_) => Poll::Pending,
        }
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(cx))?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(cx))?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        // TLS gets all bytes in one buffer, so that they go into one record.
        matches!(self, Self::Plain(conn) if conn.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Before the handshake there is nothing to flush.
        if let Self::Handshaking(_) = &*self {
            Poll::Ready(Ok(()))
        } else {
            ready!(self.poll_handshake(cx))?.poll_flush(cx)
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Without a session there is no close message, so the socket is only dropped.
        if let Self::Handshaking(_) = &*self {
            Poll::Ready(Ok(()))
        } else {
            ready!(self.poll_handshake(cx))?.poll_shutdown(cx)
        }
    }
}
