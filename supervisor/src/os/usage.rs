//! Reads from the kernel how much CPU time, memory and disk time is used, and which limits apply.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::Process;
use wk_os::cgroup;

/// Times of a thread since its start.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ThreadTimes {
    pub(crate) running: Duration,
    /// Time in which it could run but had no CPU, also because of a quota.
    pub(crate) waiting: Duration,
}

/// CPU quota of a control group with several processes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SharedQuota {
    pub(crate) dir: PathBuf,
    pub(crate) cpus: f64,
    /// CPU time of the group. `None`: cgroup v1 keeps it in another hierarchy.
    pub(crate) used: Option<Duration>,
    /// Number of periods in which the group has used up its quota.
    pub(crate) throttled_periods: u64,
}

/// Reads `/proc` and `/sys`. Values that cannot be read count as unused, and as not limited.
#[derive(Debug)]
pub(crate) struct UsageReader {
    proc_dir: PathBuf,
    cgroup_dir: PathBuf,
    /// Inclusive ranges of the CPUs on which the node may run.
    allowed_cpus: Vec<(u32, u32)>,
    /// `stat` file of the disk with the data folder. It does not exist for btrfs, ZFS or a network file system.
    disk_stat: PathBuf,
}

impl UsageReader {
    pub(crate) fn new(data_dir: &Path) -> Self {
        let status = Process::myself().and_then(|process| process.status()).ok();
        let device = fs::metadata(data_dir).map_or(0, |metadata| metadata.dev());
        Self {
            proc_dir: "/proc".into(),
            cgroup_dir: cgroup::ROOT.into(),
            allowed_cpus: status.and_then(|status| status.cpus_allowed_list).unwrap_or_else(|| vec![(0, u32::MAX)]),
            disk_stat: format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device))
                .into(),
        }
    }

    /// Reads `proc`, `cgroup` and `disk` in a folder, for a node on the CPUs 0 and 1.
    #[cfg(test)]
    pub(crate) fn in_dir(dir: &Path) -> Self {
        Self {
            proc_dir: dir.join("proc"),
            cgroup_dir: dir.join("cgroup"),
            allowed_cpus: vec![(0, 1)],
            disk_stat: dir.join("disk"),
        }
    }

    /// Times of the main thread. `None`: the process is gone.
    pub(crate) fn thread_times(&self, pid: u32) -> Option<ThreadTimes> {
        let text = self.read_process_file(pid, "schedstat");
        if let Some(running) = field(&text, 0).filter(|ns| *ns > 0).map(Duration::from_nanos) {
            return Some(ThreadTimes { running, waiting: Duration::from_nanos(field(&text, 1)?) });
        }
        // A kernel without scheduler statistics counts only the user and system time. They follow the thread's name.
        let stat = self.read_process_file(pid, &format!("task/{pid}/stat"));
        let (_, fields) = stat.rsplit_once(')')?;
        Some(ThreadTimes {
            running: ticks_to_duration(field(fields, 11)? + field(fields, 12)?),
            waiting: Duration::ZERO,
        })
    }

    pub(crate) fn resident_bytes(&self, pid: u32) -> u64 {
        field(&self.read_process_file(pid, "statm"), 1).unwrap_or(0) * procfs::page_size()
    }

    /// Idle time of the allowed CPUs together. A CPU whose tasks wait for a disk is idle.
    pub(crate) fn idle_time(&self) -> Duration {
        let mut ticks = 0;
        for line in read(&self.proc_dir.join("stat")).lines() {
            if let Some((cpu, times)) = line.strip_prefix("cpu").and_then(|rest| rest.split_once(' '))
                && let Ok(cpu) = cpu.parse::<u32>()
                && self.allowed_cpus.iter().any(|(first, last)| (*first..=*last).contains(&cpu))
            {
                ticks += field(times, 3).unwrap_or(0) + field(times, 4).unwrap_or(0);
            }
        }
        ticks_to_duration(ticks)
    }

    /// Time in which the disk had requests in flight.
    pub(crate) fn disk_time(&self) -> Duration {
        Duration::from_millis(field(&read(&self.disk_stat), 9).unwrap_or(0))
    }

    /// Quota of a control group that has only this process. Unit: CPUs.
    pub(crate) fn own_quota(&self, pid: u32) -> Option<f64> {
        let mut dirs = self.cgroup_dirs(pid, "cpu").into_iter();
        quota_cpus(&dirs.find(|dir| quota_cpus(dir).is_some() && has_only(dir, pid))?)
    }

    /// Quotas that this process shares with others.
    pub(crate) fn shared_quotas(&self, pid: u32) -> Vec<SharedQuota> {
        let mut quotas = Vec::new();
        for dir in self.cgroup_dirs(pid, "cpu") {
            if let Some(cpus) = quota_cpus(&dir)
                && !has_only(&dir, pid)
            {
                let stat = read(&dir.join("cpu.stat"));
                let used = value(&stat, "usage_usec")
                    .map(Duration::from_micros)
                    .or_else(|| read_number(&dir, "cpuacct.usage").map(Duration::from_nanos));
                let throttled_periods = value(&stat, "nr_throttled").unwrap_or(0);
                quotas.push(SharedQuota { dir, cpus, used, throttled_periods });
            }
        }
        quotas
    }

    /// Memory that a new process beside this one could get. The page cache counts as free.
    pub(crate) fn free_memory_bytes(&self, pid: u32) -> u64 {
        let mut free = value(&read(&self.proc_dir.join("meminfo")), "MemAvailable:").unwrap_or(0) * 1024;
        for dir in self.cgroup_dirs(pid, "memory") {
            let limits = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|file| read_number(&dir, file));
            let Some(limit) = limits.into_iter().flatten().min() else { continue };
            let used = read_number(&dir, "memory.current").or_else(|| read_number(&dir, "memory.usage_in_bytes"));
            let used = used.unwrap_or(0);
            if limit.saturating_sub(used) < free && !has_only(&dir, pid) {
                free = free.min(limit.saturating_sub(used.saturating_sub(page_cache_bytes(&dir))));
            }
        }
        free
    }

    fn cgroup_dirs(&self, pid: u32, controller: &str) -> Vec<PathBuf> {
        cgroup::dirs(&self.cgroup_dir, &self.read_process_file(pid, "cgroup"), controller)
    }

    fn read_process_file(&self, pid: u32, name: &str) -> String {
        read(&self.proc_dir.join(format!("{pid}/{name}")))
    }
}

