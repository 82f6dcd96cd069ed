//! Takes over processes, sockets and settings from an earlier supervisor that died or was replaced, and ends leftover
//! processes.

pub mod adopt;
pub mod drain;
pub mod idle_supervisor;
pub mod last_config;
pub mod overrides;
pub mod predecessor;
pub mod process_registry;
pub mod reap;
pub mod reexec;
pub mod stray_processes;
