//! Sends the messages of the journal to consumers in commit order, with durable cursors.
//!
//! The journal has a row for each log entry that stores or changes messages (`docs/internals/delivery.md` §3). A
//! [`Consumer`] takes them in batches. Each consumer has a name, and a cursor of its own in each group of channels, so
//! consumers do not wait for each other.
//!
//! Parts
//! - [`consumer`]: the interface of a consumer.
//! - [`queue`] builds the next batch and moves the cursor. [`batch_sizer`] chooses the batch size. [`poison_detector`]
//!   decides whether a message that fails in a batch of its own is faulty. These three do no I/O.
//! - [`feed`] runs one group: journal → queue → consumer. [`dead_letter_builder`] creates dead letters for messages
//!   that are never accepted. [`cursors`] saves positions.
//! - [`registry`] registers consumers, [`subscription`] runs their feeds. [`seek`] finds positions by time and counts
//!   messages.
//! - [`spool`]: notices about users that a backend has not accepted yet.
//! - For operators: [`dead_letters`] sends dead letters again, [`replay`] sends old messages again.
//!
//! Invariants
//! - At least once: a cursor moves only past messages that the consumer has accepted, or that are stored as dead
//!   letters.
//! - Groups do not wait for each other: each has its own task. Within a group, a failing message blocks only its own
//!   channel, as long as others are accepted.
//! - The journal keeps nothing for a consumer that was removed.
//! - A message is sent as it is stored at that moment, also after it has waited. A change never overtakes its message.
//!
//! Not included: the format of entries, and the destinations of messages.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod batch_sizer;
pub mod consumer;
mod cursors;
mod dead_letter_builder;
pub mod dead_letters;
mod feed;
pub mod journal;
pub mod limits;
pub mod poison_detector;
mod queue;
pub mod registry;
pub mod replay;
mod seek;
pub mod spool;
pub mod subscription;

pub use consumer::{Consumer, Failure, FailureKind, Message};
pub use journal::Journal;
pub use queue::Batch;
pub use registry::{ConsumerRegistry, Registration};
pub use replay::Replay;
pub use subscription::{BatchLimits, ConsumerConfig, DeadLetterPolicy, FeedMetrics, Lag, Subscription, TaskScope};

#[cfg(test)]
mod tests;
