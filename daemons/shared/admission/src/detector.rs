//! Tells overload from other causes of delay.
//!
//! Only overload has late responses and a growing backlog at the same time:
//!
//! | Situation | Responses | Backlog |
//! |---|---|---|
//! | a process or node fails | none, or timely ones from the other nodes | grows |
//! | it is back, or a burst has ended | late | shrinks |
//! | a disk is slow, or clients wait for their responses | late | stays |

use crate::limits::{
    FAST_GROWTH_RATIO, FAST_GROWTH_SAMPLES, QUEUE_DELAY_MS, STANDING_DELAY_MS, STANDING_PERIOD_MS, TARGET_DELAY_MS,
};

/// Arrivals and responses of a period.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) start_ms: u64,
    pub(crate) admitted: u32,
    pub(crate) responses: u32,
    pub(crate) delay_sum_ms: f64,
}

impl Sample {
    pub(crate) fn mean_delay_ms(&self) -> f64 {
        self.delay_sum_ms / f64::from(self.responses.max(1))
    }

    pub(crate) fn responses_per_ms(&self, now_ms: u64) -> f64 {
        f64::from(self.responses) / to_f64(now_ms.saturating_sub(self.start_ms).max(1))
    }
}

/// Signs of overload in the last samples.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    /// Number of samples in a row with late responses and fast growth, and their sum.
    growing: Option<(u32, Sample)>,
    /// Sum of the samples since responses have become very late, and their delay at that time.
    standing: Option<(f64, Sample)>,
}

impl Detector {
    /// Handles a sample that has just ended. `queue_delay_ms` is the part of its delay that was spent in queues. If the
    /// node is overloaded, returns its throughput. Unit: responses per ms.
    pub(crate) fn on_sample(
        &mut self,
        sample: Sample,
        queue_delay_ms: f64,
        in_flight: u32,
        now_ms: u64,
    ) -> Option<f64> {
        let add = |sum: Sample| Sample { responses: sum.responses.saturating_add(sample.responses), ..sum };
        let is_growing = queue_delay_ms > QUEUE_DELAY_MS
            && f64::from(sample.admitted) > f64::from(sample.responses) * FAST_GROWTH_RATIO;
        self.growing = is_growing.then(|| self.growing.map_or((1, sample), |(count, sum)| (count + 1, add(sum))));
        self.standing = match self.standing {
            _ if queue_delay_ms < STANDING_DELAY_MS => None,
            // Allow for some noise.
            Some((first_delay_ms, sum)) if queue_delay_ms > first_delay_ms * 0.8 => Some((first_delay_ms, add(sum))),
            // This sample does not count, because it may have lasted for a whole stall.
            _ => Some((queue_delay_ms, Sample { start_ms: now_ms, ..Sample::default() })),
        };
        let growing = self.growing.filter(|(count, _)| *count >= FAST_GROWTH_SAMPLES).map(|(_, sum)| sum);
        let standing = self.standing.map(|(_, sum)| sum).filter(|sum| now_ms >= sum.start_ms + STANDING_PERIOD_MS);
        let throughput = growing.or(standing)?.responses_per_ms(now_ms);
        (f64::from(in_flight) > throughput * TARGET_DELAY_MS).then_some(throughput)
    }
}

pub(crate) fn to_f64(duration_ms: u64) -> f64 {
    u32::try_from(duration_ms).unwrap_or(u32::MAX).into()
}
