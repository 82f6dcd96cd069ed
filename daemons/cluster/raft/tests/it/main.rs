//! Tests of the public interface.
#![expect(clippy::unwrap_used, reason = "a failing test stops at the unwrap")]

mod cluster;
mod crash;
mod disk_rollback;
mod loopback;
mod single_node;
mod state_machine;
mod threads;
mod unreachable_peer;
