//! Finds the control groups of a process, with cgroup v2 and v1.

use std::path::{Path, PathBuf};

/// Mount point of the control groups.
pub const ROOT: &str = "/sys/fs/cgroup";

/// Folders whose limits of `controller` can apply to a process: its group, and then the parents. Some may not exist.
/// `cgroups` is the text of `/proc/<pid>/cgroup`.
pub fn dirs(root: &Path, cgroups: &str, controller: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for line in cgroups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let Some(controllers) = parts.next() else { continue };
        let Some(group) = parts.next() else { continue };
        let mount = match controllers {
            "" => root.to_path_buf(),
            list if list.split(',').any(|name| name == controller) => root.join(controller),
            _ => continue,
        };
        // A container may see its own group as the root. Then the path does not exist, and the root has the limit.
        let group = mount.join(group.trim_start_matches('/'));
        dirs.extend(group.ancestors().take_while(|dir| dir.starts_with(&mount)).map(Path::to_path_buf));
    }
    dirs
}
