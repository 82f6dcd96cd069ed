//! Builds the gateway, and controls how it starts and stops.
//!
//! Start:
//! 1. Create the reactors, which proves that the kernel has the needed features, and open the socket for workers.
//! 2. Wait until the supervisor activates this gateway.
//! 3. Start the links to the workers, and lease message ids.
//! 4. Report that the gateway is ready.
//! 5. Start accepting clients when the supervisor sends `Admit`.
//!
//! Stop:
//! 1. `Quiesce` from the supervisor: stop accepting connections and SENDs. RECVACKs, PINGs and logins are still handled.
//! 2. Wait until all SENDs in flight are answered, and every accepted client has its CONNACK or has had 2 s to send its CONNECT.
//! 3. When the workers have nothing more to send, flush and close every connection.
//! 4. Wait until the user workers have acknowledged the closed connections. The gateway reports itself as busy until then, so the supervisor waits.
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
use wk_lifecycle::{Context, Exit, Failure, Hook, InFlight, Means, OrExit, Spec, Step};
use wk_link::ring::Window;
use wk_link::{LinkHooks, LinkServer, LinkSet, LinkSetConfig, Quarantine, sender};
use wk_proto::gateway::v1::gateway_admin_server::GatewayAdminServer;
use wk_rpc::clock::{monotonic_ms, monotonic_us};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{ClusterData, IdSide, IdSupply, Table, TableWatch};
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Daemon, Pool};

use crate::config::{Settings, ms};
use crate::connections::Connections;
use crate::downlink::{Downlink, Snapshot, answers_logins};
use crate::exchange::{Command, Shared, Transport};
use crate::hub::Parts;
use crate::hubs::Hubs;
use crate::limits::{
    CONGESTION_CHECK, DRAIN_SETTLE_TIMEOUT, HANDSHAKE_TIMEOUT, LINGER_TIMEOUT, LINK_BYTES_MAX, LINK_ITEMS_MAX, QUIESCE_HANDSHAKE_TIMEOUT,
    QUIET_BEFORE_CLOSE, RINGS_FREED_WITHIN,
};
use crate::metrics::Metrics;
use crate::reactor::{Common, Reactors, Secure, Served};
use crate::uplink::{Links, Uplink};

mod handover;

pub use handover::answer_trial;
use handover::{Clients, Left, LinksLeft};

/// Kind of daemon, and its health components.
pub const SPEC: Spec =
    Spec { daemon: Daemon::Gateway, components: &["wk.gateway.reactor", "wk.gateway.links", "wk.gateway.ids", "wk.gateway.accept", TLS] };

/// Health component of the listeners with TLS.
const TLS: &str = "wk.gateway.tls";

const USER: Daemon = Daemon::Worker(Pool::User);
const PUSH: Daemon = Daemon::Worker(Pool::Push);

/// The running gateway.
struct Gateway {
    context: Context,
    hubs: Arc<Hubs>,
    /// Wakes the main loop when a reactor has a report, or when a link is full.
    wake: Arc<Notify>,
    ids: IdSupply,
    shared: Arc<Shared>,
    metrics: Metrics,
    reactors: Reactors,
    table: TableWatch,
    stop_links: CancellationToken,
    /// Link state from the previous gateway program, kept until the links are started. `None` if this program was not started by a handover.
    left: Mutex<Option<LinksLeft>>,
    /// Links to the workers, once they exist.
    links: OnceLock<Links>,
    server: OnceLock<LinkServer>,
}

