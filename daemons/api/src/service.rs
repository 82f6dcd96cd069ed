//! Creates the parts of the daemon, and defines the order of start, drain and stop.
//!
//! Start: descriptors → link socket, links, ids, cluster stream → (activated) alerts → cluster answers → webhook cursors → manager port → ready →
//! (admitted) business port, webhooks. Stop: new requests are refused → listeners accept no more connections → requests in flight end → webhooks stop
//! at their cursors → links.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_backends::datasource::{Datasource, pull};
use wk_backends::endpoints::EndpointService;
use wk_backends::hooks::{self, Back, Desk};
use wk_backends::webhook::endpoint::Endpoint;
use wk_backends::webhook::notices::{self, Me, Queues};
use wk_backends::webhook::{self, Prepared};
use wk_business::config::Config;
use wk_business::conversations::Turns;
use wk_business::erasures::Erasures;
use wk_business::events::idle::end_idle_streams;
use wk_business::fault::Bug;
use wk_business::metrics::{ApiMetrics, EndpointMetrics};
use wk_business::node::answers::Answers;
use wk_business::node::monitor::Neighbours;
use wk_business::node::owners::Owners;
use wk_business::node::waiting_events::Outcomes;
use wk_business::node::{LiveNode, Node};
use wk_business::operators::SignIn;
use wk_business::operators::access::Access;
use wk_business::plugins::PluginHost;
use wk_business::threads::Threads;
use wk_import::{Imports, Shown};
use wk_journal::Followers;
use wk_lifecycle::{Context, Exit, Failure, InFlight, Kept, OrExit as _, Spec};
use wk_link::ring::Window;
use wk_link::verdicts::Verdicts;
use wk_link::{LinkHooks, LinkServer, LinkSet, LinkSetConfig, Quarantine};
use wk_manager::alerts::{Alerts, Source};
use wk_manager::pages::control::Control;
use wk_manager::pages::sentences;
use wk_manager::past::{Past, Recorder};
use wk_proto::cluster::v1 as pb;
use wk_rpc::backoff::Backoff;
use wk_rpc::{ClusterData, IdSide, IdSupply};
use wk_types::{Daemon, Pool};

use crate::demo::{self, Demo};
use crate::http::inside::Inside;
use crate::http::routes::before::Bounds;
use crate::http::routes::{self, Api, Shared};
use crate::http::status::Gate;
use crate::incoming::Incoming;
use crate::limits::{LINK_CLOSE_TIMEOUT, LINK_RING_BYTES, LINK_RING_ITEMS};
use crate::listen;
use crate::proxy::{self, Inlet};

mod port;

use port::{Port, Public};

/// Health name of the business port.
const HTTP: &str = "wk.api.http";
/// Health name of imports from another server.
const IMPORT: &str = "wk.api.import";
/// Health name of the manager port.
const MANAGER: &str = "wk.api.manager";
/// Health name of the business port with TLS.
pub(crate) const TLS: &str = "wk.api.tls";
/// Health name of the webhooks.
const WEBHOOK: &str = "wk.api.webhook";

/// Name and health components of this program.
pub const SPEC: Spec = Spec { daemon: Daemon::Api, components: &[HTTP, IMPORT, MANAGER, TLS, WEBHOOK] };

/// Runs the daemon until it has drained.
///
/// # Errors
/// [`Failure`] with the exit code.
pub async fn run(context: Context, metrics: ApiMetrics) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let parts = Parts::new(&context, metrics)?;
    // Workers connect as soon as this process appears in the node table.
    let operators = (parts.api.webhooks.clone(), Access(parts.api.sign_in.clone()), parts.alerts.clone(), parts.imports.clone());
    let link_server = serve_links(&context, (parts.incoming.clone(), &parts.inlet), parts.inside.clone(), operators);
    let mut running = Running::default();
    // Start the hook before the cluster is available, because messages wait for it, and it does not need the cluster.
    if let Some(desk) = parts.desk.lock().take() {
        running.notices_tasks.spawn(desk.run(running.notices_stop.clone()));
    }
    // Cancel-safe: parts that were started before the shutdown are stopped below.
    let started = tokio::select! {
        started = start(&context, &parts, &mut running) => started,
        () = shutdown.cancelled() => Ok(()),
    };
    if started.is_ok() {
        serve(&context, &parts, &mut running).await?;
    }
    stop(&parts, running).await;
    link_server.abort();
    started
}

