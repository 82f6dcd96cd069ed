//! `/web/processes`: state of each process, the reason, and what to do. The supervisors have all data, and that of
//! this node carries out the commands. These files turn their answers into sentences.

mod dialog;
mod explanation;
mod forms;
mod log;
mod roll;
mod summary;
mod table;
mod texts;

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing::get;
use futures_util::future::join;
use tokio::time::timeout;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::owners::NodeReplies;
use wk_proto::api::v1::{NodeReport, ReportRequest};
use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::{Event, InstanceStatus, OpsRequest, Snapshot, WhyReply, WhyRequest};
use wk_types::{Daemon, InstanceName, NodeId};

use super::Pages;
use super::chart::{Axis, Span};
use super::context::{PageContext, cookie};
use super::route::{FormRetry, Route};
use super::severity::Severity;
use crate::lang::Lang;
use crate::problems::timeline::{Timeline, build_timelines};
use crate::supervisor_client::{Supervisor, call_with_timeout, status_from_table};
use dialog::Dialog;
use explanation::Explanation;
use log::LogRow;
use roll::{ClientCounters, ClientImpact, Roll};
use table::{NodeProcesses, ProcessRow, format_uptime};

/// Cookie with the gateway's counters from before an upgrade.
const COUNTERS_COOKIE: &str = "wk_counted";
/// Name of the supervisor's own row.
const SUPERVISOR: &str = "supervisor";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::form("/web/processes", get(show_list).post(forms::handle_action), FormRetry::Never),
        Route::view("/web/processes/{name}", get(show_process)),
    ]
}

/// Returns whether the page shows a button that kills this process. The button appears only with `demo.kill`, and only
/// for workers, because clients would notice if another daemon were killed.
fn can_kill(pages: &Pages, name: &str) -> bool {
    pages.config.monitoring.demo_allows_kill
        && name.parse::<InstanceName>().is_ok_and(|name| matches!(name.daemon, Daemon::Worker(_)))
}

/// Reads the current counters of the gateways.
async fn read_client_counters(pages: &Pages, status: &Snapshot) -> ClientCounters {
    let metrics = timeout(MANAGER_PAGE_DEADLINE, pages.admin.metrics()).await.unwrap_or_default();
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

#[derive(Template)]
#[template(path = "processes.html", blocks = ["state", "table", "detail"])]
struct ProcessesPage<'a> {
    ctx: &'a PageContext,
    /// This node is first.
    tables: Vec<(&'a NodeProcesses, Vec<ProcessRow>)>,
    /// Node of the selected process.
    selected: &'a NodeProcesses,
    missing_nodes: Vec<u16>,
    /// URL of the process on another node that the heading names.
    cause_href: Option<String>,
    manager: ProcessManager,
    heading: (String, String),
    severity: Severity,
    status: &'a Snapshot,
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
    /// Adds the node to a title, if there are several nodes.
    fn with_node(&self, title: &str, node: &u16) -> String {
        if self.tables.len() > 1 { self.ctx.t.label_with_node(title, node) } else { title.to_owned() }
    }
}

async fn show_list(State(pages): State<Pages>, ctx: PageContext, headers: HeaderMap) -> Response {
    Box::pin(show(&pages, &ctx, &headers, "")).await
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
        Box::pin(show(&pages, &ctx, &headers, &name)).await
    }
}

