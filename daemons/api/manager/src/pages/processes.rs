//! `/web/processes`: state of each process, the reason, and what to do. The supervisor has all data and carries out all commands (*orders*). These
//! files turn its answers into sentences.

mod ask;
mod log;
mod orders;
mod roll;
mod rows;
mod story;
mod texts;

use std::collections::BTreeMap;
use std::sync::Arc;

use askama::Template;
use axum::Router;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing::get;
use futures_util::future::join;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_proto::cluster::v1::{NodesReply, TroubleKind};
use wk_proto::node::v1::{Instance, State as RowState};
use wk_proto::supervisor::v1::{InstanceStatus, OpsRequest, Snapshot, WhyReply, WhyRequest};
use wk_types::{Daemon, InstanceName};

use super::chart::{Axis, Span};
use super::control::{Supervisor, answer, of_table};
use super::lang::Lang;
use super::lives::{Life, Pause, lives};
use super::visit::{Visit, cookie};
use super::{Pages, path};
use ask::Ask;
use log::LogRow;
use roll::{Clients, Counted, Roll};
use rows::Level;
use story::Story;

/// Cookie with the gateway's counters from before an upgrade.
const COUNTED: &str = "wk_counted";
/// Name of the supervisor's own row.
const SUPERVISOR: &str = "supervisor";

pub(super) fn routes() -> Router<Pages> {
    Router::new().route("/web/processes", get(list).post(orders::act)).route("/web/processes/{name}", get(one))
}

/// Returns whether the page shows a button that kills this process. The button appears only with `demo.kill`, and only for workers, because clients
/// would notice if another daemon were killed.
fn may_kill(pages: &Pages, name: &str) -> bool {
    pages.config.shown.demo_kill && name.parse::<InstanceName>().is_ok_and(|name| matches!(name.daemon, Daemon::Worker(_)))
}

/// Reads the current counters of the gateways.
async fn clients(pages: &Pages, status: &Snapshot) -> Clients {
    let metrics = timeout(PAGE_DEADLINE, pages.monitor.metrics()).await.unwrap_or_default();
    Clients::of(&metrics, status)
}

/// Program that starts the processes of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Runs {
    Supervisor,
    /// There is a supervisor, but it does not answer.
    Silent,
    /// systemd units.
    Units,
}

/// The last hour of a process as a bar with gaps. Positions and widths are in percent.
#[derive(Debug, Default, PartialEq, Eq)]
struct Bar {
    from: String,
    width: String,
    cuts: Vec<(String, String)>,
}

impl Bar {
    /// `up_ms` is the uptime of a process that was never restarted. It gives the start of the bar if no event does.
    fn new(life: Option<&Life>, up_ms: Option<u64>, axis: &Axis) -> Self {
        let since = life.and_then(|life| life.since_ms).or_else(|| up_ms.map(|up_ms| axis.to_ms.saturating_sub_unsigned(up_ms)));
        let since = since.unwrap_or(i64::MIN).max(axis.from_ms);
        let pauses = life.map_or(&[][..], |life| &life.pauses);
        let cut = |pause: &Pause| (axis.at(&pause.from_ms), axis.width(&pause.from_ms, &pause.to_ms.unwrap_or(axis.to_ms)));
        Self { from: axis.at(&since), width: axis.width(&since, &axis.to_ms), cuts: pauses.iter().map(cut).collect() }
    }
}

/// A row of the table.
struct Row {
    name: String,
    selected: bool,
    last: bool,
    state: (Level, String),
    /// An upgrade would replace it.
    old: bool,
    life: Bar,
    up: String,
    /// Number of restarts as in `wkctl status`, without those that an operator requested.
    crashes: u32,
    busy: String,
    memory: String,
    /// Memory use as a share of the process's limit. Unit: percent.
    share: Option<u64>,
}