/// Runs the gateway until it has drained.
///
/// # Errors
/// A listener is missing, a setting is wrong, io_uring is required and not available, or a reactor has failed.
pub async fn run(context: Context) -> Result<(), Failure> {
    let (execed_us, written) = (monotonic_us(), handover::written(&context)?);
    // Register the hook first, so that the supervisor's `Activate` is not answered before this gateway is ready.
    let mut activate = context.on_activate();
    if let Some(state) = &written {
        context.goes_on(state.began_in());
    } else if context.rests().await.is_some() {
        drop(activate);
        if !crate::away::run(&context).await? {
            return Ok(());
        }
        activate = context.on_activate();
    }
    let config = Arc::clone(context.config());
    let mut settings = Settings::from_config(&config, context.instance().slot, context.incarnation()).or_exit(Exit::BadConfig)?;
    if written.is_some() {
        settings.rings_within_ms = ms(RINGS_FREED_WITHIN);
    }
    let settings = Arc::new(settings);
    let listeners = listeners(&context)?;
    let metrics = Metrics::new(context.metrics());
    let shared = Arc::new(Shared::default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let count = u16::try_from(config.sub_reactors(cores)).unwrap_or(u16::MAX);
    let wake = Arc::new(Notify::new());
    let waker = Arc::clone(&wake);
    let parts = Parts { settings: Arc::clone(&settings), shared: Arc::clone(&shared), metrics: metrics.clone() };
    let hubs = Arc::new(Hubs::new(&parts, count, move || waker.notify_one()));
    let secure = listeners.iter().any(|(transport, _)| transport.has_tls()).then(|| Secure::new(&context.certificates(TLS)));
    let last_id = written.as_ref().map_or(0, |state| state.last_message_id);
    let ids = IdSupply::behind(last_id, context.incarnation(), IdSide::Gateway);
    let common = Common { settings, shared: Arc::clone(&shared), metrics: metrics.clone(), hub: hubs.clone(), ids: ids.clone(), secure };
    let reactors = Reactors::start(count, listeners, &common).map_err(|err| Failure::new(err.exit(), err))?;
    hubs.attach_reactors(&reactors.subs);
    let left = written.map(|state| Left::read(state, execed_us, &context, reactors.subs.len())).transpose()?;
    tell_served(&context, &reactors.served);
    context.component("wk.gateway.reactor").serving();
    let pulse = reactors.pulse.clone();
    context.set_live_source(move || {
        let pulse = pulse.clone();
        async move { pulse.felt().await }
    });
    context.may_fail_at(Step::GoOn)?;
    let left = left.map(|left| left.go_on(&context));
    let gateway = Gateway {
        table: context.table(),
        hubs,
        ids,
        stop_links: CancellationToken::new(),
        left: Mutex::new(left),
        links: OnceLock::new(),
        server: OnceLock::new(),
        context,
        wake,
        shared,
        metrics,
        reactors,
    };
    gateway.live(activate).await
}

/// Reports whether io_uring or epoll is used: in the log, and to `wkctl status`.
fn tell_served(context: &Context, served: &Served) {
    match &served.instead {
        Some(why) => tracing::warn!(reactor = %served.by, why, "clients are served without io_uring"),
        None => tracing::info!(reactor = %served.by, "clients are served as configured"),
    }
    context.set_means(Means { by: served.by.to_string(), why: served.instead.clone().unwrap_or_default() });
}

/// Listeners that the supervisor has passed.
fn listeners(context: &Context) -> Result<Vec<(Transport, TcpListener)>, Failure> {
    let mut listeners = Vec::new();
    for (name, transport) in [("tcp", Transport::Tcp), ("ws", Transport::Ws)] {
        let fd = context.listener(name).ok_or_else(|| Failure::new(Exit::Usage, format!("descriptor {name} is missing")))?;
        listeners.push((transport, TcpListener::from(fd)));
    }
    for (name, transport) in [("tls", Transport::Tls), ("wss", Transport::Wss)] {
        listeners.extend(context.listener(name).map(|fd| (transport, TcpListener::from(fd))));
    }
    Ok(listeners)
}

impl Gateway {
    async fn live(self, mut activate: Hook) -> Result<(), Failure> {
        let goes_on = self.left.lock().is_some();
        if goes_on {
            // After a handover, clients are already connected. Start the links at once, without waiting for the activation.
            self.start_links();
            self.context.ready();
        }
        let link_server = self.serve_links();
        // Cancel safe: both futures only wait.
        tokio::select! {
            _ = activate.requested() => {}
            () = cancelled(&self.context) => return self.end(link_server),
        }
        let cluster = self.context.cluster();
        if !goes_on {
            self.start_links();
        }
        let hubs = Arc::clone(&self.hubs);
        let context = self.context.clone();
        let metrics = self.metrics.clone();
        let source = move || in_flight(&hubs, &context, u64::try_from(metrics.conns.get()).unwrap_or(0));
        self.context.set_in_flight_source(source);
        let leaser = self.lease_ids(cluster);
        let follower = self.context.tasks().spawn(follow_away(self.table.clone(), Arc::clone(&self.shared)));
        activate.done();
        self.context.ready();
        let outcome = self.serve().await;
        leaser.abort();
        follower.abort();
        match outcome {
            Ok(()) => self.end(link_server),
            Err(failure) => {
                self.stop_links.cancel();
                link_server.abort();
                Err(failure)
            }
        }
    }

    /// Serves the socket to which workers connect. It is opened before the activation, because workers connect as soon as the node table lists this
    /// gateway.
    fn serve_links(&self) -> tokio::task::JoinHandle<()> {
        let handler = Arc::new(Downlink { hubs: Arc::clone(&self.hubs) });
        let peers = self.left.lock().take().unwrap_or_default().peers;
        let server = LinkServer::new(self.context.instance(), self.context.incarnation(), handler).knowing(peers);
        let server = self.server.get_or_init(|| server).clone();
        let connections = Connections {
            hubs: Arc::clone(&self.hubs),
            shared: Arc::clone(&self.shared),
            reactors: self.reactors.subs.clone(),
            metrics: self.metrics.clone(),
            incarnation: self.context.incarnation(),
        };
        let connections = GatewayAdminServer::new(connections).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let (context, stop) = (self.context.clone(), self.stop_links.clone());
        self.context.tasks().spawn(async move {
            let routes = Routes::new(connections);
            if let Err(err) = context.serve_link_beside(routes, Some(server.beside()), stop.cancelled_owned()).await {
                tracing::error!(%err, "link socket failed");
            }
        })
    }

    fn start_links(&self) {
        let hubs = Arc::clone(&self.hubs);
        let push_done = Arc::new(move |tokens: &[u64]| hubs.on_push_done(tokens));
        let hubs = Arc::clone(&self.hubs);
        let user_done = Arc::new(move |tokens: &[u64]| hubs.on_user_done(tokens));
        let left = self.left.lock().as_mut().map(|left| (take(&mut left.user), take(&mut left.push), left.clients.take()));
        let (user, push, clients) = left.unwrap_or_default();
        let links = Links { user: self.link(USER, user, user_done), push: self.link(PUSH, push, push_done) };
        let uplink: Arc<dyn Uplink> = Arc::new(self.links.get_or_init(|| links).clone());
        self.hubs.attach_uplink(&uplink);
        if let Some(Clients { hubs, moved, moments }) = clients {
            self.hubs.take_over(hubs, moved);
            moments.tell(&self.metrics);
        }
        self.context.component("wk.gateway.links").serving();
    }

    fn link(&self, target: Daemon, left: sender::Left, on_done: sender::OnDone) -> LinkSet {
        let pool = if target == USER { Pool::User } else { Pool::Push };
        let links = &self.context.config().links;
        let config = LinkSetConfig {
            ring_items: LINK_ITEMS_MAX,
            ring_bytes: LINK_BYTES_MAX,
            window: Window::new(links.batches, links.batch_items),
            ..LinkSetConfig::new(target, self.context.instance(), self.context.incarnation())
        };
        let snapshot = Snapshot { hubs: Arc::clone(&self.hubs), pool, table: self.table.clone() };
        let hubs = Arc::clone(&self.hubs);
        let on_poison = Arc::new(move |item| hubs.on_poison(&item));
        let (tasks, stop) = (self.context.tasks(), self.stop_links.clone());
        let quarantine = Quarantine::new(&self.context.config().data_path(), self.context.instance());
        let hooks = LinkHooks { preamble: Some(Arc::new(snapshot)), on_done, on_lost: None, quarantine: Some(quarantine), on_poison };
        LinkSet::go_on(left, config, self.table.clone(), hooks, tasks, stop)
    }

    /// Keeps the lease for message ids valid, until the task is aborted.
    fn lease_ids(&self, cluster: ClusterData) -> tokio::task::JoinHandle<()> {
        let ids = self.ids.clone();
        let hubs = Arc::clone(&self.hubs);
        let metrics = self.metrics.clone();
        let component = self.context.component("wk.gateway.ids");
        self.context.tasks().spawn(async move {
            let heard = |renewed: Result<bool, &wk_rpc::CallError>| match renewed {
                Ok(missed) => {
                    metrics.id_blocks.inc();
                    metrics.ids.set(ids.room());
                    component.serving();
                    if missed {
                        hubs.broadcast(|| Command::Resume);
                    }
                }
                Err(_) => metrics.id_errors.inc(),
            };
            ids.keep_leased(&cluster, heard).await;
        })
    }

    /// Serves until SIGTERM, then drains.
    async fn serve(&self) -> Result<(), Failure> {
        let (mut admit, mut quiesce) = (self.context.on_admit(), self.context.on_quiesce());
        let mut orders = self.context.on_reexec(handover::formats(&self.context));
        let mut state = Serving::default();
        let shutdown = self.context.shutdown_token();
        while !shutdown.is_cancelled() {
            self.round()?;
            self.close_when_quiet(&mut state);
            // Cancel-safe: these futures only wait for changes of a state.
            tokio::select! {
                () = self.idle(), if !state.waits_for_quiet() => {}
                () = self.short_idle(), if state.waits_for_quiet() => {}
                _ = admit.requested() => {
                    self.reactors.main.post_one(Command::Admit);
                    self.context.component("wk.gateway.accept").serving();
                    tracing::info!("accepting clients");
                    state.admitted = true;
                    admit.done();
                }
                Some(order) = orders.recv() => self.hand_over(&mut state, order).await?,
                _ = quiesce.requested() => {
                    self.quiesce(&mut state);
                    quiesce.done();
                }
                () = shutdown.cancelled() => {}
            }
        }
        self.drain(&mut state).await
    }

    /// Does one round of the main thread's work. Fails if a reactor has failed.
    fn round(&self) -> Result<(), Failure> {
        self.hubs.look_after(monotonic_ms());
        match self.hubs.reports().failed.take() {
            Some(text) => Err(Failure::new(Exit::Bug, text)),
            None => Ok(()),
        }
    }

    /// Waits until [`Gateway::round`] may have something to do.
    async fn idle(&self) {
        // Cancel safe: `Notify` stores a wake-up that nobody is waiting for.
        tokio::select! {
            () = self.wake.notified() => {}
            () = sleep(CONGESTION_CHECK), if self.hubs.is_holding() => {}
        }
    }

    fn quiesce(&self, state: &mut Serving) {
        if state.greeting.is_some() {
            return;
        }
        state.greeting = Some(Instant::now() + QUIESCE_HANDSHAKE_TIMEOUT);
        tracing::info!("quiescing: no new connections, no new sends");
        self.context.component("wk.gateway.accept").not_serving();
        // The reactor reports `AcceptStopped` only after it has counted its last accepted connection, so `greeted` misses none.
        self.hubs.reports().accept_stopped = 0;
        self.reactors.main.post_one(Command::StopAccept);
        for reactor in &self.reactors.subs {
            reactor.post_one(Command::Quiesce);
        }
    }

    /// After a quiesce, closes the connections as soon as the workers have nothing more to send. The workers are still running at that time, so they
    /// learn that the connections have ended.
    fn close_when_quiet(&self, state: &mut Serving) {
        let quiet_ms = u64::try_from(QUIET_BEFORE_CLOSE.as_millis()).unwrap_or(0);
        if state.waits_for_quiet() && greeted(&self.hubs, state.greeting) && self.hubs.is_quiet(monotonic_ms(), quiet_ms) {
            state.closing = true;
            self.reactors.drain();
        }
    }

    /// Waits for the answers to SENDs and logins in flight, then closes every connection.
    async fn drain(&self, state: &mut Serving) -> Result<(), Failure> {
        self.quiesce(state);
        let now = Instant::now();
        let deadline = self.context.drain_deadline().unwrap_or(now + SEND_DEADLINE);
        let answered = || greeted(&self.hubs, state.greeting) && self.hubs.open_work() == 0;
        self.until(deadline.min(now + SEND_DEADLINE + Duration::from_millis(500)), answered).await?;
        if !std::mem::replace(&mut state.closing, true) {
            self.reactors.drain();
        }
        let patience = Instant::now() + HANDSHAKE_TIMEOUT + LINGER_TIMEOUT + Duration::from_secs(1);
        self.until(deadline.min(patience), || self.hubs.reports().drained.len() >= self.reactors.len()).await?;
        let settle = deadline.min(Instant::now() + DRAIN_SETTLE_TIMEOUT);
        self.until(settle, || !any_alive(&self.table.get(), USER) || self.hubs.unsettled() == 0).await?;
        let hubs = &self.hubs;
        tracing::info!(connections = hubs.sessions(), open = hubs.open_work(), unsettled = hubs.unsettled(), "drained");
        Ok(())
    }

    /// Runs rounds until the condition holds or the time is over.
    async fn until(&self, deadline: Instant, done: impl Fn() -> bool) -> Result<(), Failure> {
        loop {
            self.round()?;
            if done() || timeout_at(deadline, self.short_idle()).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Waits like [`Gateway::idle`], but only for a short time. A drain must poll, because acknowledgements from workers and changes of the node
    /// table cause no wake-up.
    async fn short_idle(&self) {
        tokio::select! {
            () = self.idle() => {}
            () = sleep_until(Instant::now() + CONGESTION_CHECK) => {}
        }
    }

    fn end(self, link_server: tokio::task::JoinHandle<()>) -> Result<(), Failure> {
        self.stop_links.cancel();
        link_server.abort();
        if self.hubs.reports().drained.is_empty() {
            self.reactors.drain();
        }
        self.reactors.join();
        Ok(())
    }
}

/// State of the main loop.
#[derive(Debug, Default)]
struct Serving {
    /// True once the supervisor has told the gateway to accept clients.
    admitted: bool,
    /// Deadline until which accepted clients may still send their CONNECT. Set when the quiesce begins.
    greeting: Option<Instant>,
    /// The reactors were told to end their connections.
    closing: bool,
}

impl Serving {
    /// True after a quiesce, while the connections are still open.
    fn waits_for_quiet(&self) -> bool {
        self.greeting.is_some() && !self.closing
    }
}

/// True when every accepted client has sent its CONNECT, or when the deadline `until` has passed. Clients that connect later are served by the next
/// gateway. Call this before checking for logins in progress. In the other order, a CONNECT that arrives between the two checks would be missed.
fn greeted(hubs: &Hubs, until: Option<Instant>) -> bool {
    let all = hubs.reports().accept_stopped > 0 && hubs.newcomers() == 0;
    all || until.is_some_and(|until| Instant::now() >= until)
}

async fn cancelled(context: &Context) {
    context.shutdown_token().cancelled().await;
}

/// Reports the work in progress to the supervisor. `open` is the number of client sockets. After a quiesce, the gateway counts as busy until these
/// sockets are closed and the workers have acknowledged that. During the final drain only unanswered SENDs and CONNECTs count, because workers that
/// are stopping may no longer acknowledge anything.
fn in_flight(hubs: &Hubs, context: &Context, open: u64) -> InFlight {
    let draining = context.drain_deadline().is_some();
    let connections = u64::try_from(hubs.sessions()).unwrap_or(u64::MAX);
    let closing = if context.quiescing() { (connections + hubs.newcomers()).max(open) } else { 0 };
    let unsettled = if draining { hubs.open_work() } else { hubs.unsettled().max(hubs.open_work()).max(closing) };
    InFlight { unsettled, connections, ..InFlight::default() }
}

fn any_alive(table: &Table, daemon: Daemon) -> bool {
    table.instances_of(daemon).any(|row| row.dialable())
}

/// Updates the set of buckets without an available worker whenever the node table changes.
async fn follow_away(mut table: TableWatch, shared: Arc<Shared>) {
    loop {
        let now = table.get();
        shared.set_away(monotonic_ms(), |bucket| !answers_logins(&now, bucket));
        table.changed().await;
    }
}
