//! Checks whether a daemon that makes no progress is alive, by the same rules as the supervisor
//! ([`wk_topology::probe`]). If it does not answer, it is killed, and systemd restarts it. SIGABRT comes first, because
//! it leaves a core file. SIGKILL follows if necessary.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wk_topology::probe::{ABORT_GRACE, CHECK_TIMEOUT, CpuWatch, MissCounter, ProbeOutcome, is_stopped_by_debugger};
use wk_types::InstanceName;

/// Health component that only answers while the daemon's main executor runs.
const LIVENESS_COMPONENT: &str = "wk.live";

/// Process to probe.
#[derive(Debug)]
pub(crate) struct ProbeTarget {
    pub(crate) name: InstanceName,
    pub(crate) pid: u32,
    pub(crate) health_socket: PathBuf,
}

/// Probes a process, and kills it if it does not answer.
pub(crate) async fn run(target: ProbeTarget) {
    let ProbeTarget { name, pid, health_socket } = target;
    // Open the pidfd while the daemon is still connected, so that the process id certainly belongs to it.
    let pidfd =
        i32::try_from(pid).ok().and_then(Pid::from_raw).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let cpu = CpuWatch::start(pid);
    match retry_check(|| check_health(&health_socket)).await {
        ProbeResult::Responded => return tracing::info!(%name, "answers, not killed"),
        ProbeResult::NoResponse(ProbeOutcome::Unknown) => {
            return tracing::warn!(%name, "no answer to a probe, but the prober was late too: not killed");
        }
        ProbeResult::NoResponse(ProbeOutcome::Hung) if is_stopped_by_debugger(pid) => {
            return tracing::warn!(%name, pid, "no answer to a probe: a debugger holds it, not killed");
        }
        ProbeResult::NoResponse(ProbeOutcome::Hung) if cpu.is_starved() => {
            return tracing::warn!(%name, pid, "no answer to a probe: it is short of CPU, not killed");
        }
        ProbeResult::NoResponse(ProbeOutcome::Hung) => {}
    }
    let Some(pidfd) = pidfd else { return };
    // Wait for the end of the process on a blocking thread. This takes up to a second and is rare.
    let ended = tokio::task::spawn_blocking(move || kill_process(&pidfd)).await;
    tracing::warn!(%name, pid, ?ended, "no answer to a probe: ended, systemd starts it again");
}

/// Result of a probe.
#[derive(Debug, PartialEq, Eq)]
enum ProbeResult {
    Responded,
    NoResponse(ProbeOutcome),
}

/// Repeats a check until it is answered, or has failed too often. `check` returns whether it was answered.
async fn retry_check<F: Future<Output = bool>>(check: impl Fn() -> F) -> ProbeResult {
    let mut misses = MissCounter::default();
    loop {
        let started = Instant::now();
        if timeout(CHECK_TIMEOUT, check()).await == Ok(true) {
            return ProbeResult::Responded;
        }
        // Wait for the rest of the interval, even if the check failed at once.
        sleep(CHECK_TIMEOUT.saturating_sub(started.elapsed())).await;
        if let Some(verdict) = misses.record(started.elapsed()) {
            return ProbeResult::NoResponse(verdict);
        }
    }
}

/// Makes one check. "Not found" counts as a response, because the daemon may not know the component yet.
async fn check_health(health_socket: &Path) -> bool {
    let Ok(channel) = wk_rpc::dial(health_socket).await else { return false };
    match HealthClient::new(channel).check(HealthCheckRequest { service: LIVENESS_COMPONENT.into() }).await {
        Ok(_) => true,
        Err(status) => status.code() == Code::NotFound,
    }
}

/// Ends a process, and returns the signal that ended it.
fn kill_process(pidfd: &OwnedFd) -> io::Result<Signal> {
    pidfd_send_signal(pidfd, Signal::ABORT)?;
    // If the process was stopped, it handles SIGABRT only after SIGCONT.
    pidfd_send_signal(pidfd, Signal::CONT)?;
    // The descriptor becomes readable when the process has ended.
    let grace = PollTimeout::try_from(ABORT_GRACE).unwrap_or(PollTimeout::MAX);
    let ready_count = poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], grace)?;
    if ready_count > 0 {
        return Ok(Signal::ABORT);
    }
    pidfd_send_signal(pidfd, Signal::KILL)?;
    Ok(Signal::KILL)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use tokio::time::advance;
    use wk_testkit::debugger::Debugger;
    use wk_testkit::eventually;
    use wk_topology::probe::{CHECKS_MAX, HOST_LAG_MAX, MISSES_TO_HANG};

    use super::*;

    /// Probes a daemon that does not answer the first `unanswered` checks. The host pauses for `stall` during each of
    /// the first `stalls` checks. Returns the result and the number of checks.
    async fn run_checks(stalls: u8, unanswered: u8) -> (ProbeResult, u8) {
        let checks = std::cell::Cell::new(0);
        let result = retry_check(|| {
            checks.set(checks.get() + 1);
            let check_number = checks.get();
            async move {
                if check_number <= stalls {
                    advance(CHECK_TIMEOUT + HOST_LAG_MAX * 2).await;
                }
                if check_number <= unanswered { std::future::pending().await } else { true }
            }
        });
        (result.await, checks.get())
    }

    #[tokio::test(start_paused = true)]
    async fn one_response_ends_the_probe() {
        assert_eq!(run_checks(0, 0).await, (ProbeResult::Responded, 1));
        assert_eq!(run_checks(0, 1).await, (ProbeResult::Responded, 2));
        assert_eq!(run_checks(0, u8::MAX).await, (ProbeResult::NoResponse(ProbeOutcome::Hung), MISSES_TO_HANG));
    }

    #[tokio::test(start_paused = true)]
    async fn fault_14_checks_delayed_by_the_host_do_not_count() {
        assert_eq!(
            run_checks(3, u8::MAX).await,
            (ProbeResult::NoResponse(ProbeOutcome::Hung), 3 + MISSES_TO_HANG),
            "the host is on time, the daemon is silent"
        );
        assert_eq!(run_checks(3, 4).await, (ProbeResult::Responded, 5));
        assert_eq!(run_checks(u8::MAX, u8::MAX).await, (ProbeResult::NoResponse(ProbeOutcome::Unknown), CHECKS_MAX));
    }

    /// A process needs a CPU to stop. Until then it looks starved to a probe, which takes no time on a paused clock.
    async fn wait_until_stopped(pid: u32) {
        let status = || std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        tokio::time::resume();
        eventually(|| status().contains("T (stopped)").then_some(())).await;
        tokio::time::pause();
    }

    /// A process that does not answer is killed, even if it was stopped by a signal.
    #[tokio::test(start_paused = true)]
    async fn kills_unresponsive_process_unless_traced() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.try_into().unwrap()), nix::sys::signal::Signal::SIGSTOP)
            .unwrap();
        wait_until_stopped(pid).await;
        let target =
            || ProbeTarget { name: "api@0".parse().unwrap(), pid, health_socket: dir.path().join("nobody.sock") };
        let debugger = Debugger::attach(pid).unwrap();
        run(target()).await;
        assert!(child.try_wait().unwrap().is_none(), "row 20: a traced process is not killed");
        drop(debugger);
        wait_until_stopped(pid).await;
        run(target()).await;
        tokio::time::resume();
        let ended = eventually(|| child.try_wait().unwrap()).await;
        assert_eq!(ended.signal(), Some(Signal::ABORT.as_raw()));
    }
}
