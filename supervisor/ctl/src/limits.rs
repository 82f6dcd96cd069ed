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
