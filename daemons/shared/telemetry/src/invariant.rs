//! Reports a state that the code rules out. It is a bug of this program, never a fault of its input or of a peer.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use prometheus::{IntCounter, Opts};

use crate::rate_limit::LogRateLimiter;

/// Counter of the whole process. Every registry includes it.
pub(crate) static COUNTER: LazyLock<IntCounter> = LazyLock::new(|| {
    let counter = Opts::new("wk_invariants_broken_total", "States that only a bug can cause. Must stay 0.");
    IntCounter::with_opts(counter).expect("metric names are valid")
});

static LOG_LIMITER: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

/// Counts and logs a broken invariant. The caller then goes on as safely as it can.
///
/// # Panics
/// In builds with debug assertions, so that every test fails on it.
#[cold]
#[track_caller]
pub fn report_broken_invariant(invariant: impl Display) {
    count_and_log(&invariant);
    debug_assert!(false, "broken invariant: {invariant}");
}

#[track_caller]
fn count_and_log(invariant: &dyn Display) {
    COUNTER.inc();
    if let Some(suppressed) = LOG_LIMITER.check() {
        let location = std::panic::Location::caller();
        tracing::error!(%invariant, %location, suppressed, "broken invariant; please report this bug");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;

    #[test]
    fn is_counted_on_the_metrics_page_and_fails_a_test() {
        assert!(Metrics::new().gather().contains("wk_invariants_broken_total 0\n"));
        let outcome = std::panic::catch_unwind(|| report_broken_invariant("a queued channel is loaded"));
        assert_eq!(outcome.is_err(), cfg!(debug_assertions));
        assert!(Metrics::new().gather().contains("wk_invariants_broken_total 1\n"));
    }
}
