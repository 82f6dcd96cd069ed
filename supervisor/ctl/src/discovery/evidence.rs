//! Evidence that something runs in a runtime folder: sockets, the holder of its lock, and processes.
//!
//! Nothing here takes a lock, because that could make the start of a supervisor fail.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use procfs::process::Process;
use wk_rpc::table::NODE_SOCKET;
use wk_types::InstanceName;

use super::CONTROL_SOCKET;
use crate::limits::{IN_FLIGHT_POLL_INTERVAL, SOCKET_CHECK_INTERVAL, SUPERVISOR_SOCKET_TIMEOUT};
use crate::marker::MarkerScan;

/// A daemon that a supervisor has started, and that has outlived it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnsupervisedDaemon {
    pub(crate) name: InstanceName,
    /// Runtime folder, as its supervisor has spelled the path.
    pub(super) dir: PathBuf,
    /// `None`: it belongs to another user.
    pub(crate) process: Option<ProcessIds>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessIds {
    pub(crate) pid: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// A node that runs anywhere on this machine.
#[derive(Debug)]
pub(crate) struct RunningNode {
    pub(crate) dir: PathBuf,
    pub(crate) has_supervisor: bool,
}

/// The processes and sockets of this machine. Each list is read when it is first needed.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    processes: OnceCell<MarkerScan>,
    sockets: OnceCell<Vec<PathBuf>>,
}

impl Evidence {
    /// Daemons that a supervisor has started in this folder, in the order of a start.
    pub(crate) fn daemons(&self, dir: &Path) -> Vec<UnsupervisedDaemon> {
        let mut daemons = Vec::new();
        if rustix::process::geteuid().is_root() || is_own(dir) {
            let scan = self.processes.get_or_init(MarkerScan::scan);
            for marked_dir in scan.runtime_dirs().into_iter().filter(|marked| is_same_dir(marked, dir)) {
                for found in scan.for_node(marked_dir).into_iter().filter(|found| found.is_session_leader) {
                    let process = ProcessIds { pid: found.pid, uid: found.uid, gid: found.gid };
                    daemons.push(UnsupervisedDaemon {
                        name: found.marker.name,
                        dir: marked_dir.into(),
                        process: Some(process),
                    });
                }
            }
        } else if !is_denied(dir) {
            let health_dir = dir.join("h");
            let sockets = self.sockets().iter().filter(|socket| socket.parent() == Some(&health_dir));
            let names = sockets.filter_map(|socket| supervised_instance(socket));
            daemons.extend(names.map(|name| UnsupervisedDaemon { name, dir: dir.into(), process: None }));
        }
        daemons.sort_by_key(|daemon| daemon.name);
        daemons
    }

    /// Whether a process has a socket below this folder, and this user may not use the folder.
    pub(super) fn is_inaccessible(&self, dir: &Path) -> bool {
        is_denied(dir) && self.sockets().iter().any(|socket| socket.starts_with(dir))
    }

    /// All nodes that have open sockets, also those of other users.
    pub(crate) fn running_nodes(&self) -> Vec<RunningNode> {
        let mut nodes = BTreeMap::new();
        for socket in self.sockets() {
            let Some(socket_dir) = socket.parent() else { continue };
            if socket.ends_with(NODE_SOCKET) && self.sockets().contains(&socket_dir.join(CONTROL_SOCKET)) {
                nodes.insert(socket_dir, true);
            } else if socket_dir.ends_with("h")
                && supervised_instance(socket).is_some()
                && let Some(dir) = socket_dir.parent()
            {
                nodes.entry(dir).or_insert(false);
            }
        }
        nodes.into_iter().map(|(dir, has_supervisor)| RunningNode { dir: dir.to_owned(), has_supervisor }).collect()
    }

    /// Paths of the open Unix sockets, which every user may list. `procfs` would cut a path at its first space.
    fn sockets(&self) -> &[PathBuf] {
        self.sockets.get_or_init(|| {
            let table = fs::read("/proc/self/net/unix").unwrap_or_default();
            let table = String::from_utf8_lossy(&table);
            let paths = table.lines().filter_map(|line| line.split_once(" /"));
            let mut paths: Vec<PathBuf> = paths.map(|(_, path)| Path::new("/").join(path)).collect();
            paths.sort();
            paths.dedup();
            paths
        })
    }
}

