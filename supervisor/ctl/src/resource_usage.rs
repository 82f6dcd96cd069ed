//! CPU time, memory and open files of a process.

use procfs::process::Process;

/// Resources that a process uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// User and system CPU time. Unit: ms.
    pub cpu_ms: u64,
    /// Resident memory. Unit: bytes.
    pub memory_bytes: u64,
    pub open_fds: u32,
}

/// Reads `/proc/<pid>`. Values that cannot be read are 0.
pub fn read_usage(pid: u32) -> ResourceUsage {
    let process = i32::try_from(pid).ok().and_then(|pid| Process::new(pid).ok());
    let Some((process, stat)) = process.and_then(|process| process.stat().ok().map(|stat| (process, stat))) else {
        return ResourceUsage::default();
    };
    ResourceUsage {
        cpu_ms: (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second().max(1),
        memory_bytes: stat.rss * procfs::page_size(),
        open_fds: process.fd_count().ok().and_then(|count| u32::try_from(count).ok()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_usage_of_own_process() {
        let usage = read_usage(std::process::id());
        assert!(usage.memory_bytes > 0, "{usage:?}");
        assert!(usage.open_fds > 0, "{usage:?}");
        assert_eq!(read_usage(u32::MAX), ResourceUsage::default());
    }
}
