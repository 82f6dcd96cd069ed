//! Reads CPU time and memory of a node's processes from `/proc`.

use std::collections::BTreeMap;
use std::fs;

/// Process ids by name.
pub(super) type Pids = BTreeMap<String, u64>;

/// CPU time of all threads of a process so far. 0 if the process is gone. Unit: ns.
fn cpu_ns(pid: u64) -> u64 {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    let first_number = |text: String| text.split_whitespace().next().and_then(|n| n.parse::<u64>().ok());
    tasks.flatten().filter_map(|task| first_number(fs::read_to_string(task.path().join("schedstat")).ok()?)).sum()
}

/// CPU time of all processes so far. Unit: ns.
pub(super) fn total_cpu_ns(pids: &Pids) -> u64 {
    pids.values().map(|pid| cpu_ns(*pid)).sum()
}

/// A field of `/proc/<pid>/status` in bytes. `RssAnon` is the memory of a process that is not backed by a file, and
/// `VmRSS` all its memory in RAM.
pub(super) fn memory_bytes(pid: u64, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// User memory of each process. Unit: bytes.
pub(super) fn user_memory(pids: &Pids) -> BTreeMap<String, u64> {
    pids.iter()
        .map(|(name, pid)| (name.clone(), memory_bytes(*pid, "RssAnon") + memory_bytes(*pid, "RssShmem")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_own_process_stats() {
        let pid = u64::from(std::process::id());
        let pids = Pids::from([("me".to_owned(), pid)]);
        assert!(total_cpu_ns(&pids) > 0 && memory_bytes(pid, "VmRSS") > 100_000);
        assert!(user_memory(&pids).get("me").is_some_and(|bytes| *bytes > 0));
        assert_eq!((cpu_ns(0), memory_bytes(0, "VmRSS")), (0, 0));
    }
}
