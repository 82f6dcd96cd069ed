//! Tracks whether the plugin host has reported its plugins since this worker started.

use crate::limits::PLUGIN_HOST_TIMEOUT_MS;
use crate::types::Now;

/// State of the plugin host. The host reports as soon as it reaches a worker, and again after each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PluginHostState {
    /// No node table yet, so it is unknown whether a host runs.
    #[default]
    Unknown,
    /// The host ran when this worker started. Everything that concerns plugins waits for its report until this time.
    /// Unit: monotonic ms.
    Waiting(u64),
    /// The host has reported, or the worker does not wait for it.
    Ready,
}

impl PluginHostState {
    /// Updates the state from a node table. If the host starts later than the worker, the worker does not wait for it,
    /// because no plugins were active until then.
    pub fn on_table(&mut self, is_running: bool, now: Now) {
        *self = match *self {
            Self::Unknown if is_running => Self::Waiting(now.mono_ms.saturating_add(PLUGIN_HOST_TIMEOUT_MS)),
            state if is_running => state,
            _ => Self::Ready,
        };
    }

    /// True while the worker waits for the report.
    pub fn is_waiting(self, now: Now) -> bool {
        matches!(self, Self::Waiting(deadline_ms) if now.mono_ms < deadline_ms)
    }
}
