//! The api on a node that only keeps a copy of the data. It forwards requests to the serving node ([`crate::proxy`]).

use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use wk_business::config::Config;
use wk_business::metrics::ApiMetrics;
use wk_business::node::owners::Owners;
use wk_lifecycle::{Context, Exit, Failure, OrExit};
use wk_manager::alerts::{Alerts, Source};

use crate::http::auth::Guard;
use crate::http::routes::away::{Away, router};
use crate::proxy::{Port, Proxy};
use crate::{demo, listen, service};

/// Runs the api. While another node is the serving node, requests are forwarded to it.
///
/// # Errors
/// See [`service::run`].
pub async fn run(context: Context) -> Result<(), Failure> {
    let metrics = ApiMetrics::new(context.metrics());
    tell_when_lost(&context, &metrics);
    if context.rests().await.is_some() && !pass_on(&context, &metrics).await? {
        return Ok(());
    }
    Box::pin(service::run(context, metrics)).await
}

/// Alerts operators when this node loses contact with the other nodes, and when contact is restored. It runs on every node, serving or not.
fn tell_when_lost(context: &Context, metrics: &ApiMetrics) {
    let Some(config) = Config::new(context.config()).ok().filter(|_| context.config().cluster.has_others()) else { return };
    let alerts = Alerts::when_lost(&config, &context.config().data_path());
    if alerts.is_on() {
        let source = Source::Lost(Owners::new(context.table(), metrics.owner_retries.clone()), config.node);
        context.tasks().spawn(context.shutdown_token().run_until_cancelled_owned(alerts.run(source, metrics.alert_failures.clone())));
    }
}

/// Forwards requests. Returns true when this node becomes the serving node, or false when the process has to exit.
async fn pass_on(context: &Context, metrics: &ApiMetrics) -> Result<bool, Failure> {
    let (proxy, table) = (Proxy::new(metrics.clone()), context.table());
    let away = Away {
        proxy: proxy.clone(),
        guard: Guard { token: context.config().manager_token.clone(), allowed_origins: context.config().allowed_origins.clone().into() },
        runtime_dir: Arc::new(context.runtime_dir().to_owned()),
        table: table.clone(),
        me: context.instance(),
        metrics: metrics.clone(),
        registry: context.metrics().clone(),
    };
    let files = service::kept(context).follow(table.clone()).or_exit(Exit::Temporary)?;
    let mut ports = Ports { context, away, secure: None, stop: CancellationToken::new(), disarmed: JoinSet::new() };
    for port in [Port::Http, Port::Https, Port::Manager, Port::Clients] {
        if let Some(listener) = context.lend(port.name()).or_exit(Exit::Temporary)? {
            ports.serve(port, &listener)?;
        }
    }
    // Errors of the configuration are reported when this node serves.
    let demo = Config::new(context.config()).ok().and_then(|config| config.demo);
    let (mut rest, mut follow) = (pin!(context.rest()), pin!(proxy.follow(table.clone())));
    let (mut demo_port, mut demo_is_open) = (pin!(demo::port::open(demo.map(|demo| demo.addr))), false);
    // Cancel-safe: all branches only wait.
    let serves = loop {
        tokio::select! {
            serves = &mut rest => break serves,
            never = &mut follow => match never {},
            listener = &mut demo_port, if !demo_is_open => {
                ports.serve(Port::Demo, &listener)?;
                demo_is_open = true;
            }
        }
    };
    match table.get().instance(context.instance()) {
        Some(own) if serves => proxy.stay(own),
        _ => proxy.leave(),
    }
    ports.close().await;
    files.end().await;
    Ok(serves)
}

/// Ports of a node that does not serve.
struct Ports<'a> {
    context: &'a Context,
    away: Away,
    /// Settings for TLS, once a port needs them.
    secure: Option<Arc<ServerConfig>>,
    stop: CancellationToken,
    /// Tasks that end when their port has stopped accepting connections.
    disarmed: JoinSet<()>,
}

impl Ports<'_> {
    fn serve(&mut self, port: Port, listener: &TcpListener) -> Result<(), Failure> {
        let certified = || self.context.certificates(service::TLS).server(&["http/1.1"]);
        let secure = port.has_tls(self.context.config()).then(|| Arc::clone(self.secure.get_or_insert_with(certified)));
        let (router, connections) = (router(port, self.away.clone()), self.away.metrics.connections.clone());
        let (serving, mut ending) =
            listen::serve(listener, secure, router, connections, port.timeouts(self.context.config()), self.stop.clone())
                .or_exit(Exit::Failed)?;
        let serving = async move {
            if let Err(err) = serving.await {
                tracing::error!(%err, port = port.name(), "http server ended");
            }
        };
        if port == Port::Demo {
            // Connections of the demo stay open until the visitor leaves or the node stops, so do not wait for them.
            drop(tokio::spawn(serving));
        } else {
            // Requests in flight are finished, also when this node begins to serve meanwhile.
            self.context.tasks().spawn(serving);
        }
        self.disarmed.spawn(async move { ending.disarmed().await });
        Ok(())
    }

    /// Returns when no connection is accepted any more. Until then a new request might still be forwarded.
    async fn close(self) {
        self.stop.cancel();
        self.disarmed.join_all().await;
    }
}
