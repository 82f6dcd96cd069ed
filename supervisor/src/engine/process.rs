//! Waits for a process, signals it and reaps it, always through its pidfd.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Instant;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, pidfd_send_signal, waitid};
use wk_ctl::usage::usage;

use crate::engine::cgroup::Leaf;
use crate::engine::proc;
use crate::engine::sys;
use crate::limits::EXIT_STATUS_WAIT;
use crate::table::cause::Exit;
use crate::table::{EndStep, Work};
use crate::takeover::{marker, orphans};

/// A daemon process: a child that has not been reaped, or a process that an earlier supervisor started.
#[derive(Debug, Clone)]
pub struct Process {
    pid: Pid,
    pidfd: Arc<OwnedFd>,
    child: bool,
    /// Marker in its environment (`WK_INSTANCE`). Processes that it starts inherit the marker, unless they remove it.
    identity: Arc<str>,
    leaf: Option<Arc<Leaf>>,
}

impl Process {
    /// A child of this supervisor. `identity` is its `WK_INSTANCE`.
    pub fn new(pid: Pid, pidfd: OwnedFd, identity: &str) -> Self {
        Self { pid, pidfd: Arc::new(pidfd), child: true, identity: identity.into(), leaf: None }
    }

    /// A process that was started earlier. `child`: this process is its parent, and has exchanged its own program since then.
    pub fn found(pid: Pid, pidfd: OwnedFd, identity: &str, child: bool) -> Self {
        Self { child, ..Self::new(pid, pidfd, identity) }
    }

    /// Sets its control group.
    #[must_use]
    pub fn within(self, leaf: Option<Leaf>) -> Self {
        Self { leaf: leaf.map(Arc::new), ..self }
    }

    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    pub fn number(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// Waits until the process has ended. A child is a zombie then. For an adopted process, this also waits until its exit status is known,
    /// if it can be known.
    ///
    /// # Cancel safety
    /// Nothing is lost: the end stays visible until [`Self::exit`].
    pub async fn ended(&self) -> io::Result<()> {
        let watched = sys::readable(self.pidfd.as_fd())?;
        watched.readable().await.map(|mut guard| guard.retain_ready())?;
        let until = Instant::now() + EXIT_STATUS_WAIT;
        while !self.child && self.status_of_another().is_none() && Instant::now() < until {
            // Its parent has not reaped it yet, and there is no notification for that.
            tokio::time::sleep(EXIT_STATUS_WAIT / 40).await;
        }
        Ok(())
    }

    /// Sends the signal of this step. A process that is gone is not an error.
    pub fn signal(&self, step: EndStep) -> io::Result<()> {
        match step {
            EndStep::Term => self.send(Signal::TERM).and_then(|()| self.send(Signal::CONT)),
            // A stopped process only reacts to SIGKILL, which leaves no core dump, so send SIGCONT too.
            EndStep::Abort => self.send(Signal::ABORT).and_then(|()| self.send(Signal::CONT)),
            EndStep::Kill => {
                self.kill_group();
                self.send(Signal::KILL)
            }
            // There is no stronger signal than SIGKILL.
            EndStep::Stuck => Ok(()),
        }
    }

    /// Sends any signal by its number, only to this process. A process that is gone is not an error.
    ///
    /// # Errors
    /// The signal does not exist, or the kernel refuses.
    pub fn deliver(&self, signal: i32) -> io::Result<()> {
        let signal = Signal::from_named_raw(signal).ok_or_else(|| io::Error::other(format!("there is no signal {signal}")))?;
        self.send(signal)
    }

    fn send(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Err(e) if e != rustix::io::Errno::SRCH => Err(e.into()),
            _ => Ok(()),
        }
    }

