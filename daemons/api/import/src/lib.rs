//! Imports the data of an original WuKongIM v2 (`migration.md`). The import reads the HTTP routes of the old
//! server, which stays in service.
//!
//! | Part | Purpose |
//! |---|---|
//! | [`service`] | starts and stops runs, and reports their progress |
//! | [`probe`], [`address`] | the address that the operator has typed, and its first check |
//! | [`run`] | runs the phases in order; [`checkpoint`] stores the state, so that a run continues after a restart |
//! | [`users`], [`channels`] with [`list_replay`], [`messages`] with [`transfer`], [`verify`] | the phases |
//! | [`incremental`], [`metadata_log`] | a later run, which reads only changes |
//! | [`source`] with [`concurrency`], [`responses`], [`convert`] | requests to the old server, and its responses |
//! | [`target`], [`fingerprints`], [`progress`] | access to this node, fingerprints of imported data, progress for the operator |
//!
//! Invariants
//! - Every step is idempotent, so a run can continue after any crash.
//! - Data that has not changed on the old server since the last run is not touched here.
//! - Memory depends on the size of pages, plus 20 bytes for each user and channel.

mod address;
mod channels;
mod checkpoint;
mod concurrency;
mod convert;
mod fingerprints;
mod incremental;
pub mod limits;
mod list_replay;
mod memberships;
mod messages;
mod metadata_log;
mod probe;
mod progress;
mod responses;
mod retention;
mod run;
mod service;
mod source;
mod target;
mod transfer;
mod users;
mod verify;

pub use service::{ImportDeps, ImportService};
pub use verify::ConversationReader;
