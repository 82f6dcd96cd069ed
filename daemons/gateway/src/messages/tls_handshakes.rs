//! Counts TLS handshakes in progress. When a new gateway program takes over the connections, it cannot continue a
//! handshake. So the reexec waits until the handshakes have finished.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counts handshakes, and can hold new ones back. Cheap to clone.
#[derive(Debug, Default, Clone)]
pub struct HandshakeTracker(Arc<State>);

#[derive(Debug, Default)]
struct State {
    in_progress: AtomicU64,
    on_hold: AtomicBool,
}

/// Guard that counts as one handshake in progress until it is dropped.
#[derive(Debug)]
pub struct HandshakeGuard(HandshakeTracker);

impl HandshakeTracker {
    /// Begins a handshake. `None`: new handshakes are held back. Retry after [`crate::reactor::Command::Resume`].
    #[must_use]
    pub fn try_begin(&self) -> Option<HandshakeGuard> {
        // Increment before checking `on_hold`. Then either this call sees `on_hold`, or the caller of `set_hold` sees
        // this handshake in the count.
        self.0.in_progress.fetch_add(1, Ordering::SeqCst);
        let guard = HandshakeGuard(self.clone());
        if self.0.on_hold.load(Ordering::SeqCst) { None } else { Some(guard) }
    }

    /// Sets whether new handshakes have to wait.
    pub fn set_hold(&self, hold: bool) {
        self.0.on_hold.store(hold, Ordering::SeqCst);
    }

    /// Number of handshakes in progress.
    pub fn in_progress(&self) -> u64 {
        self.0.in_progress.load(Ordering::SeqCst)
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        self.0.0.in_progress.fetch_sub(1, Ordering::SeqCst);
    }
}
