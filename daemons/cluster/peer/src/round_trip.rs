//! Estimates the round-trip time to one node. No I/O.
//!
//! A busy machine delays some messages, and a slow network delays all of them. So the fastest samples count.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::limits::{HIGH_LATENCY_AFTER, ROUND_TRIP_MAX};

/// Number of samples for the estimate.
const WINDOW_SAMPLES: usize = 4;
/// Minimum number of long samples for a high latency. A process that was frozen causes a few that are far apart.
const HIGH_LATENCY_SAMPLES_MIN: u32 = 6;

/// Longest round trip with which a leader keeps its lease. `raft_lease`: `raft.electionMax`.
pub fn round_trip_limit(raft_lease: Duration) -> Duration {
    ROUND_TRIP_MAX.max(raft_lease * 8 / 25)
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RoundTrip {
    samples: VecDeque<Duration>,
    /// Send time of the first sample above the limit, and the number of samples since then.
    long_run: Option<(Instant, u32)>,
    is_high: bool,
}

impl RoundTrip {
    pub(crate) fn record(&mut self, sent_at: Instant, sample: Duration, limit: Duration) {
        if self.samples.len() == WINDOW_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        // The lower threshold keeps a link near the limit from flapping.
        self.long_run = match self.long_run {
            Some((since, count)) if sample > limit * 7 / 8 => Some((since, count.saturating_add(1))),
            _ if sample > limit => Some((sent_at, 1)),
            _ => None,
        };
        self.is_high = self
            .long_run
            .is_some_and(|(since, count)| count >= HIGH_LATENCY_SAMPLES_MIN && since + HIGH_LATENCY_AFTER <= sent_at);
    }

    pub(crate) fn estimate(&self) -> Option<Duration> {
        self.samples.iter().copied().min()
    }

    /// Whether round trips have been too long for [`HIGH_LATENCY_AFTER`].
    pub(crate) fn is_high(&self) -> bool {
        self.is_high
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records samples that are `interval_ms` apart.
    fn after(samples_ms: &[&[u64]], interval_ms: u64) -> RoundTrip {
        let mut round_trip = RoundTrip::default();
        let mut sent_at = Instant::now();
        for sample_ms in samples_ms.concat() {
            sent_at += Duration::from_millis(interval_ms);
            round_trip.record(sent_at, Duration::from_millis(sample_ms), ROUND_TRIP_MAX);
        }
        round_trip
    }

    #[test]
    fn estimate_ignores_delayed_samples() {
        assert_eq!(after(&[], 250).estimate(), None);
        assert_eq!(after(&[&[1, 300, 900, 700, 310]], 250).estimate(), Some(Duration::from_millis(300)));
    }

    #[test]
    fn latency_is_high_only_while_all_samples_are_long() {
        assert!(!after(&[&[600; 20]], 250).is_high());
        assert!(after(&[&[600; 21]], 250).is_high());
        assert!(after(&[&[600; 21], &[380]], 250).is_high(), "it is still near the limit");
        assert!(!after(&[&[380; 40]], 250).is_high());
        assert!(!after(&[&[600; 21], &[300], &[600; 20]], 250).is_high());
    }

    #[test]
    fn frozen_process_does_not_count_as_high_latency() {
        assert!(!after(&[&[8_000, 4_000]], 6_000).is_high());
    }
}
