//! Simulated clusters under faults.

mod availability;
mod seeds;
