//! Finds the processes that a killed supervisor left running, checks them, and adopts or ends them.
//!
//! A recorded process id is trusted only if the process has the recorded start time and carries the marker
//! (`WK_INSTANCE`, `WK_RUNTIME`) in its environment. A pidfd makes sure that both checks are about the same process.
//! Later the process also has to report its random identity on its health socket.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use procfs::ProcError;
use procfs::process::FDTarget;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use wk_ctl::marker::{EnvMarker, MarkedProcess, MarkerScan, environment, parse_environment};
use wk_ctl::programs::ProgramLocation;
use wk_types::InstanceName;

use crate::limits::SPAWN_INTENT_TIMEOUT;
use crate::os::process::Process;
use crate::os::{proc, sys};
use crate::process_table::cause::ProcessExit;
use crate::spec::NodeSpec;
use crate::takeover::process_registry::{RegistryState, SpawnIntent};
use crate::takeover::stray_processes::{WaitPolicy, terminate_all};

/// A process of the node that the supervisor watches.
#[derive(Debug)]
pub struct WatchedProcess {
    pub marker: EnvMarker,
    pub pid: u32,
    /// Start time in clock ticks since boot. 0: not read yet.
    pub start_time: u64,
    pub process: Process,
    /// Whether it was in the registry. False: it was found only by its marker.
    pub in_registry: bool,
}

/// State of the earlier supervisor's processes.
#[derive(Debug, Default)]
pub struct ProcessScan {
    /// Adopted processes.
    pub alive: Vec<WatchedProcess>,
    /// Recorded processes that have ended.
    pub dead: Vec<(InstanceName, ProcessExit)>,
    /// Processes that were ended because they do not belong to the node, as text.
    pub terminated: Vec<String>,
}

/// Finds the processes of the node with runtime folder `dir`, first in the saved registry and then by their marker.
/// Ends those that do not match a daemon of `spec`, because the configuration has changed meanwhile. `stored_pidfds`:
/// pidfds that systemd kept, which give the exit status of ended processes.
#[must_use]
pub fn scan_processes(
    dir: &Path,
    saved: Option<&RegistryState>,
    spec: &NodeSpec,
    programs: &ProgramLocation,
    stored_pidfds: &BTreeMap<InstanceName, OwnedFd>,
    wait_policy: &WaitPolicy<'_>,
) -> ProcessScan {
    let mut scan = ProcessScan::default();
    if let Some(saved) = saved {
        await_pending_spawns(dir, &saved.intents);
        for (instance, start_time) in saved.instances.values() {
            let Some(saved_process) = &instance.process else { continue };
            let marker = EnvMarker {
                name: instance.name,
                generation: instance.generation,
                incarnation: saved_process.incarnation,
            };
            match verify(dir, &marker, saved_process.pid, Some(*start_time)) {
                Ok(_)
                    if !spec
                        .daemons
                        .get(&instance.name.daemon)
                        .is_some_and(|s| has_args(saved_process.pid, &s.args)) =>
                {
                    scan.dead.push((instance.name, ProcessExit::Unknown));
                }
                Ok(process) => {
                    scan.alive.push(WatchedProcess {
                        marker,
                        pid: saved_process.pid,
                        start_time: *start_time,
                        process,
                        in_registry: true,
                    });
                }
                Err(ProcessExit::Unknown) => {
                    let status = stored_pidfds.get(&instance.name).and_then(|fd| sys::exit_status(fd.as_fd()));
                    scan.dead.push((instance.name, status.map_or(ProcessExit::Unknown, ProcessExit::from)));
                }
                Err(exit) => scan.dead.push((instance.name, exit)),
            }
        }
    }
    let mut strays = MarkerScan::scan().for_node(dir);
    strays.retain(|s| scan.alive.iter().all(|a| a.marker != s.marker));
    // If two processes of an instance are not in the registry, adopt the newer one.
    strays.sort_by_key(|s| (s.marker.name, std::cmp::Reverse(s.marker.generation)));
    let mut to_terminate = Vec::new();
    for stray in strays {
        let is_slot_free = scan.alive.iter().all(|a| a.marker.name != stray.marker.name);
        let is_adoptable = stray.is_session_leader
            && is_slot_free
            && spec
                .daemons
                .get(&stray.marker.name.daemon)
                .is_some_and(|s| runs_binary(stray.pid, &programs.path(s.binary)) && has_args(stray.pid, &s.args));
        match verify(dir, &stray.marker, stray.pid, None) {
            Ok(process) if is_adoptable => {
                let start_time = proc::stat(stray.pid).map_or(0, |stat| stat.starttime);
                scan.alive.push(WatchedProcess {
                    marker: stray.marker,
                    pid: stray.pid,
                    start_time,
                    process,
                    in_registry: false,
                });
            }
            Ok(process) => to_terminate.push((stray, process)),
            Err(_) => {}
        }
    }
    scan.terminated = terminate_all(to_terminate, wait_policy);
    scan.dead.retain(|(name, _)| scan.alive.iter().all(|a| a.marker.name != *name));
    scan
}

