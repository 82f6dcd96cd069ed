//! Unpacks files into temporary folders and moves them to their places at the end. After an error nothing is left, and the leftovers of a
//! killed restore have no effect.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};

use wk_backup::{ASIDE, Note};

use super::places::{Places, free, is_vacant};
use crate::backup::part::wrong;
use crate::failure::Failure;

/// Prefixes of names in a backup that do not belong into the data folder.
const PLUGINS: &str = "plugins/";
const PLUGIN_DATA: &str = "plugins/plugindata/";
/// The configuration file.
pub(super) const CONFIG: &str = "config/wukongim.yaml";
/// User of an installed node.
const ACCOUNT: &str = "wukongim";

/// Unpacked files that are not in their places yet. If this is dropped, they are deleted.
#[derive(Debug)]
pub(super) struct Staged {
    data: PathBuf,
    plugins: PathBuf,
    plugin_data: PathBuf,
    /// Folders that receive files, the data folder last.
    used: Vec<PathBuf>,
    owner: Option<(u32, u32)>,
    /// Folders that were created.
    folders: Vec<PathBuf>,
    /// Other files and folders that were created, with their content.
    made: Vec<PathBuf>,
}

impl Staged {
    /// Creates the folders for files with these names.
    pub(super) fn begin<'a>(places: &Places, names: impl Iterator<Item = &'a str>) -> Result<Self, Failure> {
        let data = places.data.clone();
        let plugins = vacant(&places.plugins)?;
        let inside = places.plugin_data.starts_with(&places.plugins);
        let plugin_data = if inside { plugins.join("plugindata") } else { vacant(&places.plugin_data)? };
        let owner = owner(&data);
        let mut staged = Self { used: vec![data.clone()], data, plugins, plugin_data, owner, folders: Vec::new(), made: Vec::new() };
        for name in names {
            let folder = staged.folder(name).0;
            if !staged.used.contains(&folder) {
                staged.used.push(folder);
            }
        }
        // Move the data folder last. Then a restore that is killed cannot leave a node that has its data but not its plugins.
        staged.used.rotate_left(1);
        for folder in staged.used.clone() {
            staged.make(&folder)?;
            let aside = folder.join(ASIDE);
            match fs::remove_dir_all(&aside) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(wrong(&aside, &err)),
                _ => {}
            }
            DirBuilder::new().mode(0o700).create(&aside).map_err(|err| wrong(&aside, &err))?;
            staged.made.push(aside);
        }
        Ok(staged)
    }

    /// Creates a folder and its missing parents.
    fn make(&mut self, folder: &Path) -> Result<(), Failure> {
        let missing: Vec<PathBuf> = folder.ancestors().take_while(|path| !path.exists()).map(Path::to_owned).collect();
        for path in missing.into_iter().rev() {
            DirBuilder::new().mode(0o700).create(&path).map_err(|err| wrong(&path, &err))?;
            self.folders.push(path);
        }
        Ok(())
    }

    /// Folder that receives a file, and the file's name there.
    fn folder<'a>(&self, name: &'a str) -> (PathBuf, &'a str) {
        match (name.strip_prefix(PLUGIN_DATA), name.strip_prefix(PLUGINS)) {
            (Some(rest), _) if self.plugin_data != self.plugins.join("plugindata") => (self.plugin_data.clone(), rest),
            (_, Some(rest)) => (self.plugins.clone(), rest),
            _ => (self.data.clone(), name),
        }
    }

    /// Temporary path of a file.
    pub(super) fn place(&self, name: &str) -> PathBuf {
        let (folder, name) = self.folder(name);
        folder.join(ASIDE).join(name)
    }

    /// Writes the note for the first start.
    pub(super) fn note(&self, note: &Note) -> Result<(), Failure> {
        let aside = self.data.join(ASIDE);
        let made = DirBuilder::new().recursive(true).mode(0o700).create(aside.join("cluster"));
        made.and_then(|()| note.write(&aside)).map_err(|err| wrong(&aside, &err))
    }

    /// Moves everything to its place. Returns the file with the settings of the backup, if there is one, and the folders that were restored
    /// under another name because the usual one was not empty.
    pub(super) fn publish(mut self, places: &Places) -> Result<(Option<PathBuf>, Vec<PathBuf>), Failure> {
        let text = self.configuration().map_err(|err| wrong(&self.data, &err))?;
        for folder in self.used.clone() {
            // Change the owner of the folder too, because a new disk belongs to root.
            settle(&folder.join(ASIDE), self.owner).and_then(|()| chown(&folder, self.owner)).map_err(|err| wrong(&folder, &err))?;
        }
        for folder in self.used.clone() {
            self.put(&folder).map_err(|err| wrong(&folder, &err))?;
        }
        let settings = text.map(|text| self.write_settings(places, &text)).transpose()?;
        for folder in self.folders.iter().rev() {
            chown(folder, self.owner).and_then(|()| sync_above(folder)).map_err(|err| wrong(folder, &err))?;
        }
        self.made.clear();
        self.folders.clear();
        let moved = [(&self.plugins, &places.plugins), (&self.plugin_data, &places.plugin_data)];
        let moved = moved.into_iter().filter(|(there, wanted)| there != wanted && self.used.contains(there));
        Ok((settings, moved.map(|(there, _)| there.clone()).collect()))
    }

    /// Moves the unpacked files of a folder to their places. `cluster` is last, because the restore only counts as complete when it exists.
    fn put(&mut self, folder: &Path) -> io::Result<()> {
        let aside = folder.join(ASIDE);
        let mut names: Vec<_> = fs::read_dir(&aside)?.map(|entry| entry.map(|entry| entry.file_name())).collect::<Result<_, _>>()?;
        names.sort_by_key(|name| name == "cluster");
        for name in names {
            fs::rename(aside.join(&name), folder.join(&name))?;
            self.made.push(folder.join(name));
        }
        fs::remove_dir(aside)?;
        File::open(folder)?.sync_all()
    }

    /// Removes the configuration from the unpacked files and returns it. It does not belong into the data folder.
    fn configuration(&self) -> io::Result<Option<Vec<u8>>> {
        let folder = self.data.join(ASIDE);
        let text = match fs::read(folder.join(CONFIG)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        fs::remove_dir_all(folder.join("config"))?;
        Ok(Some(text))
    }

    /// Writes the settings of the backup, adapted to this machine. Never overwrites a file. Text that cannot be parsed is written
    /// unchanged.
    fn write_settings(&mut self, places: &Places, text: &[u8]) -> Result<PathBuf, Failure> {
        self.make(places.settings.parent().unwrap_or(&places.root))?;
        let path = free(&places.settings);
        let text = wk_config::moved(text, &places.folders()).map_or_else(|| text.to_owned(), String::into_bytes);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(|err| wrong(&path, &err))?;
        self.made.push(path.clone());
        let written = file.write_all(&text).and_then(|()| file.sync_all()).and_then(|()| chown(&path, self.owner));
        written.map_err(|err| wrong(&path, &err))?;
        Ok(path)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // Files that cannot be deleted now are deleted by the next restore.
        for path in self.made.iter().rev() {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.ok();
        }
        for folder in self.folders.iter().rev() {
            fs::remove_dir(folder).ok();
        }
    }
}

