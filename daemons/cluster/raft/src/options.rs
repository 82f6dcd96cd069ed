//! Timers and limits of raft.

use std::time::Duration;

/// Timers and limits, equal for all groups of a node. Defaults: `docs/internals/replication.md` §5.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftOptions {
    /// Interval of the heartbeats that a leader sends to its followers.
    pub heartbeat_interval: Duration,
    /// Shortest election timeout.
    pub election_timeout_min: Duration,
    /// Longest election timeout, which is also the length of the leader's lease.
    pub election_timeout_max: Duration,
    /// Whether candidates first ask if they would be elected, and only then raise the term. So a node that was cut off
    /// does not disturb the others.
    pub pre_vote: bool,
    /// Maximum number of entries in one append request.
    pub append_entries_max: u64,
    /// Maximum size of the log entries that are kept only for absent nodes, over all groups. A node that needs older
    /// entries gets a snapshot. Unit: bytes.
    pub log_budget_bytes: u64,
    /// Maximum number of commands in flight in one group. Further ones get [`crate::ProposeError::Overloaded`].
    pub proposals_in_flight_max: usize,
    /// Maximum size of the commands in flight in one group. Further ones get [`crate::ProposeError::Overloaded`]. Unit:
    /// bytes.
    pub proposal_bytes_in_flight_max: usize,
    /// Maximum size of one command. Unit: bytes.
    pub command_bytes_max: usize,
    /// Minimum number of entries that one purge removes, unless the log is large.
    pub purge_step_entries: u64,
    /// Number of threads for groups. 1: groups run on the thread that opens them.
    pub threads: usize,
    /// Whether to start although the log ends before the entries that the database has applied. Set when the operator
    /// has accepted the loss.
    pub accept_log_loss: bool,
    /// Whether a node of a larger cluster has lost a part of its log. It then votes for nobody until a leader has
    /// reported what is missing.
    pub log_lost: bool,
}

impl Default for RaftOptions {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(250),
            election_timeout_min: Duration::from_millis(750),
            election_timeout_max: Duration::from_millis(1250),
            pre_vote: true,
            append_entries_max: 300,
            log_budget_bytes: 256 << 20,
            proposals_in_flight_max: 4096,
            proposal_bytes_in_flight_max: 16 << 20,
            command_bytes_max: 4 << 20,
            purge_step_entries: wk_store::limits::PURGE_STEP_ENTRIES_MIN,
            threads: 1,
            accept_log_loss: false,
            log_lost: false,
        }
    }
}
