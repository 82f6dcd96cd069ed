//! Pool `channel`: owns channels. It checks permissions, appends messages to the log, sends SENDACKs, and distributes
//! messages to the push workers. A *dispatch cursor* records how far the messages of a bucket are distributed.
//!
//! Modules: [`executor`] receives events, [`handler`] decides, [`output`] and [`calls`] send, [`registry`] holds all
//! channels, [`state`] is one of them. [`wk_types::permission`], [`hooks`], `move_deadline`, [`buckets`], [`cursor`]
//! and [`receiver_tag`] each make one kind of decision. A message goes through three stages: *incoming*
//! ([`permissions`]), *appending* ([`append`]) and *distributing* ([`distribute`]).
//!
//! Invariants
//! - Messages of a channel are appended in the order in which they came. A channel has one append in flight. An append
//!   with an unknown outcome is repeated unchanged before anything later.
//! - A message of which another copy can exist is refused only by the log (`refusals`).
//! - Stored and unstored messages share one distribution queue.
//! - A bucket's cursor never passes a journal entry with an unsettled Deliver (an item for a push worker). It also
//!   never passes an index that an append in flight may still get.
//! - The cursor of a bucket is stored before the first append of the bucket. So the next owner finds every acknowledged
//!   message.

pub mod activation;
pub mod append;
pub mod buckets;
pub mod calls;
pub mod conversation_setup;
mod counters;
pub mod cursor;
mod cursor_schedule;
pub mod datasource;
mod deadlines;
mod delivery_window;
pub mod distribute;
pub mod executor;
pub mod handler;
pub mod hooks;
pub mod member_change;
mod move_deadline;
mod outcome;
pub mod output;
mod ownership;
pub mod permissions;
pub mod receiver_tag;
mod refusals;
pub mod registry;
mod replays;
pub mod state;
mod stopped_shards;
pub mod stream;
mod tag_listing;
pub mod throttle;
