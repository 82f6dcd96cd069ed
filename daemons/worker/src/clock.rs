//! Monotonic and wall clock. The event loop of each pool reads them and passes the time to the decisions.

use wk_os::clock::{monotonic_ms, unix_ms};

use crate::types::Now;

pub fn now() -> Now {
    Now { mono_ms: monotonic_ms(), unix_ms: unix_ms() }
}
