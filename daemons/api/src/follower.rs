//! The api on a follower, a node that is not the serving node. It answers the [`LocalRoutes`] itself, forwards other
//! requests to the serving node ([`crate::proxy`]), and keeps a replica of that node's files.

use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use axum::Router;
use rustls::ServerConfig;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_business::config::Config;
use wk_business::metrics::ApiMetrics;
use wk_file_replication::FileFollower;
use wk_lifecycle::{Context, Exit, Failure, OrExit};
use wk_os::clock::until_next_tick;

use crate::http::auth::AuthConfig;
use crate::http::outage::{watch_local_table, with_outage_page};
use crate::http::readiness::{Phase, RequestGate};
use crate::http::routes::follower::{FollowerState, router};
use crate::http::routes::local::LocalRoutes;
use crate::limits::LEASE_POLL_INTERVAL;
use crate::listen::{self, ShutdownWatch};
use crate::proxy::{Port, Proxy};
use crate::{demo, service};

/// The ports and tasks of a follower.
pub(crate) struct Follower {
    pub(crate) local_routes: LocalRoutes,
    /// Routes of the open ports.
    pub(crate) routers: Vec<(Port, Router)>,
    proxy: Proxy,
    upstream_task: JoinHandle<Infallible>,
    /// `None`: the files are no longer followed.
    files: Option<FileFollower>,
    stop: CancellationToken,
    ports: Vec<ShutdownWatch>,
}

impl Follower {
    /// Opens the ports, which forward all requests at first, and begins to follow the files.
    pub(crate) fn start(context: &Context, metrics: &ApiMetrics) -> Result<Self, Failure> {
        let proxy = Proxy::new(metrics.clone());
        let table = context.node_table();
        let state = FollowerState {
            proxy: proxy.clone(),
            auth: AuthConfig {
                token: context.config().manager_token.clone(),
                allowed_origins: context.config().allowed_origins.clone().into(),
            },
            config: Arc::clone(context.config()),
            runtime_dir: Arc::new(context.runtime_dir().to_owned()),
            table: table.clone(),
            local_table: watch_local_table(context),
            instance: context.instance(),
            metrics: metrics.clone(),
            registry: context.metrics().clone(),
        };
        let files = service::replicated_files(context).follow(table.clone()).or_exit(Exit::Temporary)?;
        let local_routes = LocalRoutes::default();
        let stop = CancellationToken::new();
        let mut routers = Vec::new();
        let mut ports = Vec::new();
        let mut shared_tls_config: Option<Arc<ServerConfig>> = None;
        for port in [Port::Http, Port::Https, Port::Manager, Port::Clients] {
            let Some(listener) = context.dup_listener(port.name()).or_exit(Exit::Temporary)? else { continue };
            let tls_config = if port.has_tls(context.config()) {
                let shared = shared_tls_config
                    .get_or_insert_with(|| context.certificates(service::TLS_COMPONENT).server_config(&["http/1.1"]));
                Some(Arc::clone(shared))
            } else {
                None
            };
            let mut router = local_routes.wrap(port, router(port, state.clone()));
            if port == Port::Manager {
                router = with_outage_page(router, context, metrics);
            }
            routers.push((port, router.clone()));
            let connections = metrics.connections.clone();
            let timeouts = port.timeouts(context.config());
            let (server, shutdown) = listen::serve(&listener, tls_config, router, connections, timeouts, stop.clone())
                .or_exit(Exit::Failed)?;
            // Requests in flight are finished, also when this node begins to serve meanwhile.
            context.tasks().spawn(async move {
                if let Err(err) = server.await {
                    tracing::error!(%err, port = port.name(), "http server ended");
                }
            });
            ports.push(shutdown);
        }
        // Errors of the configuration are reported when this api leaves its standby.
        if let Some(demo) = Config::new(context.config()).ok().and_then(|config| config.demo) {
            // Connections of the demo stay open until the visitor leaves or the node stops, so do not wait for them.
            drop(tokio::spawn(forward_demo(demo.addr, state, stop.clone())));
        }
        let tracking_proxy = proxy.clone();
        let upstream_task = tokio::spawn(async move { tracking_proxy.track_upstream(table).await });
        Ok(Self { local_routes, routers, proxy, upstream_task, files: Some(files), stop, ports })
    }

    /// Like [`Context::wait_in_standby`]. A removed node stays here, because its daemons restart and get no lease.
    pub(crate) async fn wait_in_standby(&self, context: &Context) -> bool {
        let mut standby = std::pin::pin!(context.wait_in_standby());
        loop {
            self.proxy.set_removed(context.current_lease().is_some_and(|lease| lease.is_removed));
            if let Ok(may_work) = timeout(until_next_tick(LEASE_POLL_INTERVAL), &mut standby).await {
                return may_work;
            }
        }
    }

    /// Answers the local routes whenever the lease allows it. Returns when this node has become the serving node, and
    /// its files belong to this process. Forwarded requests then wait for the routes of this process.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn run_until_serving(&mut self, context: &Context, request_gate: &RequestGate) {
        context.set_ready();
        let mut allow_clients = context.on_allow_clients();
        let mut quiesce = context.on_quiesce();
        let mut serving = std::pin::pin!(context.wait_until_serving());
        loop {
            let lease = context.current_lease().unwrap_or_default();
            self.proxy.set_removed(lease.is_removed);
            let can_answer = lease.is_distributed && lease.can_answer;
            self.local_routes.set_enabled(can_answer && request_gate.phase() == Phase::Open);
            // Cancel-safe: all branches only wait.
            tokio::select! {
                () = &mut serving => break,
                _ = allow_clients.wait_requested() => {
                    request_gate.open();
                    allow_clients.done();
                }
                _ = quiesce.wait_requested() => {
                    request_gate.quiesce();
                    quiesce.done();
                }
                () = sleep(until_next_tick(LEASE_POLL_INTERVAL)) => {}
            }
        }
        self.upstream_task.abort();
        let mut table = context.node_table();
        let local_api = table.wait_for(|table| table.instance(context.instance()).cloned()).await;
        self.proxy.switch_to_local(&local_api);
        self.stop_following_files().await;
    }

    /// Stops accepting connections. Those that are open end after their requests.
    pub(crate) fn close_ports(&self) {
        self.stop.cancel();
    }

    /// Closes the ports, and waits for the requests that this node answers itself.
    pub(crate) async fn shut_down(mut self) {
        self.close_ports();
        for port in &mut self.ports {
            port.wait_first_bytes().await;
        }
        self.proxy.shut_down();
        self.local_routes.drain().await;
        self.stop_following_files().await;
    }

    async fn stop_following_files(&mut self) {
        if let Some(files) = self.files.take() {
            files.stop().await;
        }
    }
}

/// Forwards the port of the demo, as soon as its address is free.
async fn forward_demo(addr: SocketAddr, state: FollowerState, stop: CancellationToken) {
    let bound: Option<TcpListener> = stop.run_until_cancelled(demo::port::bind_with_retry(Some(addr))).await;
    let Some(listener) = bound else { return };
    let connections = state.metrics.connections.clone();
    let served =
        listen::serve(&listener, None, router(Port::Demo, state), connections, listen::Timeouts::default(), stop);
    // The server has its own copy, which it closes at the stop. Only then can the serving api bind the address.
    drop(listener);
    let result = match served {
        Ok((server, _)) => server.await,
        Err(err) => Err(err),
    };
    if let Err(err) = result {
        tracing::error!(%err, port = Port::Demo.name(), "http server ended");
    }
}