/// Whether a supervisor runs in this folder. Waits for the socket of one that is starting, or for the end of one that
/// is stopping.
pub(super) fn has_supervisor(dir: &Path) -> bool {
    // `wksupervisor reap` and `drain` hold the lock too.
    wait_for_socket(dir, SUPERVISOR_SOCKET_TIMEOUT, || lock_holder(dir).is_some_and(runs_a_node))
}

/// Whether a supervisor runs whose runtime folder was removed. Waits until it has created its socket again.
pub(super) fn has_supervisor_without_dir(dir: &Path) -> bool {
    let removed_lock = dir.join("lock (deleted)");
    let owner = owner(dir);
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let mut pids =
        processes.filter(|process| process.uid().is_ok_and(|uid| uid == owner)).map(|p| p.pid.unsigned_abs());
    let Some(pid) = pids.find(|pid| runs_a_node(*pid) && open_files(*pid).any(|file| file == removed_lock)) else {
        return false;
    };
    wait_for_socket(dir, SOCKET_CHECK_INTERVAL + SUPERVISOR_SOCKET_TIMEOUT, || runs_a_node(pid))
}

/// Returns false if the supervisor ends first.
fn wait_for_socket(dir: &Path, timeout: Duration, is_alive: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while UnixStream::connect(dir.join(CONTROL_SOCKET)).is_err() {
        if !is_alive() {
            return false;
        }
        if Instant::now() >= deadline {
            break;
        }
        std::thread::park_timeout(IN_FLIGHT_POLL_INTERVAL);
    }
    true
}

/// The live process that has locked this runtime folder. `None` also if this user may not see it.
pub fn lock_holder(dir: &Path) -> Option<u32> {
    let lock = dir.join("lock");
    if !lock.is_file() {
        return None;
    }
    let pid = fs::read_to_string(&lock).ok()?.trim().strip_prefix("pid ")?.parse().ok()?;
    let lock = fs::canonicalize(lock).ok()?;
    if open_files(pid).any(|file| file == lock) { Some(pid) } else { None }
}

/// Runtime folder of the supervisor with this pid, which has the lock file in it open. `None` if this user cannot see
/// its files.
pub(crate) fn runtime_dir_of_pid(pid: u32) -> Option<PathBuf> {
    let locks = open_files(pid).filter(|file| file.ends_with("lock"));
    locks.filter_map(|file| Some(file.parent()?.to_owned())).find(|dir| dir.join(CONTROL_SOCKET).exists())
}

fn open_files(pid: u32) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.filter_map(|fd| fs::read_link(fd.path()).ok())
}

/// Whether this process is a supervisor.
pub(crate) fn runs_a_node(pid: u32) -> bool {
    let words = Process::new(pid.cast_signed()).and_then(|process| process.cmdline()).unwrap_or_default();
    words.get(1).is_some_and(|command| command == "run")
}

/// User of a runtime folder. One that was removed counts as the caller's.
pub(super) fn owner(dir: &Path) -> u32 {
    for ancestor in dir.ancestors() {
        match ancestor.metadata() {
            Ok(metadata) => return metadata.uid(),
            Err(err) if err.kind() == io::ErrorKind::PermissionDenied => {}
            Err(_) => break,
        }
    }
    rustix::process::geteuid().as_raw()
}

/// Whether this runtime folder belongs to the caller.
pub(crate) fn is_own(dir: &Path) -> bool {
    owner(dir) == rustix::process::geteuid().as_raw()
}

fn is_denied(dir: &Path) -> bool {
    UnixStream::connect(dir.join(CONTROL_SOCKET)).is_err_and(|err| err.kind() == io::ErrorKind::PermissionDenied)
}

fn is_same_dir(first: &Path, second: &Path) -> bool {
    first == second
        || fs::canonicalize(first).is_ok_and(|first| fs::canonicalize(second).is_ok_and(|real| real == first))
}

/// Instance of a socket `<instance>.<generation>.sock`. Generation 0 is that of a systemd unit.
fn supervised_instance(socket: &Path) -> Option<InstanceName> {
    let (name, generation) = socket.file_name()?.to_str()?.strip_suffix(".sock")?.rsplit_once('.')?;
    if generation == "0" { None } else { name.parse().ok() }
}
