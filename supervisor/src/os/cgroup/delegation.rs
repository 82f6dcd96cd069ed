//! Finds the control group that systemd has delegated to the supervisor, and the child group (*leaf*) in which the
//! supervisor runs.
//!
//! A group that passes controllers to its children cannot contain processes (kernel rule "no internal processes").
//! Since systemd 254 the supervisor is started in a leaf (`DelegateSubgroup=`). Older versions start it in the
//! delegated group itself. It then moves into a leaf and enables the controllers.
//! The next supervisor is again started in the delegated group, also after a crash. systemd 252 does not disable the
//! controllers first, so the kernel would refuse that start (EBUSY, 219/CGROUP). Therefore `wksupervisor reap` disables
//! them ([`disable_controllers`]). It runs in `.control`, after the end of one supervisor and before the start of the
//! next. Daemons that are still running lose their limits, until the next supervisor sets them again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::Process;

/// Leaf into which systemd puts the supervisor (`DelegateSubgroup=`).
const SYSTEMD_LEAF: &str = "supervisor";
/// Leaf into which the supervisor moves itself. Its name differs from [`SYSTEMD_LEAF`], so that [`disable_controllers`]
/// can see whether the controllers would block the next start.
const SELF_CREATED_LEAF: &str = "supervisor-moved";
/// Group of `ExecStopPost=` in a delegated unit. Source: systemd, `exec_params_get_cgroup_path`.
const CONTROL_LEAF: &str = ".control";
/// Attributes with which systemd marks delegated groups. Source: systemd.resource-control(5) and its sources,
/// `cg_set_xattr`.
const DELEGATE_XATTRS: [&str; 2] = ["user.delegate", "trusted.delegate"];
/// Attempts to move all processes out of the delegated group. A new child can appear during an attempt.
const MOVE_ATTEMPTS_MAX: usize = 8;

/// Group that systemd has delegated to the supervisor.
pub(super) fn delegated_group() -> Result<PathBuf, String> {
    let current = current_group().ok_or("no control groups of version 2")?;
    candidates(&current).into_iter().find(|dir| is_delegated(dir)).ok_or_else(|| "not delegated".into())
}

/// Moves the processes out of the delegated group if the supervisor runs directly in it, so that the group can enable
/// controllers for its children.
///
/// # Errors
/// The kernel refuses to create the leaf, or a process stays in the group.
pub(super) fn move_self_to_leaf(base: &Path) -> io::Result<()> {
    if current_group().as_deref() != Some(base) {
        if current_group().is_some_and(|current| current == base.join(SYSTEMD_LEAF)) {
            // Remove the leaf that a supervisor used before systemd was upgraded. It may not exist.
            drop(fs::remove_dir(base.join(SELF_CREATED_LEAF)));
        }
        return Ok(());
    }
    move_processes(base, &base.join(SELF_CREATED_LEAF))
}

/// Disables the controllers of the delegated group, if systemd will start the next supervisor directly in that group.
pub fn disable_controllers() -> io::Result<()> {
    delegated_group().map_or(Ok(()), |base| disable_controllers_in(&base))
}

fn disable_controllers_in(base: &Path) -> io::Result<()> {
    if !base.join(SELF_CREATED_LEAF).exists() {
        return Ok(());
    }
    let file = base.join("cgroup.subtree_control");
    let enabled = fs::read_to_string(&file)?;
    let words: Vec<String> = enabled.split_whitespace().map(|c| format!("-{c}")).collect();
    if words.is_empty() { Ok(()) } else { fs::write(file, words.join(" ")) }
}

/// Moves every process of a group into a leaf below it.
fn move_processes(base: &Path, leaf: &Path) -> io::Result<()> {
    fs::create_dir(leaf).or_else(|e| if e.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(e) })?;
    for _ in 0..MOVE_ATTEMPTS_MAX {
        let text = fs::read_to_string(base.join("cgroup.procs"))?;
        if text.trim().is_empty() {
            return Ok(());
        }
        for pid in text.lines() {
            match fs::write(leaf.join("cgroup.procs"), pid) {
                Err(e) if e.raw_os_error() != Some(rustix::io::Errno::SRCH.raw_os_error()) => return Err(e),
                _ => {}
            }
        }
    }
    Err(io::Error::other("new processes keep appearing in the group"))
}

/// Groups that may be the delegated one, as seen from a process of the unit.
fn candidates(current: &Path) -> Vec<PathBuf> {
    let is_leaf = [SYSTEMD_LEAF, SELF_CREATED_LEAF, CONTROL_LEAF].iter().any(|leaf| current.ends_with(leaf));
    let mut groups = vec![current.to_path_buf()];
    if is_leaf && let Some(parent) = current.parent() {
        groups.push(parent.to_path_buf());
    }
    groups
}

fn is_delegated(dir: &Path) -> bool {
    let mut value = [0u8; 8];
    DELEGATE_XATTRS
        .iter()
        .any(|name| rustix::fs::getxattr(dir, *name, &mut value).is_ok_and(|length| value.get(..length) == Some(b"1")))
}

/// Folder of this process's control group. `None` without version 2.
fn current_group() -> Option<PathBuf> {
    let process = Process::myself().ok()?;
    let group = process.cgroups().ok()?.into_iter().find(|group| group.hierarchy == 0)?;
    let mount = process.mountinfo().ok()?.into_iter().find(|mount| mount.fs_type == "cgroup2")?;
    Some(mount.mount_point.join(group.pathname.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delegated_group_is_current_or_parent_of_known_leaf() {
        let candidates_for = |current: &str| candidates(Path::new(current));
        for leaf in ["supervisor", "supervisor-moved", ".control"] {
            assert_eq!(
                candidates_for(&format!("/c/u.service/{leaf}")),
                [PathBuf::from(format!("/c/u.service/{leaf}")), "/c/u.service".into()]
            );
        }
        assert_eq!(candidates_for("/c/u.service/worker.push@0"), [PathBuf::from("/c/u.service/worker.push@0")]);
    }

    #[test]
    fn controllers_are_disabled_only_after_self_move() {
        let dir = tempfile::tempdir().unwrap();
        let control = dir.path().join("cgroup.subtree_control");
        fs::write(&control, "cpu memory pids\n").unwrap();
        disable_controllers_in(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(&control).unwrap(), "cpu memory pids\n");
        fs::create_dir(dir.path().join(SELF_CREATED_LEAF)).unwrap();
        disable_controllers_in(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(&control).unwrap(), "-cpu -memory -pids");
    }
}
