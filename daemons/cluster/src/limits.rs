//! Limits of the cluster daemon. Storage limits are in `wk_store::limits`, and consensus limits are in
//! `wk_raft::RaftOptions`.

use std::time::Duration;

use wk_types::BUCKETS;
use wk_types::limits::{ID_BYTES_MAX, PAYLOAD_BYTES_MAX, STREAM_BYTES_MAX, STREAM_KEYS_MAX};

/// Maximum number of shards in a cluster. Each shard serves at least one bucket.
pub const SHARDS_MAX: u16 = BUCKETS;
/// Maximum length of an internal channel id: two uids, the separator and the command suffix. Unit: bytes.
pub const CHANNEL_ID_BYTES_MAX: usize = 2 * ID_BYTES_MAX + 8;
/// Maximum size of one encoded message: payload, four texts and the fixed fields. Unit: bytes.
pub const MESSAGE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 4 * (ID_BYTES_MAX + 2) + 64;
/// Largest sequence number of a channel: the client protocol carries 32 bits. Messages beyond it are refused.
pub const MESSAGE_SEQ_MAX: u64 = u32::MAX as u64;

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

/// Maximum number of commands in one metadata request. It bounds the time of one apply.
pub const COMMANDS_PER_REQUEST_MAX: usize = 2_048;
/// Maximum number of commands in one metadata request that a program of the first release can apply.
pub const LEGACY_COMMANDS_MAX: usize = 1_024;
/// Maximum number of members in all list changes of one metadata request. The same limit applies separately to the
/// pending conversation changes in the request.
pub const MEMBERS_PER_REQUEST_MAX: usize = 10_000;
/// Maximum number of channels in one response with offline commands.
pub const COMMAND_SYNC_CHANNELS_MAX: usize = 1_000;
/// Number of responses with offline commands that a user may still acknowledge. Older ones are forgotten, and their
/// commands are sent again.
pub const UNACKED_COMMAND_SYNCS_MAX: usize = 4;
/// Maximum size of the value of one metadata row. Unit: bytes.
pub const ROW_BYTES_MAX: usize = 64 << 10;
/// Maximum size of one row with events for a backend: a message of maximum size plus some of its receivers. Unit:
/// bytes.
pub const SPOOL_ROW_BYTES_MAX: usize = 3 << 20;
/// Maximum number of dead letters of an endpoint. Above it, the oldest are removed.
/// INVARIANT: the state machine uses this limit and the next one, so they must be the same on all nodes. A change needs
/// a new command.
pub const DEAD_LETTERS_MAX: u64 = 10_000;
/// Maximum size of all dead letters of an endpoint. Unit: bytes.
pub const DEAD_LETTER_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of event keys and text pieces in one save of a stream. The two keys that end a message are always
/// accepted.
pub const STREAM_SAVE_KEYS_MAX: usize = STREAM_KEYS_MAX + 2;
/// Maximum size of one save of a stream: its texts and the names in it. Unit: bytes.
pub const STREAM_SAVE_BYTES_MAX: usize = STREAM_BYTES_MAX + STREAM_SAVE_KEYS_MAX * 5 * ID_BYTES_MAX;
/// Maximum length of the name of a queue in the spool. Unit: bytes.
pub const SPOOL_NAME_BYTES_MAX: usize = 128;

