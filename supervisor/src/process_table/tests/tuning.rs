//! Tests restarts and hang detection with configured limits and delays.

use wk_config::{BackoffPolicy, KeepZero};

use super::*;
use crate::process_table::backoff::delay;

const API: Daemon = Daemon::Api;

fn spec(backoff: BackoffPolicy, failures: u16) -> NodeSpec {
    let mut spec = NodeSpec::standard(Duration::from_secs(60));
    for daemon in spec.daemons.values_mut() {
        daemon.policy.backoff = backoff.clone();
        daemon.policy.liveness.failures = KeepZero(failures);
    }
    spec
}

/// Generates any valid backoff policy.
pub(super) fn any_backoff() -> impl Strategy<Value = BackoffPolicy> {
    let ms = Duration::from_millis;
    let params = (1u64..20_000, 1.0..8.0f64, 1.0..100.0f64, 0.0..=1.0f64, 1_000u64..120_000);
    params.prop_map(move |(base, factor, span, jitter, reset)| BackoffPolicy {
        base: KeepZero(ms(base)),
        factor: KeepZero(factor),
        cap: KeepZero(ms(base).mul_f64(span)),
        jitter: KeepZero(jitter),
        reset_after: KeepZero(ms(reset)),
    })
}

/// Generates a node with any valid backoff policy.
pub(super) fn any_spec() -> impl Strategy<Value = NodeSpec> {
    (any_backoff(), 1u16..=5).prop_map(|(backoff, failures)| spec(backoff, failures))
}

impl Simulation {
    /// Kills the api, and returns the time until it runs again.
    fn measure_restart_delay(&mut self, ready_ms: u64) -> Duration {
        self.advance_ms(ready_ms);
        assert_eq!(self.state(slot0(API)), State::Ready);
        let died_at = self.now;
        self.exit_process(API, ProcessExit::Code(1));
        while !self.live.contains_key(&slot0(API)) {
            let next = self.table.next_deadline().expect("a restart is scheduled");
            self.now = self.now.max(next);
            self.tick();
        }
        self.now - died_at
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The first restart is immediate. Later delays begin at `base` and grow by `factor` up to `cap`, with jitter.
    /// After the daemon has run stably, the restart is immediate again.
    #[test]
    fn restart_delays_follow_the_policy(policy in any_backoff(), crashes in 1u32..9) {
        let mut sim = Simulation::with_spec(spec(policy.clone(), 3));
        sim.start();
        for n in 1..=crashes {
            let expected = match n {
                1 => 0.0,
                n => policy.cap.0.as_secs_f64()
                    .min(policy.base.0.as_secs_f64() * policy.factor.0.powi(i32::try_from(n).unwrap() - 2)),
            };
            let actual = sim.measure_restart_delay(1).as_secs_f64();
            let tolerance = expected * policy.jitter.0 + 1e-6;
            prop_assert!((actual - expected).abs() <= tolerance, "crash {}: {} s, not {} within {}", n, actual,
                expected, tolerance);
        }
        let stable = policy.reset_after.0.max(delay(&policy, crashes) * 2);
        let delay_after_reset = sim.measure_restart_delay(u64::try_from(stable.as_millis()).unwrap() + 1);
        prop_assert_eq!(delay_after_reset, Duration::ZERO, "the backoff is reset after {:?}", stable);
    }

    /// The configured number of missed checks in a row counts as a hang, and one fewer does not. A response resets the
    /// count.
    #[test]
    fn configured_miss_count_is_a_hang(failures in 1u16..=100) {
        let mut sim = Simulation::with_spec(spec(BackoffPolicy::default(), failures));
        sim.start();
        for misses in [failures - 1, failures - 1, failures] {
            for _ in 0..misses {
                sim.send_event(slot0(API), ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
            }
            let expected =
                if misses == failures { State::Stopping } else if misses == 0 { State::Ready } else { State::Suspect };
            prop_assert_eq!(sim.state(slot0(API)), expected);
            sim.send_event(slot0(API), ProcessEvent::LivenessChecked(ProbeResult::Responded));
        }
    }
}

#[test]
fn suspect_reason_shows_miss_count() {
    let mut sim = Simulation::with_spec(spec(BackoffPolicy::default(), 5));
    sim.start();
    sim.send_event(slot0(API), ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
    assert_eq!(sim.table.view(sim.now, slot0(API)).unwrap().reason, "1 of 5 liveness checks missed");
}

#[test]
fn fault_20_sigstopped_process_is_not_blamed() {
    for (last, killed) in [(ProbeResult::Stopped, true), (ProbeResult::NoResponse, false)] {
        let mut sim = Simulation::with_spec(spec(BackoffPolicy::default(), 2));
        sim.start();
        sim.send_event(slot0(API), ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
        sim.send_event(slot0(API), ProcessEvent::LivenessChecked(last));
        sim.exit_process(API, ProcessExit::Signal { signal: 6, core: false });
        let view = sim.table.view(sim.now, slot0(API)).unwrap();
        assert_eq!((view.last_exit.unwrap().killed, view.restarts), (killed, 1));
    }
}

/// After a reload, the new values apply from the next crash on. Running delays stay as they are, and nothing is
/// restarted.
#[test]
fn reloaded_policy_applies_immediately() {
    let mut sim = Simulation::new();
    sim.start();
    sim.measure_restart_delay(1);
    let ms = Duration::from_millis;
    let quick = BackoffPolicy {
        base: KeepZero(ms(10)),
        cap: KeepZero(ms(20)),
        jitter: KeepZero(0.0),
        ..BackoffPolicy::default()
    };
    sim.table.reconfigure(spec(quick, 1), BTreeMap::new());
    sim.tick();
    assert!(sim.live.values().filter(|generation| **generation > 1).count() == 1, "{:?}", sim.live);
    assert_eq!(
        [sim.measure_restart_delay(1), sim.measure_restart_delay(1), sim.measure_restart_delay(1)],
        [ms(10), ms(20), ms(20)]
    );
    sim.send_event(slot0(API), ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
    assert_eq!(sim.state(slot0(API)), State::Stopping);
}
