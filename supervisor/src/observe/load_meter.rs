//! Measures the load of the workers and of the machine once a second. It only reads counters of the kernel, so it adds
//! nothing to the path of a message, and works with workers of any release.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use wk_types::InstanceName;

use crate::os::usage::{SharedQuota, ThreadTimes, UsageReader};
use crate::process_table::backoff::Time;
use crate::process_table::pool_load::{LoadSample, NodeLoad, PoolLoad};

#[cfg(test)]
mod tests;

/// A worker can only be throttled if it waits for a CPU for at least this share.
const THROTTLED_WAIT_MIN: f64 = 0.05;
/// A worker is throttled if its main thread uses this fraction of its quota. Other threads use a little of it too.
const THROTTLED_QUOTA_FRACTION: f64 = 0.7;

/// Result of one measurement.
#[derive(Debug, Default)]
pub struct LoadReport {
    pub sample: LoadSample,
    pub workers: BTreeMap<InstanceName, WorkerLoad>,
}

/// The fields are like those of [`PoolLoad`].
#[derive(Debug, Clone, Copy)]
pub struct WorkerLoad {
    pub busy: f64,
    pub cpu_wait: f64,
    is_throttled: bool,
    quota: Option<f64>,
    memory_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct LoadMeter {
    reader: UsageReader,
    last: Counters,
    report: Arc<LoadReport>,
}

/// Counters of the kernel at one time.
#[derive(Debug, Default)]
struct Counters {
    at: Time,
    /// By instance and pid.
    workers: BTreeMap<(InstanceName, u32), ThreadTimes>,
    idle_time: Duration,
    disk_time: Duration,
    quotas: Vec<SharedQuota>,
}

impl LoadMeter {
    pub(crate) fn new(reader: UsageReader) -> Self {
        Self { reader, last: Counters::default(), report: Arc::default() }
    }

    pub(crate) fn report(&self) -> Arc<LoadReport> {
        self.report.clone()
    }

    /// Time of the next measurement. It is a whole second, as for liveness checks, so that one wakeup serves both.
    pub(crate) fn next_due(&self) -> Time {
        Duration::from_secs((self.last.at + Duration::from_millis(1500)).as_secs())
    }

    /// Returns the load since the last call. `workers`: the instances to measure, with their pids.
    pub(crate) fn measure(&mut self, now: Time, workers: &[(InstanceName, u32)]) -> LoadSample {
        let current = self.read_counters(now, workers);
        let last = std::mem::replace(&mut self.last, current);
        self.report = Arc::new(self.compare(&last, &self.last));
        self.report.sample.clone()
    }

    fn read_counters(&self, now: Time, workers: &[(InstanceName, u32)]) -> Counters {
        let Some((_, pid)) = workers.first() else { return Counters { at: now, ..Counters::default() } };
        Counters {
            at: now,
            workers: workers.iter().filter_map(|key| Some((*key, self.reader.thread_times(key.1)?))).collect(),
            idle_time: self.reader.idle_time(),
            disk_time: self.reader.disk_time(),
            // The limits of the node are those around a worker. The supervisor may be in another group.
            quotas: self.reader.shared_quotas(*pid),
        }
    }

    fn compare(&self, last: &Counters, current: &Counters) -> LoadReport {
        let elapsed = current.at.saturating_sub(last.at);
        let mut report = LoadReport::default();
        for (&(name, pid), times) in &current.workers {
            let Some(before) = last.workers.get(&(name, pid)) else { continue };
            if report.workers.is_empty() {
                report.sample.node = NodeLoad {
                    idle_cpus: idle_cpus(last, current),
                    free_memory_bytes: self.reader.free_memory_bytes(pid),
                    disk_busy: rate(last.disk_time, current.disk_time, elapsed).min(1.0),
                };
            }
            let running = rate(before.running, times.running, elapsed).min(1.0);
            // The kernel adds a wait when it ends, so a part of it may belong to the previous interval.
            let cpu_wait = rate(before.waiting, times.waiting, elapsed).min(1.0 - running);
            let quota = self.reader.own_quota(pid).filter(|cpus| *cpus < 1.0);
            let is_throttled =
                cpu_wait >= THROTTLED_WAIT_MIN && quota.is_some_and(|cpus| running >= cpus * THROTTLED_QUOTA_FRACTION);
            let memory_bytes = self.reader.resident_bytes(pid);
            let worker = WorkerLoad { busy: running + cpu_wait, cpu_wait, is_throttled, quota, memory_bytes };
            add_worker(report.sample.pools.entry(name.daemon).or_default(), &worker);
            report.workers.insert(name, worker);
        }
        report
    }
}

fn add_worker(pool: &mut PoolLoad, worker: &WorkerLoad) {
    pool.workers += 1;
    pool.busy += (worker.busy - pool.busy) / f64::from(pool.workers);
    pool.cpu_wait += (worker.cpu_wait - pool.cpu_wait) / f64::from(pool.workers);
    pool.worker_memory_bytes = pool.worker_memory_bytes.max(worker.memory_bytes);
    if worker.busy > pool.busiest {
        pool.busiest = worker.busy;
        pool.is_throttled = worker.is_throttled;
        pool.quota = worker.quota;
    }
}

fn idle_cpus(last: &Counters, current: &Counters) -> f64 {
    let elapsed = current.at.saturating_sub(last.at);
    let mut idle = rate(last.idle_time, current.idle_time, elapsed);
    for quota in &current.quotas {
        let before = last.quotas.iter().find(|before| before.dir == quota.dir).unwrap_or(quota);
        let left = match before.used.zip(quota.used) {
            Some((used_before, used)) => quota.cpus - rate(used_before, used, elapsed),
            None if quota.throttled_periods > before.throttled_periods => 0.0,
            None => quota.cpus,
        };
        idle = idle.min(left.max(0.0));
    }
    idle
}

/// Growth of a time counter for each second.
fn rate(before: Duration, after: Duration, elapsed: Duration) -> f64 {
    after.saturating_sub(before).div_duration_f64(elapsed)
}
