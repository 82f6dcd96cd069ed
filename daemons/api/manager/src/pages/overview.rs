//! `/web/`: whether clients are affected by a problem, what happened, and what needs the operator.
//!
//! [`crate::problems`] reads the state of the node and finds the issues. [`heading`] and [`view`] turn the state into
//! sentences and rows, without I/O. Two parts are updated while the page is open: `now`, which shows the processes, and
//! `past`, which shows the history and changes every ten seconds.

mod heading;
mod texts;
mod view;

use std::sync::Arc;

use askama::Template;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use axum::routing::get;
use wk_proto::cluster::v1::NodesReply;

use super::Pages;
use super::chart::Span;
use super::context::PageContext;
use super::event_rows::EventRow;
use super::route::Route;
use super::severity::Severity;
use crate::lang::Lang;
use crate::problems::issues::{Issue, pending_restart_issue};
use crate::problems::state_cache::HealthSample;
use crate::problems::{backup, problem_list};
use heading::{Heading, LastHourStats, build_heading};
use view::{Chart, GettingStarted, Tile};

pub(super) fn routes() -> Vec<Route> {
    vec![Route::view("/web/", get(show))]
}

#[derive(Template)]
#[template(path = "overview.html", blocks = ["current_state"])]
struct OverviewPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    heading: Heading,
    issues: Vec<Issue>,
    pending_restart: Option<Issue>,
    /// Age of the last backup. `None`: unknown, or already on the page.
    backup: Option<String>,
    getting_started: Option<GettingStarted>,
    selected_span: Span,
    history_html: Arc<str>,
}

/// The part that changes only every ten seconds ([`HealthSample`]). It is the same for all readers of one
/// language.
#[derive(Template)]
#[template(path = "overview/history.html")]
struct HistoryPart<'a> {
    ctx: &'a PageContext,
    t: Lang,
    chart: Chart,
    tiles: Vec<Tile>,
    events: Vec<EventRow>,
    has_cluster_events: bool,
}

async fn show(State(pages): State<Pages>, RawQuery(query): RawQuery, headers: HeaderMap, ctx: PageContext) -> Response {
    let host = if ctx.request.is_https { None } else { headers.get(header::HOST).and_then(|host| host.to_str().ok()) };
    let t = ctx.t;
    let selected_span = Span::from_query(query.as_deref().unwrap_or_default());
    let state = pages.node_state(&ctx).await;
    let status = state.status.as_deref();
    let nodes = state.nodes.as_deref();
    let mut heading = build_heading(t, status, &LastHourStats::from_sample(&state.sample), nodes);
    let history_html = if heading.is_first_use {
        "".into()
    } else {
        pages.page_cache.render_cached((t, selected_span), &state.sample, || {
            render_history(&pages, &ctx, selected_span, &state.sample, nodes)
        })
    };
    let local = pages.config.node.0.into();
    let mut issues = problem_list::list_all(t, local, status, &state.sample, nodes);
    // Leave out the issue that the heading already reports.
    issues.retain(|issue| issue.text != heading.text || issue.title != heading.title && issue.node != local);
    if issues.iter().any(|issue| issue.is_urgent) {
        heading.severity = heading.severity.max(Severity::Warning);
    }
    let page = OverviewPage {
        ctx: &ctx,
        t,
        issues,
        pending_restart: pending_restart_issue(t, status),
        backup: if heading.is_first_use { None } else { backup::backup_note(t, &state.sample) },
        getting_started: heading.is_first_use.then(|| GettingStarted::new(&pages.config, status, host)),
        selected_span,
        history_html,
        heading,
    };
    ctx.render(&page, &[("now", &|| page.as_current_state().render()), ("past", &|| Ok(page.history_html.to_string()))])
}

fn render_history(
    pages: &Pages,
    ctx: &PageContext,
    span: Span,
    sample: &HealthSample,
    nodes: Option<&NodesReply>,
) -> askama::Result<String> {
    let t = ctx.t;
    let history = &pages.history;
    let chart = Chart::new(t, span, history, sample, nodes);
    HistoryPart {
        ctx,
        t,
        tiles: view::tiles(t, &chart.axis, history, sample),
        chart,
        events: view::recent_events(t, sample, nodes),
        has_cluster_events: !sample.cluster_events.is_empty(),
    }
    .render()
}
