//! Business logic of the api. It checks a request and decides which data to read or write. It knows neither routes nor
//! pages, and reaches the rest of the node through [`node::Node`].
//!
//! | Part | What is there |
//! |---|---|
//! | [`sending`], [`channels`], [`users`], … | the logic of each request: what it reads and writes |
//! | [`dto`], [`error`] | requests and responses |
//! | [`node`] | the rest of the node: cluster, owners, processes |
//! | [`operators`], [`audit_log`], [`audit_actions`] | who may do what, and who did what |
//! | [`erasures`] | erases users, one after the other |
//! | [`config`], [`limits`], [`metrics`] | shared by all crates of the api |
//! | [`infra`] | memory budget, thread pool, locks, state files, text functions |

pub mod access;
pub mod audit_actions;
pub mod audit_log;
pub mod channel_log;
pub mod channels;
pub mod client_info;
pub mod cluster;
pub mod config;
pub mod connections;
pub mod conversations;
#[cfg(any(test, feature = "test-util"))]
pub mod direct_node;
pub mod dto;
pub mod edits;
pub mod erasure_steps;
pub mod erasures;
pub mod error;
pub mod events;
pub mod extras;
pub mod fault_injection;
pub mod history;
pub mod history_start;
pub mod infra;
pub mod limits;
pub mod locks;
pub mod message_ids;
pub mod message_lookup;
pub mod metrics;
pub mod node;
pub mod offline_commands;
pub mod operators;
pub mod plugins;
pub mod reactions;
pub mod restrictions;
pub mod retention;
pub mod search;
pub mod sending;
pub mod sync_commands;
pub mod system_accounts;
pub mod tags;
pub mod users;
pub mod varz;
