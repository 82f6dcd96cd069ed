//! gRPC and plain frames over Unix sockets: dialling, serving, peer checks, the node table.
//!
//! All processes of a node use this crate to talk to each other, so that window sizes, frame sizes and peer checks are
//! the same everywhere.
//!
//! Not included: TCP (only the cluster daemon talks to other nodes, with TLS), retries of gRPC calls (only the caller
//! knows whether a retry is safe), and the items of messages (crate `wk-link`).

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod client;
pub mod dial;
mod epochs;
pub mod framing;
pub mod http;
pub mod limits;
pub mod local_daemon;
pub mod message_ids;
pub mod requests;
pub mod serve;
pub mod socket;
pub mod status;
pub mod table;

pub use client::{CallError, ClusterClock, ClusterDataClient, Op};
pub use dial::{DialError, dial, dial_lazy};
pub use epochs::EpochAcker;
pub use http::ApiHttpClient;
pub use local_daemon::LocalDaemon;
pub use message_ids::{IdAllocator, IdSource};
pub use requests::ClusterRequest;
pub use serve::{RawHandler, ServeOptions, serve, serve_incoming};
pub use socket::Socket;
pub use table::{InstanceRow, NodeTableWatch, RowState, Table};
