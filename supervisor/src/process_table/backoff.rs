//! Delay before a crashed instance is restarted: by default 0, 0.2, 0.4, 0.8 … 30 s, ±20 %.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_config::BackoffPolicy;

use crate::limits::{CRASH_LOOP_COUNT, CRASH_LOOP_WINDOW};

/// Time since the supervisor started, monotonic.
pub type Time = Duration;

/// Delay before the restart that follows crash number `crash` (from 1), without jitter.
pub fn delay(policy: &BackoffPolicy, crash: u32) -> Duration {
    let Some(steps) = crash.checked_sub(2) else { return Duration::ZERO };
    let grown = policy.base.0.as_secs_f64() * policy.factor.0.powi(i32::try_from(steps).unwrap_or(i32::MAX));
    Duration::try_from_secs_f64(grown).map_or(policy.cap.0, |delay| delay.min(policy.cap.0))
}

/// A delay with jitter. `random` is in -1..=1.
fn jittered(policy: &BackoffPolicy, delay: Duration, random: f64) -> Duration {
    delay.mul_f64(1.0 + policy.jitter.0 * random.clamp(-1.0, 1.0))
}

/// Crash history of one instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    #[serde(rename = "crashes")]
    weighted_crashes: u32,
    /// Crashes since the instance last ran stably. Each crash counts once here, while [`Self::weighted_crashes`] counts
    /// a severe one twice.
    #[serde(default)]
    #[serde(rename = "in_a_row")]
    consecutive_crashes: u32,
    last_delay: Duration,
    #[serde(rename = "recent")]
    recent_crashes: VecDeque<Time>,
    /// Start of the present crash loop.
    #[serde(default)]
    #[serde(rename = "looping")]
    loop_started_at: Option<Time>,
}

/// Circumstances of a crash.
#[derive(Debug, Clone, Copy)]
pub struct Crash {
    pub at: Time,
    /// How long the process was Ready. `None`: it never was.
    pub ready_for: Option<Duration>,
    /// Whether it was a hang or out of memory, which lengthens the delay by one more step.
    pub is_severe: bool,
    /// Random factor for the jitter, -1..=1.
    pub jitter: f64,
}

impl Backoff {
    /// Counts a crash and returns the delay before the restart.
    pub fn on_crash(&mut self, crash: Crash, policy: &BackoffPolicy) -> Duration {
        if crash.ready_for.is_some_and(|ready| ready >= self.stable_period(policy)) {
            self.reset_counters();
        }
        self.consecutive_crashes = self.consecutive_crashes.saturating_add(1);
        self.weighted_crashes = self.weighted_crashes.saturating_add(1 + u32::from(crash.is_severe));
        if crash.ready_for.is_none() {
            self.weighted_crashes = self.weighted_crashes.max(2);
        }
        self.recent_crashes.push_back(crash.at);
        if self.recent_crashes.len() > CRASH_LOOP_COUNT {
            self.recent_crashes.pop_front();
        }
        let within_window =
            self.recent_crashes.front().is_some_and(|first| crash.at.saturating_sub(*first) < CRASH_LOOP_WINDOW);
        if within_window && self.recent_crashes.len() == CRASH_LOOP_COUNT {
            self.loop_started_at.get_or_insert(crash.at);
        }
        self.last_delay = delay(policy, self.weighted_crashes);
        jittered(policy, self.last_delay, crash.jitter)
    }

    /// Returns the delay before a restart that is not caused by a crash. It grows as after a crash, but does not count
    /// towards a crash loop or `maxRestarts`.
    pub fn delay_restart(&mut self, policy: &BackoffPolicy, jitter: f64) -> Duration {
        self.weighted_crashes = self.weighted_crashes.saturating_add(1).max(2);
        self.last_delay = delay(policy, self.weighted_crashes);
        jittered(policy, self.last_delay, jitter)
    }

    /// Resets the history, when an operator asks for a start or restart.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Start of the present crash loop. A loop begins with five crashes within a minute and ends when the instance has
    /// been Ready for long enough. It does not end just because the delays between restarts have grown.
    pub fn crash_loop_since(&self) -> Option<Time> {
        self.loop_started_at
    }

    /// Time at which the crash loop ends, unless the process that became ready at `ready_since` crashes earlier.
    pub fn crash_loop_end(&self, ready_since: Option<Time>, policy: &BackoffPolicy) -> Option<Time> {
        self.loop_started_at.and(ready_since).map(|ready| ready + self.stable_period(policy))
    }

    /// Resets the counters after the instance has been Ready for long enough.
    pub fn reset_counters(&mut self) {
        self.weighted_crashes = 0;
        self.consecutive_crashes = 0;
        self.loop_started_at = None;
    }

