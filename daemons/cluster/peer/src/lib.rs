//! Connections to other nodes of the cluster, and the traffic on them (`docs/internals/replication.md` §13).
//!
//! Each line uses only the lines below it:
//! - [`join`]: joining a cluster;
//! - [`links`]: the port, the connections, and the requests on them;
//! - [`tracker`]: reachability of nodes; [`processes`]: their processes; [`shared_settings`]: differing settings;
//! - [`round_trip`]: latency of a link; [`tunnel_faults`]: tunnels that do not open; [`relay`]: members and states for
//!   a node with faulty links;
//! - [`handshake`]: accepts only nodes of this cluster; [`frame`]: frames as bytes;
//! - [`tls`]: encryption; [`identity`]: the ids of this node and of its cluster.
//!
//! Everything except the tunnels runs on one thread, which is separate from requests and raft groups, so that they
//! never delay a heartbeat. A single node starts none of this.
//!
//! Invariants:
//! - nothing but the handshake is read from a connection before its other side has authenticated itself;
//! - a new connection from a node first closes the older connection from that node;
//! - each snapshot has its own connection, so it never delays a heartbeat;
//! - a node that is marked as down gets no write of its workers into a shard ([`fence`]).

mod backup;
#[cfg(test)]
mod compat_tests;
mod config;
pub mod cpu_delay;
pub mod fence;
mod frame;
pub mod handshake;
pub mod identity;
pub mod join;
pub mod limits;
pub mod links;
mod process_problems;
pub mod processes;
mod relay;
pub mod round_trip;
mod shared_settings;
mod tls;
pub mod tracker;
mod tunnel_faults;

pub use backup::BackupConn;
pub use config::PeerConfig;
pub use identity::{DataLock, Identity, IdentityError};
pub use links::forwarding::{ForwardHandler, PeerCalls};
pub use links::probe::PeerCluster;
pub use links::tunnel::RemoteProcessId;
pub use links::{LinkSettings, PeerAddress, PeerHandler, PeerLinks};
pub use processes::ProcessDirectory;
pub use shared_settings::ReportedMismatches;
pub use tracker::{PeerStatus, PeerTracker};
pub use tunnel_faults::{TunnelFailure, TunnelStage};
