//! Routes of a node that only keeps a copy of the data. It answers `/route`, probes and `/metrics` itself, and forwards everything else to the
//! serving node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{RequestExt as _, Router, middleware};
use tokio::time::timeout;
use wk_business::dto::{Addresses, BatchAddresses};
use wk_business::error::ApiError;
use wk_business::limits::BODY_BYTES_MAX;
use wk_business::metrics::ApiMetrics;
use wk_business::node::gather;
use wk_lifecycle::Home;
use wk_rpc::TableWatch;
use wk_telemetry::Metrics;
use wk_types::InstanceName;

use super::system::{self, Intranet};
use super::{Answer, Raw, before, clients, ok, read_or_malformed};
use crate::http::auth::{Guard, require_token};
use crate::http::status::readiness_of_copy;
use crate::limits::{CLIENT_EDIT_BYTES_MAX, PASSED_PATIENCE, PASSED_PROBE};
use crate::proxy::{NODE, Port, Proxy};

/// State that the routes of a copy share.
#[derive(Debug, Clone)]
pub struct Away {
    /// Passes requests to the node that serves.
    pub proxy: Proxy,
    /// Authentication of the requests that are answered here.
    pub guard: Guard,
    /// Folder with the file that contains this node's addresses for clients.
    pub runtime_dir: Arc<PathBuf>,
    /// The node table.
    pub table: TableWatch,
    /// Name of this instance.
    pub me: InstanceName,
    /// Metrics of this daemon.
    pub metrics: ApiMetrics,
    /// Registry behind [`Away::metrics`].
    pub registry: Metrics,
}

/// Creates the routes of one port. The port for clients has its own limits, so that clients cannot use up those of backends.
pub fn router(port: Port, mut away: Away) -> Router {
    if port == Port::Clients {
        away.proxy = away.proxy.of_clients();
    }
    let pass = move |State(away): State<Away>, mut request: Request| async move {
        if port == Port::Clients {
            if request.body().size_hint().lower() > CLIENT_EDIT_BYTES_MAX as u64 {
                return ApiError::TooLarge.into_response();
            }
            // Ends a body of unknown length that becomes too large.
            DefaultBodyLimit::max(CLIENT_EDIT_BYTES_MAX).apply(&mut request);
            request = request.with_limited_body();
        }
        if port == Port::Manager {
            request.headers_mut().insert(NODE, away.table.get().among().0.into());
        }
        away.proxy.pass(port, request, PASSED_PATIENCE).await
    };
    let probe = move |State(away): State<Away>, request| probe(port, away, request);
    let probes =
        Router::new().route("/healthz", get(system::healthz)).route("/readyz", get(readyz)).layer(middleware::from_fn(before::cors));
    let own = match port {
        Port::Http | Port::Https => probes.merge(ways(away.guard.clone())).route("/health", get(probe)),
        Port::Manager => probes.route("/metrics", get(metrics)),
        Port::Demo => Router::new(),
        Port::Clients => {
            Router::new().route("/healthz", get(system::healthz)).route("/readyz", get(readyz_in_short)).route("/route", get(route_outside))
        }
    };
    let measure = middleware::from_fn_with_state(Arc::new(away.metrics.clone()), before::measure);
    let mut all = own.method_not_allowed_fallback(pass).fallback(pass);
    if port == Port::Clients {
        // Web pages must be able to read all answers, including the errors that this node returns while there is no serving node.
        all = all.layer(middleware::from_fn(clients::for_apps));
    }
    all.layer(measure).with_state(away)
}

/// Routes that return the addresses for clients. Every node answers them itself. They need the token, like all routes of the business API.
fn ways(guard: Guard) -> Router<Away> {
    let ways =
        Router::new().route("/route", get(route)).route("/route/batch", post(route_batch)).layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    ways.layer(middleware::from_fn_with_state(guard, require_token)).layer(middleware::from_fn(before::cors))
}

/// Checks whether requests can be forwarded. Returns the answer of the serving node, or 503 after a short timeout.
async fn probe(port: Port, away: Away, request: Request) -> Response {
    // Allow `PASSED_PROBE` for finding the serving node, and the same time for its answer.
    match timeout(PASSED_PROBE * 2, away.proxy.pass(port, request, PASSED_PROBE)).await {
        Ok(answer) if answer.status().is_server_error() => (StatusCode::SERVICE_UNAVAILABLE, answer).into_response(),
        Ok(answer) => answer,
        Err(_) => ApiError::Unavailable("the node that serves does not answer").into_response(),
    }
}

/// Answers whether this node accepts clients, and whether the node that serves runs the daemons that they need.
async fn readyz(State(away): State<Away>) -> Response {
    let (table, home) = (away.table.get(), Home::read(&away.runtime_dir));
    system::ready(readiness_of_copy(home.is_some_and(|home| home.takes_clients()), &table), &table).await
}

/// Like [`readyz`], but without details, for unauthenticated callers.
async fn readyz_in_short(State(away): State<Away>) -> Response {
    let home = Home::read(&away.runtime_dir);
    system::ready_in_short(&readiness_of_copy(home.is_some_and(|home| home.takes_clients()), &away.table.get()))
}

