//! Finds the control group that systemd has delegated to the supervisor, and the child group (*leaf*) in which the supervisor runs.
//!
//! A group that passes controllers to its children cannot contain processes (kernel rule "no internal processes"). Since systemd 254 the
//! supervisor is started in a leaf (`DelegateSubgroup=`). Older versions start it in the delegated group itself. It then moves into a leaf
//! and enables the controllers.
//! The next supervisor is again started in the delegated group, also after a crash. systemd 252 does not disable the controllers first, so
//! the kernel would refuse that start (EBUSY, 219/CGROUP). Therefore `wksupervisor reap` disables them ([`take_back`]). It runs in
//! `.control`, after the end of one supervisor and before the start of the next. Daemons that are still running lose their limits, until
//! the next supervisor sets them again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::Process;

/// Leaf into which systemd puts the supervisor (`DelegateSubgroup=`).
const GIVEN_LEAF: &str = "supervisor";
/// Leaf into which the supervisor moves itself. Its name differs from [`GIVEN_LEAF`], so that [`take_back`] can see whether the controllers
/// would block the next start.
const MOVED_LEAF: &str = "supervisor-moved";
/// Group of `ExecStopPost=` in a delegated unit. Source: systemd, `exec_params_get_cgroup_path`.
const CONTROL_LEAF: &str = ".control";
/// Attributes with which systemd marks delegated groups. Source: systemd.resource-control(5) and its sources, `cg_set_xattr`.
const DELEGATED: [&str; 2] = ["user.delegate", "trusted.delegate"];
/// Attempts to move all processes out of the delegated group. A new child can appear during an attempt.
const SWEEPS_MAX: usize = 8;

/// Group that systemd has delegated to the supervisor.
pub(super) fn delegated() -> Result<PathBuf, String> {
    let own = own_group().ok_or("no control groups of version 2")?;
    candidates(&own).into_iter().find(|dir| marked(dir)).ok_or_else(|| "not delegated".into())
}

/// Moves the processes out of the delegated group if the supervisor runs directly in it, so that the group can enable controllers for its
/// children.
///
/// # Errors
/// The kernel refuses to create the leaf, or a process stays in the group.
pub(super) fn vacate(base: &Path) -> io::Result<()> {
    if own_group().as_deref() != Some(base) {
        if own_group().is_some_and(|own| own == base.join(GIVEN_LEAF)) {
            // Remove the leaf that a supervisor used before systemd was upgraded. It may not exist.
            drop(fs::remove_dir(base.join(MOVED_LEAF)));
        }
        return Ok(());
    }
    sweep(base, &base.join(MOVED_LEAF))
}

/// Disables the controllers of the delegated group, if systemd will start the next supervisor directly in that group.
pub fn take_back() -> io::Result<()> {
    delegated().map_or(Ok(()), |base| take_back_from(&base))
}

fn take_back_from(base: &Path) -> io::Result<()> {
    if !base.join(MOVED_LEAF).exists() {
        return Ok(());
    }
    let file = base.join("cgroup.subtree_control");
    let handed = fs::read_to_string(&file)?;
    let words: Vec<String> = handed.split_whitespace().map(|c| format!("-{c}")).collect();
    if words.is_empty() { Ok(()) } else { fs::write(file, words.join(" ")) }
}

/// Moves every process of a group into a leaf below it.
fn sweep(base: &Path, leaf: &Path) -> io::Result<()> {
    fs::create_dir(leaf).or_else(|e| if e.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(e) })?;
    for _ in 0..SWEEPS_MAX {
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
fn candidates(own: &Path) -> Vec<PathBuf> {
    let leaf = [GIVEN_LEAF, MOVED_LEAF, CONTROL_LEAF].iter().any(|leaf| own.ends_with(leaf));
    let above = own.parent().filter(|_| leaf);
    [Some(own), above].into_iter().flatten().map(Path::to_path_buf).collect()
}

fn marked(dir: &Path) -> bool {
    let mut value = [0u8; 8];
    DELEGATED.iter().any(|name| rustix::fs::getxattr(dir, *name, &mut value).is_ok_and(|length| value.get(..length) == Some(b"1")))
}

/// Folder of this process's control group. `None` without version 2.
fn own_group() -> Option<PathBuf> {
    let own = Process::myself().ok()?;
    let group = own.cgroups().ok()?.into_iter().find(|group| group.hierarchy == 0)?;
    let mount = own.mountinfo().ok()?.into_iter().find(|mount| mount.fs_type == "cgroup2")?;
    Some(mount.mount_point.join(group.pathname.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delegated_group_is_ours_or_the_one_above_a_leaf_of_the_unit() {
        let of = |own: &str| candidates(Path::new(own));
        for leaf in ["supervisor", "supervisor-moved", ".control"] {
            assert_eq!(of(&format!("/c/u.service/{leaf}")), [PathBuf::from(format!("/c/u.service/{leaf}")), "/c/u.service".into()]);
        }
        assert_eq!(of("/c/u.service/worker.push@0"), [PathBuf::from("/c/u.service/worker.push@0")]);
    }

    #[test]
    fn controllers_are_taken_back_only_where_a_supervisor_moved_itself() {
        let dir = tempfile::tempdir().unwrap();
        let control = dir.path().join("cgroup.subtree_control");
        fs::write(&control, "cpu memory pids\n").unwrap();
        take_back_from(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(&control).unwrap(), "cpu memory pids\n");
        fs::create_dir(dir.path().join(MOVED_LEAF)).unwrap();
        take_back_from(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(&control).unwrap(), "-cpu -memory -pids");
    }
}
