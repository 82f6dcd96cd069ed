//! The open raft groups of this node, appends to them, and leases for message ids.

pub mod append;
mod conditions;
pub mod ids;
pub(crate) mod offline;
pub mod shards;
mod versions;

pub use shards::Shards;
