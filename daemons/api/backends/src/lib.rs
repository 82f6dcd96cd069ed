//! Calls from the server to the customer's backend.
//!
//! - [`webhook`] sends events.
//! - [`hooks`] asks the backend whether a message may be sent.
//! - [`datasource`] reads system accounts, and the settings and members of channels.
//! - [`endpoints`] lets operators inspect and manage webhooks.

pub mod datasource;
pub mod endpoints;
pub mod hooks;
pub mod limits;
mod misspelled;
pub mod webhook;
