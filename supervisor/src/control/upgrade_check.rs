//! Checks whether the installed cluster program can read the data of this node. The running cluster daemon is only
//! ended after this check: an older program would refuse newer data, and the node could store nothing.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use wk_proto::cluster::v1::NodesRequest;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_types::{Daemon, Exit, features};

use super::responses::is_selected;
use crate::config::Config;
use crate::limits::CALL_TIMEOUT;
use crate::observe::sampler::has_binary_changed;
use crate::observe::snapshot::Snapshot;
use crate::process_table::{CommandRefusal, OpKind, State};

/// Timeout for a program that prints its features.
const PROGRAM_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Refuses an operation that would replace the running cluster daemon by a program that cannot read its data.
pub(super) async fn check_data_compat(
    config: &Config,
    snapshot: &Snapshot,
    op_kind: OpKind,
    patterns: &[String],
) -> Result<(), CommandRefusal> {
    let mut running = snapshot.instances.iter().filter(|i| i.name.daemon == Daemon::Cluster && i.state == State::Ready);
    let Some(cluster) =
        running.find(|i| matches!(op_kind, OpKind::Roll | OpKind::Restart) && is_selected(patterns, i.name))
    else {
        return Ok(());
    };
    let program = config.program_path(Daemon::Cluster);
    if !has_binary_changed(cluster.pid, &program) {
        return Ok(());
    }
    // The operation itself will report a program that does not run at all.
    let Some(supported) = program_feature_level(&program).await else { return Ok(()) };
    match data_feature_level(config.socket_paths(cluster.name, cluster.generation).1).await {
        Some(used) if supported < used => {
            let text = format!(
                "{} cannot read the data of this node: it knows features up to {supported}, and the data use \
                 {used}. Nothing was stopped. Install the newer programs again; to downgrade, restore a backup \
                 from before the upgrade",
                program.display()
            );
            Err(CommandRefusal::new(Exit::Usage, text))
        }
        _ => Ok(()),
    }
}

/// Feature level that the data uses. `None`: the daemon is of an earlier release, which does not report it.
async fn data_feature_level(link_socket: PathBuf) -> Option<u32> {
    let mut cluster = NodesClient::new(wk_rpc::dial_lazy(link_socket));
    let reply = timeout(CALL_TIMEOUT, cluster.list(NodesRequest {})).await.ok()?.ok()?;
    Some(reply.into_inner().features)
}

/// Highest feature level that a program supports. `None`: the program cannot be run.
async fn program_feature_level(program: &Path) -> Option<u32> {
    match query_program(program, "--features").await {
        Some(text) => text.trim().parse().ok(),
        // COMPAT: programs that do not know `--features` yet.
        None if query_program(program, "--version").await?.contains(" 0.1.") => Some(features::LEVEL_RETENTION),
        None => Some(features::LEVEL_MULTI_NODE),
    }
}

async fn query_program(program: &Path, flag: &str) -> Option<String> {
    let output =
        timeout(PROGRAM_QUERY_TIMEOUT, Command::new(program).arg(flag).env_clear().kill_on_drop(true).output())
            .await
            .ok()?
            .ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}
