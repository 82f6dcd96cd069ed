//! `wkctl start` and `wkctl stop` for the installed unit of the supervisor, `wukongim.service`.

use std::path::Path;
use std::time::{Duration, Instant};

use procfs::process::Process;
use wk_config::Env;
use wk_types::Exit;

use crate::cli::OpOptions;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::installation::{self, CONFIG_PATH, RUNTIME_BASE, SUPERVISOR_UNIT};
use crate::systemctl;
use crate::systemd_mode::{SystemdMode, UnitStates};

/// Longest wait for a supervisor that has stopped its daemons and is exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether the unit would start the node that the options select.
pub(crate) fn is_selected(node: NodeSelector<'_>) -> bool {
    node.runtime.is_none_or(|dir| dir == Path::new(RUNTIME_BASE))
        && node.id.is_none_or(is_installed_node)
        && UnitStates::query().effective_mode() == SystemdMode::Supervised
}

fn is_installed_node(id: u16) -> bool {
    installation::load_config().is_ok_and(|config| config.cluster.node_id.configured() == Some(id))
}

/// Starts the unit, and waits until its required daemons are ready. Returns the pid of the supervisor.
pub(crate) async fn start(op_options: &OpOptions) -> Result<Option<u32>, Failure> {
    if !op_options.dry_run {
        // Clear the start limit, which earlier failures may have used up. If this is refused, the start reports the
        // reason.
        drop(systemctl::capture_output("systemctl", &["reset-failed", SUPERVISOR_UNIT]));
    }
    match systemctl::run(&["start", SUPERVISOR_UNIT], op_options, "journalctl -u wukongim -e").await {
        Err(failure)
            if failure.code == Exit::Incomplete.code()
                && numeric_property("ExecMainStatus") == Some(Exit::BadConfig.code().into()) =>
        {
            Err(Failure::new(
                Exit::BadConfig,
                format!("the configuration is refused; `wksupervisor check --config {CONFIG_PATH}` says why"),
            ))
        }
        started => started.map(|()| numeric_property("MainPID")),
    }
}

fn numeric_property(property: &str) -> Option<u32> {
    systemctl::property(SUPERVISOR_UNIT, property).ok()?.parse::<u32>().ok()
}

/// Waits until the supervisor has exited, so that the next `wkctl start` starts another one instead of calling this
/// process. In a container it does not wait, because this command would be killed when the supervisor exits.
pub(crate) async fn wait_for_exit(supervisor_pid: u32, env: &Env) {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    let ends_container = supervisor_pid == 1 || installation::is_container(env);
    let is_running = || !ends_container && Process::new(supervisor_pid.cast_signed()).is_ok_and(|p| p.is_alive());
    while (is_running() || installation::is_in_supervisor_unit(supervisor_pid)) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Last line after a stop of all daemons that leaves the supervisor running.
pub(crate) fn advice_after_stop(supervisor_pid: u32) -> &'static str {
    if installation::is_in_supervisor_unit(supervisor_pid) {
        "the supervisor still runs, so `systemctl start` does nothing: start the node with `wkctl start` or `systemctl \
         restart wukongim`"
    } else {
        "the supervisor still runs: start the node with `wkctl start`"
    }
}
