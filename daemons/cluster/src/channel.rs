//! Channel groups: the message log.
//!
//! [`ChannelMachine`] is the deterministic state of one group. [`read`] answers queries from its rows. [`command`] defines the format of commands in
//! the raft log, and [`rows`] defines the format of the database rows. Nothing here uses sockets or clocks.

pub mod cache;
pub mod changes;
pub mod command;
pub mod cursors;
pub mod gap;
pub mod gone;
pub mod heads;
pub mod lasts;
pub mod machine;
pub mod read;
pub mod remove;
pub mod rows;
pub mod senders;
mod store;

pub use machine::ChannelMachine;
