//! Limits the connections of a port. Each connection takes one permit. When all permits are taken, the connections that
//! have been idle for longest are closed for new ones.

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
use wk_business::client_info::AuthFlag;
use wk_telemetry::LogRateLimiter;

use crate::limits::LARGE_HEADS_MAX;

/// When the port is full, one in this many connections is closed at once. Searching all connections for each new one
/// would cost too much.
const EVICT_BATCH_DIVISOR: usize = 64;

/// Time after which a new connection without a permit looks again for idle ones.
const EVICT_INTERVAL: Duration = Duration::from_millis(100);

/// Time that a new connection gets for its first request, on ports that close no busy connections. Without it, each
/// connection from the backlog would close the one before it.
const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);

/// Size from which an answer counts as large. Answers to unauthenticated clients are always smaller. Unit: bytes.
const LARGE_RESPONSE_BYTES: u64 = 4 << 10;

static EVICTION_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

/// Connection permits of a port.
#[derive(Clone)]
pub(super) struct ConnectionLimit(Arc<Inner>);

struct Inner {
    max: usize,
    /// Whether a connection with a request in flight may be closed, too.
    can_evict_busy: bool,
    permits: Arc<Semaphore>,
    large_head_permits: Arc<Semaphore>,
    conns: Mutex<HashMap<u64, Arc<ConnState>>>,
    /// Logical clock, which counts accepts and answers. A connection with a smaller number has been idle for longer.
    clock: AtomicU64,
}

impl ConnectionLimit {
    pub(super) fn new(max: usize, can_evict_busy: bool) -> Self {
        let permits = Arc::new(Semaphore::new(max));
        let large_head_permits = Arc::new(Semaphore::new(LARGE_HEADS_MAX));
        Self(Arc::new(Inner {
            max,
            can_evict_busy,
            permits,
            large_head_permits,
            conns: Mutex::default(),
            clock: AtomicU64::new(0),
        }))
    }

    /// Returns a permit for a new connection. If all are taken, evicts idle connections and waits for a permit. After
    /// `stop` there are no further connections, and the last one needs no permit.
    pub(super) async fn acquire(&self, stop: &CancellationToken) -> ConnPermit {
        let mut permit = Arc::clone(&self.0.permits).try_acquire_owned().ok();
        while permit.is_none() && !stop.is_cancelled() {
            self.evict_idle();
            let acquire = timeout(EVICT_INTERVAL, Arc::clone(&self.0.permits).acquire_owned());
            // The semaphore is never closed.
            permit = stop.run_until_cancelled(acquire).await.and_then(Result::ok).and_then(Result::ok);
        }
        let id = self.0.clock.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(ConnState {
            limit: Arc::clone(&self.0),
            accepted_at: Instant::now(),
            last_active: AtomicU64::new(id),
            auth_flag: AuthFlag::default(),
            has_request: AtomicBool::new(false),
            has_large_response: AtomicBool::new(false),
            is_write_blocked: AtomicBool::new(false),
            is_evicted: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });
        self.0.conns.lock().insert(id, Arc::clone(&state));
        ConnPermit { id, state, _semaphore_permit: permit }
    }

    fn evict_idle(&self) {
        let now = Instant::now();
        let is_idle = |state: &ConnState| !state.is_busy() && now >= state.accepted_at + FIRST_REQUEST_GRACE;
        let is_evictable = |state: &&Arc<ConnState>| !state.is_evicted() && (self.0.can_evict_busy || is_idle(state));
        let mut candidates: Vec<Arc<ConnState>> = self.0.conns.lock().values().filter(is_evictable).cloned().collect();
        let closed = (self.0.max / EVICT_BATCH_DIVISOR).max(1).min(candidates.len());
        let Some(last) = closed.checked_sub(1) else { return };
        candidates.select_nth_unstable_by_key(last, |state| state.eviction_order());
        candidates.iter().take(closed).for_each(|state| state.evict());
        if let Some(suppressed) = EVICTION_LOG.check() {
            tracing::warn!(
                closed,
                suppressed,
                "a port has reached its connection limit: closing the connections that were idle longest"
            );
        }
    }
}

/// A permit that a connection holds until this is dropped.
pub(super) struct ConnPermit {
    id: u64,
    pub(super) state: Arc<ConnState>,
    _semaphore_permit: Option<OwnedSemaphorePermit>,
}

impl Drop for ConnPermit {
    fn drop(&mut self) {
        self.state.limit.conns.lock().remove(&self.id);
    }
}

pub(crate) struct ConnState {
    limit: Arc<Inner>,
    accepted_at: Instant,
    /// Time of the accept or of the last answer, by [`Inner::clock`].
    last_active: AtomicU64,
    auth_flag: AuthFlag,
    /// A request is in flight.
    has_request: AtomicBool,
    /// The last answer has at least [`LARGE_RESPONSE_BYTES`] bytes.
    has_large_response: AtomicBool,
    /// A write waits for the client.
    is_write_blocked: AtomicBool,
    is_evicted: AtomicBool,
    waker: AtomicWaker,
}

