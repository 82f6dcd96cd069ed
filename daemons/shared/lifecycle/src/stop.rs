//! Records the signals that ask this process to stop. A handover checks [`is_asked`] right before its exec.
//! Otherwise a signal that the main loop has not handled yet would be lost.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

static ASKED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Begins to record these signals.
pub(crate) fn heed(signals: &[i32]) -> io::Result<()> {
    signals.iter().try_for_each(|signal| signal_hook::flag::register(*signal, Arc::clone(&ASKED)).map(drop))
}

/// True after one of the signals was received.
pub(crate) fn is_asked() -> bool {
    ASKED.load(Ordering::Acquire)
}
