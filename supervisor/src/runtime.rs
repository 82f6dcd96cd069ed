//! Manages the folders of the node, the supervisor's locks, and the file with the epoch (version) of the node table.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use wk_node::EpochFile;

use crate::engine::proc;
use crate::limits::BIRTH_WAIT;

/// Hint for the case that a supervisor with the same node id uses another data folder, and so is probably another node.
const OTHER_NODE: &str =
    ". It has another data folder: to run a second node on this machine, set another cluster.nodeId and other ports for it";

/// File that records the child processes.
const LEDGER: &str = "state";

/// The folders cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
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
    #[error("another supervisor runs this node: {holder} ({} is locked){cure}", path.display())]
    Held {
        path: PathBuf,
        /// Pid that the other supervisor wrote into the lock file.
        holder: String,
        /// Advice for the operator if the other supervisor seems to run a different node. Otherwise empty.
        cure: &'static str,
    },
    /// The folder belongs to another user.
    #[error("{} belongs to another user: remove it, or set supervisor.runtimeDir", .0.display())]
    Owner(PathBuf),
}

fn io_error(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RuntimeError {
    let path = path.to_path_buf();
    move |source| RuntimeError::Io { step, path, source }
}

/// Folders and locks of the node. The supervisor holds them while it lives.
#[derive(Debug)]
pub struct Runtime {
    dir: PathBuf,
    epoch: EpochFile,
    /// Dropped last, because the next owner of the locks may unlink and bind the sockets.
    locks: [File; 2],
}

impl Runtime {
    /// Creates the folders and takes two locks: one beside the sockets, one beside the data.
    ///
    /// # Errors
    /// [`RuntimeError::Held`] names the other supervisor.
    pub fn open(dir: &Path, data: &Path, logs: &Path) -> Result<Self, RuntimeError> {
        let own = data.join("supervisor");
        Self::make_folders(dir)?;
        for path in [&own, logs] {
            DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error("create", path))?;
        }
        let (owner, me) = (fs::metadata(dir).map_err(io_error("look at", dir))?.uid(), rustix::process::geteuid().as_raw());
        if owner != me {
            return Err(RuntimeError::Owner(dir.to_path_buf()));
        }
        if let Some(base) = dir.parent() {
            if !wk_config::is_trusted_base(base, me) {
                return Err(RuntimeError::Owner(base.to_path_buf()));
            }
            Self::guard(base, me)?;
        }
        let sockets = take_lock(&dir.join("lock")).map_err(|err| match err {
            RuntimeError::Held { path, holder, .. } if !Self::is_held(&own) => RuntimeError::Held { path, holder, cure: OTHER_NODE },
            err => err,
        })?;
        let locks = [sockets, take_lock(&own.join("lock"))?];
        Ok(Self { dir: dir.to_path_buf(), epoch: EpochFile::of(data), locks })
    }

    /// Sets the sticky bit on the base folder if we own it and other users may write to it. As in `/tmp`, they can still create folders
    /// there, but cannot replace the folder of this node.
    fn guard(base: &Path, me: u32) -> Result<(), RuntimeError> {
        let meta = fs::metadata(base).map_err(io_error("look at", base))?;
        let mode = meta.mode() & 0o7777;
        if meta.uid() == me && mode & 0o022 != 0 && mode & 0o1000 == 0 {
            fs::set_permissions(base, Permissions::from_mode(mode | 0o1000)).map_err(io_error("set the sticky bit of", base))?;
            tracing::warn!(folder = %base.display(), "other users may write into the runtime folder: its sticky bit is set now");
        }
        Ok(())
    }

    /// Creates the folders of the sockets and instance locks.
    pub fn make_folders(dir: &Path) -> Result<(), RuntimeError> {
        let make = |path: &Path, mode| DirBuilder::new().recursive(true).mode(mode).create(path).map_err(io_error("create", path));
        // Other users may have nodes in the base folder, so everyone may write to it, as to /tmp. Everything below it is private.
        if let Some(base) = dir.parent() {
            make(base, 0o1777)?;
        }
        [dir, &dir.join("h"), &dir.join("s"), &dir.join("l")].into_iter().try_for_each(|path| make(path, 0o700))
    }

    /// Uses the folders again after an exec, with the locks that stayed held.
    pub fn inherit(dir: &Path, data: &Path, locks: [File; 2]) -> Self {
        Self { dir: dir.to_path_buf(), epoch: EpochFile::of(data), locks }
    }

    pub fn locks(&self) -> [BorrowedFd<'_>; 2] {
        self.locks.each_ref().map(AsFd::as_fd)
    }

    /// Removes the sockets of earlier processes, except those in `keep`. These processes must have ended.
    pub fn clean(&self, keep: &[PathBuf]) -> Result<(), RuntimeError> {
        for folder in ["h", "s"] {
            let path = self.dir.join(folder);
            for entry in fs::read_dir(&path).map_err(io_error("read", &path))?.flatten() {
                if !keep.contains(&entry.path()) {
                    fs::remove_file(entry.path()).map_err(io_error("remove", &entry.path()))?;
                }
            }
        }
        Ok(())
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Path of the file that records the child processes.
    pub fn ledger(&self) -> PathBuf {
        self.dir.join(LEDGER)
    }

    /// Whether a record of child processes is in this folder.
    pub fn has_ledger(dir: &Path) -> bool {
        dir.join(LEDGER).try_exists().is_ok_and(|there| there)
    }

    /// Whether a live supervisor holds the lock of this folder. The child of a dead one can also hold the lock for a moment, and does not
    /// count.
    #[must_use]
    pub fn is_held(dir: &Path) -> bool {
        let Ok(mut lock) = OpenOptions::new().read(true).write(true).open(dir.join("lock")) else { return false };
        matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) && holder(&mut lock).is_none_or(lives)
    }

    /// Last published epoch. 0: none.
    ///
    /// # Errors
    /// The file exists but is not a number. It is not guessed, because the cluster refuses a lower epoch.
    pub fn epoch(&self) -> Result<u64, RuntimeError> {
        self.epoch.last().map_err(io_error("read", self.epoch.path()))
    }

    /// First epoch of this supervisor, higher than every published one. It is on disk when this returns.
    pub fn next_epoch(&self) -> Result<u64, RuntimeError> {
        let next = self.epoch()? + 1;
        self.save_epoch(next)?;
        Ok(next)
    }

    /// Writes an epoch to disk. Must be called before the epoch is published.
    pub fn save_epoch(&self, epoch: u64) -> Result<(), RuntimeError> {
        self.epoch.save(epoch).map_err(io_error("replace", self.epoch.path()))
    }
}

