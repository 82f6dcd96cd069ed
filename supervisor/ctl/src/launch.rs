//! `wkctl start` for a node without a systemd unit: launches its supervisor if none runs (`docs/operate/tasks.md`).

mod detached;
mod selection;

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Instant;

use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{OpOptions, OutputFormat};
use crate::client::{Client, RESPONSE_TIMEOUT};
use crate::failure::Failure;
use crate::installation::{self, CONFIG_PATH, RUNTIME_BASE};
use crate::ops::{self, Operation};
use crate::start_record::{NodePaths, StartRecord};
use crate::{discovery, json};
use selection::Selection;

/// Starts the whole node. `None`: the command is for a supervisor that is found as usual, or for systemd.
pub(crate) async fn run(
    paths: NodePaths,
    node: Option<u16>,
    op_options: &OpOptions,
    output: OutputFormat,
    env: &Env,
) -> Result<Option<Exit>, Failure> {
    let Some(selection) = select(&paths, node, env)? else { return Ok(None) };
    let dir = &selection.record.runtime_dir;
    if discovery::has_supervisor(dir) {
        let mut client = discovery::dial(dir, RESPONSE_TIMEOUT).await?;
        ensure_same_settings(&mut client, &selection).await?;
        return ops::run(client, Operation::Start(op_options.to_request()), op_options, output).await.map(Some);
    }
    selection.notes.iter().for_each(|note| json::print_progress(output, note));
    if op_options.dry_run {
        let plan = format!("would run in the background: {}", selection::command_line(&selection.record));
        return json::print_success(output, &plan).map(Some);
    }
    let started_at = Instant::now();
    detached::start(&selection.record, op_options, output).await?;
    if !discovery::find_node_dir(paths.runtime.as_deref(), node, env).is_ok_and(|found| found == *dir) {
        json::print_progress(output, &format!("other commands for this node need --runtime {}", dir.display()));
    }
    finish(dir, &op_options.remaining_since(started_at), output).await.map(Some)
}

fn select(paths: &NodePaths, node: Option<u16>, env: &Env) -> Result<Option<Selection>, Failure> {
    let runtime = paths.runtime.as_deref();
    let has_unit = installation::is_installed() && runtime.is_none_or(|dir| dir.starts_with(RUNTIME_BASE));
    let has_node_id = |dir: &Path| node.is_none_or(|id| discovery::has_node_id(dir, id));
    if paths.config.is_some() || paths.data.is_some() {
        if has_unit {
            let text = format!(
                "systemd runs the node of this machine, with {CONFIG_PATH}: leave out --config and --data, or give a \
                 second node its own --runtime"
            );
            return Err(Failure::new(Exit::Usage, text));
        }
        ensure_readable_twice(paths.config.as_deref())?;
        // The options replace a damaged record.
        let last = read_last_start(env).unwrap_or_default();
        let selection = Selection::from_options(paths.clone(), last.as_ref(), env)?;
        if !has_node_id(&selection.record.runtime_dir) {
            return Err(Failure::new(Exit::Usage, "--node differs from cluster.nodeId in the configuration"));
        }
        return Ok(Some(selection));
    }
    if has_unit || discovery::may_have_supervisor(runtime, node, env) {
        return Ok(None);
    }
    let is_selected = |dir: &Path| has_node_id(dir) && runtime.is_none_or(|r| dir == r || dir.parent() == Some(r));
    match read_last_start(env)? {
        Some(last) if is_selected(&last.runtime_dir) => {
            ensure_readable_twice(last.paths.config.as_deref())?;
            Selection::from_last_start(&last, env).map(Some)
        }
        None if runtime.is_none() && node.is_none() => Selection::for_new_node(env).map(Some),
        _ => Err(selection::unknown_last_start("none is recorded for this --runtime or --node")),
    }
}

fn read_last_start(env: &Env) -> Result<Option<StartRecord>, Failure> {
    let path = StartRecord::path(env).ok_or_else(|| selection::unknown_last_start("HOME is not set"))?;
    StartRecord::read(&path).map_err(|err| selection::unknown_last_start(&format!("{}: {err}", path.display())))
}

/// Refuses a pipe or standard input. The supervisor would find them empty, and start with the defaults.
fn ensure_readable_twice(config: Option<&Path>) -> Result<(), Failure> {
    let is_stream = |path: &&Path| {
        ["/dev/stdin", "/dev/fd", "/proc/self"].iter().any(|prefix| path.starts_with(prefix))
            || path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo())
    };
    match config.filter(is_stream) {
        Some(path) => {
            Err(Failure::new(Exit::Usage, format!("--config needs a file, but {} is a stream", path.display())))
        }
        None => Ok(()),
    }
}

async fn ensure_same_settings(client: &mut Client, selection: &Selection) -> Result<(), Failure> {
    let status = client.status(pb::StatusRequest::default()).await?.into_inner();
    if status.config_hash == selection.config_hash {
        return Ok(());
    }
    let file = status.config_file.as_deref().filter(|file| !file.is_empty()).unwrap_or("none");
    let text = format!(
        "a supervisor already runs this node with other settings (file: {file}; data: {})\n  keep them: wkctl \
         start\n  read its file again: wkctl reload --apply\n  replace them: wkctl stop --supervisor, then repeat this \
         command",
        status.data_dir
    );
    Err(Failure::new(Exit::Temporary, text))
}

/// Completes the command with the new supervisor.
async fn finish(dir: &Path, op_options: &OpOptions, output: OutputFormat) -> Result<Exit, Failure> {
    let mut client = discovery::dial(dir, RESPONSE_TIMEOUT).await?;
    let ops = client.ops(pb::OpsRequest {}).await?.into_inner().ops;
    let operation = match ops.iter().filter(|op| op.kind == "start").map(|op| op.op).max() {
        Some(_) if output == OutputFormat::Table => return Ok(Exit::Success),
        // Programs get the same events as from any other start.
        Some(id) => Operation::Wait(id),
        // It has adopted the daemons of a killed supervisor. Some of them may be stopped.
        None => Operation::Start(op_options.to_request()),
    };
    ops::run(client, operation, op_options, output).await
}
