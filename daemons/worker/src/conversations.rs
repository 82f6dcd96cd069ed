//! Creates and removes conversations (the entries in a user's list of chats). The owner of a channel does this after
//! changes of member lists, and with the first message.
//!
//! [`list_change`] and [`rules`] decide which conversations change. [`pending_updates`] applies changes of lists one
//! after the other, each with the conversations that follow from it. [`rebuild`] creates and repairs those of older
//! versions. [`cluster`] has the reads and writes that they share.
//!
//! Invariants
//! - A change of a list is stored in one batch with a record of the conversation changes that follow from it. These
//!   changes are *pending* until they are written. So a crash loses no conversation.
//! - Pending conversation changes of a bucket are made before its next list change, also by a new owner. So a user's
//!   join and leave are always applied in their order.
//!
//! Deliberately absent: conversations that users change themselves, by reading or deleting. The api writes these.

pub mod cluster;
pub mod list_change;
pub mod pending_updates;
pub mod rebuild;
pub mod rules;

#[cfg(test)]
mod tests;
