//! Counts the messages in flight.

/// Length of one period. Unit: ms.
const PERIOD_MS: u64 = 500;
/// Messages are counted for this many periods, which is 8 s.
const PERIODS: u64 = 16;

/// Number of recently admitted messages without a response. Older ones are left out: they wait for a fault to end, not
/// in a queue, and must not block the window. That also limits the effect of a response that never comes.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    /// Ring of counts, by the period in which the messages were admitted.
    by_period: [u32; 16],
    current_period: u64,
    total: u32,
}

impl InFlight {
    pub(crate) fn count(&mut self, now_ms: u64) -> u32 {
        let period = now_ms / PERIOD_MS;
        for reused in (self.current_period + 1..=period).rev().take(self.by_period.len()) {
            self.total -= std::mem::take(self.slot(reused));
        }
        self.current_period = self.current_period.max(period);
        self.total
    }

    /// Adds a message at the time of the last [`InFlight::count`].
    pub(crate) fn add(&mut self) {
        *self.slot(self.current_period) += 1;
        self.total += 1;
    }

    pub(crate) fn remove(&mut self, admitted_ms: u64) {
        let period = admitted_ms / PERIOD_MS;
        if period + PERIODS > self.current_period && *self.slot(period) > 0 {
            *self.slot(period) -= 1;
            self.total -= 1;
        }
    }

    fn slot(&mut self, period: u64) -> &mut u32 {
        &mut self.by_period[usize::try_from(period % PERIODS).unwrap_or(0)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_messages_after_eight_seconds() {
        let mut in_flight = InFlight::default();
        for now_ms in [10_000, 10_000, 12_000] {
            in_flight.count(now_ms);
            in_flight.add();
        }
        in_flight.remove(10_000);
        assert_eq!([17_999, 18_000].map(|now_ms| in_flight.count(now_ms)), [2, 1]);
        in_flight.add();
        in_flight.remove(10_000);
        assert_eq!([18_000, 99_000].map(|now_ms| in_flight.count(now_ms)), [2, 0]);
    }
}
