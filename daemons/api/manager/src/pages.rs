//! Pages for operators, below `/web` of the manager port (`manager.md`). All files are embedded in the program;
//! nothing is loaded from other hosts.
//!
//! A page is a template in `templates/` and a file here that fills it. Parts that change carry `data-live`, and
//! `assets/live.js` polls for their updates. Without this script, everything works except these updates.

pub mod action_text;
pub mod assets;
mod audit_log;
pub mod cache;
pub mod channels;
pub mod chart;
pub mod cluster;
mod commands;
pub mod context;
mod event_rows;
mod exit_reasons;
pub mod extensions;
mod login;
pub mod messages;
mod operators;
pub mod outage;
pub mod overview;
pub mod processes;
mod refusals;
mod restrictions;
pub mod route;
mod search;
pub(crate) mod settings;
mod severity;
pub mod users;

use std::sync::Arc;

use askama::Template;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware;
use axum::response::Response;
use axum::routing::get;
use axum::{Router, extract::DefaultBodyLimit};
use wk_backends::endpoints::EndpointService;
use wk_business::cluster::Services;
use wk_business::config::Config;
use wk_business::conversations::ReadPermits;
use wk_business::erasures::Erasures;
use wk_business::metrics::ApiMetrics;
use wk_business::node::Node;
use wk_business::node::admin::NodeAdmin;
use wk_business::operators::Authenticator;
use wk_business::plugins::PluginHost;
use wk_file_replication::FileLog;
use wk_rpc::NodeTableWatch;

use crate::history::History;
use crate::limits::FORM_BYTES_MAX;
use crate::problems::state_cache::{NodeSnapshot, StateCache};
use crate::supervisor_client::SupervisorConnection;
use cache::PageCache;
use context::PageContext;
use route::{FormRetry, Route};

/// Content security policy: scripts, styles and images only from this server, and no inline ones. No other site may
/// frame a page or receive its forms.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// State that all pages share.
#[derive(Clone)]
pub struct Pages {
    pub node: Arc<dyn Node>,
    pub admin: Arc<dyn NodeAdmin>,
    pub config: Arc<Config>,
    pub node_table: NodeTableWatch,
    pub metrics: ApiMetrics,
    pub read_permits: ReadPermits,
    pub plugins: PluginHost,
    pub webhooks: EndpointService,
    pub authenticator: Arc<Authenticator>,
    pub history: History,
    pub erasures: Erasures,
    pub file_log: FileLog,
    pub supervisor: SupervisorConnection,
    /// The last state of the node, shared by all viewers.
    pub state_cache: StateCache,
    pub page_cache: PageCache,
}

impl std::fmt::Debug for Pages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pages").finish_non_exhaustive()
    }
}

impl Pages {
    pub fn services(&self) -> Services<'_> {
        Services { admin: &*self.admin, node: &*self.node, config: &self.config, permits: &self.read_permits }
    }

    /// Returns the state of the node: the current one for a whole page, and a cached one for an update of its parts.
    async fn node_state(&self, ctx: &PageContext) -> NodeSnapshot {
        self.state_cache.get(self.supervisor.client_for(&ctx.operator), ctx.is_full_page()).await
    }
}

fn all_routes() -> impl Iterator<Item = Route> {
    let sections = [
        login::routes(),
        overview::routes(),
        processes::routes(),
        users::routes(),
        search::routes(),
        channels::routes(),
        messages::routes(),
        cluster::routes(),
        extensions::routes(),
        settings::routes(),
        audit_log::routes(),
        operators::routes(),
    ];
    sections.into_iter().flatten()
}

/// Path of each page, and whether a form that is posted to it may be repeated.
pub fn retry_policies() -> impl Iterator<Item = (&'static str, FormRetry)> {
    all_routes().map(|route| (route.path, route.retry))
}

/// Routes of all pages.
pub fn router(pages: Pages) -> Router {
    all_routes()
        .fold(Router::new(), |router, route| router.route(route.path, route.handler))
        .route("/web/{*rest}", get(not_found))
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(middleware::map_response(add_security_headers))
        .route("/web/assets/{name}", get(assets::serve))
        .with_state(pages)
}

/// Adds the headers that every page has.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[derive(Template)]
#[template(path = "not_found.html")]
struct NotFoundPage<'a> {
    ctx: &'a PageContext,
}

pub async fn not_found(ctx: PageContext) -> Response {
    let mut response = ctx.render(&NotFoundPage { ctx: &ctx }, &[]);
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}
