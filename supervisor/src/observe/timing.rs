//! Times of a start: how long each daemon waited and worked, and the *critical chain* of daemons that determined the total.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use crate::spec::Spec;
use crate::table::backoff::Time;
use crate::table::{Times, name_text};

/// Times of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    #[serde(with = "name_text")]
    pub name: InstanceName,
    /// Waiting time: before its spawn, and after its first health answer until its requirements were ready.
    pub wait: Duration,
    /// Time of fork and exec.
    pub exec: Duration,
    /// Time from exec to the first health answer.
    pub init: Duration,
    /// Time from activation to SERVING.
    pub handshake: Duration,
    /// Time from the beginning of the start until it was ready.
    pub ready_at: Duration,
    /// Whether it belongs to the chain that determined the total.
    pub critical: bool,
}

impl Row {
    /// Time in which the instance itself was working.
    pub fn own(&self) -> Duration {
        self.exec + self.init + self.handshake
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// Instances in the order in which they became ready.
    pub rows: Vec<Row>,
    /// Time until all required daemons were Ready.
    pub total: Duration,
    /// Time that the critical chain spent waiting for the supervisor: until its first process was running, and from each daemon's readiness
    /// to the activation of the next. `None`: recorded by a version that did not measure it.
    #[serde(default)]
    pub overhead: Option<Duration>,
}

impl Timing {
    /// Builds the table from the phase times of a start that began at `began`. Leaves out instances that are not Ready, or were ready
    /// before (adopted in the middle of a start).
    pub fn build(spec: &Spec, began: Time, times: &[(InstanceName, Times)]) -> Self {
        let mut rows: Vec<Row> = times.iter().filter_map(|(name, t)| row(*name, began, t)).collect();
        rows.sort_by_key(|r| (r.ready_at, r.name));
        let required = |r: &&Row| spec.daemons.get(&r.name.daemon).is_some_and(|d| d.required);
        // If only optional daemons were started, the last of them ends the start.
        let last = rows.iter().filter(required).max_by_key(|r| r.ready_at).or(rows.last()).cloned();
        let total = last.as_ref().map_or(Duration::ZERO, |r| r.ready_at);
        let mut next = last.map(|r| r.name);
        let mut overhead = Duration::ZERO;
        while let Some(name) = next {
            if let Some(row) = rows.iter_mut().find(|r| r.name == name) {
                row.critical = true;
            }
            next = decided_by(spec, &rows, times, name);
            overhead += waited_for_us(began, times, name, next);
        }
        Self { rows, total, overhead: Some(overhead) }
    }

    /// Sum of the instances' own times. It does not predict a sequential start, because parallel processes slow each other down.
    pub fn sum(&self) -> Duration {
        self.rows.iter().map(Row::own).sum()
    }

