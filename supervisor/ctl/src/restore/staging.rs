//! Unpacks files into temporary folders and moves them into place at the end. After an error nothing is left, and the
//! leftovers of a killed restore have no effect.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};

use wk_backup::{RESTORE_TEMP_DIR, RestoreMarker};
use wk_config::ProtectionRecord;

use super::target_paths::{TargetPaths, is_empty_dir, unused_path};
use crate::backup::partial_file::io_failure;
use crate::failure::Failure;

/// Prefixes of names in a backup that do not belong into the data folder.
const PLUGINS_PREFIX: &str = "plugins/";
const PLUGIN_DATA_PREFIX: &str = "plugins/plugindata/";
/// The configuration file.
pub(super) const CONFIG_ENTRY: &str = "config/wukongim.yaml";
/// User of an installed node.
const SERVICE_USER: &str = "wukongim";

/// Unpacked files that are not committed yet. If this is dropped, they are deleted.
#[derive(Debug)]
pub(super) struct StagedRestore {
    data: PathBuf,
    plugins: PathBuf,
    plugin_data: PathBuf,
    /// Folders that receive files, the data folder last.
    target_dirs: Vec<PathBuf>,
    owner: Option<(u32, u32)>,
    created_dirs: Vec<PathBuf>,
    /// Other files and folders that were created, with their content.
    created_paths: Vec<PathBuf>,
}

impl StagedRestore {
    /// Creates the folders for files with these names.
    pub(super) fn create<'a>(paths: &TargetPaths, names: impl Iterator<Item = &'a str>) -> Result<Self, Failure> {
        let data = paths.data.clone();
        let plugins = choose_target_dir(&paths.plugins)?;
        let is_nested = paths.plugin_data.starts_with(&paths.plugins);
        let plugin_data = if is_nested { plugins.join("plugindata") } else { choose_target_dir(&paths.plugin_data)? };
        let owner = choose_owner(&data);
        let mut staged = Self {
            target_dirs: vec![data.clone()],
            data,
            plugins,
            plugin_data,
            owner,
            created_dirs: Vec::new(),
            created_paths: Vec::new(),
        };
        for name in names {
            let dir = staged.locate(name).0;
            if !staged.target_dirs.contains(&dir) {
                staged.target_dirs.push(dir);
            }
        }
        // Move the data folder last. Then a restore that is killed cannot leave a node that has its data but not its
        // plugins.
        staged.target_dirs.rotate_left(1);
        for dir in staged.target_dirs.clone() {
            staged.create_dirs(&dir)?;
            let staging_dir = dir.join(RESTORE_TEMP_DIR);
            match fs::remove_dir_all(&staging_dir) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(io_failure(&staging_dir, &err)),
                _ => {}
            }
            DirBuilder::new().mode(0o700).create(&staging_dir).map_err(|err| io_failure(&staging_dir, &err))?;
            staged.created_paths.push(staging_dir);
        }
        Ok(staged)
    }

    /// Gives the files to the user of another data folder, if root runs this.
    pub(super) fn owned_like(mut self, data: &Path) -> Self {
        self.owner = choose_owner(data);
        self
    }

    /// Creates a folder and its missing parents.
    fn create_dirs(&mut self, dir: &Path) -> Result<(), Failure> {
        let missing: Vec<PathBuf> = dir.ancestors().take_while(|path| !path.exists()).map(Path::to_owned).collect();
        for path in missing.into_iter().rev() {
            DirBuilder::new().mode(0o700).create(&path).map_err(|err| io_failure(&path, &err))?;
            self.created_dirs.push(path);
        }
        Ok(())
    }

    /// Folder that receives a file, and the file's name there.
    fn locate<'a>(&self, name: &'a str) -> (PathBuf, &'a str) {
        match (name.strip_prefix(PLUGIN_DATA_PREFIX), name.strip_prefix(PLUGINS_PREFIX)) {
            (Some(rest), _) if self.plugin_data != self.plugins.join("plugindata") => (self.plugin_data.clone(), rest),
            (_, Some(rest)) => (self.plugins.clone(), rest),
            _ => (self.data.clone(), name),
        }
    }

    pub(super) fn staging_path(&self, name: &str) -> PathBuf {
        let (dir, name) = self.locate(name);
        dir.join(RESTORE_TEMP_DIR).join(name)
    }

    /// Writes the marker for the first start.
    pub(super) fn write_marker(&self, marker: &RestoreMarker) -> Result<(), Failure> {
        let staging_dir = self.data.join(RESTORE_TEMP_DIR);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(staging_dir.join("cluster"));
        created.and_then(|()| marker.write(&staging_dir)).map_err(|err| io_failure(&staging_dir, &err))
    }

    pub(super) fn write_protections(&self, record: &ProtectionRecord) -> Result<(), Failure> {
        let staging_dir = self.data.join(RESTORE_TEMP_DIR);
        record.write(&staging_dir).map_err(|err| io_failure(&staging_dir, &err))
    }

    /// Moves everything into place. Returns the file with the settings of the backup, if there is one, and the folders
    /// that were restored under another name because the usual one was not empty.
    pub(super) fn commit(mut self, paths: &TargetPaths) -> Result<(Option<PathBuf>, Vec<PathBuf>), Failure> {
        let config_bytes = self.take_config().map_err(|err| io_failure(&self.data, &err))?;
        for dir in self.target_dirs.clone() {
            // Change the owner of the folder too, because a new disk belongs to root.
            chown_and_sync_tree(&dir.join(RESTORE_TEMP_DIR), self.owner)
                .and_then(|()| chown(&dir, self.owner))
                .map_err(|err| io_failure(&dir, &err))?;
        }
        for dir in self.target_dirs.clone() {
            self.move_into_place(&dir).map_err(|err| io_failure(&dir, &err))?;
        }
        let settings_file = config_bytes.map(|config_bytes| self.write_settings(paths, &config_bytes)).transpose()?;
        for dir in self.created_dirs.iter().rev() {
            chown(dir, self.owner).and_then(|()| sync_parent(dir)).map_err(|err| io_failure(dir, &err))?;
        }
        self.created_paths.clear();
        self.created_dirs.clear();
        let renamed = [(&self.plugins, &paths.plugins), (&self.plugin_data, &paths.plugin_data)];
        let renamed =
            renamed.into_iter().filter(|(actual, intended)| actual != intended && self.target_dirs.contains(actual));
        Ok((settings_file, renamed.map(|(actual, _)| actual.clone()).collect()))
    }

    /// Moves the unpacked files of a folder into place. `cluster` is last, because the restore only counts as complete
    /// when it exists.
    fn move_into_place(&mut self, dir: &Path) -> io::Result<()> {
        let staging_dir = dir.join(RESTORE_TEMP_DIR);
        let mut names: Vec<_> =
            fs::read_dir(&staging_dir)?.map(|entry| entry.map(|entry| entry.file_name())).collect::<Result<_, _>>()?;
        names.sort_by_key(|name| name == "cluster");
        for name in names {
            fs::rename(staging_dir.join(&name), dir.join(&name))?;
            self.created_paths.push(dir.join(name));
        }
        fs::remove_dir(staging_dir)?;
        File::open(dir)?.sync_all()
    }

    /// Removes the configuration from the unpacked files and returns it. It does not belong into the data folder.
    fn take_config(&self) -> io::Result<Option<Vec<u8>>> {
        let dir = self.data.join(RESTORE_TEMP_DIR);
        let text = match fs::read(dir.join(CONFIG_ENTRY)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        fs::remove_dir_all(dir.join("config"))?;
        Ok(Some(text))
    }

    /// Writes the settings of the backup, adapted to this machine. Never overwrites a file. Text that cannot be parsed
    /// is written unchanged.
    fn write_settings(&mut self, paths: &TargetPaths, text: &[u8]) -> Result<PathBuf, Failure> {
        self.create_dirs(paths.settings_file.parent().unwrap_or(&paths.root))?;
        let path = unused_path(&paths.settings_file);
        let text =
            wk_config::relocate(text, &paths.config_overrides()).map_or_else(|| text.to_owned(), String::into_bytes);
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(|err| io_failure(&path, &err))?;
        self.created_paths.push(path.clone());
        let written = file.write_all(&text).and_then(|()| file.sync_all()).and_then(|()| chown(&path, self.owner));
        written.map_err(|err| io_failure(&path, &err))?;
        Ok(path)
    }
}