    /// Time in Ready after which earlier crashes no longer count.
    fn stable_period(&self, policy: &BackoffPolicy) -> Duration {
        policy.reset_after.0.max(self.last_delay * 2)
    }

    /// Number of crashes that determines the next delay.
    pub fn weighted_crashes(&self) -> u32 {
        self.weighted_crashes
    }

    /// Crashes since the instance last ran stably, or since an operator asked for a start.
    pub fn consecutive_crashes(&self) -> u32 {
        self.consecutive_crashes
    }

    /// Whether the instance has crashed at most once since the counters were reset.
    pub fn is_first_crash(&self) -> bool {
        self.weighted_crashes <= 1
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use wk_config::KeepZero;

    use super::*;

    static POLICY: LazyLock<BackoffPolicy> = LazyLock::new(BackoffPolicy::default);
    const BASE: Duration = Duration::from_millis(200);

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn crash(at: u64, ready_for: Option<u64>) -> Crash {
        Crash {
            at: Duration::from_secs(at),
            ready_for: ready_for.map(Duration::from_secs),
            is_severe: false,
            jitter: 0.0,
        }
    }

    #[test]
    fn delay_doubles_up_to_the_cap() {
        let mut backoff = Backoff::default();
        let delays: Vec<u128> = (0..12).map(|n| backoff.on_crash(crash(n, Some(1)), &POLICY).as_millis()).collect();
        assert_eq!(delays, [0, 200, 400, 800, 1600, 3200, 6400, 12800, 25600, 30000, 30000, 30000]);
    }

    #[test]
    fn resets_only_after_stable_period() {
        let mut backoff = Backoff::default();
        for n in 0..4 {
            backoff.on_crash(crash(n, Some(1)), &POLICY);
        }
        assert_ne!(backoff.on_crash(crash(80, Some(59)), &POLICY), Duration::ZERO);
        assert_eq!(backoff.on_crash(crash(200, Some(61)), &POLICY), Duration::ZERO);
    }

    #[test]
    fn crash_before_ready_is_delayed() {
        assert_eq!(Backoff::default().on_crash(crash(0, None), &POLICY), BASE);
    }

    #[test]
    fn hang_adds_one_backoff_step() {
        let mut backoff = Backoff::default();
        assert_eq!(backoff.on_crash(Crash { is_severe: true, ..crash(0, Some(1)) }, &POLICY), BASE);
    }

    #[test]
    fn flags_a_crash_loop() {
        let mut backoff = Backoff::default();
        for n in 0..4 {
            backoff.on_crash(crash(n, Some(1)), &POLICY);
            assert_eq!(backoff.crash_loop_since(), None);
        }
        backoff.on_crash(crash(5, Some(1)), &POLICY);
        assert_eq!((backoff.crash_loop_since(), backoff.crash_loop_end(None, &POLICY)), (Some(secs(5)), None));
        // At the longest delay, only two crashes fit into a minute. It is still the same loop.
        for n in 1..10 {
            backoff.on_crash(crash(5 + 30 * n, Some(1)), &POLICY);
        }
        assert_eq!(
            (backoff.crash_loop_since(), backoff.crash_loop_end(Some(secs(290)), &POLICY)),
            (Some(secs(5)), Some(secs(350)))
        );
        backoff.on_crash(crash(400, Some(61)), &POLICY);
        assert_eq!(
            (backoff.crash_loop_since(), backoff.crash_loop_end(Some(secs(400)), &POLICY)),
            (None, None),
            "a stable period ends the crash loop"
        );
    }

    #[test]
    fn huge_values_saturate_at_the_cap() {
        let huge = BackoffPolicy {
            base: KeepZero(secs(3600)),
            factor: KeepZero(100.0),
            cap: KeepZero(secs(86_400)),
            ..POLICY.clone()
        };
        assert_eq!(
            [1, 2, 3, 4, u32::MAX].map(|n| delay(&huge, n)),
            [secs(0), secs(3600), secs(86_400), secs(86_400), secs(86_400)]
        );
        let constant = BackoffPolicy { factor: KeepZero(1.0), ..POLICY.clone() };
        assert_eq!([2, 3, u32::MAX].map(|n| delay(&constant, n)), [BASE; 3]);
        assert_eq!(
            jittered(&BackoffPolicy { jitter: KeepZero(1.0), ..POLICY.clone() }, secs(86_400), 1.0),
            secs(172_800)
        );
    }

    #[test]
    fn jitter_is_twenty_percent() {
        assert_eq!(jittered(&POLICY, secs(10), 1.0), Duration::from_secs(12));
        assert_eq!(jittered(&POLICY, secs(10), -9.0), Duration::from_secs(8));
    }
}
