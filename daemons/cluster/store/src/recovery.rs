//! Opens `raftdb` after a crash. An incomplete record at the end, as after a power failure, is removed. If any other
//! data are missing, the operator must decide what to do.
//!
//! [`crate::wal`] checks the files. This module acts on the result, and lets RocksDB replay the rest in its strictest
//! mode. RocksDB stores the size of each closed log file in its manifest, so it also refuses missing or shortened
//! files. [`crate::manifest`] finds a missing newest one. [`open_read_only`] comes to the same decisions without
//! changing a file.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{DBRecoveryMode, ErrorKind};

use crate::damage::{Damage, Database};
use crate::error::OpenError;
use crate::options::Options;
use crate::rocksdb_options::{self, Db};
use crate::wal::{self, CheckDepth, WalFault, WalPosition};
use crate::{dir, manifest};

/// Value that accepts the loss of the whole log. Other values of [`Options::accepted_loss`] name a position in the log.
pub const ACCEPT_ALL_LOSS: &str = "everything";
/// File name extension of log files that were set aside after an accepted loss. RocksDB ignores unknown names.
const DISCARDED_EXTENSION: &str = "lost";
const NEWEST_LOG_MISSING: &str = "its newest file (*.log) is missing, so it ends early";

/// Whether the folder `path` has a log, even a damaged one. An open database always has a log file.
fn has_log(path: &Path) -> bool {
    wal::files(path).is_ok_and(|files| !files.is_empty()) && (path.join(dir::CURRENT).exists() || dir::holds_data(path))
}

/// Creates the error for a log that is missing completely, or ends early at an unknown position.
pub(crate) fn missing_log_error(path: &Path, what: String) -> OpenError {
    let what = match wal::files(path).ok().and_then(|mut files| files.pop()) {
        Some(newest) => format!("{what}; its newest file is {}", dir::file_name(&newest)),
        None => what,
    };
    OpenError::LogLoss { dir: path.into(), what, accept_token: ACCEPT_ALL_LOSS.into() }
}

/// Whether the operator has accepted a loss in this folder, now or at an earlier start.
pub(crate) fn is_loss_accepted(path: &Path, options: &Options) -> bool {
    let accepted = options.accepted_loss.as_str();
    let file = accepted.split_once(':').map_or(accepted, |(file, _)| file);
    accepted == ACCEPT_ALL_LOSS || (!file.is_empty() && discarded_path(&path.join(file)).exists())
}

/// Opens an existing log as [`open`] would, but accepts no loss. An incomplete record at the end is ignored.
pub(crate) fn open_read_only(path: &Path, options: &Options) -> Result<Db, OpenError> {
    // RocksDB tracks only closed log files, so it may open a database that has lost its only one.
    if !has_log(path) {
        let what = "there is no log (*.log), although the state was written with one (is its disk mounted?)";
        return Err(missing_log_error(path, what.into()));
    }
    let files = wal::files(path).map_err(|error| io_error(path, error))?;
    let check = |depth| wal::check(&files, depth).map_err(|error| io_error(path, error));
    if let Some(position) = find_lost_end(path).map_err(|error| io_error(path, error))? {
        return Err(loss_error(path, &position, NEWEST_LOG_MISSING));
    }
    let strict = match check(CheckDepth::Framing)?.fault {
        None => Some(open_in_mode(path, options, DBRecoveryMode::AbsoluteConsistency)),
        Some(_) => None,
    };
    let opened = match strict {
        Some(Ok(db)) => Ok(db),
        strict => match (check(CheckDepth::Checksums)?.fault, strict) {
            (Some(WalFault::Damaged { position, what }), _) => {
                return Err(loss_error(path, &position, &damaged(&what)));
            }
            (None, Some(failed)) => failed,
            _ => open_in_mode(path, options, DBRecoveryMode::PointInTime),
        },
    };
    let db = opened.map_err(|error| match find_missing_wal(path, &error) {
        Ok((position, what)) => loss_error(path, &position, &what),
        Err(error) => error,
    })?;
    dir::check_table_sizes(Database::Log, &db)?;
    match find_forgotten_table(&db, || Ok(check(CheckDepth::Checksums)?.first_sequence))? {
        None => Ok(db),
        Some(table) => Err(OpenError::Damaged(Damage {
            database: Database::Log,
            file: dir::manifest(path).unwrap_or_else(|| path.into()),
            cause: format!("it is truncated, and lacks {}", dir::file_name(&table)),
        })),
    }
}

