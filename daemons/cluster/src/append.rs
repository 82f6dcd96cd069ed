//! Path of messages into the log: one request → checked frames → one queue per channel group → entries → answers.
//!
//! No task is started per message or request. Each open channel group has one task that builds entries from waiting frames. Answers are sent from the
//! callbacks of the raft group.

pub mod appender;
pub mod fence;
mod gate;
pub mod group;
mod pending;
mod queue;

pub use appender::Appender;
pub use gate::Gate;
pub use group::ChannelGroup;
