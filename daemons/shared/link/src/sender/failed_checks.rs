//! Decides when to report that a process on another node does not answer a Hello or a ping. No I/O.

use std::time::{Duration, Instant};

use wk_types::Incarnation;
use wk_types::limits::{REMOTE_LINK_FAULT_AFTER, REMOTE_LINK_REPORT_INTERVAL};

/// Checks in a row that have found no answer.
#[derive(Debug, Default)]
pub(super) enum FailedChecks {
    #[default]
    None,
    Failing {
        receiver: Incarnation,
        since: Instant,
        report_at: Instant,
    },
}

impl FailedChecks {
    /// Records a failed attempt. Returns the time for which all have failed, if a report is due. The first failure is
    /// never reported, because this process may have been frozen.
    pub(super) fn record(&mut self, incarnation: Incarnation, started: Instant, now: Instant) -> Option<Duration> {
        match self {
            Self::Failing { receiver, since, report_at } if *receiver == incarnation => {
                if now < *report_at {
                    return None;
                }
                *report_at = now + REMOTE_LINK_REPORT_INTERVAL;
                Some(now - *since)
            }
            _ => {
                let report_at = started + REMOTE_LINK_FAULT_AFTER;
                *self = Self::Failing { receiver: incarnation, since: started, report_at };
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_failures_with_one_receiver_are_reported_once_a_second() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut failures = FailedChecks::default();
        assert_eq!(failures.record(1, at(0), at(9_000)), None, "a single attempt");
        assert_eq!(failures.record(2, at(9_000), at(9_010)), None, "the receiver has restarted");
        assert_eq!(failures.record(2, at(9_020), at(13_000)), None);
        assert_eq!(failures.record(2, at(13_020), at(14_000)), Some(Duration::from_secs(5)));
        assert_eq!(failures.record(2, at(14_020), at(14_030)), None);
        assert_eq!(failures.record(2, at(14_050), at(15_000)), Some(Duration::from_secs(6)));
    }
}
