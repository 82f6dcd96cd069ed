//! `wkctl` on a node of separate systemd units (`wukongim.target`): status, start, stop, restart, scale and logs
//! through `systemctl` and `journalctl`. Commands that need the supervisor are refused.

mod journalctl;
pub(crate) mod quiesce;
pub(crate) mod units;

use std::cell::Cell;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use wk_config::{Env, ProtectionRecord};
use wk_os::clock::monotonic_us;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, Pool};

use crate::cli::{Command, OpOptions, OutputFormat};
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::installation::{self, CONFIG_PATH, TARGET_UNIT};
use crate::limits::SLOTS_MAX;
use crate::live_view::LiveView;
use crate::logs::LogQuery;
use crate::scale::{PoolResize, refuse_duplicates, with_skipped_pools};
use crate::status::{self, paint_for_stdout};
use crate::status_extras::StatusExtras;
use crate::status_table::Layout;
use crate::systemctl::{self, capture_output, property};
use crate::systemd_mode::{self, SystemdMode};
use crate::{json, names};

/// Interval between updates of `status --watch`.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Commands that work on the units.
const SUPPORTED_COMMANDS: &str = "status, start, stop, restart, scale, logs, check, backup, restore, verify, \
    salvage, import, conversations, nodes, locks, plugins, plugin, webhooks, webhook, alerts, alert, manager, \
    completion, man";

/// Runs a command on the units.
pub(crate) async fn run(command: Command, output: OutputFormat, env: &Env) -> Result<Exit, Failure> {
    match command {
        Command::Status { deep: true, .. } => Err(needs_supervisor_failure("--deep")),
        Command::Status { alive: true, .. } => Err(needs_supervisor_failure("--alive")),
        Command::Status { names, watch, wide, .. } => {
            let layout = Layout { paint: paint_for_stdout(env), wide, width: crate::screen::width() };
            if watch {
                self::watch_status(&names, layout, output).await
            } else {
                show_status(&names, layout, output, env).await
            }
        }
        Command::Start { names, no_rollback: false, keep_going: false, op_options, .. } => {
            run_unit_action(("start", "started"), &names, &op_options, output).await
        }
        Command::Stop {
            names,
            cascade: false,
            force_alone: false,
            fast: false,
            now: false,
            supervisor: false,
            op_options,
        } => run_unit_action(("stop", "stopped"), &names, &op_options, output).await,
        Command::Restart { names, cascade: false, fast: false, now: false, op_options, .. } => {
            check_before_restart()?;
            run_unit_action(("restart", "restarted"), &names, &op_options, output).await
        }
        Command::Scale { pools, op_options } => scale(&pools, &op_options, output).await,
        Command::Logs { names, follow, lines, since, level } => journalctl::run(
            &units::select(&names, &all_units()?)?,
            &LogQuery { names, follow, lines, since_ms: since, level },
        ),
        Command::Start { .. } | Command::Stop { .. } | Command::Restart { .. } => {
            Err(needs_supervisor_failure("this flag"))
        }
        _ => Err(needs_supervisor_failure("this command")),
    }
}

/// Refuses a configuration with which the stopped daemons would not start again. Only root can read all its files.
fn check_before_restart() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let loaded = installation::load()?.values;
    let data_dir = loaded.config.data_path();
    ProtectionRecord::read(&data_dir)
        .and_then(|record| record.check(&loaded.protection_settings(), &data_dir))
        .map_err(|err| Failure::new(Exit::BadConfig, format!("nothing was stopped, because {err}")))
}

fn needs_supervisor_failure(feature: &str) -> Failure {
    let text = format!("{feature} works only with the supervisor, and this node runs as systemd units ({TARGET_UNIT})");
    Failure::new(Exit::Usage, format!("{text}. These commands work here: {SUPPORTED_COMMANDS}"))
}

async fn show_status(names: &[String], layout: Layout, output: OutputFormat, env: &Env) -> Result<Exit, Failure> {
    let snapshot = snapshot(names)?;
    let mut extras = if names.is_empty() {
        StatusExtras::query(NodeSelector { runtime: None, id: None, env }).await
    } else {
        StatusExtras::default()
    };
    let running_mode = if snapshot.overall == "down" { None } else { Some(SystemdMode::UnitPerDaemon) };
    extras.units_warning = systemd_mode::boot_warning(running_mode);
    writeln!(io::stdout(), "{}", render_status(&snapshot, layout, output, &extras))?;
    Ok(status::exit_code(&snapshot, !names.is_empty()))
}

