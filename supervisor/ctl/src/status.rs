//! `wkctl status` and `wkctl top`: what they show, how often, and the exit code.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use wk_config::Env;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_rpc::clock::unix_ms;
use wk_types::Exit;

use crate::beside::Beside;
use crate::cli::Output;
use crate::failure::Failure;
use crate::json;
use crate::live::Live;
use crate::names;
use crate::paint::Paint;
use crate::patient::Client;
use crate::sets::{self, Set};
use crate::table::{self, Look};
use crate::traffic::Meter;

/// Redraw at least this often, so that ages and CPU use stay up to date.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// Longest usual time of a start. If a start takes longer, the node waits for something that a restart would not fix. Unit: ms.
const BEGINS_MS: u64 = 60_000;
/// Events below the table of `wkctl top`.
const TOP_EVENTS: usize = 8;

/// Options of `wkctl status`.
#[derive(Debug)]
pub(crate) struct Ask {
    pub(crate) names: Vec<String>,
    pub(crate) watch: bool,
    pub(crate) deep: bool,
    pub(crate) wide: bool,
    pub(crate) output: Output,
    pub(crate) beside: Beside,
}

impl Ask {
    fn shows_traffic(&self) -> bool {
        self.output == Output::Table && self.names.is_empty()
    }
}

/// Colours for a terminal, unless `NO_COLOR` is set.
pub(crate) fn paint(env: &Env) -> Paint {
    Paint { on: io::stdout().is_terminal() && env.get("NO_COLOR").is_none_or(str::is_empty) }
}

pub(crate) async fn run(mut client: Client, mut ask: Ask, env: &Env) -> Result<Exit, Failure> {
    let look = Look { paint: paint(env), wide: ask.wide, width: crate::screen::width() };
    if ask.watch {
        return watch(client, &ask, look).await;
    }
    let snapshot = fetch(&mut client, &ask).await?;
    if sets::is_in_service(snapshot.supervisor_pid) {
        ask.beside.units_warning = sets::warning(Some(Set::Service));
    }
    let traffic = if ask.shows_traffic() && snapshot.admitted { Some(Meter::start(client).await.line().await) } else { None };
    writeln!(io::stdout(), "{}", text(&snapshot, &ask, look, traffic))?;
    Ok(exit(&snapshot, !ask.names.is_empty()))
}

async fn fetch(client: &mut Client, ask: &Ask) -> Result<pb::Snapshot, Failure> {
    let request = pb::StatusRequest { names: ask.names.clone(), deep: ask.deep };
    let snapshot = client.status(request).await?.into_inner();
    let nobody = |name: &&String| !snapshot.instances.iter().any(|i| names::means(name, &i.name));
    if let Some(name) = ask.names.iter().find(nobody) {
        let all = client.status(pb::StatusRequest::default()).await?.into_inner().instances;
        let known = names::known(all.iter().filter_map(|i| i.name.parse().ok()));
        return Err(Failure::new(Exit::Unknown, names::unknown(name, &known)));
    }
    Ok(snapshot)
}

async fn watch(mut client: Client, ask: &Ask, look: Look) -> Result<Exit, Failure> {
    // Report an unknown name before the screen is cleared.
    let result = Cell::new(exit(&fetch(&mut client, ask).await?, !ask.names.is_empty()));
    let mut changes = client.watch_status(pb::StatusRequest { names: ask.names.clone(), deep: false }).await?.into_inner();
    let ticks = ask.output == Output::Table && io::stdout().is_terminal();
    let view = async |live: &Live| {
        let mut meter = if ticks && ask.shows_traffic() { Some(Meter::start(client.clone()).await) } else { None };
        let (mut tick, mut traffic) = (ticker(), None);
        loop {
            // Both branches are cancel-safe: a stream, a timer.
            tokio::select! {
                change = changes.message() => if change?.is_none() { return Ok(()) },
                _ = tick.tick(), if ticks => if let Some(meter) = &mut meter { traffic = Some(meter.line().await) },
            }
            let snapshot = fetch(&mut client, ask).await?;
            result.set(exit(&snapshot, !ask.names.is_empty()));
            match ask.output {
                Output::Table => live.draw(&text(&snapshot, ask, Look { width: crate::screen::width(), ..look }, traffic.clone()))?,
                output => writeln!(io::stdout(), "{}", streamed(&snapshot, output))?,
            }
        }
    };
    Live::run(ask.output, view).await?;
    Ok(result.get())
}

