//! Imports the data of an original WuKongIM v2 (`docs/moving-in.md`). The import reads the HTTP routes of the old server, which stays in service.
//!
//! | Part | Purpose |
//! |---|---|
//! | [`service`] | starts and stops runs, and reports their progress |
//! | [`look`], [`address`] | the address that the operator has typed, and its first check |
//! | [`run`] | runs the phases in order; [`saved`] stores the state, so that a run continues after a restart |
//! | [`people`], [`channels`] with [`lists`], [`messages`] with [`transfer`], [`check`] | the phases |
//! | [`news`], [`changes`] | a later run, which reads only changes |
//! | [`source`] with [`turns`], [`answers`], [`record`] | requests to the old server, and its answers |
//! | [`ours`], [`prints`], [`progress`] | access to this node, fingerprints of imported data, progress for the operator |
//!
//! Invariants
//! - Every step is idempotent, so a run can continue after any crash.
//! - Data that has not changed on the old server since the last run is not touched here.
//! - Memory depends on the size of pages, plus 20 bytes for each user and channel.

mod address;
mod answers;
mod changes;
mod channels;
mod check;
pub mod limits;
mod lists;
mod look;
mod messages;
mod news;
mod ours;
mod people;
mod prints;
mod progress;
mod record;
mod retention;
mod run;
mod saved;
mod service;
mod source;
mod transfer;
mod turns;
#[cfg(test)]
#[path = "../../business/src/world.rs"]
pub mod world;

pub use check::Shown;
pub use service::{ImportParts, Imports};
