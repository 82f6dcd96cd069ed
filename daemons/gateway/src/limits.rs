//! Limits and timeouts of the gateway.

use std::time::Duration;

use wk_os::memory::ScaledLimit;
use wk_types::limits::{FRAME_BODY_BYTES_MAX, IO_URING_LOCKED_BYTES_MAX, REACTOR_BUFFER_BYTES_MAX};
use wk_wire::limits::JSON_BYTES_MAX;

/// Maximum number of unanswered SENDs of one connection. Why: `docs/internals/delivery.md` §6.
pub const PENDING_SENDS_MAX: u32 = 64;
/// Maximum total size of the unanswered SENDs of one connection. A single SEND may be larger: it waits until all
/// earlier ones are answered. Unit: bytes.
pub const PENDING_SEND_BYTES_MAX: u32 = 256 << 10;
/// Upper limit for the counter of unacknowledged RECVs of one connection. A RECVACK is dropped when this counter is 0.
/// The push worker tracks fewer RECVs than this limit, so it gets every RECVACK that it waits for.
pub const UNACKED_RECVS_MAX: u16 = 16_384;
/// Maximum number of unanswered SUBs of one connection. Further SUBs are refused.
pub const PENDING_SUBS_MAX: u16 = 1024;
/// Maximum number of data channels to which one connection may subscribe.
pub const SUBSCRIPTIONS_MAX: usize = 1024;
/// Maximum size of the frames that are held back because of [`PENDING_SENDS_MAX`] or [`PENDING_SEND_BYTES_MAX`]. At
/// this size the connection is no longer read. Unit: bytes.
pub const PARKED_BYTES_MAX: usize = 1 << 20;
/// On a loaded node, SENDs that have been parked for this time are refused. They are checked in groups, so one may wait
/// for twice as long. Unit: ms.
pub const PARKED_WAIT_MS_MAX: u64 = 1_500;
/// The refusal of a SEND waits up to this time for other output of its connection, because a write to a socket is most
/// of its cost. This also slows down clients that retry at once. Unit: ms.
pub const REFUSAL_DELAY_MS_MAX: u64 = 250;
/// Parked SENDs are refused only if all connections together buffer this many times as much input as their own. A
/// backlog on a few connections is a burst, and delays nobody else.
pub const BACKLOGGED_CONNS_MIN: u64 = 8;
/// Maximum size of the frames that are held back between CONNECT and CONNACK. At this size the connection is no longer
/// read. Unit: bytes. Source: client.md §8.2.
pub const PARKED_BEFORE_LOGIN_BYTES_MAX: usize = 64 << 10;
/// Maximum unparsed input of one connection. Above it, the connection is closed. Unit: bytes. Source: client.md §13.
pub const INPUT_BYTES_MAX: usize = 16 << 20;
/// Maximum unparsed JSON-RPC input of one connection: room for the largest text and some white space. Unit: bytes.
pub const JSON_INPUT_BYTES_MAX: usize = JSON_BYTES_MAX + (4 << 10);
/// Maximum unparsed input before the CONNECT is complete. It is small, because a CONNECT has only ids, a key and a
/// token. Above it, the connection is closed. Unit: bytes.
pub const CONNECT_BYTES_MAX: usize = 16 << 10;
/// Maximum buffered input of all connections together. Above half of it, connections with parked SENDs are not read.
/// Above all of it, connections with more than [`INPUT_EVICT_THRESHOLD_BYTES`] of an incomplete frame are closed,
/// starting with the one that has been idle for longest. Unit: bytes.
pub const INPUT_TOTAL_BYTES_MAX: ScaledLimit = ScaledLimit::new(256 << 20);
/// When [`INPUT_TOTAL_BYTES_MAX`] is exceeded, connections that buffer at most this much input stay open. Most messages
/// are smaller. Unit: bytes.
pub const INPUT_EVICT_THRESHOLD_BYTES: usize = 4 << 10;
/// Maximum size of an incomplete TLS record or handshake message. Above it, the connection is closed. Unit: bytes.
pub const TLS_INPUT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of TLS handshake steps in one round of a reactor. With an RSA key, a step blocks the reactor for up
/// to a millisecond.
pub const TLS_HANDSHAKES_PER_ROUND: u32 = 8;
/// Maximum size of the headers of a WebSocket upgrade. Unit: bytes. Source: client.md §2.3.
pub const UPGRADE_BYTES_MAX: usize = 8 << 10;
/// Maximum number of headers of a WebSocket upgrade.
pub const UPGRADE_HEADERS_MAX: usize = 64;
/// Maximum size of a WebSocket message with all its fragments. Unit: bytes. Source: client.md §13.
pub const WS_MESSAGE_BYTES_MAX: u64 = 16 << 20;
/// Maximum unsent output of one connection. Above it, the connection is closed. Unit: bytes. Source: client.md §13.
pub const OUTPUT_BYTES_MAX: usize = 8 << 20;
/// Maximum unsent output of all connections together. Above it, connections with more than
/// [`OUTPUT_EVICT_THRESHOLD_BYTES`] are closed, starting with the one whose client has not read for longest. Unit:
/// bytes.
pub const OUTPUT_TOTAL_BYTES_MAX: ScaledLimit = ScaledLimit::new(256 << 20);
/// When [`OUTPUT_TOTAL_BYTES_MAX`] is exceeded, connections with at most this much unsent output stay open. Unit:
/// bytes.
pub const OUTPUT_EVICT_THRESHOLD_BYTES: usize = 64 << 10;
/// When [`OUTPUT_TOTAL_BYTES_MAX`] is exceeded, clients that have read some output within this time stay connected.
/// Unit: ms.
pub const OUTPUT_EVICT_GRACE_MS: u64 = 1_000;
/// If a reactor has found no client to disconnect for [`OUTPUT_TOTAL_BYTES_MAX`], it searches again only after this
/// time. Unit: ms.
pub const OUTPUT_EVICT_RETRY_MS: u64 = 100;
/// A connection is closed if output is waiting and the client reads nothing for this time.
pub const OUTPUT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of the worker messages in the mailboxes of all reactors. Above it, the links from push workers are not
/// read. Unit: bytes.
pub const MAILBOX_BYTES_MAX: u64 = 4 << 20;

