//! Manages the folders of the node, the supervisor's locks, and the file with the epoch (version) of the node table.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use wk_ctl::discovery::LOGS_LINK;
use wk_ctl::saved_config::SavedConfig;
use wk_os::file::ignore_not_found;
use wk_topology::EpochFile;

use crate::limits::FORK_TO_EXEC_TIMEOUT;
use crate::os::proc;

/// Hint for the case that a supervisor with the same node id uses another data folder, and so is probably another node.
const OTHER_NODE_HINT: &str = ". It has another data folder: to run a second node on this machine, set another \
    cluster.nodeId and other ports for it";

/// File that records the child processes.
const REGISTRY_FILE: &str = "state";

/// The folders cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NodeDirsError {
    /// A step on a path failed.
    #[error("{step} {}", path.display())]
    Io {
        /// Step that failed.
        step: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another supervisor runs this node.
    #[error("another supervisor runs this node: {holder} ({} is locked){hint}", path.display())]
    Locked {
        path: PathBuf,
        /// Pid that the other supervisor wrote into the lock file.
        holder: String,
        /// Advice for the operator if the other supervisor seems to run a different node. Otherwise empty.
        hint: &'static str,
    },
    /// The folder belongs to another user.
    #[error("{} belongs to another user: remove it, or set supervisor.runtimeDir", .0.display())]
    WrongOwner(PathBuf),
}

impl NodeDirsError {
    /// Adds the hint that the lock is held by the supervisor of another data folder.
    pub(crate) fn for_other_data(self) -> Self {
        match self {
            Self::Locked { path, holder, .. } => Self::Locked { path, holder, hint: OTHER_NODE_HINT },
            other => other,
        }
    }
}