    /// Kills all processes of the instance. Uses its control group, if there is one. Otherwise, for a child, kills its process group. That
    /// id cannot have been reused, because only [`Self::exit`] reaps the child. The pid of an adopted process may have been reused, so its
    /// processes are found by their marker.
    fn kill_group(&self) {
        if let Some(leaf) = &self.leaf {
            match leaf.kill() {
                Ok(()) => return,
                Err(err) => tracing::warn!(%err, identity = &*self.identity, "control group not killed"),
            }
        }
        if !self.child {
            let killed = marker::kill_marked(&self.identity);
            tracing::info!(identity = &*self.identity, killed, "processes of an adopted instance killed");
            return;
        }
        match kill_process_group(self.pid, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(err) => tracing::warn!(pid = self.pid.as_raw_nonzero().get(), %err, "process group not killed"),
        }
    }

    /// Kills processes that it left behind and returns their number. When this is 0, the instance can be started again. `strangers`:
    /// children that the engine does not watch. Must be called after [`Self::ended`].
    pub fn clear(&self, strangers: impl FnOnce() -> Vec<u32>) -> usize {
        if let Some(leaf) = self.leaf.as_ref().filter(|l| l.populated()) {
            let count = leaf.processes().max(1);
            self.kill_group();
            return count;
        }
        if !self.child {
            return marker::kill_marked(&self.identity);
        }
        if self.leaf.is_none() {
            self.kill_group();
        }
        let left = orphans::left_by(self.number(), &self.identity, &strangers());
        orphans::kill(&left);
        left.len()
    }

    /// Whether the process was stopped (SIGSTOP) since the last call.
    pub fn halted(&self) -> bool {
        let status = waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
        matches!(status, Ok(Some(status)) if status.stopped())
    }

    /// Reaps the process, removes its empty control group, and returns the exit status. Must be called once, after [`Self::clear`], because
    /// the pid can be reused afterwards.
    #[must_use]
    pub fn exit(&self) -> Exit {
        let exit = self.exit_status();
        let starved = self.leaf.as_ref().is_some_and(|leaf| leaf.oom_kills() > 0);
        if let Some(Err(err)) = self.leaf.as_ref().map(|leaf| leaf.remove()) {
            tracing::warn!(%err, identity = &*self.identity, "control group not removed");
        }
        named(exit, starved)
    }

    fn exit_status(&self) -> Exit {
        if !self.child {
            return self.status_of_another().unwrap_or(Exit::Unknown);
        }
        match waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG) {
            Ok(Some(status)) => match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => Exit::Code(code),
                (None, Some(signal)) => Exit::Signal { signal, core: status.dumped() },
                (None, None) => Exit::Unknown,
            },
            _ => Exit::Unknown,
        }
    }

    /// Exit status of a process that is not a child. Until its parent reaps the process, `/proc` shows the status. Afterwards only the
    /// pidfd has it, on Linux 6.15 or newer.
    fn status_of_another(&self) -> Option<Exit> {
        let status = sys::exit_status(self.pidfd.as_fd()).or_else(|| zombie_status(self.number()))?;
        Some(status.into())
    }
}

/// Recognizes a process that was killed because memory ran out. Its exit status shows only SIGKILL, or nothing for an adopted process
/// before Linux 6.15.
fn named(exit: Exit, starved: bool) -> Exit {
    match exit {
        Exit::Signal { signal: 9, .. } | Exit::Unknown if starved => Exit::OutOfMemory,
        exit => exit,
    }
}

/// Exit status of a process that has ended and is not reaped yet.
fn zombie_status(pid: u32) -> Option<ExitStatus> {
    proc::stat(pid).filter(|stat| stat.state == 'Z')?.exit_code.map(ExitStatus::from_raw)
}

/// Measures how much a process has worked.
pub fn work(pid: u32) -> Work {
    let process = proc::process(pid);
    let bytes = process.as_ref().and_then(|p| p.io().ok()).map_or(0, |io| io.rchar + io.wchar);
    let mut threads = process.iter().filter_map(|p| p.tasks().ok()).flatten().flatten();
    let waits = threads.any(|thread| thread.stat().is_ok_and(|stat| stat.state == 'D'));
    Work { units: usage(pid).cpu_ms + bytes / (64 << 10), waits }
}

