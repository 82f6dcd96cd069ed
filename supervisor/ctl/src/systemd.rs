//! `wkctl` on a node of separate systemd units (`wukongim.target`): status, start, stop, restart, scale and logs through `systemctl` and
//! `journalctl`. Other commands need the supervisor, and the error says so.

pub(crate) mod quiesce;
pub(crate) mod units;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command as Process, Stdio};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_rpc::clock::monotonic_us;
use wk_rpc::table::NODE_SOCKET;
use wk_types::{Daemon, Exit, Pool};

use crate::beside::Beside;
use crate::cli::{Command, Output, Waiting};
use crate::failure::Failure;
use crate::find;
use crate::installed::{self, CONFIG, TARGET};
use crate::limits::SLOTS_MAX;
use crate::names;
use crate::screen::Screen;
use crate::status::{self, paint};
use crate::systemctl::{self, ask, missing};
use crate::table::Look;

/// Pause between two updates of `status --watch`.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// Exit status of systemctl for a missing permission. Source: systemctl(1).
const SYSTEMCTL_PERMISSION: i32 = 4;

/// Whether no supervisor runs here and the node consists of systemd units.
pub(crate) fn applies(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> bool {
    runtime.is_none() && node.is_none() && find::node_dir(None, None, env).is_err() && systemctl::is_native()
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
        Command::Start { names, no_rollback: false, keep_going: false, waiting } => act("start", &names, &waiting),
        Command::Stop { names, cascade: false, force_alone: false, fast: false, now: false, supervisor: false, waiting } => {
            act("stop", &names, &waiting)
        }
        Command::Restart { names, cascade: false, fast: false, now: false, waiting } => act("restart", &names, &waiting),
        Command::Scale { pool: (daemon, slots), waiting } => scale(&daemon, slots, &waiting),
        Command::Logs { names, follow, lines, since } => logs(&names, follow, lines, since),
        Command::Start { .. } | Command::Stop { .. } | Command::Restart { .. } => Err(only_supervisor("this flag")),
        _ => Err(only_supervisor("this command")),
    }
}

fn only_supervisor(what: &str) -> Failure {
    let how = "this node runs as systemd units; status, start, stop, restart, scale and logs work here";
    Failure::new(Exit::Usage, format!("{what} works only with the supervisor (systemctl start wukongim): {how}"))
}

async fn show(names: &[String], look: Look, output: Output, env: &Env) -> Result<Exit, Failure> {
    let snapshot = snapshot(names)?;
    let beside = if names.is_empty() { Beside::ask(None, None, env).await } else { Beside::default() };
    writeln!(io::stdout(), "{}", picture(&snapshot, look, output, &beside))?;
    Ok(status::exit(&snapshot, !names.is_empty()))
}

async fn watch(names: &[String], look: Look, output: Output) -> Result<Exit, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut screen = if output == Output::Table { Some(Screen::open()?) } else { None };
    loop {
        let snapshot = snapshot(names)?;
        match &mut screen {
            Some(screen) => screen.draw(&picture(&snapshot, Look { width: crate::screen::width(), ..look }, output, &Beside::default()))?,
            None => writeln!(io::stdout(), "{}", status::streamed(&snapshot, output))?,
        }
        // Both branches are cancel-safe: a timer and a signal.
        tokio::select! {
            () = tokio::time::sleep(REDRAW_EVERY) => {}
            _ = interrupt.recv() => return Ok(status::exit(&snapshot, !names.is_empty())),
        }
    }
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
    let text = ask("systemctl", &["list-units", "--all", "--plain", "--no-legend", "--full", "--type=service", "wk-*.service"])?;
    let wants = ask("systemctl", &["show", "--property=Wants", "--value", TARGET])?;
    Ok(units::known(&format!("{text}\n{wants}"), &configured()))
}

/// Daemons with socket units, whose ports systemd holds.
const WITH_SOCKETS: [&str; 2] = ["wk-gateway.service", "wk-api.service"];