/// Returns the metrics of this node's own daemons.
async fn metrics(State(away): State<Away>) -> Response {
    let (mut pages, failed) = gather::pages(&away.table.get(), away.me, |_| true).await;
    away.metrics.gather_failures.inc_by(failed);
    pages.push((away.me, away.registry.gather()));
    pages.sort_by_key(|(instance, _)| *instance);
    gather::answer(&pages)
}

/// Returns the client settings of this node, while it accepts clients.
fn home(runtime_dir: &Path) -> Result<Home, ApiError> {
    let home = Home::read(runtime_dir).filter(Home::takes_clients);
    home.ok_or(ApiError::Unavailable("this node takes no clients now: ask another one"))
}

/// Returns the addresses for clients of this node, while it accepts any.
fn addresses(runtime_dir: &Path, query: &Intranet) -> Result<Addresses, ApiError> {
    let clients = home(runtime_dir)?.clients;
    Ok(match query.inside() {
        true => Addresses { tcp_addr: clients.intranet_tcp, ..Addresses::default() },
        false => Addresses { tcp_addr: clients.tcp, ws_addr: clients.ws, wss_addr: clients.wss, tls_addr: clients.tls },
    })
}

async fn route(State(away): State<Away>, query: Intranet) -> Answer {
    ok(&addresses(&away.runtime_dir, &query)?)
}

async fn route_outside(State(away): State<Away>) -> Answer {
    ok(&addresses(&away.runtime_dir, &Intranet::default())?)
}

async fn route_batch(State(away): State<Away>, query: Intranet, Raw(body): Raw) -> Answer {
    let uids: Vec<String> = read_or_malformed(&body).await?;
    let Addresses { tcp_addr, ws_addr, wss_addr, tls_addr } = addresses(&away.runtime_dir, &query)?;
    ok(&[BatchAddresses { tcp_addr, ws_addr, wss_addr, tls_addr, uids }])
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use tokio::sync::watch;
    use tower::ServiceExt;
    use wk_proto::peer::v1 as pb;

    use super::*;

    /// Creates a port of a node that accepts clients.
    fn port(port: Port) -> (tempfile::TempDir, Router) {
        let folder = tempfile::tempdir().unwrap();
        let clients = pb::Addresses { tcp: "10.0.0.1:5100".into(), intranet_tcp: "192.168.0.1:5100".into(), ..pb::Addresses::default() };
        Home::note(Some(&Home { node: 1001, clients, until_ms: u64::MAX, delivers: true, ..Home::default() }), folder.path()).unwrap();
        let (registry, runtime_dir) = (Metrics::new(), Arc::new(folder.path().to_owned()));
        let metrics = ApiMetrics::new(&registry);
        let (proxy, table) = (Proxy::new(metrics.clone()), TableWatch::from_channel(watch::channel(Arc::default()).1));
        let (guard, me) = (Guard { token: wk_config::Secret::new("secret"), allowed_origins: [].into() }, "api@0".parse().unwrap());
        (folder, router(port, Away { proxy, guard, runtime_dir, table, me, metrics, registry }))
    }

    /// The port for clients is public: nobody there has the manager token, and addresses of the internal network are not for everybody.
    #[tokio::test]
    async fn clients_are_told_the_way_without_a_token() {
        let (_folder, router) = port(Port::Clients);
        let request = Request::get("/route?intranet=1").header("origin", "https://im.example.com").body(Body::empty()).unwrap();
        let answer = router.oneshot(request).await.unwrap();
        assert!(answer.status() == StatusCode::OK && answer.headers().contains_key("access-control-allow-origin"));
        let body = to_bytes(answer.into_body(), 1 << 16).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains(r#""tcp_addr":"10.0.0.1:5100""#), "{body:?}");
    }

    #[tokio::test]
    async fn no_client_sends_a_large_body_to_the_other_node() {
        let (_folder, router) = port(Port::Clients);
        let request = Request::post("/message/update").body(Body::from(vec![0; CLIENT_EDIT_BYTES_MAX + 1])).unwrap();
        let answer = router.oneshot(request).await.unwrap();
        assert_eq!(answer.status(), StatusCode::PAYLOAD_TOO_LARGE);
        assert!(answer.headers().contains_key("access-control-allow-origin"), "a web page may read why");
    }

    #[tokio::test]
    async fn the_way_to_the_other_node_is_answered_here() {
        let (_folder, router) = port(Port::Http);
        let ask = async |path: &str, body: Option<&'static str>| {
            let method = if body.is_some() { "POST" } else { "GET" };
            let asked = || Request::builder().method(method).uri(path);
            let stranger = router.clone().oneshot(asked().body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(stranger.status(), StatusCode::UNAUTHORIZED);
            let request = asked().header("token", "secret").body(Body::from(body.unwrap_or_default())).unwrap();
            let answer = router.clone().oneshot(request).await.unwrap();
            assert!(answer.status() == StatusCode::OK && answer.headers().contains_key("access-control-allow-origin"));
            String::from_utf8(to_bytes(answer.into_body(), 1 << 16).await.unwrap().to_vec()).unwrap()
        };
        assert!(ask("/route", None).await.contains(r#""tcp_addr":"10.0.0.1:5100""#));
        assert!(ask("/route?intranet=1", None).await.contains(r#""tcp_addr":"192.168.0.1:5100""#));
        assert!(ask("/route/batch", Some(r#"["u1"]"#)).await.contains(r#""uids":["u1"]"#));
    }
}
