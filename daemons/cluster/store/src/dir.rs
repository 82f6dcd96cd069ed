//! The files of a database, as far as they can be examined without RocksDB.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{ErrorKind, LiveFile};
use wk_os::file::{sync_dir, sync_parents};

use crate::damage::{Damage, Database};
use crate::error::OpenError;
use crate::rocksdb_options::Db;
use crate::verify::check_file;
use crate::wal::{self, CheckDepth};

/// File with the name of the manifest, which lists the table files.
pub(crate) const CURRENT: &str = "CURRENT";
pub(crate) const MANIFEST_PREFIX: &str = "MANIFEST-";
const TABLE_SUFFIX: &str = ".sst";

/// Files in a folder, sorted by name. A missing folder has none.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| !path.is_dir());
    files.sort();
    Ok(files)
}

pub(crate) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(crate) fn is_table(path: &Path) -> bool {
    file_name(path).ends_with(TABLE_SUFFIX)
}

pub(crate) fn table_path(dir: &Path, table: &LiveFile) -> PathBuf {
    dir.join(table.name.trim_start_matches('/'))
}

/// The first table file in an error message of RocksDB.
pub(crate) fn table_named_in(message: &str, dir: &Path) -> Option<PathBuf> {
    message.match_indices(TABLE_SUFFIX).find_map(|(end, _)| {
        let number = message.get(..end)?.rsplit(|c: char| !c.is_ascii_digit()).next()?;
        if number.is_empty() { None } else { Some(dir.join(format!("{number}{TABLE_SUFFIX}"))) }
    })
}

/// Whether a folder has files with rows. If it cannot be read, it may have some.
pub fn holds_data(dir: &Path) -> bool {
    list(dir).map_or(true, |files| files.iter().any(|path| has_rows(path)))
}

fn has_rows(path: &Path) -> bool {
    is_table(path) || (wal::is_wal(path) && path.metadata().is_ok_and(|file| file.len() > 0))
}

/// Removes the files that make a folder a database. Other files stay, because the folder may be the root of a disk.
///
/// # Errors
/// The folder cannot be read, or a file cannot be removed.
pub fn remove_database(dir: &Path) -> io::Result<()> {
    database_files(dir)?.iter().try_for_each(fs::remove_file)
}

/// Removes RocksDB's file `IDENTITY` if the disk cannot read it. RocksDB would refuse the database, although it writes
/// a missing one again from the manifest.
///
/// # Errors
/// The file cannot be removed.
pub fn remove_unreadable_identity(dir: &Path) -> io::Result<()> {
    let file = dir.join("IDENTITY");
    if fs::read(&file).is_err_and(|error| wk_sst::is_media_error(&error)) { fs::remove_file(file) } else { Ok(()) }
}

/// Moves the files of a database into another folder on the same disk. Repeat it after a crash.
///
/// # Errors
/// A file cannot be moved.
pub fn move_database(dir: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    database_files(dir)?.iter().try_for_each(|file| fs::rename(file, target.join(file_name(file))))?;
    [target, dir].into_iter().try_for_each(sync_dir)
}

pub(crate) fn database_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = list(dir)?;
    files.retain(|path| {
        is_table(path)
            || wal::is_wal(path)
            || file_name(path) == CURRENT
            || file_name(path).starts_with(MANIFEST_PREFIX)
    });
    Ok(files)
}

/// Prepares the folder of a database that may have to be created. Returns whether it may: RocksDB would delete all
/// table files that a new database finds.
pub(crate) fn prepare(dir: &Path) -> Result<bool, OpenError> {
    if holds_data(dir) {
        return Ok(false);
    }
    // The supervisor or a restore may have created the folders without a sync.
    let created = fs::create_dir_all(dir).and_then(|()| sync_parents(dir));
    created.map(|()| true).map_err(|source| OpenError::CreateDir { path: dir.into(), source })
}

/// The manifest that `CURRENT` names. `None`: that file is damaged.
pub(crate) fn manifest(dir: &Path) -> Option<PathBuf> {
    let text = fs::read_to_string(dir.join(CURRENT)).ok()?;
    let number = text.strip_prefix(MANIFEST_PREFIX)?.strip_suffix('\n')?;
    number.parse::<u64>().ok().map(|_| dir.join(text.trim_end()))
}

