//! Routes of a follower, a node that is not the serving node. It answers `/route`, probes and `/metrics` itself, and
//! forwards everything else that [`super::local`] does not take.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{RequestExt as _, Router, middleware};
use tokio::time::timeout;
use wk_business::error::ApiError;
use wk_business::limits::BODY_BYTES_MAX;
use wk_business::metrics::ApiMetrics;
use wk_lifecycle::NodeLease;
use wk_rpc::NodeTableWatch;
use wk_telemetry::Metrics;
use wk_types::InstanceName;

use super::addresses::{AddressSelector, RouteQuery};
use super::node_metrics::{METRICS_PATH, NodeMetrics};
use super::registry::policy_for;
use super::system::{self, ReadyQuery};
use super::{HandlerResult, Utf8Body, clients, layers, ok, parse_or_malformed};
use crate::http::auth::{AuthConfig, require_token};
use crate::http::readiness::{Readiness, follower_readiness};
use crate::limits::{CLIENT_EDIT_BYTES_MAX, CLIENT_SYNC_BODY_BYTES_MAX, PROXY_PROBE_TIMEOUT, PROXY_TIMEOUT};
use crate::proxy::{NODE_ID_HEADER, Port, Proxy, Retry};

/// State that the routes of a follower share.
#[derive(Debug, Clone)]
pub struct FollowerState {
    /// Forwards requests to the serving node.
    pub proxy: Proxy,
    /// Authentication of the requests that are answered here.
    pub auth: AuthConfig,
    /// Settings with this node's addresses for clients.
    pub config: Arc<wk_config::Config>,
    /// Folder with the lease file.
    pub runtime_dir: Arc<PathBuf>,
    /// The node table.
    pub table: NodeTableWatch,
    /// The table of this node alone, which exists also without a quorum.
    pub local_table: NodeTableWatch,
    /// Name of this instance.
    pub instance: InstanceName,
    /// Metrics of this daemon.
    pub metrics: ApiMetrics,
    /// Registry behind [`FollowerState::metrics`].
    pub registry: Metrics,
}

/// Creates the routes of one port. The port for clients has its own limits, so that clients cannot use up those of
/// backends.
pub fn router(port: Port, mut state: FollowerState) -> Router {
    if port == Port::Clients {
        state.proxy = state.proxy.for_clients();
    }
    let forward = move |State(state): State<FollowerState>, mut request: Request| async move {
        if port == Port::Clients {
            let is_sync = request.uri().path() == clients::SYNC_PATH;
            let bytes_max = if is_sync { CLIENT_SYNC_BODY_BYTES_MAX } else { CLIENT_EDIT_BYTES_MAX };
            if request.body().size_hint().lower() > bytes_max as u64 {
                return ApiError::TooLarge.into_response();
            }
            // Ends a body of unknown length that becomes too large.
            DefaultBodyLimit::max(bytes_max).apply(&mut request);
            request = request.with_limited_body();
        }
        if port == Port::Manager {
            request.headers_mut().insert(NODE_ID_HEADER, state.table.get().cluster_node_id().0.into());
        }
        let retry = policy_for(&request).retry;
        state.proxy.forward(port, request, retry, PROXY_TIMEOUT).await
    };
    let health = move |State(state): State<FollowerState>, request| forward_probe(port, state, request);
    let probes = Router::new()
        .route("/healthz", get(system::healthz))
        .route("/readyz", get(readyz))
        .layer(middleware::from_fn(layers::cors));
    let local_routes = match port {
        Port::Http | Port::Https => probes.merge(address_routes(state.auth.clone())).route("/health", get(health)),
        Port::Manager => probes.route(METRICS_PATH, node_metrics(state.clone()).into_route()),
        Port::Demo => Router::new(),
        Port::Clients => Router::new()
            .route("/healthz", get(system::healthz))
            .route("/readyz", get(readyz_brief))
            .route("/route", get(public_route)),
    };
    let metrics_layer = middleware::from_fn_with_state(Arc::new(state.metrics.clone()), layers::record_metrics);
    let mut router = local_routes.method_not_allowed_fallback(forward).fallback(forward);
    if port == Port::Clients {
        // Web pages must be able to read all answers, including the errors that this node returns while there is no
        // serving node.
        router = router.layer(middleware::from_fn(clients::add_client_headers));
    }
    router.layer(metrics_layer).with_state(state)
}

/// Routes that return the addresses for clients. Every node answers them itself. They need the token, like all routes
/// of the business API.
fn address_routes(auth: AuthConfig) -> Router<FollowerState> {
    let routes = Router::new()
        .route("/route", get(route))
        .route("/route/batch", post(route_batch))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    routes.layer(middleware::from_fn_with_state(auth, require_token)).layer(middleware::from_fn(layers::cors))
}

/// Checks whether requests can be forwarded. Returns the answer of the serving node, or 503 after a short timeout.
async fn forward_probe(port: Port, state: FollowerState, request: Request) -> Response {
    // Allow `PROXY_PROBE_TIMEOUT` for finding the serving node, and the same time for its answer.
    match timeout(PROXY_PROBE_TIMEOUT * 2, state.proxy.forward(port, request, Retry::Idempotent, PROXY_PROBE_TIMEOUT))
        .await
    {
        Ok(response) if response.status().is_server_error() => {
            (StatusCode::SERVICE_UNAVAILABLE, response).into_response()
        }
        Ok(response) => response,
        Err(_) => ApiError::Unavailable("the serving node does not answer").into_response(),
    }
}

/// Answers whether this node accepts clients, and whether the daemons that they need are running.
async fn readyz(State(state): State<FollowerState>, query: ReadyQuery) -> Response {
    system::readiness_response(readiness(&state, &query), &state.table.get()).await
}

