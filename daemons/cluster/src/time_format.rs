//! Formats times for operators.

use std::time::{Duration, UNIX_EPOCH};

/// The year 10000. Later times are shown as plain numbers, because they cannot be formatted. Unit: ms since 1970.
const FORMATTABLE_TIME_MAX_MS: u64 = 253_402_300_800_000;

/// Formats a time in ms since 1970.
pub(crate) fn format_time(ms: i64) -> String {
    let system_time = u64::try_from(ms)
        .ok()
        .filter(|ms| *ms < FORMATTABLE_TIME_MAX_MS)
        .map(|ms| UNIX_EPOCH + Duration::from_millis(ms));
    system_time.map_or_else(|| ms.to_string(), |time| humantime::format_rfc3339_seconds(time).to_string())
}
