//! Counts TLS handshakes in progress. When a new gateway program takes over the connections, it cannot continue a handshake. So the handover waits
//! until the handshakes have finished.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counts handshakes, and can hold new ones back. Cheap to clone.
#[derive(Debug, Default, Clone)]
pub struct Handshakes(Arc<State>);

#[derive(Debug, Default)]
struct State {
    under_way: AtomicU64,
    held: AtomicBool,
}

/// Guard that counts as one handshake in progress until it is dropped.
#[derive(Debug)]
pub struct Handshake(Handshakes);

impl Handshakes {
    /// Begins a handshake. `None`: new handshakes are held back. Retry after [`super::Command::Resume`].
    #[must_use]
    pub fn begin(&self) -> Option<Handshake> {
        // Increment before checking `held`. Then either this call sees `held`, or the caller of `hold` sees this handshake in the count.
        self.0.under_way.fetch_add(1, Ordering::SeqCst);
        let handshake = Handshake(self.clone());
        (!self.0.held.load(Ordering::SeqCst)).then_some(handshake)
    }

    /// Sets whether new handshakes have to wait.
    pub fn hold(&self, hold: bool) {
        self.0.held.store(hold, Ordering::SeqCst);
    }

    /// Number of handshakes in progress.
    pub fn under_way(&self) -> u64 {
        self.0.under_way.load(Ordering::SeqCst)
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.0.0.under_way.fetch_sub(1, Ordering::SeqCst);
    }
}
