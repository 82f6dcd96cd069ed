//! Leases for message ids: they decide which process may create which ids (`docs/internals/replication.md` §6).
//!
//! [`LaneTable`] assigns the leases and does no I/O. [`IdService`] stores each lease on disk before a process gets it.

mod lanes;
pub mod recovery;
mod service;

pub use lanes::{LaneTable, LeaseRequest};
pub use service::IdService;
