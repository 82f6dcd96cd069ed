//! Table of open requests: maps ids to waiting callers.

use slab::Slab;
use tokio::sync::oneshot;

use super::{CallError, ReplyResult};

/// Result for a waiting caller.
pub(super) type CallResult = Result<ReplyResult, CallError>;

/// Open requests. An id consists of an index and a counter (`generation`), so that a late response cannot be matched to
/// a later request with the same index.
#[derive(Debug, Default)]
pub(super) struct PendingCalls {
    waiters: Slab<(u32, oneshot::Sender<CallResult>)>,
    generation: u32,
}

impl PendingCalls {
    /// Registers a waiter and returns the id of its request.
    pub(super) fn insert(&mut self, waiter: oneshot::Sender<CallResult>) -> u64 {
        self.generation = self.generation.wrapping_add(1);
        let index = self.waiters.insert((self.generation, waiter));
        u64::try_from(index).unwrap_or(u64::MAX) << 32 | u64::from(self.generation)
    }

    /// Removes and returns the waiter of `id`; `None`: it is gone.
    pub(super) fn take(&mut self, id: u64) -> Option<oneshot::Sender<CallResult>> {
        let index = usize::try_from(id >> 32).ok()?;
        let (generation, _) = self.waiters.get(index)?;
        if u64::from(*generation) != id & 0xffff_ffff {
            return None;
        }
        Some(self.waiters.remove(index).1)
    }

    /// Ends every open request with an unknown outcome, by dropping the waiters.
    pub(super) fn clear(&mut self) {
        self.waiters.clear();
    }

    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_response_does_not_match_a_reused_index() {
        let mut pending_calls = PendingCalls::default();
        let (a, _a) = oneshot::channel();
        let first = pending_calls.insert(a);
        assert!(pending_calls.take(first).is_some());
        let (b, _b) = oneshot::channel();
        let second = pending_calls.insert(b);
        assert_eq!(first >> 32, second >> 32);
        assert!(pending_calls.take(first).is_none());
        assert!(pending_calls.take(second).is_some());
        assert!(pending_calls.take(u64::MAX).is_none());
        assert_eq!(pending_calls.len(), 0);
    }
}
