//! Finds the processes that a killed supervisor left running, checks them, and adopts or ends them.
//!
//! A recorded process id is trusted only if the process has the recorded start time and carries the marker (`WK_INSTANCE`, `WK_RUNTIME`) in
//! its environment. A pidfd makes sure that both checks are about the same process. Later the process also has to report its random
//! identity on its health socket.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use procfs::ProcError;
use procfs::process::FDTarget;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use wk_types::InstanceName;

use crate::engine::proc;
use crate::engine::process::Process;
use crate::engine::sys;
use crate::limits::INTENT_WAIT;
use crate::programs::Programs;
use crate::spec::Spec;
use crate::table::cause::Exit;
use crate::takeover::ledger::{Intent, Saved};
use crate::takeover::marker::{Census, Marker, Seen, environment, whose};
use crate::takeover::stray_processes::{Patience, end_all};

/// A process of the node that the supervisor watches.
#[derive(Debug)]
pub struct WatchedProcess {
    pub marker: Marker,
    pub pid: u32,
    /// Start time in clock ticks since boot. 0: not read yet.
    pub start_time: u64,
    pub process: Process,
    /// Whether it was in the record. False: it was found only by its marker.
    pub recorded: bool,
}

/// State of the earlier supervisor's processes.
#[derive(Debug, Default)]
pub struct Survey {
    /// Adopted processes.
    pub alive: Vec<WatchedProcess>,
    /// Recorded processes that have ended.
    pub dead: Vec<(InstanceName, Exit)>,
    /// Processes that were ended because they do not belong to the node, as text.
    pub ended: Vec<String>,
}

/// Finds the processes of the node with runtime folder `dir`, first in the saved record and then by their marker. Ends those that do not
/// match a daemon of `spec`, because the configuration has changed meanwhile. `kept`: pidfds that systemd kept, which give the exit status
/// of ended processes.
#[must_use]
pub fn survey(
    dir: &Path,
    saved: Option<&Saved>,
    spec: &Spec,
    programs: &Programs,
    kept: &BTreeMap<InstanceName, OwnedFd>,
    patience: &Patience<'_>,
) -> Survey {
    let mut survey = Survey::default();
    if let Some(saved) = saved {
        await_intents(dir, &saved.intents);
        for (instance, started) in saved.instances.values() {
            let Some(run) = &instance.run else { continue };
            let marker = Marker { name: instance.name, generation: instance.generation, incarnation: run.incarnation };
            match verify(dir, &marker, run.pid, Some(*started)) {
                Ok(_) if !spec.daemons.get(&instance.name.daemon).is_some_and(|s| has_args(run.pid, &s.args)) => {
                    survey.dead.push((instance.name, Exit::Unknown));
                }
                Ok(process) => {
                    survey.alive.push(WatchedProcess { marker, pid: run.pid, start_time: *started, process, recorded: true });
                }
                Err(Exit::Unknown) => {
                    let status = kept.get(&instance.name).and_then(|fd| sys::exit_status(fd.as_fd()));
                    survey.dead.push((instance.name, status.map_or(Exit::Unknown, Exit::from)));
                }
                Err(exit) => survey.dead.push((instance.name, exit)),
            }
        }
    }
    let marked = Census::take().of(dir);
    let mut strays: Vec<Seen> = marked.filter(|s| survey.alive.iter().all(|a| a.marker != s.marker)).collect();
    // If two processes of an instance are not in the record, adopt the newer one.
    strays.sort_by_key(|s| (s.marker.name, std::cmp::Reverse(s.marker.generation)));
    let mut left = Vec::new();
    for stray in strays {
        let free = survey.alive.iter().all(|a| a.marker.name != stray.marker.name);
        let plausible = stray.leads
            && free
            && spec
                .daemons
                .get(&stray.marker.name.daemon)
                .is_some_and(|s| runs(stray.pid, &programs.path(s.binary)) && has_args(stray.pid, &s.args));
        match verify(dir, &stray.marker, stray.pid, None) {
            Ok(process) if plausible => {
                let start_time = proc::stat(stray.pid).map_or(0, |stat| stat.starttime);
                survey.alive.push(WatchedProcess { marker: stray.marker, pid: stray.pid, start_time, process, recorded: false });
            }
            Ok(process) => left.push((stray, process)),
            Err(_) => {}
        }
    }
    survey.ended = end_all(left, patience);
    survey.dead.retain(|(name, _)| survey.alive.iter().all(|a| a.marker.name != *name));
    survey
}

/// Ends all processes of the node with runtime folder `dir`. Returns their names as text.
pub fn end_stray(dir: &Path, patience: &Patience<'_>) -> Vec<String> {
    let handled = |s: Seen| verify(dir, &s.marker, s.pid, None).ok().map(|process| (s, process));
    end_all(Census::take().of(dir).filter_map(handled).collect(), patience)
}

/// Checks the start time and marker of a process. Opens the pidfd first, so that the checks and the pidfd refer to the same process.
fn verify(dir: &Path, marker: &Marker, pid: u32, started: Option<u64>) -> Result<Process, Exit> {
    let (raw, pidfd) = proc::handle(pid).ok_or(Exit::Unknown)?;
    let stat = proc::stat(pid).filter(|stat| started.is_none_or(|at| stat.starttime == at)).ok_or(Exit::Unknown)?;
    let process = Process::found(raw, pidfd, &marker.identity(), stat.ppid.unsigned_abs() == std::process::id());
    if !proc::is_live(&stat) {
        return Err(process.exit());
    }
    let same = match environment(pid) {
        Ok(vars) => whose(&vars).is_some_and(|(own, home)| own == *marker && home == dir),
        // The start time matches, within the same boot. A process that hides its environment has to prove its identity on its health socket
        // later.
        Err(err) => started.is_some() && matches!(err, ProcError::PermissionDenied(_)),
    };
    if same { Ok(process) } else { Err(Exit::Unknown) }
}

