//! Creates the components of the daemon that live as long as the process.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_backends::datasource::pull;
use wk_backends::endpoints::EndpointService;
use wk_backends::hooks::{self, HookDispatcher, Responder};
use wk_backends::webhook::notices::{self, NoticeQueues};
use wk_business::config::Config;
use wk_business::conversations::ReadPermits;
use wk_business::erasures::Erasures;
use wk_business::infra::thread_pool::ThreadPool;
use wk_business::metrics::ApiMetrics;
use wk_business::node::admin::LiveNodeAdmin;
use wk_business::node::owners::Owners;
use wk_business::node::pending_events::PendingEvents;
use wk_business::node::pending_sends::PendingSends;
use wk_business::node::report::Reporter;
use wk_business::node::send_admission::SendAdmission;
use wk_business::node::{LiveNode, Node};
use wk_business::operators::Authenticator;
use wk_business::plugins::PluginHost;
use wk_business::search::SearchBudgets;
use wk_import::{ConversationReader, ImportService};
use wk_lifecycle::{Context, Exit, Failure, InFlight, OrExit as _};
use wk_link::hook_responses::HookResponder;
use wk_link::outbox::Window;
use wk_link::{LinkHooks, LinkServer, LinkSet, LinkSetConfig, Quarantine};
use wk_manager::alerts::Alerts;
use wk_manager::history::History;
use wk_manager::pages::action_text;
use wk_rpc::{ClusterDataClient, IdAllocator, IdSource};
use wk_types::{Daemon, Pool};

use super::IMPORT_COMPONENT;
use super::port::{self, PublicListener};
use crate::http::internal_api::InternalApi;
use crate::http::readiness::RequestGate;
use crate::http::routes::layers::RequestLimits;
use crate::http::routes::{self, Api, ApiState};
use crate::item_dispatcher::ItemDispatcher;
use crate::limits::LINK_OUTBOX_ITEMS_MAX;
use crate::proxy::ProxyServer;

/// Components that live as long as the process. Creating them opens none of the replicated files.
pub(super) struct Components {
    pub(super) config: Arc<Config>,
    pub(super) metrics: ApiMetrics,
    pub(super) request_gate: RequestGate,
    pub(super) request_limits: RequestLimits,
    pub(super) cluster: ClusterDataClient,
    /// Links from the workers to the api.
    pub(super) link_server: LinkServer,
    pub(super) api: Api,
    /// The business API.
    pub(super) business_router: Router,
    /// The port for clients. `None`: it is off.
    pub(super) client_router: Option<Router>,
    /// The business API for other processes of the node.
    pub(super) internal_api: InternalApi,
    /// Receives requests for all ports that other nodes forward.
    pub(super) proxy_server: ProxyServer,
    /// Imports of data from an old server.
    pub(super) imports: ImportService,
    /// Sends alerts to operators.
    pub(super) alerts: Alerts,
    /// Sends the requests to the hook. Taken when it is started.
    pub(super) hook_dispatcher: Mutex<Option<HookDispatcher>>,
    /// Reads rows of channels from the datasource. Taken when it is started.
    pub(super) pull_worker: Mutex<Option<pull::PullWorker>>,
    /// Queues of notices for the backend. Taken when they are started.
    pub(super) notice_queues: Mutex<NoticeQueues>,
    /// Listeners that are served once the node accepts clients.
    pub(super) public_listeners: Vec<PublicListener>,
    pub(super) manager_listener: Option<TcpListener>,
    /// Cancelled when this node is the serving node, and the replicated files may be opened.
    pub(super) serving: CancellationToken,
    /// Stops the links, the lease of message ids, and other background tasks. Cancelled last.
    pub(super) background_stop: CancellationToken,
    pub(super) tasks: TaskTracker,
}

