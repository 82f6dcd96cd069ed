//! `wkctl status` and `wkctl top`: what they show, how often, and the exit code.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use wk_config::Env;
use wk_os::clock::unix_ms_u64;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::client::Client;
use crate::failure::Failure;
use crate::installation;
use crate::json;
use crate::live_view::LiveView;
use crate::names;
use crate::paint::Paint;
use crate::status_extras::StatusExtras;
use crate::status_table::{self, Layout};
use crate::systemd_mode::{self, SystemdMode};
use crate::traffic::TrafficMeter;

/// Redraw at least this often, so that ages and CPU use stay up to date.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Longest usual time of a start. If a start takes longer, the node waits for something that a restart would not fix.
/// Unit: ms.
const STARTUP_GRACE_MS: u64 = 60_000;
/// Events below the table of `wkctl top`.
const TOP_EVENT_COUNT: usize = 8;

/// Options of `wkctl status`.
#[derive(Debug)]
pub(crate) struct StatusOptions {
    pub(crate) names: Vec<String>,
    pub(crate) watch: bool,
    pub(crate) deep: bool,
    pub(crate) wide: bool,
    pub(crate) output: OutputFormat,
    pub(crate) extras: StatusExtras,
}

impl StatusOptions {
    fn shows_traffic(&self) -> bool {
        self.output == OutputFormat::Table && self.names.is_empty()
    }
}

/// Colours for a terminal, unless `NO_COLOR` is set.
pub(crate) fn paint_for_stdout(env: &Env) -> Paint {
    Paint { enabled: io::stdout().is_terminal() && env.get("NO_COLOR").is_none_or(str::is_empty) }
}

pub(crate) async fn run(mut client: Client, mut options: StatusOptions, env: &Env) -> Result<Exit, Failure> {
    let layout = Layout { paint: paint_for_stdout(env), wide: options.wide, width: crate::screen::width() };
    if options.watch {
        return watch(client, &options, layout).await;
    }
    let snapshot = fetch_snapshot(&mut client, &options).await?;
    if installation::is_in_supervisor_unit(snapshot.supervisor_pid) {
        options.extras.units_warning = systemd_mode::boot_warning(Some(SystemdMode::Supervised));
    }
    let traffic = if options.shows_traffic() && snapshot.admitted {
        Some(TrafficMeter::start(client).await.next_line().await)
    } else {
        None
    };
    writeln!(io::stdout(), "{}", render_with_traffic(&snapshot, &options, layout, traffic))?;
    Ok(exit_code(&snapshot, !options.names.is_empty()))
}

async fn fetch_snapshot(client: &mut Client, options: &StatusOptions) -> Result<pb::Snapshot, Failure> {
    let request = pb::StatusRequest { names: options.names.clone(), deep: options.deep };
    let snapshot = client.status(request).await?.into_inner();
    let is_unknown = |name: &&String| !snapshot.instances.iter().any(|i| names::matches_instance(name, &i.name));
    if let Some(name) = options.names.iter().find(is_unknown) {
        let all = client.status(pb::StatusRequest::default()).await?.into_inner().instances;
        let known = names::valid_names(all.iter().filter_map(|i| i.name.parse().ok()));
        return Err(Failure::new(Exit::NotFound, names::unknown_name_message(name, &known)));
    }
    Ok(snapshot)
}

async fn watch(mut client: Client, options: &StatusOptions, layout: Layout) -> Result<Exit, Failure> {
    // Report an unknown name before the screen is cleared.
    let last_exit_code = Cell::new(exit_code(&fetch_snapshot(&mut client, options).await?, !options.names.is_empty()));
    let mut changes =
        client.watch_status(pb::StatusRequest { names: options.names.clone(), deep: false }).await?.into_inner();
    let is_periodic = options.output == OutputFormat::Table && io::stdout().is_terminal();
    let view = async |live_view: &LiveView| {
        let mut traffic_meter =
            if is_periodic && options.shows_traffic() { Some(TrafficMeter::start(client.clone()).await) } else { None };
        let mut tick = ticker();
        let mut traffic = None;
        loop {
            // Both branches are cancel-safe: a stream, a timer.
            tokio::select! {
                change = changes.message() => if change?.is_none() { return Ok(()) },
                _ = tick.tick(), if is_periodic =>
                    if let Some(traffic_meter) = &mut traffic_meter { traffic = Some(traffic_meter.next_line().await) },
            }
            let snapshot = fetch_snapshot(&mut client, options).await?;
            last_exit_code.set(exit_code(&snapshot, !options.names.is_empty()));
            match options.output {
                OutputFormat::Table => live_view.draw(&render_with_traffic(
                    &snapshot,
                    options,
                    Layout { width: crate::screen::width(), ..layout },
                    traffic.clone(),
                ))?,
                output => writeln!(io::stdout(), "{}", render_stream_item(&snapshot, output))?,
            }
        }
    };
    LiveView::run(options.output, view).await?;
    Ok(last_exit_code.get())
}

