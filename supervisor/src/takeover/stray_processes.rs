//! Ends daemons that have no supervisor and will not get one. Sends SIGTERM, and SIGKILL after a deadline.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::process::{Signal, pidfd_send_signal};
use wk_types::Daemon;

use crate::engine::process::{Process, work};
use crate::limits::{LEFTOVER_DEADLINE, LEFTOVER_DEADLINE_CLUSTER, WORK_EVERY};
use crate::table::Progress;
use crate::takeover::marker::{Seen, kill_marked};

/// Settings for how long to wait for leftover processes.
#[expect(missing_debug_implementations, reason = "it holds a closure")]
pub struct Patience<'a> {
    /// Longest time after SIGTERM for daemons that are not killed while they make progress.
    pub hard: BTreeMap<Daemon, Duration>,
    /// Called from time to time during such a wait.
    pub working: &'a dyn Fn(),
}

/// Ends the workers first and the store last. Processes that are not daemons (a plugin, a helper) are killed at once. Returns the names of
/// the ended ones as text.
pub(crate) fn end_all(left: Vec<(Seen, Process)>, patience: &Patience<'_>) -> Vec<String> {
    let text = left.iter().map(|(s, _)| format!("{} (pid {})", s.marker.name, s.pid)).collect();
    let (daemons, others): (Vec<_>, Vec<_>) = left.into_iter().partition(|(s, _)| s.leads);
    for (seen, process) in &others {
        send(seen, process, Signal::KILL);
    }
    let (clusters, rest): (Vec<_>, Vec<_>) = daemons.into_iter().partition(|(s, _)| s.marker.name.daemon == Daemon::Cluster);
    end_within(&rest, LEFTOVER_DEADLINE, patience);
    end_within(&clusters, LEFTOVER_DEADLINE_CLUSTER, patience);
    text
}

fn end_within(left: &[(Seen, Process)], within: Duration, patience: &Patience<'_>) {
    let began = Instant::now();
    for (seen, process) in left {
        // Send CONT as well, so that a stopped process can react to TERM.
        send(seen, process, Signal::TERM);
        send(seen, process, Signal::CONT);
    }
    for (seen, process) in left {
        let hard = patience.hard.get(&seen.marker.name.daemon).copied();
        if !ends(process, began, within, hard, patience.working) {
            let killed = kill_marked(&seen.marker.identity());
            tracing::warn!(pid = seen.pid, killed, "leftover killed at its deadline");
            wait_gone(&process.pidfd(), LEFTOVER_DEADLINE);
        }
    }
}

/// Waits up to `within` for a process to end, or up to `hard` if it makes progress. Returns whether it ended.
fn ends(process: &Process, began: Instant, within: Duration, hard: Option<Duration>, working: &dyn Fn()) -> bool {
    let mut progress = Progress::new(Duration::ZERO);
    loop {
        let age = began.elapsed();
        let until = if progress.recent(age) { hard.unwrap_or(within).max(within) } else { within };
        if age >= until {
            return wait_gone(&process.pidfd(), Duration::ZERO);
        }
        if wait_gone(&process.pidfd(), WORK_EVERY.min(until.saturating_sub(age))) {
            return true;
        }
        if hard.is_some() {
            progress.look(began.elapsed(), work(process.number()));
            if progress.recent(began.elapsed()) {
                working();
            }
        }
    }
}

fn send(seen: &Seen, process: &Process, signal: Signal) {
    if let Err(err) = pidfd_send_signal(process.pidfd(), signal) {
        tracing::debug!(pid = seen.pid, %err, "leftover is gone");
    }
}

fn wait_gone(pidfd: &impl AsFd, within: Duration) -> bool {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let timeout = PollTimeout::try_from(within).unwrap_or(PollTimeout::MAX);
    let mut fds = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
    matches!(poll(&mut fds, timeout), Ok(n) if n > 0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command, Stdio};

    use rustix::process::{Pid, PidfdFlags, pidfd_open};

    use super::*;

    /// A shell that ignores SIGTERM. It is killed at the end of the test, even if the test fails.
    struct Deaf(Child, Process);

    impl Deaf {
        fn new(script: &str) -> Self {
            let mut command = Command::new("sh");
            command.arg("-c").arg(format!("trap '' TERM; {script}")).stdout(Stdio::null()).process_group(0);
            let child = command.spawn().unwrap();
            let pid = Pid::from_child(&child);
            Self(child, Process::new(pid, pidfd_open(pid, PidfdFlags::empty()).unwrap(), ""))
        }
    }

    impl Drop for Deaf {
        fn drop(&mut self) {
            if matches!(self.0.try_wait(), Ok(None)) {
                send_to(self.0.id(), nix::sys::signal::SIGKILL);
                drop(self.0.wait());
            }
        }
    }

    /// Catalogue row 23: a process that makes progress is waited for beyond its deadline, and one that hangs is not.
    #[test]
    fn row_23_a_leftover_that_works_is_not_killed_at_its_deadline() {
        let (within, hard) = (Duration::from_secs(2), Some(Duration::from_secs(60)));
        // This process reads data. That counts as progress even on a busy machine, where a loop gets too little CPU time.
        let mut reader = Deaf::new("trap 'exit 0' USR1; while :; do head -c 4M /dev/zero; done");
        let (began, pid) = (Instant::now(), reader.0.id());
        let finish = || {
            if began.elapsed() > within * 2 {
                send_to(pid, nix::sys::signal::SIGUSR1);
            }
        };
        assert!(ends(&reader.1, began, within, hard, &finish), "it ended by itself");
        assert!(began.elapsed() > within, "{:?}", began.elapsed());
        assert!(reader.0.wait().unwrap().success());
        for (script, hard) in [("sleep 1000", hard), ("while :; do :; done", None)] {
            let deaf = Deaf::new(script);
            assert!(!ends(&deaf.1, Instant::now(), within, hard, &|| {}), "{script}");
        }
    }

    /// Sends a signal to the whole process group.
    fn send_to(pid: u32, signal: nix::sys::signal::Signal) {
        nix::sys::signal::killpg(nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
    }
}
