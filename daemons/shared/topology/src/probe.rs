//! Decides whether a daemon hangs, after another daemon reported that it makes no progress.
//! The host (supervisor or cluster daemon) sends it a series of health checks, called a *probe*. This module evaluates
//! the results.

use std::time::{Duration, Instant};

/// Timeout of one check.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of unanswered checks that prove a hang. One response proves that the daemon lives. Why:
/// `docs/internals/supervisor.md` §4.
pub const MISSES_TO_HANG: u8 = 2;
/// A check that exceeds its timeout by more than this does not count, because the host itself was late.
pub const HOST_LAG_MAX: Duration = Duration::from_millis(250);
/// Maximum number of checks in one probe, including those that do not count.
pub const CHECKS_MAX: u8 = 8;
/// Time between SIGABRT and SIGKILL after a probe, in which the daemon can write a core file.
/// It is short, because probe (2 s), this time and the restart together must not exceed five seconds. Why:
/// `docs/internals/supervisor.md` §4.
pub const ABORT_GRACE: Duration = Duration::from_secs(1);
/// A process that waits for a CPU is *starved* if it gets less than this share of one. The share is small, because an
/// endless loop below it is not noticed. Unit: percent.
const STARVED_BELOW_PERCENT: u32 = 5;
const _: () = assert!(CHECKS_MAX > MISSES_TO_HANG);

/// Result of a probe without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The host itself was delayed during too many checks, so there is no result. The daemon is not killed.
    Unknown,
    /// The daemon does not respond.
    Hung,
}

/// Unanswered checks of one probe.
#[derive(Debug, Default)]
pub struct MissCounter {
    misses: u8,
    checks: u8,
}

impl MissCounter {
    /// Counts an unanswered check that took this long. Returns the verdict, or `None` if another check is needed.
    ///
    /// A check that took much longer than its timeout is not counted: the host itself was delayed. Otherwise a pause of
    /// the whole machine would kill healthy daemons. After too many such checks, the decision is left to the
    /// supervisor's liveness checks or to the systemd watchdog.
    pub fn record(&mut self, elapsed: Duration) -> Option<ProbeOutcome> {
        self.checks += 1;
        self.misses += u8::from(elapsed <= CHECK_TIMEOUT + HOST_LAG_MAX);
        if self.misses >= MISSES_TO_HANG {
            return Some(ProbeOutcome::Hung);
        }
        if self.checks >= CHECKS_MAX {
            return Some(ProbeOutcome::Unknown);
        }
        None
    }
}

/// True when a debugger has stopped the process. Then a missing response does not prove a hang. Source:
/// `supervisor/tests/faults.md`, row 20.
pub fn is_stopped_by_debugger(pid: u32) -> bool {
    process_state(pid) == Some('t')
}

fn process_state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Search from the end, because the command name before the state may contain any character.
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Tells a starved process from a hung one. A restart would only cost it more CPU.
#[derive(Debug, Clone, Copy)]
pub struct CpuWatch {
    pid: u32,
    started: Instant,
    times: Option<CpuTimes>,
}

impl CpuWatch {
    /// Call it before the process is checked.
    pub fn start(pid: u32) -> Self {
        Self { pid, started: Instant::now(), times: CpuTimes::read(pid) }
    }

    /// Time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Whether the main thread has been starved since the start. False if the kernel does not report its times.
    pub fn is_starved(&self) -> bool {
        self.times.zip(CpuTimes::read(self.pid)).is_some_and(|(before, now)| {
            let times = CpuTimes {
                running: now.running.saturating_sub(before.running),
                waiting: now.waiting.saturating_sub(before.waiting),
            };
            times.is_starved(self.elapsed(), process_state(self.pid))
        })
    }
}

/// Time that a thread has spent on a CPU, and in the queue for one.
#[derive(Debug, Clone, Copy)]
struct CpuTimes {
    running: Duration,
    waiting: Duration,
}

impl CpuTimes {
    fn read(pid: u32) -> Option<Self> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
        let mut times = text.split(' ').map_while(|ns| ns.parse().map(Duration::from_nanos).ok());
        // A kernel without these statistics reports zeros.
        Some(Self { running: times.next().filter(|time| !time.is_zero())?, waiting: times.next()? })
    }

    fn is_starved(self, elapsed: Duration, state: Option<char>) -> bool {
        // The kernel adds a wait only when it ends.
        let has_waited = self.waiting >= elapsed / 2 || state == Some('R');
        has_waited && self.running < elapsed * STARVED_BELOW_PERCENT / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_waits_for_a_cpu_is_starved() {
        let is_starved = |running_ms, waiting_ms, state| {
            let [running, waiting] = [running_ms, waiting_ms].map(Duration::from_millis);
            CpuTimes { running, waiting }.is_starved(Duration::from_secs(2), Some(state))
        };
        assert!(is_starved(20, 1_800, 'S'));
        assert!(is_starved(0, 0, 'R'), "it is still waiting");
        assert!(!is_starved(0, 0, 'S'), "a deadlock");
        assert!(!is_starved(0, 0, 'T'), "SIGSTOP");
        assert!(!is_starved(200, 1_800, 'R'), "an endless loop on a busy machine");
    }

    #[test]
    fn fault_14_checks_delayed_by_the_host_do_not_count() {
        let on_time = CHECK_TIMEOUT;
        let late = CHECK_TIMEOUT * 2;
        let verdict = |rounds: &[Duration]| {
            let mut miss_counter = MissCounter::default();
            rounds.iter().map(|elapsed| miss_counter.record(*elapsed)).collect::<Vec<_>>()
        };
        assert_eq!(verdict(&[on_time, on_time]), [None, Some(ProbeOutcome::Hung)]);
        assert_eq!(
            verdict(&[CHECK_TIMEOUT + HOST_LAG_MAX; 2]),
            [None, Some(ProbeOutcome::Hung)],
            "a little late is every host"
        );
        assert_eq!(verdict(&[late, on_time, late, on_time]), [None, None, None, Some(ProbeOutcome::Hung)]);
        let mut rounds = vec![None; usize::from(CHECKS_MAX)];
        rounds[usize::from(CHECKS_MAX) - 1] = Some(ProbeOutcome::Unknown);
        assert_eq!(verdict(&vec![late; usize::from(CHECKS_MAX)]), rounds);
    }
}
