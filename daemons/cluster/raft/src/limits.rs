//! Limits of raft that operators cannot change.

use std::time::Duration;

/// Size of the entries that a group keeps in memory for its followers, although they are durable and applied. Unit:
/// bytes.
pub(crate) const TAIL_RETAIN_BYTES: usize = 64 << 10;
/// Number of entries that a group keeps in memory for its followers, although they are durable and applied.
pub(crate) const TAIL_RETAIN_ENTRIES: usize = 128;
/// Maximum size of the entries in memory. Above it, durable entries are dropped even if they are not applied yet. Unit:
/// bytes.
pub(crate) const TAIL_BYTES_MAX: usize = 16 << 20;
/// Maximum size of one read of the log. Unit: bytes.
pub(crate) const READ_CHUNK_BYTES: usize = 2 << 20;
/// Maximum number of entries that the state machine applies in one batch.
pub(crate) const APPLY_ENTRIES_MAX: usize = 1024;
/// Maximum size of the commands that the state machine applies in one batch. Unit: bytes.
pub(crate) const APPLY_BYTES_MAX: usize = 2 << 20;
/// Extra capacity of openraft's message channel, for votes, appends and management calls. It is added to the capacity
/// for proposals.
pub(crate) const API_CHANNEL_HEADROOM: usize = 4096;
/// Number of groups that are opened in parallel at the start. Source: `docs/internals/replication.md` §4.
pub(crate) const OPEN_CONCURRENCY: usize = 64;
/// Minimum number of entries to purge when the process stops. Replaying fewer entries costs less than writing a range
/// tombstone at each stop.
pub(crate) const FINAL_PURGE_STEP_ENTRIES: u64 = 64;
/// Time limit for each step of a purge. After it, the next round retries.
pub(crate) const PURGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit of a request for a vote. It only frees the memory of requests to a node whose disk hangs: a vote waits
/// for a sync, and counts until the next election begins.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for sending the snapshot of a group. If the other node is lost, the connection ends earlier.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Number of snapshot frames that are read or staged in advance.
pub(crate) const SNAPSHOT_FRAMES_BUFFERED: usize = 4;
/// Pause before checking again whether the leader can serve reads.
pub(crate) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest delay of an append that only tells a follower of a commit.
pub(crate) const COMMIT_NOTICE_INTERVAL: Duration = Duration::from_millis(25);
/// Number of groups of 128 shards. A node with more groups does their periodic work less often. For example, each
/// further multiple of this number adds `raft.heartbeat` to the interval of their heartbeats.
pub const MANY_GROUPS: usize = 257;
/// Limit of that interval. Leadership is not transferred to a follower that has been silent for a second.
pub(crate) const LONG_HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(750);
/// Maximum number of heartbeats in a row that replication replaces. Only a heartbeat tells a follower that has lost its
/// log how much is missing.
pub(crate) const SKIPPED_HEARTBEATS_MAX: u32 = 3;
/// Time in which the only voter of a group must become its leader after a start.
pub(crate) const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(TAIL_RETAIN_BYTES < TAIL_BYTES_MAX, "the idle tail is part of the whole tail");
