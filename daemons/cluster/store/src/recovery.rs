//! Opens `raftdb` after a crash. An incomplete record at the end, as after a power failure, is removed. If any other data are missing, the operator
//! must decide what to do.
//!
//! [`crate::wal`] checks the files. This module acts on the result, and lets RocksDB replay the rest in its strictest mode. RocksDB stores the size
//! of each closed log file in its manifest, so it also refuses missing or shortened files.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{DBRecoveryMode, ErrorKind};

use crate::engine::{self, Db};
use crate::error::OpenError;
use crate::options::Options;
use crate::wal::{self, Fault, LogPlace, Look};

/// Value that accepts the loss of the whole log. Other values of [`Options::accepted_loss`] name a position in the log.
const EVERYTHING: &str = "everything";
/// File name extension of log files that were set aside after an accepted loss. RocksDB ignores unknown names.
const GIVEN_UP: &str = "lost";

/// Whether the folder `path` has a log. An open database always has a log file.
pub(crate) fn has_log(path: &Path) -> bool {
    path.join("CURRENT").exists() && wal::files(path).is_ok_and(|files| !files.is_empty())
}

/// Creates the error for a log that is missing completely, or ends early at an unknown position.
pub(crate) fn missing(path: &Path, what: String) -> OpenError {
    OpenError::Loss { folder: path.into(), what, accept: EVERYTHING.into() }
}

/// Whether the operator has accepted a loss in this folder, now or at an earlier start.
pub(crate) fn loss_accepted(path: &Path, options: &Options) -> bool {
    let accepted = options.accepted_loss.as_str();
    let file = accepted.split_once(':').map_or(accepted, |(file, _)| file);
    accepted == EVERYTHING || (!file.is_empty() && given_up(&path.join(file)).exists())
}

/// Changes that were made to the files before opening them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mended {
    Nothing,
    /// An incomplete record at the end was removed.
    Cut,
    /// The operator has accepted a loss, so the files do not match the manifest any more.
    GivenUp,
}

pub(crate) fn open(path: &Path, options: &Options) -> Result<Db, OpenError> {
    let mended = if options.accepted_loss == EVERYTHING { Mended::GivenUp } else { mend(path, options, Look::Frames)? };
    match open_strict(path, options, mended) {
        Err(error) if error.kind() == ErrorKind::Corruption => match mend(path, options, Look::Sums)? {
            Mended::Nothing => without_missing(path, options, &error),
            mended => open_strict(path, options, mended).map_err(|error| refused(path, error)),
        },
        other => other.map_err(|error| refused(path, error)),
    }
}

fn refused(path: &Path, error: rocksdb::Error) -> OpenError {
    OpenError::Engine { path: path.into(), source: error.into() }
}

fn open_strict(path: &Path, options: &Options, mended: Mended) -> Result<Db, rocksdb::Error> {
    let mut db = engine::raft_options(options, path);
    db.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    db.set_track_and_verify_wals_in_manifest(mended != Mended::GivenUp);
    Db::open_cf_descriptors(&db, path, engine::raft_families())
}

/// Removes an incomplete record at the end, and the parts whose loss the operator has accepted. Any other damage is an error.
fn mend(path: &Path, options: &Options, mut look: Look) -> Result<Mended, OpenError> {
    let io = |error: io::Error| OpenError::Engine { path: path.into(), source: error.into() };
    let mut mended = Mended::Nothing;
    loop {
        let files = match wal::files(path) {
            Ok(files) => files,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(mended),
            Err(error) => return Err(io(error)),
        };
        match wal::look(&files, look).map_err(io)?.fault {
            None => return Ok(mended),
            // A problem found by the quick check is confirmed by the thorough one.
            Some(_) if look == Look::Frames => look = Look::Sums,
            Some(Fault::Torn { place, bytes }) => {
                tracing::warn!(folder = %path.display(), %place, bytes, "raft log ends in a torn record, as after a power cut: cut off, it was not acknowledged");
                cut(&path.join(&place.file), place.offset).map_err(io)?;
                mended = Mended::Cut;
            }
            Some(Fault::Damaged { place, what }) => {
                accept(path, options, place, format!("a record that was synced is damaged: {what}"))?;
                mended = Mended::GivenUp;
            }
        }
    }
}

/// Handles a database that RocksDB calls corrupt although every log record is valid: a closed log file is missing or too short, or the problem is not
/// in the log.
fn without_missing(path: &Path, options: &Options, error: &rocksdb::Error) -> Result<Db, OpenError> {
    let io = |error: io::Error| OpenError::Engine { path: path.into(), source: error.into() };
    // Only the error text shows that a log file is the problem. If RocksDB changes the text, the database is still refused, but the loss cannot be
    // accepted.
    if !error.as_ref().contains("WAL") {
        return Err(refused(path, error.clone()));
    }
    let files = wal::files(path).map_err(io)?;
    let Some(first) = files.first().and_then(|file| file.file_name()) else {
        return Err(missing(path, format!("its files are missing ({})", error.as_ref())));
    };
    let first = LogPlace { file: first.to_string_lossy().into_owned(), offset: 0 };
    let place = wal::look(&files, Look::Sums).map_err(io)?.gap.unwrap_or(first);
    accept(path, options, place, format!("what was stored before this place is missing ({})", error.as_ref()))?;
    open_strict(path, options, Mended::GivenUp).map_err(|error| refused(path, error))
}

/// Discards the log from `place` on, if the operator has accepted a loss at exactly this position.
fn accept(path: &Path, options: &Options, place: LogPlace, what: String) -> Result<(), OpenError> {
    if options.accepted_loss != place.to_string() {
        let accept = place.to_string();
        return Err(OpenError::Loss { folder: path.into(), what: format!("{what}, at {place}"), accept });
    }
    tracing::error!(folder = %path.display(), %place, "raft log is given up from here on, as storage.acceptLogLoss says; the files are kept as *.{GIVEN_UP}");
    give_up(path, &place).map_err(|error| OpenError::Engine { path: path.into(), source: error.into() })
}

/// Shortens a file to `at` bytes, and syncs it.
fn cut(file: &Path, at: u64) -> io::Result<()> {
    let file = File::options().write(true).open(file)?;
    file.set_len(at)?;
    file.sync_all()
}

/// Renames the log files from `place` on. The newest file is renamed first, so that the next start still finds the damage if this is interrupted.
fn give_up(folder: &Path, place: &LogPlace) -> io::Result<()> {
    let damaged = folder.join(&place.file);
    let files = wal::files(folder)?;
    for file in files.iter().rev().take_while(|file| **file != damaged) {
        fs::rename(file, given_up(file))?;
    }
    let kept = given_up(&damaged);
    fs::rename(&damaged, &kept)?;
    let mut whole = io::Read::take(File::open(&kept)?, place.offset);
    let mut start = File::create(&damaged)?;
    io::copy(&mut whole, &mut start)?;
    start.sync_all()?;
    File::open(folder)?.sync_all()
}

fn given_up(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".");
    name.push(GIVEN_UP);
    name.into()
}

#[cfg(test)]
mod tests;