/// Files that another node needs when it takes over: operators, their actions, erasures, an import, charts.
pub(crate) fn kept(context: &Context) -> Kept {
    let (folder, node) = (context.config().data_path().join("api"), context.config().cluster.node_id);
    Kept { daemon: Daemon::Api, folder, node, growing: &["ledger", "ledger.1", "import/prints"], charts: "past", exactly: false }
}

/// Parts that live as long as the process.
struct Parts {
    config: Arc<Config>,
    metrics: ApiMetrics,
    gate: Gate,
    bounds: Bounds,
    data: ClusterData,
    /// Links from the workers to the api.
    incoming: LinkServer,
    api: Api,
    /// The business API.
    business: Router,
    /// The port for clients. `None`: it is off.
    clients: Option<Router>,
    /// The business API for other processes of the node.
    inside: Inside,
    /// Receives requests for all ports that other nodes forward.
    inlet: Inlet,
    /// Imports of data from an old server.
    imports: Imports,
    /// Sends alerts to operators.
    alerts: Alerts,
    /// Sends the requests to the hook. Taken when it is started.
    desk: Mutex<Option<Desk>>,
    /// Reads rows of channels from the datasource. Taken when it is started.
    pulls: Mutex<Option<pull::PullWorker>>,
    /// Queues of notices for the backend. Taken when they are started.
    queues: Mutex<Queues>,
    /// Listeners that are served once the node admits traffic.
    public: Vec<Public>,
    manager: Option<TcpListener>,
    /// Stops the links, the lease of message ids, and other background tasks. Cancelled last.
    edges: CancellationToken,
    tasks: TaskTracker,
}

impl Parts {
    fn new(context: &Context, metrics: ApiMetrics) -> Result<Self, Failure> {
        let config = Arc::new(Config::new(context.config()).or_exit(Exit::BadConfig)?);
        let (public, manager) = (port::public(context)?, context.listener("manager").map(TcpListener::from));
        let edges = CancellationToken::new();
        let tasks = TaskTracker::new();
        let table = context.table();
        let data = context.cluster();
        let gate = Gate::default();
        let bounds = Bounds::default();
        let answers = Answers::default();
        let verdicts = Verdicts::default();
        let links = open_links(context, &verdicts, &tasks, &edges);
        let outcomes = Outcomes::new(context.incarnation());
        let (notices, queues) = notices::open(&config.webhook);
        let back = Back { links: links.clone(), verdicts };
        let (hooks, desk) = hooks::open(&context.config().hooks.before_send, back.clone(), &metrics).or_exit(Exit::BadConfig)?;
        let (pulls, line) = pull::open(&context.config().datasource, back, metrics.datasource_last.clone()).or_exit(Exit::BadConfig)?;
        let incoming = Incoming { answers: answers.clone(), outcomes: outcomes.clone(), notices, hooks, pulls };
        let incoming = LinkServer::new(context.instance(), context.incarnation(), Arc::new(incoming));
        report_in_flight(context, links.clone(), incoming.clone(), bounds.clone(), &metrics);
        let (owners, ids) = (Owners::new(table.clone(), metrics.owner_retries.clone()), open_ids(context, &data, &tasks, &edges));
        let (me, registry, failures) = (context.instance(), context.metrics().clone(), metrics.gather_failures.clone());
        let monitor = Arc::new(Neighbours { data: data.clone(), owners: owners.clone(), me, registry, failures });
        let node: Arc<dyn Node> = Arc::new(LiveNode { data: data.clone(), owners, ids, links, answers, outcomes });
        let api = Api::from(Shared {
            pulls: line.as_ref().map(|line| line.for_readers(Arc::clone(&node))),
            node,
            monitor,
            config: Arc::clone(&config),
            gate: gate.clone(),
            table,
            metrics: metrics.clone(),
            registry: context.metrics().clone(),
            me: context.instance(),
            bounds: bounds.clone(),
            threads: Threads::of_machine()?,
            turns: Turns::new(metrics.conversations_cut.clone()),
            plugins: PluginHost::new(context.table()),
            webhooks: EndpointService::default(),
            sign_in: Arc::new(SignIn::open(context.config(), sentences::in_english)),
            past: Past::default(),
            erasures: Erasures::of(&context.config().data_path()),
        });
        let business = routes::business(api.clone());
        let threads = context.config().clients_addr().map(|_| Threads::of_clients()).transpose()?;
        let clients = threads.map(|threads| routes::clients::router(&api, threads));
        let (inside, imports) = (Inside::new(business.clone()), open_imports(context, &api, &data));
        let (inlet, alerts) = (Inlet::new(gate.clone()), Alerts::new(&config, &context.config().data_path()));
        Ok(Self {
            config,
            metrics,
            gate,
            bounds,
            data,
            incoming,
            api,
            business,
            clients,
            inside,
            inlet,
            imports,
            alerts,
            desk: Mutex::new(desk),
            pulls: Mutex::new(line),
            queues: Mutex::new(queues),
            public,
            manager,
            edges,
            tasks,
        })
    }
}

