//! Manages backups in a folder: names them, finds the newest full one, and deletes old ones. Other files are never
//! touched.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use wk_backup::{Manifest, ReadError, Reader, total_size};
use wk_types::Exit;

use super::partial_file::{PARTIAL_SUFFIX, io_failure, remove_abandoned};
use crate::failure::Failure;

/// Pattern for the names of backups. `0` stands for any digit. Sorted by name, backups are in the order of their times.
const FILE_NAME_PATTERN: &str = "wukongim-0000-00-00T000000.000Z.tar";

/// Backup on the disk, with its manifest.
#[derive(Debug, Clone)]
pub(crate) struct BackupFile {
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) manifest: Manifest,
}

/// Creates a folder and its parents. Calls `sync` for each folder with a new entry, so that a power cut keeps it.
pub(super) fn create(dir: &Path, sync: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing_count = dir.ancestors().take_while(|path| !path.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    dir.ancestors().skip(1).take(missing_count).try_for_each(sync)
}

/// Name for a backup of this time, in UTC.
pub(super) fn file_name(now_ms: u64) -> String {
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(now_ms)).to_string();
    format!("wukongim-{}.tar", time.replace(':', ""))
}

fn is_backup_name(name: &str) -> bool {
    let matches_pattern =
        |(pattern, actual): (u8, u8)| if pattern == b'0' { actual.is_ascii_digit() } else { pattern == actual };
    name.len() == FILE_NAME_PATTERN.len() && FILE_NAME_PATTERN.bytes().zip(name.bytes()).all(matches_pattern)
}

/// Reads the manifest of a backup. `None`: the file does not have the size that follows from the manifest.
pub(crate) fn read_backup(path: &Path) -> Result<Option<BackupFile>, ReadError> {
    read_backup_from(File::open(path), path)
}

/// Like [`read_backup`], for an open file.
pub(super) fn read_backup_from(file: io::Result<File>, path: &Path) -> Result<Option<BackupFile>, ReadError> {
    let read_error = |source| ReadError::Read { name: path.display().to_string(), offset: 0, source };
    let file = file.map_err(read_error)?;
    let bytes = file.metadata().map_err(read_error)?.len();
    let manifest = Reader::new(file)?.manifest().clone();
    let is_complete = total_size(&manifest).map_err(read_error)? == bytes;
    Ok(is_complete.then(|| BackupFile { path: path.to_owned(), bytes, manifest }))
}

/// Complete backups in a folder, newest first. Those of a rescue do not count, and are never deleted.
fn list_backups(dir: &Path) -> io::Result<Vec<BackupFile>> {
    let mut found: Vec<BackupFile> = fs::read_dir(dir)?
        .flatten()
        .filter(is_backup_file)
        .filter_map(|entry| read_backup(&entry.path()).ok()?)
        .filter(|backup| !backup.manifest.is_rescue())
        .collect();
    found.sort_by_key(|backup| std::cmp::Reverse(backup.manifest.created_at_ms));
    Ok(found)
}

fn is_backup_file(entry: &fs::DirEntry) -> bool {
    entry.file_name().to_str().is_some_and(is_backup_name) && entry.file_type().is_ok_and(|kind| kind.is_file())
}

/// Finds the full backup for `--since`. If `path` is a folder, this is the newest one of the node in it.
pub(super) fn find_full_backup(path: &Path, node: u32) -> Result<BackupFile, Failure> {
    let is_own = |backup: &BackupFile| u32::from(backup.manifest.node) == node;
    if path.is_dir() {
        let found = list_backups(path)
            .map_err(|err| io_failure(path, &err))?
            .into_iter()
            .find(|backup| is_own(backup) && backup.manifest.base.is_none());
        return found.ok_or_else(|| {
            usage_failure(format!("{} has no full backup of this node yet: make one without --since", path.display()))
        });
    }
    let display_path = path.display();
    match read_backup(path) {
        Ok(Some(backup)) if backup.manifest.is_rescue() => {
            Err(usage_failure(format!("{display_path} is marked as damaged or unconfirmed: make a new full backup")))
        }
        Ok(Some(backup)) if !is_own(&backup) => {
            Err(usage_failure(format!("{display_path} is a backup of another node: make a full backup of this node")))
        }
        Ok(Some(backup)) if backup.manifest.base.is_none() => Ok(backup),
        Ok(Some(_)) => Err(usage_failure(format!(
            "{display_path} is an incremental backup: name the full backup that it is based on"
        ))),
        Ok(None) => Err(Failure::new(
            Exit::Incomplete,
            format!("{display_path} is truncated or damaged: make a new full backup"),
        )),
        Err(ReadError::Read { source, .. }) => Err(io_failure(path, &source)),
        Err(err) => Err(usage_failure(format!("{display_path}: {err}"))),
    }
}

