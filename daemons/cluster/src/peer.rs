//! Connections to other nodes of the cluster, and the traffic on them (`docs/cluster-internals.md` §13).
//!
//! Parts:
//! - [`frame`]: frames as bytes; [`tls`]: encryption; [`handshake`]: accepts only nodes of this cluster;
//! - [`client`]: client side of consensus; [`server`]: server side; [`snapshot`]: snapshots of groups;
//! - [`forwarding`]: read barriers and forwarded writes;
//! - [`tunnel`]: connections to processes on other nodes; [`processes`]: lists of these processes;
//! - [`links`]: the thread and the shared state; [`dialer`]: outgoing connections; [`acceptor`]: incoming connections;
//!   [`join`]: joining a cluster;
//! - pure decisions: [`tracker`] (reachability of nodes), [`address_book`] (their addresses), [`shared_settings`]
//!   (differing settings);
//! - [`duplicate_node`]: two machines with the same node id.
//!
//! Everything except the tunnels runs on one thread, which is separate from requests and raft groups, so that they
//! never delay a heartbeat. A single node starts none of this.
//!
//! Invariants:
//! - nothing but the handshake is read from a connection before its other side has authenticated itself;
//! - a new connection from a node first closes the older connection from that node;
//! - each snapshot has its own connection, so it never delays a heartbeat;
//! - a node that is marked as down can write to no shard: its appends, vote requests and forwarded writes are refused.

mod acceptor;
mod address_book;
mod backup;
mod client;
#[cfg(test)]
mod compat_tests;
mod config;
mod dialer;
mod duplicate_node;
mod forwarding;
mod frame;
pub mod handshake;
pub mod join;
pub mod links;
pub mod processes;
mod server;
mod shared_settings;
mod snapshot;
mod tls;
pub mod tracker;
pub mod tunnel;

pub use backup::BackupConn;
pub use config::PeerConfig;
pub use forwarding::{ForwardHandler, PeerCalls};
pub use links::{LinkSettings, PeerAddress, PeerHandler, PeerLinks};
pub use processes::ProcessDirectory;
pub use shared_settings::ReportedMismatches;
pub use tracker::{PeerStatus, PeerTracker};
pub use tunnel::RemoteProcessId;
