//! Connected Unix socket that avoids needless wake-ups: it watches for writability only while a write is blocked.
//!
//! Tokio's sockets always watch for both readability and writability, so the kernel would wake a sender each time its
//! peer reads something.

use std::io::{self, IoSlice, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tonic::transport::server::Connected;

/// Minimum and maximum size of one read. The buffer must be zeroed for each read, so its size adapts to the amount of
/// data received. Unit: bytes.
const READ_BYTES_RANGE: (usize, usize) = (2 << 10, 64 << 10);

/// A socket with both directions.
#[derive(Debug)]
pub struct Socket {
    read: ReadHalf,
    write: WriteHalf,
}

/// Receiving direction of a socket.
#[derive(Debug)]
pub struct ReadHalf {
    socket: Arc<AsyncFd<UnixStream>>,
    /// Size of the next read. Unit: bytes.
    next_read_bytes: usize,
}

/// Sending direction of a socket. Dropping it closes this direction.
#[derive(Debug)]
pub struct WriteHalf {
    socket: Arc<AsyncFd<UnixStream>>,
    /// Second handle of the socket, while a write waits for free space.
    write_waiter: Option<AsyncFd<UnixStream>>,
}

impl Socket {
    /// Connects to a socket by its path.
    ///
    /// # Errors
    /// No process accepts connections.
    pub async fn connect(path: &Path) -> io::Result<Self> {
        Self::new(tokio::net::UnixStream::connect(path).await?)
    }

    /// Wraps an existing connection.
    ///
    /// # Errors
    /// The runtime cannot watch the socket.
    pub fn new(stream: tokio::net::UnixStream) -> io::Result<Self> {
        let socket = Arc::new(register(stream.into_std()?, Interest::READABLE)?);
        let read = ReadHalf { socket: Arc::clone(&socket), next_read_bytes: READ_BYTES_RANGE.0 };
        Ok(Self { read, write: WriteHalf { socket, write_waiter: None } })
    }

    /// Splits the socket into its two directions.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        (self.read, self.write)
    }
}

#[expect(
    deprecated,
    reason = "the other way is unsafe, for types that may give their descriptor away: a socket of std keeps its own"
)]
fn register(socket: UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncRead for ReadHalf {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            let mut readable = ready!(this.socket.poll_read_ready(cx))?;
            let read_bytes = this.next_read_bytes.min(out.remaining());
            match this.socket.get_ref().read(out.initialize_unfilled_to(read_bytes)) {
                Ok(count) => {
                    // A short read means that the socket is empty. New data will wake the task again.
                    if (1..read_bytes).contains(&count) {
                        readable.clear_ready();
                    }
                    out.advance(count);
                    this.next_read_bytes = (count * 2).clamp(READ_BYTES_RANGE.0, READ_BYTES_RANGE.1);
                    return Poll::Ready(Ok(()));
                }
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => readable.clear_ready(),
                Err(err) => return Poll::Ready(Err(err)),
            }
        }
    }
}

impl WriteHalf {
    fn poll_write_with(
        &mut self,
        cx: &mut Context<'_>,
        write: impl Fn(&UnixStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            if let Some(write_waiter) = &self.write_waiter {
                ready!(write_waiter.poll_write_ready(cx))?.retain_ready();
                self.write_waiter = None;
            }
            match write(self.socket.get_ref()) {
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => {
                    self.write_waiter = Some(register(self.socket.get_ref().try_clone()?, Interest::WRITABLE)?);
                }
                written => return Poll::Ready(written),
            }
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |mut socket| socket.write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |mut socket| socket.write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.get_ref().shutdown(Shutdown::Write))
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        // The peer may be gone, or the direction may be closed already.
        drop(self.socket.get_ref().shutdown(Shutdown::Write));
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.read).poll_read(cx, out)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.write).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.write).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.write.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.write).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.write).poll_shutdown(cx)
    }
}

impl Connected for Socket {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn pair() -> (Socket, Socket) {
        let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
        (Socket::new(ours).unwrap(), Socket::new(theirs).unwrap())
    }

    #[tokio::test]
    async fn writability_is_watched_only_while_a_write_blocks() {
        let (mut ours, mut theirs) = pair();
        let mut written = 0;
        while let Some(count) = ours.write(&[7; 10_000]).now_or_never() {
            assert!(ours.write.write_waiter.is_none());
            written += count.unwrap();
        }
        assert!(ours.write.write_waiter.is_some());
        assert!(written > 0);
        let mut read = vec![0; written];
        theirs.read_exact(&mut read).await.unwrap();
        assert_eq!(read, vec![7; written]);
        ours.write_all(b"more").await.unwrap();
        assert!(ours.write.write_waiter.is_none());
    }

    #[tokio::test]
    async fn large_duplex_transfer_with_half_close() {
        let (ours, theirs) = pair();
        let sent: Vec<u8> = (0..5_000_000_u32).map(|n| n.to_le_bytes()[n as usize % 3]).collect();
        let exchange = async |socket: Socket| {
            let (mut read, mut write) = socket.into_split();
            let mut received = Vec::new();
            let send = async {
                write.write_all(&sent).await.unwrap();
                drop(write);
            };
            let ((), read_result) = tokio::join!(send, read.read_to_end(&mut received));
            read_result.unwrap();
            received
        };
        let (our_received, their_received) = tokio::join!(exchange(ours), exchange(theirs));
        assert!(our_received == sent);
        assert!(their_received == sent);
    }
}