fn usage_failure(text: String) -> Failure {
    Failure::new(Exit::Usage, text)
}

/// Deletes incomplete files of killed runs.
pub(super) fn remove_partial_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_name().to_str().and_then(|name| name.strip_suffix(PARTIAL_SUFFIX)).is_some_and(is_backup_name) {
            remove_abandoned(&entry.path())?;
        }
    }
    Ok(())
}

/// Deletes incomplete files of killed runs. Then deletes old backups of the same node as `newest`, so that
/// `keep_count` are left. Returns the deleted backups.
pub(super) fn prune(dir: &Path, newest: &Path, keep_count: Option<u32>) -> Result<Vec<PathBuf>, Failure> {
    remove_partial_files(dir).map_err(|err| delete_failure(newest, dir, &err))?;
    let Some(keep_count) = keep_count else { return Ok(Vec::new()) };
    let found = list_backups(dir).map_err(|err| delete_failure(newest, dir, &err))?;
    let origin = |backup: &BackupFile| (backup.manifest.cluster.clone(), backup.manifest.node);
    let Some(own) = found.iter().find(|backup| backup.path == newest).map(origin) else { return Ok(Vec::new()) };
    let mut backups: Vec<BackupFile> = found.into_iter().filter(|backup| origin(backup) == own).collect();
    // Put the new backup first, so that it is kept. An earlier one may have a later time, if the clock was ahead.
    backups.sort_by_key(|backup| backup.path != newest);
    let expired = select_expired(&backups, usize::try_from(keep_count).unwrap_or(usize::MAX));
    for path in &expired {
        fs::remove_file(path).map_err(|err| delete_failure(newest, path, &err))?;
    }
    Ok(expired)
}

fn delete_failure(newest: &Path, path: &Path, err: &io::Error) -> Failure {
    let text =
        format!("{} is complete, but an older one could not be deleted: {}: {err}", newest.display(), path.display());
    Failure::new(Exit::Incomplete, text)
}

/// Selects the backups to delete, so that `keep_count` are left. `backups`: newest first. A full backup also stays
/// while one of the kept increments needs it. An increment whose full backup is gone does not count.
fn select_expired(backups: &[BackupFile], keep_count: usize) -> Vec<PathBuf> {
    let has_full_backup = |created_at_ms: u64| {
        backups.iter().any(|backup| backup.manifest.created_at_ms == created_at_ms && base_time_ms(backup).is_none())
    };
    let retained: Vec<&BackupFile> =
        backups.iter().filter(|backup| base_time_ms(backup).is_none_or(has_full_backup)).take(keep_count).collect();
    if retained.len() != keep_count {
        return Vec::new();
    }
    let Some(oldest_ms) = retained.iter().map(|backup| backup.manifest.created_at_ms).min() else { return Vec::new() };
    let is_needed = |created_at_ms: u64| retained.iter().any(|backup| base_time_ms(backup) == Some(created_at_ms));
    let expired = backups
        .iter()
        .filter(|backup| backup.manifest.created_at_ms < oldest_ms && !is_needed(backup.manifest.created_at_ms));
    expired.map(|backup| backup.path.clone()).collect()
}

fn base_time_ms(backup: &BackupFile) -> Option<u64> {
    backup.manifest.base.as_ref().map(|base| base.created_at_ms)
}

#[cfg(test)]
mod tests {
    use wk_backup::{BaseBackup, FORMAT_VERSION, Writer};

    use super::*;

    fn write_backup(dir: &Path, cluster_id: &str, created_at_ms: u64, since: Option<u64>) -> PathBuf {
        let since = since.map(|created_at_ms| BaseBackup { created_at_ms, files: Vec::new() });
        let manifest = Manifest {
            format: FORMAT_VERSION,
            cluster: cluster_id.to_owned(),
            created_at_ms,
            base: since,
            ..Manifest::default()
        };
        let path = dir.join(file_name(created_at_ms));
        Writer::new(File::create(&path).unwrap(), manifest).unwrap().finish().unwrap();
        path
    }

