//! Checks whether a daemon that makes no progress is alive, by the same rules as the supervisor ([`wk_node::probe`]). If it does not answer, it is
//! killed, and systemd restarts it. SIGABRT comes first, because it leaves a core file. SIGKILL follows if necessary.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wk_node::probe::{ABORT_GRACE, CHECK_TIMEOUT, Misses, Verdict, is_held};
use wk_types::InstanceName;

/// Health component that only answers while the daemon's main executor runs.
const LIVE: &str = "wk.live";

/// Process to probe.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) name: InstanceName,
    pub(super) pid: u32,
    pub(super) health: PathBuf,
}

/// Probes a process, and kills it if it does not answer.
pub(super) async fn run(handle: Handle) {
    let Handle { name, pid, health } = handle;
    // Open the pidfd while the daemon is still connected, so that the process id certainly belongs to it.
    let pidfd = i32::try_from(pid).ok().and_then(Pid::from_raw).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    match ask(|| check(&health)).await {
        Answer::Came => return tracing::info!(%name, "answers, not killed"),
        Answer::None(Verdict::Unknown) => return tracing::warn!(%name, "no answer to a probe, but the prober was late too: not killed"),
        Answer::None(Verdict::Silent) if is_held(pid) => {
            return tracing::warn!(%name, pid, "no answer to a probe: a debugger holds it, not killed");
        }
        Answer::None(Verdict::Silent) => {}
    }
    let Some(pidfd) = pidfd else { return };
    // Wait for the end of the process on a blocking thread. This takes up to a second and is rare.
    let ended = tokio::task::spawn_blocking(move || end(&pidfd)).await;
    tracing::warn!(%name, pid, ?ended, "no answer to a probe: ended, systemd starts it again");
}

/// Result of a probe.
#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Came,
    None(Verdict),
}

/// Repeats a check until it is answered, or has failed too often. `check` returns whether it was answered.
async fn ask<F: Future<Output = bool>>(check: impl Fn() -> F) -> Answer {
    let mut misses = Misses::default();
    loop {
        let began = Instant::now();
        if timeout(CHECK_TIMEOUT, check()).await == Ok(true) {
            return Answer::Came;
        }
        // Wait for the rest of the interval, even if the check failed at once.
        sleep(CHECK_TIMEOUT.saturating_sub(began.elapsed())).await;
        if let Some(verdict) = misses.one(began.elapsed()) {
            return Answer::None(verdict);
        }
    }
}

/// Makes one check. "Not found" counts as an answer, because the daemon may not know the component yet.
async fn check(health: &Path) -> bool {
    let Ok(channel) = wk_rpc::dial(health).await else { return false };
    match HealthClient::new(channel).check(HealthCheckRequest { service: LIVE.into() }).await {
        Ok(_) => true,
        Err(status) => status.code() == Code::NotFound,
    }
}

/// Ends a process, and returns the signal that ended it.
fn end(pidfd: &OwnedFd) -> io::Result<Signal> {
    pidfd_send_signal(pidfd, Signal::ABORT)?;
    // If the process was stopped, it handles SIGABRT only after SIGCONT.
    pidfd_send_signal(pidfd, Signal::CONT)?;
    // The descriptor becomes readable when the process has ended.
    let grace = PollTimeout::try_from(ABORT_GRACE).unwrap_or(PollTimeout::MAX);
    let ended = poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], grace)?;
    if ended > 0 {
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
    use wk_node::probe::{CHECKS, LAG_MAX, ROUNDS_MAX};
    use wk_testkit::debugger::Debugger;

    use super::*;

    /// Probes a daemon that does not answer the first `lost` checks. The host pauses for `stall` during each of the first `stalls` checks. Returns
    /// the result and the number of checks.
    async fn asked(stalls: u8, lost: u8) -> (Answer, u8) {
        let checks = std::cell::Cell::new(0);
        let answer = ask(|| {
            checks.set(checks.get() + 1);
            let at = checks.get();
            async move {
                if at <= stalls {
                    advance(CHECK_TIMEOUT + LAG_MAX * 2).await;
                }
                if at <= lost { std::future::pending().await } else { true }
            }
        });
        (answer.await, checks.get())
    }

    #[tokio::test(start_paused = true)]
    async fn one_answer_is_enough() {
        assert_eq!(asked(0, 0).await, (Answer::Came, 1));
        assert_eq!(asked(0, 1).await, (Answer::Came, 2));
        assert_eq!(asked(0, u8::MAX).await, (Answer::None(Verdict::Silent), CHECKS));
    }

    #[tokio::test(start_paused = true)]
    async fn row_14_checks_that_we_were_late_for_do_not_count() {
        assert_eq!(asked(3, u8::MAX).await, (Answer::None(Verdict::Silent), 3 + CHECKS), "the host is on time, the daemon is silent");
        assert_eq!(asked(3, 4).await, (Answer::Came, 5));
        assert_eq!(asked(u8::MAX, u8::MAX).await, (Answer::None(Verdict::Unknown), ROUNDS_MAX));
    }

    /// A process that does not answer is killed, even if it was stopped by a signal.
    #[tokio::test(start_paused = true)]
    async fn the_silent_are_ended() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.try_into().unwrap()), nix::sys::signal::Signal::SIGSTOP).unwrap();
        let handle = || Handle { name: "api@0".parse().unwrap(), pid, health: dir.path().join("nobody.sock") };
        let debugger = Debugger::hold(pid).unwrap();
        run(handle()).await;
        assert!(child.try_wait().unwrap().is_none(), "row 20: a traced process is not killed");
        drop(debugger);
        run(handle()).await;
        let ended = tokio::task::spawn_blocking(move || child.wait()).await.unwrap().unwrap();
        assert_eq!(ended.signal(), Some(Signal::ABORT.as_raw()));
    }
}
