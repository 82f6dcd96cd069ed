//! Control groups that limit CPU time, with cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_testkit::poll::{Attempt, Poller};
use xtask::steps::print_status;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// Period of the quota. It is short, because a group that has used its quota waits for the next period. Unit: µs.
pub(super) const PERIOD_US: u32 = 20_000;
/// Longest wait for killed processes to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_POLLER: Poller = Poller::new(KILL_TIMEOUT).every(Duration::from_millis(10));

/// A control group. A drop kills its processes and removes it.
#[derive(Debug)]
pub(super) struct Cgroup {
    dir: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    /// Creates a group without a quota.
    pub(super) fn create(name: &str) -> anyhow::Result<Self> {
        let root = Path::new(MOUNT_POINT);
        let v2_controllers = fs::read_to_string(root.join("cgroup.subtree_control")).ok();
        let is_v2 = v2_controllers.is_some();
        ensure!(
            v2_controllers.is_none_or(|names| names.split_whitespace().any(|controller| controller == "cpu")),
            "the CPU controller is off: run `echo +cpu > {MOUNT_POINT}/cgroup.subtree_control`"
        );
        let dir = if is_v2 { root.join(name) } else { root.join("cpu").join(name) };
        fs::create_dir(&dir).with_context(|| format!("create the control group {}", dir.display()))?;
        Ok(Self { dir, is_v2 })
    }

    /// Creates a command that joins the group and then replaces itself with `program`.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "echo $$ > \"$0\" && exec \"$@\""]).arg(self.dir.join("cgroup.procs")).arg(program);
        command
    }

    /// Moves a running process with all its threads into the group.
    pub(super) fn add_process(&self, pid: u64) -> anyhow::Result<()> {
        let path = self.dir.join("cgroup.procs");
        fs::write(&path, pid.to_string()).with_context(|| format!("write {pid} to {}", path.display()))
    }

    /// Sets the CPU time that the group may use in each period. `None`: no limit. Unit: µs.
    pub(super) fn set_quota(&self, quota_us: Option<u32>) -> anyhow::Result<()> {
        self.set_quota_per(quota_us, PERIOD_US)
    }

    /// Like [`Self::set_quota`], with another period.
    pub(super) fn set_quota_per(&self, quota_us: Option<u32>, period_us: u32) -> anyhow::Result<()> {
        for (file, text) in quota_files(self.is_v2, quota_us, period_us) {
            let path = self.dir.join(file);
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        let text = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        // A process of another pid namespace is listed as 0. A signal to 0 would reach our own process group.
        text.lines().filter_map(|line| line.parse::<u32>().ok()).filter(|pid| *pid != 0).collect()
    }

    /// Kills all processes of the group, and waits for their end.
    pub(super) fn kill_all(&self) -> anyhow::Result<()> {
        KILL_POLLER.poll_blocking(|| {
            let pids = self.pids();
            for pid in &pids {
                // The process may have ended by itself.
                kill(Pid::from_raw(i32::try_from(*pid)?), Signal::SIGKILL).ok();
            }
            if pids.is_empty() {
                return Ok(Attempt::Ready(()));
            }
            Ok(Attempt::Pending(format!("the processes {pids:?} do not end")))
        })
    }

    fn remove(&self) -> anyhow::Result<()> {
        self.kill_all()?;
        // The group is busy until the last thread of its processes has ended.
        KILL_POLLER.poll_blocking(|| Ok(fs::remove_dir(&self.dir).map_err(anyhow::Error::from).into()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(err) = self.remove() {
            print_status(&format!("cannot remove {}: {err:#}", self.dir.display()));
        }
    }
}

/// Files that set a quota, with their contents.
fn quota_files(is_v2: bool, quota_us: Option<u32>, period_us: u32) -> Vec<(&'static str, String)> {
    let unlimited = if is_v2 { "max" } else { "-1" };
    let quota = quota_us.map_or_else(|| unlimited.to_owned(), |us| us.to_string());
    if is_v2 {
        vec![("cpu.max", format!("{quota} {period_us}"))]
    } else {
        vec![("cpu.cfs_period_us", period_us.to_string()), ("cpu.cfs_quota_us", quota)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_is_written_in_the_format_of_each_version() {
        assert_eq!(quota_files(true, Some(6000), PERIOD_US), [("cpu.max", "6000 20000".to_owned())]);
        assert_eq!(quota_files(true, None, PERIOD_US), [("cpu.max", "max 20000".to_owned())]);
        assert_eq!(quota_files(false, Some(6000), PERIOD_US)[1], ("cpu.cfs_quota_us", "6000".to_owned()));
        assert_eq!(quota_files(false, None, PERIOD_US)[1], ("cpu.cfs_quota_us", "-1".to_owned()));
    }
}
