//! Pool `user`: owns uids. It handles CONNECT, kicks and presence, decrypts SENDs, and caches the rows of users. The
//! cluster stores a user's info as a channel with the uid as its id and type 1.
//!
//! Modules: [`executor`] receives events, [`handler`] decides, [`output`] sends, [`cache`] holds rows and presence.
//! `connect`, [`login`], [`kick`], [`rate_limit`], [`send`], [`forward`] and [`lookup`] each make one kind of decision.
//! [`refused_logins`] and [`logouts`] are for operators. [`online_reporter`] tells backends which users went online or
//! offline. With [`online_file`] and [`recovery`], that also works when this worker and a gateway crash together.
//!
//! Invariants
//! - A CONNECT is settled only when presence knows the connection and the gateway has its CONNACK.
//! - Items of one uid are handled in the order in which they came, also when rows must be fetched first.
//! - After a crash, backends are told which connections have ended before any new connection is accepted.
//! - No login and no online query is answered before the sessions of every live gateway are known. A sign-out that
//!   comes earlier is repeated then.

pub mod cache;
mod connect;
mod counters;
pub mod executor;
pub mod forward;
pub mod handler;
pub mod kick;
pub mod login;
pub mod logouts;
pub mod lookup;
pub mod online_file;
pub mod online_replica;
pub mod online_reporter;
pub mod output;
pub mod parking;
pub mod rate_limit;
pub mod recovery;
pub mod refused_logins;
pub mod send;
