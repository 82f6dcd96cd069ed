//! Memory that this process may use, and limits that follow it.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::cgroup;

/// Least memory for a node. Limits do not shrink further below it. Unit: bytes.
pub const NODE_BYTES_MIN: u64 = 512 << 20;
/// With this much memory, every [`ScaledLimit`] has its full value. All of them together then take less than a third of
/// it, and the database takes up to half. Unit: bytes.
pub const FULL_LIMITS_BYTES: u64 = 8 << 30;
/// With a limit of its own of this size, a daemon has room for all its buffers. Unit: bytes.
const FULL_DAEMON_BYTES: u64 = 1 << 30;
/// Cgroup v1 represents "no limit" by a number above this value.
const CGROUP_V1_UNLIMITED: u64 = 1 << 62;
/// Files of cgroup v2 and v1 with the limit at which the kernel kills a process.
const HARD_LIMIT_FILES: &[&str] = &["memory.max", "memory.limit_in_bytes"];
/// Above `memory.high`, the kernel slows a process down until it is unusable.
const ALL_LIMIT_FILES: &[&str] = &["memory.max", "memory.high", "memory.limit_in_bytes"];
/// Daemons, as in the names of their systemd units.
const DAEMONS: [&str; 7] = ["cluster", "gateway", "api", "plugin-host", "worker-user", "worker-channel", "worker-push"];

static MEMORY_AT_START: LazyLock<Memory> = LazyLock::new(Memory::read);

/// Size of a buffer or cache. It shrinks in proportion if the node has less than [`FULL_LIMITS_BYTES`], or if the
/// daemon has a limit of its own below 1 GiB.
#[derive(Debug, Clone, Copy)]
pub struct ScaledLimit {
    full: usize,
    min: usize,
}

/// Limits that apply to a process. `None`: there is none, or it is unknown. Unit: bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Memory {
    /// Limit that all daemons share.
    node: Option<u64>,
    /// Limit of this daemon alone.
    daemon: Option<u64>,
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
        self.for_memory(MEMORY_AT_START.bytes_for_buffers())
    }

    /// Value of a configuration key whose default is this limit. The default shrinks even if it is written in the file,
    /// because copies of the sample contain it.
    pub fn or_configured(self, configured: usize) -> usize {
        if configured == self.full { self.get() } else { configured }
    }

    fn for_memory(self, usable_bytes: u64) -> usize {
        let usable_mib = usable_bytes.clamp(NODE_BYTES_MIN, FULL_LIMITS_BYTES) >> 20;
        let scaled = self.full as u64 * usable_mib / (FULL_LIMITS_BYTES >> 20);
        usize::try_from(scaled).unwrap_or(self.full).max(self.min)
    }
}

impl Memory {
    fn read() -> Self {
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let limits = Self::from_cgroups(Path::new(cgroup::ROOT), &cgroups, ALL_LIMIT_FILES);
        Self { node: smaller(limits.node, machine_bytes()), ..limits }
    }

    /// Reads the limits of a process's control groups and of their parents, for cgroup v2 and v1. `root` is the mount
    /// point. `cgroups` is the text of `/proc/<pid>/cgroup`.
    fn from_cgroups(root: &Path, cgroups: &str, files: &[&str]) -> Self {
        let mut memory = Self::default();
        for dir in cgroup::dirs(root, cgroups, "memory") {
            let limits = files.iter().filter_map(|file| read_number(&dir.join(file)));
            let found = limits.filter(|bytes| *bytes < CGROUP_V1_UNLIMITED).min();
            let limit = if is_daemon_group(&dir) { &mut memory.daemon } else { &mut memory.node };
            *limit = smaller(*limit, found);
        }
        memory
    }

    fn smallest(self) -> Option<u64> {
        smaller(self.node, self.daemon)
    }

    /// Size of the largest node whose buffers fit into both limits.
    fn bytes_for_buffers(self) -> u64 {
        let by_daemon = self.daemon.map(|bytes| bytes.saturating_mul(FULL_LIMITS_BYTES / FULL_DAEMON_BYTES));
        smaller(self.node, by_daemon).unwrap_or(FULL_LIMITS_BYTES)
    }
}

fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Memory of the machine, or the limit of this process's control groups if that is smaller. `None`: unknown. Unit:
/// bytes.
pub fn usable_bytes() -> Option<u64> {
    Memory::read().smallest()
}

/// Memory for all daemons together, as at the start of this process. `None`: unknown. Unit: bytes.
pub fn node_bytes() -> Option<u64> {
    MEMORY_AT_START.node
}

/// Memory of the machine. `None`: unknown. Unit: bytes.
pub fn machine_bytes() -> Option<u64> {
    machine_bytes_with(&fs::read_to_string("/proc/meminfo").unwrap_or_default())
}

/// Smallest memory limit at which the kernel kills a process. `None`: there is none. Unit: bytes.
pub fn cgroup_limit(pid: u32) -> Option<u64> {
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    Memory::from_cgroups(Path::new(cgroup::ROOT), &cgroups, HARD_LIMIT_FILES).smallest()
}

