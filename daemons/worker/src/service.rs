//! Start, drain and stop order of the worker's pools.

use std::hash::RandomState;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::{join_all, select_all};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_config::events::{MSG_OFFLINE, USER_ONLINE_STATUS};
use wk_config::{Env, Mode};
use wk_journal::spool::Spool;
use wk_lifecycle::{Context, DaemonSpec, Exit, Failure, Hook, InFlight, LastExit};
use wk_link::outbox::Window;
use wk_link::sender::{OnDone, OnLost, OnPoison};
use wk_link::{CrashRecord, LinkHooks, LinkServer, LinkSet, LinkSetConfig, PreviousExit, Quarantine};
use wk_proto::worker::v1::channel_admin_server::ChannelAdminServer;
use wk_proto::worker::v1::user_admin_server::UserAdminServer;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{ClusterDataClient, NodeTableWatch, ServeOptions};
use wk_telemetry::IntCounter;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId, Pool};

use crate::changes::tracker::ChangeTracker;
use crate::channel::calls::ClusterCaller;
use crate::channel::executor::ChannelPool;
use crate::channel::handler::ChannelWorker;
use crate::channel::stream::handler::Streams;
use crate::conversations::pending_updates::PendingUpdates;
use crate::conversations::rebuild::RebuildJob;
use crate::event_loop::{EventLoop, PoolHandler};
use crate::fault::{self, FaultInjector, InjectedBug};
use crate::inbox::{Event, Inbox};
use crate::lazy_links::LazyLinks;
use crate::limits::{GATEWAY_QUEUE_BYTES_MAX, LINK_CLOSE_TIMEOUT};
use crate::metrics::{ChannelMetrics, NoticeMetrics, PushMetrics, UserMetrics};
use crate::notices::{NoticeFile, NoticeSender};
use crate::peers::Peers;
use crate::push::executor::PushPool;
use crate::push::handler::PushWorker;
use crate::rpc::channel_admin::ChannelAdminService;
use crate::rpc::user_admin::UserAdminService;
use crate::state::PoolState;
use crate::user::executor::UserPool;
use crate::user::handler::UserWorker;
use crate::user::online_file::{OnlineEntry, OnlineFile};
use crate::user::online_reporter::OnlineReporter;
use crate::{channel, config, push, user};

/// Health components of each pool: its links, and the state that it needs before it can serve.
const USER_COMPONENTS: [&str; 2] = ["wk.worker.user.events", "wk.worker.user.presence"];
const CHANNEL_COMPONENTS: [&str; 2] = ["wk.worker.channel.events", "wk.worker.channel.cursors"];
const PUSH_COMPONENTS: [&str; 2] = ["wk.worker.push.events", "wk.worker.push.sessions"];
/// Components of a process with several pools.
const ALL_COMPONENTS: [&str; 6] = [
    USER_COMPONENTS[0],
    USER_COMPONENTS[1],
    CHANNEL_COMPONENTS[0],
    CHANNEL_COMPONENTS[1],
    PUSH_COMPONENTS[0],
    PUSH_COMPONENTS[1],
];

/// Describes the process, which is named after its first pool.
pub fn daemon_spec(pools: &[Pool]) -> DaemonSpec {
    let first = pools.first().copied().unwrap_or(Pool::User);
    let components: &'static [&'static str] = match pools {
        [_] => components(first),
        _ => &ALL_COMPONENTS,
    };
    DaemonSpec { daemon: Daemon::Worker(first), components }
}

fn components(pool: Pool) -> &'static [&'static str; 2] {
    match pool {
        Pool::User => &USER_COMPONENTS,
        Pool::Channel => &CHANNEL_COMPONENTS,
        Pool::Push => &PUSH_COMPONENTS,
    }
}

/// Removes duplicate pools and keeps the order.
#[must_use]
pub fn dedup_pools(pools: &[Pool]) -> Vec<Pool> {
    let mut unique = Vec::new();
    for pool in pools {
        if !unique.contains(pool) {
            unique.push(*pool);
        }
    }
    unique
}

