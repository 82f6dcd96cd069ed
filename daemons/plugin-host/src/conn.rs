//! One connection of a plugin: frames to be sent, and calls that wait for their answers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::envelope::{Envelope, Status};
use crate::limits::{CALLS_MAX, IDLE_EVERY};
use crate::outbox::Outbox;

/// Reason why a call has no usable answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The connection has ended. The plugin may have carried out the request.
    #[error("plugin disconnected")]
    Disconnected,
    /// The plugin did not answer in time. It may have carried out the request, or may still do so.
    #[error("plugin does not answer in time")]
    Timeout,
    /// Too many calls or frames are waiting, so the request was not sent.
    #[error("plugin has too much to do")]
    Busy,
    /// The plugin answered with an error.
    #[error("plugin failed: {0}")]
    Failed(String),
    /// The answer cannot be decoded.
    #[error("the plugin's answer cannot be read")]
    Unreadable,
}

/// Creates request ids. An answer may arrive on a later connection than its request, and plugins may outlive the host. So an id is never reused, not
/// even after a restart of the host.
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
    waiting: Mutex<HashMap<u64, oneshot::Sender<Result<Bytes, CallError>>>>,
    ended: CancellationToken,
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
        let waiting = Mutex::default();
        let ended = CancellationToken::new();
        Self { inner: Arc::new(Inner { pid, ids, outbox, waiting, ended }) }
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.inner.pid
    }

    /// Frames to send.
    pub(crate) fn outbox(&self) -> &Outbox {
        &self.inner.outbox
    }

    /// Completes when the connection must end or has ended.
    pub(crate) async fn ended(&self) {
        self.inner.ended.cancelled().await;
    }

    /// True when the connection must end or has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.inner.ended.is_cancelled()
    }

    /// Ends the connection. Calls in flight fail at once.
    pub(crate) fn end(&self) {
        self.inner.ended.cancel();
        self.inner.waiting.lock().clear();
    }

    /// Sends a frame that needs no answer.
    pub(crate) fn tell(&self, envelope: &Envelope) -> Result<(), CallError> {
        if self.has_ended() {
            return Err(CallError::Disconnected);
        }
        self.inner.outbox.push(envelope.encode()).map_err(|_| CallError::Busy)
    }

    /// Sends a request without waiting for the answer.
    pub(crate) fn ask(&self, path: &str, body: Bytes) -> Result<(), CallError> {
        self.tell(&Envelope::Request { id: self.inner.ids.next(), path: path.to_owned(), body })
    }

    /// Sends a request and waits for its answer until `deadline`.
    ///
    /// # Cancel safety
    /// After a cancelled call the answer is ignored. The plugin may still carry out the request.
    pub(crate) async fn call(&self, path: &str, body: Bytes, deadline: Instant) -> Result<Bytes, CallError> {
        let (answer, answered) = oneshot::channel();
        let call = Call { conn: self, id: self.inner.ids.next() };
        {
            let mut waiting = self.inner.waiting.lock();
            if waiting.len() >= CALLS_MAX {
                return Err(CallError::Busy);
            }
            waiting.insert(call.id, answer);
        }
        self.tell(&Envelope::Request { id: call.id, path: path.to_owned(), body })?;
        match timeout_at(deadline, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(CallError::Disconnected),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Waits until no call is in flight, but not longer than until `deadline`.
    pub(crate) async fn idle(&self, deadline: Instant) {
        while !self.inner.waiting.lock().is_empty() && Instant::now() < deadline {
            sleep(IDLE_EVERY).await;
        }
    }

    /// Passes an answer to its call. Returns false when no call waits for it.
    pub(crate) fn answered(&self, id: u64, status: Status, body: Bytes) -> bool {
        let Some(waits) = self.inner.waiting.lock().remove(&id) else { return false };
        let failed = || CallError::Failed(String::from_utf8_lossy(&body).chars().take(500).collect());
        let answer = if status == Status::OK { Ok(body.clone()) } else { Err(failed()) };
        waits.send(answer).is_ok()
    }
}

/// A call in flight. Dropping it removes the call from the table.
struct Call<'a> {
    conn: &'a Conn,
    id: u64,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.conn.inner.waiting.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn conn() -> Conn {
        Conn::new(None, Arc::new(RequestIds::new(7)))
    }

    fn in_a_second() -> Instant {
        Instant::now() + Duration::from_secs(1)
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_finds_its_call_and_a_late_one_none() {
        let conn = conn();
        let first = 7 << 20;
        let answer = async {
            tokio::task::yield_now().await;
            assert!(conn.answered(first, Status::OK, Bytes::from_static(b"a")));
            assert!(!conn.answered(first, Status::OK, Bytes::new()), "once");
        };
        let (called, ()) = tokio::join!(conn.call("/x", Bytes::new(), in_a_second()), answer);
        assert_eq!(called, Ok(Bytes::from_static(b"a")));
        assert_eq!(conn.call("/x", Bytes::new(), in_a_second()).await, Err(CallError::Timeout));
        assert!(!conn.answered(first + 1, Status::OK, Bytes::new()), "nobody waits any more");
        assert!(conn.inner.waiting.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_the_connection_fails_what_is_under_way() {
        let conn = conn();
        let began = Instant::now();
        let end = async {
            tokio::task::yield_now().await;
            conn.end();
        };
        let (called, ()) = tokio::join!(conn.call("/x", Bytes::new(), in_a_second()), end);
        assert_eq!((called, began.elapsed()), (Err(CallError::Disconnected), Duration::ZERO));
        assert_eq!(conn.call("/x", Bytes::new(), in_a_second()).await, Err(CallError::Disconnected));
    }
}
