//! A connection with its timeouts and its *place*: its slot within the connection limit of the port.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep};
use wk_telemetry::IntGauge;

use super::places::{Place, Taken};
use super::{Silent, Timeouts};
use crate::limits::{ANSWER_PAUSE_MAX, CONNECTION_BUSY_MAX, FIRST_BYTES_MAX, HEAD_BYTES_USUAL, HEAD_WITHIN};

/// A socket. Reads fail when the connection is idle for longer than its port allows, when the head of a request takes longer than [`HEAD_WITHIN`], and
/// when another connection needs its place. Writes fail when the client reads nothing for [`ANSWER_PAUSE_MAX`], and when the download of an answer
/// takes longer than the port allows.
pub(super) struct Conn {
    stream: TcpStream,
    /// Timer that first waits for the first byte ([`FIRST_BYTES_MAX`]), and then for the idle timeout.
    idle: Pin<Box<Sleep>>,
    timeouts: Timeouts,
    /// Number of the answer that is being written, and its deadline.
    answer: Option<(u64, Instant)>,
    /// State of a request whose head is not complete yet.
    head: Option<Head>,
    connections: IntGauge,
    silent: Option<Silent>,
    taken: Taken,
}

struct Head {
    until: Instant,
    bytes: usize,
    /// Permit for a large head.
    large: Option<OwnedSemaphorePermit>,
}

impl Conn {
    pub(super) fn new(stream: TcpStream, taken: Taken, connections: IntGauge, timeouts: Timeouts, silent: Silent) -> Self {
        connections.inc();
        Self {
            stream,
            idle: Box::pin(sleep(FIRST_BYTES_MAX)),
            timeouts,
            answer: None,
            head: None,
            connections,
            silent: Some(silent),
            taken,
        }
    }

    pub(super) fn place(&self) -> &Arc<Place> {
        &self.taken.place
    }

    fn alive(&mut self) {
        self.taken.place.set_blocked(false);
        let idle = Instant::now() + if self.taken.place.is_answered() { CONNECTION_BUSY_MAX } else { self.timeouts.idle };
        self.idle.as_mut().reset(self.head.as_ref().map_or(idle, |head| head.until.min(idle)));
    }

    /// Handles the result of a write.
    fn poll_written(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let until = self.answer_until();
        if until.is_some_and(|until| until <= Instant::now()) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if written.is_ready() {
            self.head = None;
            self.alive();
            return written;
        }
        if !self.taken.place.set_blocked(true) {
            let pause = Instant::now() + ANSWER_PAUSE_MAX;
            self.idle.as_mut().reset(until.map_or(pause, |until| until.min(pause)));
        }
        self.poll_end(cx).map(Err)
    }

    /// Returns the deadline of the answer that is being written. It is counted from the answer's first write.
    fn answer_until(&mut self) -> Option<Instant> {
        let (within, number) = (self.timeouts.answer?, self.taken.place.answer());
        let known = self.answer.filter(|(answer, _)| *answer == number);
        let (_, until) = *self.answer.insert(known.unwrap_or_else(|| (number, Instant::now() + within)));
        Some(until)
    }

    /// Counts received bytes. False: there are too many large heads.
    fn came(&mut self, bytes: usize) -> bool {
        if self.taken.place.is_answered() {
            self.head = None;
            return true;
        }
        let head = self.head.get_or_insert_with(|| Head { until: Instant::now() + HEAD_WITHIN, bytes: 0, large: None });
        head.bytes += bytes;
        if head.bytes > HEAD_BYTES_USUAL && head.large.is_none() {
            head.large = self.taken.place.large_head();
            return head.large.is_some();
        }
        true
    }

    /// Returns the reason if the connection has to end now.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.taken.place.must_end(cx.waker()) {
            return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
        }
        while self.idle.as_mut().poll(cx).is_ready() {
            let is_over = self.silent.take().is_none() && (self.head.is_none() || !self.taken.place.is_answered());
            if is_over {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            // The head was complete, or the idle timeout has not passed yet.
            self.head = None;
            self.alive();
        }
        Poll::Pending
    }
}

impl Drop for Conn {
    fn drop(&mut self) {
        self.connections.dec();
    }
}

impl AsyncRead for Conn {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buf.filled().len();
        match Pin::new(&mut this.stream).poll_read(cx, buf) {
            Poll::Ready(result) => {
                this.silent = None;
                if !this.came(buf.filled().len() - before) {
                    return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
                }
                this.alive();
                Poll::Ready(result)
            }
            Poll::Pending => this.poll_end(cx).map(Err),
        }
    }
}

impl AsyncWrite for Conn {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.poll_written(cx, written)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.poll_written(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
