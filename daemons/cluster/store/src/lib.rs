//! Storage: the only user of RocksDB.
//!
//! Each node has two databases (`storage.md`). [`RaftDb`] has the raft logs of all groups. One [`LogWriter`]
//! thread makes all writes to it, and combines the queued ones into a single synced batch. [`DataDb`] has the state
//! machines. It needs no write-ahead log, because the raft log serves that purpose: after a crash the state is that of
//! the last flush, and consensus replays the rest.
//!
//! Parts: [`keys`] (pure: every key of both databases), [`DataDb`] and [`RaftDb`] (blocking calls, each a memtable
//! insert or a point read), [`LogWriter`] (one thread, which calls back when an item is written), [`DatabaseFiles`]
//! (checks all checksums), [`salvage()`] (copies what is readable).
//!
//! Invariants:
//! - the rows of one `Batch` become visible and durable together, across column families (atomic flush);
//! - log items of one group reach the disk in the order in which they were queued, votes included;
//! - a callback gets `Ok` only after the data are on disk;
//! - each log batch is synced before the next is written, so a power failure can only leave the last one incomplete.
//!   Any other damage prevents the database from opening ([`OpenError::LogLoss`]);
//! - no database is created in a folder with rows, and a read-only database changes no file;
//! - a damaged file is reported to [`Options::on_damage`] before any error about it is returned;
//! - after the first failed write or sync of the log nothing more is written, and the fatal handler ends the process.
//!
//! Absent on purpose: knowledge of raft (entries and votes are opaque bytes here), the format of rows (the state
//! machines define it), retries of failed writes (a failed sync may have dropped dirty pages).

mod batch;
mod cf;
mod change_counters;
mod damage;
mod datadb;
mod dir;
mod error;
mod fault;
mod index_gc;
pub mod keys;
pub mod limits;
mod log;
mod manifest;
mod memory_log;
mod options;
mod raftdb;
mod recovery;
mod rocksdb_options;
mod salvage;
mod verify;
mod wal;
mod writer;
mod zero_fill;

pub use batch::Batch;
pub use cf::Cf;
pub use change_counters::ListKind;
pub use damage::{Damage, DamageHandler, Database};
pub use datadb::{DataDb, DataStats, Direction, GroupRows, ScanStep, StagedSnapshot, can_hard_link};
pub use dir::{holds_data, move_database, remove_database, remove_unreadable_identity};
pub use error::{EngineError, OpenError, StoreError};
pub use fault::{FaultInjector, IoPoint, NoFaults};
pub use keys::{ChannelNumber, GroupId};
pub use log::{Durability, LogBackend, LogBounds, LogCallback, LogItem, LogWrite, MetaTag};
pub use memory_log::MemoryLog;
pub use options::Options;
pub use raftdb::{LogStats, RaftDb};
pub use recovery::ACCEPT_ALL_LOSS;
pub use salvage::{LostFile, salvage};
pub use verify::{DatabaseFiles, Throttle, check_file};
pub use writer::{FatalHandler, LogWriter, SubmitError, WriterOptions, WriterStats, abort_process};
pub use zero_fill::ZeroFillReader;

// A shell that was prepared for tests must not build slow programs for a release or a benchmark.
#[cfg(not(debug_assertions))]
const _: () = if let Some(quick) = option_env!("ROCKSDB_QUICK") {
    assert!(quick.is_empty(), "optimised programs need the optimised RocksDB: run eval \"$(scripts/rocksdb)\"");
};
