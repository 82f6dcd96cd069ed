//! `wkctl`, the command line of a node. Also contains code that the supervisor shares with it: names, tables for
//! people, names of events, the first phase of a stop (quiesce), and what systemd knows about the node.
//!
//! Most commands ask the supervisor on `control.sock` (`discovery.rs`). If systemd runs each daemon as a unit of its
//! own, they use `systemctl` (`systemd.rs`). Where there is neither, `wkctl start` runs a supervisor (`launch.rs`).
//!
//! The supervisor uses this crate, and never the other way round. The program `wkctl` is built with the supervisor, so
//! that both are installed together.

pub mod config_loading;
pub mod event_format;
pub mod graph;
pub mod installation;
pub mod limits;
pub mod logs;
mod manager;
pub mod names;
mod nodes;
pub mod paint;
pub mod programs;
pub mod quiesce;
pub mod report;
pub mod resource_usage;
pub mod start_record;
pub mod systemd_mode;

mod alerts;
mod analyze;
mod backup;
mod cli;
mod client;
mod complete;
mod conversations;
mod daemon_client;
mod discovery;
mod events;
mod failure;
mod humanize;
mod import;
mod interrupt;
mod json;
mod launch;
mod live_view;
mod locks;
mod ops;
mod plan;
mod plugins;
mod prompt;
mod reexec;
mod restore;
mod run;
mod scale;
mod screen;
mod status;
mod status_extras;
mod status_table;
mod supervisor_unit;
mod systemctl;
mod systemd;
mod time_arg;
mod traffic;
mod verify;
mod webhooks;
mod why;

pub use cli::help::COMMAND_GROUPS;
pub use cli::{Cli, GraphFormat};
pub use restore::awaits_first_start;
pub use run::main;
