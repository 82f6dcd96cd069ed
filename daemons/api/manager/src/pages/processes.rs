//! `/web/processes`: state of each process, the reason, and what to do. The supervisor has all data and carries out all
//! commands. These files turn its answers into sentences.

mod dialog;
mod explanation;
mod forms;
mod log;
mod roll;
mod summary;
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
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_proto::cluster::v1::{NodesReply, TroubleKind};
use wk_proto::node::v1::{Instance, State as ProcessState};
use wk_proto::supervisor::v1::{InstanceStatus, OpsRequest, Snapshot, WhyReply, WhyRequest};
use wk_types::{Daemon, InstanceName};

use super::chart::{Axis, Span};
use super::context::{PageContext, cookie};
use super::lang::Lang;
use super::supervisor_client::{Supervisor, call_with_timeout, status_from_table};
use super::timeline::{Outage, Timeline, build_timelines};
use super::{Pages, path};
use dialog::Dialog;
use explanation::Explanation;
use log::LogRow;
use roll::{ClientCounters, ClientImpact, Roll};
use summary::Severity;

/// Cookie with the gateway's counters from before an upgrade.
const COUNTERS_COOKIE: &str = "wk_counted";
/// Name of the supervisor's own row.
const SUPERVISOR: &str = "supervisor";

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route("/web/processes", get(show_list).post(forms::handle_action))
        .route("/web/processes/{name}", get(show_process))
}

/// Returns whether the page shows a button that kills this process. The button appears only with `demo.kill`, and only
/// for workers, because clients would notice if another daemon were killed.
fn can_kill(pages: &Pages, name: &str) -> bool {
    pages.config.monitoring.demo_allows_kill
        && name.parse::<InstanceName>().is_ok_and(|name| matches!(name.daemon, Daemon::Worker(_)))
}

/// Reads the current counters of the gateways.
async fn read_client_counters(pages: &Pages, status: &Snapshot) -> ClientCounters {
    let metrics = timeout(MANAGER_PAGE_DEADLINE, pages.monitor.metrics()).await.unwrap_or_default();
    ClientCounters::from_metrics(&metrics, status)
}

/// Program that starts the processes of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProcessManager {
    Supervisor,
    /// There is a supervisor, but it does not answer.
    SupervisorDown,
    /// systemd units.
    Systemd,
}

/// The last hour of a process as a bar with gaps. Positions and widths are in percent.
#[derive(Debug, Default, PartialEq, Eq)]
struct UptimeBar {
    x: String,
    width: String,
    gaps: Vec<(String, String)>,
}

impl UptimeBar {
    /// `up_ms` is the uptime of a process that was never restarted. It gives the start of the bar if no event does.
    fn new(timeline: Option<&Timeline>, up_ms: Option<u64>, axis: &Axis) -> Self {
        let since_ms = timeline
            .and_then(|timeline| timeline.since_ms)
            .or_else(|| up_ms.map(|up_ms| axis.to_ms.saturating_sub_unsigned(up_ms)));
        let since_ms = since_ms.unwrap_or(i64::MIN).max(axis.from_ms);
        let outages = timeline.map_or(&[][..], |timeline| &timeline.outages);
        let gap = |outage: &Outage| {
            (axis.position(&outage.from_ms), axis.width(&outage.from_ms, &outage.to_ms.unwrap_or(axis.to_ms)))
        };
        Self {
            x: axis.position(&since_ms),
            width: axis.width(&since_ms, &axis.to_ms),
            gaps: outages.iter().map(gap).collect(),
        }
    }
}

/// A row of the table.
struct ProcessRow {
    name: String,
    is_selected: bool,
    is_last: bool,
    state: (Severity, String),
    /// An upgrade would replace it.
    is_outdated: bool,
    uptime_bar: UptimeBar,
    uptime: String,
    /// Number of restarts as in `wkctl status`, without those that an operator requested.
    crashes: u32,
    cpu: String,
    memory: String,
    /// Memory use as a share of the process's limit. Unit: percent.
    memory_percent: Option<u64>,
}

