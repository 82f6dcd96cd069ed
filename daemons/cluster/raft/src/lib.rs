//! Runs raft groups. This is the only crate that uses openraft.
//!
//! Each group has one openraft instance (`replication.md` §1, `storage.md` §2, §3). No openraft type is
//! visible outside of this crate: commands and responses are bytes, and members are node ids. All groups of a node
//! share one log database and one writer thread. Each group has a [`StateMachine`], whose rows are in the data
//! database.
//!
//! [`Groups`] opens groups and answers requests of other nodes. [`Group`] proposes commands, confirms reads, and
//! reports its state. The state machine applies commands in the order of the log.
//!
//! Each group stays on one thread ([`Group::runtime`]), whatever thread its callers use. If [`RaftOptions::threads`] is
//! 1, this is the runtime that opens the group. Otherwise the groups are distributed over that number of threads.
//!
//! Entries are applied on the thread of the group, inside openraft's state machine task. A batch takes only
//! microseconds, because it is written to memory without a write-ahead log. Waking another thread and returning would
//! take about 25 µs. The disadvantage is that a write stall of RocksDB also delays the raft timers of this node. But
//! the write buffers are so large (four for each column family) that only a broken disk causes a stall. Then this node
//! should lose the leadership of its groups anyway.
//!
//! Invariants:
//! - an acknowledged proposal is in the synced log of a quorum, and applied on the leader;
//! - the state machine writes the rows and the applied record of a group in one batch;
//! - the log is purged only up to entries that the data database has flushed, and that every reachable node has
//!   (`purge`);
//! - a group whose next entry needs damaged rows *stalls*: it keeps its log and its vote, but applies nothing more;
//! - a group with one member has no heartbeats and no election timeout.
//!
//! Not part of this crate: the transport (the caller passes a [`Network`]), hibernation of idle groups, and retries of
//! proposals.

mod adapter;
mod append;
mod codec;
mod commit_notice;
mod error;
mod group;
mod groups;
mod limits;
mod log_store;
mod network;
mod offline;
mod options;
mod peer;
mod proposal;
mod purge;
mod snapshot;
mod state_machine;
mod types;

pub use adapter::{FatalHook, Stall};
pub use codec::RestoredGroup;
pub use error::{GroupError, OpenError, ProposeError, ReadError, ReplicaError};
pub use group::{CommittedMembers, Follower, Group, LogEntryInfo, Role, Status};
pub use groups::{Groups, ThreadProbe};
pub use limits::MANY_GROUPS;
pub use log_store::defects::needs_reset;
pub use network::{Frames, Network, NetworkError, NoNetwork, Replies, RpcKind};
pub use offline::{OnGap, check_replica, record_log_loss, record_state_loss, replay_log};
pub use options::RaftOptions;
pub use proposal::{AppliedProposal, ProposeCallback};
pub use purge::PeerProgress;
pub use state_machine::{ApplyContext, Entry, MachineError, StateMachine};
pub use wk_store::GroupId;
