//! Bounds of the ports, their requests, and the demo.

use std::time::Duration;

use wk_os::memory::ScaledLimit;

/// Bodies up to this announced size do not count towards `BODY_BUDGET_BYTES`. Only `REQUESTS_MAX` limits them. Unit:
/// bytes.
pub const SMALL_BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of connections of one listener. Beyond it, a new connection replaces the connection that has been
/// idle for longest.
pub const CONNECTIONS_MAX: usize = 8192;
/// Timeout from the first byte of a request to the end of its head.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a request's head (request line and headers). The URL alone may have 64 KiB. Unit: bytes.
pub const HEAD_BYTES_MAX: usize = 96 << 10;
/// A larger head needs a permit, see [`LARGE_HEADS_MAX`]. Unit: bytes.
pub const SMALL_HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum number of large heads that one listener reads at a time. Further connections with a large head are closed.
pub const LARGE_HEADS_MAX: usize = 512;
/// On a stop, an accepted connection that has not sent a byte is closed this long after its accept. A client's first
/// bytes arrive after one round trip.
pub const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout from the accept of a connection with TLS to the end of its handshake.
pub const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of a connection without a request in flight.
pub const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Like [`IDLE_CONNECTION_TIMEOUT`], with a request in flight. It is longer than the deadline of the largest request.
pub const BUSY_CONNECTION_TIMEOUT: Duration = Duration::from_secs(300);
/// A connection is closed when its client reads no byte of an answer for this time, because a large answer holds memory
/// that others need.
pub const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Largest request body on the port for clients. Unit: bytes.
pub const CLIENT_BODY_BYTES_MAX: usize = 64 << 10;
/// Like [`CLIENT_BODY_BYTES_MAX`], for an edit: a payload of the largest size in base64. Unit: bytes.
pub const CLIENT_EDIT_BYTES_MAX: usize = 2 << 20;
/// Like [`CLIENT_BODY_BYTES_MAX`], for a sync of conversations: it can name 10,000 chats with the longest ids. Unit:
/// bytes.
pub const CLIENT_SYNC_BODY_BYTES_MAX: usize = 6 << 20;
/// Entries of `last_msg_seqs` on the port for clients. Parsed, many short ones would need more memory than the body.
pub const CLIENT_SYNC_NAMES_MAX: usize = 100_000;
/// Time limit for a client to download an answer. Without it, a very slow reader could hold the answer's memory
/// forever.
pub const CLIENT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Entries in a page on the port for clients: messages, conversations, or members.
pub const CLIENT_PAGE_SIZE_MAX: u32 = 100;
/// With `datasource.pull`, the members of a channel are read from the backend again when a user opens it after this
/// time.
pub const MEMBER_CACHE_TTL: Duration = Duration::from_secs(60);
/// Like [`MEMBER_CACHE_TTL`], for the channels in a list of conversations.
pub const LIST_MEMBER_CACHE_TTL: Duration = Duration::from_secs(600);
/// Newest messages of each conversation in a list on the port for clients.
pub const CLIENT_RECENT_MESSAGES_MAX: i64 = 20;
/// Rate limit of a client: one request in this interval, with bursts of `CLIENT_REQUEST_BURST`. Above the limit, the
/// answer is 503.
pub const CLIENT_REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Number of counters for the rate limit, 8 bytes each. Users whose names have the same hash share one.
pub const RATE_LIMIT_COUNTERS: usize = 64 << 10;
/// Time that a request of a client waits for one of the `REQUESTS_MAX` permits. This time plus `REQUEST_DEADLINE` is
/// less than the usual proxy timeout of 60 s.
pub const CLIENT_PERMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of requests in flight for one user. Browsers send fewer. A higher number would let one user take the
/// permits of others.
pub const CLIENT_REQUESTS_MAX: usize = 20;
/// Maximum number of one user's requests in flight that list conversations or commands. They run one after the other,
/// and other users may have to wait for them.
pub const CLIENT_LIST_REQUESTS_MAX: usize = 4;
/// Extra time of a request for each whole MiB of its body. It is enough to store a list of members on a slow disk.
pub const REQUEST_DEADLINE_PER_MIB: Duration = Duration::from_secs(30);
/// Large bodies that are parsed at a time. Parsed values take up to ten times the memory of the body.
pub const OFFLOADED_PARSES_MAX: usize = 2;
/// If a body is too large, up to this much of it is read and discarded, because some clients read the answer only after
/// they have sent everything. Unit: bytes.
pub const BODY_DRAIN_BYTES_MAX: usize = 64 << 20;
/// Interval at which overload is reported in the status. It equals the tick of the links, so that it causes no
/// additional wake-up.
pub const LOAD_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of unacknowledged items that the api keeps for one channel worker.
pub const LINK_OUTBOX_ITEMS_MAX: usize = 16 << 10;
/// Time for workers to read the results of their last items before the links close.
pub const LINK_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Bytes reserved for the head of an answer to another process of the node. The rest of
/// [`wk_rpc::limits::MESSAGE_BYTES_MAX`] is for its body. Unit: bytes.
pub const INTERNAL_HEADERS_BYTES: usize = 64 << 10;