/// Details of the selected process.
#[derive(Default)]
struct ProcessDetail {
    name: String,
    explanation: Explanation,
    /// Number of crashes and the time of the first one, with markup.
    crashes: String,
    /// The processes that it waits for. The last one is the cause.
    dependency_chain: Vec<(String, String)>,
    properties: Vec<(&'static str, String)>,
    log: Vec<LogRow>,
    is_held: bool,
    is_running: bool,
    can_kill: bool,
}

/// Processes of another node. Commands for them need the supervisor of that node.
struct RemoteNode {
    node: u32,
    rows: Vec<(String, Severity, String)>,
}

#[derive(Template)]
#[template(path = "processes.html", blocks = ["state", "table", "other_nodes", "detail"])]
struct ProcessesPage<'a> {
    ctx: &'a PageContext,
    remote_nodes: Vec<RemoteNode>,
    manager: ProcessManager,
    heading: (String, String),
    status: &'a Snapshot,
    rows: Vec<ProcessRow>,
    /// Running time of the supervisor.
    uptime: String,
    detail: ProcessDetail,
    /// The reader has selected the process. On a phone, its details then fill the whole page.
    has_selection: bool,
    roll: Option<Roll>,
    /// An upgrade would replace at least one process.
    has_outdated: bool,
    dialog: Dialog,
}

impl ProcessesPage<'_> {
    /// Returns the URL of a process.
    #[expect(clippy::unused_self, reason = "templates reach it through the page")]
    fn process_url(&self, name: &str) -> String {
        path(&["processes", name])
    }
}

async fn show_list(State(pages): State<Pages>, ctx: PageContext, headers: HeaderMap) -> Response {
    show(&pages, &ctx, &headers, "").await
}

async fn show_process(
    State(pages): State<Pages>,
    Path(name): Path<String>,
    ctx: PageContext,
    headers: HeaderMap,
) -> Response {
    if ctx.query_param("log") == "1" {
        log::show(&pages, &ctx, &name).await
    } else {
        show(&pages, &ctx, &headers, &name).await
    }
}

/// Shows the page with one process selected. If `requested` is empty, the process with the worst problem is selected.
async fn show(pages: &Pages, ctx: &PageContext, headers: &HeaderMap, requested: &str) -> Response {
    let supervisor = pages.supervisor.client_for(&ctx.operator);
    let state = pages.state_cache.get(pages, ctx).await;
    // The chart ends at the time of the sample, so the bars change only with the next sample.
    let (t, axis) = (ctx.t, Axis::new(Span::Hour, state.sample.now_ms));
    let manager = match &state.status {
        _ if !pages.supervisor.socket_exists() => ProcessManager::Systemd,
        Some(_) => ProcessManager::Supervisor,
        None => ProcessManager::SupervisorDown,
    };
    let status = state.status.or_else(|| status_from_table(&pages.node_table.get()).map(Arc::new)).unwrap_or_default();
    let name = if requested.is_empty() {
        summary::most_relevant(&status).map_or("", |instance| instance.name.as_str())
    } else {
        requested
    };
    let exists = name == SUPERVISOR || status.instances.iter().any(|instance| instance.name == name);
    let has_supervisor = manager == ProcessManager::Supervisor;
    let load_roll = async {
        if has_supervisor && ctx.should_render("state") {
            current_roll(pages, supervisor.clone(), cookie(headers, &ctx.cookie_name(COUNTERS_COOKIE)), &status).await
        } else {
            None
        }
    };
    let detail = async {
        match has_supervisor && exists && ctx.should_render("detail") {
            true if name == SUPERVISOR => supervisor_detail(ctx, &status, supervisor.clone()).await,
            true => {
                let reply = pages
                    .state_cache
                    .get_explanation(name, state.fetched_at, fetch_explanation(name, supervisor.clone()))
                    .await;
                process_detail(pages, ctx, name, &status, &reply)
            }
            false => ProcessDetail { name: name.to_owned(), ..ProcessDetail::default() },
        }
    };
    let (roll, mut detail) = join(load_roll, detail).await;
    let dialog = if has_supervisor && ctx.should_render("") {
        dialog::from_query(pages, ctx, &status, requested).await
    } else {
        Dialog::Closed
    };
    let events = &state.sample.events;
    let recent_events = events.get(events.partition_point(|event| event.wall_ms < axis.from_ms)..).unwrap_or_default();
    let timelines = build_timelines(recent_events);
    if let Some((since_ms, count)) = timelines
        .get(name)
        .and_then(Timeline::crash_streak)
        .filter(|_| detail.explanation.severity == Severity::Critical)
    {
        detail.crashes = t.crashes(count, ctx.time_html(&since_ms));
    }
    let heading = match manager {
        ProcessManager::Supervisor => summary::heading(t, &status),
        ProcessManager::SupervisorDown => (t.supervisor_down().to_owned(), t.supervisor_down_help().to_owned()),
        ProcessManager::Systemd => (t.managed_by_systemd().to_owned(), t.use_systemctl().to_owned()),
    };
    let page = ProcessesPage {
        ctx,
        remote_nodes: state.nodes.as_deref().map(|nodes| remote_nodes(t, nodes)).unwrap_or_default(),
        manager,
        heading,
        rows: table_rows(pages, ctx, &status, name, &timelines, &axis),
        uptime: format_uptime(t, status.up_ms),
        has_selection: !requested.is_empty(),
        detail,
        roll,
        has_outdated: !dialog::outdated_processes(&status, true).is_empty(),
        dialog,
        status: &status,
    };
    let parts: [super::context::LivePart<'_>; 4] = [
        ("state", &|| page.as_state().render()),
        ("table", &|| page.as_table().render()),
        ("others", &|| page.as_other_nodes().render()),
        ("detail", &|| page.as_detail().render()),
    ];
    let response = ctx.render(&page, &parts);
    if exists || name.is_empty() { response } else { ctx.with_not_found(response) }
}

