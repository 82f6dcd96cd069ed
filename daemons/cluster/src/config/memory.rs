//! Finds how much memory this process may use.

use std::path::Path;

/// Memory of the machine, or the limit of its control groups if that is smaller. `None`: unknown. Unit: bytes.
pub(super) fn usable_bytes() -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cgroup_limits = wk_config::memory_limits(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    cgroup_limits.into_iter().chain(parse_mem_total(&read("/proc/meminfo"))).min()
}

/// `MemTotal` of `/proc/meminfo`.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let rest = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    rest.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mem_total_and_finds_usable_memory() {
        assert_eq!(parse_mem_total("MemFree: 1 kB\nMemTotal:       16384 kB\n"), Some(16 << 20));
        assert_eq!((parse_mem_total(""), parse_mem_total("MemTotal: many kB")), (None, None));
        assert!(usable_bytes().is_some_and(|bytes| bytes > 0));
    }
}
