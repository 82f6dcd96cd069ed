//! Semaphore for requests that arrive in waves, when all clients reconnect at once.
//!
//! A short queue is served oldest first. A long one is served newest first: clients give up after some seconds, so
//! serving the oldest would spend all work on requests that are about to be cancelled. The oldest still get a share.
//! Otherwise a backend that sends its next request after each response would keep them waiting for good.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::limits::{FIFO_WAIT_MAX, OLDEST_WAITER_INTERVAL};

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct AdaptiveSemaphore(Arc<Mutex<State>>);

/// Returned to its semaphore when it is dropped.
#[derive(Debug)]
pub struct AdaptivePermit {
    semaphore: AdaptiveSemaphore,
    /// While this ticket is in [`State::waiters`], the permit is not granted yet.
    ticket: u64,
}

#[derive(Debug)]
struct State {
    /// INVARIANT: 0 while there are waiters.
    free: usize,
    last_ticket: u64,
    /// Permits that were passed to waiters.
    grants: u64,
    /// By ticket, so the oldest is first.
    waiters: BTreeMap<u64, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    since: Instant,
    /// Dropping it wakes the waiter.
    _wake: oneshot::Sender<()>,
}

impl AdaptiveSemaphore {
    pub fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free: permits, last_ticket: 0, grants: 0, waiters: BTreeMap::new() })))
    }

    /// Returns a permit if one is free.
    pub fn try_acquire(&self) -> Option<AdaptivePermit> {
        let mut state = self.0.lock();
        state.free = state.free.checked_sub(1)?;
        Some(self.new_permit(&mut state))
    }

    /// Waits for a permit.
    ///
    /// # Cancel safety
    /// Cancelling gives up the place in the queue.
    pub async fn acquire(&self) -> AdaptivePermit {
        let (permit, granted) = {
            let mut state = self.0.lock();
            let permit = self.new_permit(&mut state);
            if state.free > 0 {
                state.free -= 1;
                return permit;
            }
            let (wake, granted) = oneshot::channel();
            state.waiters.insert(permit.ticket, Waiter { since: Instant::now(), _wake: wake });
            (permit, granted)
        };
        // The result is always an error, because the sender is only dropped.
        granted.await.ok();
        permit
    }

    fn new_permit(&self, state: &mut State) -> AdaptivePermit {
        state.last_ticket += 1;
        AdaptivePermit { semaphore: self.clone(), ticket: state.last_ticket }
    }
}

impl AdaptivePermit {
    pub fn semaphore(&self) -> &AdaptiveSemaphore {
        &self.semaphore
    }
}

impl Drop for AdaptivePermit {
    fn drop(&mut self) {
        // The waiter is woken after the lock is released.
        let waiter = self.semaphore.0.lock().release(self.ticket);
        drop(waiter);
    }
}

impl State {
    /// Ends the wait of `ticket`, or passes its permit on. Returns the waiter that has left the queue.
    fn release(&mut self, ticket: u64) -> Option<Waiter> {
        if let Some(cancelled) = self.waiters.remove(&ticket) {
            return Some(cancelled);
        }
        let Some((_, oldest)) = self.waiters.first_key_value() else {
            self.free += 1;
            return None;
        };
        let is_long = oldest.since.elapsed() > FIFO_WAIT_MAX;
        self.grants += 1;
        let serves_newest = is_long && !self.grants.is_multiple_of(OLDEST_WAITER_INTERVAL);
        let (_, next) = if serves_newest { self.waiters.pop_last()? } else { self.waiters.pop_first()? };
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn serves_the_newest_only_while_the_oldest_has_waited_long() {
        let semaphore = AdaptiveSemaphore::new(1);
        let permit = semaphore.acquire().await;
        let [mut first, mut second, mut third] = [(); 3].map(|()| Box::pin(semaphore.acquire()));
        for waiter in [&mut first, &mut second, &mut third] {
            assert!(waiter.now_or_never().is_none());
        }
        drop(permit);
        let permit = first.now_or_never().unwrap();
        tokio::time::advance(FIFO_WAIT_MAX * 2).await;
        drop(permit);
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.now_or_never().is_some());
        assert!(second.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_is_served_although_newer_requests_keep_coming() {
        let semaphore = AdaptiveSemaphore::new(1);
        let mut permit = semaphore.try_acquire();
        let mut oldest = Box::pin(semaphore.acquire());
        assert!(oldest.as_mut().now_or_never().is_none());
        tokio::time::advance(FIFO_WAIT_MAX * 2).await;
        for _ in 0..OLDEST_WAITER_INTERVAL {
            let mut newest = Box::pin(semaphore.acquire());
            assert!(newest.as_mut().now_or_never().is_none());
            drop(permit);
            permit = newest.now_or_never();
        }
        assert!(permit.is_none());
        assert!(oldest.now_or_never().is_some());
    }

    #[tokio::test]
    async fn cancelled_waiters_neither_lose_nor_add_permits() {
        let semaphore = AdaptiveSemaphore::new(1);
        let permit = semaphore.try_acquire().unwrap();
        assert!(semaphore.acquire().now_or_never().is_none());
        assert!(semaphore.try_acquire().is_none());
        let mut granted = Box::pin(semaphore.acquire());
        assert!(granted.as_mut().now_or_never().is_none());
        drop(permit);
        drop(granted);
        let _permit = semaphore.try_acquire().unwrap();
        assert!(semaphore.try_acquire().is_none());
    }
}
