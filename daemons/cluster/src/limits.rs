//! Limits of the cluster daemon. Each of its libraries has its own module `limits`, and those of consensus are in
//! `wk_raft::RaftOptions`.

use std::time::Duration;

use wk_cluster_peer::limits::PEER_FRAME_BYTES_MAX;
use wk_cluster_state::limits::{CHANNEL_ID_BYTES_MAX, MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX, SEARCH_TIMEOUT};
use wk_types::BUCKETS;

/// Maximum number of shards in a cluster. Each shard serves at least one bucket.
pub const SHARDS_MAX: u16 = BUCKETS;

/// Maximum size of one raft entry of a channel group. One channel's batch is never split. Unit: bytes.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Size at which an entry is closed although more messages wait. Unit: bytes. Source: `docs/cluster-internals.md` §3.
pub const ENTRY_BYTES_TARGET: usize = 512 << 10;
/// Number of messages at which an entry is closed although more wait. It bounds the time of one apply. Source:
/// `docs/cluster-internals.md` §3.
pub const ENTRY_MESSAGES_TARGET: usize = 256;
/// Maximum number of entries in flight for one channel group. While the first is synced, the next one collects
/// messages.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// Maximum number of messages that wait for one channel group. Further ones are refused with OVERLOADED. Source:
/// `docs/cluster-internals.md` §3.
pub const QUEUE_MESSAGES_MAX: usize = 4_096;
/// Maximum size of the messages that wait for one channel group. Further ones are refused with OVERLOADED. Unit: bytes.
/// Source: `docs/cluster-internals.md` §3.
pub const QUEUE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of unanswered requests of one stream. At this number no further requests are read from the stream.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of queries in a lookup that runs on the runtime thread. Larger lookups run on the reader threads.
pub const INLINE_QUERIES_MAX: usize = 32;
/// Maximum number of rows that one request may read on the runtime thread, if they are in memory. Moving the request to
/// a reader thread and back would cost about as much.
pub const INLINE_ROWS_MAX: u32 = 64;
/// Time after which a text search responds with the hits that it has.
pub const TEXT_SEARCH_TIME_LIMIT: Duration = Duration::from_secs(1);
/// Time after which a text search leaves its thread to the next one.
pub const TEXT_SEARCH_SLICE: Duration = Duration::from_millis(2);
/// Maximum number of text searches that wait for another slice. It bounds their memory, and the wait of a new search.
/// Further ones respond after their first slice with messages.
pub const TEXT_SEARCHES_PAUSED_MAX: usize = 32;
/// Number of cancelled text searches that are remembered. A forgotten one runs until its time limit.
pub const CANCELLED_SEARCHES_MAX: usize = 256;
/// Time that a search may wait for its thread. After it, the search is refused with OVERLOADED, because its caller
/// would give up before the response.
pub const SEARCH_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of raft log entries in one response.
pub const LOG_PAGE_ENTRIES_MAX: u32 = 1_000;
/// Maximum number of changes that are listed for one log entry.
pub const SHOWN_CHANGES_MAX: usize = 20;
/// Longest wait of a long poll. Unit: ms.
pub const JOURNAL_WAIT_MS_MAX: u64 = 60_000;
/// Maximum number of cursors in one save request.
pub const CURSORS_PER_SAVE_MAX: usize = 4_096;

/// Maximum number of channels that one raft entry trims. It bounds the time of one apply.
pub const TRIMS_PER_ENTRY_MAX: usize = 256;

