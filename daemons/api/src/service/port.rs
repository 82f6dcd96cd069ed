//! Listeners of the daemon, and the ports that are served on them.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_lifecycle::{Context, Exit, Failure};
use wk_telemetry::IntGauge;

use super::TLS;
use crate::{listen, proxy};

/// A listener with its settings for TLS.
pub(super) type Public = (proxy::Port, TcpListener, Option<Arc<ServerConfig>>);

/// Takes the listeners of the business API and of the port for clients.
pub(super) fn public(context: &Context) -> Result<Vec<Public>, Failure> {
    let listener = |port: proxy::Port| Some((port, TcpListener::from(context.listener(port.name())?)));
    let http = listener(proxy::Port::Http).ok_or_else(|| Failure::new(Exit::Usage, "the descriptor http was not passed"))?;
    let further = [proxy::Port::Https, proxy::Port::Clients].into_iter().filter_map(listener);
    let all: Vec<_> = std::iter::once(http).chain(further).collect();
    let is_sealed = |port: proxy::Port| port.has_tls(context.config());
    let secure = all.iter().any(|(port, _)| is_sealed(*port)).then(|| context.certificates(TLS).server(&["http/1.1"]));
    Ok(all.into_iter().map(|(port, listener)| (port, listener, secure.clone().filter(|_| is_sealed(port)))).collect())
}

/// A port that is being served.
pub(super) struct Port {
    stop: CancellationToken,
    pub(super) tasks: TaskTracker,
    pub(super) ending: listen::Ending,
}

impl Port {
    /// Serves the port, with TLS if there are settings for it.
    pub(super) fn serve(
        timeouts: listen::Timeouts,
        listener: &TcpListener,
        secure: Option<&Arc<ServerConfig>>,
        router: Router,
        connections: IntGauge,
    ) -> std::io::Result<Self> {
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (serving, ending) = listen::serve(listener, secure.cloned(), router, connections, timeouts, stop.clone())?;
        tasks.spawn(async move {
            if let Err(err) = serving.await {
                tracing::error!(%err, "http server ended");
            }
        });
        tasks.close();
        Ok(Self { stop, tasks, ending })
    }

    /// Stops accepting connections. Returns when no further connection can be accepted.
    pub(super) async fn disarm(&mut self) {
        self.stop.cancel();
        self.ending.disarmed().await;
    }
}
