//! Cluster daemon: message log, metadata, message ids.
//!
//! Parts:
//! - requests: `rpc` (streams of requests), `append` (messages into the log), `ids` (message ids), `routing` (read
//!   barriers, and the way of writes to their leaders);
//! - state: `channel` and `shard` (deterministic state machines, and reads of their rows), `browse` (searches and
//!   lists);
//! - maintenance: `retention` (removes messages over a limit, and frees their disk space), `backup`, `integrity` (finds
//!   and repairs damaged files), `salvage` (saves what is readable);
//! - nodes: `node` (identity, node group, members, bucket table, opening of groups, first start after a restore),
//!   `peer` (other nodes);
//! - process: `engine` (all parts together), `service` (start and stop), `table_host` (the node table under native
//!   systemd units).
//!
//! The crate `wk-raft` implements consensus, and the crate `wk-store` wraps RocksDB.
//!
//! Invariants:
//! - an acknowledged write is in the synced log of a quorum, and applied here;
//! - a read sees everything that any node had acknowledged when the read arrived;
//! - applying an entry does not depend on a clock, on randomness, on the order of a hash map, or on how entries are
//!   batched;
//! - the channels of one request are independent of each other;
//! - no task is started per message. Every queue has a bound, a defined behaviour at the bound, and a counter;
//! - a failed write or sync ends the process;
//! - a start that is refused changes no stored data, and a read of damaged data is an error.
//!
//! Absent on purpose: permission rules (channel workers have them), and retries after an unknown outcome (only callers
//! know whether a repetition is safe).

pub mod append;
pub mod apply_metrics;
pub mod backup;
pub mod browse;
pub mod channel;
mod components;
pub mod config;
pub mod engine;
pub mod error;
pub mod fault;
pub mod flush;
pub mod group;
mod health_report;
pub mod ids;
pub mod integrity;
pub mod limits;
pub mod maintenance;
pub mod memory;
pub mod metrics;
pub mod node;
pub mod peer;
pub mod read_pool;
pub mod response;
pub mod retention;
pub mod routing;
pub mod rpc;
pub mod salvage;
pub mod service;
pub mod serving_node;
pub mod shard;
pub mod table_host;
mod time_format;
