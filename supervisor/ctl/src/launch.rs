//! `wkctl start` for the whole node, where no supervisor may run yet (`docs/operate/tasks.md`).

mod detached;
mod selection;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{Command, OpOptions, OutputFormat};
use crate::client::{self, Client, RESPONSE_TIMEOUT};
use crate::config_file::{ConfigFile, Place};
use crate::config_loading::ConfigSource;
use crate::discovery::{self, NodeSelector, NodeState, describe_daemons};
use crate::failure::Failure;
use crate::installation::{CONFIG_PATH, SUPERVISOR_UNIT};
use crate::ops::{self, Operation};
use crate::programs::{ProgramLocation, invoked_path};
use crate::saved_config::{ConfigOrigin, NodeDirs, SavedConfig};
use crate::start_record::{RecordDir, StartRecord};
use crate::{json, supervisor_unit};
use selection::Selection;

/// Starts the node that `--config` and `--data` name.
pub(crate) async fn start_with_options(
    source: ConfigSource,
    node: NodeSelector<'_>,
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    if node.is_for_installation() {
        let text = format!(
            "systemd runs the node of this machine, with {CONFIG_PATH}: leave out --config and --data, or give a \
             second node its own --runtime"
        );
        return Err(Failure::new(Exit::Usage, text));
    }
    let is_named = source.file.is_some();
    let source = source.for_start(node.env)?;
    if !is_named && let Some(file) = &source.file {
        json::print_progress(output, &format!("using the configuration file {}", file.display()));
    }
    ensure_readable_twice(source.file.as_deref())?;
    // The options replace a damaged record.
    let starts = read_starts(node.env).unwrap_or_default();
    let mut selection = Selection::from_options(source, starts.first(), node.env)?;
    let record = &mut selection.record;
    if !node.has_id(&record.runtime_dir) {
        return Err(Failure::new(Exit::Usage, "--node differs from cluster.nodeId in the configuration"));
    }
    let origin = ConfigOrigin::new(&record.paths, node.env);
    let running =
        SavedConfig::find_running(&origin, Some(NodeDirs { runtime: &record.runtime_dir, data: &record.data_dir }));
    if let Some((dir, _)) = &running {
        record.runtime_dir.clone_from(dir);
    }
    let state = NodeSelector { runtime: Some(&record.runtime_dir), id: None, ..node }.find()?;
    ensure_adoptable(&state)?;
    match (state, running) {
        (NodeState::Supervised { dir }, _) => {
            let mut client = client::dial(&dir, RESPONSE_TIMEOUT).await?;
            ensure_same_settings(&mut client, &selection).await?;
            ops::run(client, Operation::Start(op_options.to_request()), op_options, output).await
        }
        (_, Some((dir, saved))) if !saved.origin.has_same_paths(&origin) && !saved.has_data_dir(&record.data_dir) => {
            let data = saved.settings().map(|settings| settings.data_path()).unwrap_or_default();
            let text = format!(
                "daemons of another node run without a supervisor in {} (data: {})\n  keep them: wkctl start\n  \
                 replace them: wkctl stop, then repeat this command",
                dir.display(),
                data.display()
            );
            Err(Failure::new(Exit::Temporary, text))
        }
        _ => launch(&selection, node, op_options, output).await,
    }
}

/// Starts the installed unit or the file in the working folder, or repeats the start of a node that has no supervisor.
pub(crate) async fn start_without_options(
    command: &Command,
    node: NodeSelector<'_>,
    state: &NodeState,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let Command::Start { op_options, .. } = command else { return Err(Failure::misrouted()) };
    if node.is_for_installation() {
        if !supervisor_unit::is_selected(node) {
            return Err(node.failure(state));
        }
        return start_unit(node, op_options, output).await;
    }
    ensure_adoptable(state)?;
    let starts = read_starts(node.env)?;
    let is_adoption = matches!(state, NodeState::Unsupervised { .. });
    let last = if is_adoption {
        record_of(node, state)
    } else {
        starts.iter().find(|start| node.selects(&start.runtime_dir)).cloned()
    };
    if !is_adoption && new_file(last.as_ref(), node)?.is_some() {
        return start_with_options(ConfigSource::new(None, None, node.runtime), node, op_options, output).await;
    }
    let selection = match (last, state) {
        (Some(last), _) => {
            for note in selection::describe_other_nodes(&starts, &last.data_dir) {
                json::print_progress(output, &format!("warning: {note}"));
            }
            ensure_readable_twice(last.paths.file.as_deref())?;
            Selection::from_last_start(&last, is_adoption, node.env)?
        }
        (None, NodeState::Unsupervised { dir, .. }) => {
            let reason = format!("daemons of an unrecorded start run in {}; `wkctl stop` ends them", dir.display());
            return Err(selection::unknown_last_start(&reason));
        }
        (None, _) if node.runtime.is_none() && node.id.is_none() => {
            let mut selection = Selection::for_new_node(node.records().first(), node.env)?;
            selection.notes.extend(node.other_nodes().iter().map(|note| format!("warning: {note}")));
            selection
        }
        (None, _) => return Err(selection::unknown_last_start("none is recorded for this --runtime or --node")),
    };
    launch(&selection, node, op_options, output).await
}