fn io_error(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> NodeDirsError {
    let path = path.to_path_buf();
    move |source| NodeDirsError::Io { step, path, source }
}

/// Folders and locks of the node. The supervisor holds them while it lives.
#[derive(Debug)]
pub struct NodeDirs {
    runtime_dir: PathBuf,
    epoch_file: EpochFile,
    /// Dropped last, because the next owner of the locks may unlink and bind the sockets.
    locks: [File; 2],
}

impl NodeDirs {
    /// Creates the folders and takes two locks: one beside the sockets, one beside the data.
    ///
    /// # Errors
    /// [`NodeDirsError::Locked`] names the other supervisor.
    pub fn open(runtime_dir: &Path, data: &Path, logs: &Path) -> Result<Self, NodeDirsError> {
        let supervisor_dir = data.join("supervisor");
        Self::create_dirs(runtime_dir)?;
        for path in [&supervisor_dir, logs] {
            DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error("create", path))?;
        }
        let owner = fs::metadata(runtime_dir).map_err(io_error("look at", runtime_dir))?.uid();
        let uid = rustix::process::geteuid().as_raw();
        if owner != uid {
            return Err(NodeDirsError::WrongOwner(runtime_dir.to_path_buf()));
        }
        if let Some(base) = runtime_dir.parent() {
            if !wk_config::is_trusted_base(base, uid) {
                return Err(NodeDirsError::WrongOwner(base.to_path_buf()));
            }
            Self::set_sticky_bit(base, uid)?;
        }
        let sockets_lock = take_lock(&runtime_dir.join("lock"))
            .map_err(|err| if Self::is_locked(&supervisor_dir) { err } else { err.for_other_data() })?;
        let locks = [sockets_lock, take_lock(&supervisor_dir.join("lock"))?];
        let link = runtime_dir.join(LOGS_LINK);
        ignore_not_found(fs::remove_file(&link))
            .and_then(|()| symlink(logs, &link))
            .map_err(io_error("link", &link))?;
        Ok(Self { runtime_dir: runtime_dir.to_path_buf(), epoch_file: EpochFile::in_data_dir(data), locks })
    }

    /// Sets the sticky bit on the base folder if we own it and other users may write to it. As in `/tmp`, they can
    /// still create folders there, but cannot replace the folder of this node.
    fn set_sticky_bit(base: &Path, uid: u32) -> Result<(), NodeDirsError> {
        let meta = fs::metadata(base).map_err(io_error("look at", base))?;
        let mode = meta.mode() & 0o7777;
        if meta.uid() == uid && mode & 0o022 != 0 && mode & 0o1000 == 0 {
            fs::set_permissions(base, Permissions::from_mode(mode | 0o1000))
                .map_err(io_error("set the sticky bit of", base))?;
            tracing::warn!(folder = %base.display(),
                "other users may write into the runtime folder: its sticky bit is set now");
        }
        Ok(())
    }

    /// Creates the folders of the sockets and instance locks.
    pub fn create_dirs(dir: &Path) -> Result<(), NodeDirsError> {
        // Other users may have nodes in the base folder, so everyone may write to it, as to /tmp. Everything below it
        // is private.
        if let Some(base) = dir.parent() {
            create_dir(base, 0o1777)?;
        }
        for path in [dir, &dir.join("h"), &dir.join("s"), &dir.join("l")] {
            create_dir(path, 0o700)?;
        }
        Ok(())
    }

    /// Uses the folders again after an exec, with the locks that stayed held.
    pub fn from_inherited(runtime_dir: &Path, data: &Path, locks: [File; 2]) -> Self {
        Self { runtime_dir: runtime_dir.to_path_buf(), epoch_file: EpochFile::in_data_dir(data), locks }
    }

    pub fn locks(&self) -> [BorrowedFd<'_>; 2] {
        self.locks.each_ref().map(AsFd::as_fd)
    }

    /// Locks a runtime folder alone, so that no supervisor starts in it.
    pub fn lock_runtime_dir(dir: &Path) -> Result<File, NodeDirsError> {
        Self::create_dirs(dir)?;
        take_lock(&dir.join("lock"))
    }

    /// Removes all files from which the next supervisor or `wkctl` could conclude that the node runs.
    pub fn clear_runtime_dir(dir: &Path) -> Result<(), NodeDirsError> {
        Self::remove_stale_sockets(dir, |_| false)?;
        for path in [REGISTRY_FILE, "control.sock", "node.sock"].map(|name| dir.join(name)) {
            ignore_not_found(fs::remove_file(&path)).map_err(io_error("remove", &path))?;
        }
        SavedConfig::remove(dir).map_err(io_error("remove the saved configuration in", dir))
    }

    /// Removes the sockets of earlier processes, except those that are in use.
    pub fn remove_stale_sockets(dir: &Path, is_in_use: impl Fn(&Path) -> bool) -> Result<(), NodeDirsError> {
        for subdir in ["h", "s"] {
            let path = dir.join(subdir);
            for entry in fs::read_dir(&path).map_err(io_error("read", &path))?.flatten() {
                if !is_in_use(&entry.path()) {
                    fs::remove_file(entry.path()).map_err(io_error("remove", &entry.path()))?;
                }
            }
        }
        Ok(())
    }

    pub fn runtime_dir(&self) -> &Path {
        &self.runtime_dir
    }

    /// Path of the file that records the child processes.
    pub fn registry_path(&self) -> PathBuf {
        self.runtime_dir.join(REGISTRY_FILE)
    }

    /// Whether a live supervisor holds the lock of this folder. The child of a dead one can also hold the lock for a
    /// moment, and does not count.
    fn is_locked(dir: &Path) -> bool {
        let Ok(mut lock) = OpenOptions::new().read(true).write(true).open(dir.join("lock")) else { return false };
        matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) && holder_pid(&mut lock).is_none_or(is_alive)
    }

    /// Last published epoch. 0: none.
    ///
    /// # Errors
    /// The file exists but is not a number. It is not guessed, because the cluster refuses a lower epoch.
    pub fn epoch(&self) -> Result<u64, NodeDirsError> {
        self.epoch_file.read_last().map_err(io_error("read", self.epoch_file.path()))
    }

    /// First epoch of this supervisor, higher than every published one. It is on disk when this returns.
    pub fn next_epoch(&self) -> Result<u64, NodeDirsError> {
        let next = self.epoch()? + 1;
        self.save_epoch(next)?;
        Ok(next)
    }

    /// Writes an epoch to disk. Must be called before the epoch is published.
    pub fn save_epoch(&self, epoch: u64) -> Result<(), NodeDirsError> {
        self.epoch_file.save(epoch).map_err(io_error("replace", self.epoch_file.path()))
    }
}

fn create_dir(path: &Path, mode: u32) -> Result<(), NodeDirsError> {
    DirBuilder::new().recursive(true).mode(mode).create(path).map_err(io_error("create", path))
}

fn take_lock(path: &Path) -> Result<File, NodeDirsError> {
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(path)
        .map_err(io_error("open", path))?;
    let deadline = Instant::now() + FORK_TO_EXEC_TIMEOUT;
    loop {
        let holder = match file.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) => holder_pid(&mut file),
            Err(TryLockError::Error(e)) => return Err(io_error("lock", path)(e)),
        };
        // A supervisor that is killed between fork and exec leaves its lock to the child, which releases it in a
        // moment.
        if holder.is_none_or(is_alive) || Instant::now() >= deadline {
            let holder = holder.map_or_else(|| "pid unknown".to_owned(), |pid| format!("pid {pid}"));
            return Err(NodeDirsError::Locked { path: path.to_path_buf(), holder, hint: "" });
        }
        std::thread::park_timeout(Duration::from_millis(2));
    }
    // Overwrite the old line with one of the same length, because truncating the file first delays a start by half a
    // millisecond on ext4.
    let line = format!("pid {:<10}\n", std::process::id());
    file.write_all_at(line.as_bytes(), 0).map_err(io_error("write", path))?;
    Ok(file)
}

