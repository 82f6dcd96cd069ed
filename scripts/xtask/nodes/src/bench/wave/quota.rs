//! CPU quotas for processes of a running server. Processes that start later get none.

use std::convert::Infallible;
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, ensure};

use crate::bench::cgroup::{Cgroup, PERIOD_US};
use crate::bench::procfs::Pids;

/// Default quota of each instance of a daemon. The kernel accepts no smaller one. Unit: percent of a core.
const DAEMON_PERCENT: u32 = 5;
/// Default quota of a whole server. Unit: percent of a core.
const SERVER_PERCENT: u32 = 50;

/// Selects the processes that get a quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Limit {
    None,
    /// All processes share one quota.
    All,
    /// Each instance of this daemon has its own quota.
    Daemon(String),
}

/// Control groups of the limited processes. A drop kills these processes.
#[derive(Debug, Default)]
pub(super) struct Quota(Vec<Cgroup>);

impl FromStr for Limit {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(match text {
            "none" => Self::None,
            "all" => Self::All,
            daemon => Self::Daemon(daemon.to_owned()),
        })
    }
}

impl Quota {
    pub(super) fn apply(&mut self, limit: &Limit, percent: Option<u32>, pids: &Pids) -> anyhow::Result<()> {
        match limit {
            Limit::None => {}
            Limit::All => self.add_group(pids.values().copied(), percent.unwrap_or(SERVER_PERCENT))?,
            Limit::Daemon(daemon) => {
                for (instance, pid) in pids {
                    if instance.split('@').next() == Some(daemon.as_str()) {
                        self.add_group([*pid], percent.unwrap_or(DAEMON_PERCENT))?;
                    }
                }
                ensure!(!self.0.is_empty(), "--limit {daemon} matches none of {:?}", pids.keys());
            }
        }
        Ok(())
    }

    /// Lets the processes run without a limit again.
    pub(super) fn lift(&self) -> anyhow::Result<()> {
        self.0.iter().try_for_each(|cgroup| cgroup.set_quota(None))
    }

    fn add_group(&mut self, pids: impl IntoIterator<Item = u64>, percent: u32) -> anyhow::Result<()> {
        let cgroup = Cgroup::create(&format!("wk-bench-{}-wave{}", std::process::id(), self.0.len()))?;
        cgroup.set_quota(Some(PERIOD_US / 100 * percent))?;
        for pid in pids {
            drop_realtime_priority(pid)?;
            cgroup.add_process(pid)?;
        }
        self.0.push(cgroup);
        Ok(())
    }
}

/// A quota does not limit real-time threads, such as the writer of the raft log, and a control group may refuse them.
fn drop_realtime_priority(pid: u64) -> anyhow::Result<()> {
    let mut command = Command::new("chrt");
    let status =
        command.args(["--all-tasks", "--other", "--pid", "0", &pid.to_string()]).status().context("run chrt")?;
    ensure!(status.success(), "chrt ended with {status}");
    Ok(())
}