fn open_in_mode(path: &Path, options: &Options, mode: DBRecoveryMode) -> Result<Db, rocksdb::Error> {
    let mut db_options = rocksdb_options::raft_options(options, path);
    db_options.set_wal_recovery_mode(mode);
    db_options.set_track_and_verify_wals_in_manifest(true);
    Db::open_cf_descriptors_read_only(&db_options, path, rocksdb_options::raft_families(options), false)
}

/// If the newest log file is missing, returns the position up to which the others can be read.
fn find_lost_end(path: &Path) -> io::Result<Option<WalPosition>> {
    let files = if manifest::lacks_newest_log(path)? { wal::files(path)? } else { Vec::new() };
    let Some(last) = files.last() else { return Ok(None) };
    let report = wal::check(&files, CheckDepth::Checksums)?;
    let fault = report.fault.map(|(WalFault::Torn { position, .. } | WalFault::Damaged { position, .. })| position);
    let end = WalPosition { file: dir::file_name(last).to_owned(), offset: last.metadata()?.len() };
    Ok(Some(report.gap.or(fault).unwrap_or(end)))
}

/// Finds a table file that the manifest does not list, although no other file has its rows. A crash leaves unlisted
/// files too, but then the write-ahead log or the inputs of the compaction still exist.
fn find_forgotten_table(
    db: &Db,
    first_in_wal: impl FnOnce() -> Result<Option<u64>, OpenError>,
) -> Result<Option<PathBuf>, OpenError> {
    let unlisted = dir::unlisted_tables(db);
    if unlisted.is_empty() {
        return Ok(None);
    }
    let listed = db.live_files().unwrap_or_default().into_iter().map(|table| dir::table_path(db.path(), &table));
    let gap =
        listed.filter_map(|table| newest_sequence(&table)).max().unwrap_or(0) + 1..first_in_wal()?.unwrap_or(u64::MAX);
    // The inputs of a compaction that has dropped all their rows are in this gap too.
    let is_torn = dir::has_torn_manifest(db.path());
    let is_forgotten = |newest: u64| newest > db.latest_sequence_number() || (is_torn && gap.contains(&newest));
    Ok(unlisted.into_iter().find(|table| newest_sequence(table).is_some_and(is_forgotten)))
}

fn newest_sequence(table: &Path) -> Option<u64> {
    wk_sst::largest_sequence(File::open(table).ok()?).ok()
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
    } else if let Some(position) = find_lost_end(path).map_err(|error| io_error(path, error))? {
        discard_if_accepted(path, options, &position, NEWEST_LOG_MISSING)?;
        Repair::Discarded
    } else {
        repair_wal(path, options, CheckDepth::Framing)?
    };
    match open_strict(path, options, repair) {
        Err(error) if error.kind() == ErrorKind::Corruption || dir::is_failed_read(&error) => {
            match repair_wal(path, options, CheckDepth::Checksums)? {
                Repair::NotNeeded => {
                    let (position, what) = find_missing_wal(path, &error)?;
                    discard_if_accepted(path, options, &position, &what)?;
                    open_strict(path, options, Repair::Discarded).map_err(|error| engine_error(path, error))
                }
                repair => open_strict(path, options, repair).map_err(|error| engine_error(path, error)),
            }
        }
        other => other.map_err(|error| engine_error(path, error)),
    }
}

fn engine_error(path: &Path, error: rocksdb::Error) -> OpenError {
    dir::diagnose(Database::Log, path, error)
}

fn io_error(path: &Path, error: io::Error) -> OpenError {
    OpenError::Engine { path: path.into(), source: error.into() }
}

fn damaged(what: &str) -> String {
    format!("a record that was synced is damaged: {what}")
}

