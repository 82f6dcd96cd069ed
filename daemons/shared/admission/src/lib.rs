//! Admission control for messages, at the places where they enter a node: each reactor of the gateway, and the api.
//!
//! Normally every message is admitted. When responses are late and the backlog keeps growing, the node is overloaded
//! (`detector`). [`Admission`] then limits the messages in flight to a *window*, which is as large as the node can
//! answer within a target delay. It refuses the rest, beginning with the senders that have the highest rates.
//!
//! Not included: I/O, clocks, locks and queues. Times are monotonic ms, and a message is never made to wait.

#![warn(missing_docs)]

mod admission;
mod detector;
mod in_flight;
mod limits;
mod sender_rate;
mod status;

pub use admission::Admission;
pub use status::ShedStatus;