/// Tells the supervisor on request how much work is unfinished, so that it can wait for it.
fn report_in_flight(context: &Context, links: LinkSet, incoming: LinkServer, bounds: Bounds, metrics: &ApiMetrics) {
    let pending = metrics.webhook_pending.clone();
    context.set_in_flight_source(move || InFlight {
        unsettled: links.unsettled() + incoming.unsettled() + u64::try_from(bounds.requests()).unwrap_or(0),
        pending_webhooks: u64::try_from(pending.get()).unwrap_or(0),
        ..InFlight::default()
    });
}

/// Message ids of the api, whose lease is renewed until the links end.
fn open_ids(context: &Context, data: &ClusterData, tasks: &TaskTracker, edges: &CancellationToken) -> IdSupply {
    let ids = IdSupply::new(context.incarnation(), IdSide::Api);
    let leased = ids.clone();
    let data = data.clone();
    let edges = edges.clone();
    tasks.spawn(async move { edges.run_until_cancelled(leased.keep_leased(&data, |_| {})).await });
    ids
}

/// Creates the parts for imports from another server.
fn open_imports(context: &Context, api: &Api, data: &ClusterData) -> Imports {
    let shown = Shown { node: Arc::clone(&api.node), turns: api.turns.clone(), most: api.config.conversations_max };
    let owners = Owners::new(api.table.clone(), api.metrics.owner_retries.clone());
    let me = api.config.node;
    let retention = context.config().retention.clone();
    let threads = api.threads.clone();
    let advice = context.config().api_is_local();
    context.component(IMPORT).serving();
    let told = context.clone();
    let notice = Arc::new(move |text| told.set_notice(IMPORT, true, text));
    let parts = wk_import::ImportParts { data: data.clone(), owners, shown, me, advice, retention, threads, notice };
    Imports::new(parts, &context.config().data_path())
}

/// Links to the channel workers.
fn open_links(context: &Context, verdicts: &Verdicts, tasks: &TaskTracker, edges: &CancellationToken) -> LinkSet {
    let mut links = LinkSetConfig::new(Daemon::Worker(Pool::Channel), context.instance(), context.incarnation());
    (links.ring_items, links.ring_bytes) = (LINK_RING_ITEMS, LINK_RING_BYTES);
    links.window = Window::new(context.config().links.batches, context.config().links.batch_items);
    let (received, given_up) = (verdicts.clone(), verdicts.clone());
    let poisoned = move |p: wk_link::sender::Poisoned| {
        tracing::error!(slot = p.slot, kind = ?p.kind, bytes = p.body.len(), "message was given up");
        given_up.done(&[p.token]);
    };
    let quarantine = Quarantine::new(&context.config().data_path(), context.instance());
    let hooks = LinkHooks {
        preamble: None,
        on_done: Arc::new(move |tokens| received.done(tokens)),
        on_lost: None,
        quarantine: Some(quarantine),
        on_poison: Arc::new(poisoned),
    };
    LinkSet::start(links, context.table(), hooks, tasks, edges.clone())
}

/// Serves the socket on which the other processes of the node reach the api.
fn serve_links(
    context: &Context,
    (server, inlet): (LinkServer, &Inlet),
    inside: Inside,
    (operators, access, alerts, imports): (EndpointService, Access, Alerts, Imports),
) -> JoinHandle<()> {
    let (context, beside) = (context.clone(), [server.beside(), inlet.beside()]);
    let files = kept(&context);
    tokio::spawn(async move {
        let operators = operators.into_service(access.0.ledger.clone());
        let routes = Routes::new(inside.into_service()).add_service(operators);
        let routes = routes.add_service(access.into_service()).add_service(alerts.into_service()).add_service(imports.into_service());
        let routes = routes.add_service(files.into_service());
        if let Err(err) = context.serve_link_beside(routes, beside, std::future::pending()).await {
            tracing::error!(%err, "link socket failed");
        }
    })
}

