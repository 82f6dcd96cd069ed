//! Decides whether a message is admitted.
//!
//! Idle time between bursts does not count towards the throughput, so clients that retry together do not shrink the
//! window. A sender is a user, with any number of connections. SENDs that the gateway holds back are
//! refused without a wait while the window is full. Otherwise the burst of a single client only waits.

use std::hash::Hash;

use crate::detector::{Detector, Sample, to_f64};
use crate::in_flight::InFlight;
use crate::limits::{
    ADJUST_INTERVAL_MS, BASE_DELAY_MAX_MS, DISRUPTION_GRACE_MS, LIGHT_SCORE_MAX, LIGHT_SHARE, OVERLOAD_IN_FLIGHT_MIN,
    SAMPLE_MS, TARGET_DELAY_MS, UNLOADED_IN_FLIGHT_MAX, WINDOW_IDLE_MS, WINDOW_MIN,
};
use crate::sender_rate::SenderRates;

/// Admission control of one entry point. Several of them need no coordination, because they all see the same delay.
#[derive(Debug)]
pub struct Admission {
    /// Fewer messages in flight are never overload.
    overload_in_flight_min: u32,
    in_flight: InFlight,
    sender_rates: SenderRates,
    sample: Sample,
    /// Delay without queues, which a smaller window would not reduce.
    base_delay_ms: f64,
    grace_until_ms: u64,
    detector: Detector,
    /// Set during overload.
    window: Option<Window>,
}

/// Limit for the messages in flight.
#[derive(Debug)]
struct Window {
    size: f64,
    /// Number of messages that light senders may add to a full window. Responses refill it.
    light_reserve: f64,
    /// Last time when a message found the window full.
    last_full_ms: u64,
}

impl Admission {
    /// Creates the control. `sender_in_flight_max` is the number of messages that one connection can have in flight.
    pub fn new(sender_in_flight_max: u32) -> Self {
        Self {
            overload_in_flight_min: OVERLOAD_IN_FLIGHT_MIN.max(sender_in_flight_max.saturating_mul(2)),
            in_flight: InFlight::default(),
            sender_rates: SenderRates::default(),
            sample: Sample::default(),
            base_delay_ms: 0.0,
            grace_until_ms: 0,
            detector: Detector::default(),
            window: None,
        }
    }

    /// Records the time of the last failover, roll or other change of a process.
    pub fn set_disrupted_at(&mut self, time_ms: u64) {
        self.grace_until_ms = time_ms + DISRUPTION_GRACE_MS;
    }

    /// Records that messages are held back before their admission, because the queue behind it is full.
    pub fn on_back_pressure(&mut self) {
        self.sample.has_back_pressure = true;
    }

    /// Returns whether a message of this sender is admitted. If so, call [`Admission::on_response`] for it.
    pub fn admit(&mut self, sender: impl Hash, now_ms: u64) -> bool {
        let score = self.sender_rates.record(sender, now_ms);
        let in_flight = self.in_flight.count(now_ms);
        let period_ms = if self.window.is_some() { ADJUST_INTERVAL_MS } else { SAMPLE_MS };
        if self.sample.responses > 0 && now_ms >= self.sample.start_ms + period_ms {
            self.end_sample(now_ms);
        }
        let is_admitted = self.window.as_mut().is_none_or(|window| window.admit(in_flight, score, now_ms));
        if is_admitted {
            self.in_flight.add();
            self.sample.peak_in_flight = self.sample.peak_in_flight.max(in_flight + 1);
        }
        is_admitted
    }

    /// Records the response to a message that was admitted at `admitted_ms`.
    pub fn on_response(&mut self, admitted_ms: u64, now_ms: u64) {
        self.in_flight.remove(admitted_ms);
        self.sample.responses = self.sample.responses.saturating_add(1);
        self.sample.delay_sum_ms += to_f64(now_ms.saturating_sub(admitted_ms));
        if let Some(window) = &mut self.window {
            window.light_reserve = (window.light_reserve + LIGHT_SHARE).min(window.size * LIGHT_SHARE);
        }
    }

    /// True when many messages are in flight, and no failover or roll explains that.
    pub fn is_loaded(&mut self, now_ms: u64) -> bool {
        self.in_flight.count(now_ms) >= self.overload_in_flight_min && now_ms >= self.grace_until_ms
    }

    /// True when messages are being refused.
    pub fn is_shedding(&self, now_ms: u64) -> bool {
        self.window.as_ref().is_some_and(|window| now_ms < window.last_full_ms + ADJUST_INTERVAL_MS)
    }

    fn end_sample(&mut self, now_ms: u64) {
        let next = Sample { start_ms: now_ms, peak_in_flight: self.in_flight.count(now_ms), ..Sample::default() };
        let sample = std::mem::replace(&mut self.sample, next);
        let delay_ms = sample.mean_delay_ms();
        if sample.peak_in_flight <= UNLOADED_IN_FLIGHT_MAX {
            self.base_delay_ms = self.base_delay_ms.midpoint(delay_ms.min(BASE_DELAY_MAX_MS));
        }
        self.base_delay_ms = self.base_delay_ms.min(delay_ms);
        // A window that only covered the base delay could never grow, so that delay counts twice.
        let target_delay_ms = TARGET_DELAY_MS + 2.0 * self.base_delay_ms;
        // Little's law.
        let size_for = |throughput: f64| (throughput * target_delay_ms).max(WINDOW_MIN);
        self.window.take_if(|window| now_ms >= window.last_full_ms + WINDOW_IDLE_MS);
        if let Some(window) = &mut self.window {
            // If the window was not full, the responses show the load and not the capacity.
            if window.last_full_ms >= sample.start_ms {
                // Bursts fill the window, but leave the node idle in between. Then only the delay shows the capacity:
                // a burst is answered within twice its mean delay. The lower bound limits the growth in one step.
                let burst_throughput = window.size / (2.0 * delay_ms).max(target_delay_ms / 2.0);
                window.size = window.size.midpoint(size_for(sample.responses_per_ms(now_ms).max(burst_throughput)));
            }
        } else if !self.is_loaded(now_ms) {
            self.detector = Detector::default();
        } else if let Some(throughput) = self.detector.on_sample(sample, delay_ms - self.base_delay_ms, now_ms) {
            let size = size_for(throughput);
            self.window = Some(Window { size, light_reserve: size * LIGHT_SHARE, last_full_ms: now_ms });
            self.detector = Detector::default();
        }
    }
}

impl Window {
    /// The lower the score of a sender, the further it may exceed the size, by up to a half. So the heaviest senders
    /// are the first to find the window full.
    fn admit(&mut self, in_flight: u32, score: f64, now_ms: u64) -> bool {
        if f64::from(in_flight) < self.size * (1.0 + 0.5 / score) {
            return true;
        }
        self.last_full_ms = now_ms;
        let uses_reserve = score <= LIGHT_SCORE_MAX && self.light_reserve >= 1.0;
        if uses_reserve {
            self.light_reserve -= 1.0;
        }
        uses_reserve
    }
}

#[cfg(test)]
mod tests;