/// Timer for redraws. Ticks that were missed, for example during Ctrl-Z, are not made up for.
fn ticker() -> tokio::time::Interval {
    let mut tick = tokio::time::interval(REDRAW_EVERY);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    tick
}

/// Exit code. 0: all wanted instances are Ready; 1: some are not; 3: nothing runs.
pub(crate) fn exit(snapshot: &pb::Snapshot, named: bool) -> Exit {
    let all = |state: State| snapshot.instances.iter().all(|i| i.state() == state);
    match snapshot.overall.as_str() {
        _ if all(State::Down) && snapshot.instances.iter().all(|i| !i.wanted) => Exit::NothingRuns,
        _ if named && all(State::Ready) => Exit::Done,
        "ready" => Exit::Done,
        _ => Exit::Failed,
    }
}

/// Health check for a container. The supervisor restarts failed daemons by itself, and restarting the container does not help against problems of
/// other nodes, a full disk or a wrong setting. So the check only fails if the supervisor does not answer, or during the first minute of a start.
pub(crate) async fn alive(mut client: Client) -> Result<Exit, Failure> {
    Ok(health(&client.status(pb::StatusRequest::default()).await?.into_inner()))
}

fn health(snapshot: &pb::Snapshot) -> Exit {
    if snapshot.admitted || snapshot.up_ms > BEGINS_MS { Exit::Done } else { Exit::Failed }
}

fn text(snapshot: &pb::Snapshot, ask: &Ask, look: Look, traffic: Option<String>) -> String {
    let traffic = traffic.map(|line| format!("\n  {line}")).unwrap_or_default();
    picture(snapshot, look, ask.output, &ask.beside, || table::head(snapshot, look) + &traffic)
}

/// The status in the requested format. `head`: text above the table.
pub(crate) fn picture(snapshot: &pb::Snapshot, look: Look, output: Output, beside: &Beside, head: impl FnOnce() -> String) -> String {
    let names = snapshot.instances.iter().map(|i| i.name.as_str()).collect();
    let value = json::with(&json::status(snapshot), beside.value());
    let lines = || beside.lines(look.paint, u64::try_from(unix_ms()).unwrap_or(0));
    json::text(output, &value, names, || format!("{}{}\n\n{}", head(), lines(), table::table(snapshot, look, &BTreeMap::new())))
}

/// One status of a stream for programs.
pub(crate) fn streamed(snapshot: &pb::Snapshot, output: Output) -> String {
    match output {
        Output::Name => snapshot.instances.iter().map(|i| i.name.as_str()).collect::<Vec<_>>().join("\n"),
        _ => json::of_stream(&json::status(snapshot), output),
    }
}

/// CPU use between two snapshots, by instance. Unit: tenths of a percent.
fn rates(before: &pb::Snapshot, now: &pb::Snapshot) -> BTreeMap<String, u64> {
    let past = (now.up_ms.saturating_sub(before.up_ms)).max(1);
    let rate = |i: &pb::InstanceStatus| {
        let old = before.instances.iter().find(|b| b.name == i.name && b.pid == i.pid)?;
        Some((i.name.clone(), i.cpu_ms.saturating_sub(old.cpu_ms) * 1000 / past))
    };
    now.instances.iter().filter_map(rate).collect()
}