/// Both sources are needed: `ProcSubset=pid` hides `/proc/meminfo`, but under LXC only that file has the limit.
fn machine_bytes_with(meminfo: &str) -> Option<u64> {
    smaller(parse_mem_total(meminfo), nix::sys::sysinfo::sysinfo().ok().map(|info| info.ram_total()))
}

fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let rest = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    rest.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Whether a control group has only one daemon: a leaf of the supervisor such as `worker.push@0`, or a unit such as
/// `wk-api.service` or `wk-worker-push@0.service`.
fn is_daemon_group(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let daemon = match name.strip_suffix(".service") {
        Some(unit) => unit.strip_prefix("wk-").and_then(|instance| instance.split('@').next()),
        None => name.split_once('@').map(|(daemon, _)| daemon),
    };
    daemon.is_some_and(|daemon| DAEMONS.contains(&daemon.replace('.', "-").as_str()))
}

fn smaller(first: Option<u64>, second: Option<u64>) -> Option<u64> {
    first.into_iter().chain(second).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_limit(root: &Path, cgroups: &str) -> Option<u64> {
        Memory::from_cgroups(root, cgroups, ALL_LIMIT_FILES).node
    }

    #[test]
    fn limits_shrink_in_proportion_down_to_the_minimum_node() {
        let limit = ScaledLimit::new(256 << 20);
        let sizes_mib = [64 << 30, 8 << 30, 2 << 30, 512 << 20, 100 << 20].map(|bytes| limit.for_memory(bytes) >> 20);
        assert_eq!(sizes_mib, [256, 256, 64, 16, 16]);
        assert_eq!(limit.at_least(20 << 20).for_memory(NODE_BYTES_MIN), 20 << 20);
    }

    #[test]
    fn every_configured_value_but_the_default_applies() {
        let limit = ScaledLimit::new(256);
        assert_eq!([1, 255, 256, 257].map(|value| limit.or_configured(value)), [1, 255, limit.get(), 257]);
    }

    #[test]
    fn machine_memory_is_known_without_meminfo() {
        assert!(machine_bytes_with("") >= machine_bytes());
        assert_eq!(machine_bytes_with("MemTotal: 16384 kB"), Some(16 << 20));
    }

    #[test]
    fn limit_of_one_daemon_is_not_that_of_the_node() {
        let with_limit = |group: &str, bytes: u64| {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join(group)).unwrap();
            fs::write(root.path().join(group).join("memory.max"), bytes.to_string()).unwrap();
            Memory::from_cgroups(root.path(), &format!("0::/{group}\n"), ALL_LIMIT_FILES)
        };
        for group in ["wukongim.service/api@0", "worker.push@3", "wk-api.service", "wk-worker-user@1.service"] {
            assert_eq!(with_limit(group, 1 << 30), Memory { node: None, daemon: Some(1 << 30) }, "{group}");
        }
        for group in ["wukongim.service", "user@1000.service", "wk-node1.service", "docker/api"] {
            assert_eq!(with_limit(group, 1 << 30), Memory { node: Some(1 << 30), daemon: None }, "{group}");
        }
        assert_eq!(with_limit("api@0", 1 << 30).bytes_for_buffers(), FULL_LIMITS_BYTES);
        assert_eq!(with_limit("api@0", 256 << 20).bytes_for_buffers(), FULL_LIMITS_BYTES / 4);
    }

    #[test]
    fn memory_high_counts_but_is_no_hard_limit() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("memory.max"), "max\n").unwrap();
        fs::write(root.path().join("memory.high"), "1073741824\n").unwrap();
        assert_eq!(node_limit(root.path(), "0::/\n"), Some(1 << 30));
        assert_eq!(Memory::from_cgroups(root.path(), "0::/\n", HARD_LIMIT_FILES), Memory::default());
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
        assert_eq!(node_limit(root.path(), cgroups), Some(4 << 30));
        assert_eq!(node_limit(root.path(), "0::/\n"), Some(8 << 30), "a container sees its own group as the root");
        assert_eq!(node_limit(root.path(), "4:cpu,cpuacct:/x\nnonsense\n"), None);
    }

    #[test]
    fn reads_cgroup_v1_limits() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("memory/docker/abc");
        fs::create_dir_all(&inner).unwrap();
        let write = |dir: &Path, text: &str| fs::write(dir.join("memory.limit_in_bytes"), text).unwrap();
        write(&inner, "536870912\n");
        write(&root.path().join("memory"), "9223372036854771712\n");
        assert_eq!(node_limit(root.path(), "9:memory:/docker/abc\n0::/docker/abc\n"), Some(512 << 20));
        write(&root.path().join("memory"), "268435456\n");
        assert_eq!(
            node_limit(root.path(), "9:memory:/seen/from/outside\n"),
            Some(256 << 20),
            "the root of a container's mount"
        );
    }
}
