//! Times of a start: how long each daemon waited and worked, and the *critical chain* of daemons that determined the
//! total.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_os::clock::micros;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use crate::process_table::backoff::Time;
use crate::process_table::{StartTimes, instance_name_serde};
use crate::spec::NodeSpec;

/// Times of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceTiming {
    #[serde(with = "instance_name_serde")]
    pub name: InstanceName,
    /// Waiting time: before its spawn, and after its first health response until its requirements were ready.
    pub wait: Duration,
    /// Time of fork and exec.
    pub exec: Duration,
    /// Time from exec to the first health response.
    pub init: Duration,
    /// Time from activation to SERVING.
    pub handshake: Duration,
    /// Time from the beginning of the start until it was ready.
    pub ready_at: Duration,
    /// Whether it belongs to the chain that determined the total.
    pub critical: bool,
}

impl InstanceTiming {
    /// Time in which the instance itself was working.
    pub fn active_time(&self) -> Duration {
        self.exec + self.init + self.handshake
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartTiming {
    /// Instances in the order in which they became ready.
    pub rows: Vec<InstanceTiming>,
    /// Time until all required daemons were Ready.
    pub total: Duration,
    /// Time that the critical chain spent waiting for the supervisor: until its first process was running, and from
    /// each daemon's readiness to the activation of the next. `None`: recorded by a version that did not measure it.
    #[serde(default)]
    pub overhead: Option<Duration>,
}

impl StartTiming {
    /// Builds the table from the phase times of a start that began at `started_at`. Leaves out instances that are not
    /// Ready, or were ready before (adopted in the middle of a start).
    pub fn build(spec: &NodeSpec, started_at: Time, times: &[(InstanceName, StartTimes)]) -> Self {
        let mut rows: Vec<InstanceTiming> =
            times.iter().filter_map(|(name, start_times)| build_row(*name, started_at, start_times)).collect();
        rows.sort_by_key(|r| (r.ready_at, r.name));
        let is_required = |r: &&InstanceTiming| spec.daemons.get(&r.name.daemon).is_some_and(|d| d.required);
        // If only optional daemons were started, the last of them ends the start.
        let last = rows.iter().filter(is_required).max_by_key(|r| r.ready_at).or(rows.last()).cloned();
        let total = last.as_ref().map_or(Duration::ZERO, |r| r.ready_at);
        let mut next = last.map(|r| r.name);
        let mut overhead = Duration::ZERO;
        while let Some(name) = next {
            if let Some(row) = rows.iter_mut().find(|r| r.name == name) {
                row.critical = true;
            }
            next = critical_predecessor(spec, &rows, times, name);
            overhead += supervisor_overhead(started_at, times, name, next);
        }
        Self { rows, total, overhead: Some(overhead) }
    }

    /// Sum of the instances' own times. It does not predict a sequential start, because parallel processes slow each
    /// other down.
    pub fn total_active_time(&self) -> Duration {
        self.rows.iter().map(InstanceTiming::active_time).sum()
    }

    /// Message for the control socket. The columns of a row add up to `ready_at_us` exactly, because `wait_us` includes
    /// the rounding errors.
    pub fn to_proto(&self) -> pb::Timing {
        let rows = self.rows.iter().map(|r| {
            let exec_us = micros(r.exec);
            let init_us = micros(r.init);
            let handshake_us = micros(r.handshake);
            let own_us = exec_us.saturating_add(init_us).saturating_add(handshake_us);
            let ready_at_us = micros(r.ready_at);
            let wait_us = ready_at_us.saturating_sub(own_us);
            pb::TimingRow {
                name: r.name.to_string(),
                wait_us,
                exec_us,
                init_us,
                handshake_us,
                ready_at_us,
                own_us,
                critical: r.critical,
            }
        });
        pb::Timing {
            rows: rows.collect(),
            total_us: micros(self.total),
            sum_us: micros(self.total_active_time()),
            overhead_us: self.overhead.map(micros),
        }
    }
}

/// Names of the phases that [`phases`] returns.
pub const PHASES: [&str; 5] = ["exec", "init", "wait", "handshake", "total"];

/// Duration of each of [`PHASES`]. `None`: the instance is not ready yet.
#[must_use]
pub fn phases(start_times: &StartTimes) -> Option<[Duration; PHASES.len()]> {
    let row = build_row(InstanceName { daemon: wk_types::Daemon::Cluster, slot: 0 }, start_times.spawn, start_times)?;
    Some([row.exec, row.init, row.wait, row.handshake, row.ready_at])
}

fn build_row(name: InstanceName, started_at: Time, start_times: &StartTimes) -> Option<InstanceTiming> {
    let first_response = start_times.first_response?;
    let ready = start_times.ready.filter(|ready| *ready >= started_at)?;
    let active = start_times.activate.unwrap_or(first_response).max(first_response);
    Some(InstanceTiming {
        name,
        wait: start_times.spawn.saturating_sub(started_at) + active.saturating_sub(first_response),
        exec: start_times.exec,
        init: first_response.saturating_sub(start_times.spawn + start_times.exec),
        handshake: ready.saturating_sub(active),
        ready_at: ready.saturating_sub(started_at),
        critical: false,
    })
}

/// Instance whose readiness `name` was waiting for. `None`: it waited for none.
fn critical_predecessor(
    spec: &NodeSpec,
    rows: &[InstanceTiming],
    times: &[(InstanceName, StartTimes)],
    name: InstanceName,
) -> Option<InstanceName> {
    let start_times = find_times(times, name)?;
    let own_row = rows.iter().find(|r| r.name == name)?;
    let earlier = rows.iter().filter(|r| !r.critical && r.ready_at <= own_row.ready_at);
    let last = if start_times.activate? > start_times.first_response? {
        earlier.filter(|r| spec.requires(name.daemon).any(|daemon| daemon == r.name.daemon)).max_by_key(|r| r.ready_at)
    } else {
        // With a limit on parallel starts, an instance is spawned when another one has become ready.
        let before_spawn = |r: &&InstanceTiming| {
            find_times(times, r.name).and_then(|other| other.ready).is_some_and(|ready| ready <= start_times.spawn)
        };
        earlier.filter(|r| spec.start_parallelism.is_some() && before_spawn(r)).max_by_key(|r| r.ready_at)
    };
    last.map(|r| r.name)
}

/// Time in which `name` waited for the supervisor to run its program or to activate it. It counts from the readiness of
/// `predecessor`, and for the first instance of the chain from the beginning of the start.
fn supervisor_overhead(
    started_at: Time,
    times: &[(InstanceName, StartTimes)],
    name: InstanceName,
    predecessor: Option<InstanceName>,
) -> Duration {
    let Some(start_times) = find_times(times, name) else { return Duration::ZERO };
    let since = predecessor.and_then(|predecessor| find_times(times, predecessor)?.ready).unwrap_or(started_at);
    match start_times.activate {
        Some(activate) if predecessor.is_some() && start_times.first_response < Some(activate) => {
            activate.saturating_sub(since)
        }
        // The time before a retry was spent on the daemon's crashes and backoff.
        _ if start_times.is_retry => start_times.exec,
        _ => (start_times.spawn + start_times.exec).saturating_sub(since),
    }
}

fn find_times(times: &[(InstanceName, StartTimes)], name: InstanceName) -> Option<&StartTimes> {
    times.iter().find(|(n, _)| *n == name).map(|(_, start_times)| start_times)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::Daemon;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn times(spawn: u64, first_response: u64, activate: u64, ready: u64) -> StartTimes {
        StartTimes {
            spawn: ms(spawn),
            exec: ms(1),
            first_response: Some(ms(first_response)),
            activate: Some(ms(activate)),
            ready: Some(ms(ready)),
            is_retry: false,
        }
    }

    #[test]
    fn marks_critical_chain_and_rows_sum_to_ready_at() {
        let spec = NodeSpec::standard(ms(60_000));
        let instance = |daemon| InstanceName { daemon, slot: 0 };
        let input = [
            (instance(Daemon::Cluster), times(100, 110, 105, 500)),
            (instance(Daemon::Gateway), times(101, 120, 500, 550)),
            (instance(Daemon::Api), times(101, 600, 550, 610)),
        ];
        let timing = StartTiming::build(&spec, ms(100), &input);
        assert_eq!(timing.total, ms(510));
        for row in &timing.rows {
            assert_eq!(row.wait + row.active_time(), row.ready_at, "{row:?}");
        }
        let critical: Vec<_> = timing.rows.iter().filter(|r| r.critical).map(|r| r.name.daemon).collect();
        assert_eq!(critical, [Daemon::Api], "api was still initialising when its requirements were ready");
    }

    #[test]
    fn critical_chain_follows_blocking_dependencies() {
        let spec = NodeSpec::standard(ms(60_000));
        let instance = |daemon| InstanceName { daemon, slot: 0 };
        let input =
            [(instance(Daemon::Cluster), times(2, 10, 0, 400)), (instance(Daemon::Gateway), times(0, 20, 403, 450))];
        let timing = StartTiming::build(&spec, ms(0), &input);
        assert_eq!(
            timing.overhead,
            Some(ms(2 + 1 + 3)),
            "the first fork, its exec, and the pause between ready and activated"
        );
        assert!(timing.rows.iter().all(|r| r.critical));
        assert_eq!(timing.total_active_time(), ms(398 + 20 + 47));
    }

    #[test]
    fn sequential_start_puts_every_daemon_on_the_chain() {
        let spec = NodeSpec { start_parallelism: std::num::NonZeroU16::new(1), ..NodeSpec::standard(ms(60_000)) };
        let instance = |daemon| InstanceName { daemon, slot: 0 };
        let input = [
            (instance(Daemon::Cluster), times(0, 90, 1, 100)),
            (instance(Daemon::Gateway), times(102, 190, 103, 200)),
            (instance(Daemon::Api), times(203, 290, 204, 300)),
        ];
        let timing = StartTiming::build(&spec, ms(0), &input);
        assert!(timing.rows.iter().all(|r| r.critical), "{timing:?}");
        assert_eq!(timing.overhead, Some(ms(1 + 3 + 4)));
    }

    #[test]
    fn retry_backoff_is_not_supervisor_overhead() {
        let cluster = (
            InstanceName { daemon: Daemon::Cluster, slot: 0 },
            StartTimes { is_retry: true, ..times(700, 790, 701, 800) },
        );
        assert_eq!(StartTiming::build(&NodeSpec::standard(ms(60_000)), ms(0), &[cluster]).overhead, Some(ms(1)));
    }

    #[test]
    fn start_of_only_optional_daemon_has_a_total() {
        let name = InstanceName { daemon: Daemon::PluginHost, slot: 0 };
        let timing = StartTiming::build(&NodeSpec::standard(ms(60_000)), ms(0), &[(name, times(0, 20, 0, 40))]);
        assert_eq!(timing.total, ms(40));
    }
}
