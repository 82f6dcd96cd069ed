//! Limits that several processes share.

use std::time::Duration;

/// Maximum size of the body of a client frame, which the protocol calls its remaining length. Unit: bytes. Source:
/// `docs/reference/client.md` §3.3.
pub const FRAME_BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum payload of one message on the links and in the log. It equals the maximum frame body, so that no accepted
/// frame is refused later. Unit: bytes.
pub const PAYLOAD_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX;
/// Longest uid, device id, channel id, client message number or topic. Unit: bytes. Source:
/// `docs/reference/client.md` §9.1.
pub const ID_BYTES_MAX: usize = 512;
/// Maximum number of items in one batch of a link.
pub const BATCH_ITEMS_MAX: usize = 1024;
/// No more items are added to a batch once it has this size. A single item may be larger. Unit: bytes.
pub const BATCH_BYTES_MAX: usize = 256 << 10;
/// Maximum number of batches in flight, for each direction of a link. Two batches give the best throughput.
pub const BATCHES_IN_FLIGHT: usize = 2;
/// A SEND that has not reached its first append within this time is refused with reason 15 (system error).
pub const SEND_DEADLINE: Duration = Duration::from_secs(5);
/// Longest wait for the outcome of a SEND that may have been stored. The gateway then closes the connection.
pub const SEND_OUTCOME_DEADLINE: Duration = Duration::from_secs(30);
/// Duration of a lease for message ids. A process creates ids without asking the cluster daemon during this time.
pub const ID_LEASE_DURATION: Duration = Duration::from_secs(8);
/// Interval at which the lease is renewed. The time that is then left of the lease is enough for a restart of the
/// cluster daemon.
pub const ID_LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of channels in one append request. A larger request is refused whole.
pub const APPEND_CHANNELS_MAX: usize = 4096;
/// A link is reported to the supervisor as stalled if it has unacknowledged items and makes no progress for this time.
pub const LINK_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The path to a process on another node counts as faulty when it could not be opened for this time, or when a
/// worker has waited as long for the sessions of a gateway.
pub const REMOTE_LINK_FAULT_AFTER: Duration = Duration::from_secs(5);
/// Minimum time between two reports of such a fault.
pub const REMOTE_LINK_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum total size of the events of one stream message, summed over all its event keys. Further events are refused.
/// Unit: bytes.
pub const STREAM_BYTES_MAX: usize = 1 << 20;
/// Maximum number of event keys of one stream message. Further keys are refused.
pub const STREAM_KEYS_MAX: usize = 64;
/// Maximum number of users in a request for totals of unread messages.
pub const UNREAD_TOTALS_MAX: usize = 100;
/// Memory that one `io_uring` of the gateway locks. Unit: bytes.
pub const IO_URING_LOCKED_BYTES_MAX: u64 = 576 << 10;
/// Memory that one reactor of the gateway may keep without any client: its ring, its receive buffers and its spare
/// output buffers. Unit: bytes.
pub const REACTOR_BUFFER_BYTES_MAX: u64 = 21 << 20;

/// Returns how many file descriptors a gateway may use for clients, if its limit of open files is `fd_limit`. The rest
/// is reserved for links to other daemons, health checks and files, and for telling clients that the gateway is full.
pub const fn client_fd_limit(fd_limit: u64) -> u64 {
    let reserved = fd_limit / 8;
    fd_limit - if reserved < 256 { reserved } else { 256 }
}

/// Returns the time that is added to the timeout of each step of a reexec, for a gateway with this many sockets.
pub const fn reexec_extra_time(sockets: u64) -> Duration {
    Duration::from_micros(sockets.saturating_mul(20))
}

const _: () = assert!(BATCH_BYTES_MAX < FRAME_BODY_BYTES_MAX, "a large frame travels in a batch of its own");
