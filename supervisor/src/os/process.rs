//! Waits for a process, signals it and reaps it, always through its pidfd.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Instant;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, pidfd_send_signal, waitid};
use wk_ctl::resource_usage::read_usage;

use crate::limits::EXIT_STATUS_TIMEOUT;
use crate::os::cgroup::LeafCgroup;
use crate::os::{orphans, proc, sys};
use crate::process_table::cause::ProcessExit;
use crate::process_table::{ActivitySample, TerminationStep};

/// A daemon process: a child that has not been reaped, or a process that an earlier supervisor started.
#[derive(Debug, Clone)]
pub struct Process {
    pid: Pid,
    pidfd: Arc<OwnedFd>,
    is_child: bool,
    /// Marker in its environment (`WK_INSTANCE`). Processes that it starts inherit the marker, unless they remove it.
    identity: Arc<str>,
    cgroup: Option<Arc<LeafCgroup>>,
}

impl Process {
    /// A child of this supervisor. `identity` is its `WK_INSTANCE`.
    pub fn new(pid: Pid, pidfd: OwnedFd, identity: &str) -> Self {
        Self { pid, pidfd: Arc::new(pidfd), is_child: true, identity: identity.into(), cgroup: None }
    }

    /// A process that was started earlier. `is_child`: this process is its parent, and has re-executed itself since
    /// then.
    pub fn from_existing(pid: Pid, pidfd: OwnedFd, identity: &str, is_child: bool) -> Self {
        Self { is_child, ..Self::new(pid, pidfd, identity) }
    }

    /// Sets its control group.
    #[must_use]
    pub fn with_cgroup(self, leaf: Option<LeafCgroup>) -> Self {
        Self { cgroup: leaf.map(Arc::new), ..self }
    }

    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    pub fn pid(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// Waits until the process has ended. A child is a zombie then. For an adopted process, this also waits until its
    /// exit status is known, if it can be known.
    ///
    /// # Cancel safety
    /// Nothing is lost: the end stays visible until [`Self::reap`].
    pub async fn wait_for_exit(&self) -> io::Result<()> {
        let watched = sys::register_readable(self.pidfd.as_fd())?;
        watched.readable().await.map(|mut guard| guard.retain_ready())?;
        let deadline = Instant::now() + EXIT_STATUS_TIMEOUT;
        while !self.is_child && self.non_child_status().is_none() && Instant::now() < deadline {
            // Its parent has not reaped it yet, and there is no notification for that.
            tokio::time::sleep(EXIT_STATUS_TIMEOUT / 40).await;
        }
        Ok(())
    }

    /// Sends the signal of this step. A process that is gone is not an error.
    pub fn signal(&self, step: TerminationStep) -> io::Result<()> {
        match step {
            TerminationStep::Term => self.send(Signal::TERM).and_then(|()| self.send(Signal::CONT)),
            // A stopped process only reacts to SIGKILL, which leaves no core dump, so send SIGCONT too.
            TerminationStep::Abort => self.send(Signal::ABORT).and_then(|()| self.send(Signal::CONT)),
            TerminationStep::Kill => {
                self.kill_group();
                self.send(Signal::KILL)
            }
            // There is no stronger signal than SIGKILL.
            TerminationStep::Stuck => Ok(()),
        }
    }

    /// Sends any signal by its number, only to this process. A process that is gone is not an error.
    ///
    /// # Errors
    /// The signal does not exist, or the kernel refuses.
    pub fn send_raw_signal(&self, signal: i32) -> io::Result<()> {
        let signal =
            Signal::from_named_raw(signal).ok_or_else(|| io::Error::other(format!("there is no signal {signal}")))?;
        self.send(signal)
    }

    fn send(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Err(e) if e != rustix::io::Errno::SRCH => Err(e.into()),
            _ => Ok(()),
        }
    }

    /// Kills all processes of the instance. Uses its control group, if there is one. Otherwise, for a child, kills its
    /// process group. That id cannot have been reused, because only [`Self::reap`] reaps the child. The pid of an
    /// adopted process may have been reused, so its processes are found by their marker.
    fn kill_group(&self) {
        if let Some(cgroup) = &self.cgroup {
            match cgroup.kill() {
                Ok(()) => return,
                Err(err) => tracing::warn!(%err, identity = &*self.identity, "control group not killed"),
            }
        }
        if !self.is_child {
            let killed = orphans::kill_marked(&self.identity);
            tracing::info!(identity = &*self.identity, killed, "processes of an adopted instance killed");
            return;
        }
        match kill_process_group(self.pid, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(err) => tracing::warn!(pid = self.pid.as_raw_nonzero().get(), %err, "process group not killed"),
        }
    }

