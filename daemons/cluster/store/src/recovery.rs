//! Opens `raftdb` after a crash. An incomplete record at the end, as after a power failure, is removed. If any other
//! data are missing, the operator must decide what to do.
//!
//! [`crate::wal`] checks the files. This module acts on the result, and lets RocksDB replay the rest in its strictest
//! mode. RocksDB stores the size of each closed log file in its manifest, so it also refuses missing or shortened
//! files.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{DBRecoveryMode, ErrorKind};

use crate::error::OpenError;
use crate::options::Options;
use crate::rocksdb_options::{self, Db};
use crate::wal::{self, CheckDepth, WalFault, WalPosition};

/// Value that accepts the loss of the whole log. Other values of [`Options::accepted_loss`] name a position in the log.
const ACCEPT_ALL_LOSS: &str = "everything";
/// File name extension of log files that were set aside after an accepted loss. RocksDB ignores unknown names.
const DISCARDED_EXTENSION: &str = "lost";

/// Whether the folder `path` has a log. An open database always has a log file.
pub(crate) fn has_log(path: &Path) -> bool {
    path.join("CURRENT").exists() && wal::files(path).is_ok_and(|files| !files.is_empty())
}

/// Creates the error for a log that is missing completely, or ends early at an unknown position.
pub(crate) fn missing_log_error(path: &Path, what: String) -> OpenError {
    OpenError::LogLoss { folder: path.into(), what, accept_token: ACCEPT_ALL_LOSS.into() }
}

/// Whether the operator has accepted a loss in this folder, now or at an earlier start.
pub(crate) fn is_loss_accepted(path: &Path, options: &Options) -> bool {
    let accepted = options.accepted_loss.as_str();
    let file = accepted.split_once(':').map_or(accepted, |(file, _)| file);
    accepted == ACCEPT_ALL_LOSS || (!file.is_empty() && discarded_path(&path.join(file)).exists())
}

/// Changes that were made to the files before opening them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    NotNeeded,
    /// An incomplete record at the end was removed.
    Truncated,
    /// The operator has accepted a loss, so the files do not match the manifest any more.
    Discarded,
}

pub(crate) fn open(path: &Path, options: &Options) -> Result<Db, OpenError> {
    let repair = if options.accepted_loss == ACCEPT_ALL_LOSS {
        Repair::Discarded
    } else {
        repair_wal(path, options, CheckDepth::Framing)?
    };
    match open_strict(path, options, repair) {
        Err(error) if error.kind() == ErrorKind::Corruption => {
            match repair_wal(path, options, CheckDepth::Checksums)? {
                Repair::NotNeeded => open_after_missing_wal(path, options, &error),
                repair => open_strict(path, options, repair).map_err(|error| engine_error(path, error)),
            }
        }
        other => other.map_err(|error| engine_error(path, error)),
    }
}

fn engine_error(path: &Path, error: rocksdb::Error) -> OpenError {
    OpenError::Engine { path: path.into(), source: error.into() }
}

fn open_strict(path: &Path, options: &Options, repair: Repair) -> Result<Db, rocksdb::Error> {
    let mut db_options = rocksdb_options::raft_options(options, path);
    db_options.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    db_options.set_track_and_verify_wals_in_manifest(repair != Repair::Discarded);
    Db::open_cf_descriptors(&db_options, path, rocksdb_options::raft_families())
}

