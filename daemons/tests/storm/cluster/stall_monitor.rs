//! Measures stalls of this machine. During a stall, a delay that clients see is not caused by the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use wk_os::clock::micros;

/// Interval at which the watching thread runs.
const TICK: Duration = Duration::from_millis(5);

/// A thread that watches for stalls. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct StallMonitor {
    /// Longest delay of the thread. Unit: µs.
    longest_stall: Arc<AtomicU64>,
}

impl StallMonitor {
    pub(super) fn start() -> Self {
        let longest_stall = Arc::new(AtomicU64::new(0));
        let weak = Arc::downgrade(&longest_stall);
        std::thread::spawn(move || {
            while let Some(longest_stall) = weak.upgrade() {
                let started_at = Instant::now();
                std::thread::park_timeout(TICK);
                let delay = started_at.elapsed().saturating_sub(TICK);
                longest_stall.fetch_max(micros(delay), Ordering::Relaxed);
            }
        });
        Self { longest_stall }
    }

    /// Returns the longest stall since the last call.
    pub(super) fn take_longest_stall(&self) -> Duration {
        Duration::from_micros(self.longest_stall.swap(0, Ordering::Relaxed))
    }
}
