//! Defines the order in which the components of the daemon start, drain and stop.
//!
//! Start on every node: probes → (lease) → descriptors → link socket, links, ids, cluster stream → hook, datasource. A
//! follower opens its ports after the lease, and is ready at once (`crate::follower`). The serving node continues:
//! signing key → (activated) alerts → cluster answers → webhook cursors → manager port → ready → (clients allowed)
//! business port, webhooks.
//!
//! Stop: new requests are refused → listeners accept no more connections → requests in flight end → webhooks stop at
//! their cursors → links.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures_util::FutureExt as _;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_backends::datasource::SystemAccountSync;
use wk_backends::webhook::endpoint::Endpoint;
use wk_backends::webhook::notices::ProcessIdentity;
use wk_backends::webhook::{self, PreparedWebhooks};
use wk_business::config::Config;
use wk_business::events::idle::end_idle_streams;
use wk_business::fault_injection::InjectedBug;
use wk_business::metrics::{ApiMetrics, EndpointMetrics};
use wk_business::node::owners::Owners;
use wk_business::operators::access_service::AccessService;
use wk_journal::ConsumerRegistry;
use wk_lifecycle::{Context, DaemonSpec, Exit, Failure, OrExit as _, ReplicatedFiles};
use wk_manager::alerts::{Alerts, ProblemSource};
use wk_manager::history::Recorder;
use wk_manager::pages::supervisor_client::SupervisorConnection;
use wk_proto::cluster::v1 as pb;
use wk_rpc::ClusterDataClient;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_types::Daemon;

use crate::demo::{self, Demo};
use crate::follower::Follower;
use crate::http::routes::{self, ApiState};
use crate::limits::LINK_CLOSE_TIMEOUT;
use crate::listen;
use crate::proxy;

mod components;
mod early_probes;
mod port;

use components::Components;
use early_probes::EarlyProbes;
use port::RunningPort;

/// Health name of the business port.
const HTTP_COMPONENT: &str = "wk.api.http";
/// Health name of imports from another server.
const IMPORT_COMPONENT: &str = "wk.api.import";
/// Health name of the manager port.
const MANAGER_COMPONENT: &str = "wk.api.manager";
/// Health name of the business port with TLS.
pub(crate) const TLS_COMPONENT: &str = "wk.api.tls";
/// Health name of the webhooks.
const WEBHOOK_COMPONENT: &str = "wk.api.webhook";

/// Name and health components of this program.
pub const SPEC: DaemonSpec = DaemonSpec {
    daemon: Daemon::Api,
    components: &[HTTP_COMPONENT, IMPORT_COMPONENT, MANAGER_COMPONENT, TLS_COMPONENT, WEBHOOK_COMPONENT],
};

/// Runs the daemon until it has drained.
///
/// # Errors
/// [`Failure`] with the exit code.
pub async fn run(context: Context) -> Result<(), Failure> {
    let metrics = ApiMetrics::new(context.metrics());
    spawn_isolation_alerts(&context, &metrics);
    let early_probes = EarlyProbes::start(&context, &metrics)?;
    Box::pin(stand_by_and_work(context, metrics, &early_probes)).await?;
    early_probes.shut_down().await;
    Ok(())
}

async fn stand_by_and_work(context: Context, metrics: ApiMetrics, early_probes: &EarlyProbes) -> Result<(), Failure> {
    let is_standby = context.check_standby().await.is_some();
    if context.shutdown_token().is_cancelled() {
        return Ok(());
    }
    let is_follower = is_standby
        || (context.config().cluster.is_multi_node() && context.wait_until_serving().now_or_never().is_none());
    let follower = is_follower.then(|| Follower::start(&context, &metrics)).transpose()?;
    if let Some(follower) = &follower {
        early_probes.hand_over(follower.manager_router.clone());
    }
    if is_standby && !context.wait_in_standby().await {
        if let Some(follower) = follower {
            follower.shut_down().await;
        }
        return Ok(());
    }
    Box::pin(work(context, metrics, follower, early_probes)).await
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

/// Runs the daemon after its standby. `follower`: `None` if this node is the serving node already.
async fn work(
    context: Context,
    metrics: ApiMetrics,
    follower: Option<Follower>,
    early_probes: &EarlyProbes,
) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let components = Components::new(&context, metrics)?;
    // Workers connect as soon as this process appears in the node table.
    let link_task = serve_links(&context, &components);
    let mut running = RunningTasks { follower, ..RunningTasks::default() };
    // Messages wait for the hook and the datasource, so they start first, and on every node.
    if let Some(hook_dispatcher) = components.hook_dispatcher.lock().take() {
        running.backends_tasks.spawn(hook_dispatcher.run(running.backends_stop.clone()));
    }
    if let Some(pull_worker) = components.pull_worker.lock().take() {
        let (node, stop) = (Arc::clone(&components.api.node), running.backends_stop.clone());
        running.backends_tasks.spawn(async move { stop.run_until_cancelled(pull_worker.run(node)).await });
    }
    // Cancel-safe: components that were started before the shutdown are stopped below.
    let started = tokio::select! {
        started = start(&context, &components, &mut running, early_probes) => started,
        () = shutdown.cancelled() => Ok(()),
    };
    // After a shutdown the start may be incomplete, and this node may not be the serving node.
    if started.is_ok() && !shutdown.is_cancelled() {
        serve(&context, &components, &mut running).await?;
    }
    stop(&components, running).await;
    link_task.abort();
    started
}

