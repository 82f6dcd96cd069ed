//! Memory limits of the control groups of a process.

use std::fs;
use std::path::Path;

/// Cgroup v1 represents "no limit" by a number above this value.
const CGROUP_V1_UNLIMITED: u64 = 1 << 62;

/// Returns the memory limits of a process's control groups and of their parents, for cgroup v2 and v1. Groups without a
/// limit are skipped. Unit: bytes. `root` is the mount point, `/sys/fs/cgroup`. `cgroups` is the text of
/// `/proc/<pid>/cgroup`.
#[must_use]
pub fn memory_limits(root: &Path, cgroups: &str) -> Vec<u64> {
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
