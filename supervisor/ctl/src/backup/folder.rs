//! Manages backups in a folder: names them, finds the newest full one, and deletes old ones. Other files are never touched.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use wk_backup::{Manifest, ReadError, Reader, whole_size};
use wk_types::Exit;

use super::part::{PART, clear, wrong};
use crate::failure::Failure;

/// Pattern for the names of backups. `0` stands for any digit. Sorted by name, backups are in the order of their times.
const NAME: &str = "wukongim-0000-00-00T000000.000Z.tar";

/// Backup on the disk, with its manifest.
#[derive(Debug, Clone)]
pub(crate) struct Backup {
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) manifest: Manifest,
}

/// Name for a backup of this time, in UTC.
pub(super) fn name(now_ms: u64) -> String {
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(now_ms)).to_string();
    format!("wukongim-{}.tar", time.replace(':', ""))
}

fn is_ours(name: &str) -> bool {
    let fits = |(known, there): (u8, u8)| if known == b'0' { there.is_ascii_digit() } else { known == there };
    name.len() == NAME.len() && NAME.bytes().zip(name.bytes()).all(fits)
}

/// Reads the manifest of a backup. `None`: the file does not have the size that follows from the manifest.
pub(crate) fn read(path: &Path) -> Result<Option<Backup>, ReadError> {
    read_from(File::open(path), path)
}

/// Like [`read`], for an open file.
pub(super) fn read_from(file: io::Result<File>, path: &Path) -> Result<Option<Backup>, ReadError> {
    let failed = |source| ReadError::Read { name: path.display().to_string(), at: 0, source };
    let file = file.map_err(failed)?;
    let bytes = file.metadata().map_err(failed)?.len();
    let manifest = Reader::new(file)?.manifest().clone();
    let whole = whole_size(&manifest).map_err(failed)? == bytes;
    Ok(whole.then(|| Backup { path: path.to_owned(), bytes, manifest }))
}

/// Complete backups in a folder, newest first.
fn list(folder: &Path) -> io::Result<Vec<Backup>> {
    let ours = |entry: &fs::DirEntry| entry.file_name().to_str().is_some_and(is_ours) && entry.file_type().is_ok_and(|kind| kind.is_file());
    let mut found: Vec<Backup> = fs::read_dir(folder)?.flatten().filter(ours).filter_map(|entry| read(&entry.path()).ok()?).collect();
    found.sort_by_key(|backup| std::cmp::Reverse(backup.manifest.moment_ms));
    Ok(found)
}

/// Finds the full backup for `--since`. If `path` is a folder, this is the newest one in it.
pub(super) fn full(path: &Path) -> Result<Backup, Failure> {
    let usage = |text: String| Failure::new(Exit::Usage, text);
    if path.is_dir() {
        let found = list(path).map_err(|err| wrong(path, &err))?.into_iter().find(|backup| backup.manifest.since.is_none());
        return found.ok_or_else(|| usage(format!("{} has no full backup yet: make one without --since", path.display())));
    }
    let shown = path.display();
    match read(path) {
        Ok(Some(backup)) if backup.manifest.since.is_none() => Ok(backup),
        Ok(Some(_)) => Err(usage(format!("{shown} is an incremental backup: name the full backup that it is based on"))),
        Ok(None) => Err(Failure::new(Exit::Incomplete, format!("{shown} is cut or damaged: make a new full backup"))),
        Err(ReadError::Read { source, .. }) => Err(wrong(path, &source)),
        Err(err) => Err(usage(format!("{shown}: {err}"))),
    }
}

/// Deletes incomplete files of killed runs.
pub(super) fn tidy(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)?.flatten() {
        if entry.file_name().to_str().and_then(|name| name.strip_suffix(PART)).is_some_and(is_ours) {
            clear(&entry.path())?;
        }
    }
    Ok(())
}

/// Deletes incomplete files of killed runs. Then deletes old backups of the same cluster as `newest`, so that `keep` are left. Returns the
/// deleted backups.
pub(super) fn thin(folder: &Path, newest: &Path, keep: Option<u32>) -> Result<Vec<PathBuf>, Failure> {
    let failed = |path: &Path, err: &io::Error| {
        let text = format!("{} is whole, but an older one could not be deleted: {}: {err}", newest.display(), path.display());
        Failure::new(Exit::Incomplete, text)
    };
    tidy(folder).map_err(|err| failed(folder, &err))?;
    let Some(keep) = keep else { return Ok(Vec::new()) };
    let found = list(folder).map_err(|err| failed(folder, &err))?;
    let Some(cluster) = found.iter().find(|backup| backup.path == newest).map(|backup| backup.manifest.cluster.clone()) else {
        return Ok(Vec::new());
    };
    let mut own: Vec<Backup> = found.into_iter().filter(|backup| backup.manifest.cluster == cluster).collect();
    // Put the new backup first, so that it is kept. An earlier one may have a later time, if the clock was ahead.
    own.sort_by_key(|backup| backup.path != newest);
    let gone = surplus(&own, usize::try_from(keep).unwrap_or(usize::MAX));
    for path in &gone {
        fs::remove_file(path).map_err(|err| failed(path, &err))?;
    }
    Ok(gone)
}

