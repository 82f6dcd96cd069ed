//! Runs the commands of `wkctl`. Most of them call the supervisor on its control socket.

use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use clap::CommandFactory;
use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_rpc::clock::unix_ms;
use wk_types::Exit;

use crate::beside::Beside;
use crate::cli::{Cli, Command, ConversationsCommand, ManagerCommand, OpCommand, Output, Waiting, help};
use crate::failure::{self, Failure};
use crate::installed::SUPERVISOR;
use crate::ops::Ask;
use crate::patient::{ANSWER_WITHIN, Client};
use crate::{
    alerts, analyze, backup, complete, conversations, events, find, graph, import, json, logs, manager, nodes, ops, plugins, reexec,
    restore, service, status, systemd, webhooks, why,
};

/// Runs one command. Returns an exit code of the table in `docs/operate.md`.
pub fn main(env: &Env) -> u8 {
    let cli = help::parse(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| error.exit());
    let output = cli.output;
    let ran = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Failure::from)
        .and_then(|runtime| runtime.block_on(run(cli, env)));
    match ran {
        Ok(exit) => exit.code(),
        // The reader, such as `head`, has closed the pipe, which is not an error.
        Err(failure) if failure.unheard => Exit::Done.code(),
        Err(failure) => {
            let value = serde_json::json!({ "code": failure.code, "error": failure.message });
            let text = format!("wkctl: {failure}");
            // A write error means that standard error is closed.
            writeln!(io::stderr(), "{}", json::line(output, &value, &text, &text)).unwrap_or_default();
            failure.code
        }
    }
}

async fn run(cli: Cli, env: &Env) -> Result<Exit, Failure> {
    let Cli { mut runtime, node, output, mut command } = cli;
    if let Command::Reload { pid: Some(pid), .. } = command {
        runtime = runtime.or_else(|| find::dir_of_process(pid));
    }
    match &command {
        Command::Quiesce => return systemd::quiesce::run(runtime.as_deref(), env).await,
        Command::Complete { breaks, line } => return complete::run(line, breaks.as_deref(), env).await,
        Command::Conversations { command: ConversationsCommand::Rebuild } => {
            return conversations::rebuild(runtime.as_deref(), node, output, env).await;
        }
        Command::Nodes { command } => return nodes::run(command.as_ref(), (runtime.as_deref(), node), output, env).await,
        Command::Backup(args) => return backup::run(args, runtime.as_deref(), node, output, env).await,
        Command::Restore(args) => return restore::run(args, runtime.as_deref(), output, env).await,
        Command::Import(args) => return import::run(args, runtime.as_deref(), node, output, env).await,
        Command::Plugins => return plugins::list(plugins::host(runtime.as_deref(), node, env).await?, output, status::paint(env)).await,
        Command::Plugin { command } => {
            return match command.of_endpoint() {
                Some(command) => webhooks::run(webhooks::of_plugins(runtime.as_deref(), node, env).await?, &command, output).await,
                None => plugins::run(plugins::host(runtime.as_deref(), node, env).await?, command, output).await,
            };
        }
        Command::Webhooks => return webhooks::list(webhooks::api(runtime.as_deref(), node, env).await?, output, status::paint(env)).await,
        Command::Webhook { command } => return webhooks::run(webhooks::api(runtime.as_deref(), node, env).await?, command, output).await,
        Command::Alerts => return alerts::list(alerts::api(runtime.as_deref(), node, env).await?, output).await,
        Command::Alert { command } => return alerts::run(alerts::api(runtime.as_deref(), node, env).await?, command, output).await,
        Command::Manager { command: ManagerCommand::Password { stdin } } => {
            return manager::password(runtime.as_deref(), node, *stdin, output, env).await;
        }
        _ => {}
    }
    let of_a_node = !matches!(command, Command::Completion { .. } | Command::Man { .. });
    if of_a_node && systemd::applies(runtime.as_deref(), node, env) {
        return systemd::run(command, output, env).await;
    }
    match &mut command {
        Command::Completion { shell } => {
            write!(io::stdout(), "{}", complete::script(*shell))?;
            return Ok(Exit::Done);
        }
        Command::Man { dir } => return write_man(&Cli::command(), dir),
        Command::Stop { names, supervisor: true, .. } if !names.is_empty() => {
            return Err(Failure::new(Exit::Usage, "--supervisor stops everything, so it takes no names"));
        }
        Command::Start { names, no_rollback: false, keep_going: false, waiting }
            if names.is_empty() && service::needs_start(runtime.as_deref(), node, env) =>
        {
            let began = Instant::now();
            let supervisor = service::start(waiting).await?;
            if waiting.dry_run {
                return Ok(Exit::Done);
            }
            // Continue with a normal start, which waits for the optional daemons too.
            runtime = supervisor.and_then(find::dir_of_process).or(runtime);
            waiting.timeout = waiting.timeout.map(|timeout| timeout.saturating_sub(began.elapsed()));
            if output == Output::Table {
                writeln!(io::stdout(), "started {SUPERVISOR}")?;
            }
        }
        _ => {}
    }
    let dir = find::node_dir(runtime.as_deref(), node, env)?;
    let done = match command {
        Command::Reexec => reexec::run(&dir, output).await,
        command => ask(find::dial(&dir, ANSWER_WITHIN).await?, command, &dir, output, env).await,
    };
    done.map_err(|error| if error.silent { failure::silent(&dir, &error.message) } else { error })
}

