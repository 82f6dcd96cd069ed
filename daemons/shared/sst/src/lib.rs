//! Checks the block checksums of RocksDB's table files (`*.sst`), without linking RocksDB.
//!
//! RocksDB checks a block only when it reads it. [`check`] reads all blocks of one file, for the scrub, for backups and
//! for `wkctl restore --check`. [`copy_readable`] makes the intact blocks of a damaged file readable again.
//!
//! A table file is a sequence of blocks and a footer, each with a checksum. The footer locates the *metaindex*, which
//! locates the properties, the filter and the index. The index locates the data blocks. Index and filter may be divided
//! into partitions. Source: RocksDB `table/format.cc` and `table/block_based/block_builder.cc`.
//!
//! Invariant: a file counts as damaged only if a checksum or the magic number is wrong, or the device cannot read it.
//! If intact blocks cannot be decoded, the error is [`TableError::Unsupported`].
//!
//! Absent on purpose: keys and values, and all options that no release uses. The tests are in `wk-store`, which can
//! write table files.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod block;
mod error;
mod table;

pub use block::read_varint;
pub use error::TableError;
pub use table::{check, copy_readable, largest_sequence};
pub use wk_os::error::is_media_error;