/// Whether the manifest ends within a record. RocksDB ignores that record, because a power failure may leave one.
pub(crate) fn has_torn_manifest(dir: &Path) -> bool {
    manifest(dir).is_some_and(|path| wal::check(&[path], CheckDepth::Checksums).is_ok_and(|log| log.fault.is_some()))
}

/// Table files that the manifest does not list. RocksDB deletes them when the database is opened for writing.
pub(crate) fn unlisted_tables(db: &Db) -> Vec<PathBuf> {
    let listed: Vec<PathBuf> = db.live_files().iter().flatten().map(|table| table_path(db.path(), table)).collect();
    let mut tables = list(db.path()).unwrap_or_default();
    tables.retain(|path| is_table(path) && !listed.contains(path));
    tables
}

/// Checks that all table files exist and have their sizes. With few descriptors, RocksDB opens them only for a read.
pub(crate) fn check_table_sizes(database: Database, db: &Db) -> Result<(), OpenError> {
    for table in db.live_files().unwrap_or_default() {
        let file = table_path(db.path(), &table);
        let cause = match file.metadata().map(|metadata| metadata.len()) {
            Ok(bytes) if bytes != table.size as u64 => format!("it has {bytes} of its {} bytes", table.size),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "it is missing".to_owned(),
            _ => continue,
        };
        return Err(OpenError::Damaged(Damage { database, file, cause }));
    }
    Ok(())
}

/// Whether an error says that a file is missing, or that the disk cannot read it. The binding has no error numbers.
pub(crate) fn is_failed_read(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    let is_write = ["appending", "While fsync", "While fdatasync", "While sync"].iter().any(|step| text.contains(step));
    let causes = ["No such file or directory", "Input/output error", "Bad message", "Structure needs cleaning"];
    !is_write && causes.iter().any(|cause| text.contains(cause))
}

/// Finds the file because of which RocksDB refuses a database. A failed write, missing permissions and the
/// like are no damage, although the error may name a file that is incomplete.
pub(crate) fn diagnose(database: Database, dir: &Path, error: rocksdb::Error) -> OpenError {
    if error.as_ref().contains("IO error") && !is_failed_read(&error) {
        return OpenError::Engine { path: dir.into(), source: error.into() };
    }
    match find_damaged_file(dir, &error) {
        Some((file, cause)) => OpenError::Damaged(Damage { database, file, cause }),
        None => OpenError::Engine { path: dir.into(), source: error.into() },
    }
}

/// Returns the file that explains why a database does not open, and what is wrong with it.
fn find_damaged_file(dir: &Path, error: &rocksdb::Error) -> Option<(PathBuf, String)> {
    let manifest = manifest(dir);
    let is_creation = !holds_data(dir) && manifest.is_none() && !error.as_ref().contains(CURRENT);
    if !is_creation && let Some(damage) = damage_in(&dir.join(CURRENT)) {
        return Some(damage);
    }
    if let Some(manifest) = &manifest {
        if let Some(damage) = damage_in(manifest) {
            return Some(damage);
        }
        if has_torn_manifest(dir) {
            return Some((manifest.clone(), error.to_string()));
        }
    }
    if let Some(table) = table_named_in(error.as_ref(), dir)
        && let Some(damage) = damage_in(&table)
    {
        return Some(damage);
    }
    // A column family that the manifest does not know is an invalid argument.
    if !matches!(error.kind(), ErrorKind::Corruption | ErrorKind::InvalidArgument) {
        return None;
    }
    let files = list(dir).ok()?;
    if let Some(damage) = files.iter().filter(|path| is_table(path)).find_map(|table| damage_in(table)) {
        return Some(damage);
    }
    Some((manifest?, error.to_string()))
}

/// Returns the file and what is wrong with it. `None`: it is intact, or cannot be checked.
fn damage_in(file: &Path) -> Option<(PathBuf, String)> {
    let cause = check_file(file, &mut |_| Ok(())).ok()??;
    Some((file.into(), cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_found_in_messages_of_rocksdb() {
        let named = |message| table_named_in(message, Path::new("/db"));
        let mismatch = "Corruption: block checksum mismatch: stored = 1, type = 4  in /my.sst/000012.sst offset 7";
        assert_eq!(named(mismatch), Some("/db/000012.sst".into()));
        assert_eq!(named("Corruption: bad entry in block"), None);
    }
}