/// Selects the backups to delete, so that `keep` are left. `own`: newest first. A full backup also stays while one of the kept increments needs it.
/// An increment whose full backup is gone does not count.
fn surplus(own: &[Backup], keep: usize) -> Vec<PathBuf> {
    let needs = |backup: &Backup| backup.manifest.since.as_ref().map(|since| since.moment_ms);
    let is_full = |moment_ms: u64| own.iter().any(|backup| backup.manifest.moment_ms == moment_ms && needs(backup).is_none());
    let usable: Vec<&Backup> = own.iter().filter(|backup| needs(backup).is_none_or(is_full)).take(keep).collect();
    let oldest_ms = usable.iter().map(|backup| backup.manifest.moment_ms).min();
    let Some(oldest_ms) = oldest_ms.filter(|_| usable.len() == keep) else { return Vec::new() };
    let needed = |moment_ms: u64| usable.iter().any(|backup| needs(backup) == Some(moment_ms));
    let old = own.iter().filter(|backup| backup.manifest.moment_ms < oldest_ms && !needed(backup.manifest.moment_ms));
    old.map(|backup| backup.path.clone()).collect()
}

#[cfg(test)]
mod tests {
    use wk_backup::{FORMAT, Since, Writer};

    use super::*;

    fn write(folder: &Path, cluster: &str, moment_ms: u64, since: Option<u64>) -> PathBuf {
        let since = since.map(|moment_ms| Since { moment_ms, files: Vec::new() });
        let manifest = Manifest { format: FORMAT, cluster: cluster.to_owned(), moment_ms, since, ..Manifest::default() };
        let path = folder.join(name(moment_ms));
        Writer::new(File::create(&path).unwrap(), manifest).unwrap().finish().unwrap();
        path
    }

    fn left(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn names_sort_by_time() {
        assert_eq!(name(1_700_000_000_123), "wukongim-2023-11-14T221320.123Z.tar");
        assert!(is_ours(&name(0)) && name(999) < name(1_000) && name(1_000) < name(u64::from(u32::MAX) * 1_000));
        for other in ["wukongim-my own.tar", "wukongim-2023-11-14T221320.123Z.tar.gz", "wukongim-2023-11-14T221320.123Z.zip", "x"] {
            assert!(!is_ours(other), "{other}");
        }
    }

    #[test]
    fn the_oldest_go_and_what_belongs_to_others_stays() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let others = ["wukongim-old.tar", "notes.txt", "wukongim-2001-01-01T000000.000Z.tar", "a.part"];
        others.iter().for_each(|name| fs::write(folder.join(name), "mine").unwrap());
        let stranger = write(folder, "other", 1, None);
        let made: Vec<PathBuf> = (2..6).map(|day| write(folder, "c", day, None)).collect();
        let killed = folder.join(format!("{}.part", name(7)));
        fs::write(&killed, "half").unwrap();

        assert_eq!(thin(folder, &made[3], Some(2)).unwrap(), [made[1].clone(), made[0].clone()]);
        let mut stay: Vec<String> = others.map(str::to_owned).into();
        stay.extend([&stranger, &made[2], &made[3]].map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()));
        stay.sort();
        assert_eq!(left(folder), stay);
        assert!(thin(folder, &made[3], Some(2)).unwrap().is_empty());
    }

    #[test]
    fn the_new_one_stays_when_the_clock_was_ahead_before() {
        let dir = tempfile::tempdir().unwrap();
        let [ahead, old, new] = [900, 1, 2].map(|at| write(dir.path(), "c", at, None));
        assert!(thin(dir.path(), &new, Some(3)).unwrap().is_empty());
        assert_eq!(thin(dir.path(), &new, Some(2)).unwrap(), [old]);
        assert!(thin(dir.path(), &new, Some(1)).unwrap().is_empty() && ahead.exists() && new.exists());
    }

    #[test]
    fn a_full_backup_stays_as_long_as_one_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let [old, full, new, newer] = [(1, None), (2, None), (3, Some(2)), (4, Some(2))].map(|(at, since)| write(folder, "c", at, since));
        assert_eq!(thin(folder, &newer, Some(1)).unwrap(), [new, old]);
        assert_eq!(super::full(folder).unwrap().path, full);
        assert!(super::full(&newer).unwrap_err().message.contains("full backup"));
        fs::remove_file(&full).unwrap();
        let next = write(folder, "c", 5, None);
        assert!(thin(folder, &next, Some(2)).unwrap().is_empty(), "one that cannot be restored does not count");
        assert_eq!(thin(folder, &next, Some(1)).unwrap(), [newer]);
    }

    #[test]
    fn what_is_cut_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let made: Vec<PathBuf> = (1..4).map(|day| write(dir.path(), "c", day, None)).collect();
        File::options().write(true).open(&made[1]).unwrap().set_len(1_000).unwrap();
        assert!(thin(dir.path(), &made[2], Some(2)).unwrap().is_empty());
        assert_eq!(super::full(&made[1]).unwrap_err().code, Exit::Incomplete.code());
        assert_eq!(super::full(&dir.path().join("none")).unwrap_err().code, Exit::Usage.code());
    }
}
