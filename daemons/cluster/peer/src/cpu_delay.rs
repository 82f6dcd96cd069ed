//! Measures CPU shortage by how late timers run, and derives longer timeouts from it. No I/O.
//!
//! Late timers show every kind of shortage: a quota, a busy machine, a busy hypervisor, or too much work of our own.

use std::time::Duration;

use wk_proto::peer::v1::State;

use crate::limits::{
    CPU_ALLOWANCE_FACTOR, CPU_ALLOWANCE_MAX, CPU_OUTLIER_FACTOR, CPU_RECOVERY_DELAY, CPU_SHORTAGE_DELAY,
};

const WINDOW_SAMPLES: usize = 6;
/// The estimate loses one of this many parts with each sample, so it halves in 5.5 s.
const DECAY_PARTS: u32 = 32;
/// The decay begins here at most, so that a short burst is soon forgotten. This delay still gets the full allowance.
const DECAY_START_MAX: Duration = Duration::from_millis(800);
const SAMPLE_MAX: Duration = Duration::from_secs(10);

/// The delay of this node. It rises at once and falls slowly, because a shortage comes in bursts.
#[derive(Debug, Default)]
pub(crate) struct CpuDelay {
    samples: [Duration; WINDOW_SAMPLES],
    estimate: Duration,
    is_outlier: bool,
}

impl CpuDelay {
    /// Call it once in each [`crate::limits::PEER_STATE_INTERVAL`].
    pub(crate) fn record(&mut self, timer_delay: Duration) {
        self.samples.rotate_right(1);
        self.samples[0] = timer_delay.min(SAMPLE_MAX);
        let mut sorted = self.samples;
        sorted.sort_unstable();
        // A process that was frozen once has one long sample.
        let [.., second_longest, _] = sorted;
        self.estimate = second_longest.max((self.estimate - self.estimate / DECAY_PARTS).min(DECAY_START_MAX));
    }

    pub(crate) fn estimate(&self) -> Duration {
        self.estimate
    }

    /// `majority_delay`: see [`crate::PeerTracker::majority_cpu_delay`].
    pub(crate) fn compare_with(&mut self, majority_delay: Duration) {
        let is_much_slower = self.estimate > majority_delay * CPU_OUTLIER_FACTOR;
        self.is_outlier = match self.is_outlier {
            false => self.estimate >= CPU_SHORTAGE_DELAY && is_much_slower,
            true => self.estimate >= CPU_RECOVERY_DELAY && (is_much_slower || majority_delay < CPU_RECOVERY_DELAY),
        };
    }

    pub(crate) fn is_outlier(&self) -> bool {
        self.is_outlier
    }
}

/// Whether a node gets enough CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuSupply {
    Enough,
    /// No majority is much faster, so moving its work would not help.
    SharedShortage,
    /// A majority is much faster, and does not wait for this node.
    OwnShortage,
}

impl CpuSupply {
    pub fn of(state: &State) -> Self {
        match shortage_delay(state) {
            None => Self::Enough,
            Some(_) if state.is_cpu_outlier => Self::OwnShortage,
            Some(_) => Self::SharedShortage,
        }
    }
}

pub(crate) fn reported_delay(state: &State) -> Duration {
    Duration::from_millis(state.cpu_delay_ms).min(SAMPLE_MAX)
}

/// The delay of a node, if it is short of CPU.
pub fn shortage_delay(state: &State) -> Option<Duration> {
    Some(reported_delay(state)).filter(|delay| *delay >= CPU_SHORTAGE_DELAY || state.is_cpu_outlier)
}

/// Time that is added to the timeouts between nodes at this CPU delay.
pub fn allowance(delay: Duration) -> Duration {
    if delay < CPU_SHORTAGE_DELAY { Duration::ZERO } else { (delay * CPU_ALLOWANCE_FACTOR).min(CPU_ALLOWANCE_MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowance_ms(samples_ms: &[&[u64]]) -> u128 {
        let mut delay = CpuDelay::default();
        samples_ms.concat().into_iter().for_each(|ms| delay.record(Duration::from_millis(ms)));
        allowance(delay.estimate()).as_millis()
    }

    #[test]
    fn only_repeated_long_delays_extend_the_timeouts() {
        assert_eq!(allowance_ms(&[&[100; 40]]), 0);
        assert_eq!(allowance_ms(&[&[60_000], &[1; 6], &[60_000]]), 0, "the process was frozen twice");
        assert_eq!(allowance_ms(&[&[400, 1, 300]]), 3_000);
        assert_eq!(allowance_ms(&[&[60_000; 2]]), 8_000);
    }

    #[test]
    fn outlier_stays_one_until_it_recovers_or_the_others_are_slow_too() {
        let mut delay = CpuDelay::default();
        let mut is_outlier = |local_ms, majority_ms| {
            delay.estimate = Duration::from_millis(local_ms);
            delay.compare_with(Duration::from_millis(majority_ms));
            delay.is_outlier()
        };
        assert!(!is_outlier(100, 2));
        assert!(is_outlier(600, 2));
        assert!(is_outlier(100, 20), "it is only idle");
        assert!(!is_outlier(600, 100));
        assert!(is_outlier(600, 2));
        assert!(!is_outlier(40, 2));
    }

    #[test]
    fn shortage_outlasts_a_quiet_moment_and_ends_within_13_seconds() {
        assert!(allowance_ms(&[&[400; 2], &[1; 20]]) > 0);
        assert_eq!(allowance_ms(&[&[60_000; 2], &[1; 52]]), 0);
    }
}