/// Shared parts that every pool of the process needs.
#[derive(Debug, Clone)]
pub struct WorkerContext {
    /// Incarnation of this process.
    pub incarnation: Incarnation,
    /// Number of starts of this slot, as the supervisor counts them.
    pub generation: u64,
    pub table: NodeTableWatch,
    pub cluster: ClusterDataClient,
    /// Tasks of the links and pools.
    pub tasks: TaskTracker,
    /// Stops the links, after the pools.
    pub stop_links: CancellationToken,
    /// Stops the pools: they drain.
    pub stop: CancellationToken,
    /// Resolved configuration.
    pub config: Arc<wk_config::Config>,
    /// Send window of each outgoing link.
    pub window: Window,
    /// Folder of the crash records, which show which item was being handled at a crash. `None`: nothing is
    /// recorded.
    pub crash_record_dir: Option<PathBuf>,
    /// Value of [`fault::ABORT_PAYLOAD_ENV`] if fault injection is allowed.
    pub abort_payloads: Option<String>,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<InjectedBug>,
    /// Context of the process; `None` in tests of the pools alone.
    pub process_context: Option<Context>,
}

/// A running pool.
#[derive(Debug)]
pub struct RunningPool {
    pub instance: InstanceName,
    /// Its gRPC services for other daemons.
    pub routes: Routes,
    /// Its incoming links.
    pub links: LinkServer,
    pub state: Arc<PoolState>,
    /// Completes when the pool has drained.
    pub task: JoinHandle<()>,
}

impl WorkerContext {
    pub fn new(context: &Context) -> Self {
        let config = Arc::clone(context.config());
        let env = Env::from_process();
        let mut abort_payloads = None;
        let mut bug = None;
        if config.mode == Mode::Test {
            abort_payloads = env.get(fault::ABORT_PAYLOAD_ENV).map(str::to_owned);
            bug = env.get(fault::BUG_ENV).and_then(InjectedBug::parse);
        }
        Self {
            incarnation: context.incarnation(),
            generation: context.generation(),
            table: context.node_table(),
            cluster: context.cluster_client(),
            tasks: context.tasks().clone(),
            stop_links: CancellationToken::new(),
            stop: context.shutdown_token(),
            window: Window::new(config.links.batches, config.links.batch_items),
            config,
            abort_payloads,
            bug,
            crash_record_dir: Some(context.runtime_dir().join("boxes")),
            process_context: Some(context.clone()),
        }
    }

    fn fault_injector(&self, pool: Pool) -> FaultInjector {
        FaultInjector::parse(self.abort_payloads.as_deref(), pool)
    }

    /// Opens the crash record of an instance, and reads how the previous process ended.
    fn open_crash_record(&self, instance: InstanceName) -> (CrashRecord, PreviousExit) {
        let opened = self.crash_record_dir.as_ref().map(|dir| CrashRecord::open(&dir.join(instance.to_string())));
        let opened = opened
            .transpose()
            .inspect_err(|err| tracing::warn!(%err, "no crash record: crashes cannot be traced to an item"));
        let (crash_record, last_exit) = opened.ok().flatten().unwrap_or_default();
        let killed = self.process_context.as_ref().is_some_and(|context| context.last_exit() == LastExit::Killed);
        (crash_record, last_exit.unless_killed(killed))
    }

