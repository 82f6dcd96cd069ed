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
use wk_lifecycle::{Context, Exit, Failure, Hook, InFlight, LastEnd, Spec};
use wk_link::ring::Window;
use wk_link::sender::{OnDone, OnLost, OnPoison};
use wk_link::{BlackBox, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Past, Quarantine};
use wk_proto::worker::v1::channel_admin_server::ChannelAdminServer;
use wk_proto::worker::v1::user_admin_server::UserAdminServer;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{ClusterData, ServeOptions, TableWatch};
use wk_telemetry::IntCounter;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId, Pool};

use crate::channel::calls::Caller;
use crate::channel::handle::Channels;
use crate::channel::pool::ChannelPool;
use crate::channel::stream::handle::Streams;
use crate::conversations::ledger::Ledger;
use crate::conversations::rebuild::Rebuild;
use crate::fault::{self, Bug, Fault};
use crate::inbox::{Event, Inbox};
use crate::lazy_links::LazyLinks;
use crate::limits::{GATEWAY_BYTES_MAX, OUTCOMES_READ_WITHIN};
use crate::metrics::{ChannelMetrics, PushMetrics, UserMetrics};
use crate::notices::Notices;
use crate::peers::Peers;
use crate::pool::{Decisions, Task};
use crate::push::handle::Push;
use crate::push::pool::PushPool;
use crate::rpc::changes::Changes;
use crate::rpc::channel_admin::ChannelAdminService;
use crate::rpc::user_admin::UserAdminService;
use crate::state::State;
use crate::user::handle::Users;
use crate::user::news::News;
use crate::user::pool::UserPool;
use crate::user::roll::{Roll, Seen};
use crate::{channel, config, push, user};

/// Health components of each pool: its links, and the state that it needs before it can serve.
const USER: [&str; 2] = ["wk.worker.user.events", "wk.worker.user.presence"];
const CHANNEL: [&str; 2] = ["wk.worker.channel.events", "wk.worker.channel.cursors"];
const PUSH: [&str; 2] = ["wk.worker.push.events", "wk.worker.push.sessions"];
/// Components of a process with several pools.
const ALL: [&str; 6] = [USER[0], USER[1], CHANNEL[0], CHANNEL[1], PUSH[0], PUSH[1]];

/// Describes the process, which is named after its first pool.
pub fn spec(pools: &[Pool]) -> Spec {
    let first = pools.first().copied().unwrap_or(Pool::User);
    let components: &'static [&'static str] = match pools {
        [_] => components(first),
        _ => &ALL,
    };
    Spec { daemon: Daemon::Worker(first), components }
}

fn components(pool: Pool) -> &'static [&'static str; 2] {
    match pool {
        Pool::User => &USER,
        Pool::Channel => &CHANNEL,
        Pool::Push => &PUSH,
    }
}

/// Removes duplicate pools and keeps the order.
#[must_use]
pub fn distinct(pools: &[Pool]) -> Vec<Pool> {
    let mut distinct = Vec::new();
    for pool in pools {
        if !distinct.contains(pool) {
            distinct.push(*pool);
        }
    }
    distinct
}

/// Shared parts that every pool of the process needs.
#[derive(Debug, Clone)]
pub struct Base {
    /// Incarnation of this process.
    pub incarnation: Incarnation,
    /// Number of starts of this slot, as the supervisor counts them.
    pub generation: u64,
    pub table: TableWatch,
    pub cluster: ClusterData,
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
    /// Folder of the black boxes: files that record which item was being handled at a crash. `None`: nothing is recorded.
    pub black_boxes: Option<PathBuf>,
    /// Value of [`fault::ENV`] if fault injection is allowed.
    pub fault: Option<String>,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<Bug>,
    /// Context of the process; `None` in tests of the pools alone.
    pub context: Option<Context>,
}

/// A running pool.
#[derive(Debug)]
pub struct Started {
    pub me: InstanceName,
    /// Its gRPC services for other daemons.
    pub routes: Routes,
    /// Its incoming links.
    pub links: LinkServer,
    pub state: Arc<State>,
    /// Completes when the pool has drained.
    pub task: JoinHandle<()>,
}

