//! Detects a process on another node that does not get its items fast enough, because the network between the nodes is too slow. No I/O.
//!
//! Only time with a connection counts, because a backlog from an outage is sent soon after the connection returns.

use std::time::Duration;

use super::stream::TICK;
use crate::ring::{Position, Ring};

/// A process is reported after it was behind for this time, and again after each further period of this length.
const BEHIND_MAX: Duration = Duration::from_secs(20);

/// Measures how far a process is behind.
#[derive(Debug, Default)]
pub(super) struct Behind {
    /// End position of the ring when the measurement began. All items that were waiting at that time have lower positions.
    end: Position,
    /// Maximum number of waiting items since then.
    most: usize,
    time: Duration,
}

impl Behind {
    /// Counts one tick. Returns the time for which items have waited, if it must be reported now.
    pub(super) fn tick(&mut self, ring: &Ring) -> Option<Duration> {
        let items = ring.len();
        self.most = self.most.max(items);
        let gets_better = 2 * items <= self.most;
        if gets_better || ring.first() >= self.end {
            *self = Self { end: ring.end(), most: items, time: Duration::ZERO };
            return None;
        }
        self.time += TICK;
        self.time.as_millis().is_multiple_of(BEHIND_MAX.as_millis()).then_some(self.time)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wk_types::Bucket;

    use super::*;
    use crate::inbox::Report;
    use crate::item::Kind;
    use crate::ring::{Keep, Outgoing, Then};

    /// Simulates a link with a backlog of `before` items. In each tick, `new` items are added and the gateway receives `received` items.
    /// Returns the delay of each report, in seconds.
    fn reported(before: usize, new: usize, received: u64) -> Vec<u64> {
        let mut ring = Ring::default();
        let mut behind = Behind::default();
        let mut reported = Vec::new();
        let push = |ring: &mut Ring, count| {
            for _ in 0..count {
                let body = Bytes::from_static(b"text");
                ring.push(Outgoing { bucket: Bucket::default(), kind: Kind::RecvOut, body, keep: Keep::UntilReceived }, Then::Silence);
            }
        };
        push(&mut ring, before);
        for _ in 0..60 {
            push(&mut ring, new);
            let until = (ring.first() + received).min(ring.end());
            while ring.first() < until {
                // Two batches are in flight.
                while ring.next_batch().is_some() {}
                ring.on_report(&Report { received: until - 1, settled: Vec::new(), failed: Vec::new() }, &mut Vec::new());
            }
            reported.extend(behind.tick(&ring).map(|time| time.as_secs()));
        }
        reported
    }

    #[test]
    fn a_line_that_is_too_thin_for_good_is_reported_and_a_busy_one_is_not() {
        let never: [u64; 0] = [];
        assert_eq!(reported(0, 0, 0), never, "nothing waits");
        assert_eq!(reported(0, 900, 900), never, "all arrives at once");
        assert_eq!(reported(20_000, 900, 2_000), never, "it gets better");
        assert_eq!(reported(20_000, 900, 900), never, "all arrives within some seconds");
        assert_eq!(reported(60_000, 9_000, 9_000), never, "more waits, and all arrives soon");
        assert_eq!(reported(60_000, 900, 900), [20], "all arrives, late");
        assert_eq!(reported(1, 0, 0), [20], "nothing arrives");
    }
}
