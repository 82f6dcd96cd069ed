//! Limits the connections of a port. Each connection takes one *place*. When all places are taken, the connections that have been idle for longest
//! are closed for new ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use axum::http::Extensions;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use wk_business::client::Trust;
use wk_telemetry::RateLimited;

use crate::limits::LARGE_HEADS_MAX;

/// When the port is full, one in this many connections is closed at once. Searching all connections for each new one would cost too much.
const CLOSED_PART: usize = 64;

/// Time after which a new connection without a place looks again for idle ones.
const CLOSED_EVERY: Duration = Duration::from_millis(100);

/// Time that a new connection gets for its first request, on ports that close no busy connections. Without it, each connection from the backlog would
/// close the one before it.
const FIRST_REQUEST_WITHIN: Duration = Duration::from_secs(1);

/// Size from which an answer counts as large. Answers to unauthenticated clients are always smaller. Unit: bytes.
const LARGE_ANSWER: u64 = 4 << 10;

static CLOSED: RateLimited = RateLimited::every(Duration::from_secs(10));

/// All places of a port.
#[derive(Clone)]
pub(super) struct Places(Arc<Inner>);

struct Inner {
    max: usize,
    /// Whether a connection with a request in flight may be closed, too.
    closes_busy: bool,
    free: Arc<Semaphore>,
    /// Permits for requests with a large head.
    large: Arc<Semaphore>,
    taken: Mutex<HashMap<u64, Arc<Place>>>,
    /// Logical clock, which counts accepts and answers. A connection with a smaller number has been idle for longer.
    clock: AtomicU64,
}

impl Places {
    pub(super) fn new(max: usize, closes_busy: bool) -> Self {
        let (free, large) = (Arc::new(Semaphore::new(max)), Arc::new(Semaphore::new(LARGE_HEADS_MAX)));
        Self(Arc::new(Inner { max, closes_busy, free, large, taken: Mutex::default(), clock: AtomicU64::new(0) }))
    }

    /// Returns a place for a new connection. If all are taken, closes idle connections and waits for a place. After `stop` there are no further
    /// connections, and the last one needs no place.
    pub(super) async fn take(&self, stop: &CancellationToken) -> Taken {
        let mut free = Arc::clone(&self.0.free).try_acquire_owned().ok();
        while free.is_none() && !stop.is_cancelled() {
            self.close_idle();
            let next = timeout(CLOSED_EVERY, Arc::clone(&self.0.free).acquire_owned());
            // The semaphore is never closed.
            free = stop.run_until_cancelled(next).await.and_then(Result::ok).and_then(Result::ok);
        }
        let number = self.0.clock.fetch_add(1, Ordering::Relaxed);
        let place = Arc::new(Place {
            port: Arc::clone(&self.0),
            accepted: Instant::now(),
            last: AtomicU64::new(number),
            trust: Trust::default(),
            is_answered: AtomicBool::new(false),
            is_large: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        self.0.taken.lock().insert(number, Arc::clone(&place));
        Taken { number, place, _free: free }
    }

    fn close_idle(&self) {
        let now = Instant::now();
        let is_idle = |place: &Place| !place.is_busy() && now >= place.accepted + FIRST_REQUEST_WITHIN;
        let may_end = |place: &&Arc<Place>| !place.has_ended() && (self.0.closes_busy || is_idle(place));
        let mut open: Vec<Arc<Place>> = self.0.taken.lock().values().filter(may_end).cloned().collect();
        let closed = (self.0.max / CLOSED_PART).max(1).min(open.len());
        let Some(last) = closed.checked_sub(1) else { return };
        open.select_nth_unstable_by_key(last, |place| place.rank());
        open.iter().take(closed).for_each(|place| place.end());
        if let Some(suppressed) = CLOSED.pass() {
            tracing::warn!(closed, suppressed, "all connections of a port are taken: those that were idle for longest are closed");
        }
    }
}

/// A place that is held by a connection.
pub(super) struct Taken {
    number: u64,
    pub(super) place: Arc<Place>,
    _free: Option<OwnedSemaphorePermit>,
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.place.port.taken.lock().remove(&self.number);
    }
}

/// State of a connection.
pub(crate) struct Place {
    port: Arc<Inner>,
    accepted: Instant,
    /// Time of the accept or of the last answer, by [`Inner::clock`].
    last: AtomicU64,
    trust: Trust,
    /// A request is in flight.
    is_answered: AtomicBool,
    /// The last answer has at least [`LARGE_ANSWER`] bytes.
    is_large: AtomicBool,
    /// A write waits for the client.
    is_blocked: AtomicBool,
    has_ended: AtomicBool,
    task: AtomicWaker,
}

impl Place {
    /// Sort order for closing: unauthenticated connections first, and idle ones before busy ones.
    fn rank(&self) -> (bool, bool, u64) {
        (self.trust.is_given(), self.is_busy(), self.last.load(Ordering::Relaxed))
    }

    fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Whether the connection has to end. `task` is woken when that changes.
    pub(super) fn must_end(&self, task: &Waker) -> bool {
        self.task.register(task);
        self.has_ended()
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }

    /// Whether a request is in flight.
    pub(super) fn is_answered(&self) -> bool {
        self.is_answered.load(Ordering::Relaxed)
    }

    /// Whether a request is in flight, or the client still receives a large answer. Small answers do not count: an attacker could request many and
    /// read none.
    fn is_busy(&self) -> bool {
        self.is_answered() || self.is_large.load(Ordering::Relaxed) && self.is_blocked.load(Ordering::Relaxed)
    }

    /// Records whether a write waits for the client. Returns the previous state.
    pub(super) fn set_blocked(&self, is_blocked: bool) -> bool {
        self.is_blocked.swap(is_blocked, Ordering::Relaxed)
    }

    /// Number of the latest answer, which no other answer has.
    pub(super) fn answer(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }

    /// Records the start of a request. Its route may [trust](wk_business::client::trust) the client.
    pub(super) fn begin(&self, request: &mut Extensions) {
        self.is_answered.store(true, Ordering::Relaxed);
        if !self.trust.is_given() {
            request.insert(self.trust.clone());
        }
    }

    /// Records the end of a request, and the size of its answer.
    pub(super) fn end_request(&self, bytes: u64) {
        self.is_large.store(bytes >= LARGE_ANSWER, Ordering::Relaxed);
        self.last.store(self.port.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        self.is_answered.store(false, Ordering::Relaxed);
    }

    /// Returns a permit for a large head. `None`: there are too many.
    pub(super) fn large_head(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.port.large).try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use wk_business::client::trust;

    use super::*;

    #[tokio::test]
    async fn strangers_go_before_backends_and_the_idle_before_the_busy() {
        let places = Places::new(4, true);
        let mut open = Vec::new();
        for _ in 0..4 {
            open.push(places.take(&CancellationToken::new()).await);
        }
        // 0 is an idle backend, 1 a stranger with a request in flight, 2 a stranger with an answer, 3 a silent connection.
        for (n, taken) in open.iter().enumerate().take(3) {
            let mut request = Extensions::new();
            taken.place.begin(&mut request);
            if n == 0 {
                trust(&request);
            }
            if n != 1 {
                taken.place.end_request(0);
            }
        }
        for closed in [3, 2, 1, 0] {
            assert!(!open[closed].place.has_ended());
            places.close_idle();
            assert!(open[closed].place.has_ended(), "{closed}");
        }
        places.close_idle();
        open.clear();
        assert!(places.0.taken.lock().is_empty() && places.0.free.available_permits() == 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_is_new_or_still_receives_its_answer_is_not_idle() {
        let places = Places::new(1, false);
        let open = places.take(&CancellationToken::new()).await;
        places.close_idle();
        assert!(!open.place.has_ended(), "its first request was not read yet");
        tokio::time::advance(FIRST_REQUEST_WITHIN).await;
        for (bytes, is_closed) in [(LARGE_ANSWER, false), (LARGE_ANSWER - 1, true)] {
            open.place.begin(&mut Extensions::new());
            open.place.end_request(bytes);
            open.place.set_blocked(true);
            places.close_idle();
            assert_eq!(open.place.has_ended(), is_closed, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_waits_for_requests_in_flight() {
        let (places, stop) = (Places::new(1, false), CancellationToken::new());
        let open = places.take(&stop).await;
        open.place.begin(&mut Extensions::new());
        let (others, stopped) = (places.clone(), stop.clone());
        let next = tokio::spawn(async move { others.take(&stopped).await });
        tokio::time::sleep(CLOSED_EVERY * 10).await;
        assert!(!open.place.has_ended());
        open.place.end_request(0);
        tokio::time::sleep(CLOSED_EVERY * 2).await;
        assert!(open.place.has_ended());
        drop(open);
        let next = next.await.unwrap();
        next.place.begin(&mut Extensions::new());
        stop.cancel();
        drop(places.take(&stop).await);
        assert!(!next.place.has_ended(), "the last one does not wait");
    }
}