/// Whether `pid` runs this binary, or that of another release, which may be in another folder.
fn runs(pid: u32, binary: &Path) -> bool {
    let Some(exe) = proc::process(pid).and_then(|process| process.exe().ok()) else { return false };
    let exe = exe.to_string_lossy();
    let wanted = fs::canonicalize(binary).unwrap_or_else(|_| binary.to_path_buf());
    Path::new(exe.strip_suffix(" (deleted)").unwrap_or(&exe)).file_name() == wanted.file_name()
}

fn has_args(pid: u32, args: &[&str]) -> bool {
    let line = proc::process(pid).and_then(|process| process.cmdline().ok()).unwrap_or_default();
    line.iter().skip(1).eq(args)
}

/// Waits for processes whose fork was begun but whose result was not recorded. Before its exec such a process shows no marker, but it holds
/// the lock of its instance.
fn await_intents(dir: &Path, intents: &[Intent]) {
    let until = Instant::now() + INTENT_WAIT;
    for intent in intents {
        let shown =
            || Census::take().of(dir).any(|s| s.marker.name.to_string() == intent.name && s.marker.incarnation == intent.incarnation);
        while lock_is_held(&dir.join("l").join(format!("{}.lock", intent.name))) && !shown() && Instant::now() < until {
            std::thread::park_timeout(INTENT_WAIT / 100);
        }
    }
}

fn lock_is_held(path: &Path) -> bool {
    let Ok(file) = fs::OpenOptions::new().write(true).open(path) else { return false };
    matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock))
}

/// Copies socket `inode` out of one of these processes. This needs the right to trace the process (same user, and no stricter rule of the
/// system). `None`: the socket cannot be copied.
pub fn socket_of<'a>(holders: impl Iterator<Item = &'a WatchedProcess>, inode: u64) -> Option<OwnedFd> {
    holders.into_iter().find_map(|found| {
        let fds = proc::process(found.pid)?.fd().ok()?.flatten();
        let named = fds.filter(|fd| matches!(fd.target, FDTarget::Socket(of) if of == inode));
        let mut copies = named.filter_map(|of| match pidfd_getfd(found.process.pidfd(), of.fd, PidfdGetfdFlags::empty()) {
            Ok(fd) => Some(fd),
            Err(err) => {
                tracing::warn!(pid = found.pid, %err, "listener cannot be copied from its daemon");
                None
            }
        });
        // The number may belong to another file by now, so check the socket itself.
        copies.find(|fd| socket_inode(fd) == Some(inode))
    })
}

/// Inode of a socket, as shown in `/proc/<pid>/fd`.
pub fn socket_inode(fd: &impl AsFd) -> Option<u64> {
    rustix::fs::fstat(fd).ok().map(|stat| stat.st_ino)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// systemd keeps the pidfd. Another process has reaped the daemon while no supervisor was running.
    #[test]
    fn row_43_a_kept_handle_tells_how_a_daemon_died_meanwhile() {
        use crate::table::{Instance, Run};
        if !sys::has_pidfd_info() {
            return;
        }
        let mut child =
            std::process::Command::new("sh").args(["-c", "read line; exit 42"]).stdin(std::process::Stdio::piped()).spawn().unwrap();
        let (pid, started) = (child.id(), proc::stat(child.id()).unwrap().starttime);
        let (_, handle) = proc::handle(pid).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(42));
        let name: InstanceName = "api@0".parse().unwrap();
        let run = Some(Run::new(pid, 1, std::time::Duration::ZERO, std::time::Duration::ZERO));
        let mut saved = Saved::default();
        saved.instances.insert(name, (Instance { generation: 1, run, ..Instance::new(name) }, started));
        let dir = tempfile::tempdir().unwrap();
        let patience = Patience { hard: BTreeMap::new(), working: &|| {} };
        let dead = |kept| {
            survey(dir.path(), Some(&saved), &Spec::standard(std::time::Duration::ZERO), &Programs::Folder("/".into()), &kept, &patience)
                .dead
        };
        assert_eq!(dead(BTreeMap::from([(name, handle)])), [(name, Exit::Code(42))]);
        assert_eq!(dead(BTreeMap::new()), [(name, Exit::Unknown)], "without it nobody knows");
    }

    #[test]
    fn row_36_a_number_alone_proves_nothing() {
        let marker = Marker { name: "api@0".parse().unwrap(), generation: 1, incarnation: 1 };
        let me = std::process::id();
        let dir = Path::new("/nowhere");
        assert_eq!(verify(dir, &marker, me, Some(1)).err(), Some(Exit::Unknown), "start time");
        assert_eq!(verify(dir, &marker, me, proc::stat(me).map(|stat| stat.starttime)).err(), Some(Exit::Unknown), "marker");
        assert_eq!(verify(dir, &marker, u32::MAX, None).err(), Some(Exit::Unknown), "number");
    }

    #[test]
    fn copies_a_listener_out_of_a_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let inode = socket_inode(&listener).unwrap();
        let pid = std::process::id();
        let (raw, pidfd) = proc::handle(pid).unwrap();
        let marker = Marker { name: "api@0".parse().unwrap(), generation: 1, incarnation: 1 };
        let process = Process::found(raw, pidfd, "", false);
        let me = [WatchedProcess { marker, pid, start_time: 0, process, recorded: true }];
        let copy = std::net::TcpListener::from(socket_of(me.iter(), inode).unwrap());
        assert_eq!(copy.local_addr().unwrap(), listener.local_addr().unwrap());
        assert!(socket_of(me.iter(), u64::MAX).is_none());
    }
}