/// Files that another node needs after a failover: operators, their actions, erasures, an import, charts.
pub(crate) fn replicated_files(context: &Context) -> ReplicatedFiles {
    let (folder, node) = (context.config().data_path().join("api"), context.config().cluster.node_id.id);
    ReplicatedFiles {
        daemon: Daemon::Api,
        folder,
        node,
        append_only: &["ledger", "ledger.1", "import/prints"],
        charts_file: "past",
        delete_extraneous: false,
    }
}

/// Serves the socket on which other processes reach the api.
fn serve_links(context: &Context, components: &Components) -> JoinHandle<()> {
    let socket_handlers = [components.link_server.raw_handler(), components.proxy_server.socket_handler()];
    let authenticator = &components.api.authenticator;
    let routes = Routes::new(components.internal_api.clone().into_service())
        .add_service(components.api.webhooks.clone().into_service(authenticator.audit_log.clone()))
        .add_service(AccessService(Arc::clone(authenticator)).into_service())
        .add_service(components.alerts.clone().into_service())
        .add_service(components.imports.clone().into_service())
        .add_service(replicated_files(context).into_service());
    let routes = routes.into_axum_router().layer(from_fn_with_state(components.serving.clone(), hold_until_serving));
    let context = context.clone();
    tokio::spawn(async move {
        if let Err(err) = context.serve_link_with(Routes::from(routes), socket_handlers, std::future::pending()).await {
            tracing::error!(%err, "link socket failed");
        }
    })
}

/// Delays a gRPC call until this node is the serving node, because all services use the replicated files.
async fn hold_until_serving(State(serving): State<CancellationToken>, request: Request, next: Next) -> Response {
    serving.cancelled().await;
    next.run(request).await
}

/// Tasks that were started and have to be stopped.
#[derive(Default)]
struct RunningTasks {
    /// `None`: this node has been the serving node since the start of this process.
    follower: Option<Follower>,
    ports: Vec<RunningPort>,
    /// The chat demo, once its port is open.
    demo: Option<Demo>,
    /// Prepared at the start, started when clients are allowed.
    webhooks: Option<PreparedWebhooks>,
    webhooks_stop: CancellationToken,
    webhooks_tasks: TaskTracker,
    /// Stops the calls to backends: notices, the hook and the datasource. Cancelled after the workers have drained.
    backends_stop: CancellationToken,
    backends_tasks: TaskTracker,
}

