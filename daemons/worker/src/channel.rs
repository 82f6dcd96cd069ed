//! Pool `channel`: owns channels. It checks permissions, appends messages to the log, sends SENDACKs, and distributes
//! messages to the push workers. A *dispatch cursor* records how far the messages of a bucket are distributed.
//!
//! [`executor`] receives events, [`handler`] decides, [`output`] and [`calls`] send. [`registry`] holds all channels,
//! and [`state`] is one of them. A message goes through three stages: *incoming* ([`decide`]), *appending* ([`append`],
//! or [`refusals`]) and *distributing* ([`distribute`]).
//!
//! The decisions are split into *parts*, such as [`permissions`], [`hooks`], [`buckets`] and [`queries`]. Each has
//! private fields. A *handler* borrows the parts that one job needs (`docs/internals/architecture.md`).
//!
//! Invariants
//! - Messages of a channel are appended in the order in which they came. A channel has one append in flight. An append
//!   with an unknown outcome is repeated unchanged before anything later.
//! - A message of which another copy can exist is refused only by the log (`refusals`).
//! - A channel stays loaded while a part has work for it. A stale [`registry::ChannelIndex`] reaches no channel.
//! - Stored and unstored messages share one distribution queue.
//! - A bucket's cursor never passes a journal entry with an unsettled Deliver (an item for a push worker). It also
//!   never passes an index that an append in flight may still get.
//! - The cursor of a bucket is stored before the first append of the bucket. So the next owner finds every acknowledged
//!   message.

pub mod activation;
mod append;
pub mod buckets;
pub mod calls;
mod conversation_setup;
pub mod counters;
pub mod cursor;
mod cursor_schedule;
mod datasource;
mod decide;
mod delivery_window;
mod distribute;
pub mod executor;
pub mod handler;
pub mod hooks;
mod move_deadline;
mod outcome;
mod outgoing;
pub mod output;
mod ownership;
mod permissions;
mod queries;
pub mod recall;
mod receiver_cache;
pub mod receiver_tag;
mod refusals;
pub mod registry;
mod replays;
mod state;
mod stopped_shards;
pub mod stream;
mod tag_listing;
mod throttle;
pub mod token;
