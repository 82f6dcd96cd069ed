//! Channel groups: the message log.
//!
//! [`ChannelStateMachine`] is the deterministic state of one group. [`read`] answers queries from its rows. [`command`]
//! defines the format of commands in the raft log, and [`rows`] defines the format of the database rows. Only
//! [`reclaim`], which frees disk space in the background, uses a clock.

pub mod activity_cache;
pub mod cache;
pub mod changes;
pub mod channel_heads;
pub mod command;
pub mod counts;
pub mod cursors;
pub mod expiry_index;
mod mentions;
pub mod message_log;
pub mod newest_id;
pub mod reaction_totals;
pub mod reactions;
pub mod read;
pub mod reclaim;
pub mod remove;
pub mod response;
pub mod restore_gap;
pub mod rows;
pub mod senders;
mod seq_index;
pub(crate) mod seq_range;
pub mod state_machine;
pub mod stored_query;
pub mod tombstones;
pub(crate) mod unread;
mod writer;

pub use state_machine::ChannelStateMachine;
