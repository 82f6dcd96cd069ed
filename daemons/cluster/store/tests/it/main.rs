//! Tests the storage crate through its public API.
#![expect(clippy::unwrap_used, reason = "a failing test stops at the unwrap")]

mod damage;
mod data_db;
mod faults;
mod log;
mod writer;
