//! Business logic of the api. It checks a request and decides which data to read or write. It knows neither routes nor pages, and reaches the rest
//! of the node through [`node::Node`].
//!
//! | Part | What is there |
//! |---|---|
//! | [`sending`], [`channels`], [`users`], … | the logic of each request: what it reads and writes |
//! | [`dto`], [`error`] | requests and answers |
//! | [`node`] | the rest of the node: cluster, owners, processes |
//! | [`operators`], [`ledger`], [`actions`] | who may do what, and who did what |
//! | [`erasures`] | erases people, one after the other |
//! | [`config`], [`limits`], [`metrics`], [`threads`], [`room`] | shared by all crates of the api |

pub mod access;
pub mod accounts;
pub mod actions;
pub mod bars;
pub mod beginnings;
pub mod changes;
pub mod channels;
pub mod client;
pub mod cluster;
pub mod commands;
pub mod config;
pub mod connections;
pub mod conversations;
pub mod dto;
pub mod erase;
pub mod erasures;
pub mod error;
pub mod events;
pub mod fault;
pub mod history;
pub mod ids;
pub mod ledger;
pub mod limits;
pub mod messages;
pub mod metrics;
pub mod node;
pub mod operators;
pub mod plugins;
pub mod retention;
pub mod room;
pub mod saved;
pub mod sending;
pub mod tags;
pub mod text;
pub mod threads;
pub mod users;
pub mod variables;
#[cfg(test)]
pub mod world;

// The tests of several crates include `world.rs`, so that file refers to this crate as `wk_business`.
#[cfg(test)]
extern crate self as wk_business;
