//! Public errors of this crate.

use wk_store::{Damage, GroupId, StoreError};
use wk_types::NodeId;

/// A proposal was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads. Nothing was written.
    #[error("another node leads the group")]
    NotLeader {
        /// The leader, if known.
        leader_hint: Option<NodeId>,
    },
    /// No node leads, or the lease of this leader has expired. Nothing was written. The caller may retry after an
    /// election timeout.
    #[error("the group has no leader")]
    NoLeader,
    /// Too many commands are in flight, or the command is too large. Nothing was written.
    #[error("the group is overloaded")]
    Overloaded,
    /// The group has stalled, because it needs rows of a damaged file. Nothing was written.
    #[error(transparent)]
    Damaged(Damage),
    /// The group has stopped after a storage failure. The process will end soon.
    #[error("the group failed")]
    Fatal,
    /// It is unknown whether the command is or will be applied: this node lost the leadership, or the group was closed,
    /// while the command was in flight. Only idempotent commands should be retried.
    #[error("the outcome is unknown")]
    UnknownOutcome,
}

/// This node cannot do a linearizable read now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Another node leads.
    #[error("another node leads the group")]
    NotLeader {
        /// The leader, if known.
        leader_hint: Option<NodeId>,
    },
    /// No node leads, or the lease of this leader has expired.
    #[error("the group has no leader")]
    NoLeader,
    /// The group has stopped.
    #[error("the group failed")]
    Fatal,
}

/// A group could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The group is already open.
    #[error("group {0} is open already")]
    AlreadyOpen(GroupId),
    /// The options contradict each other.
    #[error("raft options are invalid: {0}")]
    InvalidOptions(String),
    /// The system refused to start a thread.
    #[error("start threads for raft groups")]
    SpawnThreads(#[source] std::io::Error),
    /// The database has applied an entry that is missing in the log, and this node is the only voter. Without this
    /// error, raft would silently reuse the index for another entry.
    #[error("the log of group {group} ends before its state, which has entry {applied}")]
    LogBehindState {
        group: GroupId,
        /// Index of the last applied entry.
        applied: u64,
    },
    /// The stored state of the group could not be read.
    #[error("group {group} cannot read its stored state: {detail}")]
    UnreadableState {
        group: GroupId,
        /// The failed step with its causes.
        detail: String,
    },
}

/// Log and state of a group do not fit together, or cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state has gone back to a time before the log was purged.
    #[error("the state of group {group} lacks entry {missing_from}, but the raft log begins at {log_start}")]
    StateBehindLog { group: GroupId, missing_from: u64, log_start: u64 },
    #[error("entry {index} of group {group} is missing")]
    LogGap { group: GroupId, index: u64 },
    /// See [`OpenError::LogBehindState`].
    #[error("the log of group {group} ends before its state, which has entry {applied}")]
    LogBehindState { group: GroupId, applied: u64 },
}

/// A management operation on a group failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// The group already has members. This is harmless when initialization is repeated.
    #[error("the group is initialised already")]
    AlreadyInitialized,
    /// The list of members is empty, or lacks this node.
    #[error("the member list is invalid")]
    InvalidMembers,
    /// This node does not lead the group.
    #[error("another node leads the group")]
    NotLeader {
        /// The leader, if known.
        leader_hint: Option<NodeId>,
    },
    #[error("the deadline passed")]
    Timeout,
    /// Another membership change is in progress.
    #[error("a membership change is under way")]
    ChangeInProgress,
    /// The group has stopped.
    #[error("the group failed")]
    Fatal,
}
