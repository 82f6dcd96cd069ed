//! `wkctl`, the command line of a node. Also contains code that the supervisor shares with it: names, tables for people, names of events,
//! the first phase of a stop (quiesce), and what systemd knows about the node.
//!
//! Most commands ask the supervisor on `control.sock` (`find.rs`). If systemd runs each daemon as a unit of its own, they use `systemctl`
//! (`systemd.rs`).
//!
//! The supervisor uses this crate, and never the other way round. The program `wkctl` is built with the supervisor, so that both are
//! installed together.

pub mod graph;
pub mod installed;
pub mod limits;
pub mod logs;
mod manager;
pub mod names;
mod nodes;
pub mod paint;
pub mod quiesce;
pub mod report;
pub mod sets;
pub mod usage;
pub mod words;

mod alerts;
mod analyze;
mod backup;
mod beside;
mod cli;
mod complete;
mod conversations;
mod daemon;
mod events;
mod failure;
mod find;
mod import;
mod json;
mod live;
mod moment;
mod ops;
mod patient;
mod plan;
mod plugins;
mod reexec;
mod restore;
mod run;
mod scale;
mod screen;
mod service;
mod status;
mod systemctl;
mod systemd;
mod table;
mod text;
mod traffic;
mod webhooks;
mod why;

pub use cli::{Cli, GraphFormat};
pub use restore::awaits_first_start;
pub use run::main;