/// The file with which a start without options begins anew. `None`: it repeats `last`, or has no file.
pub(crate) fn new_file(last: Option<&StartRecord>, node: NodeSelector<'_>) -> Result<Option<PathBuf>, Failure> {
    let last_file = last.and_then(|last| last.paths.file.as_deref());
    let found = match ConfigFile::find(&ConfigSource::new(None, None, node.runtime), node.env) {
        Ok(Some(found)) if matches!(found.place, Place::Named | Place::WorkingDir) => found,
        Err(err) if last_file.is_none() => return Err(err.into()),
        // A file that is refused does not matter to a node that has its own.
        _ => return Ok(None),
    };
    let Some(last_file) = last_file.filter(|file| file.is_file()) else { return Ok(Some(found.path)) };
    if fs::canonicalize(last_file).ok() == fs::canonicalize(&found.path).ok() {
        return Ok(None);
    }
    if found.place == Place::Named {
        return Ok(Some(found.path));
    }
    let text = format!(
        "this folder has {}, but the last start has read {}: choose one with --config",
        found.path.display(),
        last_file.display()
    );
    Err(Failure::new(Exit::BadConfig, text))
}

/// Refuses to start daemons under a supervisor that has no file, if a new supervisor would have one.
pub(crate) fn ensure_no_unread_file(dir: &Path, node: NodeSelector<'_>) -> Result<(), Failure> {
    if SavedConfig::read(dir).is_some_and(|saved| !saved.origin.has_file())
        && let Ok(Some(file)) = new_file(None, node)
    {
        let text = format!(
            "a supervisor already runs this node, and does not read {}\n  use that file: wkctl stop --supervisor, then \
             repeat this command\n  go on without it: run this command in another folder",
            file.display()
        );
        return Err(Failure::new(Exit::Temporary, text));
    }
    Ok(())
}

/// Refuses if daemons run that a new supervisor of this user could not adopt.
fn ensure_adoptable(state: &NodeState) -> Result<(), Failure> {
    let NodeState::Unsupervised { dir, daemons } = state else { return Ok(()) };
    if !discovery::is_own(dir) {
        return Err(Failure::new(Exit::Denied, format!("permission denied; {}", describe_daemons(dir, daemons))));
    }
    if discovery::lock_holder(dir).is_some() {
        return Err(Failure::new(Exit::Temporary, describe_daemons(dir, daemons)));
    }
    Ok(())
}

/// Why `wkctl start` would not repeat this start. `None`: it would.
pub(crate) fn refusal_of(record: &StartRecord, state: &NodeState, env: &Env) -> Option<String> {
    let is_adoption = matches!(state, NodeState::Unsupervised { .. });
    let failure = Selection::from_last_start(record, is_adoption, env).err()?;
    failure.message.lines().next().map(str::to_owned)
}

/// The recorded start of a node that has no supervisor. A start that has not succeeded counts only if no other has.
pub(crate) fn record_of(node: NodeSelector<'_>, state: &NodeState) -> Option<StartRecord> {
    let starts = read_starts(node.env).ok()?;
    let mut records = node.records();
    records.retain(|record| starts.is_empty() || starts.contains(record));
    if let NodeState::Unsupervised { dir, .. } = state {
        let saved = SavedConfig::read(dir);
        let has_same_data = |record: &StartRecord| saved.as_ref().is_none_or(|s| s.has_data_dir(&record.data_dir));
        records.retain(|record| record.runtime_dir == *dir && has_same_data(record));
    }
    records.into_iter().next()
}

/// Notes on the other nodes that this user has run, beside the one in this runtime folder.
pub(crate) fn other_nodes_than_running(dir: &Path, node: NodeSelector<'_>) -> Vec<String> {
    match SavedConfig::read(dir).and_then(|saved| saved.settings()) {
        Some(settings) if !node.is_for_installation() => {
            selection::describe_other_nodes(&read_starts(node.env).unwrap_or_default(), &settings.data_path())
        }
        _ => Vec::new(),
    }
}

