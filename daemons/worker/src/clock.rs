//! Monotonic and wall clock. The event loop of each pool reads them and passes the time to the decisions.

use wk_rpc::clock::{monotonic_ms, unix_ms};

use crate::origin::Now;

/// Whole milliseconds of a duration.
pub fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn now() -> Now {
    Now { mono_ms: monotonic_ms(), unix_ms: unix_ms() }
}
