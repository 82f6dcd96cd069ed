//! Records the signals that ask this process to stop. A reexec checks [`is_requested`] right before its exec.
//! Otherwise a signal that the main loop has not handled yet would be lost.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

static STOP_REQUESTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Begins to record these signals.
pub(crate) fn register(signals: &[i32]) -> io::Result<()> {
    signals.iter().try_for_each(|signal| signal_hook::flag::register(*signal, Arc::clone(&STOP_REQUESTED)).map(drop))
}

/// True after one of the signals was received.
pub(crate) fn is_requested() -> bool {
    STOP_REQUESTED.load(Ordering::Acquire)
}