impl Components {
    pub(super) fn new(context: &Context, metrics: ApiMetrics) -> Result<Self, Failure> {
        let config = Arc::new(Config::new(context.config()).or_exit(Exit::BadConfig)?);
        let public_listeners = port::take_public_listeners(context)?;
        let manager_listener = context.take_listener("manager").map(TcpListener::from);
        let background_stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let node_table = context.node_table();
        let cluster = context.cluster_client();
        let request_gate = RequestGate::default();
        let request_limits = RequestLimits::default();
        let pending_sends = PendingSends::default();
        let hook_responder = HookResponder::default();
        let links = open_links(context, &hook_responder, pending_sends.clone(), &tasks, &background_stop);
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
        let owners = Owners::new(node_table.clone(), metrics.owner_retries.clone());
        let id_allocator = start_id_allocator(context, &cluster, &tasks, &background_stop);
        let admin = Arc::new(live_admin(context, &config, &owners, &metrics));
        let node: Arc<dyn Node> = Arc::new(LiveNode {
            admission: start_admission(context, &metrics, &tasks, &background_stop),
            cluster_client: cluster.clone(),
            owners,
            id_allocator,
            links,
            pending_sends,
            pending_events,
            deleted_chats: Default::default(),
        });
        let api = Api::from(ApiState {
            member_puller: pull_worker.as_ref().map(|pull_worker| pull_worker.on_read_puller(Arc::clone(&node))),
            node,
            admin,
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
            type_ahead: Default::default(),
            reaction_notifier: Default::default(),
            plugins: PluginHost::new(context.node_table()),
            webhooks: EndpointService::default(),
            authenticator: Arc::new(Authenticator::new(context.config(), action_text::in_english)),
            metrics_history: History::default(),
            erasures: Erasures::open(&context.config().data_path()),
            file_log: wk_file_replication::FileLog::new(
                super::replicated_files(context),
                context,
                super::FILES_COMPONENT,
                &cluster,
            ),
        });
        let business_router = routes::business_router(api.clone());
        let client_threads = context.config().clients_addr().map(|_| ThreadPool::for_clients()).transpose()?;
        let client_router = client_threads.map(|client_threads| routes::clients::router(&api, client_threads));
        let internal_api = InternalApi::new(business_router.clone());
        let imports = open_imports(context, &api, &cluster);
        let proxy_server = ProxyServer::new(request_gate.clone());
        let alerts = Alerts::new(&config, &context.config().data_path());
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

fn live_admin(context: &Context, config: &Arc<Config>, owners: &Owners, metrics: &ApiMetrics) -> LiveNodeAdmin {
    LiveNodeAdmin {
        owners: owners.clone(),
        reporter: Reporter::new(Arc::clone(config), context.node_table(), context.runtime_dir()),
        local_name: context.instance(),
        registry: context.metrics().clone(),
        gather_failures: metrics.gather_failures.clone(),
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

fn start_admission(
    context: &Context,
    metrics: &ApiMetrics,
    tasks: &TaskTracker,
    background_stop: &CancellationToken,
) -> SendAdmission {
    let admission = SendAdmission::new(context.config().limits.shed_load, metrics.sends_shed.clone());
    let load_watch = super::load::watch_load(context.clone(), admission.clone(), metrics.sends_shed.clone());
    tasks.spawn(background_stop.clone().run_until_cancelled_owned(load_watch));
    admission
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
    pending_sends: PendingSends,
    tasks: &TaskTracker,
    background_stop: &CancellationToken,
) -> LinkSet {
    let mut config = LinkSetConfig::new(Daemon::Worker(Pool::Channel), context.instance(), context.incarnation());
    config.outbox_items_max = LINK_OUTBOX_ITEMS_MAX;
    config.window = Window::new(context.config().links.batches, context.config().links.batch_items);
    let done_responder = hook_responder.clone();
    let poison_responder = hook_responder.clone();
    let handle_poison = move |item: wk_link::sender::PoisonedItem| {
        tracing::error!(slot = item.slot, kind = ?item.kind, bytes = item.body.len(), "a message was dropped");
        poison_responder.on_done(&[item.token]);
    };
    let quarantine = Quarantine::new(&context.config().data_path(), context.instance());
    let hooks = LinkHooks {
        preamble: None,
        on_done: Arc::new(move |tokens| done_responder.on_done(tokens)),
        on_refused: Some(Arc::new(move |items| items.iter().for_each(|item| pending_sends.refuse(item)))),
        on_lost: None,
        quarantine: Some(quarantine),
        on_poison: Arc::new(handle_poison),
    };
    LinkSet::start(config, context.node_table(), hooks, tasks, background_stop.clone())
}