/// All processes of the node with runtime folder `dir`.
pub(crate) fn find_processes(dir: &Path) -> Vec<(MarkedProcess, Process)> {
    let mut found = Vec::new();
    for marked in MarkerScan::scan().for_node(dir) {
        if let Ok(process) = verify(dir, &marked.marker, marked.pid, None) {
            found.push((marked, process));
        }
    }
    found
}

/// Checks the start time and marker of a process. Opens the pidfd first, so that the checks and the pidfd refer to the
/// same process.
fn verify(dir: &Path, marker: &EnvMarker, pid: u32, start_time: Option<u64>) -> Result<Process, ProcessExit> {
    let (raw, pidfd) = proc::open_pidfd(pid).ok_or(ProcessExit::Unknown)?;
    let stat =
        proc::stat(pid).filter(|stat| start_time.is_none_or(|at| stat.starttime == at)).ok_or(ProcessExit::Unknown)?;
    let process =
        Process::from_existing(raw, pidfd, &marker.identity(), stat.ppid.unsigned_abs() == std::process::id());
    if !proc::is_live(&stat) {
        return Err(process.reap());
    }
    let is_match = match environment(pid) {
        Ok(vars) => parse_environment(&vars)
            .is_some_and(|(found_marker, runtime_dir)| found_marker == *marker && runtime_dir == dir),
        // The start time matches, within the same boot. A process that hides its environment has to prove its identity
        // on its health socket later.
        Err(err) => start_time.is_some() && matches!(err, ProcError::PermissionDenied(_)),
    };
    if is_match { Ok(process) } else { Err(ProcessExit::Unknown) }
}

/// Whether `pid` runs this binary, or that of another release, which may be in another folder.
fn runs_binary(pid: u32, binary: &Path) -> bool {
    let Some(exe) = proc::process(pid).and_then(|process| process.exe().ok()) else { return false };
    let exe = exe.to_string_lossy();
    let expected = fs::canonicalize(binary).unwrap_or_else(|_| binary.to_path_buf());
    Path::new(exe.strip_suffix(" (deleted)").unwrap_or(&exe)).file_name() == expected.file_name()
}

fn has_args(pid: u32, args: &[&str]) -> bool {
    let cmdline = proc::process(pid).and_then(|process| process.cmdline().ok()).unwrap_or_default();
    cmdline.iter().skip(1).eq(args)
}

/// Waits for processes whose fork was begun but whose result was not recorded. Before its exec such a process shows no
/// marker, but it holds the lock of its instance.
fn await_pending_spawns(dir: &Path, intents: &[SpawnIntent]) {
    let deadline = Instant::now() + SPAWN_INTENT_TIMEOUT;
    for intent in intents {
        while lock_is_held(&dir.join("l").join(format!("{}.lock", intent.name)))
            && !shows_marker(dir, intent)
            && Instant::now() < deadline
        {
            std::thread::park_timeout(SPAWN_INTENT_TIMEOUT / 100);
        }
    }
}

/// Whether the process of an intent can be found by its marker.
fn shows_marker(dir: &Path, intent: &SpawnIntent) -> bool {
    MarkerScan::scan()
        .for_node(dir)
        .iter()
        .any(|s| s.marker.name.to_string() == intent.name && s.marker.incarnation == intent.incarnation)
}

fn lock_is_held(path: &Path) -> bool {
    let Ok(file) = fs::OpenOptions::new().write(true).open(path) else { return false };
    matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock))
}

