//! Pool `push`: owns receivers. It sends RECVs to their connections, resends them until the RECVACK, and reports
//! offline users.
//!
//! Modules: [`executor`] receives events, [`handler`] decides, [`output`] sends, [`sessions`] holds sessions. [`recv`]
//! builds RECVs, [`frames`] shares them between connections, [`retry`] keeps them until their RECVACK. [`backlog`]
//! holds items for gateways of other nodes whose links are full, [`command_acks`] records which commands a user has
//! confirmed.
//!
//! Invariants
//! - A Deliver (a message with its receivers) is settled only when the gateways have received all its RECVs.
//! - No Deliver is handled before the sessions of every live gateway are known, so that no online user is treated as
//!   offline.
//! - RECVs of one channel reach a connection in the order of the Delivers. A message id reaches a connection once, not
//!   counting resends.

pub mod backlog;
pub mod command_acks;
mod counters;
mod edit_events;
mod event;
pub mod executor;
pub mod frames;
pub mod handler;
pub mod job_id;
pub mod missed;
pub mod output;
pub mod recv;
pub mod retry;
pub mod sessions;