/// Threads for reads that may touch many rows.
pub const READER_THREADS: usize = 2;
/// Threads for reads of many channels. They have a lower priority than messages.
pub const SLOW_READER_THREADS: usize = 2;
/// Threads for searches through all channels. They are separate, so that reads of conversations do not wait for
/// searches.
pub const SEARCH_THREADS: usize = 1;
/// Text searches get one thread for this many processors, and at least one.
pub const PROCESSORS_PER_TEXT_SEARCH_THREAD: usize = 4;
/// Maximum number of reads that wait for a reader thread. Further ones are refused with OVERLOADED.
pub const READER_QUEUE_MAX: usize = 4_096;
/// Groups that are opened in parallel at start. Source: `docs/cluster-internals.md` §4.
pub const OPEN_CONCURRENCY: usize = 64;
/// Time that a group may take to elect its leader at start.
pub const STARTUP_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after an upgrade before new features are enabled. Until then a downgrade is possible.
pub const FEATURE_RAISE_DELAY: Duration = Duration::from_secs(600);
/// Interval at which free disk space and the counters of the databases are read.
pub const STATS_INTERVAL: Duration = Duration::from_secs(1);

/// After a pause of this length in this process, all other nodes seem silent. They then get the same time again to
/// confirm a message.
pub const PROCESS_STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Delay before a node discards data that the other nodes have lost. The delay lets it find further groups with such
/// data. Afterwards it copies these groups from the other nodes.
pub const DIVERGENCE_RESET_DELAY: Duration = Duration::from_secs(2);
/// Time limit of one membership change of a group. After it, the group is checked again.
pub const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Groups that are changed in parallel.
pub const MEMBER_CHANGE_CONCURRENCY: usize = 16;
/// Interval at which the groups are checked while a node is silent or leaders change. Elections take only a few ms.
pub const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Delay before a node asks again for the votes of a group. An earlier request would invalidate votes that are in
/// flight.
pub const CAMPAIGN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this time without a leader in a group, another node becomes a candidate, even if the preferred leader is
/// reachable. That node may lack the last entries, and then cannot win the election.
pub const LEADERLESS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A serving node that is reachable but cannot lead is replaced after this time: its disk may hang.
pub const CANNOT_LEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A failover begins when this node cannot store for this time, because its log or its state is stuck. A full disk
/// counts at once.
pub const STORAGE_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The disk of the log counts as too slow after [`SLOW_SYNCS_MAX`] syncs in a row that took longer than this.
pub const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(1_500);
/// See [`SLOW_SYNC_THRESHOLD`].
pub const SLOW_SYNCS_MAX: u64 = 3;
/// Time without a fault after which a node that could not store may serve again. The delay exists because a nearly full
/// disk will probably fill up again soon.
pub const OUTAGE_RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// Time for which the serving node asks the others not to fail over while its cluster daemon restarts.
pub const RESTART_GRACE: Duration = Duration::from_secs(15);
/// Longest time that a stopping cluster daemon waits until the other nodes know whether to fail over.
pub const ANNOUNCE_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time that a backup waits until this node has everything that was acknowledged. The limit is needed because
/// there may be no other node left to confirm this.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// A replica that lacks fewer entries than this counts as complete.
pub const REPLICA_LAG_ENTRIES_MAX: u64 = 100;
/// A replica whose node was silent for longer does not count as complete.
pub const REPLICA_SILENCE_MAX: Duration = Duration::from_secs(1);
/// A node that was silent for longer does not become a voter. Two of three voters are enough, so it does no harm if a
/// new voter has died within this time.
pub const VOTER_SILENCE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of nodes below feature level 8. UNTIL 0.5: remove it.
pub const UNDISTRIBUTED_NODES_MAX: usize = 5;
/// A node whose replica of any group lacks more entries than this forwards HTTP requests, and gets no first shard.
pub const FOLLOWER_LAG_ENTRIES_MAX: u64 = 2_000;
/// A node loses its shards when one of its pools has had no ready worker for this time.
pub const NO_WORKERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Like [`NO_WORKERS_TIMEOUT`], for a node whose workers have not been ready yet.
pub const WORKERS_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest time for which a stopping node waits until its shards have moved.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node reports that its network to another node is too slow.
pub const SLOW_LINK_REPORT_TTL: Duration = Duration::from_secs(5);
/// Longest time that a read waits for its barrier. It then fails with NO_LEADER.
pub const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// Like [`BARRIER_TIMEOUT`], for the queries of a partial lookup.
pub const PARTIAL_BARRIER_TIMEOUT: Duration = Duration::from_millis(100);
/// Longest time that a partial lookup waits for the answers of another node.
pub const PARTIAL_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a read is repeated, because the node with its messages is not available.
pub const REMOTE_READ_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout of one step of a barrier: the request to a leader, or applying the entries that it names.
pub const BARRIER_STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks whether its group has a leader.
pub const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for which a write is retried while its group has no leader.
pub const FORWARD_RETRY_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which the new owner of a bucket waits until its node leads the group.
pub const CLAIM_LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between two forced reconnects of the clients of a node whose network is too slow.
pub const FORCED_RECONNECT_COOLDOWN: Duration = Duration::from_secs(60);
/// Time for which a damaged node waits for its shards to move, before it asks to discard its replicas anyway.
pub const REPAIR_HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a node that has asked to discard its replicas counts as unhealthy, whatever its last state says.
pub const REPAIR_REQUEST_TTL: Duration = Duration::from_secs(10);
/// Interval at which the node checks whether a scrub is due, and the delay after a start or a failed scrub.
pub const SCRUB_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Interval at which a scrub saves its progress, so that it continues after a restart.
pub const SCRUB_SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// Default rate of `wkctl verify`. Unit: bytes per second.
pub const VERIFY_BYTES_PER_S: u64 = 64 << 20;
/// Interval at which a scrub reports its progress, and checks whether it was cancelled.
pub const VERIFY_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of damaged files that the metric names.
pub const DAMAGED_FILE_SERIES_MAX: usize = 16;
/// Logins and writes are not passed on to a node that was silent for longer, because a failover may soon follow.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// Largest accepted difference between the clocks of two nodes. Unit: ms.
pub const CLOCK_SKEW_MS_MAX: i64 = 2_000;
/// Retention and the expiry of waiting events are paused while the clock of another node differs by more than this.
/// Unit: ms.
pub const RETENTION_SKEW_MS_MAX: u64 = 60_000;
/// The clock of a silent node counts for this long after its last message.
pub const CLOCK_SAMPLE_TTL: Duration = Duration::from_secs(3_600);
/// The serving node hands its work over when its clock has been wrong for this time. After a short stall all other
/// clocks seem to be behind.
pub const CLOCK_SKEW_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that gateways keep their clients while no node serves, in multiples of `raft.electionMax`. A failover takes
/// only a few such periods.
pub const NO_SERVING_NODE_GRACE_LEASES: u32 = 24;
/// Time that gateways keep their clients without a majority of the nodes, in multiples of `raft.electionMax`. Nothing
/// is stored then, so clients should connect to another node.
pub const NO_QUORUM_GRACE_LEASES: u32 = 4;

const _: () = assert!(PEER_FRAME_BYTES_MAX > 8 * ENTRY_BYTES_MAX, "an append has room for several entries");
const _: () =
    assert!(MESSAGE_BYTES_MAX + CHANNEL_ID_BYTES_MAX + 64 < ENTRY_BYTES_MAX, "one message must fit one entry");
const _: () = assert!(
    SEARCH_QUEUE_TIMEOUT.as_millis() + SEARCH_TIMEOUT.as_millis() < wk_rpc::limits::SEARCH_DEADLINE.as_millis(),
    "a search ends while its caller waits"
);
const _: () = assert!(ENTRY_BYTES_TARGET <= ENTRY_BYTES_MAX, "an entry is closed before it is full");
const _: () = assert!(ENTRY_BYTES_MAX <= QUEUE_BYTES_MAX, "a full entry must fit the queue");
const _: () = assert!(
    RESPONSE_BYTES_MAX + MESSAGE_BYTES_MAX < wk_rpc::limits::MESSAGE_BYTES_MAX,
    "an answer must fit one gRPC message"
);