/// Commands for the supervisor. `dir`: runtime folder of its node.
async fn ask(mut client: Client, command: Command, dir: &Path, output: Output, env: &Env) -> Result<Exit, Failure> {
    let paint = status::paint(env);
    match command {
        Command::Start { names, no_rollback, keep_going, waiting } => {
            let request = pb::OpRequest { names, no_rollback, keep_going, ..waiting.request() };
            ops::run(client, Ask::Start(request), &waiting, output).await
        }
        Command::Stop { names, cascade, force_alone, fast, now, supervisor, waiting } => {
            let request = pb::OpRequest { names, cascade, force_alone, fast, now, supervisor_too: supervisor, ..waiting.request() };
            stop(client, request, &waiting, output).await
        }
        Command::Restart { names, cascade, fast, now, verbose, waiting } => {
            let request = pb::OpRequest { names, cascade, fast, now, ..waiting.request() };
            ops::run(client, Ask::Restart { request, verbose }, &waiting, output).await
        }
        Command::Roll { names, max_unavailable, surge, canary, min_ready, waiting } => {
            let min_ready_ms = u64::try_from(min_ready.as_millis()).unwrap_or(u64::MAX).max(1);
            let max_unavailable = max_unavailable.unwrap_or(0);
            let request = pb::OpRequest { names, max_unavailable, surge, canary, min_ready_ms, ..waiting.request() };
            ops::run(client, Ask::Roll(request), &waiting, output).await
        }
        Command::Scale { pool, waiting } => {
            let replicas = pool.size(&mut client).await?;
            let pb::OpRequest { idempotency_key, no_wait, cancel_on_disconnect, .. } = waiting.request();
            let request = pb::ScaleRequest { daemon: pool.pool, replicas, idempotency_key, no_wait, cancel_on_disconnect };
            ops::run(client, Ask::Scale(request), &waiting, output).await
        }
        Command::Op { command: OpCommand::Wait { id, timeout } } => {
            ops::run(client, Ask::Wait(id), &Waiting { timeout, ..Waiting::default() }, output).await
        }
        Command::Status { alive: true, .. } => status::alive(client).await,
        Command::Status { names, watch, deep, wide, .. } => {
            // The live view only shows processes.
            let beside = if watch || !names.is_empty() { Beside::default() } else { Beside::ask(Some(dir), None, env).await };
            status::run(client, status::Ask { names, watch, deep, wide, output, beside }, env).await
        }
        Command::Top => status::top(client, env).await,
        Command::Why { name } => why::run(client, name, output, paint).await,
        Command::Events { names, follow, since } => {
            // Convert the time to an age. It is at least 1, because 0 means all events.
            let since_ms = since.map_or(0, |at| u64::try_from(unix_ms()).unwrap_or(0).saturating_sub(at).max(1));
            events::run(client, pb::EventsRequest { since_ms, follow, names }, output, paint).await
        }
        Command::Logs { names, follow, lines, since, level } => {
            logs::run(client, logs::Query { names, follow, lines, since, level }, output).await
        }
        Command::Analyze { view } => analyze::run(client, view, output).await,
        Command::Graph { format, live } => {
            let graph = client.graph(pb::GraphRequest {}).await?.into_inner();
            let names = graph.nodes.iter().map(|n| n.daemon.as_str()).collect();
            json::print(output, &json::of(&graph), names, || graph::draw(&graph, format, live, paint))
        }
        Command::Reload { apply, dry_run, .. } => reload(client, apply, dry_run, output).await,
        Command::Hold { names } => done(&client.hold(pb::HoldRequest { names, on: true }).await?.into_inner(), output),
        Command::Unhold { names } => done(&client.hold(pb::HoldRequest { names, on: false }).await?.into_inner(), output),
        Command::Reset { names } => done(&client.reset(pb::NamesRequest { names }).await?.into_inner(), output),
        Command::Signal { name, signal } => {
            done(&client.signal(pb::SignalRequest { names: vec![name], signal, back_after_ms: None }).await?.into_inner(), output)
        }
        Command::Op { command: OpCommand::Cancel { id } } => done(&client.cancel_op(pb::OpId { op: id }).await?.into_inner(), output),
        Command::Op { .. } => ops::list(client, output).await,
        Command::Metrics => {
            let page = client.metrics(pb::MetricsRequest {}).await?.into_inner().text;
            io::stdout().write_all(page.as_bytes())?;
            Ok(Exit::Done)
        }
        _ => Ok(Exit::Done),
    }
}