/// Lists the processes of the other nodes, as those nodes report them. Nodes that do not answer are left out.
fn remote_nodes(t: Lang, reply: &NodesReply) -> Vec<RemoteNode> {
    let is_unreachable =
        |id: u32| reply.problems.iter().any(|report| report.node == id && report.kind() == TroubleKind::Away);
    let remote_nodes = reply.nodes.iter().filter(|node| node.id != reply.node && !is_unreachable(node.id));
    let row = |process: &Instance| {
        let (name, crash_loop) = (process.name.clone(), process.crash_loop);
        let instance =
            InstanceStatus { name, crash_loop, state: process.state, wanted: true, ..InstanceStatus::default() };
        let is_standby = instance.state() == ProcessState::Ready
            && !matches!(instance.name.split('@').next(), Some("cluster" | "gateway" | "api"));
        let (severity, label) =
            if is_standby { (Severity::Info, t.standby().to_owned()) } else { summary::state_label(t, &instance) };
        (instance.name, severity, label)
    };
    remote_nodes.map(|node| RemoteNode { node: node.id, rows: node.processes.iter().map(row).collect() }).collect()
}

/// Returns the upgrade to show. `roll_cookie`: the cookie of an upgrade that this browser has started.
async fn current_roll(
    pages: &Pages,
    mut supervisor: Supervisor,
    roll_cookie: Option<String>,
    status: &Snapshot,
) -> Option<Roll> {
    let roll_cookie = roll_cookie.and_then(|text| roll::decode_cookie(&text));
    // The result of a finished upgrade is only shown in the browser that started it.
    let ops = if roll_cookie.is_some() {
        call_with_timeout(supervisor.ops(OpsRequest {})).await.ok()?.ops
    } else {
        status.ops.clone()
    };
    let op = roll::find_roll(&ops, roll_cookie.map(|(op, _)| op))?;
    let events = roll::past_events(supervisor, op.op);
    match roll_cookie.filter(|(initiated_op, _)| *initiated_op == op.op) {
        None => Some(Roll::new(op, &events.await, status)),
        Some((_, before)) => {
            let (events, current) = join(events, read_client_counters(pages, status)).await;
            let clients = ClientImpact { disconnected: before.disconnected_until(&current), online: current.online };
            Some(Roll { clients: Some(clients), ..Roll::new(op, &events, status) })
        }
    }
}

fn table_rows(
    pages: &Pages,
    ctx: &PageContext,
    status: &Snapshot,
    selected_name: &str,
    timelines: &BTreeMap<String, Timeline>,
    axis: &Axis,
) -> Vec<ProcessRow> {
    let t = ctx.t;
    let cpu = pages.supervisor.cpu_usage(&status.instances);
    let rows = status.instances.iter().zip(cpu).enumerate().map(|(index, (instance, cpu))| {
        let is_running = instance.pid != 0 && instance.up_ms > 0;
        let or_dash = |text: String| if is_running { text } else { "–".to_owned() };
        let timeline = timelines.get(instance.name.as_str());
        let first_uptime_ms = Some(instance.up_ms).filter(|_| is_running && instance.generation <= 1);
        ProcessRow {
            name: instance.name.clone(),
            is_selected: instance.name == selected_name,
            is_last: index + 1 == status.instances.len(),
            state: summary::state_label(t, instance),
            is_outdated: !instance.pending_restart.is_empty(),
            uptime_bar: UptimeBar::new(timeline, first_uptime_ms, axis),
            uptime: or_dash(format_uptime(t, instance.up_ms)),
            crashes: instance.restarts,
            cpu: or_dash(summary::format_cpu(cpu)),
            memory: or_dash(t.bytes(instance.memory_bytes)),
            memory_percent: (instance.memory_max > 0)
                .then(|| (instance.memory_bytes * 100 / instance.memory_max).min(100)),
        }
    });
    rows.collect()
}

