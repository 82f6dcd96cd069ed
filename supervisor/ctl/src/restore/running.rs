//! Finds out whether a running node uses the data folder of a restore. The locks in that folder are not enough: when it is moved or
//! removed, they go with it, and the node writes its next files into the restored folder.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use wk_config::Config;
use wk_types::Exit;

use super::places::Places;
use crate::failure::Failure;
use crate::installed::{self, RUNTIME_BASE, SAVED_CONFIG};
use crate::sets::{Set, Sets};

/// Longest wait for a node that is stopping.
const STOPS_WITHIN: Duration = Duration::from_secs(2);
/// Pause between two checks during that wait.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// Files in the data folder that a running supervisor or cluster daemon has locked.
const LOCKS: [&str; 2] = ["supervisor/lock", "cluster/lock"];

/// Fails if the node runs.
pub(super) fn refuse(places: &Places) -> Result<(), Failure> {
    let until = Instant::now() + STOPS_WITHIN;
    while let Some(command) = stop_command(places) {
        if Instant::now() >= until {
            return Err(Failure::new(Exit::Temporary, format!("the node of {} runs: stop it first ({command})", places.data.display())));
        }
        std::thread::park_timeout(CHECK_EVERY);
    }
    Ok(())
}

/// Advice on how to stop the node. `None`: it does not run.
fn stop_command(places: &Places) -> Option<String> {
    let is_restored = |config: Config| resolved(&config.data_path()) == resolved(&places.data);
    let installed_set = Sets::query().running();
    if let Some(set) = installed_set.filter(|_| installed::config().is_ok_and(is_restored)) {
        let command = match set {
            Set::Service => "`systemctl stop wukongim`",
            Set::Target => "`wkctl stop`, or `systemctl stop wukongim.target`",
        };
        return Some(command.to_owned());
    }
    // Several nodes can have the same default runtime folder, so compare the data folder wherever it is known: that of the installed node
    // was compared above, and a supervisor records its own.
    let is_installed = |dir: &Path| installed_set.is_some() && dir.starts_with(RUNTIME_BASE);
    let has_our_id = |dir: &Path| places.own_runtime.iter().any(|own| own == dir) && !is_installed(dir);
    let is_ours = |dir: &Path| saved_config(dir).map_or_else(|| has_our_id(dir), is_restored);
    if let Some(dir) = runtime_folders(places).into_iter().find(|dir| is_ours(dir) && answers(dir)) {
        return Some(match UnixStream::connect(dir.join("control.sock")) {
            Ok(_) => format!("`wkctl --runtime {} stop --supervisor`", dir.display()),
            Err(_) => format!("its daemons run without a supervisor in {}; `wksupervisor reap` ends those of a killed one", dir.display()),
        });
    }
    let is_held =
        |lock: &str| File::open(places.data.join(lock)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)));
    LOCKS.into_iter().any(is_held).then(|| "`wkctl stop --supervisor`, or `systemctl stop wukongim`".to_owned())
}

/// Possible runtime folders: those that follow from the configuration, and those of running processes, which may have got theirs from
/// `--runtime` or from other variables.
fn runtime_folders(places: &Places) -> BTreeSet<PathBuf> {
    let mut folders: BTreeSet<PathBuf> = places.runtime.iter().flat_map(|base| entries(base).chain([base.clone()])).collect();
    for process in procfs::process::all_processes().into_iter().flatten().flatten() {
        if process.stat().is_ok_and(|stat| stat.comm == "wksupervisor") {
            folders.extend(crate::find::dir_of_process(process.pid().unsigned_abs()));
        }
        folders.extend(process.environ().ok().and_then(|mut variables| variables.remove(OsStr::new("WK_RUNTIME"))).map(PathBuf::from));
    }
    folders
}

/// Configuration that the supervisor of this runtime folder uses, or used until it was killed.
fn saved_config(dir: &Path) -> Option<Config> {
    let file = Some(dir.join(SAVED_CONFIG)).filter(|file| file.is_file())?;
    let saved: serde_json::Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    Config::known_of_json(saved.get("json")?.as_str()?).ok().map(|(config, _)| config)
}

/// Whether a supervisor or a daemon listens in this runtime folder. `h` has the health sockets of the daemons.
fn answers(dir: &Path) -> bool {
    let is_socket = |path: &PathBuf| path.metadata().is_ok_and(|file| file.file_type().is_socket());
    entries(dir).chain(entries(&dir.join("h"))).filter(is_socket).any(|socket| UnixStream::connect(socket).is_ok())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The path without symbolic links, even if its last parts no longer exist.
fn resolved(path: &Path) -> PathBuf {
    let existing = path.ancestors().find_map(|start| Some(fs::canonicalize(start).ok()?.join(path.strip_prefix(start).ok()?)));
    existing.unwrap_or_else(|| path.to_owned())
}
