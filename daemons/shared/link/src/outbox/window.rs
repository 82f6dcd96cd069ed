//! Limits for items in flight on a link.

use wk_types::limits::{BATCH_ITEMS_MAX, BATCHES_IN_FLIGHT};

/// Credit of a link: the amount that can be in flight, sent but not received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// Maximum number of batches in flight, at least 1. Small batches that do not ask for an ack are not counted.
    pub batches: usize,
    /// Maximum number of items in a batch, at least 1.
    pub items: usize,
}

impl Window {
    /// Creates a window. Both values are at least 1.
    pub fn new(batches: u16, items: u16) -> Self {
        Self { batches: usize::from(batches.max(1)), items: usize::from(items.max(1)) }
    }
}

impl Default for Window {
    fn default() -> Self {
        Self { batches: BATCHES_IN_FLIGHT, items: BATCH_ITEMS_MAX }
    }
}
