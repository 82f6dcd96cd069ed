//! Builds the gateway, and controls how it starts and stops.
//!
//! Start:
//! 1. Create the reactors, which proves that the kernel has the needed features, and open the socket for workers.
//! 2. Wait until the supervisor activates this gateway.
//! 3. Start the links to the workers, and lease message ids.
//! 4. Report that the gateway is ready.
//! 5. Start accepting clients when the supervisor sends `StartAccept`.
//!
//! Stop:
//! 1. `Quiesce` from the supervisor: stop accepting connections and SENDs. RECVACKs, PINGs and logins are still
//!    handled.
//! 2. Wait until all SENDs in flight are answered, and every accepted client has its CONNACK or has had 2 s to send its
//!    CONNECT.
//! 3. When the workers have nothing more to send, flush and close every connection.
//! 4. Wait until the user workers have acknowledged the closed connections. The gateway reports itself as busy until
//!    then, so the supervisor waits.
//! 5. Exit on SIGTERM. If SIGTERM comes without a `Quiesce`, it causes all these steps.

use std::mem::take;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use wk_lifecycle::{Context, DaemonSpec, Exit, Failure, Hook, InFlight, IoBackend, OrExit, ReexecStep};
use wk_link::outbox::Window;
use wk_link::{LinkHooks, LinkServer, LinkSet, LinkSetConfig, Quarantine, sender};
use wk_os::clock::{millis, monotonic_ms, monotonic_us};
use wk_proto::gateway::v1::gateway_admin_server::GatewayAdminServer;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{ClusterDataClient, IdAllocator, IdSource, NodeTableWatch, Table};
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Daemon, Pool};

use crate::config::Settings;
use crate::connections::ConnectionsService;
use crate::downlink::{Downlink, SessionSnapshot};
use crate::hub::HubDeps;
use crate::hubs::Hubs;
use crate::limits::{
    CONGESTION_CHECK_INTERVAL, DRAIN_SETTLE_TIMEOUT, HANDSHAKE_TIMEOUT, IO_URING_RETRY_TIMEOUT, LINGER_TIMEOUT,
    QUIESCE_CONNECT_TIMEOUT, QUIET_PERIOD_BEFORE_CLOSE, RECVACK_INTERVAL,
};
use crate::messages::{SharedState, Transport};
use crate::metrics::Metrics;
use crate::reactor::{Command, DriverSelection, ReactorDeps, Reactors, TlsConfigs};
use crate::uplink::{Links, Uplink};

mod monitor;
mod reexec;

use monitor::{LOAD_COMPONENT, LOGINS_COMPONENT};
pub use reexec::respond_to_trial;
use reexec::{LinksHandover, ParsedHandover, RestoredClients};

/// Kind of daemon, and its health components.
pub const SPEC: DaemonSpec = DaemonSpec {
    daemon: Daemon::Gateway,
    components: &[
        "wk.gateway.reactor",
        "wk.gateway.links",
        "wk.gateway.ids",
        "wk.gateway.accept",
        LOAD_COMPONENT,
        LOGINS_COMPONENT,
        TLS_COMPONENT,
    ],
};

/// Health component of the listeners with TLS.
const TLS_COMPONENT: &str = "wk.gateway.tls";

const USER_WORKER: Daemon = Daemon::Worker(Pool::User);
const PUSH_WORKER: Daemon = Daemon::Worker(Pool::Push);

/// The running gateway.
struct Gateway {
    context: Context,
    hubs: Arc<Hubs>,
    /// Wakes the main loop when a reactor has a report, or when a link is full.
    wake: Arc<Notify>,
    id_allocator: IdAllocator,
    shared: Arc<SharedState>,
    metrics: Metrics,
    reactors: Reactors,
    node_table: NodeTableWatch,
    stop_links: CancellationToken,
    /// Link state from the previous gateway program, kept until the links are started. `None` if this program was not
    /// started by a reexec.
    handover: Mutex<Option<LinksHandover>>,
    /// Links to the workers, once they exist.
    links: OnceLock<Links>,
    link_server: OnceLock<LinkServer>,
}