/// Maximum number of unanswered requests of one stream. At this number no further requests are read from the stream.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of queries in one lookup.
pub const QUERIES_PER_LOOKUP_MAX: usize = 4_096;
/// Maximum number of queries in a lookup that runs on the runtime thread. Larger lookups run on the reader threads.
pub const INLINE_QUERIES_MAX: usize = 32;
/// Maximum number of rows that one request may read on the runtime thread, if they are in memory. Moving the request to
/// a reader thread and back would cost about as much.
pub const INLINE_ROWS_MAX: u32 = 64;
/// Number of channels whose last sequence numbers are kept in memory. Each takes 16 bytes.
pub const LAST_SEQ_CACHE_SLOTS: usize = 1 << 20;
/// Maximum number of messages in one request that counts readers.
pub const READ_COUNT_MESSAGES_MAX: usize = 100;
/// Shortest and longest time for which the read positions of a channel's members are cached. So many requests for one
/// large group cost little.
pub const READ_POSITIONS_TTL_RANGE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(30));
/// Positions are cached this many times as long as it took to read them, within [`READ_POSITIONS_TTL_RANGE`]. So one
/// channel uses at most 1% of a core.
pub const READ_POSITIONS_TTL_FACTOR: u32 = 100;
/// Smallest number of members whose read positions are cached. Smaller channels are read for each request.
pub const READ_POSITIONS_MEMBERS_MIN: usize = 32;
/// Maximum number of channels whose read positions are cached. Above it, the smallest are dropped.
pub const READ_POSITIONS_CHANNELS_MAX: usize = 64;
/// Maximum number of members whose read positions are cached, in all channels. Each takes 24 bytes. Above it, the
/// oldest channels are dropped.
pub const READ_POSITIONS_MEMBERS_MAX: usize = 1_000_000;
/// Maximum number of rows in one read or scan.
pub const ROWS_PER_READ_MAX: u32 = 10_000;
/// Maximum number of deletions that are subtracted from an unread count, the newest ones first. Messages of older
/// deletions still count as unread.
pub const UNREAD_TOMBSTONES_MAX: usize = 1_000;
/// Maximum number of messages that a search by sender and `client_msg_no` reads, if it does not know the payload. These
/// messages have the same `client_msg_no`, but different payloads. An append knows the payload, so it has no such
/// limit.
pub const SAME_MSG_NO_ROWS_MAX: usize = 64;
/// Maximum number of messages that are compared to find one by its id, or by the `client_msg_no` of an unknown sender.
pub const LOOKUP_ROWS_MAX: usize = 100_000;
/// Maximum number of messages that a search by id or `client_msg_no` compares on a slow-reader thread, which takes a
/// few ms. Longer searches move to the search thread.
pub const QUICK_LOOKUP_ROWS_MAX: usize = 2_000;
const _: () = assert!(QUICK_LOOKUP_ROWS_MAX < LOOKUP_ROWS_MAX, "longer searches use the search thread");
/// Maximum number of messages that one search returns.
pub const SEARCH_LIMIT_MAX: u32 = 1_000;
/// Maximum number of messages, and of channels, that one search reads.
pub const SEARCH_ROWS_MAX: usize = 10_000;
/// Time limit of one search.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a text search responds with the hits that it has.
pub const TEXT_SEARCH_TIME_LIMIT: Duration = Duration::from_secs(1);
/// Time after which a text search leaves its thread to the next one.
pub const TEXT_SEARCH_SLICE: Duration = Duration::from_millis(2);
/// Maximum number of text searches that wait for another slice. It bounds their memory, and the wait of a new search.
/// Further ones respond after their first slice with messages.
pub const TEXT_SEARCHES_PAUSED_MAX: usize = 32;
/// Maximum size of the messages in the response to a text search, and of those that it buffers. Unit: bytes.
pub const TEXT_SEARCH_REPLY_BYTES_MAX: usize = 4 << 20;
/// A text search skips messages with a larger payload. Unit: bytes.
pub const SEARCHED_PAYLOAD_BYTES_MAX: usize = 64 << 10;
const _: () = assert!(2 * SEARCHED_PAYLOAD_BYTES_MAX < TEXT_SEARCH_REPLY_BYTES_MAX, "a page can hold any hit");
/// Number of cancelled text searches that are remembered. A forgotten one runs until its time limit.
pub const CANCELLED_SEARCHES_MAX: usize = 256;
/// Time limit for one page of a list sorted by id. The caller waits for 2 s. Channels that were not reached in time
/// come on the next page.
pub const LIST_PAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Memory for the cached ids and times of lists sorted by age. Enough for 1.5 million entries with usual ids. Unit:
/// bytes.
pub const AGE_CACHE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of channels with the same id prefix that are sorted by their newest message. Reading them costs no
/// more than a page sorted by id.
pub const ACTIVITY_SORT_CHANNELS_MAX: usize = 50_000;
/// Maximum number of messages of a channel whose sizes are added up. The size of a longer channel is estimated from the
/// files.
pub const EXACT_SIZE_ROWS_MAX: u64 = 1_000;
/// Time that a search may wait for its thread. After it, the search is refused with OVERLOADED, because its caller
/// would give up before the response.
pub const SEARCH_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of raft log entries in one response.
pub const LOG_PAGE_ENTRIES_MAX: u32 = 1_000;
/// Maximum number of changes that are listed for one log entry.
pub const SHOWN_CHANGES_MAX: usize = 20;
/// Maximum number of journal entries in one response.
pub const JOURNAL_ENTRIES_MAX: u32 = 1_000;
/// Size at which a response with records ends early. The caller then requests the rest. Below the largest gRPC message.
/// Unit: bytes.
pub const RESPONSE_BYTES_MAX: usize = 6 << 20;
/// Longest wait of a long poll. Unit: ms.
pub const JOURNAL_WAIT_MS_MAX: u64 = 60_000;
/// Maximum number of cursors in one save request.
pub const CURSORS_PER_SAVE_MAX: usize = 4_096;
/// Maximum number of cursors of one channel group. Further ones are refused.
pub const CURSORS_PER_GROUP_MAX: usize = 8_192;
/// Maximum length of a consumer's name. Unit: bytes.
pub const CONSUMER_NAME_BYTES_MAX: usize = 64;
/// Minimum number of journal entries that are removed at once, because each removal writes one range tombstone.
pub const JOURNAL_TRUNCATE_STEP: u64 = 256;
/// Number of journal entries between two summaries of the journal. A start reads at most about this many journal rows.
pub const JOURNAL_SUMMARY_STEP: u64 = 1_024;