/// Details of the selected process.
#[derive(Default)]
struct Detail {
    name: String,
    story: Story,
    /// Number of crashes and the time of the first one, with markup.
    crashes: String,
    /// The processes that it waits for. The last one is the cause.
    chain: Vec<(String, String)>,
    facts: Vec<(&'static str, String)>,
    log: Vec<LogRow>,
    held: bool,
    runs: bool,
    kill: bool,
}

/// Processes of another node. Orders for them need the supervisor of that node.
struct Elsewhere {
    node: u32,
    rows: Vec<(String, Level, String)>,
}

#[derive(Template)]
#[template(path = "processes.html", blocks = ["state", "table", "others", "detail"])]
struct ProcessesPage<'a> {
    v: &'a Visit,
    others: Vec<Elsewhere>,
    runs: Runs,
    heading: (String, String),
    status: &'a Snapshot,
    rows: Vec<Row>,
    /// Running time of the supervisor.
    up: String,
    detail: Detail,
    /// The reader has selected the process. On a phone, its details then fill the whole page.
    chosen: bool,
    roll: Option<Roll>,
    /// An upgrade would replace at least one process.
    old: bool,
    ask: Ask,
}

impl ProcessesPage<'_> {
    /// Returns the address of a process.
    #[expect(clippy::unused_self, reason = "templates reach it through the page")]
    fn at(&self, name: &str) -> String {
        path(&["processes", name])
    }
}

async fn list(State(pages): State<Pages>, visit: Visit, headers: HeaderMap) -> Response {
    show(&pages, &visit, &headers, "").await
}

async fn one(State(pages): State<Pages>, Path(name): Path<String>, visit: Visit, headers: HeaderMap) -> Response {
    if visit.asked("log") == "1" { log::show(&pages, &visit, &name).await } else { show(&pages, &visit, &headers, &name).await }
}

/// Shows the page with one process selected. If `wanted` is empty, the process with the worst problem is selected.
async fn show(pages: &Pages, visit: &Visit, headers: &HeaderMap, wanted: &str) -> Response {
    let control = pages.control.of(&visit.operator);
    let seen = pages.seen.look(pages, visit).await;
    // The chart ends at the time of the sample, so the bars change only with the next sample.
    let (t, axis) = (visit.t, Axis::new(Span::Hour, seen.sample.now_ms));
    let runs = match &seen.status {
        _ if !pages.control.is_there() => Runs::Units,
        Some(_) => Runs::Supervisor,
        None => Runs::Silent,
    };
    let status = seen.status.or_else(|| of_table(&pages.table.get()).map(Arc::new)).unwrap_or_default();
    let name = if wanted.is_empty() { rows::worst(&status).map_or("", |one| one.name.as_str()) } else { wanted };
    let known = name == SUPERVISOR || status.instances.iter().any(|one| one.name == name);
    let asks = runs == Runs::Supervisor;
    let rolls = async {
        if asks && visit.wants("state") {
            rolls(pages, control.clone(), cookie(headers, &visit.own_cookie(COUNTED)), &status).await
        } else {
            None
        }
    };
    let detail = async {
        match asks && known && visit.wants("detail") {
            true if name == SUPERVISOR => own(visit, &status, control.clone()).await,
            true => {
                let said = pages.seen.reasons(name, seen.asked, reasons(name, control.clone())).await;
                explained(pages, visit, name, &status, &said)
            }
            false => Detail { name: name.to_owned(), ..Detail::default() },
        }
    };
    let (roll, mut detail) = join(rolls, detail).await;
    let ask = if asks && visit.wants("") { ask::of(pages, visit, &status, wanted).await } else { Ask::Nothing };
    let events = &seen.sample.events;
    let hour = events.get(events.partition_point(|event| event.wall_ms < axis.from_ms)..).unwrap_or_default();
    let lives = lives(hour);
    if let Some((since, count)) = lives.get(name).and_then(Life::crashes).filter(|_| detail.story.level == Level::Now) {
        detail.crashes = t.crashes(count, visit.time(&since));
    }
    let heading = match runs {
        Runs::Supervisor => rows::heading(t, &status),
        Runs::Silent => (t.supervisor_away().to_owned(), t.all_go_on().to_owned()),
        Runs::Units => (t.on_units().to_owned(), t.use_systemctl().to_owned()),
    };
    let page = ProcessesPage {
        v: visit,
        others: seen.nodes.as_deref().map(|nodes| elsewhere(t, nodes)).unwrap_or_default(),
        runs,
        heading,
        rows: table(pages, visit, &status, name, &lives, &axis),
        up: up(t, status.up_ms),
        chosen: !wanted.is_empty(),
        detail,
        roll,
        old: !ask::old(&status, true).is_empty(),
        ask,
        status: &status,
    };
    let parts: [super::visit::Part<'_>; 4] = [
        ("state", &|| page.as_state().render()),
        ("table", &|| page.as_table().render()),
        ("others", &|| page.as_others().render()),
        ("detail", &|| page.as_detail().render()),
    ];
    let response = visit.show(&page, &parts);
    if known || name.is_empty() { response } else { visit.missing(response) }
}

