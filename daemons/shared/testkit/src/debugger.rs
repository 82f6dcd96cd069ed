//! Stops a process like a debugger does.

use std::fs;
use std::sync::mpsc;
use std::thread::JoinHandle;

use anyhow::{Context, anyhow};
use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

/// Keeps all threads of a process stopped until it is dropped. It uses its own thread, because ptrace allows only the
/// attaching thread to detach.
#[derive(Debug)]
pub struct Debugger {
    detach_tx: Option<mpsc::SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Debugger {
    /// Attaches to a process and stops all its threads.
    ///
    /// # Errors
    /// The process is gone or may not be traced.
    pub fn attach(pid: u32) -> anyhow::Result<Self> {
        let (detach_tx, detach_rx) = mpsc::sync_channel(1);
        let (attached_tx, attached_rx) = mpsc::sync_channel(1);
        let thread = std::thread::spawn(move || {
            let threads = attach_threads(pid);
            // The error is ignored: the caller may be gone.
            attached_tx.send(threads.as_ref().map(|_| ()).map_err(|err| anyhow!("{err:#}"))).ok();
            // The error is ignored: nothing is ever sent, and closing the channel is the signal.
            detach_rx.recv().ok();
            for thread in threads.unwrap_or_default() {
                // The error is ignored: a thread that was killed meanwhile cannot be detached.
                ptrace::detach(thread, None).ok();
            }
        });
        let debugger = Self { detach_tx: Some(detach_tx), thread: Some(thread) };
        attached_rx.recv().context("the tracer has ended")??;
        Ok(debugger)
    }
}

impl Drop for Debugger {
    fn drop(&mut self) {
        drop(self.detach_tx.take());
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn attach_threads(pid: u32) -> anyhow::Result<Vec<Pid>> {
    let mut threads = Vec::new();
    // A thread that was not stopped yet may have started another, so repeat until no new one is found.
    loop {
        let count_before = threads.len();
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("list the threads of {pid}"))?;
        for task in tasks {
            let thread = Pid::from_raw(task?.file_name().to_string_lossy().parse()?);
            if threads.contains(&thread) {
                continue;
            }
            match stop_thread(thread) {
                Ok(()) => threads.push(thread),
                // The thread has ended since it was listed.
                Err(Errno::ESRCH) => {}
                Err(err) => return Err(err).with_context(|| format!("stop {thread}")),
            }
        }
        if threads.len() == count_before {
            anyhow::ensure!(count_before > 0, "{pid} has ended");
            return Ok(threads);
        }
    }
}

fn stop_thread(thread: Pid) -> nix::Result<()> {
    ptrace::seize(thread, ptrace::Options::empty())?;
    ptrace::interrupt(thread)?;
    waitpid(thread, Some(WaitPidFlag::__WALL)).map(drop)
}
