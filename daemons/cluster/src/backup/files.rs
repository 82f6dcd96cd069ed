//! Lists the files of a backup.

use std::fs::{self, File as Opened};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use wk_backup::File;

use super::{BackupError, file_at};

/// Prefix of the names of the database files.
const STATE: &str = "cluster/data";

/// Locations of the files outside of the database that belong to a backup. Missing files are left out.
#[derive(Debug, Clone, Default)]
pub struct Beside {
    /// Data folder. It contains the manager's password and secret, and the settings of plugins.
    pub data: PathBuf,
    /// `rootDir`, which by default contains the data folder.
    pub root: PathBuf,
    /// Folder with the programs of plugins.
    pub plugins: PathBuf,
    /// Folder with the data of plugins.
    pub plugin_data: PathBuf,
    pub file: Option<PathBuf>,
    /// Security settings of this node, which a restored node needs too.
    pub protections: Vec<String>,
}

/// File in a backup, with its path on this machine.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) file: File,
    pub(super) path: PathBuf,
}

impl Source {
    /// Opens the file. If it was removed after it was listed, the backup contains zeros instead, because plugins may remove their files at any time.
    /// A missing database file is an error.
    pub(super) fn open(&self) -> Result<Box<dyn Read>, BackupError> {
        match Opened::open(&self.path) {
            Ok(file) => Ok(Box::new(file)),
            Err(err) if err.kind() == io::ErrorKind::NotFound && !self.file.name.starts_with(STATE) => Ok(Box::new(io::empty())),
            Err(err) => Err(file_at("read", &self.path)(err)),
        }
    }
}

impl Beside {
    /// Takes the paths from a configuration. `file` stays empty, because the configuration does not contain its own path.
    pub fn of(config: &wk_config::Config) -> Self {
        Self {
            data: config.data_path(),
            root: config.root_path(),
            plugins: config.plugins_path(),
            plugin_data: config.plugin_data_path(),
            file: None,
            protections: config.protections(),
        }
    }

    pub(super) fn files(&self, with_plugins: bool) -> Result<Vec<Source>, BackupError> {
        let mut files = Vec::new();
        if let Some(path) = &self.file {
            files.extend(one("config/wukongim.yaml".to_owned(), path.clone())?);
        }
        for name in ["api/password", "api/jwt.secret", "api/operators"] {
            files.extend(one(name.to_owned(), self.data.join(name))?);
        }
        files.extend(all("plugin-host", &self.data.join("plugin-host"))?);
        if with_plugins {
            files.extend(all("plugins", &self.plugins)?);
            if !self.plugin_data.starts_with(&self.plugins) {
                // The default folder of the plugin data is not in use.
                files.retain(|source| !source.file.name.starts_with("plugins/plugindata/"));
                files.extend(all("plugins/plugindata", &self.plugin_data)?);
            }
        }
        Ok(files)
    }
}

/// Copies the API's records of erased people, and its audit log (the *ledger*). Call it before the database is copied. Otherwise a record could say
/// that a person is erased while the copied database still has their data.
pub(super) fn records(data: &Path, copy: &Path) -> Result<Vec<Source>, BackupError> {
    // If the ledger is rotated in between, its entries appear twice, but none is missing.
    let ledgers = ["api/ledger", "api/ledger.1"].map(|name| one(name.to_owned(), data.join(name)));
    let mut sources = all("api/erased", &data.join("api/erased"))?;
    for ledger in ledgers {
        sources.extend(ledger?);
    }
    for Source { file, path } in sources {
        let to = copy.join(&file.name);
        let copied = fs::create_dir_all(to.parent().unwrap_or(copy)).and_then(|()| fs::copy(&path, &to));
        match copied {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(file_at("copy", &path)(err)),
            _ => {}
        }
    }
    all("api", &copy.join("api"))
}

pub(super) fn of_state(copy: &Path) -> Result<Vec<Source>, BackupError> {
    all(STATE, copy)
}

/// Returns one file. `None`: it does not exist, or is not a regular file.
fn one(name: String, path: PathBuf) -> Result<Option<Source>, BackupError> {
    match fs::metadata(&path) {
        Ok(meta) if meta.is_file() => {
            let program = meta.permissions().mode() & 0o111 != 0;
            Ok(Some(Source { file: File { name, bytes: meta.len(), program }, path }))
        }
        Ok(_) => Ok(None),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(file_at("read", &path)(err)),
    }
}

