//! Slot groups: users, devices, channel information, member lists, conversations.
//!
//! [`MetadataStateMachine`] is the deterministic state of one group. [`read`] answers queries from its rows.
//! [`command`] defines the format of commands in the raft log, and [`keys`] defines the format of the database keys.

pub(crate) mod attention;
pub mod command;
pub mod command_syncs;
pub mod conversation;
pub mod conversation_sync;
pub mod dead_letters;
pub mod expiry;
mod history_start;
pub mod keys;
mod member_changes;
mod overlay;
pub mod read;
pub mod read_receipts;
pub mod rows;
pub mod spool;
pub mod state_machine;
pub mod stream_events;
pub mod unread_totals;

pub use state_machine::MetadataStateMachine;