impl Base {
    pub fn new(context: &Context) -> Self {
        let config = Arc::clone(context.config());
        let env = Env::process();
        let switch = |name| env.get(name).filter(|_| config.mode == Mode::Test);
        let (fault, bug) = (switch(fault::ENV).map(str::to_owned), switch(fault::BUG_ENV).and_then(Bug::parse));
        Self {
            incarnation: context.incarnation(),
            generation: context.generation(),
            table: context.table(),
            cluster: context.cluster(),
            tasks: context.tasks().clone(),
            stop_links: CancellationToken::new(),
            stop: context.shutdown_token(),
            window: Window::new(config.links.batches, config.links.batch_items),
            config,
            fault,
            bug,
            black_boxes: Some(context.runtime_dir().join("boxes")),
            context: Some(context.clone()),
        }
    }

    fn fault(&self, pool: Pool) -> Fault {
        Fault::parse(self.fault.as_deref(), pool)
    }

    /// Opens the black box of an instance, and reads how the previous process ended.
    fn black_box(&self, me: InstanceName) -> (BlackBox, Past) {
        let opened = self.black_boxes.as_ref().map(|folder| BlackBox::open(&folder.join(me.to_string())));
        let opened = opened.transpose().inspect_err(|err| tracing::warn!(%err, "no black box: crashes cannot be traced to an item"));
        let (black_box, past) = opened.ok().flatten().unwrap_or_default();
        let killed = self.context.as_ref().is_some_and(|context| context.last_end() == LastEnd::Killed);
        (black_box, past.or_killed(killed))
    }

