//! Runs the commands of `wkctl`. Most of them call the supervisor on its control socket.

use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use clap::CommandFactory;
use wk_base::clock::{millis, unix_ms_u64};
use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{
    AlertCommand, Cli, Command, ConversationsCommand, ManagerCommand, OpCommand, OpOptions, OutputFormat,
    PluginCommand, WebhookCommand, help,
};
use crate::client::{Client, RESPONSE_TIMEOUT};
use crate::failure::{self, Failure};
use crate::installation::SUPERVISOR_UNIT;
use crate::ops::Operation;
use crate::start_record::NodePaths;
use crate::status_extras::StatusExtras;
use crate::{
    alerts, analyze, backup, complete, conversations, discovery, events, graph, import, json, launch, locks, logs,
    manager, nodes, ops, plugins, reexec, restore, scale, status, supervisor_unit, systemd, verify, webhooks, why,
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

async fn run(cli: Cli, env: &Env) -> Result<Exit, Failure> {
    let Cli { runtime: mut runtime_dir, node, output, command } = cli;
    if let Command::Reload { pid: Some(pid), .. } = command {
        runtime_dir = runtime_dir.or_else(|| discovery::runtime_dir_of_pid(pid));
    }
    match &command {
        Command::Quiesce => return systemd::quiesce::run(runtime_dir.as_deref(), env).await,
        Command::Complete { breaks, line } => return complete::run(line, breaks.as_deref(), env).await,
        Command::Completion { shell } => {
            write!(io::stdout(), "{}", complete::script(*shell))?;
            return Ok(Exit::Success);
        }
        Command::Man { dir } => return write_man_pages(&Cli::command(), dir),
        Command::Conversations { command: ConversationsCommand::Rebuild } => {
            return conversations::rebuild(runtime_dir.as_deref(), node, output, env).await;
        }
        Command::Nodes { command } => {
            return nodes::run(command.as_ref(), (runtime_dir.as_deref(), node), output, env).await;
        }
        Command::Backup(args) => return backup::run(args, runtime_dir.as_deref(), node, output, env).await,
        Command::Restore(args) => return restore::run(args, runtime_dir.as_deref(), output, env).await,
        Command::Verify(args) => return verify::run(args, runtime_dir.as_deref(), node, output, env).await,
        Command::Salvage(args) => return restore::salvage::run(args, runtime_dir.as_deref(), output, env),
        Command::Import(args) => return import::run(args, runtime_dir.as_deref(), node, output, env).await,
        Command::Locks => return locks::list(runtime_dir.as_deref(), node, output, env).await,
        Command::Plugins | Command::Plugin { command: PluginCommand::List } => {
            return plugins::list(
                plugins::connect(runtime_dir.as_deref(), node, env).await?,
                output,
                status::paint_for_stdout(env),
            )
            .await;
        }
        Command::Plugin { command } => {
            return match command.to_webhook_command() {
                Some(command) => {
                    webhooks::run(
                        webhooks::connect_plugin_host(runtime_dir.as_deref(), node, env).await?,
                        &command,
                        output,
                    )
                    .await
                }
                None => plugins::run(plugins::connect(runtime_dir.as_deref(), node, env).await?, command, output).await,
            };
        }
        Command::Webhooks | Command::Webhook { command: WebhookCommand::List } => {
            return webhooks::list(
                webhooks::connect(runtime_dir.as_deref(), node, env).await?,
                output,
                status::paint_for_stdout(env),
            )
            .await;
        }
        Command::Webhook { command } => {
            return webhooks::run(webhooks::connect(runtime_dir.as_deref(), node, env).await?, command, output).await;
        }
        Command::Alerts | Command::Alert { command: AlertCommand::List } => {
            return alerts::list(alerts::connect(runtime_dir.as_deref(), node, env).await?, output).await;
        }
        Command::Alert { command: AlertCommand::Test { receiver } } => {
            return alerts::test(alerts::connect(runtime_dir.as_deref(), node, env).await?, receiver, output).await;
        }
        Command::Manager { command: ManagerCommand::Password { stdin } } => {
            return manager::set_password(runtime_dir.as_deref(), node, *stdin, output, env).await;
        }
        Command::Start { names, config, data, no_rollback: false, keep_going: false, op_options }
            if names.is_empty() =>
        {
            let paths = NodePaths::new(config.as_deref(), data.as_deref(), runtime_dir.as_deref());
            if let Some(exit) = Box::pin(launch::run(paths, node, op_options, output, env)).await? {
                return Ok(exit);
            }
        }
        _ => {}
    }
    run_process_command(Cli { runtime: runtime_dir, node, output, command }, env).await
}

/// Commands for whatever runs the processes: the supervisor or systemd.
async fn run_process_command(cli: Cli, env: &Env) -> Result<Exit, Failure> {
    let Cli { runtime: mut runtime_dir, node, output, mut command } = cli;
    if systemd::runs_as_units(runtime_dir.as_deref(), node, env) {
        return systemd::run(command, output, env).await;
    }
    match &mut command {
        Command::Stop { names, supervisor: true, .. } if !names.is_empty() => {
            return Err(Failure::new(Exit::Usage, "--supervisor stops everything, so it takes no names"));
        }
        Command::Start { names, no_rollback: false, keep_going: false, op_options, .. }
            if names.is_empty() && supervisor_unit::needs_start(runtime_dir.as_deref(), node, env) =>
        {
            let started_at = Instant::now();
            let supervisor_pid = supervisor_unit::start(op_options).await?;
            if op_options.dry_run {
                return Ok(Exit::Success);
            }
            // Continue with a normal start, which waits for the optional daemons too.
            runtime_dir = supervisor_pid.and_then(discovery::runtime_dir_of_pid).or(runtime_dir);
            *op_options = op_options.remaining_since(started_at);
            if output == OutputFormat::Table {
                writeln!(io::stdout(), "started {SUPERVISOR_UNIT}")?;
            }
        }
        _ => {}
    }
    let dir = discovery::find_node_dir(runtime_dir.as_deref(), node, env)?;
    let result = match command {
        Command::Reexec => reexec::run(&dir, output).await,
        command => {
            run_supervisor_command(discovery::dial(&dir, RESPONSE_TIMEOUT).await?, command, &dir, output, env).await
        }
    };
    result.map_err(
        |error| if error.is_unresponsive { failure::unresponsive_supervisor(&dir, &error.message) } else { error },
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
                StatusExtras::query(Some(dir), None, env).await
            };
            status::run(client, status::StatusOptions { names, watch, deep, wide, output, extras }, env).await
        }
        Command::Top => status::top(client, env).await,
        Command::Why { name } => why::run(client, name, output, paint).await,
        Command::Events { names, follow, since } => {
            // Convert the time to an age. It is at least 1, because 0 means all events.
            let since_ms = since.map_or(0, |time_ms| unix_ms_u64().saturating_sub(time_ms).max(1));
            events::run(client, pb::EventsRequest { since_ms, follow, names }, output, paint).await
        }
        Command::Logs { names, follow, lines, since, level } => {
            logs::run(client, logs::LogQuery { names, follow, lines, since_ms: since, level }, output).await
        }
        Command::Analyze { view } => analyze::run(client, view, output).await,
        Command::Graph { format, live } => {
            let graph = client.graph(pb::GraphRequest {}).await?.into_inner();
            let names = graph.nodes.iter().map(|n| n.daemon.as_str()).collect();
            json::print(output, &json::to_value(&graph), names, || graph::draw(&graph, format, live, paint))
        }
        Command::Reload { apply, dry_run, .. } => reload(client, apply, dry_run, output).await,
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
        _ => Ok(Exit::Success),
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
    let (supervisor_pid, stops_supervisor) =
        (client.hello(pb::HelloRequest::default()).await?.into_inner().pid, request.supervisor_too);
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

async fn reload(mut client: Client, apply: bool, dry_run: bool, output: OutputFormat) -> Result<Exit, Failure> {
    let reply = client.reload(pb::ReloadRequest { apply, dry_run }).await?.into_inner();
    if reply.code != 0 {
        return Err(Failure::with_code(reply.code, reply.message));
    }
    let summary = || {
        reply.warnings.iter().fold(reply.message.clone(), |summary, warning| format!("{summary}\nwarning: {warning}"))
    };
    let table = || {
        if reply.changes.is_empty() {
            return summary();
        }
        let mut table = crate::report::plain_table(&["KEY", "APPLIES", "READ BY"], 3);
        for change in &reply.changes {
            let effect = match change.effect.as_str() {
                "live" => "at once",
                "restart" => "after restart",
                _ => "after supervisor restart",
            };
            let readers = if change.daemons.is_empty() { "supervisor".to_owned() } else { change.daemons.join(", ") };
            table.add_row(vec![change.key.clone(), effect.to_owned(), readers]);
        }
        format!("{}\n{}", crate::report::table_to_string(&table), summary())
    };
    json::print(
        output,
        &json::to_value(&reply),
        reply.changes.iter().map(|change| change.key.as_str()).collect(),
        table,
    )?;
    if reply.op == 0 {
        return Ok(Exit::Success);
    }
    ops::run(client, Operation::Wait(reply.op), &OpOptions::default(), output).await
}

/// Writes the manual pages of a command and its subcommands.
fn write_man_pages(command: &clap::Command, dir: &Path) -> Result<Exit, Failure> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(command.clone(), dir)?;
    Ok(Exit::Success)
}