async fn watch_status(names: &[String], layout: Layout, output: OutputFormat) -> Result<Exit, Failure> {
    // Report an unknown name before the screen is cleared.
    let exit = Cell::new(status::exit_code(&snapshot(names)?, !names.is_empty()));
    let view = async |live_view: &LiveView| loop {
        let snapshot = snapshot(names)?;
        exit.set(status::exit_code(&snapshot, !names.is_empty()));
        match output {
            OutputFormat::Table => live_view.draw(&render_status(
                &snapshot,
                Layout { width: crate::screen::width(), ..layout },
                output,
                &StatusExtras::default(),
            ))?,
            _ => writeln!(io::stdout(), "{}", status::render_stream_item(&snapshot, output))?,
        }
        tokio::time::sleep(REDRAW_INTERVAL).await;
    };
    LiveView::run(output, view).await?;
    Ok(exit.get())
}

fn render_status(snapshot: &pb::Snapshot, layout: Layout, output: OutputFormat, extras: &StatusExtras) -> String {
    status::render(snapshot, layout, output, extras, || {
        let ready = snapshot.instances.iter().filter(|i| i.state() == wk_proto::node::v1::State::Ready).count();
        let name = layout.paint.bold("wukongim");
        let total = snapshot.instances.len();
        format!("{name}  {}   {ready}/{total} ready   systemd units ({TARGET_UNIT})", snapshot.overall)
    })
}

fn snapshot(names: &[String]) -> Result<pb::Snapshot, Failure> {
    let loaded = all_units()?;
    let selected = units::select(names, &loaded)?;
    let property = format!("--property={}", units::PROPERTIES.join(","));
    let mut args = vec!["show", property.as_str()];
    args.extend(selected.iter().map(String::as_str));
    let text = capture_output("systemctl", &args)?;
    let instances = units::parse_show_output(&text, monotonic_us()).into_iter().map(|mut instance| {
        if instance.pid != 0 {
            let usage = crate::resource_usage::read_usage(instance.pid);
            instance.cpu_ms = usage.cpu_ms;
            instance.memory_bytes = usage.memory_bytes;
            instance.open_fds = usage.open_fds;
        }
        instance
    });
    let instances: Vec<pb::InstanceStatus> = instances.collect();
    let overall = units::overall_state(&instances).to_owned();
    Ok(pb::Snapshot { admitted: overall == "ready", overall, instances, ..Default::default() })
}

/// Units of the daemons: all that systemd knows, including additional slots, and those of the configuration.
fn all_units() -> Result<Vec<String>, Failure> {
    list_units("--all")
}

/// Units that the target wants or the configuration names, and those that this option of `systemctl list-units`
/// selects.
fn list_units(option: &str) -> Result<Vec<String>, Failure> {
    let text = capture_output(
        "systemctl",
        &["list-units", option, "--plain", "--no-legend", "--full", "--type=service", "wk-*.service"],
    )?;
    Ok(units::known_units(&format!("{text}\n{}", property(TARGET_UNIT, "Wants")?), &configured_slots()))
}

/// Daemons with socket units, whose ports systemd holds.
const SOCKET_ACTIVATED_UNITS: [&str; 2] = ["wk-gateway.service", "wk-api.service"];

async fn run_unit_action(
    (verb, past_tense): (&str, &str),
    names: &[String],
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let mut units = match names {
        // Name all units, because the stop of a target does not wait for the units that stop with it.
        [] if verb == "stop" => {
            [TARGET_UNIT, "wk-quiesce.service"].map(str::to_owned).into_iter().chain(all_units()?).collect()
        }
        [] => vec![TARGET_UNIT.to_owned()],
        names => units::select(names, &all_units()?)?,
    };
    let instance_names: Vec<String> =
        units.iter().filter_map(|unit| names::instance_of_unit(unit)).map(|name| name.to_string()).collect();
    let message = if names.is_empty() {
        format!("{past_tense} {TARGET_UNIT}")
    } else {
        format!("{past_tense} {}", instance_names.join(", "))
    };
    if names.is_empty() && verb != "stop" {
        reload_stale_units(op_options).await?;
    }
    let mut args = vec![verb];
    if verb == "stop" {
        // Stop the socket units too. Otherwise the next connection would start a stopped daemon again
        // (systemd.socket(5)). The next start brings them back. They are also named explicitly, because `systemctl`
        // waits only for named units.
        args.push("--job-mode=triggering");
        let sockets = units
            .iter()
            .filter(|unit| SOCKET_ACTIVATED_UNITS.contains(&unit.as_str()))
            .map(|unit| unit.replace(".service", ".socket"));
        units.extend(sockets.collect::<Vec<_>>());
    }
    args.extend(units.iter().map(String::as_str));
    run_systemctl(&args, op_options).await?;
    print_result(&message, op_options, output)
}