    /// Starts links of one pool to a kind of daemon. Settled, lost and poisoned items are reported to the pool's inbox.
    fn link<A: Send + 'static>(&self, me: InstanceName, target: Daemon, inbox: &Arc<Inbox<A>>) -> LinkSet {
        let mut config = LinkSetConfig { window: self.window, ..LinkSetConfig::new(target, me, self.incarnation) };
        if target == Daemon::Gateway {
            config.ring_bytes = GATEWAY_BYTES_MAX;
        }
        let done = Arc::clone(inbox);
        let lost = Arc::clone(inbox);
        let poisoned = Arc::clone(inbox);
        let on_done: OnDone = Arc::new(move |tokens| done.done(tokens));
        let on_lost: OnLost = Arc::new(move |items| lost.push(Event::Lost(items)));
        let on_poison: OnPoison = Arc::new(move |item| poisoned.push(Event::Poisoned(item)));
        let quarantine = Some(Quarantine::new(&self.config.data_path(), me));
        let hooks = LinkHooks { preamble: None, on_done, on_lost: Some(on_lost), quarantine, on_poison };
        LinkSet::start(config, self.table.clone(), hooks, &self.tasks, self.stop_links.clone())
    }

    /// Creates the sender for a webhook event; `None` if no endpoint wants the event.
    fn notices<A: Send + 'static>(&self, me: InstanceName, event: &str, inbox: &Arc<Inbox<A>>) -> Option<Notices> {
        let node = NodeId(self.config.cluster.node_id);
        let endpoints = self.config.webhook.wanted_by(event);
        (!endpoints.is_empty()).then(|| {
            let spool = |endpoint: &&str| Spool::new(self.cluster.clone(), endpoint, event, node, self.incarnation);
            let spools = endpoints.iter().map(spool).collect();
            let done = Arc::clone(inbox);
            let (notices, storing) =
                Notices::new(self.link(me, Daemon::Api, inbox), event, spools, Arc::new(move |tokens| done.done(tokens)));
            self.tasks.spawn(storing);
            notices
        })
    }

    /// Creates the sender for notices about users who go online or offline, if the backend wants them. Also returns the connections that earlier
    /// processes reported.
    fn news(&self, me: InstanceName, inbox: &Arc<Inbox<user::pool::Ask>>) -> (Option<News>, Vec<Seen>) {
        let path = self.config.data_path().join("online").join(me.to_string());
        match self.notices(me, USER_ONLINE_STATUS, inbox) {
            Some(notices) => {
                let (roll, past) = Roll::open(path);
                (Some(News::new(notices, roll)), past)
            }
            None => {
                // Remove the file of reported connections. It would be out of date if these notices are switched on again later.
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
    fn until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(task).await });
    }

    /// Starts the ledger that applies a pool's changes of lists.
    fn ledger(&self, me: InstanceName, changes: Changes) -> Ledger {
        let ledger = Ledger::new(me, self.cluster.clone(), self.table.clone(), changes, self.config.conversation.on, self.bug);
        self.until_stop(ledger.clone().run());
        ledger
    }

    fn spawn<P: Decisions>(&self, inbox: Arc<Inbox<P::Ask>>, state: Arc<State>, counters: [IntCounter; 2], pool: P) -> JoinHandle<()> {
        let [items, poisoned] = counters;
        let task = Task { part: self.table.part(), inbox, table: self.table.clone(), state, items, poisoned, pool };
        self.tasks.spawn(task.run(self.stop.clone()))
    }

    #[must_use]
    pub fn start_user(&self, me: InstanceName, metrics: &wk_telemetry::Metrics) -> Started {
        let inbox: Arc<Inbox<user::pool::Ask>> = Arc::default();
        let state = Arc::new(State::default());
        let (black_box, past) = self.black_box(me);
        let channels = self.link(me, Daemon::Worker(Pool::Channel), &inbox);
        let gateways = self.link(me, Daemon::Gateway, &inbox);
        let (news, seen) = self.news(me, &inbox);
        let changes = Changes::default();
        let metrics = UserMetrics::register(metrics);
        let counters = [metrics.items.clone(), metrics.poisoned.clone()];
        let mut users = Users::new(config::user(&self.config));
        users.remember(seen);
        let pool = UserPool {
            me,
            changes: changes.clone(),
            users,
            links: user::out::Links::new(gateways, channels.clone(), news, Peers::new(black_box), self.fault(Pool::User)),
            cluster: self.cluster.clone(),
            state: Arc::clone(&state),
            metrics,
        };
        let task = self.spawn(Arc::clone(&inbox), Arc::clone(&state), counters, pool);
        let (cluster, table) = (self.cluster.clone(), self.table.clone());
        let ledger = self.ledger(me, changes.clone());
        let signs_tokens = !self.config.clients.secret.is_empty();
        let admin = UserAdminService { me, inbox: Arc::clone(&inbox), cluster, table, channels, changes, ledger, signs_tokens };
        let links = LinkServer::after(me, self.incarnation, inbox, past);
        let admin = UserAdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let routes = Routes::new(admin);
        Started { me, routes, links, state, task }
    }

    #[must_use]
    pub fn start_channel(&self, me: InstanceName, metrics: &wk_telemetry::Metrics) -> Started {
        let inbox: Arc<Inbox<channel::pool::Ask>> = Arc::default();
        let state = Arc::new(State::default());
        let (black_box, past) = self.black_box(me);
        let gateways = self.link(me, Daemon::Gateway, &inbox);
        let pushes = self.link(me, Daemon::Worker(Pool::Push), &inbox);
        let apis = self.link(me, Daemon::Api, &inbox);
        let (base, answers) = (self.clone(), Arc::clone(&inbox));
        let plugins = LazyLinks::new(move || base.link(me, Daemon::PluginHost, &answers));
        let changes = Changes::default();
        let (cluster, table) = (self.cluster.clone(), self.table.clone());
        let metrics = ChannelMetrics::register(metrics);
        let counters = [metrics.items.clone(), metrics.poisoned.clone()];
        let pool = ChannelPool {
            generation: self.generation,
            incarnation: self.incarnation,
            changes: changes.clone(),
            channels: Channels::new(channel::handle::Rules { bug: self.bug, life: self.incarnation, ..config::channel(&self.config) }),
            streams: Streams::new(self.incarnation, self.bug),
            links: channel::out::Links::new([gateways, pushes, apis], plugins, Peers::new(black_box)),
            caller: Caller { me, cluster: cluster.clone(), table: table.clone(), inbox: Arc::clone(&inbox), bug: self.bug },
            state: Arc::clone(&state),
            metrics,
            fault: self.fault(Pool::Channel),
            run: channel::pool::Run::default(),
        };
        let task = self.spawn(Arc::clone(&inbox), Arc::clone(&state), counters, pool);
        let ledger = self.ledger(me, changes);
        let rebuild = Rebuild::new(ledger.clone(), self.config.conversation.on, self.config.whitelist_off_of_person);
        self.until_stop(rebuild.clone().run(table));
        let admin = ChannelAdminService { inbox: Arc::clone(&inbox), ledger, rebuild };
        if let Some(context) = &self.context {
            self.tasks.spawn(save_on_quiesce(context.on_quiesce(), Arc::clone(&inbox), self.stop.clone()));
        }
        let links = LinkServer::after(me, self.incarnation, inbox, past);
        let admin = ChannelAdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let routes = Routes::new(admin);
        Started { me, routes, links, state, task }
    }

    #[must_use]
    pub fn start_push(&self, me: InstanceName, metrics: &wk_telemetry::Metrics) -> Started {
        let inbox: Arc<Inbox<()>> = Arc::default();
        let state = Arc::new(State::default());
        let (black_box, past) = self.black_box(me);
        let policy = config::push(&self.config);
        let first_scan_ms = wk_rpc::clock::monotonic_ms().saturating_add(policy.scan_ms);
        let (gateways, notices) = (self.link(me, Daemon::Gateway, &inbox), self.notices(me, MSG_OFFLINE, &inbox));
        let (base, answers) = (self.clone(), Arc::clone(&inbox));
        let plugins = LazyLinks::new(move || base.link(me, Daemon::PluginHost, &answers));
        let metrics = PushMetrics::register(metrics);
        let counters = [metrics.items.clone(), metrics.poisoned.clone()];
        let pool = PushPool {
            me,
            push: Push::new(policy, first_scan_ms),
            links: push::out::Links::new(gateways, Peers::new(black_box), notices, plugins),
            cluster: self.cluster.clone(),
            policy,
            state: Arc::clone(&state),
            metrics,
            fault: self.fault(Pool::Push),
            bug: self.bug,
            ticks: 0,
            jitter: RandomState::new(),
        };
        let task = self.spawn(Arc::clone(&inbox), Arc::clone(&state), counters, pool);
        let links = LinkServer::after(me, self.incarnation, inbox, past);
        Started { me, routes: Routes::default(), links, state, task }
    }

    pub fn start(&self, pool: Pool, me: InstanceName, metrics: &wk_telemetry::Metrics) -> Started {
        match pool {
            Pool::User => self.start_user(me, metrics),
            Pool::Channel => self.start_channel(me, metrics),
            Pool::Push => self.start_push(me, metrics),
        }
    }
}

