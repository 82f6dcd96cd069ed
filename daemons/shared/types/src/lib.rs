//! Identifiers, buckets and limits that several processes share.
//!
//! This crate has no I/O, async code, clocks or randomness. Everything here is a value or a pure function, so every
//! process computes the same owner, the same internal channel id and the same limits from the same input.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod bucket;
pub mod channel;
mod crash_cause;
pub mod demo;
pub mod exit;
pub mod features;
pub mod hash;
pub mod history_start;
pub mod ids;
pub mod instance;
mod json_dialect;
pub mod limits;
pub mod message_ids;
pub mod permission;
mod range;
pub mod reason;
pub mod sync_filter;
pub mod unit_status;
pub mod visitors;

pub use bucket::{BUCKETS, Bucket, owner_slot};
pub use channel::{ChannelKey, ChannelType, DeviceFlag, DeviceLevel, SYSTEM_UID};
pub use crash_cause::CrashCause;
pub use exit::Exit;
pub use ids::{ConnId, Incarnation, MessageId, MessageSeq, NodeId, ProcessAddr};
pub use instance::{Daemon, InstanceName, Pool};
pub use json_dialect::JsonDialect;
pub use message_ids::{IdGenerator, IdLease};
pub use range::OutOfRange;
pub use reason::Reason;