/// When the mailboxes are full, the messages of users with at least this many connections are limited.
pub const COPY_LIMIT_CONNS_MIN: u32 = 32;
/// Such a user may cause one copy to another of their connections in this time, so 20,000 a second. Unit: µs.
pub const COPY_COST_US: u64 = 50;
/// A copy counts once for each started block of this size. Unit: bytes.
pub const COPY_UNIT_BYTES: usize = 1 << 10;
/// The copies of this much time may be caused at once. Unit: ms.
pub const COPY_BURST_MS: u64 = 1_000;
/// The limit ends after this time without full mailboxes and without a refusal. Unit: ms.
pub const COPY_LIMIT_HOLD_MS: u64 = 5_000;

/// Maximum number of CONNECTs that a gateway has in flight to one user worker. A SEND may have to wait for all of them.
pub const LOGIN_WINDOW: usize = 256;
/// The hubs share [`LOGIN_WINDOW`] equally, but each gets at least this many places.
pub const LOGIN_WINDOW_PER_HUB_MIN: usize = 16;
/// A full window admits one more login after this time. Its response shows whether the others wait for a slow worker,
/// or for a stalled shard. Unit: ms.
pub const LOGIN_PROBE_INTERVAL_MS: u64 = 250;
/// When the oldest queued login has waited for longer, the newest is served first. Unit: ms.
pub const LOGIN_FIFO_WAIT_MS_MAX: u64 = 1_000;
/// The status reports queued logins once there have been some for this time. Unit: ms.
pub const LOGIN_WAVE_MS_MIN: u64 = 1_000;

/// Output buffers up to this capacity are reused. Unit: bytes.
pub const POOLED_BUFFER_BYTES_MAX: usize = 16 << 10;
/// Maximum number of output buffers that one reactor keeps for reuse.
pub const POOLED_BUFFERS_MAX: usize = 1024;

/// Size of the submission queue of an io_uring. Unit: entries.
pub const IO_URING_SQ_ENTRIES: u32 = 4096;
/// Size of the completion queue of an io_uring. If it is full, the kernel buffers further completions. Unit: entries.
pub const IO_URING_CQ_ENTRIES: u32 = 16_384;
/// Number of receive buffers of a reactor. All its connections share them.
pub const RECEIVE_BUFFERS: u16 = 2048;
/// Size of a receive buffer. Unit: bytes.
pub const RECEIVE_BUFFER_BYTES: usize = 2048;
const _: () = assert!(RECEIVE_BUFFERS as usize * RECEIVE_BUFFER_BYTES == 4 << 20, "the pool is 4 MiB");
/// Memory of one io_uring. A submission entry needs 64 bytes and an index of 4 bytes. A completion entry and an entry
/// of the buffer ring need 16 bytes each. Each of these three rings needs one more page for its header.
const IO_URING_BYTES: u64 =
    IO_URING_SQ_ENTRIES as u64 * (64 + 4) + IO_URING_CQ_ENTRIES as u64 * 16 + RECEIVE_BUFFERS as u64 * 16 + (3 << 12);
const _: () = assert!(
    IO_URING_BYTES <= IO_URING_LOCKED_BYTES_MAX,
    "the rings must fit the locked memory that `wksupervisor check` requires"
);
const _: () = assert!(
    IO_URING_BYTES
        + (RECEIVE_BUFFERS as usize * RECEIVE_BUFFER_BYTES + POOLED_BUFFERS_MAX * POOLED_BUFFER_BYTES_MAX) as u64
        <= REACTOR_BUFFER_BYTES_MAX,
    "the default number of reactors follows from their memory"
);

