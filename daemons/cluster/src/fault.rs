//! Test switches for whole nodes: a slow disk, and shorter waits. They work only if the mode in the configuration is
//! `test`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use wk_config::{Env, Mode};
use wk_store::{FaultInjector, IoPoint, NoFaults};

/// Environment variable: delay of each synced write of the log. Unit: ms.
pub const WRITE_DELAY_ENV: &str = "WK_FAULT_WRITE_DELAY_MS";
/// Environment variable: replaces the time after which new features are enabled for data of an older release. Unit: ms.
pub const FEATURE_RAISE_DELAY_ENV: &str = "WK_FAULT_RAISE_AFTER_MS";
/// Environment variable: replaces the one hour during which new messages are safe from retention limits. The interval
/// between retention runs changes in proportion. Unit: ms.
pub const RETENTION_MIN_AGE_ENV: &str = "WK_FAULT_RETENTION_HOUR_MS";
/// Environment variable: replaces the time for which a node must be fit before it gets shards. Unit: ms.
pub const STABLE_AFTER_ENV: &str = "WK_FAULT_STABLE_AFTER_MS";
/// Longest delay of a write. With a longer one the node could not even start. Unit: ms.
const DELAY_MS_MAX: u64 = 5_000;

/// The write delay in the environment. Zero outside of mode `test`.
pub fn write_delay(mode: Mode, env: &Env) -> Duration {
    let ms = env.get(WRITE_DELAY_ENV).filter(|_| mode == Mode::Test).and_then(|text| text.parse().ok()).unwrap_or(0);
    Duration::from_millis(DELAY_MS_MAX.min(ms))
}

/// The time in the environment variable `name`. `None` outside of mode `test`.
pub fn duration(mode: Mode, env: &Env, name: &str) -> Option<Duration> {
    env.get(name).filter(|_| mode == Mode::Test).and_then(|text| text.parse().ok()).map(Duration::from_millis)
}

/// Faults with which the databases are opened.
pub fn fault_injector(write_delay: Duration) -> Arc<dyn FaultInjector> {
    if write_delay.is_zero() { Arc::new(NoFaults) } else { Arc::new(SlowSync(write_delay)) }
}

#[derive(Debug)]
struct SlowSync(Duration);

impl FaultInjector for SlowSync {
    fn check(&self, point: IoPoint) -> io::Result<()> {
        if point == IoPoint::LogSync {
            blocking_sleep(self.0);
        }
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "blocks the log writer's own thread, to simulate a slow disk")]
fn blocking_sleep(duration: Duration) {
    std::thread::sleep(duration);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_apply_only_in_test_mode() {
        let env = Env::from_pairs([(WRITE_DELAY_ENV, "500")]);
        assert_eq!(write_delay(Mode::Test, &env), Duration::from_millis(500));
        assert_eq!(write_delay(Mode::Release, &env), Duration::ZERO);
        assert_eq!(write_delay(Mode::Test, &Env::from_pairs::<&str, &str>([])), Duration::ZERO);
        let env = Env::from_pairs([(FEATURE_RAISE_DELAY_ENV, "0")]);
        assert_eq!(
            (
                duration(Mode::Test, &env, FEATURE_RAISE_DELAY_ENV),
                duration(Mode::Release, &env, FEATURE_RAISE_DELAY_ENV)
            ),
            (Some(Duration::ZERO), None)
        );
        let env = Env::from_pairs([(RETENTION_MIN_AGE_ENV, "600")]);
        assert_eq!(
            (duration(Mode::Test, &env, RETENTION_MIN_AGE_ENV), duration(Mode::Release, &env, RETENTION_MIN_AGE_ENV)),
            (Some(Duration::from_millis(600)), None)
        );
    }
}
