//! Information about processes from the kernel.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, PidfdFlags, Signal, getpgid, kill_process_group, pidfd_open};

/// Maximum number of processes that are counted for the memory of one plugin.
const PROCESS_TREE_MAX: usize = 1000;

fn to_pid(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

/// Returns the leader of the process group of `pid`. For a child process of a plugin, this is the plugin's process.
pub(crate) fn group_leader(pid: u32) -> Option<u32> {
    let pgid = getpgid(Some(to_pid(pid)?)).ok()?;
    u32::try_from(pgid.as_raw_nonzero().get()).ok()
}

/// Sends a signal to the whole process group of `pgid`. Errors are ignored, because the processes may be gone.
pub(crate) fn signal_group(pgid: u32, signal: Signal) {
    if let Some(group) = to_pid(pgid) {
        kill_process_group(group, signal).ok();
    }
}

/// Opens a handle to a process. Unlike a process id, it can never refer to another process.
pub(crate) fn open_pidfd(pid: u32) -> Option<OwnedFd> {
    pidfd_open(to_pid(pid)?, PidfdFlags::empty()).ok()
}

/// Returns the program file of a process, even if the file was deleted.
pub(crate) fn exe_path(pid: u32) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let text = path.to_str()?;
    Some(Path::new(text.strip_suffix(" (deleted)").unwrap_or(text)).to_owned())
}

/// Returns the private memory of a process and its descendants, including swapped memory but not mapped files. Unit:
/// bytes.
pub(crate) fn tree_memory_bytes(pid: u32) -> u64 {
    let mut pending = vec![pid];
    let mut total_bytes = 0;
    let mut visited = 0;
    while let Some(pid) = pending.pop() {
        visited += 1;
        total_bytes += parse_private_bytes(&fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default());
        if visited + pending.len() < PROCESS_TREE_MAX {
            pending.extend(children(pid));
        }
    }
    total_bytes
}

fn children(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut children = Vec::new();
    for thread in threads {
        let pids = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(pids.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    children
}

/// Parses the private memory from `/proc/<pid>/status`. Unit: bytes.
fn parse_private_bytes(status: &str) -> u64 {
    let is_private =
        |line: &&str| line.starts_with("RssAnon:") || line.starts_with("RssShmem:") || line.starts_with("VmSwap:");
    status.lines().filter(is_private).map(parse_kib).sum::<u64>() * 1024
}

fn parse_kib(line: &str) -> u64 {
    line.split_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_children_leader_and_memory_of_a_process() {
        let own_pid = std::process::id();
        let used_bytes = tree_memory_bytes(own_pid);
        assert!(used_bytes > 0);
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        assert!(children(own_pid).contains(&child.id()));
        assert!(exe_path(child.id()).is_some());
        assert!(group_leader(child.id()) == group_leader(own_pid));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(
            parse_private_bytes(
                "Name:\tx\nRssAnon:\t     100 kB\nRssFile:\t 50 kB\nRssShmem:\t 1 kB\nVmSwap:\t 3 kB\n"
            ),
            104 * 1024
        );
    }
}
