//! Atomic replacement and durable removal of files. All functions block.
//!
//! New content is written to `<name>.new` in the same folder, which is then renamed. So a reader finds either the old
//! content or the new one. Code that lists a folder must skip such names, and a file must have one writer at a time.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Mode of a file that only its owner may read and write.
pub const MODE_PRIVATE: u32 = 0o600;
/// Mode of a file whose permissions depend only on the umask, as with [`File::create`].
pub const MODE_DEFAULT: u32 = 0o666;

/// Replaces or creates a file atomically. When this returns, the new content survives a power failure.
///
/// # Errors
/// Any I/O error. The file then has either its old or its new content.
pub fn replace(path: &Path, mode: u32, content: impl AsRef<[u8]>) -> io::Result<()> {
    let replacement = AtomicFile::create(path, mode)?;
    replacement.as_file().write_all(content.as_ref())?;
    replacement.commit()
}

/// Like [`replace`], but does not wait for the disk. The file survives a crash of the process. After a power failure
/// it may be old, empty or incomplete.
///
/// # Errors
/// Any I/O error. The file then has its old content.
pub fn replace_unsynced(path: &Path, mode: u32, content: impl AsRef<[u8]>) -> io::Result<()> {
    let replacement = AtomicFile::create(path, mode)?;
    replacement.as_file().write_all(content.as_ref())?;
    replacement.commit_unsynced()
}

/// Removes a file, so that it does not come back after a power failure. A missing file is not an error.
///
/// # Errors
/// Any I/O error. The file may then still exist.
pub fn remove(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(path))?;
    // Sync for a missing file too, because an earlier process may have crashed between the two steps.
    ignore_not_found(sync_dir(parent_dir(path)))
}

/// Syncs a folder, so that its created, renamed and removed entries survive a power failure.
///
/// # Errors
/// Any I/O error, except that the file system cannot sync folders.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        // Some network folders cannot be synced. Their server is responsible for durability.
        Err(err) if matches!(err.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

/// Syncs all folders above `path`, so that a new folder survives a power failure, whoever has created its parents.
///
/// # Errors
/// Any I/O error, except for folders that this process cannot have changed.
pub fn sync_parents(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.ancestors().skip(1).try_for_each(|dir| match sync_dir(dir) {
        Err(err) if matches!(err.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => Ok(()),
        result => result,
    })
}

/// Treats a missing file or folder as success.
///
/// # Errors
/// Any other error in `result`.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|err| if err.kind() == ErrorKind::NotFound { Ok(()) } else { Err(err) })
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// New content of a file, written in several steps. It replaces the file at the commit, and is discarded if this value
/// is dropped before.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    temp: TempPath,
    path: PathBuf,
}

impl AtomicFile {
    /// Begins to replace the file at `path`. The umask applies to `mode`.
    ///
    /// # Errors
    /// The temporary file cannot be created.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        // Append the suffix. If it replaced the extension, `worker.user@0` and `worker.user@1` would get the same name.
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(".new");
        Self::with_temp_path(path, temp_path.into(), mode)
    }

    /// Like [`Self::create`], for concurrent writers that each need their own temporary file. `temp_path` must be on
    /// the same file system as `path`.
    ///
    /// # Errors
    /// The temporary file cannot be created.
    pub fn with_temp_path(path: &Path, temp_path: PathBuf, mode: u32) -> io::Result<Self> {
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&temp_path)?;
        Ok(Self { file, temp: TempPath { path: temp_path, is_renamed: false }, path: path.to_owned() })
    }

    /// Handle for writing. A clone of it stays valid after the commit.
    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// Returns what was written so far.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        fs::read(&self.temp.path)
    }

    /// Syncs the content, replaces the file, and syncs its folder.
    ///
    /// # Errors
    /// Any I/O error. The file then has either its old or its new content.
    pub fn commit(self) -> io::Result<()> {
        self.file.sync_all()?;
        let dir = parent_dir(&self.path).to_owned();
        self.commit_unsynced()?;
        sync_dir(&dir)
    }

    /// Replaces the file without waiting for the disk; see [`replace_unsynced`].
    ///
    /// # Errors
    /// Any I/O error. The file then has its old content.
    fn commit_unsynced(self) -> io::Result<()> {
        let Self { file, mut temp, path } = self;
        // Close first, because a program cannot be executed while it is open for writing.
        drop(file);
        fs::rename(&temp.path, path)?;
        temp.is_renamed = true;
        Ok(())
    }
}

/// Removes a temporary file that was not renamed.
#[derive(Debug)]
struct TempPath {
    path: PathBuf,
    is_renamed: bool,
}

impl Drop for TempPath {
    fn drop(&mut self) {
        // Anything but a regular file was put there by somebody else.
        if !self.is_renamed && fs::symlink_metadata(&self.path).is_ok_and(|metadata| metadata.is_file()) {
            // The error is ignored: readers skip the file, and the next replacement overwrites it.
            drop(fs::remove_file(&self.path));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn entry_count(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn replaces_and_removes_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        replace(&path, MODE_PRIVATE, "the first text").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "the first text");
        replace_unsynced(&path, MODE_PRIVATE, "second").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, MODE_PRIVATE);
        remove(&path).unwrap();
        assert_eq!(entry_count(dir.path()), 0);
        remove(&path).unwrap();
        remove(&dir.path().join("missing/state")).unwrap();
    }

    #[test]
    fn dropped_replacement_leaves_only_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        fs::write(&path, "old").unwrap();
        let replacement = AtomicFile::create(&path, MODE_DEFAULT).unwrap();
        replacement.as_file().write_all(b"half").unwrap();
        drop(replacement);
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), entry_count(dir.path())), ("old", 1));
    }

    #[test]
    fn failed_write_keeps_the_old_content_and_a_foreign_link() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        fs::write(&path, "old").unwrap();
        symlink("/dev/full", dir.path().join("state.new")).unwrap();
        assert_eq!(replace(&path, MODE_DEFAULT, "new").unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), entry_count(dir.path())), ("old", 2));
    }

    #[test]
    fn overwrites_the_temporary_file_of_a_crashed_writer() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        fs::write(dir.path().join("state.new"), "a longer text").unwrap();
        replace(&path, MODE_DEFAULT, "new").unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), entry_count(dir.path())), ("new", 1));
    }

    #[test]
    fn files_with_the_same_stem_are_replaced_independently() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["worker.user@0", "worker.user@1"];
        let replacements = names.map(|name| AtomicFile::create(&dir.path().join(name), MODE_DEFAULT).unwrap());
        for (replacement, name) in replacements.into_iter().zip(names) {
            replacement.as_file().write_all(name.as_bytes()).unwrap();
            replacement.commit().unwrap();
        }
        assert_eq!(names.map(|name| fs::read_to_string(dir.path().join(name)).unwrap()), names);
    }

    #[test]
    fn bare_file_name_is_in_the_working_folder() {
        assert_eq!(parent_dir(Path::new("state")), Path::new("."));
    }
}
