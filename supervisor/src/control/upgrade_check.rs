//! Checks the installed programs before an operation ends the running ones. This happens on the control thread, before
//! the engine gets the request. See `docs/internals/supervisor.md` §8.

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures_util::future::join;
use tokio::time::timeout;
use tonic::Status;
use wk_proto::cluster::v1::NodesRequest;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_types::{Daemon, Exit, features};

use super::program_trial::ProgramTrial;
use super::responses::is_selected;
use super::state::ControlState;
use crate::check;
use crate::config::Config;
use crate::limits::CALL_TIMEOUT;
use crate::observe::sampler::has_binary_changed;
use crate::observe::snapshot::Snapshot;
use crate::os::trial::TrialError;
use crate::process_table::{CommandRefusal, OpKind, Request, State};
use crate::roles::Actor;

/// Checks the programs that a request would start. The outer error: the check could not be made.
pub(super) async fn check_request(
    state: &ControlState,
    request: &Request,
    actor: &Actor,
) -> Result<Result<(), CommandRefusal>, Status> {
    let names = &request.params.names;
    match request.kind {
        // A restart has no trial, so that an operator can start a program that a roll refuses.
        OpKind::Restart => Ok(check_data_compat(&state.config, &state.latest_snapshot(), names).await),
        OpKind::Roll => {
            let key = request.params.idempotency_key.clone();
            let (config, is_retry) = state.call_engine(move |engine| (engine.config(), engine.knows_key(&key))).await?;
            // A retry gets the result of its operation, whatever is installed by now.
            if is_retry {
                return Ok(Ok(()));
            }
            check_roll(state, &config, names, actor).await
        }
        OpKind::Start | OpKind::Stop | OpKind::Scale(..) => Ok(Ok(())),
    }
}

/// Checks the installed programs that `reload --apply` would start, with the new configuration. A daemon that keeps its
/// fallback is left out. The reload itself reports a configuration that is invalid.
pub(super) async fn check_reload(state: &ControlState, actor: &Actor) -> Result<Result<(), CommandRefusal>, Status> {
    let running = state.call_engine(|engine| engine.config()).await?;
    let Ok(loaded) = check::reload(&running) else { return Ok(Ok(())) };
    let Some((config, names)) = state.call_engine(move |engine| engine.preview_reload(loaded)).await? else {
        return Ok(Ok(()));
    };
    let result = check_roll(state, &config, &names, actor).await?;
    Ok(result
        .map_err(|refusal| CommandRefusal::new(refusal.exit, format!("{refusal}. The old configuration stays in use"))))
}

async fn check_roll(
    state: &ControlState,
    config: &Config,
    patterns: &[String],
    actor: &Actor,
) -> Result<Result<(), CommandRefusal>, Status> {
    let snapshot = state.latest_snapshot();
    // Unchanged programs are tried too, because their libraries, their mode or the configuration may have changed.
    let replaced = snapshot.instances.iter().filter(|i| i.wanted && !i.on_hold && is_selected(patterns, i.name));
    let daemons: BTreeSet<Daemon> = replaced.map(|instance| instance.name.daemon).collect();
    if daemons.is_empty() {
        return Ok(Ok(()));
    }
    let _permit = state.forwarder.permit(actor)?;
    let trial = ProgramTrial::begin(config);
    let (data, programs) = join(check_data_compat(config, &snapshot, patterns), trial.check(&daemons, &snapshot)).await;
    Ok(data.and(programs).inspect_err(|refusal| tracing::warn!(%refusal, "program refused for a roll")))
}

/// Refuses to replace the running cluster daemon by a program that cannot read its data. The node could store nothing.
pub(super) async fn check_data_compat(
    config: &Config,
    snapshot: &Snapshot,
    patterns: &[String],
) -> Result<(), CommandRefusal> {
    let mut running = snapshot.instances.iter().filter(|i| i.name.daemon == Daemon::Cluster && i.state == State::Ready);
    let Some(cluster) = running.find(|i| is_selected(patterns, i.name)) else { return Ok(()) };
    let program = config.program_path(Daemon::Cluster);
    if !has_binary_changed(cluster.pid, &program) {
        return Ok(());
    }
    // The trial or the operation will report a program that does not run at all.
    let Some(supported) = program_feature_level(config).await else { return Ok(()) };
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
async fn program_feature_level(config: &Config) -> Option<u32> {
    let trial = ProgramTrial::begin(config);
    match trial.query(Daemon::Cluster, "--features").await {
        Ok(text) => text.trim().parse().ok(),
        // COMPAT: programs that do not know `--features` yet.
        Err(TrialError::Failed { .. }) => {
            let version = trial.query(Daemon::Cluster, "--version").await.ok()?;
            Some(if version.contains(" 0.1.") { features::LEVEL_RETENTION } else { features::LEVEL_MULTI_NODE })
        }
        Err(_) => None,
    }
}