/// Lists the processes of the other nodes, as those nodes report them. Nodes that do not answer are left out.
fn elsewhere(t: Lang, reply: &NodesReply) -> Vec<Elsewhere> {
    let is_away = |id: u32| reply.troubles.iter().any(|trouble| trouble.node == id && trouble.kind() == TroubleKind::Away);
    let others = reply.nodes.iter().filter(|node| node.id != reply.node && !is_away(node.id));
    let row = |process: &Instance| {
        let (name, crash_loop) = (process.name.clone(), process.crash_loop);
        let one = InstanceStatus { name, crash_loop, state: process.state, wanted: true, ..InstanceStatus::default() };
        let rests = one.state() == RowState::Ready && !matches!(one.name.split('@').next(), Some("cluster" | "gateway" | "api"));
        let (level, word) = if rests { (Level::Quiet, t.rests().to_owned()) } else { rows::word(t, &one, None) };
        (one.name, level, word)
    };
    others.map(|node| Elsewhere { node: node.id, rows: node.processes.iter().map(row).collect() }).collect()
}

/// Returns the upgrade to show. `own`: the cookie of an upgrade that this browser has started.
async fn rolls(pages: &Pages, mut control: Supervisor, own: Option<String>, status: &Snapshot) -> Option<Roll> {
    let own = own.and_then(|text| roll::read(&text));
    // The result of a finished upgrade is only shown in the browser that started it.
    let ops = if own.is_some() { answer(control.ops(OpsRequest {})).await.ok()?.ops } else { status.ops.clone() };
    let op = roll::find(&ops, own.map(|(op, _)| op))?;
    let said = roll::said(control, op.op);
    match own.filter(|(own, _)| *own == op.op) {
        None => Some(Roll::new(op, &said.await, status)),
        Some((_, before)) => {
            let (said, now) = join(said, clients(pages, status)).await;
            let clients = Counted { lost: before.lost(&now), online: now.online };
            Some(Roll { clients: Some(clients), ..Roll::new(op, &said, status) })
        }
    }
}

fn table(pages: &Pages, visit: &Visit, status: &Snapshot, selected: &str, lives: &BTreeMap<String, Life>, axis: &Axis) -> Vec<Row> {
    let t = visit.t;
    let busy = pages.control.busy(&status.instances);
    let rows = status.instances.iter().zip(busy).enumerate().map(|(at, (one, busy))| {
        let runs = one.pid != 0 && one.up_ms > 0;
        let figure = |text: String| if runs { text } else { "–".to_owned() };
        let life = lives.get(one.name.as_str());
        let first_ms = Some(one.up_ms).filter(|_| runs && one.generation <= 1);
        Row {
            name: one.name.clone(),
            selected: one.name == selected,
            last: at + 1 == status.instances.len(),
            state: rows::word(t, one, rows::next_try(&one.why)),
            old: !one.pending_restart.is_empty(),
            life: Bar::new(life, first_ms, axis),
            up: figure(up(t, one.up_ms)),
            crashes: one.restarts,
            busy: figure(rows::percent(busy)),
            memory: figure(t.bytes(one.memory_bytes)),
            share: (one.memory_max > 0).then(|| (one.memory_bytes * 100 / one.memory_max).min(100)),
        }
    });
    rows.collect()
}

