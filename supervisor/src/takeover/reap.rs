//! `wksupervisor reap`, which systemd runs after the supervisor has ended (`ExecStopPost=`).
//!
//! Daemons outlive a supervisor that crashed (`KillMode=process`), because the next one adopts them. If there will be
//! no next one, they are ended here, so that nothing is left after `systemctl stop`.

use std::io;

use wk_config::Env;
use wk_types::Exit;

use crate::config::ConfigSource;
use crate::error::ServiceError;
use crate::node_dirs::{NodeDirs, NodeDirsError};
use crate::os::cgroup;
use crate::os::cgroup::Cgroups;
use crate::systemd::notify;
use crate::takeover::drain;
use crate::takeover::last_config;
use crate::takeover::stray_processes::{StopSpeed, WaitPolicy};

/// Decision about daemons that are still running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReapDecision {
    /// End them, because the unit stays down.
    Terminate,
    /// Leave them, because the next supervisor adopts them or another one owns them.
    LeaveRunning,
}

/// Decides by the result that systemd reports for the supervisor. Source: systemd.exec(5), `$SERVICE_RESULT`.
pub fn decide(result: &str, status: &str) -> ReapDecision {
    let code = status.parse::<u8>().unwrap_or(0);
    match result {
        // After all of these, Restart=on-failure starts the supervisor again.
        "signal" | "core-dump" | "watchdog" | "oom-kill" => ReapDecision::LeaveRunning,
        // After errors such as an invalid configuration, it is not started again (RestartPreventExitStatus=), so the
        // daemons would stay without a supervisor.
        "exit-code" if [Exit::Usage, Exit::Denied, Exit::BadConfig].map(Exit::code).contains(&code) => {
            ReapDecision::Terminate
        }
        // With exit code 75, the daemons belong to the supervisor that holds the lock. After other codes the supervisor
        // is started again.
        "exit-code" => ReapDecision::LeaveRunning,
        // After `success`, `timeout` and all other results, the unit stays down.
        _ => ReapDecision::Terminate,
    }
}

#[derive(Debug, Default)]
pub struct ReapResult {
    pub terminated: Vec<String>,
    /// Reason why the next supervisor cannot be started in the delegated group.
    pub cgroup_error: Option<io::Error>,
}

/// Prepares the control group for the next supervisor. Then ends leftover daemons if the variables of systemd demand
/// it.
///
/// # Errors
/// The configuration does not name a node, or its folders cannot be used. It is not an error if another supervisor
/// holds the node.
pub fn run(source: &ConfigSource, env: &Env) -> Result<ReapResult, ServiceError> {
    // Do this first and in any case. Otherwise systemd before 254 could not start the next supervisor.
    let cgroup_error = cgroup::disable_controllers().err();
    Ok(ReapResult { terminated: terminate_leftovers(source, env)?, cgroup_error })
}

fn terminate_leftovers(source: &ConfigSource, env: &Env) -> Result<Vec<String>, ServiceError> {
    // Without systemd, an operator runs this by hand to end the daemons.
    let result = env.get("SERVICE_RESULT").unwrap_or("success");
    if decide(result, env.get("EXIT_STATUS").unwrap_or_default()) == ReapDecision::LeaveRunning {
        return Ok(Vec::new());
    }
    let config = last_config::load(source, env)?;
    let node_dirs = match NodeDirs::open(&config.runtime_dir, &config.data_dir, &config.logs_dir) {
        Err(NodeDirsError::Locked { .. }) => return Ok(Vec::new()),
        opened => opened?,
    };
    let wait_policy = WaitPolicy {
        hard_timeouts: config.spec.hard_stop_timeouts(),
        speed: StopSpeed::Normal,
        on_progress: &|| notify::extend_timeout(env),
    };
    let mut terminated = drain::stop_node(node_dirs.runtime_dir(), Some(&config.logs_dir), &wait_policy)?;
    for (name, leaf) in Cgroups::existing_leaves(&config.cgroup) {
        if leaf
            .kill_and_remove()
            .map_err(|source| ServiceError::Io { context: format!("empty the control group of {name}"), source })?
        {
            terminated.push(format!("the control group of {name}"));
        }
    }
    Ok(terminated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemons_survive_only_if_a_supervisor_follows() {
        for (result, status) in [("success", "0"), ("timeout", "KILL"), ("exit-code", "78"), ("start-limit-hit", "")] {
            assert_eq!(decide(result, status), ReapDecision::Terminate, "{result} {status}");
        }
        for (result, status) in
            [("signal", "KILL"), ("watchdog", "ABRT"), ("core-dump", "SEGV"), ("exit-code", "75"), ("exit-code", "70")]
        {
            assert_eq!(decide(result, status), ReapDecision::LeaveRunning, "{result} {status}");
        }
    }
}
