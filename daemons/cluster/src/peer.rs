//! Connections to other nodes of the cluster, and the traffic on them (`docs/cluster.md` §13).
//!
//! Parts:
//! - [`frame`]: frames as bytes; [`secure`]: encryption; [`hello`]: handshake, which admits only nodes of this cluster;
//! - [`raft`]: client side of consensus; [`serve`]: server side; [`copy`]: copies of groups;
//! - [`tunnel`]: connections to processes on other nodes; [`processes`]: lists of these processes;
//! - [`links`]: the thread and the shared state; [`dial`]: outgoing connections; [`door`]: incoming connections; [`join`]: joining a cluster;
//! - pure decisions: [`state`] (reachability of nodes), [`places`] (their addresses), [`alike`] (differing settings);
//! - [`twin`]: two machines with the same node number.
//!
//! Everything except the tunnels runs on one thread, which is separate from requests and raft groups, so that they never delay a heartbeat. A single
//! node starts none of this.
//!
//! Invariants:
//! - nothing but the handshake is read from a connection before its other side has authenticated itself;
//! - a new connection from a node first closes the older connection from that node;
//! - each copy of a group has its own connection, so it never delays a heartbeat.

mod alike;
mod copy;
mod dial;
mod door;
mod frame;
pub mod hello;
pub mod join;
pub mod links;
mod places;
pub mod processes;
mod raft;
#[cfg(test)]
mod recorded;
mod secure;
mod serve;
pub mod state;
pub mod tunnel;
mod twin;

pub use alike::Told;
pub use links::{Desk, Links, Neighbour, Settings};
pub use processes::Processes;
pub use state::{Seen, State};
pub use tunnel::Far;
