//! Streams: messages whose text arrives piece by piece in events (`docs/reference/semantics.md` §12).
//!
//! [`state`] applies events, [`payload`] parses their JSON, [`event_data`] encodes them for clients. [`active_stream`]
//! is one stream in memory, [`handler`] holds all of them. [`save_queue`] decides when they are saved, [`store`] reads
//! them, [`executor`] carries out the decisions. [`completion`] writes the text of a stream that ends into its message.
//!
//! Invariants
//! - An event is settled when the cluster has stored everything that it changed. The stored state records the last
//!   event of each api process. So if an api repeats an event to the next owner of the channel, the event is not
//!   applied twice.
//! - Deltas (pieces of text) are sent to clients at once. Other events are sent after they are saved. Clients get all
//!   events in order.
//! - Each save has the next revision of its stream, and the cluster refuses any other. So a late save of a former owner
//!   overwrites nothing.
//!
//! If the api dies, the worker saves the text at once. If the worker dies, the links repeat the unsettled events to the
//! next one, which completes the stored text and does not push these events again.

mod active_stream;
pub mod completion;
mod event_data;
mod executor;
pub mod handler;
mod payload;
mod save_queue;
mod state;
pub mod store;

#[cfg(test)]
mod tests;