    fn file_names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn new_folders_are_synced_into_their_parents() {
        let dir = tempfile::tempdir().unwrap();
        let mut synced = Vec::new();
        let sync = |path: &Path| {
            synced.push(path.to_owned());
            Ok(())
        };
        create(&dir.path().join("a/b/"), sync).unwrap();
        assert_eq!(synced, [dir.path().join("a"), dir.path().to_owned()]);
    }

    #[test]
    fn names_sort_by_time() {
        assert_eq!(file_name(1_700_000_000_123), "wukongim-2023-11-14T221320.123Z.tar");
        assert!(is_backup_name(&file_name(0)));
        assert!(file_name(999) < file_name(1_000));
        assert!(file_name(1_000) < file_name(u64::from(u32::MAX) * 1_000));
        for other in [
            "wukongim-my own.tar",
            "wukongim-2023-11-14T221320.123Z.tar.gz",
            "wukongim-2023-11-14T221320.123Z.zip",
            "x",
        ] {
            assert!(!is_backup_name(other), "{other}");
        }
    }

    #[test]
    fn prune_deletes_oldest_and_keeps_foreign_files() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let others = ["wukongim-old.tar", "notes.txt", "wukongim-2001-01-01T000000.000Z.tar", "a.part"];
        others.iter().for_each(|name| fs::write(dir.join(name), "mine").unwrap());
        let other_cluster = write_backup(dir, "other", 1, None);
        let backups: Vec<PathBuf> = (2..6).map(|day| write_backup(dir, "c", day, None)).collect();
        let partial = dir.join(format!("{}.part", file_name(7)));
        fs::write(&partial, "half").unwrap();

        assert_eq!(prune(dir, &backups[3], Some(2)).unwrap(), [backups[1].clone(), backups[0].clone()]);
        let mut expected: Vec<String> = others.map(str::to_owned).into();
        expected.extend(
            [&other_cluster, &backups[2], &backups[3]]
                .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()),
        );
        expected.sort();
        assert_eq!(file_names(dir), expected);
        assert!(prune(dir, &backups[3], Some(2)).unwrap().is_empty());
    }

    #[test]
    fn prune_keeps_newest_despite_future_timestamps() {
        let dir = tempfile::tempdir().unwrap();
        let [ahead, old, new] = [900, 1, 2].map(|time_ms| write_backup(dir.path(), "c", time_ms, None));
        assert!(prune(dir.path(), &new, Some(3)).unwrap().is_empty());
        assert_eq!(prune(dir.path(), &new, Some(2)).unwrap(), [old]);
        assert!(prune(dir.path(), &new, Some(1)).unwrap().is_empty());
        assert!(ahead.exists());
        assert!(new.exists());
    }

    #[test]
    fn prune_keeps_base_of_retained_increment() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let [old, full, new, newer] = [(1, None), (2, None), (3, Some(2)), (4, Some(2))]
            .map(|(time_ms, since)| write_backup(dir, "c", time_ms, since));
        assert_eq!(prune(dir, &newer, Some(1)).unwrap(), [new, old]);
        assert_eq!(super::find_full_backup(dir, 0).unwrap().path, full);
        assert!(super::find_full_backup(&newer, 0).unwrap_err().message.contains("full backup"));
        fs::remove_file(&full).unwrap();
        let next = write_backup(dir, "c", 5, None);
        assert!(prune(dir, &next, Some(2)).unwrap().is_empty(), "an orphaned increment does not count as kept");
        assert_eq!(prune(dir, &next, Some(1)).unwrap(), [newer]);
    }

    #[test]
    fn truncated_backup_is_not_counted() {
        let dir = tempfile::tempdir().unwrap();
        let backups: Vec<PathBuf> = (1..4).map(|day| write_backup(dir.path(), "c", day, None)).collect();
        File::options().write(true).open(&backups[1]).unwrap().set_len(1_000).unwrap();
        assert!(prune(dir.path(), &backups[2], Some(2)).unwrap().is_empty());
        assert_eq!(super::find_full_backup(&backups[1], 0).unwrap_err().code, Exit::Incomplete.code());
        assert_eq!(super::find_full_backup(&dir.path().join("none"), 0).unwrap_err().code, Exit::Usage.code());
    }
}
