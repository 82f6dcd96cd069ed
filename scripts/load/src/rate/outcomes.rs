//! Counts what became of the messages of an open-loop run. All times are since the start of the run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::cpu::{as_f64, round_to_3_decimals};
use crate::report::{RunCounts, percentile};

/// A later success does not count as goodput, because SDKs have given up or repeated the message by then.
pub(super) const RESPONSE_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline for light users, and for all messages of the recovery.
const PROMPT_DEADLINE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Outcomes {
    measured: Range<Duration>,
    /// Of the messages that were due in the measured time. Only successes have a latency, late ones too.
    counts: RunCounts,
    offered: u64,
    delivery_latencies_us: Vec<u32>,
    light_offered: u64,
    light_prompt: u64,
    light_refused: u64,
    light_latencies_us: Vec<u32>,
    light_delivery_latencies_us: Vec<u32>,
    /// Of all phases.
    unanswered: u64,
    /// Time when the last message was due that did not succeed promptly.
    last_failure: Duration,
}

impl Outcomes {
    pub(super) fn new(measured: Range<Duration>) -> Self {
        Self { measured, ..Self::default() }
    }

    pub(super) fn unanswered(&self) -> u64 {
        self.unanswered
    }

    pub(super) fn on_send(&mut self, due: Duration, is_light: bool) {
        self.unanswered += 1;
        if self.measured.contains(&due) {
            self.offered += 1;
            self.light_offered += u64::from(is_light);
        }
    }

    pub(super) fn on_sendack(&mut self, due: Duration, now: Duration, is_success: bool, is_light: bool) {
        self.unanswered = self.unanswered.saturating_sub(1);
        let is_prompt = is_success && now <= due + PROMPT_DEADLINE;
        if !is_prompt {
            self.last_failure = self.last_failure.max(due);
        }
        if self.measured.contains(&due) {
            self.light_prompt += u64::from(is_light && is_prompt);
            self.light_refused += u64::from(is_light && !is_success);
            if is_light && is_success {
                self.light_latencies_us.push(latency_us(due, now));
            }
            self.counts.messages += u64::from(is_success && now <= due + RESPONSE_DEADLINE);
            self.counts.refused += u64::from(!is_success);
            if is_success {
                self.counts.latencies_us.push(latency_us(due, now));
            }
        }
    }

    pub(super) fn on_recv(&mut self, due: Duration, now: Duration, is_light: bool) {
        if self.measured.contains(&due) {
            self.counts.received += 1;
            if is_light {
                self.light_delivery_latencies_us.push(latency_us(due, now));
            }
            self.delivery_latencies_us.push(latency_us(due, now));
        }
    }

    /// Returns the counts of the goodput, and the figures that only an open loop has.
    pub(super) fn summarize(mut self, has_recovery: bool) -> (RunCounts, BTreeMap<&'static str, f64>) {
        self.delivery_latencies_us.sort_unstable();
        let seconds = self.measured.end.saturating_sub(self.measured.start).as_secs_f64();
        let mut details = BTreeMap::from([
            ("offered_per_s", (as_f64(self.offered) / seconds).round()),
            ("unanswered", as_f64(self.unanswered)),
            ("delivery_p50_ms", percentile(&self.delivery_latencies_us, 50)),
            ("delivery_p99_ms", percentile(&self.delivery_latencies_us, 99)),
        ]);
        if self.light_offered > 0 {
            details.insert("light_share", round_to_3_decimals(as_f64(self.light_prompt) / as_f64(self.light_offered)));
            details.insert("light_refused", as_f64(self.light_refused));
            self.light_latencies_us.sort_unstable();
            self.light_delivery_latencies_us.sort_unstable();
            let delivered = as_f64(self.light_delivery_latencies_us.len() as u64);
            details.insert("light_p50_ms", percentile(&self.light_latencies_us, 50));
            details.insert("light_delivery_p50_ms", percentile(&self.light_delivery_latencies_us, 50));
            details.insert("light_delivered_share", round_to_3_decimals(delivered / as_f64(self.light_offered)));
        }
        if has_recovery && self.unanswered == 0 {
            let recovery = self.last_failure.saturating_sub(self.measured.end);
            details.insert("recovery_s", round_to_3_decimals(recovery.as_secs_f64()));
        }
        (self.counts, details)
    }
}

fn latency_us(due: Duration, now: Duration) -> u32 {
    u32::try_from(now.saturating_sub(due).as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goodput_counts_only_timely_successes_of_the_measured_time() {
        let at = Duration::from_secs;
        let mut outcomes = Outcomes::new(at(10)..at(12));
        // Due, answered, success, light user.
        let messages = [
            (9, 10, true, false),
            (10, 11, true, true),
            (10, 12, true, true),
            (11, 17, true, false),
            (11, 11, false, false),
            (13, 13, false, false),
            (14, 14, true, false),
        ];
        for (due, now, is_success, is_light) in messages {
            outcomes.on_send(at(due), is_light);
            outcomes.on_sendack(at(due), at(now), is_success, is_light);
        }
        let (counts, details) = outcomes.summarize(true);
        assert_eq!((counts.messages, counts.refused, counts.latencies_us.len()), (2, 1, 3));
        assert_eq!(
            ["offered_per_s", "light_share", "recovery_s"].map(|key| details[key].to_string()),
            ["2", "0.5", "1"]
        );
    }
}