#[cfg(test)]
mod tests {
    use std::ffi::CStr;

    use super::*;

    fn shell(script: &CStr, group: Option<std::fs::File>) -> sys::Program {
        let (path, args) = (c"/bin/sh".into(), [c"sh", c"-c", script].map(CStr::to_owned).into());
        sys::Program { path, args, env: Vec::new(), fds: Vec::new(), group, fence: None, files_max: None, oom_score: 0, dies_with: None }
    }

    /// The child blocks when it writes to the full pipe, which replaces its `cgroup.procs` in this test. So its parent waits in the kernel,
    /// like a process that waits for a disk.
    #[test]
    fn a_thread_that_waits_for_the_kernel_is_seen() {
        use std::io::Read;
        let (mut reader, writer) = std::io::pipe().unwrap();
        let room = rustix::pipe::fcntl_setpipe_size(&writer, 4096).unwrap();
        rustix::io::write(&writer, &vec![b'x'; room]).unwrap();
        let program = shell(c"exit 0", Some(OwnedFd::from(writer).into()));
        let (tell, told) = std::sync::mpsc::sync_channel(1);
        let bearer = std::thread::spawn(move || {
            tell.send(nix::unistd::gettid().as_raw()).unwrap();
            program.launch().map(|(_, handle)| handle)
        });
        let (me, thread) = (std::process::id(), told.recv().unwrap());
        let until = Instant::now() + std::time::Duration::from_secs(30);
        let waits = |thread| proc::process(me)?.task_from_tid(thread).ok()?.stat().ok().map(|stat| stat.state == 'D');
        while waits(thread) != Some(true) && Instant::now() < until {
            std::thread::yield_now();
        }
        assert!(waits(thread) == Some(true) && work(me).waits);
        reader.read_exact(&mut vec![0; room]).unwrap();
        let handle = bearer.join().unwrap().unwrap();
        waitid(WaitId::PidFd(handle.as_fd()), WaitIdOptions::EXITED).unwrap();
        assert_ne!(waits(thread), Some(true), "it is gone");
    }

    #[test]
    fn its_number_is_its_own_until_it_is_reaped() {
        let (pid, handle) = shell(c"exit 7", None).launch().unwrap();
        let process = Process::new(pid, handle, "api@0/1/1");
        waitid(WaitId::PidFd(process.pidfd()), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        assert_eq!(proc::stat(process.number()).map(|stat| stat.state), Some('Z'));
        assert_eq!(process.exit(), Exit::Code(7));
        assert_eq!(waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG).unwrap_err(), rustix::io::Errno::CHILD);
    }

    #[test]
    fn row_4_a_core_is_told() {
        let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
        let allowed = rustix::process::getrlimit(rustix::process::Resource::Core).maximum;
        if pattern.starts_with(['|', '/', '@']) || allowed.is_some() {
            return println!(
                "skipped: no core file is left in the folder of who dies (core_pattern {}, {allowed:?} bytes)",
                pattern.trim()
            );
        }
        let dir = tempfile::tempdir().unwrap();
        let script = format!("cd {} && ulimit -c unlimited && kill -ABRT $$", dir.path().display());
        let (pid, handle) = shell(&std::ffi::CString::new(script).unwrap(), None).launch().unwrap();
        let process = Process::new(pid, handle, "api@0/1/1");
        waitid(WaitId::PidFd(process.pidfd()), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        assert_eq!(process.exit().to_string(), "signal 6 (ABRT), core dumped");
    }

    #[test]
    fn row_6_a_kill_for_want_of_memory_is_told_from_others() {
        let killed = Exit::Signal { signal: 9, core: false };
        assert_eq!((named(killed, true), named(killed, false)), (Exit::OutOfMemory, killed));
        assert_eq!((named(Exit::Unknown, true), named(Exit::Unknown, false)), (Exit::OutOfMemory, Exit::Unknown));
        assert_eq!(named(Exit::Code(70), true), Exit::Code(70), "a helper of it was killed earlier");
    }
}