/// Parts that were started and have to be stopped.
#[derive(Default)]
struct Running {
    ports: Vec<Port>,
    /// The chat demo, once its port is open.
    demo: Option<Demo>,
    /// Prepared at the start, started at admission.
    webhooks: Option<Prepared>,
    webhooks_stop: CancellationToken,
    webhooks_tasks: TaskTracker,
    /// Stops the notices for backends. Cancelled after the workers have drained.
    notices_stop: CancellationToken,
    notices_tasks: TaskTracker,
}

async fn start(context: &Context, parts: &Parts, running: &mut Running) -> Result<(), Failure> {
    context.activated().await;
    // Start alerts first: a cluster that does not answer is worth an alert.
    if parts.alerts.is_on() {
        let source = Source::Serving(Box::new(parts.api.pages(context.runtime_dir())));
        let watching = Box::pin(parts.alerts.clone().run(source, parts.metrics.alert_failures.clone()));
        let (threads, edges) = (parts.api.threads.clone(), parts.edges.clone());
        parts.tasks.spawn(async move { edges.run_until_cancelled(threads.run(watching)).await });
    }
    cluster_answers(&parts.data).await;
    let erasing = parts.api.erasures.clone();
    let threads = parts.api.threads.clone();
    let edges = parts.edges.clone();
    let erasing = Box::pin(erasing.run(parts.api.erasing()));
    parts.tasks.spawn(async move { edges.run_until_cancelled(threads.run(erasing)).await });
    let (idle, edges) = (end_idle_streams(Arc::clone(&parts.api.node), context.config().channel.stream_timeout), parts.edges.clone());
    parts.tasks.spawn(async move { edges.run_until_cancelled(idle).await });
    let webhook = &parts.config.webhook;
    let endpoints = webhook.endpoints.iter().map(|endpoint| Endpoint::open(endpoint, &parts.metrics));
    let endpoints: Vec<_> = endpoints.collect::<Result<_, _>>().or_exit(Exit::BadConfig)?;
    if let Some(url) = &parts.config.datasource {
        let (datasource, stop) = (
            Datasource::new(url, Arc::clone(&parts.api.node), parts.metrics.datasource_away.clone()).or_exit(Exit::BadConfig)?,
            running.notices_stop.clone(),
        );
        running.notices_tasks.spawn(async move { stop.run_until_cancelled(datasource.follow()).await });
    }
    if let Some(line) = parts.pulls.lock().take() {
        let (node, stop) = (Arc::clone(&parts.api.node), running.notices_stop.clone());
        running.notices_tasks.spawn(async move { stop.run_until_cancelled(line.run(node)).await });
    }
    let me = Me { node: parts.config.node, incarnation: context.incarnation() };
    running.webhooks = Some(prepare_webhooks(context, parts, running, &endpoints, me).await);
    let mut queues = std::mem::take(&mut *parts.queues.lock());
    queues.bug = Bug::wanted(context.config());
    queues.start(&endpoints, (&parts.data, me), webhook, &parts.metrics, (&running.notices_tasks, &running.notices_stop));
    context.component(WEBHOOK).serving();
    if let Some(listener) = &parts.manager {
        let manager = routes::manager(parts.api.clone(), context.runtime_dir());
        parts.inlet.open(proxy::Port::Manager, manager.clone());
        running.ports.push(Port::serve(listen::Timeouts::default(), listener, None, manager, parts.metrics.connections.clone())?);
    }
    if parts.manager.is_some() || parts.alerts.is_on() {
        let Shared { past, monitor, table, .. } = Shared::clone(&parts.api);
        let (folder, control) = (context.config().data_path().join("api"), Control::new(context.runtime_dir()));
        let written = parts.config.shown.written.clone();
        let (recorder, edges) = (Recorder { past, folder, monitor, table, control, written }, parts.edges.clone());
        parts.tasks.spawn(async move { edges.run_until_cancelled(recorder.run()).await });
    }
    context.component(MANAGER).serving();
    context.component(HTTP).serving();
    context.ready();
    Ok(())
}