impl ConnState {
    /// Unauthenticated connections first, and idle ones before busy ones.
    fn eviction_order(&self) -> (bool, bool, u64) {
        (self.auth_flag.is_set(), self.is_busy(), self.last_active.load(Ordering::Relaxed))
    }

    fn evict(&self) {
        self.is_evicted.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Whether the connection has to end. `waker` is woken when that changes.
    pub(super) fn check_evicted(&self, waker: &Waker) -> bool {
        self.waker.register(waker);
        self.is_evicted()
    }

    fn is_evicted(&self) -> bool {
        self.is_evicted.load(Ordering::Acquire)
    }

    /// Whether a request is in flight.
    pub(super) fn has_request(&self) -> bool {
        self.has_request.load(Ordering::Relaxed)
    }

    /// Whether a request is in flight, or the client still receives a large answer. Small answers do not count: an
    /// attacker could request many and read none.
    fn is_busy(&self) -> bool {
        self.has_request()
            || self.has_large_response.load(Ordering::Relaxed) && self.is_write_blocked.load(Ordering::Relaxed)
    }

    /// Records whether a write waits for the client. Returns the previous state.
    pub(super) fn set_write_blocked(&self, is_write_blocked: bool) -> bool {
        self.is_write_blocked.swap(is_write_blocked, Ordering::Relaxed)
    }

    /// Unique id of the latest response.
    pub(super) fn response_id(&self) -> u64 {
        self.last_active.load(Ordering::Relaxed)
    }

    /// Records the start of a request. Its route may [mark](wk_business::client_info::mark_authenticated) the client as
    /// authenticated.
    pub(super) fn begin_request(&self, extensions: &mut Extensions) {
        self.has_request.store(true, Ordering::Relaxed);
        if !self.auth_flag.is_set() {
            extensions.insert(self.auth_flag.clone());
        }
    }

    /// Records the end of a request, and the size of its answer.
    pub(super) fn end_request(&self, bytes: u64) {
        self.has_large_response.store(bytes >= LARGE_RESPONSE_BYTES, Ordering::Relaxed);
        self.last_active.store(self.limit.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        self.has_request.store(false, Ordering::Relaxed);
    }

    /// Returns a permit for a large head. `None`: there are too many.
    pub(super) fn try_large_head_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.limit.large_head_permits).try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use wk_business::client_info::mark_authenticated;

    use super::*;

    #[tokio::test]
    async fn evicts_unauthenticated_first_and_idle_before_busy() {
        let limit = ConnectionLimit::new(4, true);
        let mut permits = Vec::new();
        for _ in 0..4 {
            permits.push(limit.acquire(&CancellationToken::new()).await);
        }
        // 0 is an idle backend, 1 a stranger with a request in flight, 2 a stranger with an answer, 3 a silent
        // connection.
        for (n, permit) in permits.iter().enumerate().take(3) {
            let mut extensions = Extensions::new();
            permit.state.begin_request(&mut extensions);
            if n == 0 {
                mark_authenticated(&extensions);
            }
            if n != 1 {
                permit.state.end_request(0);
            }
        }
        for closed in [3, 2, 1, 0] {
            assert!(!permits[closed].state.is_evicted());
            limit.evict_idle();
            assert!(permits[closed].state.is_evicted(), "{closed}");
        }
        limit.evict_idle();
        permits.clear();
        assert!(limit.0.conns.lock().is_empty());
        assert_eq!(limit.0.permits.available_permits(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn new_or_downloading_connection_is_not_evicted() {
        let limit = ConnectionLimit::new(1, false);
        let permit = limit.acquire(&CancellationToken::new()).await;
        limit.evict_idle();
        assert!(!permit.state.is_evicted(), "its first request was not read yet");
        tokio::time::advance(FIRST_REQUEST_GRACE).await;
        for (bytes, is_evicted) in [(LARGE_RESPONSE_BYTES, false), (LARGE_RESPONSE_BYTES - 1, true)] {
            permit.state.begin_request(&mut Extensions::new());
            permit.state.end_request(bytes);
            permit.state.set_write_blocked(true);
            limit.evict_idle();
            assert_eq!(permit.state.is_evicted(), is_evicted, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_connection_waits_for_requests_in_flight() {
        let limit = ConnectionLimit::new(1, false);
        let stop = CancellationToken::new();
        let permit = limit.acquire(&stop).await;
        permit.state.begin_request(&mut Extensions::new());
        let shared_limit = limit.clone();
        let shared_stop = stop.clone();
        let next = tokio::spawn(async move { shared_limit.acquire(&shared_stop).await });
        tokio::time::sleep(EVICT_INTERVAL * 10).await;
        assert!(!permit.state.is_evicted());
        permit.state.end_request(0);
        tokio::time::sleep(EVICT_INTERVAL * 2).await;
        assert!(permit.state.is_evicted());
        drop(permit);
        let next = next.await.unwrap();
        next.state.begin_request(&mut Extensions::new());
        stop.cancel();
        drop(limit.acquire(&stop).await);
        assert!(!next.state.is_evicted(), "the last one does not wait");
    }
}
