//! Runs the commands of `wkctl`. Each declares what it needs of the node, and the state of the node decides who carries
//! it out.

use std::io::{self, Write};
use std::path::Path;

use clap::CommandFactory;
use wk_config::Env;
use wk_os::clock::millis;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{
    AlertCommand, Cli, Command, ConversationsCommand, ManagerCommand, OpCommand, OpOptions, OutputFormat,
    PluginCommand, WebhookCommand, help,
};
use crate::client::{self, Client, RESPONSE_TIMEOUT};
use crate::config_loading::ConfigSource;
use crate::discovery::{self, NodeSelector, NodeState};
use crate::failure::{self, Failure};
use crate::ops::Operation;
use crate::status_extras::StatusExtras;
use crate::{
    alerts, analyze, backup, caller_variables, check, complete, conversations, events, graph, import, json, launch,
    locks, log_dir, logs, manager, nodes, ops, plugins, reexec, restore, scale, settings, status, supervisor_unit,
    systemd, unsupervised, verify, webhooks, why,
};

/// Runs one command. Returns an exit code of the table in `docs/reference/wkctl.md`.
pub fn main(env: &Env) -> u8 {
    let cli = help::parse(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| error.exit());
    let output = cli.output;
    let result = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Failure::from)
        .and_then(|runtime| runtime.block_on(run(cli, env)));
    match result {
        Ok(exit) => exit.code(),
        // The reader, such as `head`, has closed the pipe, which is not an error.
        Err(failure) if failure.is_broken_pipe => Exit::Success.code(),
        Err(failure) => {
            let value = serde_json::json!({ "code": failure.code, "error": failure.message });
            let text = format!("wkctl: {failure}");
            // The error is ignored: it means that standard error is closed.
            writeln!(io::stderr(), "{}", json::render_line(output, &value, &text, &text)).ok();
            failure.code
        }
    }
}

/// The part of a node that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// It works on files, or its options name the node.
    Nothing,
    /// Daemons that answer. The command looks for them at each connection, because it may run for days.
    Daemons,
    /// Whatever runs the daemons: the supervisor, or systemd.
    Supervisor,
    /// Daemons that run, with or without a supervisor.
    Processes,
    /// The logs and events of the last run.
    Logs,
    /// The sources of the configuration.
    Configuration,
    /// Any node that can be started.
    Start,
}

fn need_of(command: &Command) -> Need {
    match command {
        Command::Start { config: Some(_), .. }
        | Command::Start { data: Some(_), .. }
        | Command::Quiesce
        | Command::Complete { .. }
        | Command::Completion { .. }
        | Command::Man { .. }
        | Command::Restore(_)
        | Command::Salvage(_) => Need::Nothing,
        Command::Conversations { .. }
        | Command::Nodes { .. }
        | Command::Backup(_)
        | Command::Verify(_)
        | Command::Import(_)
        | Command::Locks
        | Command::Plugins
        | Command::Plugin { .. }
        | Command::Webhooks
        | Command::Webhook { .. }
        | Command::Alerts
        | Command::Alert { .. }
        | Command::Manager { .. } => Need::Daemons,
        Command::Start { names, no_rollback: false, keep_going: false, .. } if names.is_empty() => Need::Start,
        Command::Stop { names, .. } if names.is_empty() => Need::Processes,
        Command::Status { alive: false, .. } => Need::Processes,
        Command::Why { .. } | Command::Events { .. } | Command::Logs { .. } => Need::Logs,
        Command::Check(_) => Need::Configuration,
        Command::Status { .. }
        | Command::Top
        | Command::Start { .. }
        | Command::Stop { .. }
        | Command::Restart { .. }
        | Command::Roll { .. }
        | Command::Scale { .. }
        | Command::Analyze { .. }
        | Command::Graph { .. }
        | Command::Reload { .. }
        | Command::Config { .. }
        | Command::Hold { .. }
        | Command::Unhold { .. }
        | Command::Reset { .. }
        | Command::Signal { .. }
        | Command::Op { .. }
        | Command::Reexec
        | Command::Metrics => Need::Supervisor,
    }
}

async fn run(cli: Cli, env: &Env) -> Result<Exit, Failure> {
    let Cli { mut runtime, node: id, output, command } = cli;
    match &command {
        Command::Reload { pid: Some(pid), .. } => runtime = runtime.or_else(|| discovery::runtime_dir_of_pid(*pid)),
        Command::Stop { names, supervisor: true, .. } if !names.is_empty() => {
            return Err(Failure::new(Exit::Usage, "--supervisor stops everything, so it takes no names"));
        }
        _ => {}
    }
    let node = NodeSelector { runtime: runtime.as_deref(), id, env };
    let need = need_of(&command);
    let state = match need {
        Need::Nothing => return Box::pin(run_without_node(command, node, output)).await,
        Need::Daemons => return Box::pin(run_daemon_command(command, node, output)).await,
        _ => node.find()?,
    };
    caller_variables::warn_if_ignored(&command, node, &state, output);
    if let Command::Stop { names, .. } = &command {
        Box::pin(nodes::quorum_warning::before_stop(node, names, output)).await;
    }
    match (need, &state) {
        (_, NodeState::Inaccessible { .. }) => Err(node.failure(&state)),
        (_, NodeState::Supervised { dir }) => Box::pin(run_with_supervisor(command, node, dir, output)).await,
        (Need::Configuration, _) => check::run_without_supervisor(&command, node, &state, output).await,
        (_, NodeState::Units { .. }) => systemd::run(command, output, env).await,
        (Need::Start, _) => Box::pin(launch::start_without_options(&command, node, &state, output)).await,
        (Need::Processes | Need::Logs, NodeState::Unsupervised { dir, daemons }) => {
            unsupervised::run(command, dir, daemons, output, env).await
        }
        (Need::Logs, NodeState::Stopped { logs_dir }) => {
            for note in node.other_nodes() {
                json::print_warning(output, &note);
            }
            log_dir::run(command, logs_dir, output, env).await
        }
        _ => Err(node.failure(&state)),
    }
}

