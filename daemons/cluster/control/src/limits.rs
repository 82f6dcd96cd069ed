//! Timeouts and thresholds that decide when a node counts as failed.

use std::time::Duration;

use wk_os::backoff::Backoff;

/// After a pause of this length in this process, all other nodes seem silent. They then get the same time again to
/// confirm a message.
pub const PROCESS_STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Interval at which a node with more than [`wk_raft::MANY_GROUPS`] groups asks all its followers whether they hear
/// from their leaders.
pub const MANY_GROUPS_PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Time limit of one membership change of a group. After it, the group is checked again.
pub const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the groups are checked while a node is silent or leaders change. Elections take only a few ms.
pub const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Delay before a node asks again for the votes of a group. An earlier request would invalidate votes that are in
/// flight, so the delay doubles with each term that ends without a leader.
pub const CAMPAIGN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// Synced writes that follow each other until a new leader commits: the votes of the candidate and of a voter, the
/// result on both, and the first entry.
pub const ELECTION_WRITES: u32 = 5;
/// Each voter retries this much later than the one before it. With equal delays, two candidates that have split the
/// votes once would split them every time.
pub const CAMPAIGN_RETRY_STAGGER: Duration = Duration::from_millis(100);
/// After this time without a leader in a group, another node becomes a candidate, even if the preferred leader is
/// reachable. That node may lack the last entries, and then cannot win the election.
pub const LEADERLESS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A serving node that is reachable but cannot lead is replaced after this time: its disk may hang.
pub const CANNOT_LEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A failover begins when this node cannot store for this time, because its log or its state is stuck. A full disk
/// counts at once.
pub const STORAGE_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The sync time of a disk is that of its fastest sync in this period.
pub const SYNC_WINDOW: Duration = Duration::from_secs(3);
/// The period is extended until it has this many syncs.
pub const SYNC_WINDOW_SYNCS_MIN: u64 = 3;
/// A node whose syncs take longer than this cannot store, because its gateway may get no message ids in time.
pub const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(1_500);
/// A disk whose syncs all take longer than this is reported, and its node gives its work away if most others are much
/// faster.
pub const SYNC_TIME_MAX: Duration = Duration::from_millis(400);
/// A slow disk counts against its node if it needs this many times as long as the median one.
pub const SLOW_DISK_FACTOR: u32 = 4;
/// A node gives its work away when its disk has counted against it for this time. The nodes notice a delay that they
/// all share at different moments.
pub const SLOW_DISK_TIMEOUT: Duration = Duration::from_secs(3);
/// A link with a high latency counts as faulty if it needs this many times as long as the links of a majority.
pub const SLOW_LINK_FACTOR: u32 = 2;
/// A group with waiting entries counts as committing for this time after it has applied one, unless that was late.
pub const COMMIT_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A shard is reported when it has stored nothing for this time. A failover or a move takes less.
pub const OUTAGE_AFTER: Duration = Duration::from_secs(3);
/// A node loses its roles when it has kept a healthy majority waiting for this time. It allows for an election that has
/// to be repeated. The time of [`ELECTION_WRITES`] is added.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(6);
/// A node stalls for this time after a late response. One that runs in bursts is seen late only at the end of a pause.
pub const LATE_RESPONSE_TTL: Duration = Duration::from_secs(2);
/// Time without a fault after which a node that could not store may serve again. The delay exists because a nearly full
/// disk will probably fill up again soon.
pub const OUTAGE_RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// Time for which the serving node asks the others not to fail over while its cluster daemon restarts.
pub const RESTART_GRACE: Duration = Duration::from_secs(15);
/// A replica that lacks fewer entries than this counts as complete.
pub const REPLICA_LAG_ENTRIES_MAX: u64 = 100;
/// A replica whose node was silent for longer does not count as complete.
pub const REPLICA_SILENCE_MAX: Duration = Duration::from_secs(1);
/// A replica that was silent for longer does not become a voter, even if its node answers.
pub const VOTER_SILENCE_MAX: Duration = Duration::from_secs(5);
/// A voter is replaced when it has been dead for this time, by a node that has been up for as long. A failover is
/// complete by then, and a short restart changes nothing.
pub const VOTER_REPLACEMENT_DELAY: Duration = Duration::from_secs(20);
/// The replica of a dead node needs this many times the average size in spare disk space. Shards differ in size, and a
/// compaction writes their files again.
pub const REPLICA_SPACE_FACTOR: u64 = 2;
/// A node whose replica of any group lacks more entries than this forwards HTTP requests, and gets no first shard.
pub const FOLLOWER_LAG_ENTRIES_MAX: u64 = 2_000;
/// A node loses its shards when one of its pools has had no ready worker for this time.
pub const NO_WORKERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Like [`NO_WORKERS_TIMEOUT`], for a node that is still starting.
pub const WORKERS_START_TIMEOUT: Duration = Duration::from_secs(30);
/// The serving node steps down when it has had no api for this time. A node without workers is evicted as late.
pub const NO_API_TIMEOUT: Duration = NO_WORKERS_TIMEOUT.saturating_add(wk_topology::planner::EVICT_AFTER);
/// The serving node steps down when another voter has reached more nodes for this time. A node that returns needs less
/// time to connect to all others.
pub const FEWER_LINKS_TIMEOUT: Duration = wk_cluster_peer::limits::FIRST_PEER_STATE_TIMEOUT;
/// Time for which a node that steps down plans nothing, so that it can transfer the leadership of the node group.
pub const STEP_DOWN_PAUSE: Duration = Duration::from_secs(1);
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

/// Requests wait this long for a shard without a quorum, which covers the restart of a cluster daemon. Later ones are
/// refused at once.
pub const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// When the node group has not committed for this long, and no node serves with a majority, all shards count as
/// stopped. Their own groups may still commit, but the leases of the nodes are ending.
pub const NODE_GROUP_TIMEOUT: Duration = Duration::from_secs(8);