/// Pid in a lock file: the process that holds the lock.
fn holder_pid(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut text)).ok()?;
    text.trim().strip_prefix("pid ")?.parse().ok()
}

fn is_alive(pid: u32) -> bool {
    proc::stat(pid).is_some_and(|stat| proc::is_live(&stat))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens folders again in the same process. It retries, because a child that another test is starting has copies of
    /// the locks until its exec.
    fn open_with_retry(open: impl Fn() -> Result<NodeDirs, NodeDirsError>) -> NodeDirs {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            match open() {
                Err(NodeDirsError::Locked { .. }) if Instant::now() < deadline => std::thread::yield_now(),
                opened => return opened.unwrap(),
            }
        }
    }

    #[test]
    fn second_supervisor_is_refused_with_holder_pid() {
        let base = tempfile::tempdir().unwrap();
        let run = base.path().join("run");
        let data = base.path().join("data");
        let logs = base.path().join("logs");
        let first = NodeDirs::open(&run, &data, &logs).unwrap();
        let error = NodeDirs::open(&run, &data, &logs).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        assert!(!error.contains("cluster.nodeId"), "{error}");
        let other_data = NodeDirs::open(&run, &base.path().join("other data"), &logs).unwrap_err().to_string();
        assert!(other_data.contains("set another cluster.nodeId"), "{other_data}");
        let other_dir = NodeDirs::open(&base.path().join("other"), &data, &logs).unwrap_err();
        assert!(matches!(other_dir, NodeDirsError::Locked { .. }), "same data, other sockets: {other_dir}");
        drop(first);
        open_with_retry(|| NodeDirs::open(&run, &data, &logs));
    }

    #[test]
    fn shared_base_folder_gets_sticky_bit() {
        let base = tempfile::tempdir().unwrap();
        let runtime_base = base.path().join("runs");
        fs::create_dir(&runtime_base).unwrap();
        for (before, after) in [(0o777, 0o1777), (0o755, 0o755), (0o1777, 0o1777)] {
            fs::set_permissions(&runtime_base, Permissions::from_mode(before)).unwrap();
            drop(open_with_retry(|| {
                NodeDirs::open(&runtime_base.join("1001"), &base.path().join("data"), &base.path().join("logs"))
            }));
            assert_eq!(fs::metadata(&runtime_base).unwrap().mode() & 0o7777, after);
        }
        NodeDirs::create_dirs(&base.path().join("new/1001")).unwrap();
        assert_eq!(fs::metadata(base.path().join("new")).unwrap().mode() & 0o1000, 0o1000);
    }

    #[test]
    fn waits_for_lock_of_dead_supervisor() {
        let base = tempfile::tempdir().unwrap();
        let open = || NodeDirs::open(&base.path().join("run"), &base.path().join("data"), &base.path().join("logs"));
        let first = open().unwrap();
        // Copies of the locks, as a child of this process has them before its exec.
        let child = first.locks().map(|lock| lock.try_clone_to_owned().unwrap());
        for path in ["run/lock", "data/supervisor/lock"] {
            fs::write(base.path().join(path), format!("pid {}", u32::MAX)).unwrap();
        }
        assert!(!NodeDirs::is_locked(&base.path().join("run")));
        drop(first);
        let child_exec = std::thread::spawn(move || {
            std::thread::park_timeout(Duration::from_millis(30));
            drop(child);
        });
        open().unwrap();
        child_exec.join().unwrap();
        let locks = [base.path().join("run/lock"), base.path().join("data/supervisor/lock")]
            .map(|p| fs::read_to_string(p).unwrap());
        assert_eq!(
            locks.map(|text| text.trim().to_owned()),
            [format!("pid {}", std::process::id()), format!("pid {}", std::process::id())]
        );
    }

    #[test]
    fn epoch_never_decreases() {
        let base = tempfile::tempdir().unwrap();
        let open = || {
            open_with_retry(|| {
                NodeDirs::open(&base.path().join("run"), &base.path().join("data"), &base.path().join("logs"))
            })
        };
        let node_dirs = open();
        assert_eq!(node_dirs.next_epoch().unwrap(), 1);
        assert_eq!(node_dirs.epoch().unwrap(), 1);
        node_dirs.save_epoch(7).unwrap();
        drop(node_dirs);
        assert_eq!(open().next_epoch().unwrap(), 8);
        fs::write(base.path().join("data/supervisor/epoch"), "seven").unwrap();
        assert!(open().next_epoch().is_err());
    }
}