/// Makes systemd read its units again if they do not match the configuration (`wksupervisor generator`).
async fn reload_stale_units(op_options: &OpOptions) -> Result<(), Failure> {
    let is_stale = installation::are_units_stale() || property(TARGET_UNIT, "NeedDaemonReload")? == "yes";
    if is_stale { run_systemctl(&["daemon-reload"], op_options).await } else { Ok(()) }
}

/// Checks all arguments, and then scales the pools one after another.
async fn scale(pools: &[PoolResize], op_options: &OpOptions, output: OutputFormat) -> Result<Exit, Failure> {
    refuse_duplicates(pools)?;
    let sizes = pools.iter().map(checked_size).collect::<Result<Vec<_>, _>>()?;
    let started_at = Instant::now();
    for (index, (pool, slots)) in sizes.into_iter().enumerate() {
        let result = scale_pool(pool, slots, &op_options.remaining_since(started_at), output).await;
        result.map_err(|failure| with_skipped_pools(failure, &pools[index + 1..]))?;
    }
    Ok(Exit::Success)
}

/// Pool of an argument, and its new number of slots.
fn checked_size(resize: &PoolResize) -> Result<(Pool, u16), Failure> {
    let pool = match resize.pool.parse() {
        Ok(Daemon::Worker(pool)) => pool,
        Ok(_) => return Err(Failure::new(Exit::Usage, names::not_a_pool_message(&resize.pool))),
        Err(_) => return Err(Failure::new(Exit::NotFound, names::not_a_pool_message(&resize.pool))),
    };
    let configured = configured_slots().into_iter().find(|(p, _)| *p == pool).map_or(1, |(_, slots)| slots);
    let current = units::pool_size(pool, &list_units("--state=active,activating")?);
    let slots = resize.apply_to(current).unwrap_or(configured.into());
    let slots = u16::try_from(slots).ok().filter(|s| (1..=SLOTS_MAX).contains(s));
    let slots = slots.ok_or_else(|| Failure::new(Exit::Usage, names::out_of_range_message(Daemon::Worker(pool))))?;
    if slots < configured {
        let text = format!(
            "workers.{} is {configured} in {CONFIG_PATH}: lower it there, run `wkctl restart`, and try again",
            pool.name()
        );
        return Err(Failure::new(Exit::Usage, text));
    }
    Ok((pool, slots))
}

/// Changes the number of slots. Slots beyond the configured number become enabled units, so that they survive a reboot.
async fn scale_pool(pool: Pool, slots: u16, op_options: &OpOptions, output: OutputFormat) -> Result<Exit, Failure> {
    let (to_start, to_stop) = units::plan_scale(pool, slots, &all_units()?);
    for (verb, list) in [("enable", to_start), ("disable", to_stop)] {
        if !list.is_empty() {
            let mut args = vec![verb, "--now", "--quiet"];
            args.extend(list.iter().map(String::as_str));
            run_systemctl(&args, op_options).await?;
        }
    }
    print_result(&names::pool_size_message(Daemon::Worker(pool), slots), op_options, output)
}

/// Configured slots. Empty if this user cannot read the configuration. Then only the units that systemd knows count.
fn configured_slots() -> Vec<(Pool, u16)> {
    let workers = installation::load_config().map(|config| config.workers);
    workers.map_or_else(
        |_| Vec::new(),
        |workers| vec![(Pool::User, workers.user.0), (Pool::Channel, workers.channel.0), (Pool::Push, workers.push.0)],
    )
}

/// Runs a command of systemctl that changes units.
async fn run_systemctl(args: &[&str], op_options: &OpOptions) -> Result<(), Failure> {
    if op_options.no_wait || op_options.cancel_on_disconnect || !op_options.key.is_empty() {
        return Err(needs_supervisor_failure("this flag"));
    }
    systemctl::run(args, op_options, "wkctl logs").await
}

/// Prints the result of a change, unless it was a dry run.
fn print_result(message: &str, op_options: &OpOptions, output: OutputFormat) -> Result<Exit, Failure> {
    if op_options.dry_run { Ok(Exit::Success) } else { json::print_success(output, message) }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_command_is_supported_or_documented_as_unsupported() {
        let page = include_str!("../../../docs/internals/systemd.md");
        let unsupported_paragraph = page
            .split("\n\n")
            .find(|paragraph| paragraph.starts_with("**Commands that need the supervisor**"))
            .unwrap();
        for command in crate::Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            assert_ne!(
                SUPPORTED_COMMANDS.split(", ").any(|supported| supported == name),
                unsupported_paragraph.contains(&format!("`{name}`")),
                "{name}"
            );
        }
    }
}
