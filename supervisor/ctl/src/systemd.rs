//! `wkctl` on a node of separate systemd units (`wukongim.target`): status, start, stop, restart, scale and logs through `systemctl` and
//! `journalctl`. Commands that need the supervisor are refused.

mod journal;
pub(crate) mod quiesce;
pub(crate) mod units;

use std::cell::Cell;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_rpc::clock::monotonic_us;
use wk_rpc::table::NODE_SOCKET;
use wk_types::{Daemon, Exit, Pool};

use crate::beside::Beside;
use crate::cli::{Command, Output, Waiting};
use crate::failure::Failure;
use crate::installed::{self, CONFIG, TARGET};
use crate::limits::SLOTS_MAX;
use crate::live::Live;
use crate::logs::Query;
use crate::scale::Resize;
use crate::sets::{self, Set, Sets};
use crate::status::{self, paint};
use crate::systemctl::{self, ask, property};
use crate::table::Look;
use crate::{find, json, names};

/// Pause between two updates of `status --watch`.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// Commands that work on the units.
const AVAILABLE: &str = "status, start, stop, restart, scale, logs, backup, restore, import, conversations, nodes, plugins, plugin, \
                         webhooks, webhook, alerts, alert, manager, completion, man";

/// Whether no supervisor runs here and the node consists of systemd units.
pub(crate) fn applies(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> bool {
    runtime.is_none() && node.is_none() && find::node_dir(None, None, env).is_err() && Sets::query().in_use() == Set::Target
}

/// Socket of the node table, served by the supervisor or by a systemd unit.
pub(crate) fn node_socket(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<PathBuf, Failure> {
    let of_units = if applies(runtime, node, env) { quiesce::sockets(runtime, env).into_iter().next() } else { None };
    of_units.map_or_else(|| Ok(find::node_dir(runtime, node, env)?.join(NODE_SOCKET)), Ok)
}

/// Runs a command on the units.
pub(crate) async fn run(command: Command, output: Output, env: &Env) -> Result<Exit, Failure> {
    match command {
        Command::Status { deep: true, .. } => Err(only_supervisor("--deep")),
        Command::Status { alive: true, .. } => Err(only_supervisor("--alive")),
        Command::Status { names, watch, wide, .. } => {
            let look = Look { paint: paint(env), wide, width: crate::screen::width() };
            if watch { self::watch(&names, look, output).await } else { show(&names, look, output, env).await }
        }
        Command::Start { names, no_rollback: false, keep_going: false, waiting } => {
            act(("start", "started"), &names, &waiting, output).await
        }
        Command::Stop { names, cascade: false, force_alone: false, fast: false, now: false, supervisor: false, waiting } => {
            act(("stop", "stopped"), &names, &waiting, output).await
        }
        Command::Restart { names, cascade: false, fast: false, now: false, waiting, .. } => {
            act(("restart", "restarted"), &names, &waiting, output).await
        }
        Command::Scale { pool, waiting } => scale(&pool, &waiting, output).await,
        Command::Logs { names, follow, lines, since, level } => {
            journal::run(&units::select(&names, &loaded()?)?, &Query { names, follow, lines, since, level })
        }
        Command::Start { .. } | Command::Stop { .. } | Command::Restart { .. } => Err(only_supervisor("this flag")),
        _ => Err(only_supervisor("this command")),
    }
}

fn only_supervisor(what: &str) -> Failure {
    let text = format!("{what} works only with the supervisor, and this node runs as systemd units ({TARGET})");
    Failure::new(Exit::Usage, format!("{text}. These commands work here: {AVAILABLE}"))
}

async fn show(names: &[String], look: Look, output: Output, env: &Env) -> Result<Exit, Failure> {
    let snapshot = snapshot(names)?;
    let mut beside = if names.is_empty() { Beside::ask(None, None, env).await } else { Beside::default() };
    beside.units_warning = sets::warning((snapshot.overall != "down").then_some(Set::Target));
    writeln!(io::stdout(), "{}", picture(&snapshot, look, output, &beside))?;
    Ok(status::exit(&snapshot, !names.is_empty()))
}

async fn watch(names: &[String], look: Look, output: Output) -> Result<Exit, Failure> {
    // Report an unknown name before the screen is cleared.
    let exit = Cell::new(status::exit(&snapshot(names)?, !names.is_empty()));
    let view = async |live: &Live| loop {
        let snapshot = snapshot(names)?;
        exit.set(status::exit(&snapshot, !names.is_empty()));
        match output {
            Output::Table => live.draw(&picture(&snapshot, Look { width: crate::screen::width(), ..look }, output, &Beside::default()))?,
            _ => writeln!(io::stdout(), "{}", status::streamed(&snapshot, output))?,
        }
        tokio::time::sleep(REDRAW_EVERY).await;
    };
    Live::run(output, view).await?;
    Ok(exit.get())
}

fn picture(snapshot: &pb::Snapshot, look: Look, output: Output, beside: &Beside) -> String {
    status::picture(snapshot, look, output, beside, || {
        let ready = snapshot.instances.iter().filter(|i| i.state() == wk_proto::node::v1::State::Ready).count();
        let (name, all) = (look.paint.strong("wukongim"), snapshot.instances.len());
        format!("{name}  {}   {ready}/{all} ready   systemd units ({TARGET})", snapshot.overall)
    })
}

fn snapshot(names: &[String]) -> Result<pb::Snapshot, Failure> {
    let loaded = loaded()?;
    let wanted = units::select(names, &loaded)?;
    let property = format!("--property={}", units::PROPERTIES.join(","));
    let mut args = vec!["show", property.as_str()];
    args.extend(wanted.iter().map(String::as_str));
    let text = ask("systemctl", &args)?;
    let instances = units::parse(&text, monotonic_us()).into_iter().map(|mut row| {
        if row.pid != 0 {
            let used = crate::usage::usage(row.pid);
            row.cpu_ms = used.cpu_ms;
            row.memory_bytes = used.memory_bytes;
            row.open_fds = used.open_fds;
        }
        row
    });
    let instances: Vec<pb::InstanceStatus> = instances.collect();
    let overall = units::overall(&instances).to_owned();
    Ok(pb::Snapshot { admitted: overall == "ready", overall, instances, ..Default::default() })
}

/// Units of the daemons: all that systemd knows, including additional slots, and those of the configuration.
fn loaded() -> Result<Vec<String>, Failure> {
    listed("--all")
}

/// Units that the target wants or the configuration names, and those that this option of `systemctl list-units` selects.
fn listed(option: &str) -> Result<Vec<String>, Failure> {
    let text = ask("systemctl", &["list-units", option, "--plain", "--no-legend", "--full", "--type=service", "wk-*.service"])?;
    Ok(units::known(&format!("{text}\n{}", property(TARGET, "Wants")?), &configured()))
}

/// Daemons with socket units, whose ports systemd holds.
const WITH_SOCKETS: [&str; 2] = ["wk-gateway.service", "wk-api.service"];

async fn act((verb, done): (&str, &str), names: &[String], waiting: &Waiting, output: Output) -> Result<Exit, Failure> {
    let mut units = match names {
        // Name all units, because the stop of a target does not wait for the units that stop with it.
        [] if verb == "stop" => [TARGET, "wk-quiesce.service"].map(str::to_owned).into_iter().chain(loaded()?).collect(),
        [] => vec![TARGET.to_owned()],
        names => units::select(names, &loaded()?)?,
    };
    let named: Vec<String> = units.iter().filter_map(|unit| names::of_unit(unit)).map(|name| name.to_string()).collect();
    let result = if names.is_empty() { format!("{done} {TARGET}") } else { format!("{done} {}", named.join(", ")) };
    if names.is_empty() && verb != "stop" {
        refresh(waiting).await?;
    }
    let mut args = vec![verb];
    if verb == "stop" {
        // Stop the socket units too. Otherwise the next connection would start a stopped daemon again (systemd.socket(5)). The next start
        // brings them back. They are also named explicitly, because `systemctl` waits only for named units.
        args.push("--job-mode=triggering");
        let sockets = units.iter().filter(|unit| WITH_SOCKETS.contains(&unit.as_str())).map(|unit| unit.replace(".service", ".socket"));
        units.extend(sockets.collect::<Vec<_>>());
    }
    args.extend(units.iter().map(String::as_str));
    change(&args, waiting).await?;
    report(&result, waiting, output)
}

/// Makes systemd read its units again if they do not match the configuration (`wksupervisor generator`).
async fn refresh(waiting: &Waiting) -> Result<(), Failure> {
    let is_behind = installed::is_behind() || property(TARGET, "NeedDaemonReload")? == "yes";
    if is_behind { change(&["daemon-reload"], waiting).await } else { Ok(()) }
}

/// Changes the number of slots. Slots beyond the configured number become enabled units, so that they survive a reboot.
async fn scale(resize: &Resize, waiting: &Waiting, output: Output) -> Result<Exit, Failure> {
    let pool = match resize.pool.parse() {
        Ok(Daemon::Worker(pool)) => pool,
        Ok(_) => return Err(Failure::new(Exit::Usage, names::no_pool(&resize.pool))),
        Err(_) => return Err(Failure::new(Exit::Unknown, names::no_pool(&resize.pool))),
    };
    let slots = resize.applied_to(units::size(pool, &listed("--state=active,activating")?));
    let slots = u16::try_from(slots).ok().filter(|s| (1..=SLOTS_MAX).contains(s));
    let slots = slots.ok_or_else(|| Failure::new(Exit::Usage, names::size_out_of_range(Daemon::Worker(pool))))?;
    let configured = configured().into_iter().find(|(p, _)| *p == pool).map_or(1, |(_, slots)| slots);
    if slots < configured {
        let text = format!("workers.{} is {configured} in {CONFIG}: lower it there, run `wkctl restart`, and try again", pool.name());
        return Err(Failure::new(Exit::Usage, text));
    }
    let (up, down) = units::scaled(pool, slots, &loaded()?);
    for (verb, list) in [("enable", up), ("disable", down)] {
        if !list.is_empty() {
            let mut args = vec![verb, "--now", "--quiet"];
            args.extend(list.iter().map(String::as_str));
            change(&args, waiting).await?;
        }
    }
    report(&names::pool_size(Daemon::Worker(pool), slots), waiting, output)
}

/// Configured slots. Empty if this user cannot read the configuration. Then only the units that systemd knows count.
fn configured() -> Vec<(Pool, u16)> {
    let workers = installed::config().map(|config| config.workers);
    workers.map_or_else(|_| Vec::new(), |w| vec![(Pool::User, w.user), (Pool::Channel, w.channel), (Pool::Push, w.push)])
}

/// Runs a command of systemctl that changes units.
async fn change(args: &[&str], waiting: &Waiting) -> Result<(), Failure> {
    if waiting.no_wait || waiting.cancel_on_disconnect || !waiting.key.is_empty() {
        return Err(only_supervisor("this flag"));
    }
    systemctl::run(args, waiting, "wkctl logs").await
}

/// Prints the result of a change, unless it was a dry run.
fn report(result: &str, waiting: &Waiting, output: Output) -> Result<Exit, Failure> {
    if waiting.dry_run { Ok(Exit::Done) } else { json::done(output, result) }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_command_is_either_available_or_documented_as_missing() {
        let page = include_str!("../../../docs/systemd.md");
        let missing = page.split("\n\n").find(|paragraph| paragraph.starts_with("**Commands that need the supervisor**")).unwrap();
        for command in crate::Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            assert_ne!(AVAILABLE.split(", ").any(|available| available == name), missing.contains(&format!("`{name}`")), "{name}");
        }
    }
}
