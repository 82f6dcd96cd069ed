//! Path of messages into the log: one request → checked frames → one queue per channel group → entries → responses.
//!
//! No task is started per message or request. Each open channel group has one task that builds entries from waiting
//! frames. Responses are sent from the callbacks of the raft group.

pub mod appender;
pub mod fence;
pub mod group;
mod pending;
mod queue;
mod write_gate;

pub use appender::Appender;
pub use group::ChannelGroup;
pub use write_gate::WriteGate;
