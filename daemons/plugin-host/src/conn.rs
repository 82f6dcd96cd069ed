//! One connection of a plugin: frames to be sent, and calls that wait for their responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::envelope::{Envelope, Status};
use crate::limits::{CALLS_IN_FLIGHT_MAX, IDLE_POLL_INTERVAL};
use crate::outbox::Outbox;

/// Reason why a call has no usable response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The connection has ended. The plugin may have carried out the request.
    #[error("plugin disconnected")]
    Disconnected,
    /// The plugin did not answer in time. It may have carried out the request, or may still do so.
    #[error("plugin does not answer in time")]
    Timeout,
    /// Too many calls or frames are waiting, so the request was not sent.
    #[error("plugin is overloaded")]
    Busy,
    /// The plugin answered with an error.
    #[error("plugin failed: {0}")]
    Failed(String),
    /// The response cannot be decoded.
    #[error("the plugin's answer cannot be read")]
    BadResponse,
}

/// Creates request ids. A response may arrive on a later connection than its request, and plugins may outlive the host.
/// So an id is never reused, not even after a restart of the host.
#[derive(Debug)]
pub(crate) struct RequestIds(AtomicU64);

impl RequestIds {
    /// Derives the first id from the current time, so that it is above all ids of earlier runs.
    pub(crate) fn new(unix_ms: i64) -> Self {
        Self(AtomicU64::new(u64::try_from(unix_ms).unwrap_or(0) << 20))
    }

    /// Returns an id that was never used before.
    pub(crate) fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }
}

/// A connection to a plugin. Cheap to clone. Two values are equal if they are clones of the same connection.
#[derive(Debug, Clone)]
pub(crate) struct Conn {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// Process id of the plugin, from the kernel.
    pid: Option<u32>,
    ids: Arc<RequestIds>,
    outbox: Outbox,
    /// Calls in flight, by request id.
    in_flight: Mutex<HashMap<u64, oneshot::Sender<Result<Bytes, CallError>>>>,
    closed: CancellationToken,
}

impl PartialEq for Conn {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }
}

impl Conn {
    /// Creates a connection to the process `pid`.
    pub(crate) fn new(pid: Option<u32>, ids: Arc<RequestIds>) -> Self {
        let outbox = Outbox::default();
        let in_flight = Mutex::default();
        let closed = CancellationToken::new();
        Self { inner: Arc::new(Inner { pid, ids, outbox, in_flight, closed }) }
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.inner.pid
    }

    /// Frames to send.
    pub(crate) fn outbox(&self) -> &Outbox {
        &self.inner.outbox
    }

    /// Completes when the connection must end or has ended.
    pub(crate) async fn closed(&self) {
        self.inner.closed.cancelled().await;
    }

    /// True when the connection must end or has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.inner.closed.is_cancelled()
    }

    /// Ends the connection. Calls in flight fail at once.
    pub(crate) fn close(&self) {
        self.inner.closed.cancel();
        self.inner.in_flight.lock().clear();
    }

    /// Sends a frame that needs no response.
    pub(crate) fn send(&self, envelope: &Envelope) -> Result<(), CallError> {
        if self.is_closed() {
            return Err(CallError::Disconnected);
        }
        self.inner.outbox.push(envelope.encode()).map_err(|_| CallError::Busy)
    }

    /// Sends a request without waiting for the response.
    pub(crate) fn send_request(&self, path: &str, body: Bytes) -> Result<(), CallError> {
        self.send(&Envelope::Request { id: self.inner.ids.next(), path: path.to_owned(), body })
    }

    /// Sends a request and waits for its response until `deadline`.
    ///
    /// # Cancel safety
    /// After a cancelled call the response is ignored. The plugin may still carry out the request.
    pub(crate) async fn call(&self, path: &str, body: Bytes, deadline: Instant) -> Result<Bytes, CallError> {
        let (response_tx, response_rx) = oneshot::channel();
        let guard = CallGuard { conn: self, id: self.inner.ids.next() };
        {
            let mut in_flight = self.inner.in_flight.lock();
            if in_flight.len() >= CALLS_IN_FLIGHT_MAX {
                return Err(CallError::Busy);
            }
            in_flight.insert(guard.id, response_tx);
        }
        self.send(&Envelope::Request { id: guard.id, path: path.to_owned(), body })?;
        match timeout_at(deadline, response_rx).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Err(CallError::Disconnected),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Waits until no call is in flight, but not longer than until `deadline`.
    pub(crate) async fn wait_idle(&self, deadline: Instant) {
        while !self.inner.in_flight.lock().is_empty() && Instant::now() < deadline {
            sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    /// Passes a response to its call. Returns false when no call waits for it.
    pub(crate) fn complete_call(&self, id: u64, status: Status, body: Bytes) -> bool {
        let Some(response_tx) = self.inner.in_flight.lock().remove(&id) else { return false };
        let response = if status == Status::OK {
            Ok(body)
        } else {
            Err(CallError::Failed(String::from_utf8_lossy(&body).chars().take(500).collect()))
        };
        response_tx.send(response).is_ok()
    }
}

/// A call in flight. Dropping it removes the call from the table.
struct CallGuard<'a> {
    conn: &'a Conn,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.conn.inner.in_flight.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn conn() -> Conn {
        Conn::new(None, Arc::new(RequestIds::new(7)))
    }

    fn deadline_in_1s() -> Instant {
        Instant::now() + Duration::from_secs(1)
    }

    #[tokio::test(start_paused = true)]
    async fn response_completes_its_call_and_late_one_is_ignored() {
        let conn = conn();
        let first_id = 7 << 20;
        let respond = async {
            tokio::task::yield_now().await;
            assert!(conn.complete_call(first_id, Status::OK, Bytes::from_static(b"a")));
            assert!(!conn.complete_call(first_id, Status::OK, Bytes::new()), "once");
        };
        let (result, ()) = tokio::join!(conn.call("/x", Bytes::new(), deadline_in_1s()), respond);
        assert_eq!(result, Ok(Bytes::from_static(b"a")));
        assert_eq!(conn.call("/x", Bytes::new(), deadline_in_1s()).await, Err(CallError::Timeout));
        assert!(!conn.complete_call(first_id + 1, Status::OK, Bytes::new()), "the call has already timed out");
        assert!(conn.inner.in_flight.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn close_fails_calls_in_flight() {
        let conn = conn();
        let started_at = Instant::now();
        let close = async {
            tokio::task::yield_now().await;
            conn.close();
        };
        let (result, ()) = tokio::join!(conn.call("/x", Bytes::new(), deadline_in_1s()), close);
        assert_eq!((result, started_at.elapsed()), (Err(CallError::Disconnected), Duration::ZERO));
        assert_eq!(conn.call("/x", Bytes::new(), deadline_in_1s()).await, Err(CallError::Disconnected));
    }
}