/// `None`: there is no quota, which cgroup v2 writes as `max` and v1 as `-1`.
fn quota_cpus(dir: &Path) -> Option<f64> {
    let (quota, period) = match fs::read_to_string(dir.join("cpu.max")) {
        Ok(text) => (field(&text, 0)?, field(&text, 1)?),
        Err(_) => (read_number(dir, "cpu.cfs_quota_us")?, read_number(dir, "cpu.cfs_period_us")?),
    };
    Some(quota as f64 / period.max(1) as f64)
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / procfs::ticks_per_second().max(1))
}

fn has_only(dir: &Path, pid: u32) -> bool {
    read(&dir.join("cgroup.procs")).trim().parse() == Ok(pid)
}

fn page_cache_bytes(dir: &Path) -> u64 {
    let stat = read(&dir.join("memory.stat"));
    // With cgroup v1, only the totals include the child groups.
    let bytes = |key: &str| value(&stat, &format!("total_{key}")).or_else(|| value(&stat, key)).unwrap_or(0);
    bytes("active_file") + bytes("inactive_file")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn read_number(dir: &Path, file: &str) -> Option<u64> {
    field(&read(&dir.join(file)), 0)
}

fn field(text: &str, index: usize) -> Option<u64> {
    text.split_whitespace().nth(index)?.parse().ok()
}

/// Number behind the first word of a line.
fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| field(line.strip_prefix(key)?.strip_prefix(' ')?, 0))
}
