//! The HTTP routes. Each decodes its request, makes one call to the business logic, and encodes the answer. Their middleware is in [`mod@before`].

pub mod away;
pub mod before;
mod body;
mod changes;
mod channel;
pub mod clients;
mod cluster;
mod connections;
mod conversation;
pub mod docs;
mod manager;
mod message;
mod missing;
mod noted;
mod plugins;
mod query;
mod retention;
mod system;
mod tags;
mod user;

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use axum::http::{Method, StatusCode, Uri};
use axum::response::Response;
use axum::{Router, middleware};
use serde::Serialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use wk_backends::datasource::pull::ReaderPulls;
use wk_backends::endpoints::EndpointService;
use wk_business::config::Config;
use wk_business::conversations::Turns;
use wk_business::erasures::{Erasures, Tools};
use wk_business::error::{ApiError, json};
use wk_business::limits;
use wk_business::metrics::ApiMetrics;
use wk_business::node::Node;
use wk_business::node::monitor::Monitor;
use wk_business::operators::SignIn;
use wk_business::plugins::PluginHost;
use wk_business::threads::Threads;
use wk_manager::pages::control::Control;
use wk_manager::pages::overview::seen::Seen;
use wk_manager::pages::{self, Pages};
use wk_manager::past::Past;
use wk_rpc::TableWatch;
use wk_telemetry::Metrics;
use wk_types::InstanceName;

use crate::http::auth;
use crate::http::status::Gate;
pub(crate) use body::drop_rest;
use body::{Raw, read, read_or_malformed};

/// State of the handlers. Each request clones it several times, so it has a single reference count.
#[derive(Debug, Clone)]
pub struct Api(Arc<Shared>);

/// Parts of [`Api`].
#[derive(Clone)]
pub struct Shared {
    /// Access to the other daemons.
    pub node: Arc<dyn Node>,
    /// Processes and connections, for operators.
    pub monitor: Arc<dyn Monitor>,
    /// Settings.
    pub config: Arc<Config>,
    /// Tells whether requests are accepted.
    pub gate: Gate,
    /// The node table, for `/readyz` and the metrics of other daemons.
    pub table: TableWatch,
    /// Metrics of this daemon.
    pub metrics: ApiMetrics,
    /// Registry behind [`Shared::metrics`].
    pub registry: Metrics,
    /// Name of this instance.
    pub me: InstanceName,
    /// Limits for requests in flight.
    pub bounds: before::Bounds,
    /// Threads for requests that may take long.
    pub threads: Threads,
    /// Reads members from the backend before users read a channel. `None`: `datasource.pull` is not set.
    pub pulls: Option<Arc<ReaderPulls>>,
    /// Permits for reads of conversations.
    pub turns: Turns,
    /// Plugins of this node.
    pub plugins: PluginHost,
    /// Webhook endpoints, for operators.
    pub webhooks: EndpointService,
    /// Sign-in of operators.
    pub sign_in: Arc<SignIn>,
    /// History of the node, for charts.
    pub past: Past,
    /// Erasures of people.
    pub(crate) erasures: Erasures,
}

impl From<Shared> for Api {
    fn from(shared: Shared) -> Self {
        Self(Arc::new(shared))
    }
}

impl Deref for Api {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Api").field("me", &self.me).field("gate", &self.gate).finish_non_exhaustive()
    }
}

impl Api {
    /// Returns the state that the pages need.
    pub(crate) fn pages(&self, runtime: &Path) -> Pages {
        let Shared { node, monitor, config, table, metrics, registry, turns, plugins, webhooks, sign_in, past, erasures, .. } =
            Shared::clone(self);
        let (control, seen) = (Control::new(runtime), Seen::default());
        Pages { node, monitor, config, table, metrics, registry, turns, plugins, webhooks, sign_in, past, erasures, control, seen }
    }

    /// Returns the parts that erasures use.
    pub(crate) fn erasing(&self) -> Tools {
        let Shared { node, monitor, config, turns, sign_in, .. } = Shared::clone(self);
        Tools { node, monitor, config, turns, ledger: sign_in.ledger.clone() }
    }
}

/// Error text for a malformed body. COMPAT: some routes append the decoder's error to it, others do not.
const MALFORMED: &str = "数据格式有误！";

