//! Public errors of this crate.

use std::path::PathBuf;

use crate::damage::Damage;

/// Error message of RocksDB or the system.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct EngineError(String);

impl From<rocksdb::Error> for EngineError {
    fn from(error: rocksdb::Error) -> Self {
        Self(error.into_string())
    }
}

impl From<std::io::Error> for EngineError {
    fn from(error: std::io::Error) -> Self {
        Self(wk_os::error::error_chain(&error))
    }
}

/// A database could not be opened. The daemon ends with this message, and never repairs anything silently.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The folder could not be created.
    #[error("folder {path} cannot be created")]
    CreateDir {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Damaged(Damage),
    #[error("copy the readable rows of {} to {}", from.display(), to.display())]
    Salvage {
        from: PathBuf,
        to: PathBuf,
        #[source]
        source: EngineError,
    },
    /// RocksDB refuses the database: it is locked by another process, a permission is missing, or the disk is full.
    #[error("database {path} cannot be opened")]
    Engine {
        path: PathBuf,
        #[source]
        source: EngineError,
    },
    /// Synced data cannot be read any more. Nothing is repaired: the operator has to restore the data, or to accept the
    /// loss.
    #[error("raft log in {}: {what}. Restore the folder; or, if it is lost for good, start once with \
        `storage.acceptLogLoss: {accept_token}`: messages that only the log had are gone then", dir.display())]
    LogLoss {
        dir: PathBuf,
        /// Description and position of the missing data.
        what: String,
        /// Value of [`crate::Options::accepted_loss`] that accepts this loss.
        accept_token: String,
    },
    /// The database was written by a program with another key format.
    #[error(
        "database {path} has key format {found}, this program knows {supported}: use the program that wrote it, or \
         another data folder"
    )]
    FormatMismatch {
        path: PathBuf,
        /// Version of the database.
        found: u32,
        /// Version of this program.
        supported: u32,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A read needs a damaged part of a file. Other reads and all writes still work.
    #[error(transparent)]
    Damaged(Damage),
    /// A read has failed for another reason.
    #[error("read failed")]
    Read(#[source] EngineError),
    /// A row is only on disk, or the range is too large, see [`crate::DataDb::memory_only`].
    #[error("rows cannot be read without waiting")]
    NotInMemory,
    /// A write to the write-ahead log or the memtable has failed.
    #[error("write failed")]
    Write(#[source] EngineError),
    /// A sync of the write-ahead log has failed.
    #[error("sync failed")]
    Sync(#[source] EngineError),
    /// A flush of memtables to files has failed.
    #[error("flush failed")]
    Flush(#[source] EngineError),
    /// A stored key or value does not have the expected format.
    #[error("stored {what} has an unknown shape")]
    Malformed {
        /// Kind of the data.
        what: &'static str,
    },
    /// There is no disk space for the snapshot of a group.
    #[error("{reason}")]
    DiskFull {
        /// Text for the operator.
        reason: String,
    },
    /// The log writer has stopped, after an earlier failure or at shutdown.
    #[error("log writer is stopped")]
    Stopped,
}
