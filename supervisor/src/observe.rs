//! Observation of the node: snapshots of its state, events, logs, CPU and memory of processes, load of pools,
//! past starts, core dumps.

pub mod core_dump;
pub mod events;
pub mod load_meter;
pub mod logs;
pub mod sampler;
pub mod snapshot;
pub mod start_history;