/// Time after which a process that still starts answers probes on the ports of backends and clients, if its node does
/// not serve. Until then their connections stay in the listener's queue, where they survive a failed start.
pub const EARLY_ACCEPT_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a follower reads from the lease whether it may answer requests itself.
pub const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time that a request waits for a serving node, on a follower. A failover takes 2 to 3 s, and 10 s on a busy machine.
pub const PROXY_TIMEOUT: Duration = Duration::from_secs(12);
/// Like [`PROXY_TIMEOUT`], for probes, which have to answer soon.
pub const PROXY_PROBE_TIMEOUT: Duration = HEALTH_DEADLINE;
/// Time that a new connection to the serving node gets, even if the request may not wait for that node any longer. It
/// takes six round trips.
pub const PROXY_CONNECT_TIME_MIN: Duration = Duration::from_millis(2_500);
/// Maximum number of retries of a forwarded request after the serving node has failed. It prevents one harmful request
/// from crashing every node in turn.
pub const PROXY_RETRIES_MAX: u32 = 2;
/// Largest body that is buffered for a retry. A request with a larger body is sent once. Unit: bytes.
pub const REPLAY_BODY_BYTES_MAX: usize = 1 << 20;
/// Memory of all bodies that are buffered for a retry. Requests whose bodies do not fit are sent once. Unit: KiB.
pub const REPLAY_BUDGET_KIB: ScaledLimit = ScaledLimit::new(64 << 10).at_least(16 << 10);
/// Part of a client's body that is read in advance without counting towards [`REPLAY_BUDGET_KIB`], so that large bodies
/// cannot lock out small ones. Unit: bytes.
pub const READ_AHEAD_EXEMPT_BYTES: usize = 4 << 10;
/// Requests of clients that a node forwards at a time. Each needs its own connection between the nodes. Further ones
/// wait for [`CLIENT_PERMIT_TIMEOUT`].
pub const PROXY_CLIENT_REQUESTS_MAX: usize = 64;
/// Like [`PROXY_CLIENT_REQUESTS_MAX`], for requests whose body is not complete after [`READ_AHEAD_TIMEOUT`], or is
/// larger than [`CLIENT_BODY_BYTES_MAX`].
pub const PROXY_CLIENT_UPLOADS_MAX: usize = 32;
/// Time that a forwarding node waits for the body of a client's request before it begins to forward the request.
pub const READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle connections that another node keeps to each port of the serving node.
pub const PROXY_IDLE_CONNS_MAX: usize = 2 * PROXY_CLIENT_REQUESTS_MAX;
/// Idle timeout of these connections, see [`PROXY_IDLE_CONNS_MAX`].
pub const PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// `/health` answers within this time.
pub const HEALTH_DEADLINE: Duration = Duration::from_millis(1500);
/// Time that `/readyz` waits for the cluster daemon's report on its disk. It is short because many probes time out
/// after one second.
pub const READY_DEADLINE: Duration = Duration::from_millis(700);

/// Sessions of the chat demo. Further visitors wait until one is removed. At most this many sessions begin in one day.
pub const DEMO_SESSIONS_MAX: usize = 100;
/// Sessions of one visitor, which may be several tabs, or several people behind one address.
pub const DEMO_VISITOR_SESSIONS_MAX: usize = 10;
/// Lifetime of a demo session. Unit: s.
pub const DEMO_SESSION_TTL_S: i64 = 24 * 3600;
/// Interval at which expired demo sessions are removed.
pub const DEMO_CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// Requests of one session within [`DEMO_RATE_WINDOW`].
pub const DEMO_WINDOW_REQUESTS_MAX: u32 = 300;
/// See [`DEMO_WINDOW_REQUESTS_MAX`].
pub const DEMO_RATE_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of the demo's state streams. The same limit applies to its relayed connections. Further ones are
/// refused.
pub const DEMO_STREAMS_MAX: usize = 200;
/// Answers that the demo's assistant writes at a time.
pub const DEMO_ASSISTANT_REPLIES_MAX: usize = 20;
/// Messages in one answer of the demo's history.
pub const DEMO_HISTORY_MAX: i64 = 100;
/// Largest message that is relayed between the demo's page and the gateway. Unit: bytes.
pub const DEMO_FRAME_BYTES_MAX: usize = 64 << 10;
/// Timeout of a connection to the gateway. After it the page tries again.
pub const DEMO_DIAL_DEADLINE: Duration = Duration::from_secs(5);
/// Idle timeout of a relayed connection. The page pings every 25 s.
pub const DEMO_RELAY_IDLE_TIMEOUT: Duration = Duration::from_secs(100);
/// Interval of pings on an idle state stream of the demo. Many proxies close connections that are idle for 60 s.
pub const DEMO_PING_INTERVAL: Duration = Duration::from_secs(25);
/// Pauses between attempts to open the demo's port. The first applies while the previous process may still have the
/// port, the second after [`DEMO_BIND_WARN_AFTER`].
pub const DEMO_BIND_RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// Longest time for which a visitor can keep a worker dead. Unit: s.
pub const DEMO_DOWNTIME_MAX_S: u64 = 5;
/// Time within which the previous process should close the demo's port. If the port is still in use after this time, a
/// warning is logged.
pub const DEMO_BIND_WARN_AFTER: Duration = Duration::from_secs(10);

const _: () = assert!(
    DEMO_VISITOR_SESSIONS_MAX * 5 < DEMO_SESSIONS_MAX,
    "one visitor must not be able to use up the demo sessions"
);
