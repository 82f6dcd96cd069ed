//! The three pools over real links and sockets, with a simulated gateway and cluster.

#![expect(clippy::unwrap_used, reason = "a test ends where something it needs is missing")]

mod chat;
mod fake_gateway;
mod node;
mod restarts;
mod stream_end;
