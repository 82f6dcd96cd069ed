//! Ends daemons that have no supervisor and will not get one. Sends SIGTERM, and SIGKILL after a deadline.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::process::{Signal, pidfd_send_signal};
use wk_ctl::marker::MarkedProcess;
use wk_types::Daemon;

use crate::limits::{ACTIVITY_SAMPLE_INTERVAL, FAST_STOP_DEADLINE, LEFTOVER_DEADLINE, LEFTOVER_DEADLINE_CLUSTER};
use crate::os::orphans::kill_marked;
use crate::os::process::{Process, measure_activity};
use crate::process_table::ProgressTracker;

/// The options `--fast` and `--now` of a stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum StopSpeed {
    #[default]
    Normal,
    Fast,
    Now,
}

impl StopSpeed {
    /// Deadline of a step that normally has this one.
    pub(super) fn shorten(self, deadline: Duration) -> Duration {
        match self {
            Self::Normal => deadline,
            Self::Fast => FAST_STOP_DEADLINE,
            Self::Now => Duration::ZERO,
        }
    }
}

/// Settings for how long to wait for leftover processes.
#[expect(missing_debug_implementations, reason = "it holds a closure")]
pub struct WaitPolicy<'a> {
    /// Longest time after SIGTERM for daemons that are not killed while they make progress.
    pub hard_timeouts: BTreeMap<Daemon, Duration>,
    pub speed: StopSpeed,
    /// Called from time to time during such a wait.
    pub on_progress: &'a dyn Fn(),
}

/// Ends the daemons in the reverse order of a start. Then kills the other processes, such as plugins. Returns the names
/// of all as text.
pub(crate) fn terminate_all(strays: Vec<(MarkedProcess, Process)>, wait_policy: &WaitPolicy<'_>) -> Vec<String> {
    let names = strays.iter().map(|(s, _)| format!("{} (pid {})", s.marker.name, s.pid)).collect();
    let (mut daemons, others): (Vec<_>, Vec<_>) = strays.into_iter().partition(|(s, _)| s.is_session_leader);
    daemons.sort_by_key(|(s, _)| std::cmp::Reverse(s.marker.name.daemon));
    for pool in daemons.chunk_by(|(a, _), (b, _)| a.marker.name.daemon == b.marker.name.daemon) {
        let is_cluster = pool.iter().any(|(s, _)| s.marker.name.daemon == Daemon::Cluster);
        let grace = if is_cluster { LEFTOVER_DEADLINE_CLUSTER } else { LEFTOVER_DEADLINE };
        terminate_within(pool, wait_policy.speed.shorten(grace), wait_policy);
    }
    for (stray, process) in &others {
        send_signal(stray, process, Signal::KILL);
    }
    names
}

fn terminate_within(strays: &[(MarkedProcess, Process)], grace: Duration, wait_policy: &WaitPolicy<'_>) {
    let started_at = Instant::now();
    for (stray, process) in strays {
        // Send CONT as well, so that a stopped process can react to TERM.
        send_signal(stray, process, Signal::TERM);
        send_signal(stray, process, Signal::CONT);
    }
    for (stray, process) in strays {
        let hard_timeout =
            wait_policy.hard_timeouts.get(&stray.marker.name.daemon).map(|timeout| wait_policy.speed.shorten(*timeout));
        if !wait_with_progress(process, started_at, grace, hard_timeout, wait_policy.on_progress) {
            let killed = kill_marked(&stray.marker.identity());
            tracing::warn!(pid = stray.pid, killed, "leftover killed at its deadline");
            wait_for_exit(&process.pidfd(), LEFTOVER_DEADLINE);
        }
    }
}

/// Waits up to `grace` for a process to end, or up to `hard_timeout` if it makes progress. Returns whether it ended.
fn wait_with_progress(
    process: &Process,
    started_at: Instant,
    grace: Duration,
    hard_timeout: Option<Duration>,
    on_progress: &dyn Fn(),
) -> bool {
    let mut progress = ProgressTracker::new(Duration::ZERO);
    loop {
        let age = started_at.elapsed();
        let limit = if progress.is_active(age) { hard_timeout.unwrap_or(grace).max(grace) } else { grace };
        if age >= limit {
            return wait_for_exit(&process.pidfd(), Duration::ZERO);
        }
        if wait_for_exit(&process.pidfd(), ACTIVITY_SAMPLE_INTERVAL.min(limit.saturating_sub(age))) {
            return true;
        }
        if hard_timeout.is_some() {
            progress.record(started_at.elapsed(), measure_activity(process.pid()));
            if progress.is_active(started_at.elapsed()) {
                on_progress();
            }
        }
    }
}

fn send_signal(stray: &MarkedProcess, process: &Process, signal: Signal) {
    if let Err(err) = pidfd_send_signal(process.pidfd(), signal) {
        tracing::debug!(pid = stray.pid, %err, "cannot signal a stray process");
    }
}

fn wait_for_exit(pidfd: &impl AsFd, limit: Duration) -> bool {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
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
    struct TermIgnoringShell(Child, Process);

    impl TermIgnoringShell {
        fn new(script: &str) -> Self {
            let mut command = Command::new("sh");
            command.arg("-c").arg(format!("trap '' TERM; {script}")).stdout(Stdio::null()).process_group(0);
            let child = command.spawn().unwrap();
            let pid = Pid::from_child(&child);
            Self(child, Process::new(pid, pidfd_open(pid, PidfdFlags::empty()).unwrap(), ""))
        }
    }

    impl Drop for TermIgnoringShell {
        fn drop(&mut self) {
            if matches!(self.0.try_wait(), Ok(None)) {
                signal_group(self.0.id(), nix::sys::signal::SIGKILL);
                drop(self.0.wait());
            }
        }
    }

    /// Catalogue row 23: a process that makes progress is waited for beyond its deadline, and one that hangs is not.
    #[test]
    fn fault_23_active_leftover_outlives_its_deadline() {
        let grace = Duration::from_secs(2);
        let hard_timeout = Some(Duration::from_secs(60));
        // This process reads data. That counts as progress even on a busy machine, where a loop gets too little CPU
        // time.
        let mut reader = TermIgnoringShell::new("trap 'exit 0' USR1; while :; do head -c 4M /dev/zero; done");
        let started_at = Instant::now();
        let pid = reader.0.id();
        let finish = || {
            if started_at.elapsed() > grace * 2 {
                signal_group(pid, nix::sys::signal::SIGUSR1);
            }
        };
        assert!(wait_with_progress(&reader.1, started_at, grace, hard_timeout, &finish), "it ended by itself");
        assert!(started_at.elapsed() > grace, "{:?}", started_at.elapsed());
        assert!(reader.0.wait().unwrap().success());
        for (script, hard_timeout) in [("sleep 1000", hard_timeout), ("while :; do :; done", None)] {
            let shell = TermIgnoringShell::new(script);
            assert!(!wait_with_progress(&shell.1, Instant::now(), grace, hard_timeout, &|| {}), "{script}");
        }
    }

    /// Sends a signal to the whole process group.
    fn signal_group(pid: u32, signal: nix::sys::signal::Signal) {
        nix::sys::signal::killpg(nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
    }
}