/// COMPAT: text for a request that has timed out.
const LATE: &str = "context deadline exceeded";

/// Result of a handler.
type Answer = Result<Response, ApiError>;

/// 200 with a JSON body.
fn ok<T: Serialize>(body: &T) -> Answer {
    Ok(json(StatusCode::OK, body))
}

/// The business API.
pub fn business(api: Api) -> Router {
    let (router, document) = described().split_for_parts();
    let known = missing::Routes::of(&document);
    let router = router.with_state(api.clone()).merge(docs::router(document, api.config.release));
    let untaken = move |method: Method, uri: Uri| std::future::ready(known.answer(&method, &uri));
    let router = router.fallback(untaken).method_not_allowed_fallback(not_found);
    before(router.layer(middleware::from_fn_with_state(api.clone(), before::beside)), &api)
}

/// All routes of the OpenAPI document.
fn described() -> OpenApiRouter<Api> {
    OpenApiRouter::with_openapi(docs::document())
        .routes(routes!(system::health))
        .routes(routes!(system::healthz))
        .routes(routes!(system::readyz))
        .routes(routes!(system::route))
        .routes(routes!(system::route_batch))
        .routes(routes!(user::token))
        .routes(routes!(user::device_quit))
        .routes(routes!(user::onlinestatus))
        .routes(routes!(user::ban))
        .routes(routes!(user::unban))
        .routes(routes!(user::mute))
        .routes(routes!(user::unmute))
        .routes(routes!(user::bans))
        .routes(routes!(user::erase, user::erased))
        .routes(routes!(user::systemuids_add))
        .routes(routes!(user::systemuids_remove))
        .routes(routes!(user::systemuids))
        .routes(routes!(user::systemuids_add_to_cache))
        .routes(routes!(user::systemuids_remove_from_cache))
        .routes(routes!(channel::create))
        .routes(routes!(channel::info))
        .routes(routes!(channel::delete))
        .routes(routes!(channel::subscriber_add))
        .routes(routes!(channel::subscriber_remove))
        .routes(routes!(channel::subscriber_remove_all))
        .routes(routes!(channel::temporary))
        .routes(routes!(channel::blacklist_add))
        .routes(routes!(channel::blacklist_set))
        .routes(routes!(channel::blacklist_remove))
        .routes(routes!(channel::blacklist_remove_all))
        .routes(routes!(channel::whitelist_add))
        .routes(routes!(channel::whitelist_set))
        .routes(routes!(channel::whitelist_remove))
        .routes(routes!(channel::whitelist_remove_all))
        .routes(routes!(channel::whitelist))
        .routes(routes!(channel::readers))
        .routes(routes!(message::send))
        .routes(routes!(message::send_batch))
        .routes(routes!(message::sync))
        .routes(routes!(message::event))
        .routes(routes!(message::event_sync))
        .routes(routes!(message::max_message_seq))
        .routes(routes!(message::last_message))
        .routes(routes!(message::find_all))
        .routes(routes!(message::find_one))
        .routes(routes!(message::by_number))
        .routes(routes!(changes::update))
        .routes(routes!(changes::list))
        .routes(routes!(message::readers))
        .routes(routes!(retention::delete))
        .routes(routes!(retention::clear))
        .routes(routes!(retention::set, retention::limits))
        .routes(routes!(system::migrate_result))
        .merge(conversations())
        .routes(routes!(manager::login))
        .merge(operations())
        .merge(plugins::managed())
}

/// Routes for conversations and offline commands.
fn conversations() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(conversation::sync))
        .routes(routes!(conversation::sync_by_channels))
        .routes(routes!(conversation::sync_messages))
        .routes(routes!(conversation::channels))
        .routes(routes!(conversation::clear_unread))
        .routes(routes!(conversation::set_unread))
        .routes(routes!(conversation::delete))
        .routes(routes!(message::sync_commands))
        .routes(routes!(message::acknowledge_commands))
}

