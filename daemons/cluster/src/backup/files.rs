//! Lists the files of a backup.

use std::fs::{self, File as FsFile};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use wk_backup::FileEntry;
use wk_os::file::{self, MODE_PRIVATE};
use wk_store::{Damage, DataDb, Database, ZeroFillReader};

use super::{BackupError, file_error};
use crate::config::ExtraFiles;

/// Prefix of the names of the database files.
pub(super) const DB_PREFIX: &str = "cluster/data";

/// File in a backup, with its path on this machine.
#[derive(Debug)]
pub(super) struct SourceFile {
    pub(super) entry: FileEntry,
    pub(super) path: PathBuf,
}

impl SourceFile {
    /// Opens the file. If it was removed after it was listed, the backup contains zeros instead, because plugins may
    /// remove their files at any time. A missing database file is an error.
    pub(super) fn open(&self) -> Result<Box<dyn Read>, BackupError> {
        if self.tolerates_bad_sectors() {
            return Ok(Box::new(ZeroFillReader::open(&self.path, 0).map_err(file_error("read", &self.path))?));
        }
        match FsFile::open(&self.path) {
            Ok(file) => Ok(Box::new(file)),
            Err(err) if err.kind() == io::ErrorKind::NotFound && !self.entry.name.starts_with(DB_PREFIX) => {
                Ok(Box::new(io::empty()))
            }
            Err(err) => Err(file_error("read", &self.path)(err)),
        }
    }

    /// Whether bad sectors are read as zeros. [`Self::verify`] reports those of a table file, and nothing reads
    /// RocksDB's file of options.
    pub(super) fn tolerates_bad_sectors(&self) -> bool {
        self.entry.is_table()
            || self.entry.name.strip_prefix(DB_PREFIX).is_some_and(|name| name.starts_with("/OPTIONS-"))
    }

    /// Checks the blocks of a table file of `db`. Right after the file was sent, this reads them from the page cache.
    pub(super) fn verify(&self, db: &DataDb) -> Result<(), BackupError> {
        if !self.entry.is_table() {
            return Ok(());
        }
        let damage =
            FsFile::open(&self.path).and_then(wk_backup::check_table).map_err(file_error("check", &self.path))?;
        damage.map_or(Ok(()), |cause| Err(record_damage(db, &self.path, cause)))
    }
}

/// Lets the database check the original of a damaged file in a checkpoint, and returns the error about that file.
pub(super) fn record_damage(db: &DataDb, copy: &Path, cause: String) -> BackupError {
    let file = db.path().join(copy.file_name().unwrap_or_default());
    let recorded = db.files().verify(&file, &mut |_| Ok(())).ok().flatten();
    BackupError::Damaged(recorded.unwrap_or(Damage { database: Database::State, file, cause }))
}

impl ExtraFiles {
    pub(super) fn list(&self, with_plugins: bool) -> Result<Vec<SourceFile>, BackupError> {
        let mut files = Vec::new();
        if let Some(path) = &self.config_file {
            files.extend(stat_file("config/wukongim.yaml".to_owned(), path.clone())?);
        }
        // The records of plugins are copied with a check, and get new checksums after a restore.
        let is_other = |name: &str| !name.starts_with('.') && !wk_protected_files::PLUGIN_HOST.protects(name);
        let host_files = list_dir("plugin-host", &self.data_dir.join("plugin-host"))?.into_iter();
        files.extend(host_files.filter(|file| file.entry.name.strip_prefix("plugin-host/").is_some_and(is_other)));
        if with_plugins {
            files.extend(list_dir("plugins", &self.plugins_dir)?);
            if !self.plugin_data_dir.starts_with(&self.plugins_dir) {
                // The default folder of the plugin data is not in use.
                files.retain(|source| !source.entry.name.starts_with("plugins/plugindata/"));
                files.extend(list_dir("plugins/plugindata", &self.plugin_data_dir)?);
            }
        }
        Ok(files)
    }
}

/// Copies the protected files of the api and the plugin host. Call it before the database is copied. Otherwise a record
/// could say that a user is erased while the copied database still has their data.
///
/// A damaged file is an error. For a `rescue`, it is copied as it is, and its name is returned.
pub(super) fn copy_protected_files(
    data_dir: &Path,
    temp_dir: &Path,
    rescue: bool,
) -> Result<(Vec<SourceFile>, Vec<String>), BackupError> {
    let mut copies = Vec::new();
    let mut damaged = Vec::new();
    for dir in wk_protected_files::DIRS {
        let source = data_dir.join(dir.name);
        // If the audit log is rotated in between, its entries appear twice, but none is missing.
        for name in dir.list(&source).map_err(file_error("read", &source))? {
            let path = source.join(&name);
            let name = format!("{}/{name}", dir.name);
            let file = wk_protected_files::inspect(&path).map_err(file_error("read", &path))?;
            if let wk_protected_files::State::Damaged(cause) = file.state {
                if !rescue {
                    return Err(BackupError::DamagedProtectedFile { path, cause });
                }
                damaged.push(name.clone());
            }
            let Some(content) = file.content else { continue };
            let copy = temp_dir.join(&name);
            fs::create_dir_all(copy.parent().unwrap_or(temp_dir))
                .and_then(|()| file::replace_unsynced(&copy, MODE_PRIVATE, content))
                .map_err(file_error("copy", &path))?;
            copies.extend(stat_file(name, copy)?);
        }
    }
    Ok((copies, damaged))
}

