//! `wkctl`, the command line of a node. Also contains code that the supervisor shares with it: names, tables for
//! people, names of events, the first phase of a stop (quiesce), and what systemd knows about the node.
//!
//! `discovery.rs` finds the node and its state, and `run.rs` chooses from that who carries out a command: the
//! supervisor on `control.sock`, `systemctl` (`systemd.rs`), or `wkctl` itself (`launch.rs`, `unsupervised.rs`,
//! `log_dir.rs`).
//!
//! The supervisor uses this crate, and never the other way round. The program `wkctl` is built with the supervisor, so
//! that both are installed together.

pub mod config_file;
pub mod config_loading;
pub mod crash_report;
pub mod daemon_sockets;
pub mod discovery;
pub mod event_file;
pub mod event_format;
pub mod graph;
pub mod installation;
pub mod limits;
pub mod log_files;
pub mod logs;
mod manager;
pub mod marker;
pub mod names;
mod nodes;
pub mod paint;
pub mod programs;
pub mod quiesce;
pub mod report;
pub mod resource_usage;
pub mod saved_config;
pub mod start_record;
pub mod systemd_mode;

mod alerts;
mod analyze;
mod backup;
mod caller_variables;
mod check;
mod cli;
mod client;
mod complete;
mod conversations;
mod daemon_client;
mod events;
mod failure;
mod humanize;
mod import;
mod interrupt;
mod json;
mod launch;
mod live_view;
mod locks;
mod log_dir;
mod ops;
mod plan;
mod plugins;
mod prompt;
mod reexec;
mod restore;
mod run;
mod scale;
mod screen;
mod settings;
mod status;
mod status_extras;
mod status_table;
mod supervisor_unit;
mod systemctl;
mod systemd;
mod time_arg;
mod traffic;
mod unsupervised;
mod verify;
mod webhooks;
mod why;

pub use cli::help::COMMAND_GROUPS;
pub use cli::{Cli, GraphFormat};
pub use restore::{awaits_first_start, stop_advice_for};
pub use run::main;