/// The folder itself, or a new one beside it if it is not empty.
fn vacant(folder: &Path) -> Result<PathBuf, Failure> {
    Ok(if is_vacant(folder)? { folder.to_owned() } else { free(&folder.with_extension("restored")) })
}

/// User who gets the files if root runs the restore: the owner of the folder that contains the data, else the user of an installed node.
fn owner(data: &Path) -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let mut there = [Some(data), data.parent()].into_iter().flatten().filter_map(|path| fs::metadata(path).ok());
    let above = there.find(|about| about.uid() != 0);
    let account = || nix::unistd::User::from_name(ACCOUNT).ok().flatten().map(|user| (user.uid.as_raw(), user.gid.as_raw()));
    above.map(|about| (about.uid(), about.gid())).or_else(account)
}

fn chown(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    owner.map_or(Ok(()), |(uid, gid)| lchown(path, Some(uid), Some(gid)))
}

/// Sets the owner of everything below a path, and syncs the folders. The files are already synced.
fn settle(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            settle(&entry?.path(), owner)?;
        }
        File::open(path)?.sync_all()?;
    }
    chown(path, owner)
}

fn sync_above(folder: &Path) -> io::Result<()> {
    folder.parent().map_or(Ok(()), |above| File::open(above)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_come_last() {
        let dir = tempfile::tempdir().unwrap();
        let [data, plugins] = ["data", "plugins"].map(|name| dir.path().join(name));
        let (root, plugin_data) = (dir.path().to_owned(), plugins.join("plugindata"));
        let places = Places { data: data.clone(), plugins: plugins.clone(), plugin_data, root, ..Places::default() };
        let staged = Staged::begin(&places, ["api/password", "cluster/data/CURRENT", "plugins/robot"].into_iter()).unwrap();
        assert_eq!(staged.used, [plugins, data]);
    }
}