    /// Kills processes that it left behind and returns their number. When this is 0, the instance can be started again.
    /// `unknown_children`: children that the engine does not watch. Must be called after [`Self::wait_for_exit`].
    pub fn kill_leftovers(&self, unknown_children: impl FnOnce() -> Vec<u32>) -> usize {
        if let Some(cgroup) = self.cgroup.as_ref().filter(|l| l.is_populated()) {
            let count = cgroup.process_count().max(1);
            self.kill_group();
            return count;
        }
        if !self.is_child {
            return orphans::kill_marked(&self.identity);
        }
        if self.cgroup.is_none() {
            self.kill_group();
        }
        let leftovers = orphans::left_by(self.pid(), &self.identity, &unknown_children());
        orphans::kill(&leftovers);
        leftovers.len()
    }

    /// Whether the process was stopped (SIGSTOP) since the last call.
    pub fn was_stopped(&self) -> bool {
        let status = waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
        matches!(status, Ok(Some(status)) if status.stopped())
    }

    /// Reaps the process, removes its empty control group, and returns the exit status. Must be called once, after
    /// [`Self::kill_leftovers`], because the pid can be reused afterwards.
    #[must_use]
    pub fn reap(&self) -> ProcessExit {
        let exit = self.exit_status();
        let oom_killed = self.cgroup.as_ref().is_some_and(|cgroup| cgroup.oom_kills() > 0);
        if let Some(Err(err)) = self.cgroup.as_ref().map(|cgroup| cgroup.remove()) {
            tracing::warn!(%err, identity = &*self.identity, "control group not removed");
        }
        classify_oom(exit, oom_killed)
    }

    fn exit_status(&self) -> ProcessExit {
        if !self.is_child {
            return self.non_child_status().unwrap_or(ProcessExit::Unknown);
        }
        match waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG) {
            Ok(Some(status)) => match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => ProcessExit::Code(code),
                (None, Some(signal)) => ProcessExit::Signal { signal, core: status.dumped() },
                (None, None) => ProcessExit::Unknown,
            },
            _ => ProcessExit::Unknown,
        }
    }

    /// Exit status of a process that is not a child. Until its parent reaps the process, `/proc` shows the status.
    /// Afterwards only the pidfd has it, on Linux 6.15 or newer.
    fn non_child_status(&self) -> Option<ProcessExit> {
        let status = sys::exit_status(self.pidfd.as_fd()).or_else(|| zombie_status(self.pid()))?;
        Some(status.into())
    }
}

/// Recognizes a process that was killed because memory ran out. Its exit status shows only SIGKILL, or nothing for an
/// adopted process before Linux 6.15.
fn classify_oom(exit: ProcessExit, oom_killed: bool) -> ProcessExit {
    match exit {
        ProcessExit::Signal { signal: 9, .. } | ProcessExit::Unknown if oom_killed => ProcessExit::OutOfMemory,
        exit => exit,
    }
}

/// Exit status of a process that has ended and is not reaped yet.
fn zombie_status(pid: u32) -> Option<ExitStatus> {
    proc::stat(pid).filter(|stat| stat.state == 'Z')?.exit_code.map(ExitStatus::from_raw)
}

/// Samples the activity of a process.
pub fn measure_activity(pid: u32) -> ActivitySample {
    let process = proc::process(pid);
    let bytes = process.as_ref().and_then(|p| p.io().ok()).map_or(0, |io| io.rchar + io.wchar);
    let mut threads = process.iter().filter_map(|p| p.tasks().ok()).flatten().flatten();
    let in_io_wait = threads.any(|thread| thread.stat().is_ok_and(|stat| stat.state == 'D'));
    ActivitySample { units: read_usage(pid).cpu_ms + bytes / (64 << 10), in_io_wait }
}

#[cfg(test)]
mod tests {
    use std::ffi::CStr;

    use super::*;

