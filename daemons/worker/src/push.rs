//! Pool `push`: owns receivers. It sends RECVs to their connections, resends them until the RECVACK, and reports offline users.
//!
//! Modules: [`pool`] receives events, [`handle`] decides, [`out`] sends, [`cache`] holds sessions. [`recv`] builds RECVs, [`frames`] shares them
//! between connections, [`retry`] keeps them until their RECVACK. [`late`] holds items for gateways of other nodes whose links are full, [`commands`]
//! records which commands a user has confirmed.
//!
//! Invariants
//! - A Deliver (a message with its receivers) is settled only when the gateways have received all its RECVs.
//! - No Deliver is handled before the sessions of every live gateway are known, so that no online user is treated as offline.
//! - RECVs of one channel reach a connection in the order of the Delivers. A message id reaches a connection once, not counting resends.

pub mod cache;
pub mod commands;
mod edited;
mod event;
pub mod frames;
pub mod handle;
pub mod late;
pub mod left;
pub mod out;
pub mod pool;
pub mod recv;
pub mod retry;
