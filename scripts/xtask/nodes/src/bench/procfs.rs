//! Reads CPU time, memory and descriptors of a node's processes from `/proc`.

use std::collections::BTreeMap;

use anyhow::Context;
use procfs::process::{Process, Status};

/// Process ids by name.
pub(super) type Pids = BTreeMap<String, u64>;

fn process(pid: u64) -> Option<Process> {
    Process::new(pid.try_into().ok()?).ok()
}

/// CPU time of all threads of a process so far. 0 if the process is gone. Unit: ns.
pub(super) fn cpu_ns(pid: u64) -> u64 {
    let Some(Ok(tasks)) = process(pid).map(|process| process.tasks()) else { return 0 };
    tasks.flatten().flat_map(|task| task.schedstat()).map(|stat| stat.sum_exec_runtime).sum()
}

/// CPU time of all processes so far. Unit: ns.
pub(super) fn total_cpu_ns(pids: &Pids) -> u64 {
    pids.values().map(|pid| cpu_ns(*pid)).sum()
}

/// Memory of a process, of which `kib` selects a part. 0 if the process is gone. Unit: bytes.
pub(super) fn memory_bytes(pid: u64, kib: fn(Status) -> Option<u64>) -> u64 {
    process(pid).and_then(|process| kib(process.status().ok()?)).unwrap_or(0) * 1024
}

/// Memory of each process that is not backed by a file. Unit: bytes.
pub(super) fn user_memory(pids: &Pids) -> BTreeMap<String, u64> {
    let user_kib = |status: Status| Some(status.rssanon? + status.rssshmem?);
    pids.iter().map(|(name, pid)| (name.clone(), memory_bytes(*pid, user_kib))).collect()
}

/// Resident memory of all processes, with their programs. A page that several share counts once (PSS). Unit: bytes.
pub(super) fn proportional_memory(pids: &Pids) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for (name, pid) in pids {
        let rollup = process(*pid).with_context(|| format!("{name} has ended"))?.smaps_rollup()?;
        bytes += rollup.memory_map_rollup.iter().filter_map(|map| map.extension.map.get("Pss")).sum::<u64>();
    }
    Ok(bytes)
}

/// Open file descriptors of all processes.
pub(super) fn descriptor_count(pids: &Pids) -> usize {
    pids.values().filter_map(|pid| process(*pid)?.fd_count().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_own_process_stats() {
        let pid = u64::from(std::process::id());
        let pids = Pids::from([("me".to_owned(), pid)]);
        assert!(total_cpu_ns(&pids) > 0);
        assert!(memory_bytes(pid, |status| status.vmrss) > 100_000);
        assert!(user_memory(&pids).get("me").is_some_and(|bytes| *bytes > 0));
        assert!(proportional_memory(&pids).unwrap() > 100_000);
        assert!(descriptor_count(&pids) >= 3);
        assert_eq!((cpu_ns(0), memory_bytes(0, |status| status.vmrss)), (0, 0));
    }
}