/// Like [`readyz`], but without details, for unauthenticated callers.
async fn readyz_brief(State(state): State<FollowerState>, query: ReadyQuery) -> Response {
    system::brief_readiness_response(&readiness(&state, &query))
}

fn readiness(state: &FollowerState, query: &ReadyQuery) -> Readiness {
    let accepts_clients = NodeLease::read(&state.runtime_dir).is_some_and(|lease| lease.accepts_clients());
    query.restrict(follower_readiness(accepts_clients, &state.table.get()), &state.runtime_dir)
}

fn node_metrics(state: FollowerState) -> NodeMetrics {
    let FollowerState { local_table, runtime_dir, instance, metrics, registry, .. } = state;
    NodeMetrics { local_table, runtime_dir, instance, metrics, registry }
}

/// Returns the lease of this node, while it accepts clients.
fn node_lease(runtime_dir: &Path) -> Result<NodeLease, ApiError> {
    let lease = NodeLease::read(runtime_dir).filter(NodeLease::accepts_clients);
    lease.ok_or(ApiError::Unavailable("this node does not accept clients now: use another node"))
}

/// Fails while this node accepts no clients.
fn addresses(state: &FollowerState, query: RouteQuery) -> Result<AddressSelector, ApiError> {
    node_lease(&state.runtime_dir)?;
    let config = &state.config;
    let table = config.external.route_by_uid.then(|| state.table.get());
    Ok(AddressSelector::new(config.advertised_addrs(wk_config::machine_ip()), &config.intranet.tcp_addr, table, query))
}

async fn route(State(state): State<FollowerState>, query: RouteQuery) -> HandlerResult {
    ok(&addresses(&state, query)?.for_query())
}

async fn public_route(State(state): State<FollowerState>, uri: Uri) -> HandlerResult {
    ok(&addresses(&state, RouteQuery::public(&uri))?.for_query())
}

async fn route_batch(State(state): State<FollowerState>, query: RouteQuery, Utf8Body(body): Utf8Body) -> HandlerResult {
    let uids = parse_or_malformed(&body).await?;
    ok(&addresses(&state, query)?.for_users(uids))
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use tokio::sync::watch;
    use tower::ServiceExt;

    use super::*;

    /// Creates a port of a node that accepts clients.
    fn test_router(port: Port) -> (tempfile::TempDir, Router) {
        let dir = tempfile::tempdir().unwrap();
        let mut config = wk_config::Config::default();
        (config.external.tcp_addr, config.intranet.tcp_addr) = ("10.0.0.1:5100".into(), "192.168.0.1:5100".into());
        NodeLease::write(
            Some(&NodeLease { serving_node: 1001, expires_at_ms: u64::MAX, can_deliver: true, ..NodeLease::default() }),
            dir.path(),
        )
        .unwrap();
        let registry = Metrics::new();
        let runtime_dir = Arc::new(dir.path().to_owned());
        let metrics = ApiMetrics::new(&registry);
        let proxy = Proxy::new(metrics.clone());
        let table = NodeTableWatch::from_channel(watch::channel(Arc::default()).1);
        let auth = AuthConfig { token: wk_config::Secret::new("secret"), allowed_origins: [].into() };
        let instance = "api@0".parse().unwrap();
        (
            dir,
            router(
                port,
                FollowerState {
                    proxy,
                    auth,
                    config: config.into(),
                    runtime_dir,
                    local_table: table.clone(),
                    table,
                    instance,
                    metrics,
                    registry,
                },
            ),
        )
    }

    /// The port for clients is public: nobody there has the manager token, and addresses of the internal network are
    /// not for everybody.
    #[tokio::test]
    async fn client_port_serves_public_route_without_token() {
        let (_dir, router) = test_router(Port::Clients);
        let request =
            Request::get("/route?intranet=1").header("origin", "https://im.example.com").body(Body::empty()).unwrap();
        let response = router.oneshot(request).await.unwrap();
        assert!(response.status() == StatusCode::OK);
        assert!(response.headers().contains_key("access-control-allow-origin"));
        let body = to_bytes(response.into_body(), 1 << 16).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains(r#""tcp_addr":"10.0.0.1:5100""#), "{body:?}");
    }

    #[tokio::test]
    async fn client_port_rejects_large_body_before_forwarding() {
        let (_dir, router) = test_router(Port::Clients);
        let request = Request::post("/message/update").body(Body::from(vec![0; CLIENT_EDIT_BYTES_MAX + 1])).unwrap();
        let response = router.oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
        assert!(response.headers().contains_key("access-control-allow-origin"), "the error response has CORS headers");
    }

    #[tokio::test]
    async fn route_is_served_locally_and_requires_token() {
        let (_dir, router) = test_router(Port::Http);
        let fetch = async |path: &str, body: Option<&'static str>| {
            let method = if body.is_some() { "POST" } else { "GET" };
            let builder = || Request::builder().method(method).uri(path);
            let unauthenticated = router.clone().oneshot(builder().body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(unauthenticated.status(), StatusCode::UNAUTHORIZED);
            let request = builder().header("token", "secret").body(Body::from(body.unwrap_or_default())).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            assert!(response.status() == StatusCode::OK);
            assert!(response.headers().contains_key("access-control-allow-origin"));
            String::from_utf8(to_bytes(response.into_body(), 1 << 16).await.unwrap().to_vec()).unwrap()
        };
        assert!(fetch("/route", None).await.contains(r#""tcp_addr":"10.0.0.1:5100""#));
        assert!(fetch("/route?intranet=1", None).await.contains(r#""tcp_addr":"192.168.0.1:5100""#));
        assert!(fetch("/route/batch", Some(r#"["u1"]"#)).await.contains(r#""uids":["u1"]"#));
    }
}
