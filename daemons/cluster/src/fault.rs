//! Test switches for whole nodes: a slow disk, failing requests, small buffers, and shorter waits. They work only if
//! the mode in the configuration is `test`.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use wk_cluster_state::error::RequestRefusal;
use wk_config::{Env, Mode};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::{FaultInjector, IoPoint, NoFaults};

/// Environment variable: delay of each synced write of the log, or the absolute path of a file that has it.
/// Unit: ms.
pub const WRITE_DELAY_ENV: &str = "WK_FAULT_WRITE_DELAY_MS";
/// Environment variable: replaces the time after which new features are enabled for data of an older release. Unit: ms.
pub const FEATURE_RAISE_DELAY_ENV: &str = "WK_FAULT_RAISE_AFTER_MS";
/// Environment variable: replaces the one hour during which new messages are safe from retention limits. The interval
/// between retention runs changes in proportion. Unit: ms.
pub const RETENTION_MIN_AGE_ENV: &str = "WK_FAULT_RETENTION_HOUR_MS";
/// Environment variable: replaces the time for which a node must be fit before it gets shards. Unit: ms.
pub const STABLE_AFTER_ENV: &str = "WK_FAULT_STABLE_AFTER_MS";
/// Environment variable: path of the file of a [`RequestFault`].
pub const REQUESTS_ENV: &str = "WK_FAULT_REQUESTS";
/// Environment variable: replaces the size at which the raft log begins a new file. Unit: bytes.
const LOG_BUFFER_ENV: &str = "WK_FAULT_LOG_BUFFER_BYTES";
/// Longest delay of a write. With a longer one the node could not even start. Unit: ms.
const DELAY_MS_MAX: u64 = 5_000;

/// Delay of each synced write of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteDelay {
    Fixed(Duration),
    /// The file has the delay, so a test can change it while the node runs. Without the file there is none.
    File(PathBuf),
}

/// File with the kinds of requests that fail as if their data were damaged, such as `Lookup Scan`. A test can change it
/// while the node runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestFault(PathBuf);

impl RequestFault {
    /// `None` outside of mode `test`.
    pub fn from_env(mode: Mode, env: &Env) -> Option<Self> {
        test_variable(mode, env, REQUESTS_ENV).map(|path| Self(path.into()))
    }

    /// Outcome of a request that fails. `None`: it is carried out.
    pub fn outcome(&self, op: &Op) -> Option<Result<ReplyResult, RequestRefusal>> {
        let kinds = std::fs::read_to_string(&self.0).ok()?;
        let text = format!("{op:?}");
        kinds.split_whitespace().find(|kind| text.split('(').next() == Some(kind))?;
        let error = pb::Error { code: pb::Code::Damaged.into(), detail: REQUESTS_ENV.into(), retry_after_ms: 0 };
        let Op::Lookup(request) = op else { return Some(Err(error.into())) };
        // A real lookup also succeeds as a whole, with an error in each result.
        let result = pb::QueryResult { error: Some(error), ..pb::QueryResult::default() };
        Some(Ok(ReplyResult::Lookup(pb::LookupReply { results: vec![result; request.queries.len()] })))
    }
}

impl WriteDelay {
    /// `None` outside of mode `test`.
    pub fn from_env(mode: Mode, env: &Env) -> Option<Self> {
        let text = test_variable(mode, env, WRITE_DELAY_ENV)?;
        Some(if text.starts_with('/') { Self::File(text.into()) } else { Self::Fixed(parse_delay(text)) })
    }
}

fn parse_delay(text: &str) -> Duration {
    Duration::from_millis(text.trim().parse().unwrap_or(0).min(DELAY_MS_MAX))
}

/// The time in the environment variable `name`. `None` outside of mode `test`.
pub fn duration(mode: Mode, env: &Env, name: &str) -> Option<Duration> {
    test_variable(mode, env, name).and_then(|text| text.parse().ok()).map(Duration::from_millis)
}

/// Size of a write buffer of the log. `None` outside of mode `test`.
pub fn log_buffer_bytes(mode: Mode, env: &Env) -> Option<usize> {
    test_variable(mode, env, LOG_BUFFER_ENV)?.parse().ok()
}

/// The value of an environment variable that only the test mode reads.
fn test_variable<'a>(mode: Mode, env: &'a Env, name: &str) -> Option<&'a str> {
    if mode == Mode::Test { env.get(name) } else { None }
}

/// Faults with which the databases are opened.
pub fn fault_injector(write_delay: Option<WriteDelay>) -> Arc<dyn FaultInjector> {
    if let Some(delay) = write_delay { Arc::new(delay) } else { Arc::new(NoFaults) }
}

impl FaultInjector for WriteDelay {
    fn check(&self, point: IoPoint) -> io::Result<()> {
        if point == IoPoint::LogSync {
            blocking_sleep(match self {
                Self::Fixed(delay) => *delay,
                Self::File(path) => parse_delay(&std::fs::read_to_string(path).unwrap_or_default()),
            });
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
        assert_eq!(WriteDelay::from_env(Mode::Test, &env), Some(WriteDelay::Fixed(Duration::from_millis(500))));
        assert_eq!(WriteDelay::from_env(Mode::Release, &env), None);
        assert_eq!(WriteDelay::from_env(Mode::Test, &Env::from_pairs::<&str, &str>([])), None);
        assert_eq!(RequestFault::from_env(Mode::Release, &Env::from_pairs([(REQUESTS_ENV, "/file")])), None);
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