/// Runs the pools until the shutdown token is cancelled and they have drained.
///
/// # Errors
/// [`Failure`] when a socket for other daemons cannot be served.
pub async fn run(context: Context, pools: Vec<Pool>) -> Result<(), Failure> {
    let base = Base::new(&context);
    let mut serving = Vec::new();
    let mut drained = Vec::new();
    let mut counted = Vec::new();
    for pool in &pools {
        let me = InstanceName { daemon: Daemon::Worker(*pool), slot: context.instance().slot };
        let started = base.start(*pool, me, context.metrics());
        let listener = listener(&context, *pool, pools.len())?;
        let identity = format!("{me}/{}/{:016x}", context.generation(), context.incarnation());
        let options = ServeOptions { identity: Some(identity), beside: vec![started.links.beside()] };
        // Serve until the process ends: by then the links of the senders are closed.
        serving.push(Box::pin(wk_rpc::serve(listener, started.routes.clone(), options, std::future::pending())));
        context.component(components(*pool)[0]).serving();
        counted.push((started.links.clone(), Arc::clone(&started.state)));
        drained.push(started.task);
    }
    let links: Vec<LinkServer> = counted.iter().map(|(links, _)| links.clone()).collect();
    links.iter().for_each(|links| links.follow(context.table()));
    let states: Vec<_> = counted.iter().map(|(_, state)| Arc::clone(state)).collect();
    context.set_in_flight_source(move || in_flight(&counted));
    let readiness = say_ready(&context, &pools, states);
    let life = async {
        // Readiness is reported once. After that, only the end of the pools counts.
        let ((), ended) = tokio::join!(readiness, join_all(drained));
        // Let senders read what the drain has settled, so that none of it is repeated after the restart.
        join_all(links.iter().map(|l| l.close(OUTCOMES_READ_WITHIN))).await;
        ended
    };
    // Cancel safe: the servers are dropped on purpose once the pools have drained.
    let outcome = tokio::select! {
        (served, ..) = select_all(serving) => match served {
            Ok(()) => Err(Failure::new(Exit::Bug, "the socket for neighbours was closed")),
            Err(err) => Err(Failure::new(Exit::Temporary, err)),
        },
        ended = life => match ended.into_iter().find_map(Result::err) {
            Some(err) => Err(Failure::new(Exit::Bug, err)),
            None => Ok(()),
        },
    };
    base.stop_links.cancel();
    outcome
}