async fn run_without_node(command: Command, node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    match command {
        Command::Start { config, data, op_options, .. } => {
            let source = ConfigSource::new(config.as_deref(), data.as_deref(), node.runtime);
            launch::start_with_options(source, node, &op_options, output).await
        }
        Command::Quiesce => systemd::quiesce::run(node.runtime, node.env).await,
        Command::Complete { breaks, line } => complete::run(&line, breaks.as_deref(), node.env).await,
        Command::Completion { shell } => {
            write!(io::stdout(), "{}", complete::script(shell))?;
            Ok(Exit::Success)
        }
        Command::Man { dir } => write_man_pages(&Cli::command(), &dir),
        Command::Restore(args) => restore::run(&args, node.runtime, output, node.env).await,
        Command::Salvage(args) => restore::salvage::run(&args, node.runtime, output, node.env),
        _ => Err(Failure::misrouted()),
    }
}

async fn run_daemon_command(command: Command, node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    let paint = status::paint_for_stdout(node.env);
    match &command {
        Command::Conversations { command: ConversationsCommand::Rebuild } => conversations::rebuild(node, output).await,
        Command::Nodes { command } => nodes::run(command.as_ref(), node, output).await,
        Command::Backup(args) => backup::run(args, node, output).await,
        Command::Verify(args) => verify::run(args, node, output).await,
        Command::Import(args) => import::run(args, node, output).await,
        Command::Locks => locks::list(node, output).await,
        Command::Plugins | Command::Plugin { command: PluginCommand::List } => {
            plugins::list(plugins::connect(node).await?, output, paint).await
        }
        Command::Plugin { command } => match command.to_webhook_command() {
            Some(command) => webhooks::run(webhooks::connect_plugin_host(node).await?, &command, output).await,
            None => plugins::run(plugins::connect(node).await?, command, output).await,
        },
        Command::Webhooks | Command::Webhook { command: WebhookCommand::List } => {
            webhooks::list(webhooks::connect(node).await?, output, paint).await
        }
        Command::Webhook { command } => webhooks::run(webhooks::connect(node).await?, command, output).await,
        Command::Alerts | Command::Alert { command: AlertCommand::List } => {
            alerts::list(alerts::connect(node).await?, output).await
        }
        Command::Alert { command: AlertCommand::Test { receiver } } => {
            alerts::test(alerts::connect(node).await?, receiver, output).await
        }
        Command::Manager { command: ManagerCommand::Password { stdin } } => {
            manager::set_password(node, *stdin, output).await
        }
        _ => Err(Failure::misrouted()),
    }
}

async fn run_with_supervisor(
    command: Command,
    node: NodeSelector<'_>,
    dir: &Path,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let need = need_of(&command);
    let mut notes = Vec::new();
    if need == Need::Start {
        launch::ensure_no_unread_file(dir, node)?;
        notes.extend(launch::other_nodes_than_running(dir, node));
    }
    if matches!(need, Need::Start | Need::Processes | Need::Logs) {
        notes.extend(node.unsupervised_neighbours());
    }
    if matches!(command, Command::Start { .. } | Command::Restart { .. } | Command::Roll { .. }) {
        notes.extend(settings::describe_unloaded_changes(dir).await);
    }
    for note in notes {
        json::print_warning(output, &note);
    }
    let result = match command {
        Command::Reexec => reexec::run(dir, output).await,
        Command::Check(args) => check::run_in_supervisor(dir, args, output).await,
        command => {
            run_supervisor_command(client::dial(dir, RESPONSE_TIMEOUT).await?, command, dir, output, node.env).await
        }
    };
    result.map_err(
        |error| if error.is_unresponsive { failure::unresponsive_supervisor(dir, &error.message) } else { error },
    )
}

