//! Adopts orphans of the daemons (`PR_SET_CHILD_SUBREAPER`), so that processes that a daemon leaves behind are found
//! among the supervisor's children.

use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};
use wk_ctl::marker;

use crate::os::proc;

/// Makes this process the parent of its orphaned descendants.
pub fn become_subreaper() -> std::io::Result<()> {
    nix::sys::prctl::set_child_subreaper(true).map_err(Into::into)
}

/// Children for which `is_known` is false. All children belong to the main thread: it starts the daemons, and the
/// kernel gives orphans to the first live thread of their new parent.
pub fn unknown_children(is_known: impl Fn(u32) -> bool) -> Vec<u32> {
    proc::children().into_iter().filter(|pid| !is_known(*pid)).collect()
}

/// Orphans among `candidates` that a daemon with this pid and marker left behind: they are in its session or have its
/// marker. They are children that are not reaped yet, so their pids cannot belong to other processes.
pub fn left_by(leader: u32, identity: &str, candidates: &[u32]) -> Vec<u32> {
    let is_leftover = |pid: &u32| {
        proc::stat(*pid).is_some_and(|stat| {
            proc::is_live(&stat) && (stat.session.unsigned_abs() == leader || marker::has_marker(*pid, identity))
        })
    };
    candidates.iter().copied().filter(is_leftover).collect()
}

/// Sends SIGKILL to each orphan.
pub fn kill(orphans: &[u32]) {
    for pid in orphans {
        let sent = proc::open_pidfd(*pid).map(|(_, fd)| pidfd_send_signal(&fd, Signal::KILL));
        tracing::info!(pid, sent = ?sent, "orphan killed");
    }
}

/// Reaps dead orphans. The exit status of a watched process is left for its watcher.
pub fn reap(is_known: impl Fn(u32) -> bool) -> usize {
    let mut reaped = 0;
    for pid in unknown_children(is_known) {
        if proc::stat(pid).is_none_or(|stat| stat.state != 'Z') {
            continue;
        }
        let done = proc::open_pidfd(pid)
            .map(|(raw, _)| waitid(WaitId::Pid(raw), WaitIdOptions::EXITED | WaitIdOptions::NOHANG));
        tracing::debug!(pid, ?done, "orphan reaped");
        if matches!(done, Some(Ok(Some(_)))) {
            reaped += 1;
        }
    }
    reaped
}

/// Whether any orphan is alive.
pub fn any_alive(is_known: impl Fn(u32) -> bool) -> bool {
    unknown_children(is_known).into_iter().any(|pid| proc::stat(pid).is_some_and(|stat| proc::is_live(&stat)))
}

/// Kills every process with this marker. Returns their number.
pub fn kill_marked(identity: &str) -> usize {
    let mut killed = 0;
    for pid in proc::processes().map(|process| process.pid().unsigned_abs()) {
        // Open a pidfd, then check the marker again, so that a process that has reused the pid is not killed.
        if marker::has_marker(pid, identity)
            && let Some((_, fd)) = proc::open_pidfd(pid)
            && marker::has_marker(pid, identity)
            && pidfd_send_signal(&fd, Signal::KILL).is_ok()
        {
            killed += 1;
        }
    }
    killed
}