    /// Starts links of one pool to a kind of daemon. Settled, lost and poisoned items are reported to the pool's inbox.
    fn start_links<C: Send + 'static>(&self, instance: InstanceName, target: Daemon, inbox: &Arc<Inbox<C>>) -> LinkSet {
        let lost_inbox = Arc::clone(inbox);
        self.start_links_with(instance, target, inbox, Arc::new(move |items| lost_inbox.push(Event::Lost(items))))
    }

    /// Like [`Self::start_links`], but lost items go to `on_lost`.
    fn start_links_with<C: Send + 'static>(
        &self,
        instance: InstanceName,
        target: Daemon,
        inbox: &Arc<Inbox<C>>,
        on_lost: OnLost,
    ) -> LinkSet {
        let mut config =
            LinkSetConfig { window: self.window, ..LinkSetConfig::new(target, instance, self.incarnation) };
        if target == Daemon::Gateway {
            config.outbox_bytes_max = GATEWAY_QUEUE_BYTES_MAX;
        }
        config.allows_recall = target == Daemon::Worker(Pool::Push);
        let done_inbox = Arc::clone(inbox);
        let refused_inbox = Arc::clone(inbox);
        let poison_inbox = Arc::clone(inbox);
        let on_done: OnDone = Arc::new(move |tokens| done_inbox.push_settled(tokens));
        let on_poison: OnPoison = Arc::new(move |item| poison_inbox.push(Event::Poisoned(item)));
        let quarantine = Some(Quarantine::new(&self.config.data_path(), instance));
        let hooks = LinkHooks {
            preamble: None,
            on_done,
            on_refused: Some(Arc::new(move |items| refused_inbox.push(Event::Refused(items)))),
            on_lost: Some(on_lost),
            quarantine,
            on_poison,
        };
        LinkSet::start(config, self.table.clone(), hooks, &self.tasks, self.stop_links.clone())
    }

    /// Creates the sender for a webhook event; `None` if no endpoint wants the event.
    fn start_notices<C: Send + 'static>(
        &self,
        instance: InstanceName,
        event: &str,
        inbox: &Arc<Inbox<C>>,
        metrics: &NoticeMetrics,
    ) -> Option<NoticeSender> {
        let node = NodeId(self.config.cluster.node_id.id);
        let endpoints = self.config.webhook.subscribers(event);
        let file = NoticeFile::new(self.config.data_path().join("notices"), event, self.incarnation);
        if endpoints.is_empty() {
            if let Err(err) = file.remove_orphans() {
                tracing::warn!(%err, event, "cannot remove the saved events that no webhook wants any more");
            }
            return None;
        }
        let spools = endpoints
            .iter()
            .map(|endpoint| Spool::new(self.cluster.clone(), endpoint, event, node, self.incarnation))
            .collect();
        let done_inbox = Arc::clone(inbox);
        let (notice_sender, spooler) = NoticeSender::new(
            |on_lost| self.start_links_with(instance, Daemon::Api, inbox, on_lost),
            event,
            spools,
            file,
            metrics.clone(),
            Arc::new(move |tokens| done_inbox.push_settled(tokens)),
        );
        self.tasks.spawn(spooler);
        Some(notice_sender)
    }

    /// Creates the sender for notices about users who go online or offline, if the backend wants them. Also returns the
    /// connections that earlier processes reported.
    fn start_online_reporter(
        &self,
        instance: InstanceName,
        inbox: &Arc<Inbox<user::executor::Control>>,
        metrics: &NoticeMetrics,
    ) -> (Option<OnlineReporter>, Vec<OnlineEntry>) {
        let path = self.config.data_path().join("online").join(instance.to_string());
        match self.start_notices(instance, USER_ONLINE_STATUS, inbox, metrics) {
            Some(notices) => {
                let (online_file, online_conns) = OnlineFile::open(path);
                (Some(OnlineReporter::new(notices, online_file)), online_conns)
            }
            None => {
                // Remove the file of reported connections. It would be out of date if these notices are switched on
                // again later.
                if let Err(err) = std::fs::remove_file(&path)
                    && err.kind() != std::io::ErrorKind::NotFound
                {
                    tracing::warn!(%err, path = %path.display(), "cannot remove the old file of connections");
                }
                (None, Vec::new())
            }
        }
    }

    /// Runs a background task until the pool begins to drain. The next process continues with the rest of the work.
    fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(task).await });
    }

    /// Starts the task that applies a pool's changes of lists and their pending updates.
    fn start_pending_updates(&self, instance: InstanceName, change_tracker: ChangeTracker) -> PendingUpdates {
        let pending_updates = PendingUpdates::new(
            instance,
            self.cluster.clone(),
            self.table.clone(),
            change_tracker,
            self.config.conversation.on,
            self.bug,
        );
        self.spawn_until_stop(pending_updates.clone().run());
        pending_updates
    }

    fn spawn_event_loop<P: PoolHandler>(
        &self,
        instance: InstanceName,
        inbox: Arc<Inbox<P::Control>>,
        state: Arc<PoolState>,
        counters: [IntCounter; 2],
        pool: P,
    ) -> JoinHandle<()> {
        let [items_total, poisoned_total] = counters;
        let event_loop = EventLoop {
            instance,
            epoch_acker: self.table.epoch_acker(),
            inbox,
            table: self.table.clone(),
            state,
            items_total,
            poisoned_total,
            pool,
        };
        self.tasks.spawn(event_loop.run(self.stop.clone()))
    }

    #[must_use]
    pub fn start_user(&self, instance: InstanceName, metrics: &wk_telemetry::Metrics) -> RunningPool {
        let inbox: Arc<Inbox<user::executor::Control>> = Arc::default();
        let state = Arc::new(PoolState::default());
        let (crash_record, last_exit) = self.open_crash_record(instance);
        let channel_workers = self.start_links(instance, Daemon::Worker(Pool::Channel), &inbox);
        let gateways = self.start_links(instance, Daemon::Gateway, &inbox);
        let metrics = UserMetrics::register(metrics);
        let (reporter, online_conns) = self.start_online_reporter(instance, &inbox, &metrics.notices);
        let change_tracker = ChangeTracker::default();
        let counters = [metrics.items.clone(), metrics.poisoned.clone()];
        let mut worker = UserWorker::new(config::user_rules(&self.config));
        worker.restore_online_conns(online_conns);
        let pool = UserPool {
            instance,
            change_tracker: change_tracker.clone(),
            worker,
            links: user::output::Links::new(
                gateways,
                channel_workers.clone(),
                reporter,
                Peers::new(crash_record),
                self.fault_injector(Pool::User),
            ),
            cluster: self.cluster.clone(),
            state: Arc::clone(&state),
            metrics,
        };
        let task = self.spawn_event_loop(instance, Arc::clone(&inbox), Arc::clone(&state), counters, pool);
        let cluster = self.cluster.clone();
        let table = self.table.clone();
        let pending_updates = self.start_pending_updates(instance, change_tracker.clone());
        let backend_signs_tokens = !self.config.clients.secret.is_empty();
        let admin = UserAdminService {
            instance,
            inbox: Arc::clone(&inbox),
            cluster,
            table,
            channel_workers,
            change_tracker,
            pending_updates,
            backend_signs_tokens,
        };
        let links = LinkServer::with_previous_exit(instance, self.incarnation, inbox, last_exit);
        let admin = UserAdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let routes = Routes::new(admin);
        RunningPool { instance, routes, links, state, task }
    }

    #[must_use]
    pub fn start_channel(&self, instance: InstanceName, metrics: &wk_telemetry::Metrics) -> RunningPool {
        let inbox: Arc<Inbox<channel::executor::Control>> = Arc::default();
        let state = Arc::new(PoolState::default());
        let (crash_record, last_exit) = self.open_crash_record(instance);
        let gateways = self.start_links(instance, Daemon::Gateway, &inbox);
        let push_workers = self.start_links(instance, Daemon::Worker(Pool::Push), &inbox);
        let apis = self.start_links(instance, Daemon::Api, &inbox);
        let context_clone = self.clone();
        let plugin_inbox = Arc::clone(&inbox);
        let plugins = LazyLinks::new(move || context_clone.start_links(instance, Daemon::PluginHost, &plugin_inbox));
        let change_tracker = ChangeTracker::default();
        let cluster = self.cluster.clone();
        let table = self.table.clone();
        let metrics = ChannelMetrics::register(metrics);
        let counters = [metrics.items.clone(), metrics.poisoned.clone()];
        let pool = ChannelPool {
            generation: self.generation,
            incarnation: self.incarnation,
            change_tracker: change_tracker.clone(),
            worker: ChannelWorker::new(channel::handler::Rules {
                bug: self.bug,
                incarnation: self.incarnation,
                ..config::channel_rules(&self.config)
            }),
            streams: Streams::new(self.incarnation, self.bug),
            links: channel::output::Links::new([gateways, push_workers, apis], plugins, Peers::new(crash_record)),
            caller: ClusterCaller {
                instance,
                cluster: cluster.clone(),
                table: table.clone(),
                inbox: Arc::clone(&inbox),
                bug: self.bug,
            },
            state: Arc::clone(&state),
            metrics,
            fault_injector: self.fault_injector(Pool::Channel),
            background: channel::executor::BackgroundState::default(),
        };
        let task = self.spawn_event_loop(instance, Arc::clone(&inbox), Arc::clone(&state), counters, pool);
        let pending_updates = self.start_pending_updates(instance, change_tracker);
        let rebuild = RebuildJob::new(pending_updates.clone(), self.config.whitelist_off_of_person);
        self.spawn_until_stop(rebuild.clone().run(table));
        let admin = ChannelAdminService { inbox: Arc::clone(&inbox), pending_updates, rebuild };
        if let Some(context) = &self.process_context {
            self.tasks.spawn(save_on_quiesce(context.on_quiesce(), Arc::clone(&inbox), self.stop.clone()));
        }
        let links = LinkServer::with_previous_exit(instance, self.incarnation, inbox, last_exit);
        let admin = ChannelAdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let routes = Routes::new(admin);
        RunningPool { instance, routes, links, state, task }
    }

    #[must_use]
    pub fn start_push(&self, instance: InstanceName, metrics: &wk_telemetry::Metrics) -> RunningPool {
        let inbox: Arc<Inbox<()>> = Arc::default();
        let state = Arc::new(PoolState::default());
        let (crash_record, last_exit) = self.open_crash_record(instance);
        let policy = config::retry_policy(&self.config);
        let first_scan_ms = wk_os::clock::monotonic_ms().saturating_add(policy.scan_interval_ms);
        let gateways = self.start_links(instance, Daemon::Gateway, &inbox);
        let metrics = PushMetrics::register(metrics);
        let notices = self.start_notices(instance, MSG_OFFLINE, &inbox, &metrics.notices);
        let context_clone = self.clone();
        let plugin_inbox = Arc::clone(&inbox);
        let plugins = LazyLinks::new(move || context_clone.start_links(instance, Daemon::PluginHost, &plugin_inbox));
        let counters = [metrics.items.clone(), metrics.poisoned.clone()];
        let pool = PushPool {
            instance,
            worker: PushWorker::new(policy, first_scan_ms),
            links: push::output::Links::new(gateways, Peers::new(crash_record), notices, plugins),
            cluster: self.cluster.clone(),
            policy,
            state: Arc::clone(&state),
            metrics,
            fault: self.fault_injector(Pool::Push),
            bug: self.bug,
            is_stalled: false,
            ticks: 0,
            jitter_seed: RandomState::new(),
        };
        let task = self.spawn_event_loop(instance, Arc::clone(&inbox), Arc::clone(&state), counters, pool);
        let links = LinkServer::with_previous_exit(instance, self.incarnation, inbox, last_exit);
        RunningPool { instance, routes: Routes::default(), links, state, task }
    }

    pub fn start(&self, pool: Pool, instance: InstanceName, metrics: &wk_telemetry::Metrics) -> RunningPool {
        match pool {
            Pool::User => self.start_user(instance, metrics),
            Pool::Channel => self.start_channel(instance, metrics),
            Pool::Push => self.start_push(instance, metrics),
        }
    }
}

