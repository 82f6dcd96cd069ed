//! Information about processes from the kernel.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, PidfdFlags, Signal, getpgid, kill_process_group, pidfd_open};

/// Maximum number of processes that are counted for the memory of one plugin.
const FAMILY_MAX: usize = 1000;

fn known(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

/// Returns the leader of the process group of `pid`. For a child process of a plugin, this is the plugin's process.
pub(crate) fn leader(pid: u32) -> Option<u32> {
    let leader = getpgid(Some(known(pid)?)).ok()?;
    u32::try_from(leader.as_raw_nonzero().get()).ok()
}

/// Sends a signal to the whole process group of `leader`. Errors are ignored, because the processes may be gone.
pub(crate) fn signal(leader: u32, signal: Signal) {
    if let Some(group) = known(leader) {
        kill_process_group(group, signal).ok();
    }
}

/// Opens a handle to a process. Unlike a process id, it can never refer to another process.
pub(crate) fn open(pid: u32) -> Option<OwnedFd> {
    pidfd_open(known(pid)?, PidfdFlags::empty()).ok()
}

/// Returns the program file of a process, even if the file was deleted.
pub(crate) fn program(pid: u32) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let text = path.to_str()?;
    Some(Path::new(text.strip_suffix(" (deleted)").unwrap_or(text)).to_owned())
}

/// Returns the private memory of a process and its descendants, including swapped memory but not mapped files. Unit: bytes.
pub(crate) fn memory(pid: u32) -> u64 {
    let (mut family, mut sum) = (vec![pid], 0);
    let mut looked_at = 0;
    while let Some(pid) = family.pop() {
        looked_at += 1;
        sum += own_memory(&fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default());
        if looked_at + family.len() < FAMILY_MAX {
            family.extend(children(pid));
        }
    }
    sum
}

fn children(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let of_thread = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("children")).unwrap_or_default();
    threads.flat_map(|thread| of_thread(thread).split_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>()).collect()
}

/// Parses the private memory from `/proc/<pid>/status`. Unit: bytes.
fn own_memory(status: &str) -> u64 {
    let kib = |line: &str| line.split_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok()).unwrap_or(0);
    let counts = |line: &&str| line.starts_with("RssAnon:") || line.starts_with("RssShmem:") || line.starts_with("VmSwap:");
    status.lines().filter(counts).map(kib).sum::<u64>() * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_seen_with_its_children() {
        let me = std::process::id();
        let before = memory(me);
        assert!(before > 0);
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        assert!(children(me).contains(&child.id()));
        assert!(program(child.id()).is_some() && leader(child.id()) == leader(me));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(own_memory("Name:\tx\nRssAnon:\t     100 kB\nRssFile:\t 50 kB\nRssShmem:\t 1 kB\nVmSwap:\t 3 kB\n"), 104 * 1024);
    }
}
