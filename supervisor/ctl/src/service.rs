//! `wkctl start` and `wkctl stop` for the installed unit of the supervisor, `wukongim.service`.

use std::path::Path;
use std::time::{Duration, Instant};

use wk_config::Env;
use wk_types::Exit;

use crate::cli::Waiting;
use crate::failure::Failure;
use crate::installed::{self, CONFIG, RUNTIME_BASE, SUPERVISOR};
use crate::sets::{self, Set, Sets};
use crate::{find, systemctl};

/// Longest wait for a supervisor that has stopped its daemons and is exiting.
const EXITS_WITHIN: Duration = Duration::from_secs(5);
/// Pause between two checks during that wait.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Whether a start with these options is meant for the installed unit, and no supervisor runs.
pub(crate) fn needs_start(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> bool {
    let is_ours = |id: u16| installed::config().is_ok_and(|config| config.cluster.node_id == id);
    installed::is_installed()
        && runtime.is_none_or(|dir| dir == Path::new(RUNTIME_BASE))
        && node.is_none_or(is_ours)
        && find::node_dir(runtime, node, env).is_err_and(|failure| failure.code == Exit::Unreachable.code())
        && Sets::query().in_use() == Set::Service
}

/// Starts the unit, and waits until its required daemons are ready. Returns the pid of the supervisor.
pub(crate) async fn start(waiting: &Waiting) -> Result<Option<u32>, Failure> {
    if !waiting.dry_run {
        // Clear the start limit, which earlier failures may have used up. If this is refused, the start reports the reason.
        drop(systemctl::ask("systemctl", &["reset-failed", SUPERVISOR]));
    }
    let number = |property| systemctl::property(SUPERVISOR, property).ok()?.parse::<u32>().ok();
    match systemctl::run(&["start", SUPERVISOR], waiting, "journalctl -u wukongim -e").await {
        Err(failure) if failure.code == Exit::Incomplete.code() && number("ExecMainStatus") == Some(Exit::BadConfig.code().into()) => {
            Err(Failure::new(Exit::BadConfig, format!("the configuration is refused; `wksupervisor check --config {CONFIG}` says why")))
        }
        started => started.map(|()| number("MainPID")),
    }
}

/// Waits until the supervisor of the unit has exited, so that the next `wkctl start` starts the unit instead of calling this process.
pub(crate) async fn wait_for_exit(supervisor: u32) {
    let until = Instant::now() + EXITS_WITHIN;
    while sets::is_in_service(supervisor) && Instant::now() < until {
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Last line after a stop of all daemons that leaves the supervisor running.
pub(crate) fn after_stop(supervisor: u32) -> &'static str {
    if sets::is_in_service(supervisor) {
        "the supervisor still runs, so `systemctl start` does nothing: start the node with `wkctl start` or `systemctl restart wukongim`"
    } else {
        "the supervisor still runs: start the node with `wkctl start`"
    }
}