/// Timer for redraws. Ticks that were missed, for example during Ctrl-Z, are not made up for.
fn ticker() -> tokio::time::Interval {
    let mut tick = tokio::time::interval(REDRAW_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    tick
}

/// Exit code. 0: all wanted instances are Ready; 1: some are not; 3: nothing runs.
pub(crate) fn exit_code(snapshot: &pb::Snapshot, has_names: bool) -> Exit {
    let all_in_state = |state: State| snapshot.instances.iter().all(|i| i.state() == state);
    match snapshot.overall.as_str() {
        _ if all_in_state(State::Down) && snapshot.instances.iter().all(|i| !i.wanted) => Exit::NotRunning,
        _ if has_names && all_in_state(State::Ready) => Exit::Success,
        "ready" => Exit::Success,
        _ => Exit::Failed,
    }
}

/// Health check for a container. The supervisor restarts failed daemons by itself, and restarting the container does
/// not help against problems of other nodes, a full disk or a wrong setting. So the check only fails if the supervisor
/// does not answer, or during the first minute of a start that does not wait for other nodes.
pub(crate) async fn check_alive(mut client: Client) -> Result<Exit, Failure> {
    Ok(health_exit_code(&client.status(pb::StatusRequest::default()).await?.into_inner()))
}

fn health_exit_code(snapshot: &pb::Snapshot) -> Exit {
    let waits_for_nodes = snapshot.instances.iter().any(|instance| instance.waits_for_nodes);
    if snapshot.admitted || waits_for_nodes || snapshot.up_ms > STARTUP_GRACE_MS { Exit::Success } else { Exit::Failed }
}

fn render_with_traffic(
    snapshot: &pb::Snapshot,
    options: &StatusOptions,
    layout: Layout,
    traffic: Option<String>,
) -> String {
    let traffic = traffic.map(|line| format!("\n  {line}")).unwrap_or_default();
    render(snapshot, layout, options.output, &options.extras, || {
        status_table::render_header(snapshot, layout) + &traffic
    })
}

/// The status in the requested format. `header`: text above the table.
pub(crate) fn render(
    snapshot: &pb::Snapshot,
    layout: Layout,
    output: OutputFormat,
    extras: &StatusExtras,
    header: impl FnOnce() -> String,
) -> String {
    let names = snapshot.instances.iter().map(|i| i.name.as_str()).collect();
    let value = json::merge(&json::status_document(snapshot), extras.to_json());
    let mut shown = extras.clone();
    // It is no problem that the api of a stopped node does not answer.
    if snapshot.overall == "down" {
        shown.problems = None;
    }
    json::render(output, &value, names, || {
        format!(
            "{}{}\n\n{}",
            header(),
            shown.render(layout.paint, unix_ms_u64()),
            status_table::render_tree(snapshot, layout, &BTreeMap::new())
        )
    })
}

/// One status of a stream for programs.
pub(crate) fn render_stream_item(snapshot: &pb::Snapshot, output: OutputFormat) -> String {
    match output {
        OutputFormat::Name => snapshot.instances.iter().map(|i| i.name.as_str()).collect::<Vec<_>>().join("\n"),
        _ => json::stream_item(&json::status_document(snapshot), output),
    }
}

/// CPU use between two snapshots, by instance. Unit: tenths of a percent.
fn cpu_rates(before: &pb::Snapshot, now: &pb::Snapshot) -> BTreeMap<String, u64> {
    let elapsed_ms = (now.up_ms.saturating_sub(before.up_ms)).max(1);
    let mut rates = BTreeMap::new();
    for instance in &now.instances {
        if let Some(old) = before.instances.iter().find(|old| old.name == instance.name && old.pid == instance.pid) {
            rates.insert(instance.name.clone(), instance.cpu_ms.saturating_sub(old.cpu_ms) * 1000 / elapsed_ms);
        }
    }
    rates
}

/// `wkctl top`: traffic, processes by CPU use, operations, and the last events.
pub(crate) async fn top(mut client: Client, env: &Env) -> Result<Exit, Failure> {
    let options = StatusOptions {
        names: Vec::new(),
        watch: true,
        deep: false,
        wide: false,
        output: OutputFormat::Table,
        extras: StatusExtras::default(),
    };
    let mut before = fetch_snapshot(&mut client, &options).await?;
    let request = pb::EventsRequest { since_ms: 600_000, follow: true, names: Vec::new() };
    let mut events = client.events(request).await?.into_inner();
    let view = async |live_view: &LiveView| {
        let mut traffic_meter = TrafficMeter::start(client.clone()).await;
        let mut tick = ticker();
        let mut recent_events = Vec::new();
        loop {
            // Both branches are cancel-safe: a stream, a timer.
            tokio::select! {
                event = events.message() => {
                    let Some(event) = event? else { return Ok(()) };
                    recent_events.push(crate::events::format_event(&event, paint_for_stdout(env)));
                    if recent_events.len() > TOP_EVENT_COUNT {
                        recent_events.remove(0);
                    }
                    continue;
                }
                _ = tick.tick() => {}
            }
            let traffic = traffic_meter.next_line().await;
            let mut snapshot = fetch_snapshot(&mut client, &options).await?;
            let rates = cpu_rates(&before, &snapshot);
            before = snapshot.clone();
            snapshot.instances.sort_by_key(|i| std::cmp::Reverse(rates.get(&i.name).copied().unwrap_or(0)));
            let layout = Layout { paint: paint_for_stdout(env), wide: false, width: crate::screen::width() };
            let header = status_table::render_header(&snapshot, layout);
            let rows = status_table::render_flat(&snapshot, layout, &rates);
            let key_hint = if io::stdin().is_terminal() && io::stdout().is_terminal() { "   (q: quit)" } else { "" };
            live_view.draw(&format!("{header}\n  {traffic}{key_hint}\n\n{rows}\n\n{}", recent_events.join("\n")))?;
        }
    };
    LiveView::run(OutputFormat::Table, view).await?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::LastBackup;

    fn snapshot(states: &[(State, u64)]) -> pb::Snapshot {
        let instances = states.iter().enumerate().map(|(n, (state, cpu_ms))| pb::InstanceStatus {
            name: format!("worker.user@{n}"),
            state: (*state).into(),
            pid: 7,
            cpu_ms: *cpu_ms,
            ..Default::default()
        });
        pb::Snapshot { overall: "degraded".into(), instances: instances.collect(), ..Default::default() }
    }

    #[test]
    fn exit_code_reflects_overall_state() {
        let mut status = snapshot(&[(State::Ready, 0), (State::Backoff, 0)]);
        assert_eq!(exit_code(&status, false), Exit::Failed);
        status.overall = "ready".into();
        assert_eq!(exit_code(&status, false), Exit::Success);
        status.instances.iter_mut().for_each(|i| i.set_state(State::Down));
        status.overall = "down".into();
        assert_eq!(exit_code(&status, false), Exit::NotRunning);
    }

    #[test]
    fn alive_fails_only_during_startup_grace() {
        let health_for =
            |admitted, up_ms| health_exit_code(&pb::Snapshot { admitted, up_ms, ..snapshot(&[(State::Backoff, 0)]) });
        assert_eq!(health_for(true, 5_000), Exit::Success, "the supervisor starts the process again");
        assert_eq!(
            (health_for(false, 5_000), health_for(false, 90_000)),
            (Exit::Failed, Exit::Success),
            "it begins, or is slow"
        );
        let mut waiting = pb::Snapshot { admitted: false, up_ms: 500, ..snapshot(&[(State::Starting, 0)]) };
        waiting.instances[0].waits_for_nodes = true;
        assert_eq!(health_exit_code(&waiting), Exit::Success);
    }

    #[test]
    fn last_backup_is_shown_above_the_table() {
        let status = snapshot(&[(State::Ready, 0)]);
        let layout = Layout { paint: Paint { enabled: false }, wide: false, width: None };
        let render_as = |output, backup| {
            render(&status, layout, output, &StatusExtras { backup, ..StatusExtras::default() }, || "head".to_owned())
        };
        let last_backup = LastBackup { created_at_ms: 0, bytes: 7 };
        assert!(render_as(OutputFormat::Table, Some(last_backup)).starts_with("head\n  no backup"));
        assert!(render_as(OutputFormat::Table, None).starts_with("head\n\n"));
        assert!(render_as(OutputFormat::Json, Some(last_backup)).contains("\"backup_bytes\": 7"));
        assert!(!render_as(OutputFormat::Json, None).contains("backup"));
    }

    #[test]
    fn cpu_rate_uses_time_between_snapshots() {
        let before = snapshot(&[(State::Ready, 1000), (State::Ready, 0)]);
        let now = pb::Snapshot { up_ms: 1000, ..snapshot(&[(State::Ready, 1500), (State::Ready, 20)]) };
        let rates = cpu_rates(&before, &now);
        assert_eq!(rates.values().copied().collect::<Vec<_>>(), [500, 20]);
    }
}