fn act(verb: &str, names: &[String], waiting: &Waiting) -> Result<Exit, Failure> {
    let mut units = match names {
        // Name all units, because the stop of a target does not wait for the units that stop with it.
        [] if verb == "stop" => [TARGET, "wk-quiesce.service"].map(str::to_owned).into_iter().chain(loaded()?).collect(),
        [] => vec![TARGET.to_owned()],
        names => units::select(names, &loaded()?)?,
    };
    if names.is_empty() && verb != "stop" {
        refresh(waiting)?;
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
    systemctl(&args, waiting)
}

/// Makes systemd read its units again if they do not match the configuration (`wksupervisor generator`).
fn refresh(waiting: &Waiting) -> Result<(), Failure> {
    let behind = || Ok::<_, Failure>(ask("systemctl", &["show", "--property=NeedDaemonReload", "--value", TARGET])?.trim() == "yes");
    if installed::is_behind() || behind()? { systemctl(&["daemon-reload"], waiting).map(drop) } else { Ok(()) }
}

/// Changes the number of slots. Slots beyond the configured number become enabled units, so that they survive a reboot.
fn scale(daemon: &str, slots: u32, waiting: &Waiting) -> Result<Exit, Failure> {
    let pool = match daemon.parse() {
        Ok(Daemon::Worker(pool)) => pool,
        Ok(_) => return Err(Failure::new(Exit::Usage, names::no_pool(daemon))),
        Err(_) => return Err(Failure::new(Exit::Unknown, names::no_pool(daemon))),
    };
    let slots = u16::try_from(slots).ok().filter(|s| (1..=SLOTS_MAX).contains(s));
    let slots = slots.ok_or_else(|| Failure::new(Exit::Usage, format!("slots are 1 to {SLOTS_MAX}")))?;
    let configured = configured().into_iter().find(|(p, _)| *p == pool).map_or(1, |(_, slots)| slots);
    if slots < configured {
        let text = format!("workers.{} is {configured} in {CONFIG}: lower it there, run `wkctl restart`, and try again", pool.name());
        return Err(Failure::new(Exit::Usage, text));
    }
    let (up, down) = units::scaled(pool, slots, &loaded()?);
    let mut exit = Exit::Done;
    for (verb, list) in [("enable", up), ("disable", down)] {
        if !list.is_empty() {
            let mut args = vec![verb, "--now", "--quiet"];
            args.extend(list.iter().map(String::as_str));
            exit = systemctl(&args, waiting)?;
        }
    }
    Ok(exit)
}

/// Configured slots. Empty if this user cannot read the configuration. Then only the units that systemd knows count.
fn configured() -> Vec<(Pool, u16)> {
    let workers = installed::config().map(|config| config.workers);
    workers.map_or_else(|_| Vec::new(), |w| vec![(Pool::User, w.user), (Pool::Channel, w.channel), (Pool::Push, w.push)])
}

fn logs(names: &[String], follow: bool, lines: u32, since: Option<u64>) -> Result<Exit, Failure> {
    let mut args = vec!["--no-hostname".to_owned(), format!("--lines={lines}")];
    args.extend(follow.then(|| "--follow".to_owned()));
    args.extend(since.map(|at| format!("--since=@{}", at / 1000)));
    args.extend(units::select(names, &loaded()?)?.into_iter().map(|unit| format!("--unit={unit}")));
    let ended = Process::new("journalctl").args(args).status().map_err(|e| missing("journalctl", &e))?;
    if ended.success() { Ok(Exit::Done) } else { Err(Failure::new(Exit::Incomplete, format!("journalctl ended with {ended}"))) }
}

/// Runs systemctl with its output visible to the operator. With `--dry-run`, only prints the command.
fn systemctl(args: &[&str], waiting: &Waiting) -> Result<Exit, Failure> {
    if waiting.timeout.is_some() || waiting.no_wait || waiting.cancel_on_disconnect || !waiting.key.is_empty() {
        return Err(only_supervisor("this flag"));
    }
    if waiting.dry_run {
        writeln!(io::stdout(), "systemctl {}", args.join(" "))?;
        return Ok(Exit::Done);
    }
    let ended = Process::new("systemctl").args(args).stdin(Stdio::null()).status().map_err(|e| missing("systemctl", &e))?;
    match ended.code() {
        Some(0) => Ok(Exit::Done),
        Some(SYSTEMCTL_PERMISSION) => Err(Failure::new(
            Exit::Denied,
            "systemd refused: not permitted; call wkctl as root, or let polkit allow org.freedesktop.systemd1.manage-units",
        )),
        _ => Err(Failure::new(Exit::Incomplete, format!("systemctl {} ended with {ended}; `wkctl logs` says more", args.join(" ")))),
    }
}
