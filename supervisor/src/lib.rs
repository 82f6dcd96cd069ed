//! Starts, watches, restarts and stops the daemons of one node.
//!
//! Threads: the *engine* (main thread, current-thread runtime) owns the [`process_table::ProcessTable`] and every fork,
//! pidfd, timer and health watch. The *control* thread serves `control.sock` and `node.sock` from published snapshots.
//! It sends commands to the engine through one bounded queue, so that no client can block the engine.
//!
//! Invariants: [`process_table`] makes all decisions, and other modules carry them out. Each instance has at most one
//! live process. Signals are sent through a pidfd, so that they never reach another process. The only exception is the
//! process group of a child that is not reaped yet, which is signalled by its id. Children do not write their output
//! into a pipe to the supervisor, so neither can block the other.
//!
//! This crate deliberately has no consensus, storage or message handling.

pub mod check;
pub mod config;
pub mod config_diff;
pub mod console;
pub mod control;
mod dirs;
mod disk_wait;
pub mod early_stop;
pub mod engine;
pub mod error;
pub mod init;
pub mod limits;
pub mod listeners;
pub mod metrics;
pub mod node_dirs;
pub mod observe;
pub mod os;
mod output_queue;
pub mod panic;
pub mod process_table;
pub mod roles;
mod sandbox;
pub mod service;
pub mod spec;
mod state_file;
mod store_links;
pub mod systemd;
pub mod takeover;
