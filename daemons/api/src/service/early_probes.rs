//! Answers the probes while the process starts, also while the node waits for other nodes or for its disk. Other
//! requests wait for the real routes, as they would in the queue of the listener. In a cluster, `/metrics` is
//! answered too, and a long start gives browsers the page about an outage.
//!
//! An accepted connection is lost if the start fails, while one in the queue waits for the next process. So the ports
//! of backends and clients accept early only if the node as a whole does not serve.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router};
use rustls::ServerConfig;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;
use wk_business::error::ApiError;
use wk_business::metrics::ApiMetrics;
use wk_lifecycle::{Context, Exit, Failure, OrExit as _};
use wk_manager::pages::outage::{Unanswered, is_page_request};
use wk_os::clock::unix_s;
use wk_proto::node::v1 as pb;
use wk_rpc::table::{NODE_SOCKET, follow_local_table};
use wk_rpc::{RowState, Table};
use wk_tls::{CertFiles, Certificates};
use wk_types::Daemon;

use super::port::RunningPort;
use crate::http::auth::PROBE_PATHS;
use crate::http::outage::{watch_local_table, with_outage_page};
use crate::http::routes::node_metrics::{METRICS_PATH, NodeMetrics};
use crate::http::routes::starting_router;
use crate::limits::{EARLY_ACCEPT_DELAY, PROXY_TIMEOUT};
use crate::proxy::Port;

/// The ports before their real routes exist.
pub(super) struct EarlyProbes {
    ports: Vec<EarlyPort>,
}

struct EarlyPort {
    port: Port,
    routes: watch::Sender<Option<Router>>,
    running: RunningPort,
}

impl EarlyProbes {
    pub(super) fn start(context: &Context, metrics: &ApiMetrics) -> Result<Self, Failure> {
        let mut ports = Vec::new();
        for port in [Port::Manager, Port::Http, Port::Https, Port::Clients] {
            ports.extend(EarlyPort::start(port, context, metrics)?);
        }
        Ok(Self { ports })
    }

    /// Stops accepting connections on a port, because another server does that now. Its `routes` answer the open ones.
    /// Returns their handle, for the drain. `None`: the port is off.
    pub(super) fn hand_over(&self, port: Port, routes: Router) -> Option<RunningPort> {
        let early = self.ports.iter().find(|early| early.port == port)?;
        early.routes.send_replace(Some(routes));
        early.running.begin_stop();
        Some(early.running.clone())
    }

    /// Refuses the requests that still wait, and waits for those in flight.
    pub(super) async fn shut_down(self) {
        let running: Vec<RunningPort> = self.ports.into_iter().map(|early| early.running).collect();
        running.iter().for_each(RunningPort::begin_stop);
        for port in running {
            port.tasks.wait().await;
        }
    }
}

impl EarlyPort {
    /// `None`: the port is off.
    fn start(port: Port, context: &Context, metrics: &ApiMetrics) -> Result<Option<Self>, Failure> {
        let Some(listener) = context.dup_listener(port.name()).or_exit(Exit::Temporary)? else { return Ok(None) };
        let config = context.config();
        let (routes, routes_rx) = watch::channel(None);
        let mut probes = starting_router(port);
        let has_outage_page = port == Port::Manager && config.cluster.is_multi_node();
        if has_outage_page {
            probes = probes.route(METRICS_PATH, node_metrics(context, metrics).into_route());
        }
        let page_deadline = has_outage_page.then(|| Instant::now() + PROXY_TIMEOUT);
        let mut router =
            Router::new().fallback(move |request| dispatch(probes.clone(), routes_rx.clone(), page_deadline, request));
        if has_outage_page {
            router = with_outage_page(router, context, metrics);
        }
        let tls_config = port.has_tls(config).then(|| load_tls_config(config));
        let connections = metrics.connections.clone();
        let running = RunningPort::serve_after(
            wait_until_early_accept(port, context.clone()),
            port.timeouts(config),
            &listener,
            tls_config.as_ref(),
            router,
            connections,
        )?;
        Ok(Some(Self { port, routes, running }))
    }
}

fn node_metrics(context: &Context, metrics: &ApiMetrics) -> NodeMetrics {
    NodeMetrics {
        local_table: watch_local_table(context),
        runtime_dir: Arc::new(context.runtime_dir().to_owned()),
        instance: context.instance(),
        metrics: metrics.clone(),
        registry: context.metrics().clone(),
    }
}

/// Completes when the port may accept connections without its real routes. Cancel-safe.
async fn wait_until_early_accept(port: Port, context: Context) {
    if port == Port::Manager {
        return;
    }
    sleep(EARLY_ACCEPT_DELAY).await;
    let outage = CancellationToken::new();
    let on_table = |table: Option<pb::Table>| {
        if table.is_some_and(|table| !is_node_serving(&Table::from(table))) {
            outage.cancel();
        }
    };
    // `Context::node_table` has no table while the cluster daemon waits for other nodes.
    let socket = context.runtime_dir().join(NODE_SOCKET);
    outage.run_until_cancelled(Box::pin(follow_local_table(&socket, &context.instance().to_string(), on_table))).await;
}

/// Whether the node serves, apart from this process. Its cluster daemon is not ready while it waits to join, beside
/// another cluster, or for the disk.
fn is_node_serving(table: &Table) -> bool {
    let is_up = |state| matches!(state, RowState::Ready | RowState::Degraded | RowState::Suspect);
    table.accepts_clients && table.instances().any(|row| row.name.daemon == Daemon::Cluster && is_up(row.state))
}

/// Reads the certificate once. Reloads and the health of the certificate belong to the real ports.
fn load_tls_config(config: &wk_config::Config) -> Arc<ServerConfig> {
    let (certificate, key) = config.tls_files();
    Certificates::open(CertFiles { certificate, key }, unix_s()).server_config(&["http/1.1"])
}

async fn dispatch(
    probes: Router,
    mut routes_rx: watch::Receiver<Option<Router>>,
    page_deadline: Option<Instant>,
    request: Request,
) -> Response {
    if let Some(deadline) = page_deadline
        && is_page_request(&request)
        && timeout_at(deadline, routes_rx.wait_for(Option::is_some)).await.is_err()
    {
        return (Extension(Unanswered), ApiError::Unavailable("the node starts")).into_response();
    }
    let path = request.uri().path();
    let is_probe = PROBE_PATHS.contains(&path) || (page_deadline.is_some() && path == METRICS_PATH);
    let is_early_probe = routes_rx.borrow().is_none() && is_probe;
    let router = match is_early_probe {
        true => Some(probes),
        false => routes_rx.wait_for(Option::is_some).await.ok().and_then(|routes| routes.clone()),
    };
    let mut response = match router {
        Some(router) => router.oneshot(request).await.into_response(),
        None => ApiError::Unavailable("the node stops").into_response(),
    };
    // The hand-over closes idle connections, which would race with the next request of a client that keeps them.
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
