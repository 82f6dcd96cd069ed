//! Tracks whether the plugin host has reported its plugins since this worker started.

use crate::limits::PLUGIN_HOST_WAIT_MS;
use crate::origin::Now;

/// State of the plugin host. The host reports as soon as it reaches a worker, and again after each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PluginHost {
    /// No node table yet, so it is unknown whether a host runs.
    #[default]
    Unknown,
    /// The host ran when this worker started. Everything that concerns plugins waits for its report until this time. Unit: monotonic ms.
    Awaited(u64),
    /// The host has reported, or the worker does not wait for it.
    Heard,
}

impl PluginHost {
    /// Updates the state from a node table. If the host starts later than the worker, the worker does not wait for it, because no plugins were active
    /// until then.
    pub fn table(&mut self, runs: bool, now: Now) {
        *self = match *self {
            Self::Unknown if runs => Self::Awaited(now.mono_ms.saturating_add(PLUGIN_HOST_WAIT_MS)),
            known if runs => known,
            _ => Self::Heard,
        };
    }

    /// True while the worker waits for the report.
    pub fn is_awaited(self, now: Now) -> bool {
        matches!(self, Self::Awaited(until) if now.mono_ms < until)
    }
}