/// Formats an age for the table. All ages below 10 s get the same text, so that the cell does not change with every
/// update.
fn format_uptime(t: Lang, ms: u64) -> String {
    if ms < 10_000 { t.below_ten_s().to_owned() } else { t.duration(ms) }
}

/// Describes the supervisor itself.
async fn supervisor_detail(ctx: &PageContext, status: &Snapshot, supervisor: Supervisor) -> ProcessDetail {
    let t = ctx.t;
    let mut properties = vec![
        ("PID", status.supervisor_pid.to_string()),
        (t.data(), status.data_dir.clone()),
        (t.limits(), status.containment.clone()),
    ];
    if !status.waiting_keys.is_empty() {
        properties.push((t.outdated(), t.config_pending(status.waiting_keys.join(", "))));
    }
    let refused = !status.config_refused.is_empty();
    let summary = if refused {
        t.config_file_refused().to_owned()
    } else {
        t.ready_for(explanation::format_age(t, status.up_ms))
    };
    let explanation = Explanation {
        severity: if refused { Severity::Warning } else { Severity::Normal },
        summary,
        details: status.config_refused.clone(),
        ..Explanation::default()
    };
    ProcessDetail {
        name: SUPERVISOR.into(),
        explanation,
        properties,
        log: log::tail(supervisor, SUPERVISOR, 8).await.unwrap_or_default(),
        is_running: true,
        ..ProcessDetail::default()
    }
}

async fn fetch_explanation(name: &str, mut supervisor: Supervisor) -> WhyReply {
    call_with_timeout(supervisor.why(WhyRequest { name: name.to_owned() })).await.unwrap_or_default()
}

/// Collects the details that explain the state of a process.
fn process_detail(pages: &Pages, ctx: &PageContext, name: &str, status: &Snapshot, reply: &WhyReply) -> ProcessDetail {
    let instance = reply.instance.clone().unwrap_or_default();
    let daemon = name.split('@').next().unwrap_or_default();
    ProcessDetail {
        name: name.to_owned(),
        explanation: explanation::explain(ctx.t, reply, daemon),
        crashes: String::new(),
        dependency_chain: reply
            .chain
            .iter()
            .skip(1)
            .map(|link| (link.name.clone(), explanation::describe_dependency(ctx.t, link, status)))
            .collect(),
        properties: process_properties(ctx.t, reply, &instance),
        log: reply.log_tail.iter().rev().take(8).rev().map(|line| LogRow::parse(line)).collect(),
        is_held: instance.held,
        is_running: instance.pid != 0,
        can_kill: can_kill(pages, name) && instance.pid != 0,
    }
}

fn process_properties(t: Lang, reply: &WhyReply, instance: &InstanceStatus) -> Vec<(&'static str, String)> {
    let mut properties = Vec::new();
    if let Some(next_ms) = reply.next_attempt_ms {
        let following = reply.backoff_ms.first().map(|ms| t.duration(*ms)).unwrap_or_default();
        properties.push((t.next_start(), t.next_start_delays(t.duration(next_ms), following)));
    }
    if instance.pid != 0 {
        properties.push(("PID", instance.pid.to_string()));
    }
    if instance.fds_max > 0 {
        properties.push((t.open_files(), t.n_of_total(t.count(instance.open_fds.into()), t.count(instance.fds_max))));
    }
    if !instance.means.is_empty() {
        properties.push((
            t.mechanism(),
            if instance.means_why.is_empty() {
                instance.means.clone()
            } else {
                format!("{}: {}", instance.means, instance.means_why)
            },
        ));
    }
    for pending in &instance.pending_restart {
        properties.push((
            t.outdated(),
            if pending == "binary" { t.outdated_program() } else { t.outdated_config() }.to_owned(),
        ));
    }
    properties
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uptime_bar_starts_at_uptime_without_events() {
        let axis = Axis::new(Span::Hour, 7_200_000);
        let width = |timeline, up_ms| UptimeBar::new(timeline, up_ms, &axis).width;
        assert_eq!(
            (width(None, Some(360_000)), width(None, None)),
            (axis.width(&6_840_000, &7_200_000), axis.width(&0, &7_200_000))
        );
        let timeline = Timeline { since_ms: Some(5_400_000), ..Timeline::default() };
        assert_eq!(width(Some(&timeline), Some(5)), axis.width(&5_400_000, &7_200_000), "what is known counts");
    }
}
