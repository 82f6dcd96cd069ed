//! Checks that systemd waits long enough for a stop.

use wk_ctl::installation::Unit;

use super::finding::{Finding, passed, warning};
use super::stop_timeout;
use crate::config::Config;
use crate::limits::{CLOSE_DEADLINE, FAST_STOP_DEADLINE, QUIESCE_DEADLINE};

/// Compares the longest stop with the stop timeout of the systemd unit (row 73 of `faults.md`). A killed process
/// counts as gone, because the supervisor waits only briefly for one that survives SIGKILL.
pub(super) fn check_stop_deadlines(config: &Config, unit: Option<&Unit>) -> Finding {
    let (daemons_total, stop_path) = config.spec.longest_stop();
    let quiesce = QUIESCE_DEADLINE + CLOSE_DEADLINE;
    let names: Vec<&str> = stop_path.iter().map(|d| d.name()).collect();
    let uncapped = quiesce + daemons_total;
    let timeout = config.spec.stop_timeout;
    let chain = format!("quiesce {} s, then {}", quiesce.as_secs(), names.join(" → "));
    // After the stop timeout, the current step (the quiesce or one daemon) and all remaining ones get at most
    // [`FAST_STOP_DEADLINE`] each.
    let capped = timeout + FAST_STOP_DEADLINE * u32::try_from(stop_path.len() + 1).unwrap_or(u32::MAX);
    let worst_case = uncapped.min(capped);
    let cap_note = if capped < uncapped {
        format!(
            "; deadlines of {} s after supervisor.stopTimeout, {} s",
            FAST_STOP_DEADLINE.as_secs(),
            timeout.as_secs()
        )
    } else {
        String::new()
    };
    let flush_notes = config.spec.daemons.iter().filter_map(|(d, s)| {
        Some(format!("; {d} is given up to {} s while it flushes", s.hard_stop_timeout?.as_secs()))
    });
    let text = format!(
        "a stop takes at most {} s ({chain}{cap_note}){}",
        worst_case.as_secs(),
        flush_notes.collect::<String>()
    );
    let (limit_source, limit) = stop_timeout::for_unit(unit);
    let Some(limit) = limit else { return passed("deadlines", format!("{text}; no TimeoutStopSec ({limit_source})")) };
    if worst_case <= limit {
        return passed("deadlines", format!("{text}; TimeoutStopSec is {} s ({limit_source})", limit.as_secs()));
    }
    let text = format!(
        "{text}; TimeoutStopSec is {} s ({limit_source}), a longer stop asks systemd for more time",
        limit.as_secs()
    );
    warning(
        "deadlines",
        text,
        format!("TimeoutStopSec={} in the unit, or a shorter supervisor.stopTimeout", worst_case.as_secs()),
    )
}
