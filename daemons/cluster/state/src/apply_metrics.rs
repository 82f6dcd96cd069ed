//! Metrics of the state machines. The daemon registers them.

use wk_telemetry::{Histogram, IntCounter, Metrics as Registry};

/// Metrics of applied entries, for one kind of group.
#[derive(Debug, Clone)]
pub struct ApplyMetrics {
    pub entries: IntCounter,
    pub bytes: IntCounter,
    pub batch_entries: Histogram,
}

impl ApplyMetrics {
    /// Records a batch of applied entries.
    pub fn record(&self, entries: usize, bytes: usize) {
        self.entries.inc_by(entries as u64);
        self.bytes.inc_by(bytes as u64);
        if entries > 0 {
            self.batch_entries.observe(f64::from(u32::try_from(entries).unwrap_or(u32::MAX)));
        }
    }

    /// Metrics that are not published, for tests of a state machine alone.
    pub fn unregistered() -> Self {
        let registry = Registry::new();
        Self {
            entries: registry.counter("entries_total", "Unused."),
            bytes: registry.counter("bytes_total", "Unused."),
            batch_entries: registry.histogram("batch_entries", "Unused.", &[1.0]),
        }
    }
}