fn loss_error(path: &Path, position: &WalPosition, what: &str) -> OpenError {
    let what = format!("{what}, at {position}");
    let accept_token = position.to_string();
    OpenError::LogLoss { dir: path.into(), what, accept_token }
}

fn open_strict(path: &Path, options: &Options, repair: Repair) -> Result<Db, rocksdb::Error> {
    let mut db_options = rocksdb_options::raft_options(options, path);
    db_options.create_if_missing(!dir::holds_data(path));
    db_options.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    db_options.set_track_and_verify_wals_in_manifest(repair != Repair::Discarded);
    Db::open_cf_descriptors(&db_options, path, rocksdb_options::raft_families(options))
}

/// Removes an incomplete record at the end, and the parts whose loss the operator has accepted. Any other damage is an
/// error.
fn repair_wal(path: &Path, options: &Options, mut depth: CheckDepth) -> Result<Repair, OpenError> {
    let io_error = |error| io_error(path, error);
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
                discard_if_accepted(path, options, &position, &damaged(&what))?;
                repair = Repair::Discarded;
            }
        }
    }
}

/// Whether RocksDB refuses a database because a closed log file is missing or too short. Only the error text shows
/// that. If RocksDB changes the text, the database is still refused, but the loss cannot be accepted.
pub(crate) fn lacks_closed_log(path: &Path, error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Corruption && error.as_ref().contains(" WAL ") && !dir::has_torn_manifest(path)
}

/// Explains why RocksDB refuses a database although every log record is valid. `Ok`: a closed log file is missing or
/// too short, with the position and a description. `Err`: the problem is another one.
fn find_missing_wal(path: &Path, error: &rocksdb::Error) -> Result<(WalPosition, String), OpenError> {
    let io_error = |error| io_error(path, error);
    if !lacks_closed_log(path, error) {
        return Err(engine_error(path, error.clone()));
    }
    let files = wal::files(path).map_err(io_error)?;
    let Some(first) = files.first().and_then(|file| file.file_name()) else {
        return Err(missing_log_error(path, format!("its files are missing ({})", error.as_ref())));
    };
    let first = WalPosition { file: first.to_string_lossy().into_owned(), offset: 0 };
    let position = wal::check(&files, CheckDepth::Checksums).map_err(io_error)?.gap.unwrap_or(first);
    let number = error.as_ref().split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty()).unwrap_or("?");
    Ok((position, format!("{number:0>6}.log is missing or too short, so the log has a gap")))
}

/// Discards the log from `position` on, if the operator has accepted a loss at exactly this position.
fn discard_if_accepted(path: &Path, options: &Options, position: &WalPosition, what: &str) -> Result<(), OpenError> {
    if options.accepted_loss != position.to_string() {
        return Err(loss_error(path, position, what));
    }
    tracing::error!(folder = %path.display(), %position, "raft log is discarded from here on, as storage.acceptLogLoss \
        says; the files are kept as *.{DISCARDED_EXTENSION}");
    discard_from(path, position).map_err(|error| io_error(path, error))
}

/// Shortens a file to `len` bytes, and syncs it.
fn truncate(file: &Path, len: u64) -> io::Result<()> {
    let file = File::options().write(true).open(file)?;
    file.set_len(len)?;
    file.sync_all()
}

/// Renames the log files from `position` on. The newest file is renamed first, so that the next start still finds the
/// damage if this is interrupted.
fn discard_from(dir: &Path, position: &WalPosition) -> io::Result<()> {
    let damaged = dir.join(&position.file);
    let files = wal::files(dir)?;
    for file in files.iter().rev().take_while(|file| **file != damaged) {
        fs::rename(file, discarded_path(file))?;
    }
    let set_aside = discarded_path(&damaged);
    fs::rename(&damaged, &set_aside)?;
    let mut valid_prefix = io::Read::take(File::open(&set_aside)?, position.offset);
    let mut replacement = File::create(&damaged)?;
    io::copy(&mut valid_prefix, &mut replacement)?;
    replacement.sync_all()?;
    File::open(dir)?.sync_all()
}

fn discarded_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".");
    name.push(DISCARDED_EXTENSION);
    name.into()
}

#[cfg(test)]
mod tests;