/// Until its CONNECT is complete, a connection is closed if the client sends nothing for this time. Source:
/// client.md §8.1.
pub const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the CONNACK once the CONNECT is complete, counted from the last received bytes.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(4);
/// Total timeout from accept to CONNACK. Received bytes do not extend it.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The two timeouts above are extended up to this time after accept: for a complete binary CONNECT, and for JSON-RPC
/// while logins are queued or no worker is available for the user. Source: client.md §8.1.
pub const EXTENDED_LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// After a half-close, input is read and discarded until the stream ends, but at most for this time. Why:
/// `docs/internals/supervisor.md` §5.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff before accepting again after an error that is likely to repeat (EMFILE, ENFILE, ENOMEM).
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// A WebSocket client gets a PING after it has sent nothing for this time. Proxies close connections that are idle for
/// 50 s (the usual HAProxy settings) or 60 s (nginx, cloud load balancers). The PING and its PONG cause traffic in both
/// directions. Must not be longer than one revolution of the timing wheel.
pub const WS_PING_AFTER: Duration = Duration::from_secs(30);
/// Resolution of a reactor's timers.
pub const TIMER_TICK: Duration = Duration::from_millis(64);
/// A reactor that wakes up later than planned by more than this was paused. Unit: ms.
pub const PROCESS_PAUSE_MS_MIN: u64 = 1_000;
/// Interval at which the gateway looks for SENDs that no worker has taken, and updates its status. It equals the tick
/// of the links, so that it causes no additional wake-up.
pub const LOAD_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the gateway checks whether a full link has capacity again.
pub const CONGESTION_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Interval of the batches of RECVACKs. It is far shorter than the time after which a RECV is sent again.
pub const RECVACK_INTERVAL: Duration = Duration::from_millis(50);
/// A client that sends this soon after a SENDACK probably waits for each one. Its SEND does not wait for a batch,
/// because that would limit its throughput. Unit: ms.
pub const CLOSED_LOOP_GAP_MS_MAX: u64 = 3;
/// When the gateway stops, connected clients have this time to send their CONNECT. The gateway then waits for the
/// response to it.
pub const QUIESCE_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// When the gateway stops, it closes connections that have sent nothing within this time after accept. The time allows
/// for one round trip.
pub const QUIESCE_SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// When the gateway stops, it closes its connections once every SEND is answered and the workers have sent nothing for
/// this time.
pub const QUIET_PERIOD_BEFORE_CLOSE: Duration = Duration::from_millis(100);
/// Longest time that a drain waits for the workers to acknowledge the reports of closed connections.
pub const DRAIN_SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for the reactors to stop in a *reexec*, in which a new gateway program replaces this one in the same
/// process. No client is served during this time. [`wk_types::limits::reexec_extra_time`] is added.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that TLS handshakes in progress get to finish before a reexec. Clients that need longer must reconnect. New
/// handshakes are delayed during this time, so it must be shorter than [`FIRST_BYTES_TIMEOUT`].
pub const REEXEC_TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// A reexec is retried for this time after temporary failures, such as buckets that are moving or an overloaded
/// machine.
pub const REEXEC_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two attempts of a reexec.
pub const REEXEC_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of the buffered and in-flight data in a handover. For a moment this data is in memory twice: the
/// original and the serialized copy. Sessions do not count, because waiting would not reduce them. Unit: bytes.
pub const HANDOVER_BYTES_MAX: usize = 64 << 20;
/// Number of sockets whose requests are cancelled together before a reexec.
pub const CANCEL_BATCH_ENTRIES: usize = 256;
/// After a reexec, the kernel needs up to this time to free the locked memory of the previous program's io_uring rings.
pub const IO_URING_RETRY_TIMEOUT: Duration = Duration::from_millis(300);

/// Batch size for scanning connections when an operator lists them. It is small, so that the scan does not delay
/// clients.
pub const STATS_BATCH_ENTRIES: usize = 1000;
/// Number of extra connections that a scan collects, to replace those that end before the list is complete.
pub const LISTED_CONNS_HEADROOM: usize = 1000;
/// Maximum number of connections in one list. Even with the longest uids, the list fits into one gRPC message.
pub const LISTED_CONNS_MAX: u32 = 10_000;

const _: () = assert!(
    REEXEC_TLS_HANDSHAKE_TIMEOUT.as_millis() < FIRST_BYTES_TIMEOUT.as_millis(),
    "a TLS client that waits for a reexec must not time out"
);
const _: () = assert!(
    (LOGIN_PROBE_INTERVAL_MS as u128) < LOGIN_TIMEOUT.as_millis(),
    "a hub with queued logins must run often enough to extend their timeouts"
);
const _: () = assert!(PARKED_BYTES_MAX >= FRAME_BODY_BYTES_MAX, "one frame of the largest size can wait");
const _: () =
    assert!(OUTPUT_BYTES_MAX > FRAME_BODY_BYTES_MAX * 2, "a frame of the largest size fits the output, as JSON too");
const _: () =
    assert!(INPUT_BYTES_MAX > FRAME_BODY_BYTES_MAX * 2, "a frame or JSON text of the largest size fits the input");
