//! Replicated state of the cluster: the state machines of the raft groups, and reads of their rows.
//!
//! Each line uses only the lines below it:
//! - [`query`]: searches and lists;
//! - [`metadata`]: users, channels, members and conversations, in the slot groups;
//! - [`messages`]: the message logs, in the channel groups; [`cluster`]: members and locks, in the node group;
//! - [`group`] and [`snapshot`]: which rows belong to which group.
//!
//! Invariant: applying an entry does not depend on a clock, on randomness, on the order of a hash map, or on how
//! entries are batched.
//!
//! Absent on purpose: sockets, the configuration, and decisions about other nodes.

pub mod apply_metrics;
pub mod cluster;
pub mod error;
pub mod flush;
pub mod group;
pub mod limits;
pub mod messages;
pub mod metadata;
pub mod query;
pub mod snapshot;