/// Works as a follower until this node is the serving node, and then starts what exists only once in a cluster.
async fn start(
    context: &Context,
    components: &Components,
    running: &mut RunningTasks,
    early_probes: &EarlyProbes,
) -> Result<(), Failure> {
    if let Some(follower) = &mut running.follower {
        let token = components.config.manager_token.clone();
        follower.local_routes.init(components.business_router.clone(), components.client_router.clone(), token);
        follower.run_until_serving(context, &components.request_gate).await;
    }
    components.api.authenticator.load_signing_key();
    components.serving.cancel();
    context.wait_activated().await;
    // Start alerts first: a cluster that does not answer is worth an alert.
    if components.alerts.is_enabled() {
        let source = ProblemSource::Serving(Box::new(components.api.pages(context.runtime_dir())));
        let alerts_task = Box::pin(components.alerts.clone().run(source, components.metrics.alert_failures.clone()));
        let (threads, background_stop) = (components.api.thread_pool.clone(), components.background_stop.clone());
        components.tasks.spawn(async move { background_stop.run_until_cancelled(threads.run(alerts_task)).await });
    }
    wait_for_cluster(&components.cluster).await;
    let erasures = components.api.erasures.clone();
    let threads = components.api.thread_pool.clone();
    let background_stop = components.background_stop.clone();
    let erasures_task = Box::pin(erasures.run(components.api.erasure_services()));
    components.tasks.spawn(async move { background_stop.run_until_cancelled(threads.run(erasures_task)).await });
    let (idle_streams_task, background_stop) = (
        end_idle_streams(Arc::clone(&components.api.node), context.config().channel.stream_timeout),
        components.background_stop.clone(),
    );
    components.tasks.spawn(async move { background_stop.run_until_cancelled(idle_streams_task).await });
    let webhook_config = &components.config.webhook;
    let endpoints = webhook_config.endpoints.iter().map(|endpoint| Endpoint::open(endpoint, &components.metrics));
    let endpoints: Vec<_> = endpoints.collect::<Result<_, _>>().or_exit(Exit::BadConfig)?;
    if let Some(url) = &components.config.datasource {
        let (account_sync, stop) = (
            SystemAccountSync::new(url, Arc::clone(&components.api.node), components.metrics.datasource_down.clone())
                .or_exit(Exit::BadConfig)?,
            running.backends_stop.clone(),
        );
        running.backends_tasks.spawn(async move { stop.run_until_cancelled(account_sync.run()).await });
    }
    let identity = ProcessIdentity { node: components.config.node, incarnation: context.incarnation() };
    running.webhooks = Some(prepare_webhooks(context, components, running, &endpoints, identity).await);
    let mut notice_queues = std::mem::take(&mut *components.notice_queues.lock());
    notice_queues.injected_bug = InjectedBug::from_env(context.config());
    notice_queues.start(
        &endpoints,
        (&components.cluster, identity),
        webhook_config,
        &components.metrics,
        (&running.backends_tasks, &running.backends_stop),
    );
    context.component(WEBHOOK_COMPONENT).set_serving();
    if let Some(listener) = &components.manager_listener {
        let router = routes::manager_router(components.api.clone(), context.runtime_dir());
        components.proxy_server.set_router(proxy::Port::Manager, router.clone());
        early_probes.hand_over(router.clone());
        running.ports.push(RunningPort::serve(
            listen::Timeouts::default(),
            listener,
            None,
            router,
            components.metrics.connections.clone(),
        )?);
    }
    if components.manager_listener.is_some() || components.alerts.is_enabled() {
        let ApiState { metrics_history: history, monitor, node_table, .. } = ApiState::clone(&components.api);
        let (folder, supervisor) =
            (context.config().data_path().join("api"), SupervisorConnection::new(context.runtime_dir()));
        let disk_folders = components.config.monitoring.data_dirs.clone();
        let (recorder, background_stop) = (
            Recorder { history, folder, monitor, node_table, supervisor, disk_folders },
            components.background_stop.clone(),
        );
        components.tasks.spawn(async move { background_stop.run_until_cancelled(recorder.run()).await });
    }
    context.component(MANAGER_COMPONENT).set_serving();
    context.component(HTTP_COMPONENT).set_serving();
    context.set_ready();
    if let Some(follower) = &running.follower {
        follower.close_ports();
    }
    Ok(())
}

