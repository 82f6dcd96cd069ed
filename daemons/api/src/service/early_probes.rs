//! Answers the probes on the manager port from the start of the process, also while the node waits for other nodes.
//! Other requests wait for the real routes, as they would in the queue of the listener. In a cluster, a long start
//! gives browsers the page about an outage.

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tower::ServiceExt as _;
use wk_business::error::ApiError;
use wk_business::metrics::ApiMetrics;
use wk_lifecycle::{Context, Exit, Failure, OrExit as _};
use wk_manager::pages::outage::{Unanswered, is_page_request};

use super::port::RunningPort;
use crate::http::auth::PROBE_PATHS;
use crate::http::outage::with_outage_page;
use crate::http::routes::starting_router;
use crate::limits::PROXY_TIMEOUT;
use crate::listen::Timeouts;
use crate::proxy::Port;

/// The manager port before its real routes exist.
pub(super) struct EarlyProbes {
    routes: watch::Sender<Option<Router>>,
    /// `None`: the manager is off.
    port: Option<RunningPort>,
}

impl EarlyProbes {
    pub(super) fn start(context: &Context, metrics: &ApiMetrics) -> Result<Self, Failure> {
        let (routes, routes_rx) = watch::channel(None);
        let probes = starting_router();
        let is_multi_node = context.config().cluster.is_multi_node();
        let page_deadline = is_multi_node.then(|| Instant::now() + PROXY_TIMEOUT);
        let mut router =
            Router::new().fallback(move |request| dispatch(probes.clone(), routes_rx.clone(), page_deadline, request));
        if is_multi_node {
            router = with_outage_page(router, context, metrics);
        }
        let Some(listener) = context.dup_listener(Port::Manager.name()).or_exit(Exit::Temporary)? else {
            return Ok(Self { routes, port: None });
        };
        let port = RunningPort::serve(Timeouts::default(), &listener, None, router, metrics.connections.clone())?;
        Ok(Self { routes, port: Some(port) })
    }

    /// Stops accepting connections, because another server does that now. Its `routes` answer the open ones.
    pub(super) fn hand_over(&self, routes: Router) {
        self.routes.send_replace(Some(routes));
        self.port.iter().for_each(RunningPort::begin_stop);
    }

    /// Refuses the requests that still wait, and waits for those in flight.
    pub(super) async fn shut_down(self) {
        drop(self.routes);
        if let Some(port) = self.port {
            port.begin_stop();
            port.tasks.wait().await;
        }
    }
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
    let is_early_probe = routes_rx.borrow().is_none() && PROBE_PATHS.contains(&request.uri().path());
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
