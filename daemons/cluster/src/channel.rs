//! Channel groups: the message log.
//!
//! [`ChannelStateMachine`] is the deterministic state of one group. [`read`] answers queries from its rows. [`command`]
//! defines the format of commands in the raft log, and [`rows`] defines the format of the database rows. Nothing here
//! uses sockets or clocks.

pub mod cache;
pub mod changes;
pub mod channel_heads;
pub mod command;
pub mod cursors;
pub mod last_seq_cache;
pub mod read;
pub mod remove;
pub mod restore_gap;
pub mod rows;
pub mod senders;
pub mod state_machine;
pub mod tombstones;
mod writer;

pub use state_machine::ChannelStateMachine;
