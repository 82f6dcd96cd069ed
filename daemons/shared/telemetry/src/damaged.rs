//! Reports the server's own data that cannot be decoded, where the caller goes on without it.
//!
//! These cases are not damage, so do not report them: a missing row or file, input from outside, an incomplete last
//! record after a crash, and data of a newer release.

use std::fmt::Display;
use std::path::Path;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;
use std::{fs, io};

use prometheus::{IntCounter, IntCounterVec, Opts};

use crate::rate_limit::LogRateLimiter;

/// Minimum time between two warnings about the same kind of data.
const WARNING_PERIOD: Duration = Duration::from_secs(10);

/// Counters of the whole process. Every registry includes them.
pub(crate) static COUNTERS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let counter_vec = IntCounterVec::new(
        Opts::new("wk_damaged_data_total", "Reads of a damaged row, file or item of a link. Must stay 0."),
        &["kind"],
    )
    .expect("metric names are valid");
    // Create all series, so that they exist from the start.
    for kind in Damaged::ALL {
        counter_vec.with_label_values(&[kind.label()]);
    }
    counter_vec
});

static WARNING_LIMITERS: [LogRateLimiter; Damaged::ALL.len()] =
    [const { LogRateLimiter::every(WARNING_PERIOD) }; Damaged::ALL.len()];

/// First report that could not be logged. The supervisor reads some files before it sets up its log.
static EARLY_REPORT: OnceLock<(Damaged, String, String)> = OnceLock::new();

/// Kind of damaged data: the label of `wk_damaged_data_total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damaged {
    /// A value that the cluster daemon stores.
    Row,
    /// A state file of a process.
    File,
    /// An item that another daemon has sent over a link.
    LinkItem,
}

impl Damaged {
    const ALL: [Self; 3] = [Self::Row, Self::File, Self::LinkItem];

    /// Counts one case, and logs a rate-limited warning. `what` names the data, but no user or channel.
    pub fn report(self, what: impl Display, err: impl Display) {
        self.count_and_warn(&what, None, &err);
    }

    /// Like [`Self::report`], for the row of the user, channel or message `id`.
    pub fn report_row(what: &str, id: &str, err: impl Display) {
        Self::Row.count_and_warn(&what, Some(id), &err);
    }

    /// Counts one case that the caller logs itself.
    pub fn increment(self) {
        self.counter().inc();
    }

    /// Number of cases in this process so far.
    pub fn total(self) -> u64 {
        self.counter().get()
    }

    fn label(self) -> &'static str {
        match self {
            Self::Row => "row",
            Self::File => "file",
            Self::LinkItem => "item",
        }
    }

    fn counter(self) -> IntCounter {
        COUNTERS.with_label_values(&[self.label()])
    }

    #[cold]
    fn count_and_warn(self, what: &dyn Display, id: Option<&str>, err: &dyn Display) {
        self.increment();
        if tracing::enabled!(tracing::Level::WARN) {
            self.warn(what, id, err);
        } else {
            EARLY_REPORT.get_or_init(|| (self, what.to_string(), err.to_string()));
        }
    }

    fn warn(self, what: &dyn Display, id: Option<&str>, err: &dyn Display) {
        if let Some(suppressed) = WARNING_LIMITERS[self as usize].check() {
            tracing::warn!(kind = self.label(), data = %what, id, %err, suppressed, "damaged data");
        }
    }
}

/// Replaces [`Result::ok`] for the result of decoding the server's own data. Success costs nothing.
pub trait OkOrReport<T> {
    /// Returns the value, or calls [`Damaged::report`] and returns `None`.
    fn ok_or_report(self, kind: Damaged, what: impl Display) -> Option<T>;

    /// Returns the value, or calls [`Damaged::report_row`] and returns `None`.
    fn ok_or_report_row(self, what: &str, id: &str) -> Option<T>;
}

impl<T, E: Display> OkOrReport<T> for Result<T, E> {
    #[inline]
    fn ok_or_report(self, kind: Damaged, what: impl Display) -> Option<T> {
        self.map_err(|err| kind.report(what, err)).ok()
    }

    #[inline]
    fn ok_or_report_row(self, what: &str, id: &str) -> Option<T> {
        self.map_err(|err| Damaged::report_row(what, id, err)).ok()
    }
}

/// Reads a state file that contains text. `None`: it is missing or cannot be read. Invalid UTF-8 and errors of the disk
/// are reported.
pub fn read_text_or_report(path: &Path) -> Option<String> {
    let result = fs::read_to_string(path);
    if let Err(err) = &result
        && (err.kind() == io::ErrorKind::InvalidData || err.raw_os_error() == Some(nix::libc::EIO))
    {
        Damaged::File.report(path.display(), err);
    }
    result.ok()
}

/// Logs the first report that was made before the log was set up.
pub(crate) fn log_early_report() {
    if let Some((kind, what, err)) = EARLY_REPORT.get() {
        kind.warn(what, None, err);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;

    /// This is a single test, because the counters belong to the process.
    #[test]
    fn counts_only_failures_and_shows_them_on_every_page() {
        let expect_page = |totals: [u64; 3]| {
            assert_eq!(Damaged::ALL.map(Damaged::total), totals);
            let page = Metrics::new().gather();
            for (label, total) in ["row", "file", "item"].into_iter().zip(totals) {
                let expected = format!("wk_damaged_data_total{{kind=\"{label}\"}} {total}");
                assert!(page.lines().any(|line| line == expected), "{expected} is missing in:\n{page}");
            }
        };
        assert!(Metrics::new().gather().contains("wk_damaged_data_total{kind=\"item\"} 0\n"));
        assert_eq!("7".parse::<u8>().ok_or_report(Damaged::LinkItem, "number"), Some(7));
        assert_eq!("7".parse::<u8>().ok_or_report_row("number", "ann"), Some(7));
        let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert!(read_text_or_report(&dir.join("Cargo.toml")).is_some());
        assert_eq!(read_text_or_report(&dir.join("missing")), None);
        expect_page([0, 0, 0]);

        // The rate limit of the warnings does not apply to the counters.
        for _ in 0..3 {
            assert_eq!("x".parse::<u8>().ok_or_report_row("number", "ann"), None);
        }
        assert_eq!("x".parse::<u8>().ok_or_report(Damaged::LinkItem, "number"), None);
        Damaged::LinkItem.increment();
        assert_eq!(read_text_or_report(&std::env::current_exe().unwrap()), None, "a program is not UTF-8");
        expect_page([3, 1, 2]);
    }
}
