//! Limits of the cluster daemon. Each of its libraries has its own module `limits`, and those of consensus are in
//! `wk_raft::RaftOptions`.

use std::time::Duration;

use wk_cluster_peer::limits::PEER_FRAME_BYTES_MAX;
use wk_cluster_state::limits::{CHANNEL_ID_BYTES_MAX, MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX, SEARCH_TIMEOUT};
use wk_os::backoff::Backoff;
use wk_types::BUCKETS;

/// Maximum number of shards in a cluster. Each shard serves at least one bucket.
pub const SHARDS_MAX: u16 = BUCKETS;

/// Maximum size of one raft entry of a channel group. One channel's batch is never split. Unit: bytes.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Size at which an entry is closed although more messages wait. Unit: bytes. Source: `replication.md` §3.
pub const ENTRY_BYTES_TARGET: usize = 512 << 10;
/// Number of messages at which an entry is closed although more wait. It bounds the time of one apply. Source:
/// `docs/internals/replication.md` §3.
pub const ENTRY_MESSAGES_TARGET: usize = 256;
/// Maximum number of entries in flight for one channel group. While the first is synced, the next one collects
/// messages.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// Maximum number of read marks in one log entry.
pub const MARKS_PER_ENTRY_MAX: usize = 512;
const _: () = assert!(MARKS_PER_ENTRY_MAX <= wk_cluster_state::limits::COMMANDS_PER_REQUEST_MAX);
/// Maximum number of read marks that wait for one slot group. Further ones are refused with OVERLOADED.
pub const QUEUED_MARKS_MAX: usize = 8 * MARKS_PER_ENTRY_MAX;
/// Maximum number of messages that wait for one channel group. Further ones are refused with OVERLOADED. Source:
/// `docs/internals/replication.md` §3.
pub const QUEUE_MESSAGES_MAX: usize = 4_096;
/// Maximum size of the messages that wait for one channel group. Further ones are refused with OVERLOADED. Unit: bytes.
/// Source: `docs/internals/replication.md` §3.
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
/// Groups that are opened in parallel at start. Source: `docs/internals/replication.md` §4.
pub const OPEN_CONCURRENCY: usize = 64;
/// Time that a group may take to elect its leader at start.
pub const STARTUP_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after an upgrade before new features are enabled. Until then a downgrade is possible.
pub const FEATURE_RAISE_DELAY: Duration = Duration::from_secs(600);
/// Interval at which free disk space and the counters of the databases are read.
pub const STATS_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a node discards data that the other nodes have lost. The delay lets it find further groups with such
/// data. Afterwards it copies these groups from the other nodes.
pub const DIVERGENCE_RESET_DELAY: Duration = Duration::from_secs(2);
/// Time for which a data stream that is no longer read still sends replies. The client repeats what stays unanswered.
pub const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a node with very many groups reuses a sample of their states. It covers two control rounds.
pub const GROUP_SAMPLE_TTL: Duration = Duration::from_millis(400);
/// Groups that are changed in parallel.
pub const MEMBER_CHANGE_CONCURRENCY: usize = 16;
/// Longest time that a stopping cluster daemon waits until the other nodes know whether to fail over.
pub const ANNOUNCE_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Account writes and rescue backups leave 1/4 of the disk reserve, for flushes and for deletions.
pub const UNTOUCHED_RESERVE_DIVISOR: u64 = 4;
/// A backup stops when the free space exceeds the disk reserve by less than 1/4.
pub const BACKUP_MARGIN_DIVISOR: u64 = 4;
/// A backup that begins near or below that margin stops when it has used 1/8 of the disk reserve.
pub const BACKUP_SHARE_DIVISOR: u64 = 8;
/// Longest time that a backup waits until this node has everything that was acknowledged. The limit is needed because
/// there may be no other node left to confirm this.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of nodes below feature level 8. COMPAT: for a cluster that never ran `wkctl nodes upgrade`.
pub const UNDISTRIBUTED_NODES_MAX: usize = 5;
/// Longest time for which a stopping node waits until its shards have moved.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node reports that its network to another node is too slow.
pub const SLOW_LINK_REPORT_TTL: Duration = Duration::from_secs(5);
/// Longest time that a read waits for its barrier. It then fails with NO_LEADER.
pub const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// Like [`BARRIER_TIMEOUT`], for the queries of a partial lookup. [`PARTIAL_LOOKUP_ROUND_TRIPS`] are added.
pub const PARTIAL_BARRIER_TIMEOUT: Duration = Duration::from_millis(100);
/// Longest time that a partial lookup waits for the answers of another node. [`PARTIAL_LOOKUP_ROUND_TRIPS`] are added.
pub const PARTIAL_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Round trips that a barrier may need: the request in flight, the next one, and the entries that it names.
pub const PARTIAL_LOOKUP_ROUND_TRIPS: u32 = 3;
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