    /// Message for the control socket. The columns of a row add up to `ready_at_us` exactly, because `wait_us` includes the rounding
    /// errors.
    pub fn to_proto(&self) -> pb::Timing {
        let rows = self.rows.iter().map(|r| {
            let exec_us = micros(r.exec);
            let init_us = micros(r.init);
            let handshake_us = micros(r.handshake);
            let own_us = exec_us.saturating_add(init_us).saturating_add(handshake_us);
            let ready_at_us = micros(r.ready_at);
            let wait_us = ready_at_us.saturating_sub(own_us);
            pb::TimingRow { name: r.name.to_string(), wait_us, exec_us, init_us, handshake_us, ready_at_us, own_us, critical: r.critical }
        });
        pb::Timing {
            rows: rows.collect(),
            total_us: micros(self.total),
            sum_us: micros(self.sum()),
            overhead_us: self.overhead.map(micros),
        }
    }
}

/// Microseconds for the control socket.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Names of the phases that [`phases`] returns.
pub const PHASES: [&str; 5] = ["exec", "init", "wait", "handshake", "total"];

/// Duration of each of [`PHASES`]. `None`: the instance is not ready yet.
#[must_use]
pub fn phases(t: &Times) -> Option<[Duration; PHASES.len()]> {
    let row = row(InstanceName { daemon: wk_types::Daemon::Cluster, slot: 0 }, t.spawn, t)?;
    Some([row.exec, row.init, row.wait, row.handshake, row.ready_at])
}

fn row(name: InstanceName, began: Time, t: &Times) -> Option<Row> {
    let (up, ready) = (t.up?, t.ready.filter(|ready| *ready >= began)?);
    let active = t.activate.unwrap_or(up).max(up);
    Some(Row {
        name,
        wait: t.spawn.saturating_sub(began) + active.saturating_sub(up),
        exec: t.exec,
        init: up.saturating_sub(t.spawn + t.exec),
        handshake: ready.saturating_sub(active),
        ready_at: ready.saturating_sub(began),
        critical: false,
    })
}

/// Instance whose readiness `name` was waiting for. `None`: it waited for none.
fn decided_by(spec: &Spec, rows: &[Row], times: &[(InstanceName, Times)], name: InstanceName) -> Option<InstanceName> {
    let (t, own) = (times_of(times, name)?, rows.iter().find(|r| r.name == name)?);
    let earlier = rows.iter().filter(|r| !r.critical && r.ready_at <= own.ready_at);
    let last = if t.activate? > t.up? {
        earlier.filter(|r| spec.requires(name.daemon).any(|daemon| daemon == r.name.daemon)).max_by_key(|r| r.ready_at)
    } else {
        // With a limit on parallel starts, an instance is spawned when another one has become ready.
        let before_spawn = |r: &&Row| times_of(times, r.name).and_then(|other| other.ready).is_some_and(|ready| ready <= t.spawn);
        earlier.filter(|r| spec.parallel.is_some() && before_spawn(r)).max_by_key(|r| r.ready_at)
    };
    last.map(|r| r.name)
}

/// Time in which `name` waited for the supervisor to run its program or to activate it. It counts from the readiness of `decider`, and for
/// the first instance of the chain from the beginning of the start.
fn waited_for_us(began: Time, times: &[(InstanceName, Times)], name: InstanceName, decider: Option<InstanceName>) -> Duration {
    let Some(t) = times_of(times, name) else { return Duration::ZERO };
    let since = decider.and_then(|decider| times_of(times, decider)?.ready).unwrap_or(began);
    match t.activate {
        Some(activate) if decider.is_some() && t.up < Some(activate) => activate.saturating_sub(since),
        // The time before a retry was spent on the daemon's crashes and backoff.
        _ if t.retry => t.exec,
        _ => (t.spawn + t.exec).saturating_sub(since),
    }
}

fn times_of(times: &[(InstanceName, Times)], name: InstanceName) -> Option<&Times> {
    times.iter().find(|(n, _)| *n == name).map(|(_, t)| t)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::Daemon;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn times(spawn: u64, up: u64, activate: u64, ready: u64) -> Times {
        Times { spawn: ms(spawn), exec: ms(1), up: Some(ms(up)), activate: Some(ms(activate)), ready: Some(ms(ready)), retry: false }
    }

    #[test]
    fn marks_the_chain_and_sums_to_ready_at() {
        let spec = Spec::standard(ms(60_000));
        let at = |daemon| InstanceName { daemon, slot: 0 };
        let input = [
            (at(Daemon::Cluster), times(100, 110, 105, 500)),
            (at(Daemon::Gateway), times(101, 120, 500, 550)),
            (at(Daemon::Api), times(101, 600, 550, 610)),
        ];
        let timing = Timing::build(&spec, ms(100), &input);
        assert_eq!(timing.total, ms(510));
        for row in &timing.rows {
            assert_eq!(row.wait + row.own(), row.ready_at, "{row:?}");
        }
        let critical: Vec<_> = timing.rows.iter().filter(|r| r.critical).map(|r| r.name.daemon).collect();
        assert_eq!(critical, [Daemon::Api], "api was still initialising when its requirements were ready");
    }

    #[test]
    fn follows_edges_that_made_it_wait() {
        let spec = Spec::standard(ms(60_000));
        let at = |daemon| InstanceName { daemon, slot: 0 };
        let input = [(at(Daemon::Cluster), times(2, 10, 0, 400)), (at(Daemon::Gateway), times(0, 20, 403, 450))];
        let timing = Timing::build(&spec, ms(0), &input);
        assert_eq!(timing.overhead, Some(ms(2 + 1 + 3)), "the first fork, its exec, and the pause between ready and activated");
        assert!(timing.rows.iter().all(|r| r.critical));
        assert_eq!(timing.sum(), ms(398 + 20 + 47));
    }

    #[test]
    fn the_chain_of_a_sequential_start_has_every_daemon() {
        let spec = Spec { parallel: std::num::NonZeroU16::new(1), ..Spec::standard(ms(60_000)) };
        let at = |daemon| InstanceName { daemon, slot: 0 };
        let input = [
            (at(Daemon::Cluster), times(0, 90, 1, 100)),
            (at(Daemon::Gateway), times(102, 190, 103, 200)),
            (at(Daemon::Api), times(203, 290, 204, 300)),
        ];
        let timing = Timing::build(&spec, ms(0), &input);
        assert!(timing.rows.iter().all(|r| r.critical), "{timing:?}");
        assert_eq!(timing.overhead, Some(ms(1 + 3 + 4)));
    }

    #[test]
    fn the_backoff_before_a_retry_is_not_overhead_of_the_supervisor() {
        let cluster = (InstanceName { daemon: Daemon::Cluster, slot: 0 }, Times { retry: true, ..times(700, 790, 701, 800) });
        assert_eq!(Timing::build(&Spec::standard(ms(60_000)), ms(0), &[cluster]).overhead, Some(ms(1)));
    }

    #[test]
    fn a_start_of_an_optional_part_alone_has_a_total() {
        let name = InstanceName { daemon: Daemon::PluginHost, slot: 0 };
        let timing = Timing::build(&Spec::standard(ms(60_000)), ms(0), &[(name, times(0, 20, 0, 40))]);
        assert_eq!(timing.total, ms(40));
    }
}
