//! Finds out whether a running node uses the data folder of a restore. The locks in that folder are not enough: when it
//! is moved or removed, they go with it, and the node writes its next files into the restored folder.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use wk_config::Config;
use wk_types::Exit;

use super::target_paths::TargetPaths;
use crate::failure::Failure;
use crate::installation::{self, RUNTIME_BASE};
use crate::saved_config::SavedConfig;
use crate::systemd_mode::{SystemdMode, UnitStates};

/// Longest wait for a node that is stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Files in the data folder that a running supervisor or cluster daemon has locked.
const LOCK_FILES: [&str; 2] = ["supervisor/lock", "cluster/lock"];

/// Fails if the node runs.
pub(super) fn ensure_stopped(paths: &TargetPaths) -> Result<(), Failure> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while let Some(command) = stop_advice(paths) {
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Temporary,
                format!("the node of {} is running: stop it first ({command})", paths.data.display()),
            ));
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    Ok(())
}

/// Advice on how to stop the node of this data folder. `None`: it does not run.
pub fn stop_advice_for(data: &Path) -> Option<String> {
    stop_advice(&TargetPaths { data: data.to_owned(), ..TargetPaths::default() })
}

/// Advice on how to stop the node. `None`: it does not run.
fn stop_advice(paths: &TargetPaths) -> Option<String> {
    let uses_target_data = |config: Config| resolve_symlinks(&config.data_path()) == resolve_symlinks(&paths.data);
    let running_mode = UnitStates::query().running_mode();
    if let Some(mode) = running_mode
        && installation::load_config().is_ok_and(uses_target_data)
    {
        let command = match mode {
            SystemdMode::Supervised => "`systemctl stop wukongim`",
            SystemdMode::UnitPerDaemon => "`wkctl stop`, or `systemctl stop wukongim.target`",
        };
        return Some(command.to_owned());
    }
    // Several nodes can have the same default runtime folder, so compare the data folder wherever it is known: that of
    // the installed node was compared above, and a supervisor records its own.
    let is_installed = |dir: &Path| running_mode.is_some() && dir.starts_with(RUNTIME_BASE);
    let is_target_node = |dir: &Path| match SavedConfig::read(dir).and_then(|saved| saved.settings()) {
        Some(config) => uses_target_data(config),
        None => paths.node_runtime_dirs.iter().any(|node_dir| node_dir == dir) && !is_installed(dir),
    };
    if let Some(dir) = runtime_dirs(paths).into_iter().find(|dir| is_target_node(dir) && has_listener(dir)) {
        return Some(format!("`wkctl --runtime {} stop --supervisor`", dir.display()));
    }
    if LOCK_FILES.into_iter().any(|lock| is_locked(&paths.data.join(lock))) {
        return Some("`wkctl stop --supervisor`, or `systemctl stop wukongim`".to_owned());
    }
    None
}

fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Possible runtime folders: those that follow from the configuration, and those of running processes, which may have
/// got theirs from `--runtime` or from other variables.
fn runtime_dirs(paths: &TargetPaths) -> BTreeSet<PathBuf> {
    let mut dirs: BTreeSet<PathBuf> =
        paths.runtime_bases.iter().flat_map(|base| dir_entries(base).chain([base.clone()])).collect();
    for process in procfs::process::all_processes().into_iter().flatten().flatten() {
        if process.stat().is_ok_and(|stat| stat.comm == "wksupervisor") {
            dirs.extend(crate::discovery::runtime_dir_of_pid(process.pid().unsigned_abs()));
        }
        dirs.extend(
            process
                .environ()
                .ok()
                .and_then(|mut variables| variables.remove(OsStr::new("WK_RUNTIME")))
                .map(PathBuf::from),
        );
    }
    dirs
}

/// Whether a supervisor or a daemon listens in this runtime folder. `h` has the health sockets of the daemons.
fn has_listener(dir: &Path) -> bool {
    dir_entries(dir)
        .chain(dir_entries(&dir.join("h")))
        .filter(|path| is_socket(path))
        .any(|socket| UnixStream::connect(socket).is_ok())
}

fn is_socket(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.file_type().is_socket())
}

fn dir_entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The path without symbolic links, even if its last parts no longer exist.
pub(super) fn resolve_symlinks(path: &Path) -> PathBuf {
    let existing = path
        .ancestors()
        .find_map(|ancestor| Some(fs::canonicalize(ancestor).ok()?.join(path.strip_prefix(ancestor).ok()?)));
    existing.unwrap_or_else(|| path.to_owned())
}
