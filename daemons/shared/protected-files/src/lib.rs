//! Checksums for the *protected files*: operators, secrets, the audit log, erasures and plugin settings
//! (`docs/internals/storage.md` §7).
//!
//! A deliberate write goes through this crate, which also writes `.<name>.sum`. So any process can tell such a write
//! from damage: the owner before it uses or replicates a file, and the cluster daemon for the status and for backups.
//!
//! Invariants:
//! - a file and its checksum change together, under a [`Lock`] of their folder;
//! - a crash between the two looks like damage, so the change, which was not acknowledged, is undone by the repair.
//!
//! Absent on purpose: repairs (`wk-file-replication` makes them from the raft log), and new kinds of files. New state
//! belongs in ordinary rows. All functions block.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod checksum;
mod dir;
mod format;
mod protected_file;

pub use checksum::Checksum;
pub use dir::{API, DIRS, DamagedFile, PLUGIN_HOST, ProtectedDir, check_interval};
pub use format::Format;
pub use protected_file::{Inspection, Lock, State, extend_checksum, inspect, read, replace};