async fn stop(mut client: Client, request: pb::OpRequest, waiting: &Waiting, output: Output) -> Result<Exit, Failure> {
    if !request.names.is_empty() || waiting.dry_run {
        return ops::run(client, Ask::Stop(request), waiting, output).await;
    }
    let (supervisor, supervisor_ends) = (client.hello(pb::HelloRequest::default()).await?.into_inner().pid, request.supervisor_too);
    let exit = ops::run(client, Ask::Stop(request), waiting, output).await?;
    if supervisor_ends {
        service::wait_for_exit(supervisor).await;
    } else if output == Output::Table {
        writeln!(io::stdout(), "{}", service::after_stop(supervisor))?;
    }
    Ok(exit)
}

fn done(reply: &pb::CommandReply, output: Output) -> Result<Exit, Failure> {
    if reply.code != 0 {
        return Err(Failure::told(reply.code, reply.message.clone()));
    }
    json::done(output, &reply.message)
}

async fn reload(mut client: Client, apply: bool, dry_run: bool, output: Output) -> Result<Exit, Failure> {
    let reply = client.reload(pb::ReloadRequest { apply, dry_run }).await?.into_inner();
    if reply.code != 0 {
        return Err(Failure::told(reply.code, reply.message));
    }
    let said = || reply.warnings.iter().fold(reply.message.clone(), |said, warning| format!("{said}\nwarning: {warning}"));
    let table = || {
        if reply.changes.is_empty() {
            return said();
        }
        let mut table = crate::report::plain_table(&["KEY", "HOLDS", "READ BY"], 3);
        for c in &reply.changes {
            let holds = match c.effect.as_str() {
                "live" => "at once",
                "restart" => "with the next generation",
                _ => "with the next supervisor",
            };
            let by = if c.daemons.is_empty() { "supervisor".to_owned() } else { c.daemons.join(", ") };
            table.add_row(vec![c.key.clone(), holds.to_owned(), by]);
        }
        format!("{}\n{}", crate::report::render(&table), said())
    };
    json::print(output, &json::of(&reply), reply.changes.iter().map(|c| c.key.as_str()).collect(), table)?;
    if reply.op == 0 {
        return Ok(Exit::Done);
    }
    ops::run(client, Ask::Wait(reply.op), &Waiting::default(), output).await
}

/// Writes the manual pages of a command and its subcommands.
fn write_man(command: &clap::Command, dir: &Path) -> Result<Exit, Failure> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(command.clone(), dir)?;
    Ok(Exit::Done)
}
