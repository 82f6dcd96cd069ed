//! The HTTP routes. Each decodes its request, makes one call to the business logic, and encodes the answer. The
//! [`table`] lists them, and their middleware is in [`layers`].

mod access;
mod addresses;
mod audit;
mod body;
mod channel;
pub mod clients;
mod cluster;
mod connections;
mod conversation;
pub mod docs;
mod edits;
mod fallback;
pub mod follower;
pub mod layers;
pub mod local;
mod locks;
mod manager;
mod message;
pub(crate) mod node_metrics;
mod nodes;
mod plugins;
pub(crate) mod policy;
mod query;
pub(crate) mod reactions;
pub(crate) mod registry;
mod retention;
mod search;
mod system;
mod table;
mod tags;
mod user;

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use axum::http::{Method, StatusCode, Uri};
use axum::response::Response;
use axum::{Router, middleware};
use serde::Serialize;
use wk_backends::datasource::pull::OnReadPuller;
use wk_backends::endpoints::EndpointService;
use wk_business::config::Config;
use wk_business::conversations::ReadPermits;
use wk_business::erasures::{ErasureServices, Erasures};
use wk_business::error::{ApiError, json_response};
use wk_business::infra::thread_pool::ThreadPool;
use wk_business::metrics::ApiMetrics;
use wk_business::node::Node;
use wk_business::node::admin::NodeAdmin;
use wk_business::operators::Authenticator;
use wk_business::plugins::PluginHost;
use wk_business::reactions::ReactionNotifier;
use wk_business::search::{SearchBudgets, TypeAhead};
use wk_manager::history::History;
use wk_manager::pages::cache::PageCache;
use wk_manager::pages::{self, Pages};
use wk_manager::problems::Sources;
use wk_manager::problems::state_cache::StateCache;
use wk_manager::supervisor_client::SupervisorConnection;
use wk_rpc::NodeTableWatch;
use wk_telemetry::Metrics;
use wk_types::InstanceName;

use crate::http::auth;
use crate::http::readiness::RequestGate;
pub(crate) use body::drain_body;
use body::{Utf8Body, parse_body, parse_or_malformed};
pub(crate) use search::search_chats;

/// State of the handlers. Each request clones it several times, so it has a single reference count.
#[derive(Debug, Clone)]
pub struct Api(Arc<ApiState>);

/// Parts of [`Api`].
#[derive(Clone)]
pub struct ApiState {
    /// Access to the other daemons.
    pub node: Arc<dyn Node>,
    /// Processes and connections, for operators.
    pub admin: Arc<dyn NodeAdmin>,
    /// Settings.
    pub config: Arc<Config>,
    /// Tells whether requests are accepted.
    pub request_gate: RequestGate,
    /// The node table, for `/readyz` and the metrics of other daemons.
    pub node_table: NodeTableWatch,
    /// Folder with the lease file, for `/readyz`.
    pub runtime_dir: Arc<Path>,
    /// Metrics of this daemon.
    pub metrics: ApiMetrics,
    /// Registry behind [`ApiState::metrics`].
    pub registry: Metrics,
    /// Name of this instance.
    pub instance: InstanceName,
    /// Limits for requests in flight.
    pub request_limits: layers::RequestLimits,
    /// Threads for requests that may take long.
    pub thread_pool: ThreadPool,
    /// Reads members from the backend before users read a channel. `None`: `datasource.pull` is not set.
    pub member_puller: Option<Arc<OnReadPuller>>,
    /// Permits for reads of conversations.
    pub read_permits: ReadPermits,
    /// Limits for each user's searches, shared by all ports.
    pub search_budgets: SearchBudgets,
    /// Searches on the route of the original's search plugin.
    pub type_ahead: TypeAhead,
    /// Tells channels that their reactions have changed.
    pub reaction_notifier: ReactionNotifier,
    /// Plugins of this node.
    pub plugins: PluginHost,
    /// Webhook endpoints, for operators.
    pub webhooks: EndpointService,
    /// Sign-in of operators.
    pub authenticator: Arc<Authenticator>,
    /// History of the node, for charts.
    pub metrics_history: History,
    /// Erasures of users.
    pub(crate) erasures: Erasures,
    /// Stores the files of operators, the audit log and erasures in the cluster.
    pub(crate) file_log: wk_file_replication::FileLog,
}

impl From<ApiState> for Api {
    fn from(state: ApiState) -> Self {
        Self(Arc::new(state))
    }
}

impl Deref for Api {
    type Target = ApiState;

    fn deref(&self) -> &ApiState {
        &self.0
    }
}

impl std::fmt::Debug for ApiState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiState")
            .field("instance", &self.instance)
            .field("request_gate", &self.request_gate)
            .finish_non_exhaustive()
    }
}