/// `wkctl top`: traffic, processes by CPU use, operations, and the last events.
pub(crate) async fn top(mut client: Client, env: &Env) -> Result<Exit, Failure> {
    let ask = Ask { names: Vec::new(), watch: true, deep: false, wide: false, output: Output::Table, beside: Beside::default() };
    let mut before = fetch(&mut client, &ask).await?;
    let request = pb::EventsRequest { since_ms: 600_000, follow: true, names: Vec::new() };
    let mut events = client.events(request).await?.into_inner();
    let view = async |live: &Live| {
        let (mut meter, mut tick, mut last) = (Meter::start(client.clone()).await, ticker(), Vec::new());
        loop {
            // Both branches are cancel-safe: a stream, a timer.
            tokio::select! {
                event = events.message() => {
                    let Some(event) = event? else { return Ok(()) };
                    last.push(crate::events::line(&event, paint(env)));
                    if last.len() > TOP_EVENTS {
                        last.remove(0);
                    }
                    continue;
                }
                _ = tick.tick() => {}
            }
            let traffic = meter.line().await;
            let mut snapshot = fetch(&mut client, &ask).await?;
            let rates = rates(&before, &snapshot);
            before = snapshot.clone();
            snapshot.instances.sort_by_key(|i| std::cmp::Reverse(rates.get(&i.name).copied().unwrap_or(0)));
            let look = Look { paint: paint(env), wide: false, width: crate::screen::width() };
            let (head, flat) = (table::head(&snapshot, look), table::flat(&snapshot, look, &rates));
            let keys = if io::stdin().is_terminal() && io::stdout().is_terminal() { "   (q: quit)" } else { "" };
            live.draw(&format!("{head}\n  {traffic}{keys}\n\n{flat}\n\n{}", last.join("\n")))?;
        }
    };
    Live::run(Output::Table, view).await?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Last;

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
    fn exit_codes_follow_the_table() {
        let mut s = snapshot(&[(State::Ready, 0), (State::Backoff, 0)]);
        assert_eq!(exit(&s, false), Exit::Failed);
        s.overall = "ready".into();
        assert_eq!(exit(&s, false), Exit::Done);
        s.instances.iter_mut().for_each(|i| i.set_state(State::Down));
        s.overall = "down".into();
        assert_eq!(exit(&s, false), Exit::NothingRuns);
    }

    #[test]
    fn a_container_is_healthy_while_a_restart_would_not_help() {
        let of = |admitted, up_ms| health(&pb::Snapshot { admitted, up_ms, ..snapshot(&[(State::Backoff, 0)]) });
        assert_eq!(of(true, 5_000), Exit::Done, "the supervisor starts the process again");
        assert_eq!((of(false, 5_000), of(false, 90_000)), (Exit::Failed, Exit::Done), "it begins, or waits for other nodes");
    }

    #[test]
    fn the_last_backup_stands_above_the_table() {
        let (s, look) = (snapshot(&[(State::Ready, 0)]), Look { paint: Paint { on: false }, wide: false, width: None });
        let said = |output, backup| picture(&s, look, output, &Beside { backup, ..Beside::default() }, || "head".to_owned());
        let last = Last { moment_ms: 0, bytes: 7 };
        assert!(said(Output::Table, Some(last)).starts_with("head\n  no backup") && said(Output::Table, None).starts_with("head\n\n"));
        assert!(said(Output::Json, Some(last)).contains("\"backup_bytes\": 7") && !said(Output::Json, None).contains("backup"));
    }

    #[test]
    fn top_counts_the_time_between_two_looks() {
        let before = snapshot(&[(State::Ready, 1000), (State::Ready, 0)]);
        let now = pb::Snapshot { up_ms: 1000, ..snapshot(&[(State::Ready, 1500), (State::Ready, 20)]) };
        let rates = rates(&before, &now);
        assert_eq!(rates.values().copied().collect::<Vec<_>>(), [500, 20]);
    }
}