pub(super) fn list_db_files(checkpoint: &Path) -> Result<Vec<SourceFile>, BackupError> {
    list_dir(DB_PREFIX, checkpoint)
}

/// Returns one file. `None`: it does not exist, or is not a regular file.
fn stat_file(name: String, path: PathBuf) -> Result<Option<SourceFile>, BackupError> {
    match fs::metadata(&path) {
        Ok(meta) if meta.is_file() => {
            let executable = meta.permissions().mode() & 0o111 != 0;
            Ok(Some(SourceFile { entry: FileEntry { name, bytes: meta.len(), executable }, path }))
        }
        Ok(_) => Ok(None),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(file_error("read", &path)(err)),
    }
}

/// Returns all files below a folder, sorted by name. Links to folders are not followed, because they may lead anywhere.
fn list_dir(name: &str, dir: &Path) -> Result<Vec<SourceFile>, BackupError> {
    let mut files = Vec::new();
    let mut dirs = vec![(name.to_owned(), dir.to_owned())];
    while let Some((name, dir)) = dirs.pop() {
        let entries = match fs::read_dir(&dir) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.map_err(file_error("read", &dir))?,
        };
        for entry in entries {
            let entry = entry.map_err(file_error("read", &dir))?;
            let path = entry.path();
            let file_name = entry
                .file_name()
                .into_string()
                .map_err(|_| file_error("read", &path)(io::Error::other("its name is no text")))?;
            let name = format!("{name}/{file_name}");
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                dirs.push((name, path));
            } else {
                files.extend(stat_file(name, path)?);
            }
        }
    }
    files.sort_by(|a, b| a.entry.name.cmp(&b.entry.name));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn lists_files_by_archive_name_and_skips_missing_ones() {
        let root_dir = tempfile::tempdir().unwrap();
        let write_file = |name: &str| {
            let path = root_dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, name).unwrap();
            path
        };
        let data_dir = root_dir.path().join("data");
        let plugins_dir = root_dir.path().join("plugins");
        for name in ["plugins/plugindata/old", "kept/a/b"] {
            write_file(name);
        }
        fs::set_permissions(write_file("plugins/robot"), fs::Permissions::from_mode(0o700)).unwrap();
        symlink("/", plugins_dir.join("everything")).unwrap();
        symlink("nowhere", plugins_dir.join("broken")).unwrap();
        let extra_files = ExtraFiles {
            data_dir,
            root_dir: root_dir.path().to_owned(),
            plugins_dir: plugins_dir.clone(),
            plugin_data_dir: plugins_dir.join("plugindata"),
            config_file: Some(write_file("my.yaml")),
            protections: Vec::new(),
        };
        let names = |extra_files: &ExtraFiles, with_plugins| {
            let files = extra_files.list(with_plugins).unwrap();
            files.into_iter().map(|source| (source.entry.name, source.entry.executable)).collect::<Vec<_>>()
        };
        let base_files = ["config/wukongim.yaml"].map(|name| (name.to_owned(), false));
        assert_eq!(names(&extra_files, false), base_files);
        let expected_with = |data_file: &str| {
            [base_files.to_vec(), vec![(data_file.to_owned(), false), ("plugins/robot".to_owned(), true)]].concat()
        };
        assert_eq!(names(&extra_files, true), expected_with("plugins/plugindata/old"));
        let mut relocated = names(&ExtraFiles { plugin_data_dir: root_dir.path().join("kept"), ..extra_files }, true);
        relocated.sort();
        let mut expected = expected_with("plugins/plugindata/a/b");
        expected.sort();
        assert_eq!(relocated, expected);
        assert_eq!(names(&ExtraFiles::default(), true), []);
    }

    #[test]
    fn protected_files_are_copied_before_the_checkpoint() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        let temp_dir = root.path().join("copy");
        for name in
            ["api/erased/a.json", "api/ledger", "api/ledger.1", "api/charts", "api/password", "plugin-host/a.json"]
        {
            wk_protected_files::replace(&data_dir.join(name), "before").unwrap();
        }
        let sources = copy_protected_files(&data_dir, &temp_dir, false).unwrap().0;
        fs::write(data_dir.join("api/erased/a.json"), "after the state").unwrap();
        let names: Vec<&str> = sources.iter().map(|source| source.entry.name.as_str()).collect();
        assert_eq!(names, ["api/erased/a.json", "api/ledger", "api/ledger.1", "api/password", "plugin-host/a.json"]);
        assert_eq!(io::read_to_string(sources[0].open().unwrap()).unwrap(), "before");
        assert!(copy_protected_files(&root.path().join("none"), &temp_dir, false).unwrap().0.is_empty());
    }

    #[test]
    fn only_non_database_files_may_vanish_during_backup() {
        let root = tempfile::tempdir().unwrap();
        let table = root.path().join("000007.sst");
        fs::write(&table, "rows").unwrap();
        let db_files = list_db_files(root.path()).unwrap();
        let extra_files = list_dir("plugins", root.path()).unwrap();
        assert!(db_files[0].open().is_ok());
        assert!(extra_files[0].open().is_ok());
        fs::remove_file(table).unwrap();
        assert!(db_files[0].open().is_err());
        assert!(extra_files[0].open().is_ok());
    }

    #[test]
    fn read_error_names_the_file() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("api"), "a file, where a folder should be").unwrap();
        let error = copy_protected_files(root.path(), root.path(), false).unwrap_err();
        assert!(error.to_string().ends_with("/api"), "{error}");
    }
}