/// First phase of a stop. The supervisor sends a quiesce request when no work is in flight; the answer means that the cursors are stored.
async fn save_on_quiesce(mut hook: Hook, inbox: Arc<Inbox<channel::pool::Ask>>, stop: CancellationToken) {
    // Cancel safe: if the drain has already begun, it saves the cursors itself.
    tokio::select! {
        _ = hook.requested() => {}
        () = stop.cancelled() => return,
    }
    let (reply, saved) = tokio::sync::oneshot::channel();
    inbox.push(Event::Ask(channel::pool::Ask::SaveCursors(reply)));
    tokio::select! {
        outcome = saved => if outcome.is_err() {
            tracing::debug!("the pool has ended before the save");
        },
        () = stop.cancelled() => {}
    }
    hook.done();
}

/// Listener of a pool: `link`, or `link.<pool>` where a process has several.
fn listener(context: &Context, pool: Pool, pools: usize) -> Result<UnixListener, Failure> {
    let own = context.listener(&format!("link.{}", pool.name()));
    let fd = own.or_else(|| (pools == 1).then(|| context.listener("link")).flatten());
    fd.map(UnixListener::from)
        .ok_or_else(|| Failure::new(Exit::Usage, format!("the descriptor for the links of pool {} is missing", pool.name())))
}

/// Reports the process as ready when all its pools and the daemons that it requires are ready.
async fn say_ready(context: &Context, pools: &[Pool], states: Vec<Arc<State>>) {
    let all = async {
        context.activated().await;
        for (pool, state) in pools.iter().zip(&states) {
            // An error means that the pool has ended, so its readiness no longer matters.
            if state.ready().wait_for(|r| *r).await.is_ok() {
                context.component(components(*pool)[1]).serving();
            }
        }
        context.ready();
    };
    let shutdown = context.shutdown_token();
    // Cancel safe: components that were reported as serving need no undo when the process stops early.
    tokio::select! {
        () = all => {}
        () = shutdown.cancelled() => {}
    }
}

fn in_flight(counted: &[(LinkServer, Arc<State>)]) -> InFlight {
    let mut all = InFlight::default();
    for (links, state) in counted {
        // A message of an api or user worker is counted both as an unsettled item and as work of the pool. Take the larger number.
        all.unsettled += links.unsettled().max(state.unsettled.load(Ordering::Relaxed));
        all.retry_entries += state.retry_entries.load(Ordering::Relaxed);
        all.connections += state.connections.load(Ordering::Relaxed);
    }
    all
}
