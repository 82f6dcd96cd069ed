//! Limits of connections between processes.

use std::time::Duration;

use wk_os::backoff::Backoff;

/// HTTP/2 flow-control window of a stream and of a connection. It is larger than the two batches of 256 KiB in flight.
/// Unit: bytes.
pub const HTTP2_WINDOW_BYTES: u32 = 8 << 20;
/// Largest HTTP/2 frame. Unit: bytes.
pub const HTTP2_FRAME_BYTES_MAX: u32 = 256 << 10;
/// Maximum size of a message. It is larger than a batch with a single message of the largest size. Unit: bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Timeout of a connection attempt. A Unix socket accepts at once or not at all.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest delay before a reconnect.
pub const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(50);
/// Longest delay before a reconnect.
pub const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(1);
/// Backoff for reconnecting to a process.
pub const RECONNECT_BACKOFF: Backoff = Backoff::new(RECONNECT_DELAY_MIN, RECONNECT_DELAY_MAX).with_jitter();
/// Maximum number of open requests of one [`crate::ClusterDataClient`]. Further callers wait.
pub const CALLS_IN_FLIGHT_MAX: usize = 4096;
/// Deadline of a control call.
pub const CONTROL_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout of the call that asks why a start waits. If the cluster daemon is frozen, commands take this much longer.
pub const WAIT_REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Deadline of a lookup.
pub const LOOKUP_DEADLINE: Duration = Duration::from_secs(2);
/// Shortest deadline of a read in a cluster of several nodes, where it may have to wait for a failover.
pub const FAILOVER_DEADLINE: Duration = Duration::from_secs(12);
/// Deadline of a request for a lease of message ids. The lease is synced to disk first, and it is of use as long as it
/// has not expired.
pub const ID_LEASE_DEADLINE: Duration = wk_types::limits::ID_LEASE_DURATION;
/// Deadline of a search in all channels. The cluster ends the search after 5 s.
pub const SEARCH_DEADLINE: Duration = Duration::from_secs(8);
/// Additional time for the response to a long poll.
pub const LONG_POLL_MARGIN: Duration = Duration::from_secs(2);

const _: () = assert!(
    wk_types::limits::BATCH_BYTES_MAX * 2 < HTTP2_WINDOW_BYTES as usize,
    "two batches in flight must fit the window"
);
const _: () = assert!(wk_types::limits::PAYLOAD_BYTES_MAX < MESSAGE_BYTES_MAX, "one message must fit");
