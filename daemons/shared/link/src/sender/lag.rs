//! Detects a process on another node that does not get its items fast enough, because the network between the nodes is
//! too slow. No I/O.
//!
//! Only time with a connection counts, because a backlog from an outage is sent soon after the connection returns.

use std::time::Duration;

use super::stream::STALL_CHECK_INTERVAL;
use crate::outbox::{Outbox, Position};

/// A process is reported after it was behind for this time, and again after each further period of this length.
const LAG_MAX: Duration = Duration::from_secs(20);

/// Measures how far a process is behind.
#[derive(Debug, Default)]
pub(super) struct LagDetector {
    /// End position of the outbox when the measurement began. All items that were waiting at that time have lower
    /// positions.
    end: Position,
    /// Maximum number of waiting items since then.
    backlog_max: usize,
    lag: Duration,
}

impl LagDetector {
    /// Counts one tick. Returns the time for which items have waited, if it must be reported now.
    pub(super) fn tick(&mut self, outbox: &Outbox) -> Option<Duration> {
        let backlog = outbox.len();
        self.backlog_max = self.backlog_max.max(backlog);
        let is_catching_up = 2 * backlog <= self.backlog_max;
        if is_catching_up || outbox.first_position() >= self.end {
            *self = Self { end: outbox.end_position(), backlog_max: backlog, lag: Duration::ZERO };
            return None;
        }
        self.lag += STALL_CHECK_INTERVAL;
        if self.lag.as_millis().is_multiple_of(LAG_MAX.as_millis()) { Some(self.lag) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wk_types::Bucket;

    use super::*;
    use crate::inbox::Acks;
    use crate::item::Kind;
    use crate::outbox::{Completion, Outgoing, RetainUntil};

    /// Simulates a link with a backlog of `backlog` items. In each tick, `pushed_per_tick` items are added and the
    /// gateway receives `received_per_tick` items. Returns the delay of each report, in seconds.
    fn reported_lags_s(backlog: usize, pushed_per_tick: usize, received_per_tick: u64) -> Vec<u64> {
        let mut outbox = Outbox::default();
        let mut detector = LagDetector::default();
        let mut lags_s = Vec::new();
        let push = |outbox: &mut Outbox, count| {
            for _ in 0..count {
                let body = Bytes::from_static(b"text");
                outbox.push(
                    Outgoing {
                        bucket: Bucket::default(),
                        kind: Kind::FrameOut,
                        body,
                        retain_until: RetainUntil::Received,
                    },
                    Completion::Ignore,
                );
            }
        };
        push(&mut outbox, backlog);
        for _ in 0..60 {
            push(&mut outbox, pushed_per_tick);
            let end = (outbox.first_position() + received_per_tick).min(outbox.end_position());
            while outbox.first_position() < end {
                // Two batches are in flight.
                while outbox.next_batch().is_some() {}
                outbox.on_acks(&Acks { received: end - 1, ..Acks::default() }, &mut Vec::new());
            }
            lags_s.extend(detector.tick(&outbox).map(|time| time.as_secs()));
        }
        lags_s
    }

    #[test]
    fn slow_network_is_reported_but_busy_link_is_not() {
        let never: [u64; 0] = [];
        assert_eq!(reported_lags_s(0, 0, 0), never, "nothing waits");
        assert_eq!(reported_lags_s(0, 900, 900), never, "items arrive without delay");
        assert_eq!(reported_lags_s(20_000, 900, 2_000), never, "the backlog shrinks");
        assert_eq!(reported_lags_s(20_000, 900, 900), never, "items arrive within a few seconds");
        assert_eq!(reported_lags_s(60_000, 9_000, 9_000), never, "the backlog is large, but drains quickly");
        assert_eq!(reported_lags_s(60_000, 900, 900), [20], "items arrive late");
        assert_eq!(reported_lags_s(1, 0, 0), [20], "nothing arrives");
    }
}