/// A subcommand of the `wksupervisor` that is installed beside this program.
pub(crate) fn supervisor_command(subcommand: &str) -> Result<tokio::process::Command, Failure> {
    let program = ProgramLocation::SiblingOf(invoked_path()?.into()).path("wksupervisor");
    let mut command = tokio::process::Command::new(program);
    command.arg(subcommand).stdin(Stdio::null());
    Ok(command)
}

/// Gives the command the options, variables and working folder of a start.
pub(crate) fn apply_record(command: &mut tokio::process::Command, record: &StartRecord, caller_env: &Env) {
    let env = record.env(caller_env);
    command.args(record.paths.to_args()).envs(env.key_variables());
    if let Some(dir) = env.working_dir() {
        command.current_dir(dir);
    }
}

pub(crate) fn spawn_failure(err: io::Error) -> Failure {
    Failure::new(Exit::Unreachable, format!("cannot run wksupervisor: {err}; install it beside wkctl"))
}

async fn start_unit(node: NodeSelector<'_>, op_options: &OpOptions, output: OutputFormat) -> Result<Exit, Failure> {
    let started_at = Instant::now();
    let supervisor_pid = supervisor_unit::start(op_options).await?;
    if op_options.dry_run {
        return Ok(Exit::Success);
    }
    if output == OutputFormat::Table {
        writeln!(io::stdout(), "started {SUPERVISOR_UNIT}")?;
    }
    let runtime_dir = supervisor_pid.and_then(discovery::runtime_dir_of_pid);
    let node = NodeSelector { runtime: runtime_dir.as_deref().or(node.runtime), ..node };
    let state = node.find()?;
    let NodeState::Supervised { dir } = &state else { return Err(node.failure(&state)) };
    // Continue with a normal start, which waits for the optional daemons too.
    let op_options = op_options.remaining_since(started_at);
    let client = client::dial(dir, RESPONSE_TIMEOUT).await?;
    ops::run(client, Operation::Start(op_options.to_request()), &op_options, output).await
}

/// Runs a supervisor in the background, and waits until its node is ready.
async fn launch(
    selection: &Selection,
    node: NodeSelector<'_>,
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let Selection { record, notes, .. } = selection;
    for note in notes {
        json::print_progress(output, note);
    }
    if op_options.dry_run {
        let plan = format!("would run in the background: {}", record.command_line("wksupervisor run"));
        return json::print_success(output, &plan);
    }
    let started_at = Instant::now();
    detached::start(record, node.env, op_options, output).await?;
    let dir = &record.runtime_dir;
    if !node.find().is_ok_and(|state| state == NodeState::Supervised { dir: dir.clone() }) {
        json::print_progress(output, &format!("other commands for this node need --runtime {}", dir.display()));
    }
    finish(dir, &op_options.remaining_since(started_at), output).await
}

fn read_starts(env: &Env) -> Result<Vec<StartRecord>, Failure> {
    let dir = RecordDir::of_user(env).ok_or_else(|| selection::unknown_last_start("HOME is not set"))?;
    dir.starts().map_err(|err| selection::unknown_last_start(&format!("{}: {err}", dir.starts_path().display())))
}

/// Refuses a pipe or standard input. The supervisor would find them empty, and start with the defaults.
fn ensure_readable_twice(config: Option<&Path>) -> Result<(), Failure> {
    match config.filter(|path| is_stream(path)) {
        Some(path) => {
            Err(Failure::new(Exit::Usage, format!("--config needs a file, but {} is a stream", path.display())))
        }
        None => Ok(()),
    }
}

fn is_stream(path: &Path) -> bool {
    ["/dev/stdin", "/dev/fd", "/proc/self"].iter().any(|prefix| path.starts_with(prefix))
        || path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo())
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
    let mut client = client::dial(dir, RESPONSE_TIMEOUT).await?;
    let ops = client.ops(pb::OpsRequest {}).await?.into_inner().ops;
    let operation = match ops.iter().filter(|op| op.kind == "start" && op.names.is_empty()).map(|op| op.op).max() {
        Some(_) if output == OutputFormat::Table => return Ok(Exit::Success),
        // Programs get the same events as from any other start.
        Some(id) => Operation::Wait(id),
        // It continues the work of a killed supervisor, under which some daemons may have been stopped.
        None => Operation::Start(op_options.to_request()),
    };
    ops::run(client, operation, op_options, output).await
}
