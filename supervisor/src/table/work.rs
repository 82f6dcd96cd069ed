//! Measures the work of a process.

use serde::{Deserialize, Serialize};

use crate::limits::{WORK_EVERY, WORK_MIN, WORK_WINDOW};
use crate::table::backoff::Time;

/// Work of a process, as measured by the kernel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Work since its start, in units of 1 ms of CPU or 64 KiB read or written. Only differences are meaningful.
    pub units: u64,
    /// Whether one of its threads waits in the kernel, mostly for a disk. This is the only sign of progress while a process syncs a file.
    pub waits: bool,
}

/// Progress of a process over time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Time of the next measurement.
    pub(super) next: Time,
    /// Units at the last measurement.
    units: Option<u64>,
    /// When it was last seen to make progress.
    worked: Option<Time>,
    /// Extended deadline of its start.
    pub(super) extended: Option<Time>,
}

impl Progress {
    #[must_use]
    pub fn new(spawn: Time) -> Self {
        Self { next: spawn + WORK_EVERY, ..Self::default() }
    }

    /// Records a measurement.
    pub fn look(&mut self, now: Time, work: Work) {
        if work.waits || self.units.is_some_and(|last| work.units.saturating_sub(last) >= WORK_MIN) {
            self.worked = Some(now);
        }
        self.units = Some(work.units);
    }

    /// Whether it has made progress within the last [`WORK_WINDOW`].
    pub fn recent(&self, now: Time) -> bool {
        self.worked.is_some_and(|at| now.saturating_sub(at) <= WORK_WINDOW)
    }
}