/// Runs the pools until the shutdown token is cancelled and they have drained.
///
/// # Errors
/// [`Failure`] when a socket for other daemons cannot be served.
pub async fn run(context: Context, pools: Vec<Pool>) -> Result<(), Failure> {
    let worker_context = WorkerContext::new(&context);
    let mut servers = Vec::new();
    let mut pool_tasks = Vec::new();
    let mut pool_states = Vec::new();
    for pool in &pools {
        let instance = InstanceName { daemon: Daemon::Worker(*pool), slot: context.instance().slot };
        let running = worker_context.start(*pool, instance, context.metrics());
        let listener = take_link_listener(&context, *pool, pools.len())?;
        let identity = format!("{instance}/{}/{:016x}", context.generation(), context.incarnation());
        let options = ServeOptions { identity: Some(identity), raw_handlers: vec![running.links.raw_handler()] };
        // Serve until the process ends: by then the links of the senders are closed.
        servers.push(Box::pin(wk_rpc::serve(listener, running.routes.clone(), options, std::future::pending())));
        context.component(components(*pool)[0]).set_serving();
        worker_context.spawn_until_stop(report_warnings(context.clone(), *pool, Arc::clone(&running.state)));
        pool_states.push((running.links.clone(), Arc::clone(&running.state)));
        pool_tasks.push(running.task);
    }
    let links: Vec<LinkServer> = pool_states.iter().map(|(links, _)| links.clone()).collect();
    for server in &links {
        server.follow_table(context.node_table());
    }
    let states: Vec<_> = pool_states.iter().map(|(_, state)| Arc::clone(state)).collect();
    context.set_in_flight_source(move || total_in_flight(&pool_states));
    let readiness = report_ready(&context, &pools, states);
    let run_pools = async {
        // Readiness is reported once. After that, only the end of the pools counts.
        let ((), results) = tokio::join!(readiness, join_all(pool_tasks));
        // Let senders read what the drain has settled, so that none of it is repeated after the restart.
        join_all(links.iter().map(|server| server.close(LINK_CLOSE_TIMEOUT))).await;
        results
    };
    // Cancel safe: the servers are dropped on purpose once the pools have drained.
    let outcome = tokio::select! {
        (served, ..) = select_all(servers) => match served {
            Ok(()) => Err(Failure::new(Exit::Bug, "the socket for local daemons was closed")),
            Err(err) => Err(Failure::new(Exit::Temporary, err)),
        },
        results = run_pools => match results.into_iter().find_map(Result::err) {
            Some(err) => Err(Failure::new(Exit::Bug, err)),
            None => Ok(()),
        },
    };
    worker_context.stop_links.cancel();
    outcome
}