fn take_lock(path: &Path) -> Result<File, RuntimeError> {
    let mut file = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(path).map_err(io_error("open", path))?;
    let until = Instant::now() + BIRTH_WAIT;
    loop {
        let holder = match file.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) => holder(&mut file),
            Err(TryLockError::Error(e)) => return Err(io_error("lock", path)(e)),
        };
        // A supervisor that is killed between fork and exec leaves its lock to the child, which releases it in a moment.
        if holder.is_none_or(lives) || Instant::now() >= until {
            let holder = holder.map_or_else(|| "pid unknown".to_owned(), |pid| format!("pid {pid}"));
            return Err(RuntimeError::Held { path: path.to_path_buf(), holder, cure: "" });
        }
        std::thread::park_timeout(Duration::from_millis(2));
    }
    // Overwrite the old line with one of the same length, because truncating the file first delays a start by half a millisecond on ext4.
    let line = format!("pid {:<10}\n", std::process::id());
    file.write_all_at(line.as_bytes(), 0).map_err(io_error("write", path))?;
    Ok(file)
}

/// Pid in a lock file: the process that holds the lock.
fn holder(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut text)).ok()?;
    text.trim().strip_prefix("pid ")?.parse().ok()
}

fn lives(pid: u32) -> bool {
    proc::stat(pid).is_some_and(|stat| proc::is_live(&stat))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens folders again in the same process. It retries, because a child that another test is starting has copies of the locks until its
    /// exec.
    fn again(open: impl Fn() -> Result<Runtime, RuntimeError>) -> Runtime {
        let until = Instant::now() + Duration::from_secs(30);
        loop {
            match open() {
                Err(RuntimeError::Held { .. }) if Instant::now() < until => std::thread::yield_now(),
                opened => return opened.unwrap(),
            }
        }
    }

    #[test]
    fn second_supervisor_is_refused_with_the_pid_of_the_first() {
        let base = tempfile::tempdir().unwrap();
        let run = base.path().join("run");
        let data = base.path().join("data");
        let logs = base.path().join("logs");
        let first = Runtime::open(&run, &data, &logs).unwrap();
        let error = Runtime::open(&run, &data, &logs).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())) && !error.contains("cluster.nodeId"), "{error}");
        let other_data = Runtime::open(&run, &base.path().join("other data"), &logs).unwrap_err().to_string();
        assert!(other_data.contains("set another cluster.nodeId"), "{other_data}");
        let other_dir = Runtime::open(&base.path().join("other"), &data, &logs).unwrap_err();
        assert!(matches!(other_dir, RuntimeError::Held { .. }), "same data, other sockets: {other_dir}");
        drop(first);
        again(|| Runtime::open(&run, &data, &logs));
    }

    #[test]
    fn other_users_cannot_replace_the_folder_of_a_node() {
        let base = tempfile::tempdir().unwrap();
        let runs = base.path().join("runs");
        fs::create_dir(&runs).unwrap();
        for (before, after) in [(0o777, 0o1777), (0o755, 0o755), (0o1777, 0o1777)] {
            fs::set_permissions(&runs, Permissions::from_mode(before)).unwrap();
            drop(again(|| Runtime::open(&runs.join("1001"), &base.path().join("data"), &base.path().join("logs"))));
            assert_eq!(fs::metadata(&runs).unwrap().mode() & 0o7777, after);
        }
        Runtime::make_folders(&base.path().join("new/1001")).unwrap();
        assert_eq!(fs::metadata(base.path().join("new")).unwrap().mode() & 0o1000, 0o1000);
    }

    #[test]
    fn the_lock_of_a_dead_supervisor_is_waited_for() {
        let base = tempfile::tempdir().unwrap();
        let open = || Runtime::open(&base.path().join("run"), &base.path().join("data"), &base.path().join("logs"));
        let first = open().unwrap();
        // Copies of the locks, as a child of this process has them before its exec.
        let child = first.locks().map(|lock| lock.try_clone_to_owned().unwrap());
        for path in ["run/lock", "data/supervisor/lock"] {
            fs::write(base.path().join(path), format!("pid {}", u32::MAX)).unwrap();
        }
        assert!(!Runtime::is_held(&base.path().join("run")));
        drop(first);
        let executes = std::thread::spawn(move || {
            std::thread::park_timeout(Duration::from_millis(30));
            drop(child);
        });
        open().unwrap();
        executes.join().unwrap();
        let locks = [base.path().join("run/lock"), base.path().join("data/supervisor/lock")].map(|p| fs::read_to_string(p).unwrap());
        assert_eq!(
            locks.map(|text| text.trim().to_owned()),
            [format!("pid {}", std::process::id()), format!("pid {}", std::process::id())]
        );
    }

    #[test]
    fn epoch_never_falls() {
        let base = tempfile::tempdir().unwrap();
        let open = || again(|| Runtime::open(&base.path().join("run"), &base.path().join("data"), &base.path().join("logs")));
        let runtime = open();
        assert_eq!(runtime.next_epoch().unwrap(), 1);
        assert_eq!(runtime.epoch().unwrap(), 1);
        runtime.save_epoch(7).unwrap();
        drop(runtime);
        assert_eq!(open().next_epoch().unwrap(), 8);
        fs::write(base.path().join("data/supervisor/epoch"), "seven").unwrap();
        assert!(open().next_epoch().is_err());
    }
}