/// Waits until the cluster answers a lookup. If that row is damaged, others can still be served.
async fn wait_for_cluster(cluster: &ClusterDataClient) {
    let is_damage = |error: &pb::Error| error.code() == pb::Code::Damaged;
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let row = pb::RowKey { table: pb::Table::System.into(), id: "health".into(), sub: 0 };
        let query = pb::Query { kind: Some(pb::query::Kind::Row(row)) };
        match cluster.lookup(vec![query]).await {
            Ok(results) if results.iter().flat_map(|result| &result.error).all(is_damage) => return,
            Err(err) if err.code() == pb::Code::Damaged => return,
            Ok(_) => tracing::info!("cluster is not ready yet"),
            Err(err) => tracing::info!(%err, "cluster does not answer yet"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Registers the webhooks. Retries while the cluster is busy.
async fn prepare_webhooks(
    context: &Context,
    components: &Components,
    running: &RunningTasks,
    endpoints: &[Arc<Endpoint>],
    identity: ProcessIdentity,
) -> PreparedWebhooks {
    let names: Vec<&str> = endpoints.iter().map(|endpoint| endpoint.name()).collect();
    let webhook_context = webhook::WebhookContext {
        cluster: components.cluster.clone(),
        owners: context
            .config()
            .cluster
            .is_multi_node()
            .then(|| Owners::new(context.node_table(), components.metrics.owner_retries.clone())),
        consumers: ConsumerRegistry::new(
            Arc::new(components.cluster.clone()),
            &running.webhooks_tasks,
            &running.webhooks_stop,
        ),
        config: components.config.webhook.clone(),
        metrics: components.metrics.clone(),
        gauges: Arc::new(EndpointMetrics::new(context.metrics(), &names)),
        identity,
        health_file: context.config().data_path().join("api").join("webhooks"),
    };
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        match webhook::prepare(&webhook_context, endpoints).await {
            Ok(webhooks) => return webhooks,
            Err(err) => tracing::warn!(%err, "cannot prepare the webhook cursors"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Follows the supervisor's requests until the drain begins.
async fn serve(context: &Context, components: &Components, running: &mut RunningTasks) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let (mut allow_clients, mut quiesce) = (context.on_allow_clients(), context.on_quiesce());
    let mut demo_port =
        std::pin::pin!(demo::port::bind_with_retry(components.config.demo.as_ref().map(|demo| demo.addr)));
    loop {
        // Cancel-safe: all branches only wait.
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            _ = quiesce.wait_requested() => {
                components.request_gate.quiesce();
                quiesce.done();
            }
            listener = &mut demo_port, if running.demo.is_none() => {
                let Some(config) = &components.config.demo else { continue };
                let data_dir = context.config().data_path();
                let demo = running.demo.insert(Demo::new(components.api.clone(), config.clone(), &data_dir,
                    context.runtime_dir()));
                demo.start();
                let router = demo.clone().router();
                components.proxy_server.set_router(proxy::Port::Demo, router.clone());
                running.ports.push(RunningPort::serve(listen::Timeouts::default(), &listener, None, router,
                    components.metrics.connections.clone())?);
            }
            _ = allow_clients.wait_requested() => {
                components.request_gate.open();
                if let Some(webhooks) = running.webhooks.take() {
                    let webhooks = webhooks.start(&running.webhooks_tasks, &running.webhooks_stop);
                    components.api.webhooks.init(webhooks, Arc::new(components.cluster.clone()));
                }
                let business_ports =
                    [proxy::Port::Http, proxy::Port::Https].map(|port| (port, &components.business_router));
                for (port, router) in business_ports.into_iter()
                    .chain(components.client_router.iter().map(|client_router| (proxy::Port::Clients, client_router))) {
                    if let Some((_, listener, tls_config)) = components.public_listeners.iter()
                        .find(|(listener_port, ..)| *listener_port == port) {
                        let connections = components.metrics.connections.clone();
                        running.ports.push(RunningPort::serve(port.timeouts(context.config()), listener,
                            tls_config.as_ref(), router.clone(), connections)?);
                    }
                    components.proxy_server.set_router(port, router.clone());
                }
                components.imports.resume();
                allow_clients.done();
                tracing::info!("admitted");
            }
        }
    }
}

/// Stops accepting on all ports, and stops the webhooks. The next process continues at their cursors.
async fn stop_accepting(running: &mut RunningTasks) {
    running.webhooks_stop.cancel();
    for port in &mut running.ports {
        port.stop_accepting().await;
    }
}

/// Drains the process, in the order that the module's documentation gives.
async fn stop(components: &Components, mut running: RunningTasks) {
    stop_accepting(&mut running).await;
    if let Some(follower) = running.follower.take() {
        follower.shut_down().await;
    }
    components.imports.shutdown().await;
    // Every accepted client gets an answer. So wait for their first bytes before new requests are refused.
    for port in &mut running.ports {
        port.shutdown.wait_first_bytes().await;
    }
    components.request_gate.quiesce();
    if let Some(demo) = running.demo {
        demo.shutdown().await;
    }
    for port in running.ports {
        port.tasks.wait().await;
    }
    components.proxy_server.drain().await;
    components.internal_api.drain().await;
    running.webhooks_tasks.close();
    running.webhooks_tasks.wait().await;
    running.backends_stop.cancel();
    running.backends_tasks.close();
    running.backends_tasks.wait().await;
    tracing::debug!(requests = components.request_limits.in_flight(), "requests are finished");
    components.link_server.close(LINK_CLOSE_TIMEOUT).await;
    components.background_stop.cancel();
    components.tasks.close();
    components.tasks.wait().await;
}
