//! `wksupervisor reap`, which systemd runs after the supervisor has ended (`ExecStopPost=`).
//!
//! Daemons outlive a supervisor that crashed (`KillMode=process`), because the next one adopts them. If there will be no next one, they are
//! ended here, so that nothing is left after `systemctl stop`.

use std::io;

use wk_config::Env;
use wk_types::Exit;

use crate::config::Source;
use crate::engine::cgroup::{self, Cgroups};
use crate::runtime::{Runtime, RuntimeError};
use crate::service::ServiceError;
use crate::systemd::notify;
use crate::takeover::adopt;
use crate::takeover::last_config;
use crate::takeover::stray_processes::Patience;

/// Decision about daemons that are still running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// End them, because the unit stays down.
    End,
    /// Leave them, because the next supervisor adopts them or another one owns them.
    Leave,
}

/// Decides by the result that systemd reports for the supervisor. Source: systemd.exec(5), `$SERVICE_RESULT`.
pub fn verdict(result: &str, status: &str) -> Verdict {
    let code = status.parse::<u8>().unwrap_or(0);
    match result {
        // After all of these, Restart=on-failure starts the supervisor again.
        "signal" | "core-dump" | "watchdog" | "oom-kill" => Verdict::Leave,
        // After errors such as an invalid configuration, it is not started again (RestartPreventExitStatus=), so the daemons would stay
        // without a supervisor.
        "exit-code" if [Exit::Usage, Exit::Denied, Exit::BadConfig].map(Exit::code).contains(&code) => Verdict::End,
        // With exit code 75, the daemons belong to the supervisor that holds the lock. After other codes the supervisor is started again.
        "exit-code" => Verdict::Leave,
        // After `success`, `timeout` and all other results, the unit stays down.
        _ => Verdict::End,
    }
}

#[derive(Debug, Default)]
pub struct Reaped {
    pub ended: Vec<String>,
    /// Reason why the next supervisor cannot be started in the delegated group.
    pub blocked: Option<io::Error>,
}

/// Prepares the control group for the next supervisor. Then ends leftover daemons if the variables of systemd demand it.
///
/// # Errors
/// The configuration does not name a node, or its folders cannot be used. It is not an error if another supervisor holds the node.
pub fn run(source: &Source, env: &Env) -> Result<Reaped, ServiceError> {
    // Do this first and in any case. Otherwise systemd before 254 could not start the next supervisor.
    let blocked = cgroup::take_back().err();
    Ok(Reaped { ended: end(source, env)?, blocked })
}

fn end(source: &Source, env: &Env) -> Result<Vec<String>, ServiceError> {
    // Without systemd, an operator runs this by hand to end the daemons.
    let result = env.get("SERVICE_RESULT").unwrap_or("success");
    if verdict(result, env.get("EXIT_STATUS").unwrap_or_default()) == Verdict::Leave {
        return Ok(Vec::new());
    }
    let config = last_config::load(source, env)?;
    let runtime = match Runtime::open(&config.runtime_dir, &config.data_dir, &config.logs_dir) {
        Err(RuntimeError::Held { .. }) => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut ended = adopt::end_stray(runtime.dir(), &Patience { hard: config.spec.hard_stops(), working: &|| notify::more_time(env) });
    for (name, leaf) in Cgroups::left(&config.cgroup) {
        if leaf.empty().map_err(|source| ServiceError::Io { what: format!("empty the control group of {name}"), source })? {
            ended.push(format!("the control group of {name}"));
        }
    }
    runtime.clean(&[])?;
    last_config::forget(runtime.dir()).map_err(|source| ServiceError::Io { what: "remove the kept configuration".into(), source })?;
    Ok(ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemons_are_left_only_to_a_next_supervisor() {
        for (result, status) in [("success", "0"), ("timeout", "KILL"), ("exit-code", "78"), ("start-limit-hit", "")] {
            assert_eq!(verdict(result, status), Verdict::End, "{result} {status}");
        }
        for (result, status) in [("signal", "KILL"), ("watchdog", "ABRT"), ("core-dump", "SEGV"), ("exit-code", "75"), ("exit-code", "70")]
        {
            assert_eq!(verdict(result, status), Verdict::Leave, "{result} {status}");
        }
    }
}
