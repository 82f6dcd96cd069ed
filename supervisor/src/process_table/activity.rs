//! Tracks the CPU and I/O activity of a process.

use serde::{Deserialize, Serialize};

use crate::limits::{ACTIVITY_SAMPLE_INTERVAL, ACTIVITY_UNITS_MIN, ACTIVITY_WINDOW};
use crate::process_table::backoff::Time;

/// Activity of a process, as measured by the kernel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ActivitySample {
    /// Activity since its start, in units of 1 ms of CPU or 64 KiB read or written. Only differences are meaningful.
    pub units: u64,
    /// Whether one of its threads waits in the kernel, mostly for a disk. This is the only sign of progress while a
    /// process syncs a file.
    pub in_io_wait: bool,
}

/// Progress of a process over time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressTracker {
    /// Time of the next measurement.
    #[serde(rename = "next")]
    pub(super) next_sample_at: Time,
    /// Units at the last measurement.
    units: Option<u64>,
    /// When it was last seen to make progress.
    #[serde(rename = "worked")]
    last_active_at: Option<Time>,
    /// Extended deadline of its start.
    #[serde(rename = "extended")]
    pub(super) extended_deadline: Option<Time>,
}

impl ProgressTracker {
    #[must_use]
    pub fn new(spawned_at: Time) -> Self {
        Self { next_sample_at: spawned_at + ACTIVITY_SAMPLE_INTERVAL, ..Self::default() }
    }

    /// Records a measurement.
    pub fn record(&mut self, now: Time, sample: ActivitySample) {
        if sample.in_io_wait || self.units.is_some_and(|last| sample.units.saturating_sub(last) >= ACTIVITY_UNITS_MIN) {
            self.last_active_at = Some(now);
        }
        self.units = Some(sample.units);
    }

    /// Whether it has made progress within the last [`ACTIVITY_WINDOW`].
    pub fn is_active(&self, now: Time) -> bool {
        self.last_active_at.is_some_and(|at| now.saturating_sub(at) <= ACTIVITY_WINDOW)
    }
}
