//! Slot groups: users, devices, channel information, member lists, conversations.
//!
//! [`ShardMachine`] is the deterministic state of one group. [`read`] answers queries from its rows. [`command`] defines the format of commands in
//! the raft log, and [`keys`] defines the format of the database keys.

pub mod command;
pub mod conversation;
pub mod dead;
pub mod events;
pub mod keys;
pub mod machine;
pub mod news;
pub mod offers;
mod overlay;
pub mod read;
pub mod readers;
pub mod rows;
pub mod spool;

pub use machine::ShardMachine;