/// Formats an age for the table. All ages below 10 s get the same text, so that the cell does not change with every update.
fn up(t: Lang, ms: u64) -> String {
    if ms < 10_000 { t.below_ten_s().to_owned() } else { t.span(ms) }
}

/// Describes the supervisor itself.
async fn own(visit: &Visit, status: &Snapshot, control: Supervisor) -> Detail {
    let t = visit.t;
    let mut facts =
        vec![("PID", status.supervisor_pid.to_string()), (t.data(), status.data_dir.clone()), (t.limits(), status.containment.clone())];
    if !status.waiting_keys.is_empty() {
        facts.push((t.waits_for_restart(), t.config_waits(status.waiting_keys.join(", "))));
    }
    let refused = !status.config_refused.is_empty();
    let what = if refused { t.refused_file().to_owned() } else { t.ready_for(story::age(t, status.up_ms)) };
    let story =
        Story { level: if refused { Level::Soon } else { Level::Well }, what, why: status.config_refused.clone(), ..Story::default() };
    Detail {
        name: SUPERVISOR.into(),
        story,
        facts,
        log: log::last(control, SUPERVISOR, 8).await.unwrap_or_default(),
        runs: true,
        ..Detail::default()
    }
}

async fn reasons(name: &str, mut control: Supervisor) -> WhyReply {
    answer(control.why(WhyRequest { name: name.to_owned() })).await.unwrap_or_default()
}

/// Collects the details that explain the state of a process.
fn explained(pages: &Pages, visit: &Visit, name: &str, status: &Snapshot, why: &WhyReply) -> Detail {
    let one = why.instance.clone().unwrap_or_default();
    let daemon = name.split('@').next().unwrap_or_default();
    Detail {
        name: name.to_owned(),
        story: story::tell(visit.t, why, daemon),
        crashes: String::new(),
        chain: why.chain.iter().skip(1).map(|link| (link.name.clone(), story::of_link(visit.t, link, status))).collect(),
        facts: facts(visit.t, why, &one),
        log: why.log_tail.iter().rev().take(8).rev().map(|line| LogRow::of(line)).collect(),
        held: one.held,
        runs: one.pid != 0,
        kill: may_kill(pages, name) && one.pid != 0,
    }
}

fn facts(t: Lang, why: &WhyReply, one: &InstanceStatus) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    if let Some(next) = why.next_attempt_ms {
        let then = why.backoff_ms.first().map(|ms| t.span(*ms)).unwrap_or_default();
        facts.push((t.next_start(), t.then_after(t.span(next), then)));
    }
    if one.pid != 0 {
        facts.push(("PID", one.pid.to_string()));
    }
    if one.fds_max > 0 {
        facts.push((t.files(), t.of(t.count(one.open_fds.into()), t.count(one.fds_max))));
    }
    if !one.means.is_empty() {
        facts.push((t.works_by(), if one.means_why.is_empty() { one.means.clone() } else { format!("{}: {}", one.means, one.means_why) }));
    }
    for pending in &one.pending_restart {
        facts.push((t.waits_for_restart(), if pending == "binary" { t.old_program() } else { t.old_config() }.to_owned()));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_process_has_a_short_bar_before_an_event_tells_of_it() {
        let axis = Axis::new(Span::Hour, 7_200_000);
        let width = |life, up_ms| Bar::new(life, up_ms, &axis).width;
        assert_eq!((width(None, Some(360_000)), width(None, None)), (axis.width(&6_840_000, &7_200_000), axis.width(&0, &7_200_000)));
        let life = Life { since_ms: Some(5_400_000), ..Life::default() };
        assert_eq!(width(Some(&life), Some(5)), axis.width(&5_400_000, &7_200_000), "what is known counts");
    }
}
