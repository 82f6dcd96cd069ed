//! Workers of the event pools `user`, `channel` and `push`. One program runs them all; each pool has a folder with the
//! same modules.
//!
//! # Structure
//! - **In**: links ([`wk_link::LinkServer`]) and control calls ([`rpc`]) put events into a pool's [`inbox`].
//! - **Decide**: [`user::handler`], [`channel::handler`], [`push::handler`] are pure: no sockets, clocks or randomness
//!   (key agreement excepted).
//! - **Out**: the `output` module of a pool sends items and settles received ones. Calls to the cluster are futures of
//!   the pool's one task ([`event_loop`]).
//!
//! # Invariants
//! - One task per pool takes everything from the inbox, decides, and sends one lookup and one append request for all of
//!   it. There is no task, lock or timer per message.
//! - An item is *settled* (confirmed to its sender as done) only when its outcome would survive a crash of this
//!   process. Unsettled items are replayed after a restart.
//! - All state can be rebuilt: sessions come from the gateways, rows and log from the cluster.
//!
//! # Deliberately absent
//! Durable state of users and channels, client sockets, consensus.

pub mod cache;
pub mod changes;
pub mod channel;
pub mod clock;
pub mod cluster_client;
pub mod config;
pub mod conversations;
pub mod event_loop;
pub mod fault;
pub mod gateways;
pub mod inbox;
pub mod lazy_links;
pub mod limits;
pub mod lookups;
pub mod metrics;
mod moves;
pub mod notices;
pub mod peers;
pub mod plugin_host;
pub mod push;
pub mod row_versions;
pub mod rpc;
pub mod service;
pub mod state;
pub mod types;
pub mod user;
