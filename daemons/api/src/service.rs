//! Creates the components of the daemon, and defines the order of start, drain and stop.
//!
//! Start on every node: probes → (lease) → descriptors → link socket, links, ids, cluster stream → hook, datasource. A
//! follower opens its ports after the lease, and is ready at once (`crate::follower`). The serving node continues:
//! signing key → (activated) alerts → cluster answers → webhook cursors → manager port → ready → (clients allowed)
//! business port, webhooks.
//!
//! Stop: new requests are refused → listeners accept no more connections → requests in flight end → webhooks stop at
//! their cursors → links.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_backends::datasource::{SystemAccountSync, pull};
use wk_backends::endpoints::EndpointService;
use wk_backends::hooks::{self, HookDispatcher, Responder};
use wk_backends::webhook::endpoint::Endpoint;
use wk_backends::webhook::notices::{self, NoticeQueues, ProcessIdentity};
use wk_backends::webhook::{self, PreparedWebhooks};
use wk_business::config::Config;
use wk_business::conversations::ReadPermits;
use wk_business::erasures::Erasures;
use wk_business::events::idle::end_idle_streams;
use wk_business::fault_injection::InjectedBug;
use wk_business::infra::thread_pool::ThreadPool;
use wk_business::metrics::{ApiMetrics, EndpointMetrics};
use wk_business::node::monitor::LiveMonitor;
use wk_business::node::owners::Owners;
use wk_business::node::pending_events::PendingEvents;
use wk_business::node::pending_sends::PendingSends;
use wk_business::node::{LiveNode, Node};
use wk_business::operators::Authenticator;
use wk_business::operators::access_service::AccessService;
use wk_business::plugins::PluginHost;
use wk_business::search::SearchBudgets;
use wk_import::{ConversationReader, ImportService};
use wk_journal::ConsumerRegistry;
use wk_lifecycle::{Context, DaemonSpec, Exit, Failure, InFlight, OrExit as _, ReplicatedFiles};
use wk_link::hook_responses::HookResponder;
use wk_link::outbox::Window;
use wk_link::{LinkHooks, LinkServer, LinkSet, LinkSetConfig, Quarantine};
use wk_manager::alerts::{Alerts, ProblemSource};
use wk_manager::history::{History, Recorder};
use wk_manager::pages::action_text;
use wk_manager::pages::supervisor_client::SupervisorConnection;
use wk_proto::cluster::v1 as pb;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{ClusterDataClient, IdAllocator, IdSource};
use wk_types::{Daemon, Pool};

use crate::demo::{self, Demo};
use crate::follower::Follower;
use crate::http::internal_api::InternalApi;
use crate::http::readiness::RequestGate;
use crate::http::routes::layers::RequestLimits;
use crate::http::routes::{self, Api, ApiState};
use crate::item_dispatcher::ItemDispatcher;
use crate::limits::{LINK_CLOSE_TIMEOUT, LINK_OUTBOX_BYTES_MAX, LINK_OUTBOX_ITEMS_MAX};
use crate::listen;
use crate::proxy::{self, ProxyServer};

mod early_probes;
mod port;

use early_probes::EarlyProbes;
use port::{PublicListener, RunningPort};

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

/// Components that live as long as the process. Creating them opens none of the replicated files.
struct Components {
    config: Arc<Config>,
    metrics: ApiMetrics,
    request_gate: RequestGate,
    request_limits: RequestLimits,
    cluster: ClusterDataClient,
    /// Links from the workers to the api.
    link_server: LinkServer,
    api: Api,
    /// The business API.
    business_router: Router,
    /// The port for clients. `None`: it is off.
    client_router: Option<Router>,
    /// The business API for other processes of the node.
    internal_api: InternalApi,
    /// Receives requests for all ports that other nodes forward.
    proxy_server: ProxyServer,
    /// Imports of data from an old server.
    imports: ImportService,
    /// Sends alerts to operators.
    alerts: Alerts,
    /// Sends the requests to the hook. Taken when it is started.
    hook_dispatcher: Mutex<Option<HookDispatcher>>,
    /// Reads rows of channels from the datasource. Taken when it is started.
    pull_worker: Mutex<Option<pull::PullWorker>>,
    /// Queues of notices for the backend. Taken when they are started.
    notice_queues: Mutex<NoticeQueues>,
    /// Listeners that are served once the node accepts clients.
    public_listeners: Vec<PublicListener>,
    manager_listener: Option<TcpListener>,
    /// Cancelled when this node is the serving node, and the replicated files may be opened.
    serving: CancellationToken,
    /// Stops the links, the lease of message ids, and other background tasks. Cancelled last.
    background_stop: CancellationToken,
    tasks: TaskTracker,
}

