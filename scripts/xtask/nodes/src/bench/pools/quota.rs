//! Gives each worker of a pool its own CPU quota, also a new one as soon as it appears.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use procfs::process::Process;

use crate::bench::cgroup::{Cgroup, PERIOD_US};
use crate::bench::node::BenchNode;
use crate::bench::procfs::cpu_ns;
use crate::bench::startup::sleep;

/// Interval of the search for new workers.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The kernel accepts no smaller quota, so a small share of a core needs a longer period. Unit: µs.
const QUOTA_US_MIN: f64 = 1000.0;

/// A drop kills the workers that have had a quota.
#[derive(Debug)]
pub(super) struct WorkerQuota {
    pool: &'static str,
    /// Share of a core.
    pub(super) cores: f64,
    /// Control groups by process id, also of workers that have ended.
    groups: Mutex<BTreeMap<u32, Cgroup>>,
}

/// Counters of a worker since its start.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WorkerTimes {
    pub(super) cpu_ns: u64,
    /// Time in which its main thread ran, or waited for a CPU.
    pub(super) busy_ns: u64,
}

impl WorkerTimes {
    /// `None`: the process has ended.
    fn read(pid: u32) -> Option<Self> {
        let thread = Process::new(i32::try_from(pid).ok()?).ok()?.schedstat().ok()?;
        Some(Self { cpu_ns: cpu_ns(pid.into()), busy_ns: thread.sum_exec_runtime + thread.run_delay })
    }
}

impl WorkerQuota {
    pub(super) fn new(pool: &'static str, cpu_percent: f64) -> Self {
        Self { pool, cores: cpu_percent / 100.0, groups: Mutex::default() }
    }

    /// Limits the workers of `node` while `work` runs.
    pub(super) fn apply_during<T>(
        &self,
        node: &BenchNode,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let supervisor = Process::new(i32::try_from(*node.pids().get("supervisor").context("no supervisor")?)?)?;
        self.limit_new_workers(&supervisor)?;
        let is_done = AtomicBool::new(false);
        let outcome = std::thread::scope(|scope| {
            let watcher = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.limit_new_workers(&supervisor)?;
                    sleep(POLL_INTERVAL);
                }
                anyhow::Ok(())
            });
            let outcome = work();
            is_done.store(true, Ordering::Relaxed);
            watcher.join().ok().context("the search for new workers has panicked")??;
            outcome
        });
        for group in self.groups().values() {
            group.set_quota(None)?;
        }
        outcome
    }

    /// Counters of each running worker, by process id.
    pub(super) fn worker_times(&self) -> BTreeMap<u32, WorkerTimes> {
        let pids: Vec<u32> = self.groups().keys().copied().collect();
        pids.into_iter()
            .filter(|pid| self.is_worker(*pid))
            .filter_map(|pid| Some((pid, WorkerTimes::read(pid)?)))
            .collect()
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "both are 1,000 to 200,000")]
    fn limit_new_workers(&self, supervisor: &Process) -> anyhow::Result<()> {
        let period_us = (QUOTA_US_MIN / self.cores).max(PERIOD_US.into());
        let quota_us = (period_us * self.cores).round();
        for pid in supervisor.tasks()?.flatten().flat_map(|task| task.children().unwrap_or_default()) {
            if self.groups().contains_key(&pid) || !self.is_worker(pid) {
                continue;
            }
            let group = Cgroup::create(&format!("wk-bench-{}-worker{pid}", std::process::id()))?;
            group.set_quota_per(Some(quota_us as u32), period_us as u32)?;
            group.add_process(pid.into())?;
            self.groups().insert(pid, group);
        }
        Ok(())
    }

    fn is_worker(&self, pid: u32) -> bool {
        let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command_line.contains(&format!("\0--pool\0{}\0", self.pool))
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<u32, Cgroup>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