impl Drop for StagedRestore {
    fn drop(&mut self) {
        // Files that cannot be deleted now are deleted by the next restore.
        for path in self.created_paths.iter().rev() {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.ok();
        }
        for dir in self.created_dirs.iter().rev() {
            fs::remove_dir(dir).ok();
        }
    }
}

/// The folder itself, or a new one beside it if it is not empty.
fn choose_target_dir(dir: &Path) -> Result<PathBuf, Failure> {
    Ok(if is_empty_dir(dir)? { dir.to_owned() } else { unused_path(&dir.with_extension("restored")) })
}

/// User who gets the files if root runs the restore: the owner of the folder that contains the data, else the user of
/// an installed node.
fn choose_owner(data: &Path) -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let mut metadatas = [Some(data), data.parent()].into_iter().flatten().filter_map(|path| fs::metadata(path).ok());
    if let Some(non_root) = metadatas.find(|metadata| metadata.uid() != 0) {
        return Some((non_root.uid(), non_root.gid()));
    }
    let service_user = nix::unistd::User::from_name(SERVICE_USER).ok().flatten()?;
    Some((service_user.uid.as_raw(), service_user.gid.as_raw()))
}

fn chown(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    owner.map_or(Ok(()), |(uid, gid)| lchown(path, Some(uid), Some(gid)))
}

/// Sets the owner of everything below a path, and syncs the folders. The files are already synced.
fn chown_and_sync_tree(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            chown_and_sync_tree(&entry?.path(), owner)?;
        }
        File::open(path)?.sync_all()?;
    }
    chown(path, owner)
}

fn sync_parent(dir: &Path) -> io::Result<()> {
    dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_folder_is_committed_last() {
        let dir = tempfile::tempdir().unwrap();
        let [data, plugins] = ["data", "plugins"].map(|name| dir.path().join(name));
        let root = dir.path().to_owned();
        let plugin_data = plugins.join("plugindata");
        let paths =
            TargetPaths { data: data.clone(), plugins: plugins.clone(), plugin_data, root, ..TargetPaths::default() };
        let staged =
            StagedRestore::create(&paths, ["api/password", "cluster/data/CURRENT", "plugins/robot"].into_iter())
                .unwrap();
        assert_eq!(staged.target_dirs, [plugins, data]);
    }
}
