//! Period at which the queues of the message path free the memory of a burst.
//!
//! A queue does not shrink when it becomes empty, because steady traffic would then allocate for each message. Instead
//! its owner periodically shrinks it to twice its length, which frees an empty queue completely.

/// Unit: ms.
pub const SHRINK_INTERVAL_MS: u64 = 10_000;

/// Tells the owner of queues when to shrink them. The default is due at once.
#[derive(Debug, Default)]
pub struct ShrinkTimer {
    due_ms: u64,
}

impl ShrinkTimer {
    /// Creates a timer that is due one interval after `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self { due_ms: now_ms.saturating_add(SHRINK_INTERVAL_MS) }
    }

    /// Returns true if the timer is due, and then restarts it.
    pub fn poll(&mut self, now_ms: u64) -> bool {
        if now_ms < self.due_ms {
            return false;
        }
        *self = Self::new(now_ms);
        true
    }

    /// Time from which [`ShrinkTimer::poll`] returns true. Unit: monotonic ms.
    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_due_once_per_interval() {
        let mut timer = ShrinkTimer::new(0);
        assert!(!timer.poll(SHRINK_INTERVAL_MS - 1));
        assert!(timer.poll(SHRINK_INTERVAL_MS));
        assert!(!timer.poll(SHRINK_INTERVAL_MS));
        assert_eq!(timer.due_ms(), 2 * SHRINK_INTERVAL_MS);
    }
}
