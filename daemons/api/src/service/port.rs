//! Listeners of the daemon, and the ports that are served on them.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_lifecycle::{Context, Exit, Failure};
use wk_telemetry::IntGauge;

use super::TLS_COMPONENT;
use crate::{listen, proxy};

/// A listener with its settings for TLS.
pub(super) type PublicListener = (proxy::Port, TcpListener, Option<Arc<ServerConfig>>);

/// Takes the listeners of the business API and of the port for clients.
pub(super) fn take_public_listeners(context: &Context) -> Result<Vec<PublicListener>, Failure> {
    let take_listener = |port: proxy::Port| Some((port, TcpListener::from(context.take_listener(port.name())?)));
    let http = take_listener(proxy::Port::Http)
        .ok_or_else(|| Failure::new(Exit::Usage, "the descriptor http was not passed"))?;
    let optional = [proxy::Port::Https, proxy::Port::Clients].into_iter().filter_map(take_listener);
    let listeners: Vec<_> = std::iter::once(http).chain(optional).collect();
    let has_tls = |port: proxy::Port| port.has_tls(context.config());
    let tls_config = if listeners.iter().any(|(port, _)| has_tls(*port)) {
        Some(context.certificates(TLS_COMPONENT).server_config(&["http/1.1"]))
    } else {
        None
    };
    Ok(listeners
        .into_iter()
        .map(|(port, listener)| (port, listener, if has_tls(port) { tls_config.clone() } else { None }))
        .collect())
}

/// A port that is being served. Clones are handles of the same port.
#[derive(Clone)]
pub(super) struct RunningPort {
    stop: CancellationToken,
    pub(super) tasks: TaskTracker,
    pub(super) shutdown: listen::ShutdownWatch,
}

impl RunningPort {
    /// Serves the port, with TLS if there are settings for it.
    pub(super) fn serve(
        timeouts: listen::Timeouts,
        listener: &TcpListener,
        tls_config: Option<&Arc<ServerConfig>>,
        router: Router,
        connection_gauge: IntGauge,
    ) -> std::io::Result<Self> {
        Self::serve_after(std::future::ready(()), timeouts, listener, tls_config, router, connection_gauge)
    }

    /// Like [`Self::serve`], but accepts no connection before `start` has completed.
    pub(super) fn serve_after(
        start: impl Future<Output = ()> + Send + 'static,
        timeouts: listen::Timeouts,
        listener: &TcpListener,
        tls_config: Option<&Arc<ServerConfig>>,
        router: Router,
        connection_gauge: IntGauge,
    ) -> std::io::Result<Self> {
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let (server, shutdown) =
            listen::serve(listener, tls_config.cloned(), router, connection_gauge, timeouts, stop.clone())?;
        let start = stop.clone().run_until_cancelled_owned(start);
        tasks.spawn(async move {
            start.await;
            if let Err(err) = server.await {
                tracing::error!(%err, "http server ended");
            }
        });
        tasks.close();
        Ok(Self { stop, tasks, shutdown })
    }

    /// Stops accepting connections soon. Those that are open end after their requests.
    pub(super) fn begin_stop(&self) {
        self.stop.cancel();
    }

    /// Stops accepting connections. Returns when no further connection can be accepted.
    pub(super) async fn stop_accepting(&mut self) {
        self.stop.cancel();
        self.shutdown.wait_accept_stopped().await;
    }
}