    fn shell(script: &CStr, cgroup_procs: Option<std::fs::File>) -> sys::Program {
        let path = c"/bin/sh".into();
        let args = [c"sh", c"-c", script].map(CStr::to_owned).into();
        sys::Program {
            path,
            args,
            env: Vec::new(),
            fds: Vec::new(),
            cgroup_procs,
            landlock_ruleset: None,
            files_max: None,
            oom_score: 0,
            parent_pid: None,
        }
    }

    /// The child blocks when it writes to the full pipe, which replaces its `cgroup.procs` in this test. So its parent
    /// waits in the kernel, like a process that waits for a disk.
    #[test]
    fn detects_thread_in_uninterruptible_wait() {
        use std::io::Read;
        let (mut reader, writer) = std::io::pipe().unwrap();
        let capacity = rustix::pipe::fcntl_setpipe_size(&writer, 4096).unwrap();
        rustix::io::write(&writer, &vec![b'x'; capacity]).unwrap();
        let program = shell(c"exit 0", Some(OwnedFd::from(writer).into()));
        let (tid_tx, tid_rx) = std::sync::mpsc::sync_channel(1);
        let parent_thread = std::thread::spawn(move || {
            tid_tx.send(nix::unistd::gettid().as_raw()).unwrap();
            program.launch().map(|(_, pidfd)| pidfd)
        });
        let own_pid = std::process::id();
        let thread = tid_rx.recv().unwrap();
        let deadline = Instant::now() + std::time::Duration::from_secs(30);
        let is_in_io_wait =
            |thread| proc::process(own_pid)?.task_from_tid(thread).ok()?.stat().ok().map(|stat| stat.state == 'D');
        while is_in_io_wait(thread) != Some(true) && Instant::now() < deadline {
            std::thread::yield_now();
        }
        assert!(is_in_io_wait(thread) == Some(true));
        assert!(measure_activity(own_pid).in_io_wait);
        reader.read_exact(&mut vec![0; capacity]).unwrap();
        let pidfd = parent_thread.join().unwrap().unwrap();
        waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED).unwrap();
        assert_ne!(is_in_io_wait(thread), Some(true), "it is gone");
    }

    #[test]
    fn pid_stays_reserved_until_reaped() {
        let (pid, pidfd) = shell(c"exit 7", None).launch().unwrap();
        let process = Process::new(pid, pidfd, "api@0/1/1");
        waitid(WaitId::PidFd(process.pidfd()), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        assert_eq!(proc::stat(process.pid()).map(|stat| stat.state), Some('Z'));
        assert_eq!(process.reap(), ProcessExit::Code(7));
        assert_eq!(
            waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG).unwrap_err(),
            rustix::io::Errno::CHILD
        );
    }

    #[test]
    fn fault_4_core_dump_is_reported() {
        let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
        let core_limit = rustix::process::getrlimit(rustix::process::Resource::Core).maximum;
        if pattern.starts_with(['|', '/', '@']) || core_limit.is_some() {
            return println!(
                "skipped: no core file is left in the folder of who dies (core_pattern {}, {core_limit:?} bytes)",
                pattern.trim()
            );
        }
        let dir = tempfile::tempdir().unwrap();
        let script = format!("cd {} && ulimit -c unlimited && kill -ABRT $$", dir.path().display());
        let (pid, pidfd) = shell(&std::ffi::CString::new(script).unwrap(), None).launch().unwrap();
        let process = Process::new(pid, pidfd, "api@0/1/1");
        waitid(WaitId::PidFd(process.pidfd()), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        assert_eq!(process.reap().to_string(), "signal 6 (ABRT), core dumped");
    }

    #[test]
    fn fault_6_oom_kill_is_distinguished_from_other_kills() {
        let killed = ProcessExit::Signal { signal: 9, core: false };
        assert_eq!((classify_oom(killed, true), classify_oom(killed, false)), (ProcessExit::OutOfMemory, killed));
        assert_eq!(
            (classify_oom(ProcessExit::Unknown, true), classify_oom(ProcessExit::Unknown, false)),
            (ProcessExit::OutOfMemory, ProcessExit::Unknown)
        );
        assert_eq!(
            classify_oom(ProcessExit::Code(70), true),
            ProcessExit::Code(70),
            "a helper of it was killed earlier"
        );
    }
}