impl Api {
    /// Returns the state that the pages need.
    fn pages(&self, runtime_dir: &Path) -> Pages {
        let ApiState {
            node,
            admin,
            config,
            node_table,
            metrics,
            read_permits,
            plugins,
            webhooks,
            authenticator,
            metrics_history: history,
            erasures,
            file_log,
            ..
        } = ApiState::clone(self);
        let sources = self.problem_sources(runtime_dir);
        Pages {
            node,
            admin,
            config,
            node_table,
            metrics,
            read_permits,
            plugins,
            webhooks,
            authenticator,
            history,
            erasures,
            file_log,
            supervisor: sources.supervisor.clone(),
            state_cache: StateCache::new(sources),
            page_cache: PageCache::default(),
        }
    }

    /// Returns the parts from which problems are detected.
    pub(crate) fn problem_sources(&self, runtime_dir: &Path) -> Sources {
        let ApiState { admin, config, node_table, metrics, plugins, metrics_history: history, .. } =
            ApiState::clone(self);
        let supervisor = SupervisorConnection::new(runtime_dir);
        Sources { admin, config, node_table, metrics, plugins, history, supervisor }
    }

    /// Returns the parts that erasures use.
    pub(crate) fn erasure_services(&self) -> ErasureServices {
        let ApiState { node, admin, config, read_permits, authenticator, .. } = ApiState::clone(self);
        ErasureServices { node, admin, config, permits: read_permits, audit_log: authenticator.audit_log.clone() }
    }
}

/// Error text for a malformed body. COMPAT: some routes append the decoder's error to it, others do not.
const MALFORMED: &str = "数据格式有误！";

/// COMPAT: text for a request that has timed out.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// Result of a handler.
type HandlerResult = Result<Response, ApiError>;

/// 200 with a JSON body.
fn ok<T: Serialize>(body: &T) -> HandlerResult {
    Ok(json_response(StatusCode::OK, body))
}

/// The business API.
pub fn business_router(api: Api) -> Router {
    let (router, document) = registry::router(|_| true).split_for_parts();
    let route_table = fallback::RouteTable::from_openapi(&document);
    let router = router.with_state(api.clone()).merge(docs::router(document, api.config.is_release_mode));
    let unmatched = move |method: Method, uri: Uri| std::future::ready(route_table.redirect_or_404(&method, &uri));
    let router = router.fallback(unmatched).method_not_allowed_fallback(not_found);
    router.layer(middleware::from_fn_with_state(api, layers::serve_backend))
}

/// The probes of a port, before this process can answer anything else.
pub(crate) fn starting_router(port: crate::proxy::Port) -> Router {
    let router = Router::new().route("/healthz", axum::routing::get(system::healthz));
    if port == crate::proxy::Port::Clients {
        let readyz = axum::routing::get(system::readyz_starting_brief);
        return router.route("/readyz", readyz).layer(middleware::from_fn(clients::add_client_headers));
    }
    router.route("/readyz", axum::routing::get(system::readyz_starting)).layer(middleware::from_fn(layers::cors))
}

/// The manager port. Metrics and probes are open to everybody who can reach it. The pages have their own sign-in. All
/// other routes need an operator.
///
/// `runtime_dir`: folder with the supervisor's socket.
pub fn manager_router(api: Api, runtime_dir: &Path) -> Router {
    let pages = api.pages(runtime_dir);
    let public = Router::new()
        .route("/", axum::routing::get(manager::root))
        .route("/web", axum::routing::get(manager::redirect_to_web))
        .route("/manager/login", axum::routing::post(manager::login))
        .route("/metrics", axum::routing::get(manager::metrics))
        .route("/healthz", axum::routing::get(system::healthz))
        .route("/readyz", axum::routing::get(system::readyz))
        .layer(axum::extract::DefaultBodyLimit::max(wk_manager::limits::SIGN_IN_BYTES_MAX))
        .layer(middleware::from_fn(layers::cors));
    let protected = Router::from(registry::router(|policy| matches!(policy.callers, policy::Callers::Operators)))
        .route("/metrics/app", axum::routing::get(manager::app_chart))
        .route("/metrics/cluster", axum::routing::get(manager::cluster_chart))
        .route("/metrics/system", axum::routing::get(manager::system_chart))
        .fallback(not_found)
        .method_not_allowed_fallback(not_found)
        .layer(middleware::from_fn_with_state(api.clone(), layers::serve_operator))
        .layer(middleware::from_fn_with_state(api.clone(), auth::require_operator))
        .layer(middleware::from_fn(layers::cors));
    let metrics = Arc::new(api.metrics.clone());
    public
        .merge(protected)
        .with_state(api.clone())
        .merge(pages::router(pages))
        .layer(middleware::from_fn_with_state(api.clone(), audit::commit_changes))
        .layer(middleware::from_fn_with_state(api, layers::offload_to_pool))
        .layer(middleware::from_fn_with_state(metrics, layers::record_metrics))
}

async fn not_found() -> Response {
    fallback::not_found()
}

#[cfg(test)]
mod tests;
