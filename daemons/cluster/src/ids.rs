//! Leases for message ids: they decide which process may create which ids (`docs/cluster-internals.md` §6).
//!
//! [`LaneTable`] assigns the leases and does no I/O. [`IdService`] stores each lease on disk before a process gets it.

mod lanes;
mod newest_id;
pub mod recovery;
mod service;

pub use lanes::{LaneTable, LeaseRequest};
pub use newest_id::{NewestIdTracker, scan_newest_id};
pub use service::IdService;
