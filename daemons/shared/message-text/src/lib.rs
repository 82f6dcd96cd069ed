//! Reads and searches the content of messages (`docs/reference/semantics.md` §7.6 and §14): the texts of a [`Payload`]
//! and its [`Mentions`], [`fold`]ing, and the [`Words`] of a query with the positions of their matches.
//!
//! There is no I/O, no tokenizer and no dictionary. A word matches at any position, so scripts without spaces work like
//! all others.

mod characters;
mod folding;
mod mentions;
mod payload;
mod query;

pub use folding::{fold, fold_into};
pub use mentions::{Mentions, RECALL_TYPE, is_recall, is_recall_payload};
pub use payload::{Payload, json_string};
pub use query::{QUERY_BYTES_MAX, QueryError, Words};