/// Shows the page with one process selected. If `requested` is empty, the process with the worst problem is selected.
async fn show(pages: &Pages, ctx: &PageContext, headers: &HeaderMap, requested: &str) -> Response {
    let supervisor = pages.supervisor.client_for(&ctx.operator);
    let requested_node = ctx.query_param("node").parse().ok().filter(|node| *node != ctx.serving_node);
    let (state, reports) = join(pages.node_state(ctx), fetch_reports(pages, ctx, requested_node, requested)).await;
    // The chart ends at the time of the sample, so the bars change only with the next sample.
    let t = ctx.t;
    let axis = Axis::new(Span::Hour, state.sample.now_ms);
    let manager = match &state.status {
        _ if !pages.supervisor.socket_exists() => ProcessManager::Systemd,
        Some(_) => ProcessManager::Supervisor,
        None => ProcessManager::SupervisorDown,
    };
    let status = state.status.or_else(|| status_from_table(&pages.node_table.get()).map(Arc::new)).unwrap_or_default();
    let has_supervisor = manager == ProcessManager::Supervisor;
    let members = state.nodes.unwrap_or_default();
    let member = members.nodes.iter().find(|node| node.id == members.node);
    let local = NodeProcesses {
        id: ctx.serving_node,
        address: member.map(|node| node.address.clone()).unwrap_or_default(),
        is_local: true,
        has_supervisor,
        is_unreachable: false,
        status: Arc::clone(&status),
        timelines: build_timelines(events_since(&state.sample.events, axis.from_ms)),
    };
    let others = other_nodes(pages, &members, &reports, &axis);
    let unknown = NodeProcesses { id: requested_node.unwrap_or(0), ..NodeProcesses::default() };
    let (selected, name) = match requested_node {
        _ if requested.is_empty() => (&local, summary::most_relevant(&status).map_or("", |instance| &instance.name)),
        Some(id) => (others.iter().find(|node| node.id == id).unwrap_or(&unknown), requested),
        None => (&local, requested),
    };
    let exists = name == SUPERVISOR || selected.status.instances.iter().any(|instance| instance.name == name);
    let load_roll = async {
        if has_supervisor && ctx.should_render("state") {
            current_roll(pages, supervisor.clone(), cookie(headers, &ctx.cookie_name(COUNTERS_COOKIE)), &status).await
        } else {
            None
        }
    };
    let detail = async {
        match selected.has_supervisor && exists && ctx.should_render("detail") {
            true if !selected.is_local => {
                let reply = reports.get(selected.id).and_then(|report| report.explanation.clone());
                process_detail(pages, ctx, name, &selected.status, &reply.unwrap_or_default())
            }
            true if name == SUPERVISOR => supervisor_detail(ctx, &status, supervisor.clone()).await,
            true => {
                let reply = pages
                    .page_cache
                    .get_explanation(name, state.fetched_at, fetch_explanation(name, supervisor.clone()))
                    .await;
                process_detail(pages, ctx, name, &status, &reply)
            }
            false => ProcessDetail { name: name.to_owned(), ..ProcessDetail::default() },
        }
    };
    let (roll, mut detail) = join(load_roll, detail).await;
    let dialog = if has_supervisor && requested_node.is_none() && ctx.should_render("") {
        dialog::from_query(pages, ctx, &status, requested).await
    } else {
        Dialog::Closed
    };
    if detail.explanation.severity == Severity::Critical
        && let Some((since_ms, count)) = selected.timelines.get(name).and_then(Timeline::crash_streak)
    {
        detail.crashes = t.crashes(count, ctx.time_html(&since_ms));
    }
    let heading = match manager {
        ProcessManager::Supervisor => summary::cluster_heading(t, &local, &others),
        ProcessManager::SupervisorDown => (t.supervisor_down().to_owned(), t.supervisor_down_help().to_owned()),
        ProcessManager::Systemd => (t.managed_by_systemd().to_owned(), t.use_systemctl().to_owned()),
    };
    let page = ProcessesPage {
        ctx,
        tables: [&local].into_iter().chain(&others).map(|node| (node, table::rows(pages, t, node, &axis))).collect(),
        selected,
        cause_href: if requested.is_empty() {
            summary::remote_failure(&local, &others).map(|(node, instance)| node.url(&instance.name))
        } else {
            None
        },
        missing_nodes: reports.missing(),
        manager,
        heading,
        severity: match manager {
            ProcessManager::SupervisorDown => Severity::Critical,
            ProcessManager::Supervisor | ProcessManager::Systemd => summary::cluster_severity(&local, &others),
        },
        uptime: format_uptime(t, status.up_ms),
        has_selection: !requested.is_empty(),
        detail,
        roll,
        has_outdated: !dialog::outdated_processes(&status, true).is_empty(),
        dialog,
        status: &status,
    };
    let parts: [super::context::LivePart<'_>; 3] = [
        ("state", &|| page.as_state().render()),
        ("table", &|| page.as_table().render()),
        ("detail", &|| page.as_detail().render()),
    ];
    let response = ctx.render(&page, &parts);
    if exists || name.is_empty() { response } else { ctx.with_not_found(response) }
}

/// Asks the nodes for their processes, and for the explanation of the selected one.
async fn fetch_reports(pages: &Pages, ctx: &PageContext, node: Option<u16>, name: &str) -> NodeReplies<NodeReport> {
    if !ctx.is_distributed {
        return NodeReplies::default();
    }
    let mut request = ReportRequest { status: true, ..ReportRequest::default() };
    if let Some(node) = node {
        request.explain.insert(node.into(), name.to_owned());
    }
    pages.admin.reports(request).await
}

fn other_nodes(
    pages: &Pages,
    members: &NodesReply,
    reports: &NodeReplies<NodeReport>,
    axis: &Axis,
) -> Vec<NodeProcesses> {
    let mut timelines = pages.history.map_remote_events(|events| build_timelines(events_since(events, axis.from_ms)));
    let others = members.nodes.iter().filter(|node| node.id != members.node);
    let mut others: Vec<_> = others.map(|node| NodeProcesses::remote(node, members, reports)).collect();
    for node in &mut others {
        node.timelines = timelines.remove(&NodeId(node.id)).unwrap_or_default();
    }
    others.sort_by_key(|node| node.id);
    others
}

fn events_since(events: &[Event], from_ms: i64) -> &[Event] {
    events.get(events.partition_point(|event| event.wall_ms < from_ms)..).unwrap_or_default()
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
        log: last_log_rows(&reply.log_tail),
        is_held: instance.held,
        is_running: instance.pid != 0,
        can_kill: can_kill(pages, name) && instance.pid != 0,
    }
}

/// End of a log, without the indented frames of a backtrace, which would push out the text of the panic.
fn last_log_rows(log_tail: &[String]) -> Vec<LogRow> {
    let lines: Vec<&String> = log_tail.iter().filter(|line| !line.starts_with(' ')).collect();
    lines.iter().rev().take(8).rev().map(|line| LogRow::parse(line)).collect()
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
    if let Some(busy) = instance.busy_percent {
        properties.push((t.busy(), t.busy_with_wait(busy, instance.cpu_wait_percent())));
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
