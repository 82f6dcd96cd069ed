//! Memory that this process may use, and limits that follow it.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// Least memory for a node. Limits do not shrink further below it. Unit: bytes.
pub const NODE_BYTES_MIN: u64 = 512 << 20;
/// With this much memory, every [`ScaledLimit`] has its full value. All of them together then take less than a third of
/// it, and the database takes up to half. Unit: bytes.
pub const FULL_LIMITS_BYTES: u64 = 8 << 30;
/// Cgroup v1 represents "no limit" by a number above this value.
const CGROUP_V1_UNLIMITED: u64 = 1 << 62;

/// Size of a buffer or cache. It shrinks in proportion if the process may use less than [`FULL_LIMITS_BYTES`].
#[derive(Debug, Clone, Copy)]
pub struct ScaledLimit {
    full: usize,
    min: usize,
}

impl ScaledLimit {
    /// Creates a limit with its value for a large machine, in any unit.
    pub const fn new(full: usize) -> Self {
        Self { full, min: 0 }
    }

    /// Keeps the limit from shrinking below `min`.
    #[must_use]
    pub const fn at_least(self, min: usize) -> Self {
        Self { min, ..self }
    }

    /// Value for a large machine.
    pub const fn full(self) -> usize {
        self.full
    }

    /// Value for this process.
    pub fn get(self) -> usize {
        static USABLE_BYTES: LazyLock<u64> = LazyLock::new(|| usable_bytes().unwrap_or(FULL_LIMITS_BYTES));
        self.for_memory(*USABLE_BYTES)
    }

    /// Value of a configuration key whose default is this limit. Only a value above the default overrides the scaling,
    /// because files that were copied from the sample contain the default.
    pub fn cap(self, configured: usize) -> usize {
        if configured > self.full { configured } else { configured.min(self.get()) }
    }

    fn for_memory(self, usable_bytes: u64) -> usize {
        let usable_mib = usable_bytes.clamp(NODE_BYTES_MIN, FULL_LIMITS_BYTES) >> 20;
        let scaled = self.full as u64 * usable_mib / (FULL_LIMITS_BYTES >> 20);
        usize::try_from(scaled).unwrap_or(self.full).max(self.min)
    }
}

/// Memory of the machine, or the limit of this process's control groups if that is smaller. `None`: unknown. Unit:
/// bytes.
pub fn usable_bytes() -> Option<u64> {
    cgroup_limit(std::process::id()).into_iter().chain(machine_bytes()).min()
}

/// Memory of the machine. `None`: unknown. Unit: bytes.
pub fn machine_bytes() -> Option<u64> {
    parse_mem_total(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Smallest memory limit of a process's control groups. `None`: there is none. Unit: bytes.
pub fn cgroup_limit(pid: u32) -> Option<u64> {
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    memory_limits(Path::new("/sys/fs/cgroup"), &cgroups).into_iter().min()
}

fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let rest = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    rest.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the memory limits of a process's control groups and of their parents, for cgroup v2 and v1. Groups without a
/// limit are skipped. Unit: bytes. `root` is the mount point, `/sys/fs/cgroup`. `cgroups` is the text of
/// `/proc/<pid>/cgroup`.
fn memory_limits(root: &Path, cgroups: &str) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in cgroups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { continue };
        let (mount, file) = match controllers {
            "" => (root.to_path_buf(), "memory.max"),
            list if list.split(',').any(|controller| controller == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // A container may see its own group as the root. Then the path does not exist, and the root has the limit.
        let group = mount.join(group.trim_start_matches('/'));
        let ancestors = group.ancestors().take_while(|dir| dir.starts_with(&mount));
        let read = |dir: &Path| fs::read_to_string(dir.join(file)).ok()?.trim().parse::<u64>().ok();
        limits.extend(ancestors.filter_map(read).filter(|bytes| *bytes < CGROUP_V1_UNLIMITED));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_shrink_in_proportion_down_to_the_minimum_node() {
        let limit = ScaledLimit::new(256 << 20);
        let sizes_mib = [64 << 30, 8 << 30, 2 << 30, 512 << 20, 100 << 20].map(|bytes| limit.for_memory(bytes) >> 20);
        assert_eq!(sizes_mib, [256, 256, 64, 16, 16]);
        assert_eq!(limit.at_least(20 << 20).for_memory(NODE_BYTES_MIN), 20 << 20);
        assert_eq!([1 << 20, 256 << 20, 257 << 20].map(|bytes| limit.cap(bytes)), [1 << 20, limit.get(), 257 << 20]);
    }

    #[test]
    fn parses_mem_total_and_finds_usable_memory() {
        assert_eq!(parse_mem_total("MemFree: 1 kB\nMemTotal:       16384 kB\n"), Some(16 << 20));
        assert_eq!((parse_mem_total(""), parse_mem_total("MemTotal: many kB")), (None, None));
        assert!(usable_bytes().is_some_and(|bytes| bytes > 0));
    }

    #[test]
    fn collects_limits_of_all_ancestor_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("wukongim.slice/wukongim.service/cluster");
        fs::create_dir_all(&inner).unwrap();
        let write = |dir: &Path, text: &str| fs::write(dir.join("memory.max"), text).unwrap();
        write(&inner, "max\n");
        write(inner.parent().unwrap(), "4294967296\n");
        write(root.path(), "8589934592\n");
        let cgroups = "1:name=systemd:/x\n0::/wukongim.slice/wukongim.service/cluster\n";
        assert_eq!(memory_limits(root.path(), cgroups), [4 << 30, 8 << 30]);
        assert_eq!(memory_limits(root.path(), "0::/\n"), [8 << 30], "a container sees its own group as the root");
        assert_eq!(memory_limits(root.path(), "4:cpu,cpuacct:/x\nnonsense\n"), [0_u64; 0]);
    }

    #[test]
    fn reads_cgroup_v1_limits() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("memory/docker/abc");
        fs::create_dir_all(&inner).unwrap();
        let write = |dir: &Path, text: &str| fs::write(dir.join("memory.limit_in_bytes"), text).unwrap();
        write(&inner, "536870912\n");
        write(&root.path().join("memory"), "9223372036854771712\n");
        assert_eq!(memory_limits(root.path(), "9:memory:/docker/abc\n0::/docker/abc\n"), [512 << 20]);
        write(&root.path().join("memory"), "268435456\n");
        assert_eq!(
            memory_limits(root.path(), "9:memory:/seen/from/outside\n"),
            [256 << 20],
            "the root of a container's mount"
        );
    }
}