/// Maximum number of channels that one raft entry trims. It bounds the time of one apply.
pub const TRIMS_PER_ENTRY_MAX: usize = 256;
/// Approximate size of an index row of a message. Unit: bytes.
pub const INDEX_ROW_BYTES: u64 = 40;
/// A range of buckets is rewritten when this many of its bytes were removed. Neighbouring buckets are joined into
/// ranges of at least this size. Unit: bytes.
pub const RECLAIM_THRESHOLD_BYTES: u64 = 64 << 20;
/// A range is also rewritten when at least this many bytes were removed, and they make up at least a quarter of the
/// range. Smaller amounts are left to normal compactions. Unit: bytes.
pub const RECLAIM_BYTES_MIN: u64 = 1 << 20;
/// Maximum size of the data that are rewritten in one step. A shutdown waits for the end of the step. Unit: bytes.
pub const RECLAIM_STEP_BYTES: u64 = 256 << 20;
/// Rate limit for rewriting files after removals, so that writes and log syncs come first. Unit: bytes per second.
pub const RECLAIM_BYTES_PER_S: u64 = 64 << 20;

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
/// After a pause of this length in this process, all other nodes seem silent. They then get the same time again to
/// confirm a message.
pub const PROCESS_STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Delay before the next address of a node is dialled in parallel.
pub const PARALLEL_DIAL_DELAY: Duration = Duration::from_millis(300);
/// Time limit of the response to a node that asks to join.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a node discards data that the other nodes have lost. The delay lets it find further groups with such
/// data. Afterwards it copies these groups from the other nodes.
pub const DIVERGENCE_RESET_DELAY: Duration = Duration::from_secs(2);
/// Interval at which a start that waits for other nodes reports it. systemd gives up a minute after the last report.
pub const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a joining node asks the others again.
pub const JOIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which the replicas and voters of all groups are compared with the members of the cluster.
pub const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of one membership change of a group. After it, the group is checked again.
pub const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Groups that are changed in parallel.
pub const MEMBER_CHANGE_CONCURRENCY: usize = 16;
/// Snapshots of groups that a node sends in parallel.
pub const SNAPSHOT_CONCURRENCY: usize = 2;
/// Rate limit of all snapshots that a node sends, so that they leave network and disk bandwidth for messages. Unit:
/// bytes per second.
pub const SNAPSHOT_BYTES_PER_S: u64 = 50 << 20;
/// A snapshot that makes no progress for this time is given up, and a new one begins.
pub const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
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
/// Maximum number of nodes in a cluster: larger ones were not tested.
pub const CLUSTER_NODES_MAX: usize = 16;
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
/// A node that was silent for longer counts as unreachable.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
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
/// Size of the copy buffer of one connection between processes of different nodes. Unit: bytes.
pub const TUNNEL_BUFFER_BYTES: usize = 32 << 10;
/// Time that gateways keep their clients while no node serves, in multiples of `raft.electionMax`. A failover takes
/// only a few such periods.
pub const NO_SERVING_NODE_GRACE_LEASES: u32 = 24;
/// Time that gateways keep their clients without a majority of the nodes, in multiples of `raft.electionMax`. Nothing
/// is stored then, so clients should connect to another node.
pub const NO_QUORUM_GRACE_LEASES: u32 = 4;
/// Maximum number of frames that wait for one connection. At this number their senders wait.
pub const PEER_QUEUE_FRAMES_MAX: usize = 1_024;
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
