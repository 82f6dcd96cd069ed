//! File that appears only when it is complete: it is written under another name, synced, then renamed.
//!
//! The file is locked while it is written. Network folders differ here: an SMB share lets no other descriptor read a
//! locked file (flock(2), "CIFS details"), NFS locks only files that are open for writing, and some have no locks at
//! all.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Seek as _, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use wk_os::file::sync_dir;
use wk_types::Exit;

use crate::failure::Failure;

/// Suffix in the name of a file that is being written.
pub(super) const PARTIAL_SUFFIX: &str = ".part";
/// Sync after this amount of data, so that the node's own syncs never wait long for it. Unit: bytes.
const SYNC_INTERVAL_BYTES: usize = 8 << 20;
/// In a folder without locks, a file counts as abandoned if it was not written to for this time.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);

/// Requests an exclusive lock. Tests replace it, to behave like network folders.
type LockFn = fn(&File) -> Result<(), TryLockError>;

/// File that is being written. If this value is dropped before the end, the file is removed. After a kill, the next run
/// removes it.
#[derive(Debug)]
pub(super) struct PartialFile {
    file: File,
    path: PathBuf,
    final_path: PathBuf,
    unsynced_bytes: usize,
    is_finished: bool,
}

impl PartialFile {
    /// Creates the file that will be renamed to `final_path`.
    pub(super) fn create(final_path: &Path) -> Result<Self, Failure> {
        Self::create_with(final_path, File::try_lock)
    }

    fn create_with(final_path: &Path, lock: LockFn) -> Result<Self, Failure> {
        let mut path = final_path.as_os_str().to_owned();
        path.push(PARTIAL_SUFFIX);
        let path = PathBuf::from(path);
        if !remove_abandoned_with(&path, lock).map_err(|err| io_failure(&path, &err))? {
            let text = format!("another backup is being written to {}; if none is, delete that file", path.display());
            return Err(Failure::new(Exit::Temporary, text));
        }
        let opened = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path);
        let file = opened.map_err(|err| io_failure(&path, &err))?;
        // The file is new, so nobody else has locked it. If the folder has no locks, continue without one.
        lock(&file).ok();
        Ok(Self { file, path, final_path: final_path.to_owned(), unsynced_bytes: 0, is_finished: false })
    }

    pub(super) fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        self.unsynced_bytes += data.len();
        let should_sync = self.unsynced_bytes >= SYNC_INTERVAL_BYTES;
        self.file
            .write_all(data)
            .and_then(|()| if should_sync { self.sync() } else { Ok(()) })
            .map_err(|err| io_failure(&self.path, &err))
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        self.file.sync_data()?;
        // Drop the data from the page cache, because the node needs this memory for its own reads. Some file systems
        // ignore the advice.
        rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed).ok();
        Ok(())
    }

    /// Renames the file to its final name if `check` accepts it, and returns the result of `check`. `check` gets the
    /// descriptor that holds the lock.
    pub(super) fn finish<T>(mut self, check: impl FnOnce(File) -> Result<T, Failure>) -> Result<T, Failure> {
        let written = self.file.sync_all().and_then(|()| self.file.rewind()).and_then(|()| self.file.try_clone());
        let checked = check(written.map_err(|err| io_failure(&self.path, &err))?)?;
        fs::rename(&self.path, &self.final_path).map_err(|err| io_failure(&self.final_path, &err))?;
        self.is_finished = true;
        let dir = self.final_path.parent().unwrap_or(Path::new("/"));
        sync_dir(dir).map_err(|err| io_failure(dir, &err))?;
        Ok(checked)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_finished {
            // If the file cannot be removed now, the next run removes it.
            fs::remove_file(&self.path).ok();
        }
    }
}

/// Removes the file of a run that was killed. False: another run is writing it, or may be writing it.
pub(super) fn remove_abandoned(path: &Path) -> io::Result<bool> {
    remove_abandoned_with(path, File::try_lock)
}

fn remove_abandoned_with(path: &Path, lock: LockFn) -> io::Result<bool> {
    let file = match OpenOptions::new().read(true).write(true).open(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(true),
        opened => opened?,
    };
    let is_abandoned = match lock(&file) {
        Ok(()) => true,
        Err(TryLockError::WouldBlock) => false,
        Err(TryLockError::Error(_)) => file.metadata()?.modified()?.elapsed().is_ok_and(|idle| idle > ABANDONED_AFTER),
    };
    if is_abandoned {
        fs::remove_file(path)?;
    }
    Ok(is_abandoned)
}

/// Creates the error for a file. The exit code depends on what an operator can do about it.
pub(crate) fn io_failure(path: &Path, err: &io::Error) -> Failure {
    let exit = match err.kind() {
        io::ErrorKind::PermissionDenied => Exit::Denied,
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory => Exit::Usage,
        _ => Exit::Incomplete,
    };
    Failure::new(exit, format!("{}: {err}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::time::SystemTime;

    use rustix::fs::OFlags;
    use rustix::io::Errno;

    use super::*;

    /// NFS: an exclusive lock needs a file that is open for writing.
    fn nfs_lock(file: &File) -> Result<(), TryLockError> {
        let can_write = rustix::fs::fcntl_getfl(file).unwrap().intersects(OFlags::WRONLY | OFlags::RDWR);
        if can_write { file.try_lock() } else { Err(TryLockError::Error(Errno::BADF.into())) }
    }

    /// A folder without a lock service.
    fn unsupported_lock(_: &File) -> Result<(), TryLockError> {
        Err(TryLockError::Error(Errno::NOLCK.into()))
    }

    #[test]
    fn concurrent_writer_is_refused_with_any_lock_support() {
        for lock in [File::try_lock as LockFn, nfs_lock, unsupported_lock] {
            let dir = tempfile::tempdir().unwrap();
            let final_path = dir.path().join("a.tar");
            let path = dir.path().join("a.tar.part");
            let mut partial = PartialFile::create_with(&final_path, lock).unwrap();
            partial.write(b"whole").unwrap();
            assert!(!remove_abandoned_with(&path, lock).unwrap(), "a file that is being written is kept");
            assert!(path.exists(), "a file that is being written is kept");
            assert_eq!(PartialFile::create_with(&final_path, lock).unwrap_err().code, Exit::Temporary.code());
            partial.finish(|_| Ok(())).unwrap();
            assert_eq!(fs::read(&final_path).unwrap(), b"whole");

            fs::write(&path, "half").unwrap();
            File::options().write(true).open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            drop(PartialFile::create_with(&final_path, lock).unwrap());
            assert!(!path.exists(), "the partial file of a killed run is removed");
        }
    }

    /// On an SMB share, opening a locked file a second time fails with EACCES.
    #[test]
    fn finish_verifies_without_reopening_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut partial = PartialFile::create(&dir.path().join("a.tar")).unwrap();
        partial.write(b"whole").unwrap();
        fs::remove_file(&partial.path).unwrap();
        let mut content = String::new();
        let result =
            partial.finish(|mut file| file.read_to_string(&mut content).map_err(|err| io_failure(dir.path(), &err)));
        assert_eq!((content.as_str(), result.is_err()), ("whole", true));
    }
}
