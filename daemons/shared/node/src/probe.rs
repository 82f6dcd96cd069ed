//! Decides whether a daemon hangs, after another daemon reported that it makes no progress.
//! The host (supervisor or cluster daemon) sends it a series of health checks, called a *probe*. This module evaluates
//! the results.

use std::time::Duration;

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
const _: () = assert!(CHECKS_MAX > MISSES_TO_HANG);

/// Result of a probe without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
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
    pub fn record(&mut self, elapsed: Duration) -> Option<Verdict> {
        self.checks += 1;
        self.misses += u8::from(elapsed <= CHECK_TIMEOUT + HOST_LAG_MAX);
        if self.misses >= MISSES_TO_HANG {
            return Some(Verdict::Hung);
        }
        (self.checks >= CHECKS_MAX).then_some(Verdict::Unknown)
    }
}

/// True when a debugger has stopped the process. Then a missing response does not prove a hang. Source:
/// `supervisor/tests/faults.md`, row 20.
pub fn is_stopped_by_debugger(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Search from the end, because the command name before the state may contain any character.
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('t'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_14_checks_delayed_by_the_host_do_not_count() {
        let (on_time, late) = (CHECK_TIMEOUT, CHECK_TIMEOUT * 2);
        let verdict = |rounds: &[Duration]| {
            let mut miss_counter = MissCounter::default();
            rounds.iter().map(|elapsed| miss_counter.record(*elapsed)).collect::<Vec<_>>()
        };
        assert_eq!(verdict(&[on_time, on_time]), [None, Some(Verdict::Hung)]);
        assert_eq!(
            verdict(&[CHECK_TIMEOUT + HOST_LAG_MAX; 2]),
            [None, Some(Verdict::Hung)],
            "a little late is every host"
        );
        assert_eq!(verdict(&[late, on_time, late, on_time]), [None, None, None, Some(Verdict::Hung)]);
        let mut rounds = vec![None; usize::from(CHECKS_MAX)];
        rounds[usize::from(CHECKS_MAX) - 1] = Some(Verdict::Unknown);
        assert_eq!(verdict(&vec![late; usize::from(CHECKS_MAX)]), rounds);
    }
}