impl Components {
    fn new(context: &Context, metrics: ApiMetrics) -> Result<Self, Failure> {
        let config = Arc::new(Config::new(context.config()).or_exit(Exit::BadConfig)?);
        let (public_listeners, manager_listener) =
            (port::take_public_listeners(context)?, context.take_listener("manager").map(TcpListener::from));
        let background_stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let node_table = context.node_table();
        let cluster = context.cluster_client();
        let request_gate = RequestGate::default();
        let request_limits = RequestLimits::default();
        let pending_sends = PendingSends::default();
        let hook_responder = HookResponder::default();
        let links = open_links(context, &hook_responder, &tasks, &background_stop);
        let pending_events = PendingEvents::new(context.incarnation());
        let (notices, notice_queues) = notices::open(&config.webhook);
        let responder = Responder { links: links.clone(), hook_responder };
        let (hooks, hook_dispatcher) =
            hooks::open(&context.config().hooks.before_send, responder.clone(), &metrics).or_exit(Exit::BadConfig)?;
        let (datasource, pull_worker) =
            pull::open(&context.config().datasource, responder, metrics.datasource_last_response.clone())
                .or_exit(Exit::BadConfig)?;
        let dispatcher = ItemDispatcher {
            pending_sends: pending_sends.clone(),
            pending_events: pending_events.clone(),
            notices,
            hooks,
            datasource,
        };
        let link_server = LinkServer::new(context.instance(), context.incarnation(), Arc::new(dispatcher));
        link_server.follow_table(node_table.clone());
        register_in_flight_source(context, links.clone(), link_server.clone(), request_limits.clone(), &metrics);
        let (owners, id_allocator) = (
            Owners::new(node_table.clone(), metrics.owner_retries.clone()),
            start_id_allocator(context, &cluster, &tasks, &background_stop),
        );
        let (instance, registry, gather_failures) =
            (context.instance(), context.metrics().clone(), metrics.gather_failures.clone());
        let monitor = Arc::new(LiveMonitor {
            cluster_client: cluster.clone(),
            owners: owners.clone(),
            local_name: instance,
            registry,
            gather_failures,
        });
        let node: Arc<dyn Node> = Arc::new(LiveNode {
            cluster_client: cluster.clone(),
            owners,
            id_allocator,
            links,
            pending_sends,
            pending_events,
        });
        let api = Api::from(ApiState {
            member_puller: pull_worker.as_ref().map(|pull_worker| pull_worker.on_read_puller(Arc::clone(&node))),
            node,
            monitor,
            config: Arc::clone(&config),
            request_gate: request_gate.clone(),
            node_table,
            runtime_dir: context.runtime_dir().into(),
            metrics: metrics.clone(),
            registry: context.metrics().clone(),
            instance: context.instance(),
            request_limits: request_limits.clone(),
            thread_pool: ThreadPool::for_requests()?,
            read_permits: ReadPermits::new(metrics.conversations_truncated.clone()),
            search_budgets: SearchBudgets::default(),
            plugins: PluginHost::new(context.node_table()),
            webhooks: EndpointService::default(),
            authenticator: Arc::new(Authenticator::new(context.config(), action_text::in_english)),
            metrics_history: History::default(),
            erasures: Erasures::open(&context.config().data_path()),
        });
        let business_router = routes::business_router(api.clone());
        let client_threads = context.config().clients_addr().map(|_| ThreadPool::for_clients()).transpose()?;
        let client_router = client_threads.map(|client_threads| routes::clients::router(&api, client_threads));
        let (internal_api, imports) =
            (InternalApi::new(business_router.clone()), open_imports(context, &api, &cluster));
        let (proxy_server, alerts) =
            (ProxyServer::new(request_gate.clone()), Alerts::new(&config, &context.config().data_path()));
        Ok(Self {
            config,
            metrics,
            request_gate,
            request_limits,
            cluster,
            link_server,
            api,
            business_router,
            client_router,
            internal_api,
            proxy_server,
            imports,
            alerts,
            hook_dispatcher: Mutex::new(hook_dispatcher),
            pull_worker: Mutex::new(pull_worker),
            notice_queues: Mutex::new(notice_queues),
            public_listeners,
            manager_listener,
            serving: CancellationToken::new(),
            background_stop,
            tasks,
        })
    }
}