/// Runs the gateway until it has drained.
///
/// # Errors
/// A listener is missing, a setting is wrong, io_uring is required and not available, or a reactor has failed.
pub async fn run(context: Context) -> Result<(), Failure> {
    let exec_us = monotonic_us();
    let handover_state = reexec::read_handover(&context)?;
    // Register the hook first, so that the supervisor's `Activate` is not answered before this gateway is ready.
    let mut activate = context.on_activate();
    if let Some(state) = &handover_state {
        context.resume_after_reexec(state.start_term());
    } else if context.check_standby().await.is_some() {
        drop(activate);
        if !crate::follower::run(&context).await? {
            return Ok(());
        }
        activate = context.on_activate();
    }
    let config = Arc::clone(context.config());
    let mut settings =
        Settings::from_config(&config, context.instance().slot, context.incarnation()).or_exit(Exit::BadConfig)?;
    if handover_state.is_some() {
        settings.io_uring_retry_timeout_ms = millis(IO_URING_RETRY_TIMEOUT);
    }
    let settings = Arc::new(settings);
    let listeners = take_listeners(&context)?;
    let metrics = Metrics::new(context.metrics());
    let shared = Arc::new(SharedState::default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let reactor_count = u16::try_from(config.sub_reactors(cores, wk_os::memory::usable_bytes())).unwrap_or(u16::MAX);
    let wake = Arc::new(Notify::new());
    let waker = Arc::clone(&wake);
    let hub_deps = HubDeps { settings: Arc::clone(&settings), shared: Arc::clone(&shared), metrics: metrics.clone() };
    let hubs = Arc::new(Hubs::new(&hub_deps, reactor_count, move || waker.notify_one()));
    let has_tls = listeners.iter().any(|(transport, _)| transport.has_tls());
    let tls_configs = has_tls.then(|| TlsConfigs::new(&context.certificates(TLS_COMPONENT)));
    let last_id = handover_state.as_ref().map_or(0, |state| state.last_message_id);
    let id_allocator = IdAllocator::starting_after(last_id, context.incarnation(), IdSource::Gateway);
    let reactor_deps = ReactorDeps {
        settings,
        shared: Arc::clone(&shared),
        metrics: metrics.clone(),
        hub: hubs.clone(),
        id_allocator: id_allocator.clone(),
        tls_configs,
    };
    let reactors =
        Reactors::start(reactor_count, listeners, &reactor_deps).map_err(|err| Failure::new(err.exit_code(), err))?;
    hubs.attach_reactors(&reactors.sub_reactors);
    let handover = handover_state
        .map(|state| ParsedHandover::unpack(state, exec_us, &context, reactors.sub_reactors.len()))
        .transpose()?;
    report_driver(&context, &reactors.driver_selection);
    context.component("wk.gateway.reactor").set_serving();
    let liveness = reactors.liveness.clone();
    context.set_liveness_check(move || {
        let liveness = liveness.clone();
        async move { liveness.wait_alive().await }
    });
    context.fail_point(ReexecStep::Resume)?;
    let handover = handover.map(|handover| handover.commit(&context));
    let gateway = Gateway {
        node_table: context.node_table(),
        hubs,
        id_allocator,
        stop_links: CancellationToken::new(),
        handover: Mutex::new(handover),
        links: OnceLock::new(),
        link_server: OnceLock::new(),
        context,
        wake,
        shared,
        metrics,
        reactors,
    };
    gateway.run(activate).await
}

/// Reports whether io_uring or epoll is used: in the log, and to `wkctl status`.
fn report_driver(context: &Context, selection: &DriverSelection) {
    match &selection.fallback_reason {
        Some(reason) => tracing::warn!(reactor = %selection.kind, reason, "clients are served without io_uring"),
        None => tracing::info!(reactor = %selection.kind, "clients are served as configured"),
    }
    context.set_io_backend(IoBackend {
        name: selection.kind.to_string(),
        fallback_reason: selection.fallback_reason.clone().unwrap_or_default(),
    });
}

/// Listeners that the supervisor has passed.
fn take_listeners(context: &Context) -> Result<Vec<(Transport, TcpListener)>, Failure> {
    let mut listeners = Vec::new();
    for (name, transport) in [("tcp", Transport::Tcp), ("ws", Transport::Ws)] {
        let fd = context
            .take_listener(name)
            .ok_or_else(|| Failure::new(Exit::Usage, format!("descriptor {name} is missing")))?;
        listeners.push((transport, TcpListener::from(fd)));
    }
    for (name, transport) in [("tls", Transport::Tls), ("wss", Transport::Wss)] {
        if let Some(fd) = context.take_listener(name) {
            listeners.push((transport, TcpListener::from(fd)));
        }
    }
    Ok(listeners)
}

impl Gateway {
    async fn run(self, mut activate: Hook) -> Result<(), Failure> {
        let is_reexec = self.handover.lock().is_some();
        if is_reexec {
            // After a reexec, clients are already connected. Start the links at once, without waiting for the
            // activation.
            self.start_links();
            self.context.set_ready();
        }
        let link_server_task = self.serve_links();
        // Cancel safe: both futures only wait.
        tokio::select! {
            _ = activate.wait_requested() => {}
            () = wait_for_shutdown(&self.context) => return self.shut_down(link_server_task),
        }
        let cluster = self.context.cluster_client();
        if !is_reexec {
            self.start_links();
        }
        let hubs = Arc::clone(&self.hubs);
        let context = self.context.clone();
        let metrics = self.metrics.clone();
        self.context.set_in_flight_source(move || {
            let open_sockets = u64::try_from(metrics.conns.get()).unwrap_or(0);
            count_in_flight(&hubs, &context, open_sockets)
        });
        let lease_task = self.spawn_id_lease_renewal(cluster);
        activate.done();
        self.context.set_ready();
        // Cancel-safe: the monitor keeps no state that is needed afterwards.
        let outcome = tokio::select! {
            outcome = self.serve() => outcome,
            never = self.monitor() => match never {},
        };
        lease_task.abort();
        match outcome {
            Ok(()) => self.shut_down(link_server_task),
            Err(failure) => {
                self.stop_links.cancel();
                link_server_task.abort();
                Err(failure)
            }
        }
    }

    /// Serves the socket to which workers connect. It is opened before the activation, because workers connect as soon
    /// as the node table lists this gateway.
    fn serve_links(&self) -> tokio::task::JoinHandle<()> {
        let handler = Arc::new(Downlink { hubs: Arc::clone(&self.hubs) });
        let peers = self.handover.lock().take().unwrap_or_default().peers;
        let server = LinkServer::new(self.context.instance(), self.context.incarnation(), handler).with_peers(peers);
        let server = self.link_server.get_or_init(|| server).clone();
        server.follow_table(self.node_table.clone());
        let connections_service = ConnectionsService {
            hubs: Arc::clone(&self.hubs),
            shared: Arc::clone(&self.shared),
            reactors: self.reactors.sub_reactors.clone(),
            metrics: self.metrics.clone(),
            incarnation: self.context.incarnation(),
        };
        let connections_service =
            GatewayAdminServer::new(connections_service).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let context = self.context.clone();
        let stop = self.stop_links.clone();
        self.context.tasks().spawn(async move {
            let routes = Routes::new(connections_service);
            if let Err(err) = context.serve_link_with(routes, Some(server.raw_handler()), stop.cancelled_owned()).await
            {
                tracing::error!(%err, "link socket failed");
            }
        })
    }

    fn start_links(&self) {
        let hubs = Arc::clone(&self.hubs);
        let on_received = Arc::new(move |tokens: &[u64]| hubs.on_items_received(tokens));
        let hubs = Arc::clone(&self.hubs);
        let on_settled = Arc::new(move |tokens: &[u64]| hubs.on_sends_settled(tokens));
        let handover = self
            .handover
            .lock()
            .as_mut()
            .map(|handover| (take(&mut handover.user), take(&mut handover.push), handover.clients.take()));
        let (user, push, clients) = handover.unwrap_or_default();
        let links = Links {
            user: self.start_link_set(USER_WORKER, user, on_settled),
            push: self.start_link_set(PUSH_WORKER, push, on_received),
        };
        let uplink: Arc<dyn Uplink> = Arc::new(self.links.get_or_init(|| links).clone());
        self.hubs.attach_uplink(&uplink);
        if let Some(RestoredClients { hubs, conns, timeline }) = clients {
            self.hubs.restore(hubs, conns);
            timeline.report(&self.metrics);
        }
        self.context.component("wk.gateway.links").set_serving();
    }

    fn start_link_set(&self, target: Daemon, sender_state: sender::SenderHandover, on_done: sender::OnDone) -> LinkSet {
        let pool = if target == USER_WORKER { Pool::User } else { Pool::Push };
        let links = &self.context.config().links;
        let config = LinkSetConfig {
            window: Window::new(links.batches, links.batch_items),
            batch_interval: if pool == Pool::User { links.send_interval.0 } else { RECVACK_INTERVAL },
            ..LinkSetConfig::new(target, self.context.instance(), self.context.incarnation())
        };
        let session_snapshot = SessionSnapshot { hubs: Arc::clone(&self.hubs), pool, table: self.node_table.clone() };
        let hubs = Arc::clone(&self.hubs);
        let on_poison = Arc::new(move |item| hubs.on_poison(&item));
        let tasks = self.context.tasks();
        let stop = self.stop_links.clone();
        let quarantine = Quarantine::new(&self.context.config().data_path(), self.context.instance());
        let hubs = Arc::clone(&self.hubs);
        let hooks = LinkHooks {
            preamble: Some(Arc::new(session_snapshot)),
            on_done,
            on_refused: Some(Arc::new(move |items| hubs.on_sends_refused(&items))),
            on_lost: None,
            quarantine: Some(quarantine),
            on_poison,
        };
        LinkSet::resume(sender_state, config, self.node_table.clone(), hooks, tasks, stop)
    }

    /// Keeps the lease for message ids valid, until the task is aborted.
    fn spawn_id_lease_renewal(&self, cluster: ClusterDataClient) -> tokio::task::JoinHandle<()> {
        let ids = self.id_allocator.clone();
        let hubs = Arc::clone(&self.hubs);
        let metrics = self.metrics.clone();
        let component = self.context.component("wk.gateway.ids");
        self.context.tasks().spawn(async move {
            let on_renewal = |renewed: Result<bool, &wk_rpc::CallError>| match renewed {
                Ok(ran_out) => {
                    metrics.id_renewals.inc();
                    metrics.ids_available.set(ids.remaining());
                    component.set_serving();
                    if ran_out {
                        hubs.broadcast(|| Command::Resume);
                    }
                }
                Err(_) => metrics.id_renewal_errors.inc(),
            };
            ids.run_lease_renewal(&cluster, on_renewal).await;
        })
    }

    /// Serves until SIGTERM, then drains.
    async fn serve(&self) -> Result<(), Failure> {
        let mut allow_clients = self.context.on_allow_clients();
        let mut quiesce = self.context.on_quiesce();
        let mut reexec_commands = self.context.on_reexec(reexec::supported_formats(&self.context));
        let mut state = ServeState::default();
        let shutdown = self.context.shutdown_token();
        while !shutdown.is_cancelled() {
            self.tick()?;
            self.close_when_quiet(&mut state);
            // Cancel-safe: these futures only wait for changes of a state.
            tokio::select! {
                () = self.wait_for_wakeup(), if !state.awaits_quiet() => {}
                () = self.wait_briefly(), if state.awaits_quiet() => {}
                _ = allow_clients.wait_requested() => {
                    self.reactors.main.post_one(Command::StartAccept);
                    self.context.component("wk.gateway.accept").set_serving();
                    tracing::info!("accepting clients");
                    state.accepts_clients = true;
                    allow_clients.done();
                }
                Some(command) = reexec_commands.recv() => self.reexec(&mut state, command).await?,
                _ = quiesce.wait_requested() => {
                    self.quiesce(&mut state);
                    quiesce.done();
                }
                () = shutdown.cancelled() => {}
            }
        }
        self.drain(&mut state).await
    }

    /// Does one round of the main thread's work. Fails if a reactor has failed.
    fn tick(&self) -> Result<(), Failure> {
        self.hubs.maintain(monotonic_ms());
        match self.hubs.reports().failed.take() {
            Some(error) => Err(Failure::new(Exit::Bug, error)),
            None => Ok(()),
        }
    }

    /// Waits until [`Gateway::tick`] may have something to do.
    async fn wait_for_wakeup(&self) {
        // Cancel safe: `Notify` stores a wake-up that nobody is waiting for.
        tokio::select! {
            () = self.wake.notified() => {}
            () = sleep(CONGESTION_CHECK_INTERVAL), if self.hubs.is_holding_sends() => {}
        }
    }

    fn quiesce(&self, state: &mut ServeState) {
        if state.connect_deadline.is_some() {
            return;
        }
        state.connect_deadline = Some(Instant::now() + QUIESCE_CONNECT_TIMEOUT);
        tracing::info!("quiescing: no new connections, no new sends");
        self.context.component("wk.gateway.accept").set_not_serving();
        // The reactor reports `AcceptStopped` only after it has counted its last accepted connection, so
        // `all_connects_received` misses none.
        self.hubs.reports().accept_stopped = 0;
        self.reactors.main.post_one(Command::StopAccept);
        for reactor in &self.reactors.sub_reactors {
            reactor.post_one(Command::Quiesce);
        }
    }

    /// After a quiesce, closes the connections as soon as the workers have nothing more to send. The workers are still
    /// running at that time, so they learn that the connections have ended.
    fn close_when_quiet(&self, state: &mut ServeState) {
        let quiet_ms = millis(QUIET_PERIOD_BEFORE_CLOSE);
        if state.awaits_quiet()
            && all_connects_received(&self.hubs, state.connect_deadline)
            && self.hubs.is_quiet(monotonic_ms(), quiet_ms)
        {
            state.closing = true;
            self.reactors.drain();
        }
    }

    /// Waits for the responses to SENDs and logins in flight, then closes every connection.
    async fn drain(&self, state: &mut ServeState) -> Result<(), Failure> {
        self.quiesce(state);
        let now = Instant::now();
        let deadline = self.context.drain_deadline().unwrap_or(now + SEND_DEADLINE);
        let all_responded =
            || all_connects_received(&self.hubs, state.connect_deadline) && self.hubs.pending_requests() == 0;
        self.tick_until(deadline.min(now + SEND_DEADLINE + Duration::from_millis(500)), all_responded).await?;
        if !std::mem::replace(&mut state.closing, true) {
            self.reactors.drain();
        }
        let close_deadline = Instant::now() + HANDSHAKE_TIMEOUT + LINGER_TIMEOUT + Duration::from_secs(1);
        self.tick_until(deadline.min(close_deadline), || self.hubs.reports().drained.len() >= self.reactors.len())
            .await?;
        let settle_deadline = deadline.min(Instant::now() + DRAIN_SETTLE_TIMEOUT);
        self.tick_until(settle_deadline, || {
            !any_alive(&self.node_table.get(), USER_WORKER) || self.hubs.unsettled() == 0
        })
        .await?;
        let hubs = &self.hubs;
        tracing::info!(
            connections = hubs.session_count(),
            open = hubs.pending_requests(),
            unsettled = hubs.unsettled(),
            "drained"
        );
        Ok(())
    }

    /// Runs rounds until the condition holds or the time is over.
    async fn tick_until(&self, deadline: Instant, done: impl Fn() -> bool) -> Result<(), Failure> {
        loop {
            self.tick()?;
            if done() || timeout_at(deadline, self.wait_briefly()).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Waits like [`Gateway::wait_for_wakeup`], but only for a short time. A drain must poll, because acknowledgements
    /// from workers and changes of the node table cause no wake-up.
    async fn wait_briefly(&self) {
        tokio::select! {
            () = self.wait_for_wakeup() => {}
            () = sleep_until(Instant::now() + CONGESTION_CHECK_INTERVAL) => {}
        }
    }

    fn shut_down(self, link_server_task: tokio::task::JoinHandle<()>) -> Result<(), Failure> {
        self.stop_links.cancel();
        link_server_task.abort();
        if self.hubs.reports().drained.is_empty() {
            self.reactors.drain();
        }
        self.reactors.join();
        Ok(())
    }
}

/// State of the main loop.
#[derive(Debug, Default)]
struct ServeState {
    /// True once the supervisor has told the gateway to accept clients.
    accepts_clients: bool,
    /// Deadline until which accepted clients may still send their CONNECT. Set when the quiesce begins.
    connect_deadline: Option<Instant>,
    /// The reactors were told to end their connections.
    closing: bool,
}

impl ServeState {
    /// True after a quiesce, while the connections are still open.
    fn awaits_quiet(&self) -> bool {
        self.connect_deadline.is_some() && !self.closing
    }
}

/// True when every accepted client has sent its CONNECT, or when `deadline` has passed. Clients that
/// connect later are served by the next gateway. Call this before checking for logins in progress. In the other order,
/// a CONNECT that arrives between the two checks would be missed.
fn all_connects_received(hubs: &Hubs, deadline: Option<Instant>) -> bool {
    let received = hubs.reports().accept_stopped > 0 && hubs.pre_login_conns() == 0;
    received || deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

async fn wait_for_shutdown(context: &Context) {
    context.shutdown_token().cancelled().await;
}

/// Reports the work in progress to the supervisor. `open_sockets` is the number of client sockets. After a quiesce, the
/// gateway counts as busy until these sockets are closed and the workers have acknowledged that. During the final drain
/// only unanswered SENDs and CONNECTs count, because workers that are stopping may no longer acknowledge anything.
fn count_in_flight(hubs: &Hubs, context: &Context, open_sockets: u64) -> InFlight {
    let draining = context.drain_deadline().is_some();
    let connections = u64::try_from(hubs.session_count()).unwrap_or(u64::MAX);
    let closing = if context.is_quiescing() { (connections + hubs.pre_login_conns()).max(open_sockets) } else { 0 };
    let unsettled =
        if draining { hubs.pending_requests() } else { hubs.unsettled().max(hubs.pending_requests()).max(closing) };
    InFlight { unsettled, connections, ..InFlight::default() }
}

fn any_alive(table: &Table, daemon: Daemon) -> bool {
    table.rows_on_all_nodes(daemon).any(|(_, row)| row.is_dialable())
}