/// Routes for operators, on both ports.
fn operations() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(connections::connz))
        .routes(routes!(connections::kick))
        .routes(routes!(connections::remove))
        .routes(routes!(connections::varz))
        .routes(routes!(connections::setting))
        .routes(routes!(tags::tag))
        .routes(routes!(tags::list))
        .routes(routes!(tags::remove))
        .routes(routes!(channel::members))
        .routes(routes!(cluster::nodes))
        .routes(routes!(cluster::node))
        .routes(routes!(cluster::simple_nodes))
        .routes(routes!(cluster::info))
        .routes(routes!(cluster::log))
        .routes(routes!(cluster::node_channels))
        .routes(routes!(cluster::slots))
        .routes(routes!(cluster::all_slots))
        .routes(routes!(cluster::slot_state))
        .routes(routes!(cluster::slot_replicas))
        .routes(routes!(cluster::slot_replica))
        .routes(routes!(cluster::migrate_slot))
        .routes(routes!(cluster::elect))
        .routes(routes!(cluster::list_messages))
        .routes(routes!(cluster::events))
        .routes(routes!(cluster::list_channels))
        .routes(routes!(cluster::users))
        .routes(routes!(cluster::devices))
        .routes(routes!(cluster::conversations))
        .routes(routes!(cluster::channel_config))
        .routes(routes!(cluster::channel_replicas))
        .routes(routes!(cluster::channel_replica))
        .routes(routes!(cluster::channel_states))
        .routes(routes!(cluster::migrate_channel))
        .routes(routes!(cluster::start_channel))
        .routes(routes!(cluster::stop_channel))
        .routes(routes!(cluster::check_logs))
        .merge(plugins::open())
}

/// The manager port. Metrics and probes are open to everybody who can reach it. The pages have their own sign-in. All other routes need an operator.
///
/// `runtime`: folder with the supervisor's socket.
pub fn manager(api: Api, runtime: &Path) -> Router {
    let pages = api.pages(runtime);
    let open = Router::new()
        .route("/", axum::routing::get(manager::front))
        .route("/web", axum::routing::get(manager::web))
        .route("/manager/login", axum::routing::post(manager::login))
        .route("/metrics", axum::routing::get(manager::metrics))
        .route("/healthz", axum::routing::get(system::healthz))
        .route("/readyz", axum::routing::get(system::readyz))
        .layer(axum::extract::DefaultBodyLimit::max(wk_manager::limits::SIGN_IN_BYTES_MAX))
        .layer(middleware::from_fn(before::cors));
    let closed = Router::from(operations().merge(plugins::managed()))
        .route("/metrics/app", axum::routing::get(manager::app_chart))
        .route("/metrics/cluster", axum::routing::get(manager::cluster_chart))
        .route("/metrics/system", axum::routing::get(manager::system_chart))
        .fallback(not_found)
        .method_not_allowed_fallback(not_found)
        .layer(axum::extract::DefaultBodyLimit::max(limits::BODY_BYTES_MAX))
        .layer(middleware::from_fn_with_state(api.clone(), before::admit))
        .layer(middleware::from_fn_with_state(api.clone(), noted::note))
        .layer(middleware::from_fn_with_state(api.clone(), auth::require_operator))
        .layer(middleware::from_fn(before::cors));
    let metrics = Arc::new(api.metrics.clone());
    open.merge(closed)
        .with_state(api.clone())
        .merge(pages::router(pages))
        .layer(middleware::from_fn_with_state(api, before::beside))
        .layer(middleware::from_fn_with_state(metrics, before::measure))
}

/// Adds the middleware of `docs/protocol/http.md` §2.4 to the routes. The first layer is the innermost.
///
/// From outside to inside: count and time → CORS (answers `OPTIONS`) → token → rights → ledger → admission and limits → deadline → route.
fn before(router: Router, api: &Api) -> Router {
    let guard = auth::Guard { token: api.config.manager_token.clone(), allowed_origins: api.config.allowed_origins.clone().into() };
    router
        .layer(axum::extract::DefaultBodyLimit::max(limits::BODY_BYTES_MAX))
        .layer(middleware::from_fn_with_state(api.clone(), before::admit))
        .layer(middleware::from_fn_with_state(api.clone(), noted::note))
        .layer(middleware::from_fn(auth::require_right))
        .layer(middleware::from_fn_with_state(api.clone(), auth::know_caller))
        .layer(middleware::from_fn_with_state(guard, auth::require_token))
        .layer(middleware::from_fn(before::cors))
        .layer(middleware::from_fn_with_state(Arc::new(api.metrics.clone()), before::measure))
}

async fn not_found() -> Response {
    missing::not_found()
}

#[cfg(test)]
mod tests;
