//! Observation of the node: events, logs, CPU and memory of processes, times of a start.

pub mod events;
pub mod logs;
pub mod sampler;
pub mod start_history;
pub mod timing;
