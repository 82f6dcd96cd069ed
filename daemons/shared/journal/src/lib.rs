//! Sends the messages of the journal to consumers in commit order, with durable cursors.
//!
//! The journal has a row for each log entry that stores or changes messages (`docs/links-and-moves.md` §3). A [`Consumer`] takes them in batches. Each consumer has a
//! name, and a cursor of its own in each group of channels, so consumers do not wait for each other.
//!
//! Parts
//! - [`consumer`]: the interface of a consumer.
//! - [`queue`] builds the next batch and moves the cursor. [`trial`] chooses the batch size. [`suspect`] decides whether a message that fails in a
//!   batch of its own is faulty. These three do no I/O.
//! - [`feed`] runs one group: journal → queue → consumer. [`letters`] creates dead letters for messages that are never taken. [`cursors`] saves
//!   positions.
//! - [`followers`] registers consumers, [`following`] runs their feeds. [`seek`] finds positions by time and counts messages.
//! - [`spool`]: notices about users that a backend has not taken yet.
//! - For operators: [`dead`] sends dead letters again, [`replay`] sends old messages again.
//!
//! Invariants
//! - At least once: a cursor moves only past messages that the consumer has taken, or that are stored as dead letters.
//! - Groups do not wait for each other: each has its own task. Within a group, a failing message blocks only its own channel, as long as others are
//!   taken.
//! - The journal keeps nothing for a consumer that was removed.
//! - A message is sent as it is stored at that moment, also after it has waited. A change never overtakes its message.
//!
//! Not included: the format of entries, and the destinations of messages.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod consumer;
mod cursors;
pub mod dead;
mod feed;
pub mod followers;
pub mod following;
pub mod journal;
mod letters;
pub mod limits;
mod queue;
pub mod replay;
mod seek;
pub mod spool;
pub mod suspect;
pub mod trial;

pub use consumer::{Consumer, Failure, Message, Trouble};
pub use followers::{Followers, Registered};
pub use following::{Following, Lag, Meters, Pace, Patience, Scope, Terms};
pub use journal::Journal;
pub use queue::Batch;
pub use replay::Replay;

#[cfg(test)]
mod tests;
