//! Tells overload from other causes of delay.
//!
//! Only overload has late responses and a growing backlog at the same time:
//!
//! | Situation | Responses | Backlog |
//! |---|---|---|
//! | a process or node fails | none, or timely ones from the other nodes | grows |
//! | it is back, or a burst has ended | late | shrinks |
//! | a disk is slow, or clients wait for their responses | late | stays |
//!
//! Responses come in batches, so the backlog rises and falls even at a steady load. Only its peaks are compared.

use crate::limits::{
    BACKLOG_DELAY_MIN_MS, GROWTH_RATIO, OBSERVATION_MS_MIN, PERIOD_MS, QUEUE_DELAY_MS, STANDING_DELAY_MS,
};

/// Responses and backlog of a short time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) start_ms: u64,
    pub(crate) responses: u32,
    pub(crate) delay_sum_ms: f64,
    pub(crate) peak_in_flight: u32,
    /// Messages were held back before admission, so the backlog is larger than the messages in flight.
    pub(crate) has_back_pressure: bool,
}

impl Sample {
    pub(crate) fn mean_delay_ms(&self) -> f64 {
        self.delay_sum_ms / f64::from(self.responses.max(1))
    }

    pub(crate) fn responses_per_ms(&self, now_ms: u64) -> f64 {
        f64::from(self.responses) / to_f64(now_ms.saturating_sub(self.start_ms).max(1))
    }
}

/// Follows the backlog while responses are late.
#[derive(Debug, Default)]
pub(crate) struct Detector(Option<Period>);

/// Samples in a row with late responses.
#[derive(Debug)]
struct Period {
    /// Peak of the backlog, and the delay in queues, before this period.
    previous_peak: u32,
    previous_delay_ms: f64,
    sum: Sample,
}

impl Period {
    fn begin(previous_peak: u32, previous_delay_ms: f64, now_ms: u64) -> Self {
        Self { previous_peak, previous_delay_ms, sum: Sample { start_ms: now_ms, ..Sample::default() } }
    }
}

impl Detector {
    /// Handles a sample that has just ended. `queue_delay_ms` is the part of its delay that was spent in queues. If the
    /// node is overloaded, returns its throughput. Unit: responses per ms.
    pub(crate) fn on_sample(&mut self, sample: Sample, queue_delay_ms: f64, now_ms: u64) -> Option<f64> {
        if queue_delay_ms > QUEUE_DELAY_MS {
            self.on_late_sample(sample, queue_delay_ms, now_ms)
        } else {
            self.0 = None;
            None
        }
    }

    fn on_late_sample(&mut self, sample: Sample, queue_delay_ms: f64, now_ms: u64) -> Option<f64> {
        let Some(period) = &mut self.0 else {
            // The first late sample is only the baseline, because it may have lasted for a whole stall.
            self.0 = Some(Period::begin(sample.peak_in_flight, queue_delay_ms, now_ms));
            return None;
        };
        period.sum.responses = period.sum.responses.saturating_add(sample.responses);
        period.sum.peak_in_flight = period.sum.peak_in_flight.max(sample.peak_in_flight);
        let backlog = f64::from(sample.peak_in_flight);
        let throughput = period.sum.responses_per_ms(now_ms);
        let is_growing = now_ms >= period.sum.start_ms + OBSERVATION_MS_MIN
            && (sample.has_back_pressure || backlog > f64::from(period.previous_peak) * GROWTH_RATIO);
        let is_over = now_ms >= period.sum.start_ms + PERIOD_MS;
        // The factor allows for noise.
        let is_standing =
            is_over && period.previous_delay_ms > STANDING_DELAY_MS && queue_delay_ms > period.previous_delay_ms * 0.8;
        if is_over {
            *period = Period::begin(period.sum.peak_in_flight, queue_delay_ms, now_ms);
        }
        if (is_growing || is_standing) && backlog > throughput * BACKLOG_DELAY_MIN_MS { Some(throughput) } else { None }
    }
}

pub(crate) fn to_f64(duration_ms: u64) -> f64 {
    u32::try_from(duration_ms).unwrap_or(u32::MAX).into()
}