/// Waits until the cluster answers a lookup.
async fn cluster_answers(data: &ClusterData) {
    let mut backoff = Backoff::default();
    loop {
        let row = pb::RowKey { table: pb::Table::System.into(), id: "health".into(), sub: 0 };
        let query = pb::Query { of: Some(pb::query::Of::Row(row)) };
        match data.lookup(vec![query]).await {
            Ok(answers) if answers.iter().all(|answer| answer.error.is_none()) => return,
            Ok(_) => tracing::info!("cluster is not ready yet"),
            Err(err) => tracing::info!(%err, "cluster does not answer yet"),
        }
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// Registers the webhooks. Retries while the cluster is busy.
async fn prepare_webhooks(context: &Context, parts: &Parts, running: &Running, endpoints: &[Arc<Endpoint>], me: Me) -> Prepared {
    let names: Vec<&str> = endpoints.iter().map(|endpoint| endpoint.name()).collect();
    let shared = webhook::Parts {
        cluster: parts.data.clone(),
        nodes: context.config().cluster.has_others().then(|| Owners::new(context.table(), parts.metrics.owner_retries.clone())),
        followers: Followers::new(Arc::new(parts.data.clone()), &running.webhooks_tasks, &running.webhooks_stop),
        config: parts.config.webhook.clone(),
        metrics: parts.metrics.clone(),
        gauges: Arc::new(EndpointMetrics::new(context.metrics(), &names)),
        me,
        failing: context.config().data_path().join("api").join("webhooks"),
    };
    let mut backoff = Backoff::default();
    loop {
        match webhook::prepare(&shared, endpoints).await {
            Ok(webhooks) => return webhooks,
            Err(err) => tracing::warn!(%err, "webhook cursors are out of reach"),
        }
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// Follows the supervisor's requests until the drain begins.
async fn serve(context: &Context, parts: &Parts, running: &mut Running) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let (mut admit, mut quiesce) = (context.on_admit(), context.on_quiesce());
    let mut demo_port = std::pin::pin!(demo::port::open(parts.config.demo.as_ref().map(|demo| demo.addr)));
    loop {
        // Cancel-safe: all branches only wait.
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            _ = quiesce.requested() => {
                parts.gate.quiesce();
                quiesce.done();
            }
            listener = &mut demo_port, if running.demo.is_none() => {
                let Some(config) = &parts.config.demo else { continue };
                let data = context.config().data_path();
                let demo = running.demo.insert(Demo::new(parts.api.clone(), config.clone(), &data, context.runtime_dir()));
                demo.start();
                let router = demo.clone().router();
                parts.inlet.open(proxy::Port::Demo, router.clone());
                running.ports.push(Port::serve(listen::Timeouts::default(), &listener, None, router, parts.metrics.connections.clone())?);
            }
            _ = admit.requested() => {
                parts.gate.open();
                if let Some(webhooks) = running.webhooks.take() {
                    let webhooks = webhooks.start(&running.webhooks_tasks, &running.webhooks_stop);
                    parts.api.webhooks.ready(webhooks, Arc::new(parts.data.clone()));
                }
                let business = [proxy::Port::Http, proxy::Port::Https].map(|port| (port, &parts.business));
                for (port, router) in business.into_iter().chain(parts.clients.iter().map(|clients| (proxy::Port::Clients, clients))) {
                    if let Some((_, listener, secure)) = parts.public.iter().find(|(name, ..)| *name == port) {
                        let connections = parts.metrics.connections.clone();
                        running.ports.push(Port::serve(port.timeouts(context.config()), listener, secure.as_ref(), router.clone(), connections)?);
                    }
                    parts.inlet.open(port, router.clone());
                }
                parts.imports.resume();
                admit.done();
                tracing::info!("admitted");
            }
        }
    }
}

/// Stops accepting on all ports, and stops the webhooks. The next process continues at their cursors.
async fn disarm(running: &mut Running) {
    running.webhooks_stop.cancel();
    for port in &mut running.ports {
        port.disarm().await;
    }
}

/// Drains the process, in the order that the module's documentation gives.
async fn stop(parts: &Parts, mut running: Running) {
    disarm(&mut running).await;
    parts.imports.finish().await;
    // Every accepted client gets an answer. So wait for their first bytes before new requests are refused.
    for port in &mut running.ports {
        port.ending.heard_all().await;
    }
    parts.gate.quiesce();
    if let Some(demo) = running.demo {
        demo.end().await;
    }
    for port in running.ports {
        port.tasks.wait().await;
    }
    parts.inlet.finish().await;
    parts.inside.finish().await;
    running.webhooks_tasks.close();
    running.webhooks_tasks.wait().await;
    running.notices_stop.cancel();
    running.notices_tasks.close();
    running.notices_tasks.wait().await;
    tracing::debug!(requests = parts.bounds.requests(), "requests are finished");
    parts.incoming.close(LINK_CLOSE_TIMEOUT).await;
    parts.edges.cancel();
    parts.tasks.close();
    parts.tasks.wait().await;
}
