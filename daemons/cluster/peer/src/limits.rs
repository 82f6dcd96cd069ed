//! Limits of the connections between nodes.

use std::time::Duration;

/// Interval at which a node sends its state to each other node.
pub const PEER_STATE_INTERVAL: Duration = Duration::from_millis(250);
/// A connection on which another node sends nothing for this time is closed.
pub const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that sent data may stay unacknowledged by the other machine's TCP before the connection is closed.
pub const PEER_TCP_USER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time limit of the handshake between two nodes.
pub const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a node may take to connect to this one after a start, if this one has reached it: a pause between two
/// attempts, and a handshake.
pub const FIRST_PEER_STATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the next address of a node is dialled in parallel.
pub const PARALLEL_DIAL_DELAY: Duration = Duration::from_millis(300);
/// Time limit of the response to a node that asks to join.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which a start that waits for other nodes reports it. systemd gives up a minute after the last report.
pub const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a joining node asks the others again.
pub const JOIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which the replicas and voters of all groups are compared with the members of the cluster.
pub const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a running node asks the configured nodes for their cluster.
pub const CLUSTER_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A node of another cluster is reported until it has been silent for this time.
pub const FOREIGN_PEER_TTL: Duration = Duration::from_secs(20);
/// Time for which a restored node retries configured nodes that do not answer. It then serves without their answer.
pub const RESTORE_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Snapshots of groups that a node sends in parallel.
pub const SNAPSHOT_CONCURRENCY: usize = 2;
/// Rate limit of all snapshots that a node sends, so that they leave network and disk bandwidth for messages. Unit:
/// bytes per second.
pub const SNAPSHOT_BYTES_PER_S: u64 = 50 << 20;
/// A snapshot that makes no progress for this time is given up, and a new one begins.
pub const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of nodes in a cluster: larger ones were not tested.
pub const CLUSTER_NODES_MAX: usize = 16;
/// Logins and writes are not passed on to a node that was silent for longer, because a failover may soon follow.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// A node that was silent for longer counts as unreachable.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
/// Longest round trip between two nodes that counts as normal with the default `raft.electionMax`. Above 500 ms,
/// heartbeats no longer renew a lease in time, and nodes become suspects.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// A link has a high latency when all its round trips have been too long for this time.
pub const HIGH_LATENCY_AFTER: Duration = Duration::from_secs(5);
/// A node whose timers repeatedly run this late is short of CPU. A quota that is only just too small causes less,
/// because its usual period is 100 ms.
pub const CPU_SHORTAGE_DELAY: Duration = Duration::from_millis(200);
/// A CPU shortage counts against a node if its delay is this many times as long as that of a majority.
pub const CPU_OUTLIER_FACTOR: u32 = 8;
/// Such a node has recovered below this delay. It is much lower, because the node may have lost its work.
pub const CPU_RECOVERY_DELAY: Duration = Duration::from_millis(50);
/// Timeouts between nodes grow by this multiple of the CPU delay. A request and its answer wait for several threads.
pub const CPU_ALLOWANCE_FACTOR: u32 = 10;
/// They grow by this time at most, so that a silent node is lost when its connection times out.
pub const CPU_ALLOWANCE_MAX: Duration = PEER_IDLE_TIMEOUT.saturating_sub(UNREACHABLE_AFTER);
/// A second machine with the id of a member is reported when it has been refused for this time, and until it has been
/// silent for this time. A node that restarts may also be refused for a moment.
pub const DUPLICATE_NODE_REPORT_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of connections from other nodes after the handshake. Further ones are closed, and the other node
/// dials again.
pub const PEER_CONNECTIONS_MAX: usize = 256;
/// Maximum number of connections that are in the handshake, including those from unknown machines. A further connection
/// replaces the oldest one.
pub const PEER_HANDSHAKES_MAX: usize = 256;
/// Maximum number of connections between processes of different nodes, counted on each side. Further ones are closed,
/// and dialled again.
pub const TUNNELS_MAX: usize = 4_096;
/// Maximum number of handshakes in progress for the connections to one process of another node. Further connections
/// wait.
pub const TUNNEL_HANDSHAKES_MAX: usize = 16;
/// Like [`PEER_TCP_USER_TIMEOUT`], at the dialling end of a tunnel. An idle tunnel is tested after half of this time.
pub const TUNNEL_TCP_USER_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval of the probes after a tunnel has failed to open.
pub const TUNNEL_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The tunnels to a node count as faulty for this time after the last failure. It is longer than any attempt.
pub const TUNNEL_FAULT_TTL: Duration = Duration::from_secs(5);
/// Size of the copy buffer of one connection between processes of different nodes. Unit: bytes.
pub const TUNNEL_BUFFER_BYTES: usize = 32 << 10;
/// Maximum number of frames that wait for one connection. At this number their senders wait.
pub const PEER_QUEUE_FRAMES_MAX: usize = 1_024;
/// Maximum size of the large appends that wait for one connection, and also of the unsent data in its socket. Further
/// large appends wait until these are written. A single larger one waits alone. Unit: bytes.
pub const PEER_BACKLOG_BYTES_MAX: u32 = 256 << 10;
/// Smaller appends, such as heartbeats, do not wait for [`PEER_BACKLOG_BYTES_MAX`]. Unit: bytes.
pub const LARGE_APPEND_BYTES: u32 = 32 << 10;
/// Maximum body of a consensus frame: several entries of the largest size. Unit: bytes.
pub const PEER_FRAME_BYTES_MAX: usize = 64 << 20;
/// Maximum number of unanswered frames of one append stream.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;

const _: () = assert!(
    TUNNEL_HANDSHAKES_MAX * (CLUSTER_NODES_MAX - 1) < PEER_HANDSHAKES_MAX,
    "handshakes of members do not abort each other"
);
const _: () = assert!(
    wk_rpc::limits::RECONNECT_DELAY_MAX.as_millis() + PEER_HANDSHAKE_TIMEOUT.as_millis()
        < FIRST_PEER_STATE_TIMEOUT.as_millis(),
    "a node that is alive connects in time"
);
