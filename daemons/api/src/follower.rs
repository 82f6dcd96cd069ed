//! The api on a follower, a node that only keeps a replica of the data. It forwards requests to the serving node
//! ([`crate::proxy`]).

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
use wk_manager::alerts::{Alerts, ProblemSource};

use crate::http::auth::AuthConfig;
use crate::http::routes::follower::{FollowerState, router};
use crate::proxy::{Port, Proxy};
use crate::{demo, listen, service};

/// Runs the api. While another node is the serving node, requests are forwarded to it.
///
/// # Errors
/// See [`service::run`].
pub async fn run(context: Context) -> Result<(), Failure> {
    let metrics = ApiMetrics::new(context.metrics());
    spawn_isolation_alerts(&context, &metrics);
    if context.check_standby().await.is_some() && !forward_requests(&context, &metrics).await? {
        return Ok(());
    }
    Box::pin(service::run(context, metrics)).await
}

/// Alerts operators when this node loses contact with the other nodes, and when contact is restored. It runs on every
/// node, serving or not.
fn spawn_isolation_alerts(context: &Context, metrics: &ApiMetrics) {
    let Some(config) = Config::new(context.config()).ok().filter(|_| context.config().cluster.is_multi_node()) else {
        return;
    };
    let alerts = Alerts::for_isolated_node(&config, &context.config().data_path());
    if alerts.is_enabled() {
        let source =
            ProblemSource::Isolated(Owners::new(context.node_table(), metrics.owner_retries.clone()), config.node);
        context.tasks().spawn(
            context.shutdown_token().run_until_cancelled_owned(alerts.run(source, metrics.alert_failures.clone())),
        );
    }
}

/// Forwards requests. Returns true when this node becomes the serving node, or false when the process has to exit.
async fn forward_requests(context: &Context, metrics: &ApiMetrics) -> Result<bool, Failure> {
    let (proxy, table) = (Proxy::new(metrics.clone()), context.node_table());
    let state = FollowerState {
        proxy: proxy.clone(),
        auth: AuthConfig {
            token: context.config().manager_token.clone(),
            allowed_origins: context.config().allowed_origins.clone().into(),
        },
        runtime_dir: Arc::new(context.runtime_dir().to_owned()),
        table: table.clone(),
        instance: context.instance(),
        metrics: metrics.clone(),
        registry: context.metrics().clone(),
    };
    let replicated_files = service::replicated_files(context).follow(table.clone()).or_exit(Exit::Temporary)?;
    let mut ports = FollowerPorts {
        context,
        state,
        tls_config: None,
        stop: CancellationToken::new(),
        accept_stop_tasks: JoinSet::new(),
    };
    for port in [Port::Http, Port::Https, Port::Manager, Port::Clients] {
        if let Some(listener) = context.dup_listener(port.name()).or_exit(Exit::Temporary)? {
            ports.serve(port, &listener)?;
        }
    }
    // Errors of the configuration are reported when this node serves.
    let demo_config = Config::new(context.config()).ok().and_then(|config| config.demo);
    let (mut promotion, mut track_upstream) =
        (pin!(context.wait_in_standby()), pin!(proxy.track_upstream(table.clone())));
    let (mut demo_port, mut demo_is_open) =
        (pin!(demo::port::bind_with_retry(demo_config.map(|demo| demo.addr))), false);
    // Cancel-safe: all branches only wait.
    let is_serving = loop {
        tokio::select! {
            is_serving = &mut promotion => break is_serving,
            never = &mut track_upstream => match never {},
            listener = &mut demo_port, if !demo_is_open => {
                ports.serve(Port::Demo, &listener)?;
                demo_is_open = true;
            }
        }
    };
    match table.get().instance(context.instance()) {
        Some(local_api) if is_serving => proxy.switch_to_local(local_api),
        _ => proxy.shut_down(),
    }
    ports.close().await;
    replicated_files.stop().await;
    Ok(is_serving)
}

struct FollowerPorts<'a> {
    context: &'a Context,
    state: FollowerState,
    /// Settings for TLS, once a port needs them.
    tls_config: Option<Arc<ServerConfig>>,
    stop: CancellationToken,
    /// Tasks that end when their port has stopped accepting connections.
    accept_stop_tasks: JoinSet<()>,
}

impl FollowerPorts<'_> {
    fn serve(&mut self, port: Port, listener: &TcpListener) -> Result<(), Failure> {
        let new_tls_config = || self.context.certificates(service::TLS_COMPONENT).server_config(&["http/1.1"]);
        let tls_config =
            port.has_tls(self.context.config()).then(|| Arc::clone(self.tls_config.get_or_insert_with(new_tls_config)));
        let (router, connections) = (router(port, self.state.clone()), self.state.metrics.connections.clone());
        let (server, mut shutdown) = listen::serve(
            listener,
            tls_config,
            router,
            connections,
            port.timeouts(self.context.config()),
            self.stop.clone(),
        )
        .or_exit(Exit::Failed)?;
        let server = async move {
            if let Err(err) = server.await {
                tracing::error!(%err, port = port.name(), "http server ended");
            }
        };
        if port == Port::Demo {
            // Connections of the demo stay open until the visitor leaves or the node stops, so do not wait for them.
            drop(tokio::spawn(server));
        } else {
            // Requests in flight are finished, also when this node begins to serve meanwhile.
            self.context.tasks().spawn(server);
        }
        self.accept_stop_tasks.spawn(async move { shutdown.wait_accept_stopped().await });
        Ok(())
    }

    /// Returns when no connection is accepted any more. Until then a new request might still be forwarded.
    async fn close(self) {
        self.stop.cancel();
        self.accept_stop_tasks.join_all().await;
    }
}