/// Longest pause between two checks for expired messages. It is below the shortest `expire`, so that every deadline is
/// seen in advance.
pub const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest such pause, so that messages with close deadlines share their log entries.
pub const EXPIRY_BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Pause after a failure to delete expired messages, and for a channel that an import has claimed.
pub const EXPIRY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest pause before the messages that a gap of the clock has postponed are checked again.
pub const EXPIRY_RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Number of rows of the expiry index in one read and in one log entry.
pub const EXPIRY_BATCH_ROWS: usize = 1_000;
/// Number of buckets of a group whose expired messages are deleted in parallel. Their log entries share syncs.
pub const EXPIRY_BUCKET_CONCURRENCY: usize = 16;
/// Like [`EXPIRY_BUCKET_CONCURRENCY`], for the channels of each bucket.
pub const EXPIRY_CHANNEL_CONCURRENCY: usize = 4;
/// Number of buckets of all groups that are handled in parallel.
pub const EXPIRY_BUCKETS_IN_FLIGHT_MAX: usize = 256;
/// Pauses of a read that waits for the deletion of overdue messages.
pub const OVERDUE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));
/// Time for which the check of an event waits for that deletion. It is then refused, and its caller retries.
pub const OVERDUE_EVENT_HOLD: Duration = Duration::from_secs(1);
/// The time of expiry follows smaller jumps of the system clock. Unit: ms.
pub const EXPIRY_CLOCK_TOLERANCE_MS: i64 = 60_000;
/// Number of gaps of that clock that are remembered. The time in older ones counts as having passed.
pub const EXPIRY_CLOCK_GAPS_MAX: usize = 32;
/// Interval at which the state of that clock is saved. After a reboot, up to this much more counts as downtime.
pub const EXPIRY_CLOCK_SAVE_INTERVAL: Duration = Duration::from_secs(10);

const _: () = assert!(PEER_FRAME_BYTES_MAX > 8 * ENTRY_BYTES_MAX, "an append has room for several entries");
const _: () =
    assert!(MESSAGE_BYTES_MAX + CHANNEL_ID_BYTES_MAX + 64 < ENTRY_BYTES_MAX, "one message must fit one entry");
const _: () = assert!(
    SEARCH_QUEUE_TIMEOUT.as_millis() + SEARCH_TIMEOUT.as_millis() < wk_rpc::limits::SEARCH_DEADLINE.as_millis(),
    "a search must end before its caller's deadline"
);
const _: () = assert!(
    EXPIRY_BUCKETS_IN_FLIGHT_MAX * EXPIRY_CHANNEL_CONCURRENCY < READER_QUEUE_MAX / 2,
    "expiry leaves room for other reads"
);
const _: () = assert!(ENTRY_BYTES_TARGET <= ENTRY_BYTES_MAX, "an entry is closed before it is full");
const _: () = assert!(ENTRY_BYTES_MAX <= QUEUE_BYTES_MAX, "a full entry must fit the queue");
const _: () = assert!(
    RESPONSE_BYTES_MAX + MESSAGE_BYTES_MAX < wk_rpc::limits::MESSAGE_BYTES_MAX,
    "an answer must fit one gRPC message"
);