/// Removes an incomplete record at the end, and the parts whose loss the operator has accepted. Any other damage is an
/// error.
fn repair_wal(path: &Path, options: &Options, mut depth: CheckDepth) -> Result<Repair, OpenError> {
    let io_error = |error: io::Error| OpenError::Engine { path: path.into(), source: error.into() };
    let mut repair = Repair::NotNeeded;
    loop {
        let files = match wal::files(path) {
            Ok(files) => files,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(repair),
            Err(error) => return Err(io_error(error)),
        };
        match wal::check(&files, depth).map_err(io_error)?.fault {
            None => return Ok(repair),
            // A problem found by the quick check is confirmed by the thorough one.
            Some(_) if depth == CheckDepth::Framing => depth = CheckDepth::Checksums,
            Some(WalFault::Torn { position, bytes }) => {
                tracing::warn!(folder = %path.display(), %position, bytes,
                    "raft log ends in a torn record, as after a power cut: truncated, it was not acknowledged");
                truncate(&path.join(&position.file), position.offset).map_err(io_error)?;
                repair = Repair::Truncated;
            }
            Some(WalFault::Damaged { position, what }) => {
                discard_if_accepted(path, options, position, format!("a record that was synced is damaged: {what}"))?;
                repair = Repair::Discarded;
            }
        }
    }
}

/// Handles a database that RocksDB calls corrupt although every log record is valid: a closed log file is missing or
/// too short, or the problem is not in the log.
fn open_after_missing_wal(path: &Path, options: &Options, error: &rocksdb::Error) -> Result<Db, OpenError> {
    let io_error = |error: io::Error| OpenError::Engine { path: path.into(), source: error.into() };
    // Only the error text shows that a log file is the problem. If RocksDB changes the text, the database is still
    // refused, but the loss cannot be accepted.
    if !error.as_ref().contains("WAL") {
        return Err(engine_error(path, error.clone()));
    }
    let files = wal::files(path).map_err(io_error)?;
    let Some(first) = files.first().and_then(|file| file.file_name()) else {
        return Err(missing_log_error(path, format!("its files are missing ({})", error.as_ref())));
    };
    let first = WalPosition { file: first.to_string_lossy().into_owned(), offset: 0 };
    let position = wal::check(&files, CheckDepth::Checksums).map_err(io_error)?.gap.unwrap_or(first);
    discard_if_accepted(
        path,
        options,
        position,
        format!("what was stored before this position is missing ({})", error.as_ref()),
    )?;
    open_strict(path, options, Repair::Discarded).map_err(|error| engine_error(path, error))
}

/// Discards the log from `position` on, if the operator has accepted a loss at exactly this position.
fn discard_if_accepted(path: &Path, options: &Options, position: WalPosition, what: String) -> Result<(), OpenError> {
    if options.accepted_loss != position.to_string() {
        let accept_token = position.to_string();
        return Err(OpenError::LogLoss { folder: path.into(), what: format!("{what}, at {position}"), accept_token });
    }
    tracing::error!(folder = %path.display(), %position, "raft log is discarded from here on, as storage.acceptLogLoss \
        says; the files are kept as *.{DISCARDED_EXTENSION}");
    discard_from(path, &position).map_err(|error| OpenError::Engine { path: path.into(), source: error.into() })
}

/// Shortens a file to `len` bytes, and syncs it.
fn truncate(file: &Path, len: u64) -> io::Result<()> {
    let file = File::options().write(true).open(file)?;
    file.set_len(len)?;
    file.sync_all()
}

/// Renames the log files from `position` on. The newest file is renamed first, so that the next start still finds the
/// damage if this is interrupted.
fn discard_from(folder: &Path, position: &WalPosition) -> io::Result<()> {
    let damaged = folder.join(&position.file);
    let files = wal::files(folder)?;
    for file in files.iter().rev().take_while(|file| **file != damaged) {
        fs::rename(file, discarded_path(file))?;
    }
    let set_aside = discarded_path(&damaged);
    fs::rename(&damaged, &set_aside)?;
    let mut valid_prefix = io::Read::take(File::open(&set_aside)?, position.offset);
    let mut replacement = File::create(&damaged)?;
    io::copy(&mut valid_prefix, &mut replacement)?;
    replacement.sync_all()?;
    File::open(folder)?.sync_all()
}

fn discarded_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".");
    name.push(DISCARDED_EXTENSION);
    name.into()
}

#[cfg(test)]
mod tests;
