//! Lines of the standard output in JSON. Each is one object with `timestamp`, `level`, `message` and `logger`.

use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;
use wk_ctl::logs::Level;

/// Name of the supervisor in `logger`, and of its log.
pub(super) const SUPERVISOR: &str = "supervisor";

/// An entry that was not written as JSON by its process.
#[derive(Debug, Serialize)]
pub(super) struct Entry<'a> {
    timestamp: String,
    level: &'static str,
    message: &'a str,
    /// Name of the process.
    logger: &'a str,
    /// Only in the last line of the supervisor.
    #[serde(skip_serializing_if = "Option::is_none")]
    exit_code: Option<u8>,
}

impl<'a> Entry<'a> {
    /// `time`: since 1970.
    pub(super) fn new(time: Duration, level: Level, logger: &'a str, message: &'a str) -> Self {
        let level = match level {
            Level::Trace => "TRACE",
            Level::Debug => "DEBUG",
            Level::Info => "INFO",
            Level::Warn => "WARN",
            Level::Error => "ERROR",
        };
        let timestamp = humantime::format_rfc3339_micros(UNIX_EPOCH + time).to_string();
        Self { timestamp, level, message: message.trim(), logger, exit_code: None }
    }

    pub(super) fn with_exit_code(self, exit_code: Option<u8>) -> Self {
        Self { exit_code, ..self }
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("texts and numbers can be serialised")
    }
}

/// Time since 1970.
pub(super) fn now() -> Duration {
    Duration::from_millis(wk_os::clock::unix_ms_u64())
}

/// Adds `logger` to a log line in JSON, and leaves the rest as it is. `None`: the line is not a log entry in JSON.
pub(super) fn add_logger(line: &str, logger: &str) -> Option<String> {
    let fields = line.strip_suffix('}').filter(|fields| fields.starts_with("{\"timestamp\":"))?;
    serde_json::from_str::<serde_json::Value>(line).ok()?;
    Some(format!("{fields},\"logger\":{}}}", serde_json::Value::from(logger)))
}
