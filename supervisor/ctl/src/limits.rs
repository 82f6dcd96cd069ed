//! Limits that the supervisor shares with its command line.

use std::time::Duration;

/// Maximum number of slots (processes) of one pool. Limited by the gateway slot field of connection ids (6 bits).
pub const SLOTS_MAX: u16 = 64;
/// Longest wait for accepted work during a stop.
pub const QUIESCE_DEADLINE: Duration = Duration::from_secs(15);
/// Longest wait for connections to close after all work is finished: 2 s for discarding input, and a margin.
pub const CLOSE_DEADLINE: Duration = Duration::from_secs(3);
/// Interval between queries for work in flight.
pub const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Deadline of one lifecycle call (`Activate`, `Admit`, ...).
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Log lines shown of a daemon that failed. Indented lines, such as the frames of a backtrace, do not count.
pub const LOG_TAIL_LINES: usize = 20;
/// Bytes read from the end of a log to find the last [`LOG_TAIL_LINES`] lines. Unit: bytes.
pub const LOG_TAIL_BYTES: u64 = 64 << 10;
/// Largest crash report that is read. It has room for [`LOG_TAIL_BYTES`] with escapes. Unit: bytes.
pub const CRASH_REPORT_BYTES_MAX: u64 = 8 * LOG_TAIL_BYTES;
/// Interval between two reads of a followed log.
pub const LOG_FOLLOW_INTERVAL: Duration = Duration::from_millis(150);
/// Bytes read from a followed log at a time. Unit: bytes.
pub const LOG_FOLLOW_BYTES: u64 = 256 << 10;
/// Most lines that a caller can ask for from the end of a log.
pub const LOG_LINES_MAX: usize = 10_000;
/// Bytes read from the end of a log to find up to [`LOG_LINES_MAX`] lines. Unit: bytes.
pub const LOG_READ_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of log files in one stream.
pub const LOG_STREAM_FILES_MAX: usize = 256;
/// Bytes read from the end of the event file to get the events of earlier supervisors: about 4,000 events.
pub const EVENT_HISTORY_BYTES: u64 = 1 << 20;
/// Interval at which a supervisor looks for missing sockets in its runtime folder.
pub const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Longest wait for the socket of a supervisor that has locked its node.
pub const SUPERVISOR_SOCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes whose last start is recorded for a user.
pub const RECORDED_STARTS_MAX: usize = 4;