/// First phase of a stop. The supervisor sends a quiesce request when no work is in flight; the response means that the
/// cursors are stored.
async fn save_on_quiesce(mut hook: Hook, inbox: Arc<Inbox<channel::executor::Control>>, stop: CancellationToken) {
    // Cancel safe: if the drain has already begun, it saves the cursors itself.
    tokio::select! {
        _ = hook.wait_requested() => {}
        () = stop.cancelled() => return,
    }
    let (reply, saved) = tokio::sync::oneshot::channel();
    inbox.push(Event::Control(channel::executor::Control::SaveCursors(reply)));
    tokio::select! {
        outcome = saved => if outcome.is_err() {
            tracing::debug!("the pool has ended before the save");
        },
        () = stop.cancelled() => {}
    }
    hook.done();
}

/// Listener of a pool: `link`, or `link.<pool>` where a process has several.
fn take_link_listener(context: &Context, pool: Pool, pool_count: usize) -> Result<UnixListener, Failure> {
    let mut fd = context.take_listener(&format!("link.{}", pool.name()));
    if fd.is_none() && pool_count == 1 {
        fd = context.take_listener("link");
    }
    fd.map(UnixListener::from).ok_or_else(|| {
        Failure::new(Exit::Usage, format!("the descriptor for the links of pool {} is missing", pool.name()))
    })
}

