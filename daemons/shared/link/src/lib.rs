//! Streams for messages between the processes of a node, and between nodes.
//!
//! A **link** carries items from one sending process to one slot of a receiving pool. It guarantees:
//! - Items reach the slot's process in the order in which they were pushed.
//! - The sender keeps an item until the receiver has *settled* it, which means that its outcome would survive a crash
//!   of the receiver.
//! - After the death of a receiver, its next run gets all unsettled items again, in the original order and before new
//!   ones.
//! - An item whose [`SendRefusal`] has reached the sender is never sent again.
//!
//! Parts
//! - [`codec`], [`item`], [`record`]: the encoding. Frames are inside one `bytes` field, and are decoded without
//!   copying.
//! - [`outbox`], [`inbox`]: the two ends as state machines, without sockets and clocks.
//! - [`sender`], [`receiver`]: run the two ends over Unix sockets, with [`wk_rpc::framing`].
//! - [`crash_record`]: records the item that a receiver is handling. [`quarantine`]: stores items that have crashed a
//!   receiver twice.
//! - [`shrink_timer`]: tells the owner of a queue when to free the memory of a burst.
//!
//! Invariants
//! - A receiver confirms an item without waiting for another link, so processes cannot deadlock
//!   (`docs/internals/delivery.md` §6).
//! - Waiting items are sent as soon as fewer than two batches are in flight. Only the SENDs and RECVACKs of a gateway
//!   may wait for a timer ([`LinkSetConfig::batch_interval`]).
//! - One run of a sender never uses a position twice.
//! - A receiver gets only the kinds of items that it has announced. So an earlier release never gets an item that it
//!   cannot read.
//!
//! Two modules are built on links: [`hook_responses`] (requests whose responses come over another link), and
//! [`gateways`] (whether the connections of all gateways are known).
//!
//! Not included: business rules with timers, and the meaning of items.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod codec;
pub mod crash_record;
pub mod gateways;
pub mod hook_responses;
pub mod inbox;
pub mod item;
pub mod item_header;
pub mod outbox;
pub mod quarantine;
pub mod receiver;
pub mod record;
mod refusal;
pub mod routes;
pub mod sender;
pub mod shrink_timer;
mod token_policy;

pub use codec::DecodeError;
pub use crash_record::{CrashRecord, PreviousExit};
pub use item::{Kind, Kinds};
pub use item_header::Attempt;
pub use outbox::{Outgoing, Position, RetainUntil};
pub use quarantine::Quarantine;
pub use receiver::{Delivery, Handler, LinkServer, Peer, PeerEvent};
pub use refusal::{RefusedItem, SendRefusal};
pub use routes::ResponseValidity;
pub use sender::{LinkHooks, LinkSet, LinkSetConfig, Preamble};
pub use shrink_timer::ShrinkTimer;
pub use token_policy::{TokenPolicy, TokenRequirement};

/// First bytes of both ends of a link.
pub const PREFACE: wk_rpc::framing::Preface = *b"wk-link1";