/// Returns all files below a folder, sorted by name. Links to folders are not followed, because they may lead anywhere.
fn all(name: &str, folder: &Path) -> Result<Vec<Source>, BackupError> {
    let (mut files, mut folders) = (Vec::new(), vec![(name.to_owned(), folder.to_owned())]);
    while let Some((name, folder)) = folders.pop() {
        let entries = match fs::read_dir(&folder) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.map_err(file_at("read", &folder))?,
        };
        for entry in entries {
            let entry = entry.map_err(file_at("read", &folder))?;
            let path = entry.path();
            let own = entry.file_name().into_string().map_err(|_| file_at("read", &path)(io::Error::other("its name is no text")))?;
            let name = format!("{name}/{own}");
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                folders.push((name, path));
            } else {
                files.extend(one(name, path)?);
            }
        }
    }
    files.sort_by(|a, b| a.file.name.cmp(&b.file.name));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_are_named_and_what_is_missing_is_left_out() {
        let root = tempfile::tempdir().unwrap();
        let put = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, name).unwrap();
            path
        };
        let (data, plugins) = (root.path().join("data"), root.path().join("plugins"));
        for name in ["data/api/password", "data/plugin-host/a.json", "plugins/plugindata/old", "kept/a/b"] {
            put(name);
        }
        fs::set_permissions(put("plugins/robot"), fs::Permissions::from_mode(0o700)).unwrap();
        symlink("/", plugins.join("everything")).unwrap();
        symlink("nowhere", plugins.join("broken")).unwrap();
        let beside = Beside {
            data,
            root: root.path().to_owned(),
            plugins: plugins.clone(),
            plugin_data: plugins.join("plugindata"),
            file: Some(put("my.yaml")),
            protections: Vec::new(),
        };
        let names = |beside: &Beside, with_plugins| {
            let files = beside.files(with_plugins).unwrap();
            files.into_iter().map(|source| (source.file.name, source.file.program)).collect::<Vec<_>>()
        };
        let own = ["config/wukongim.yaml", "api/password", "plugin-host/a.json"].map(|name| (name.to_owned(), false));
        assert_eq!(names(&beside, false), own);
        let with = |data: &str| [own.to_vec(), vec![(data.to_owned(), false), ("plugins/robot".to_owned(), true)]].concat();
        assert_eq!(names(&beside, true), with("plugins/plugindata/old"));
        let mut elsewhere = names(&Beside { plugin_data: root.path().join("kept"), ..beside }, true);
        elsewhere.sort();
        let mut expected = with("plugins/plugindata/a/b");
        expected.sort();
        assert_eq!(elsewhere, expected);
        assert_eq!(names(&Beside::default(), true), []);
    }

    #[test]
    fn records_of_erased_people_are_as_old_as_the_state() {
        let root = tempfile::tempdir().unwrap();
        let (data, copy) = (root.path().join("data"), root.path().join("copy"));
        fs::create_dir_all(data.join("api/erased")).unwrap();
        for name in ["api/erased/a.json", "api/ledger", "api/ledger.1", "api/charts"] {
            fs::write(data.join(name), "before").unwrap();
        }
        let sources = records(&data, &copy).unwrap();
        fs::write(data.join("api/erased/a.json"), "after the state").unwrap();
        let names: Vec<&str> = sources.iter().map(|source| source.file.name.as_str()).collect();
        assert_eq!(names, ["api/erased/a.json", "api/ledger", "api/ledger.1"]);
        assert_eq!(io::read_to_string(sources[0].open().unwrap()).unwrap(), "before");
        assert!(records(&root.path().join("none"), &root.path().join("other")).unwrap().is_empty());
    }

    #[test]
    fn only_what_lies_beside_the_state_may_go_meanwhile() {
        let root = tempfile::tempdir().unwrap();
        let table = root.path().join("000007.sst");
        fs::write(&table, "rows").unwrap();
        let (state, beside) = (of_state(root.path()).unwrap(), all("plugins", root.path()).unwrap());
        assert!(state[0].open().is_ok() && beside[0].open().is_ok());
        fs::remove_file(table).unwrap();
        assert!(state[0].open().is_err() && beside[0].open().is_ok());
    }

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("api"), "a file, where a folder should be").unwrap();
        let error = Beside { data: root.path().to_owned(), ..Beside::default() }.files(false).unwrap_err();
        assert!(error.to_string().contains("api/password"), "{error}");
    }
}
