//! A connection with its timeouts and its permit within the connection limit of the port.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep};
use wk_telemetry::IntGauge;

use super::connection_limit::{ConnPermit, ConnState};
use super::{SilentConnGuard, Timeouts};
use crate::limits::{
    BUSY_CONNECTION_TIMEOUT, FIRST_BYTE_TIMEOUT, HEAD_TIMEOUT, SMALL_HEAD_BYTES_MAX, WRITE_STALL_TIMEOUT,
};

/// A socket. Reads fail when the connection is idle for longer than its port allows, when the head of a request takes
/// longer than [`HEAD_TIMEOUT`], and when another connection needs its permit. Writes fail when the client reads
/// nothing for [`WRITE_STALL_TIMEOUT`], and when the download of an answer takes longer than the port allows.
pub(super) struct Conn {
    stream: TcpStream,
    /// Timer that first waits for the first byte ([`FIRST_BYTE_TIMEOUT`]), and then for the idle timeout.
    timer: Pin<Box<Sleep>>,
    timeouts: Timeouts,
    /// Id of the response that is being written, and its deadline.
    response_deadline: Option<(u64, Instant)>,
    /// State of a request whose head is not complete yet.
    partial_head: Option<PartialHead>,
    connection_gauge: IntGauge,
    silent_guard: Option<SilentConnGuard>,
    permit: ConnPermit,
}

struct PartialHead {
    deadline: Instant,
    bytes: usize,
    large_permit: Option<OwnedSemaphorePermit>,
}

impl Conn {
    pub(super) fn new(
        stream: TcpStream,
        permit: ConnPermit,
        connection_gauge: IntGauge,
        timeouts: Timeouts,
        silent_guard: SilentConnGuard,
    ) -> Self {
        connection_gauge.inc();
        Self {
            stream,
            timer: Box::pin(sleep(FIRST_BYTE_TIMEOUT)),
            timeouts,
            response_deadline: None,
            partial_head: None,
            connection_gauge,
            silent_guard: Some(silent_guard),
            permit,
        }
    }

    pub(super) fn state(&self) -> &Arc<ConnState> {
        &self.permit.state
    }

    fn reset_timer(&mut self) {
        self.permit.state.set_write_blocked(false);
        let idle_deadline =
            Instant::now() + if self.permit.state.has_request() { BUSY_CONNECTION_TIMEOUT } else { self.timeouts.idle };
        self.timer.as_mut().reset(
            self.partial_head.as_ref().map_or(idle_deadline, |partial_head| partial_head.deadline.min(idle_deadline)),
        );
    }

    /// Handles the result of a write.
    fn handle_write_result(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let deadline = self.write_deadline();
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if written.is_ready() {
            self.partial_head = None;
            self.reset_timer();
            return written;
        }
        if !self.permit.state.set_write_blocked(true) {
            let stall_deadline = Instant::now() + WRITE_STALL_TIMEOUT;
            self.timer.as_mut().reset(deadline.map_or(stall_deadline, |deadline| deadline.min(stall_deadline)));
        }
        self.poll_abort(cx).map(Err)
    }

    /// Returns the deadline of the answer that is being written. It is counted from the answer's first write.
    fn write_deadline(&mut self) -> Option<Instant> {
        let timeout = self.timeouts.response?;
        let response_id = self.permit.state.response_id();
        let current = self.response_deadline.filter(|(id, _)| *id == response_id);
        let (_, deadline) =
            *self.response_deadline.insert(current.unwrap_or_else(|| (response_id, Instant::now() + timeout)));
        Some(deadline)
    }

    /// Counts received bytes. False: there are too many large heads.
    fn try_record_read(&mut self, bytes: usize) -> bool {
        if self.permit.state.has_request() {
            self.partial_head = None;
            return true;
        }
        let partial_head = self.partial_head.get_or_insert_with(|| PartialHead {
            deadline: Instant::now() + HEAD_TIMEOUT,
            bytes: 0,
            large_permit: None,
        });
        partial_head.bytes += bytes;
        if partial_head.bytes > SMALL_HEAD_BYTES_MAX && partial_head.large_permit.is_none() {
            partial_head.large_permit = self.permit.state.try_large_head_permit();
            return partial_head.large_permit.is_some();
        }
        true
    }

    /// Returns the reason if the connection has to end now.
    fn poll_abort(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.permit.state.check_evicted(cx.waker()) {
            return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            let is_timed_out =
                self.silent_guard.take().is_none() && (self.partial_head.is_none() || !self.permit.state.has_request());
            if is_timed_out {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            // The head was complete, or the idle timeout has not passed yet.
            self.partial_head = None;
            self.reset_timer();
        }
        Poll::Pending
    }
}

impl Drop for Conn {
    fn drop(&mut self) {
        self.connection_gauge.dec();
    }
}

impl AsyncRead for Conn {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let filled_before = buf.filled().len();
        match Pin::new(&mut this.stream).poll_read(cx, buf) {
            Poll::Ready(result) => {
                this.silent_guard = None;
                if !this.try_record_read(buf.filled().len() - filled_before) {
                    return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
                }
                this.reset_timer();
                Poll::Ready(result)
            }
            Poll::Pending => this.poll_abort(cx).map(Err),
        }
    }
}

impl AsyncWrite for Conn {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.handle_write_result(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.handle_write_result(cx, written)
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
