//! `/web/`: whether clients are affected by a problem, what happened, and what needs the operator.
//!
//! [`seen`] reads the state of the node, once for all viewers. [`mod@heading`], [`mod@needs`] and [`view`] turn it into sentences and rows, without
//! I/O. Two parts are updated while the page is open: `now`, which shows the processes, and `past`, which shows the history and changes every ten
//! seconds.

mod backup;
mod heading;
pub mod needs;
pub mod seen;
mod texts;
mod view;

use std::sync::Arc;

use askama::Template;
use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use axum::routing::get;

use super::Pages;
use super::chart::Span;
use super::lang::Lang;
use super::visit::Visit;
use heading::{Heading, Hour, heading};
use needs::{Need, needs, news};
use seen::Sample;
use view::{Chart, Happening, Mini, Steps};

pub(super) fn routes() -> Router<Pages> {
    Router::new().route("/web/", get(show))
}

#[derive(Template)]
#[template(path = "overview.html", blocks = ["now"])]
struct Overview<'a> {
    v: &'a Visit,
    t: Lang,
    head: Heading,
    needs: Vec<Need>,
    news: Option<Need>,
    /// Age of the last backup. `None`: unknown, or already on the page.
    backup: Option<String>,
    steps: Option<Steps>,
    chosen: Span,
    past: Arc<str>,
}

/// The part that changes only every ten seconds ([`seen::Sample`]). It is the same for all readers of one language.
#[derive(Template)]
#[template(path = "overview/past.html")]
struct Past<'a> {
    v: &'a Visit,
    t: Lang,
    chart: Chart,
    minis: Vec<Mini>,
    happened: Vec<Happening>,
}

async fn show(State(pages): State<Pages>, RawQuery(query): RawQuery, headers: HeaderMap, visit: Visit) -> Response {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).filter(|_| !visit.look.secure);
    let (t, chosen) = (visit.t, Span::of(query.as_deref().unwrap_or_default()));
    let seen = pages.seen.look(&pages, &visit).await;
    let status = seen.status.as_deref();
    let nodes = seen.nodes.as_deref();
    let head = heading(t, status, &Hour::of(&seen.sample), nodes);
    let past =
        if head.first { "".into() } else { pages.seen.drawn((t, chosen), &seen.sample, || past(&pages, &visit, chosen, &seen.sample)) };
    let mut needs = needs(t, status, &seen.sample, nodes);
    // Leave out the task that the heading already reports.
    needs.retain(|need| need.text != head.text || need.title != head.title && need.node != 0);
    let page = Overview {
        v: &visit,
        t,
        needs,
        news: news(t, status),
        backup: backup::line(t, &seen.sample).filter(|_| !head.first),
        steps: head.first.then(|| Steps::new(&pages.config, status, host)),
        chosen,
        past,
        head,
    };
    visit.show(&page, &[("now", &|| page.as_now().render()), ("past", &|| Ok(page.past.to_string()))])
}

fn past(pages: &Pages, v: &Visit, span: Span, sample: &Sample) -> askama::Result<String> {
    let (t, past) = (v.t, &pages.past);
    let chart = Chart::new(t, span, past, sample);
    Past { v, t, minis: view::minis(t, &chart.axis, past, sample, v.node), chart, happened: view::happened(t, sample) }.render()
}
