//! Utilities for all programs: clocks, backoff, atomic files, error texts, and the resources of the machine.
//!
//! Not included: async code, logging, and anything that is specific to messaging (crate `wk-types`).

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod backoff;
pub mod cgroup;
pub mod clock;
pub mod disk;
pub mod error;
pub mod file;
pub mod memory;