/// Copies socket `inode` out of one of these processes. This needs the right to trace the process (same user, and no
/// stricter rule of the system). `None`: the socket cannot be copied.
pub fn copy_socket<'a>(holders: impl Iterator<Item = &'a WatchedProcess>, inode: u64) -> Option<OwnedFd> {
    holders.into_iter().find_map(|holder| {
        let fds = proc::process(holder.pid)?.fd().ok()?.flatten();
        let matching = fds.filter(|fd| matches!(fd.target, FDTarget::Socket(fd_inode) if fd_inode == inode));
        let mut copies = matching.filter_map(|entry| {
            match pidfd_getfd(holder.process.pidfd(), entry.fd, PidfdGetfdFlags::empty()) {
                Ok(fd) => Some(fd),
                Err(err) => {
                    tracing::warn!(pid = holder.pid, %err, "listener cannot be copied from its daemon");
                    None
                }
            }
        });
        // The number may belong to another file by now, so check the socket itself.
        copies.find(|fd| proc::socket_inode(fd) == Some(inode))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// systemd keeps the pidfd. Another process has reaped the daemon while no supervisor was running.
    #[test]
    fn fault_43_stored_pidfd_gives_exit_status() {
        use crate::process_table::{Instance, LiveProcess};
        if !sys::has_pidfd_info() {
            return;
        }
        let mut child = std::process::Command::new("sh")
            .args(["-c", "read line; exit 42"])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let pid = child.id();
        let start_time = proc::stat(child.id()).unwrap().starttime;
        let (_, pidfd) = proc::open_pidfd(pid).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(42));
        let name: InstanceName = "api@0".parse().unwrap();
        let process = Some(LiveProcess::new(pid, 1, std::time::Duration::ZERO, std::time::Duration::ZERO));
        let mut saved = RegistryState::default();
        saved.instances.insert(name, (Instance { generation: 1, process, ..Instance::new(name) }, start_time));
        let dir = tempfile::tempdir().unwrap();
        let wait_policy = WaitPolicy { hard_timeouts: BTreeMap::new(), speed: Default::default(), on_progress: &|| {} };
        let dead = |stored_pidfds| {
            scan_processes(
                dir.path(),
                Some(&saved),
                &NodeSpec::standard(std::time::Duration::ZERO),
                &ProgramLocation::Dir("/".into()),
                &stored_pidfds,
                &wait_policy,
            )
            .dead
        };
        assert_eq!(dead(BTreeMap::from([(name, pidfd)])), [(name, ProcessExit::Code(42))]);
        assert_eq!(dead(BTreeMap::new()), [(name, ProcessExit::Unknown)], "the exit status is unknown without a pidfd");
    }

    #[test]
    fn fault_36_pid_alone_does_not_verify_a_process() {
        let marker = EnvMarker { name: "api@0".parse().unwrap(), generation: 1, incarnation: 1 };
        let myself = std::process::id();
        let dir = Path::new("/nowhere");
        assert_eq!(verify(dir, &marker, myself, Some(1)).err(), Some(ProcessExit::Unknown), "start time");
        assert_eq!(
            verify(dir, &marker, myself, proc::stat(myself).map(|stat| stat.starttime)).err(),
            Some(ProcessExit::Unknown),
            "marker"
        );
        assert_eq!(verify(dir, &marker, u32::MAX, None).err(), Some(ProcessExit::Unknown), "number");
    }

    #[test]
    fn copies_a_listener_out_of_a_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let inode = proc::socket_inode(&listener).unwrap();
        let pid = std::process::id();
        let (raw, pidfd) = proc::open_pidfd(pid).unwrap();
        let marker = EnvMarker { name: "api@0".parse().unwrap(), generation: 1, incarnation: 1 };
        let process = Process::from_existing(raw, pidfd, "", false);
        let myself = [WatchedProcess { marker, pid, start_time: 0, process, in_registry: true }];
        let copy = std::net::TcpListener::from(copy_socket(myself.iter(), inode).unwrap());
        assert_eq!(copy.local_addr().unwrap(), listener.local_addr().unwrap());
        assert!(copy_socket(myself.iter(), u64::MAX).is_none());
    }
}