/// Reports the process as ready when all its pools and the daemons that it requires are ready.
async fn report_ready(context: &Context, pools: &[Pool], states: Vec<Arc<PoolState>>) {
    let wait_ready = async {
        context.wait_activated().await;
        for (pool, pool_state) in pools.iter().zip(&states) {
            // An error means that the pool has ended, so its readiness no longer matters.
            if pool_state.watch_ready().wait_for(|ready| *ready).await.is_ok() {
                context.component(components(*pool)[1]).set_serving();
            }
        }
        context.set_ready();
    };
    let shutdown = context.shutdown_token();
    // Cancel safe: components that were reported as serving need no undo when the process stops early.
    tokio::select! {
        () = wait_ready => {}
        () = shutdown.cancelled() => {}
    }
}

async fn report_warnings(context: Context, pool: Pool, state: Arc<PoolState>) {
    let mut warning = state.watch_warning();
    while warning.changed().await.is_ok() {
        context.set_component_status(components(pool)[0], true, warning.borrow_and_update().clone());
    }
}

fn total_in_flight(pool_states: &[(LinkServer, Arc<PoolState>)]) -> InFlight {
    let mut total = InFlight::default();
    for (links, pool_state) in pool_states {
        // A message of an api or user worker is counted both as an unsettled item and as work of the pool. Take the
        // larger number.
        total.unsettled += links.unsettled_count().max(pool_state.unsettled.load(Ordering::Relaxed));
        total.retry_entries += pool_state.unacked_frames.load(Ordering::Relaxed);
        total.connections += pool_state.connections.load(Ordering::Relaxed);
    }
    total
}