/// Tells the supervisor on request how much work is unfinished, so that it can wait for it.
fn register_in_flight_source(
    context: &Context,
    links: LinkSet,
    link_server: LinkServer,
    request_limits: RequestLimits,
    metrics: &ApiMetrics,
) {
    let pending = metrics.webhook_pending.clone();
    context.set_in_flight_source(move || InFlight {
        unsettled: links.unsettled_count()
            + link_server.unsettled_count()
            + u64::try_from(request_limits.in_flight()).unwrap_or(0),
        pending_webhooks: u64::try_from(pending.get()).unwrap_or(0),
        ..InFlight::default()
    });
}

/// Message ids of the api, whose lease is renewed until the links end.
fn start_id_allocator(
    context: &Context,
    cluster: &ClusterDataClient,
    tasks: &TaskTracker,
    background_stop: &CancellationToken,
) -> IdAllocator {
    let ids = IdAllocator::new(context.incarnation(), IdSource::Api);
    let allocator = ids.clone();
    let cluster = cluster.clone();
    let background_stop = background_stop.clone();
    tasks
        .spawn(async move { background_stop.run_until_cancelled(allocator.run_lease_renewal(&cluster, |_| {})).await });
    ids
}

/// Creates the parts for imports from another server.
fn open_imports(context: &Context, api: &Api, cluster: &ClusterDataClient) -> ImportService {
    let conversation_reader = ConversationReader {
        node: Arc::clone(&api.node),
        permits: api.read_permits.clone(),
        conversations_max: api.config.conversations_max,
    };
    let owners = Owners::new(api.node_table.clone(), api.metrics.owner_retries.clone());
    let node_id = api.config.node;
    let retention = context.config().retention.clone();
    let threads = api.thread_pool.clone();
    let advice = context.config().local_api_warning();
    context.component(IMPORT_COMPONENT).set_serving();
    let notice_context = context.clone();
    let set_status_text = Arc::new(move |text| notice_context.set_component_status(IMPORT_COMPONENT, true, text));
    let deps = wk_import::ImportDeps {
        cluster: cluster.clone(),
        owners,
        conversation_reader,
        node_id,
        advice,
        retention,
        thread_pool: threads,
        set_status_text,
    };
    ImportService::new(deps, &context.config().data_path())
}

/// Links to the channel workers.
fn open_links(
    context: &Context,
    hook_responder: &HookResponder,
    tasks: &TaskTracker,
    background_stop: &CancellationToken,
) -> LinkSet {
    let mut config = LinkSetConfig::new(Daemon::Worker(Pool::Channel), context.instance(), context.incarnation());
    (config.outbox_items_max, config.outbox_bytes_max) = (LINK_OUTBOX_ITEMS_MAX, LINK_OUTBOX_BYTES_MAX);
    config.window = Window::new(context.config().links.batches, context.config().links.batch_items);
    let (done_responder, poison_responder) = (hook_responder.clone(), hook_responder.clone());
    let handle_poison = move |item: wk_link::sender::PoisonedItem| {
        tracing::error!(slot = item.slot, kind = ?item.kind, bytes = item.body.len(), "a message was dropped");
        poison_responder.on_done(&[item.token]);
    };
    let quarantine = Quarantine::new(&context.config().data_path(), context.instance());
    let hooks = LinkHooks {
        preamble: None,
        on_done: Arc::new(move |tokens| done_responder.on_done(tokens)),
        on_lost: None,
        quarantine: Some(quarantine),
        on_poison: Arc::new(handle_poison),
    };
    LinkSet::start(config, context.node_table(), hooks, tasks, background_stop.clone())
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

/// Waits until the cluster answers a lookup.
async fn wait_for_cluster(cluster: &ClusterDataClient) {
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let row = pb::RowKey { table: pb::Table::System.into(), id: "health".into(), sub: 0 };
        let query = pb::Query { of: Some(pb::query::Of::Row(row)) };
        match cluster.lookup(vec![query]).await {
            Ok(results) if results.iter().all(|result| result.error.is_none()) => return,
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