/// Commands for the supervisor. `dir`: runtime folder of its node.
async fn run_supervisor_command(
    mut client: Client,
    command: Command,
    dir: &Path,
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    let paint = status::paint_for_stdout(env);
    match command {
        Command::Start { names, no_rollback, keep_going, op_options, .. } => {
            let request = pb::OpRequest { names, no_rollback, keep_going, ..op_options.to_request() };
            ops::run(client, Operation::Start(request), &op_options, output).await
        }
        Command::Stop { names, cascade, force_alone, fast, now, supervisor, op_options } => {
            let request = pb::OpRequest {
                names,
                cascade,
                force_alone,
                fast,
                now,
                supervisor_too: supervisor,
                ..op_options.to_request()
            };
            stop(client, request, &op_options, output, env).await
        }
        Command::Restart { names, cascade, fast, now, verbose, op_options } => {
            let request = pb::OpRequest { names, cascade, fast, now, ..op_options.to_request() };
            ops::run(client, Operation::Restart { request, verbose }, &op_options, output).await
        }
        Command::Roll { names, max_unavailable, surge, canary, min_ready, op_options } => {
            let min_ready_ms = millis(min_ready).max(1);
            let max_unavailable = max_unavailable.unwrap_or(0);
            let request =
                pb::OpRequest { names, max_unavailable, surge, canary, min_ready_ms, ..op_options.to_request() };
            ops::run(client, Operation::Roll(request), &op_options, output).await
        }
        Command::Scale { pools, op_options } => scale::run(client, &pools, &op_options, output).await,
        Command::Op { command: OpCommand::Wait { id, timeout } } => {
            ops::run(client, Operation::Wait(id), &OpOptions { timeout, ..OpOptions::default() }, output).await
        }
        Command::Status { alive: true, .. } => status::check_alive(client).await,
        Command::Status { names, watch, deep, wide, .. } => {
            // The live view only shows processes.
            let extras = if watch || !names.is_empty() {
                StatusExtras::default()
            } else {
                StatusExtras::query(NodeSelector { runtime: Some(dir), id: None, env }).await
            };
            status::run(client, status::StatusOptions { names, watch, deep, wide, output, extras }, env).await
        }
        Command::Top => status::top(client, env).await,
        Command::Why { name } => why::run(client, name, output, paint).await,
        Command::Events { names, follow, since } => {
            let request = events::request(names, follow, since)?;
            events::print(client.events(request).await?.into_inner(), output, paint).await
        }
        Command::Logs { names, follow, lines, since, level } => {
            let query = logs::LogQuery { names, follow, lines, since_ms: since, level };
            logs::print(client.logs(query.to_request()).await?.into_inner(), &query, output).await
        }
        Command::Config { key } => settings::show(client, key.as_deref(), output).await,
        Command::Analyze { view } => analyze::run(client, view, output).await,
        Command::Graph { format, live } => {
            let graph = client.graph(pb::GraphRequest {}).await?.into_inner();
            let names = graph.nodes.iter().map(|n| n.daemon.as_str()).collect();
            json::print(output, &json::to_value(&graph), names, || graph::draw(&graph, format, live, paint))
        }
        Command::Reload { apply, dry_run, .. } => settings::reload(client, apply, dry_run, output).await,
        Command::Hold { names } => {
            print_reply(&client.hold(pb::HoldRequest { names, on: true }).await?.into_inner(), output)
        }
        Command::Unhold { names } => {
            print_reply(&client.hold(pb::HoldRequest { names, on: false }).await?.into_inner(), output)
        }
        Command::Reset { names } => print_reply(&client.reset(pb::NamesRequest { names }).await?.into_inner(), output),
        Command::Signal { name, signal } => print_reply(
            &client.signal(pb::SignalRequest { names: vec![name], signal, back_after_ms: None }).await?.into_inner(),
            output,
        ),
        Command::Op { command: OpCommand::Cancel { id } } => {
            print_reply(&client.cancel_op(pb::OpId { op: id }).await?.into_inner(), output)
        }
        Command::Op { .. } => ops::list(client, output).await,
        Command::Metrics => {
            let page = client.metrics(pb::MetricsRequest::default()).await?.into_inner().text;
            io::stdout().write_all(page.as_bytes())?;
            Ok(Exit::Success)
        }
        _ => Err(Failure::misrouted()),
    }
}

async fn stop(
    mut client: Client,
    request: pb::OpRequest,
    op_options: &OpOptions,
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    if !request.names.is_empty() || op_options.dry_run {
        return ops::run(client, Operation::Stop(request), op_options, output).await;
    }
    let supervisor_pid = client.hello(pb::HelloRequest::default()).await?.into_inner().pid;
    let stops_supervisor = request.supervisor_too;
    let exit = ops::run(client, Operation::Stop(request), op_options, output).await?;
    if stops_supervisor {
        supervisor_unit::wait_for_exit(supervisor_pid, env).await;
    } else if output == OutputFormat::Table {
        writeln!(io::stdout(), "{}", supervisor_unit::advice_after_stop(supervisor_pid))?;
    }
    Ok(exit)
}

fn print_reply(reply: &pb::CommandReply, output: OutputFormat) -> Result<Exit, Failure> {
    if reply.code != 0 {
        return Err(Failure::with_code(reply.code, reply.message.clone()));
    }
    json::print_success(output, &reply.message)
}

/// Writes the manual pages of a command and its subcommands.
fn write_man_pages(command: &clap::Command, dir: &Path) -> Result<Exit, Failure> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(command.clone(), dir)?;
    Ok(Exit::Success)
}
