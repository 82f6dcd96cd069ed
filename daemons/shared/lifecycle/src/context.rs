//! [`Context`]: the interface between a daemon's service function and its process.

mod node_lease;
mod phase;

use std::fmt;
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_config::Config;
use wk_proto::Reason;
use wk_proto::lifecycle::v1::{ActivateReply, InFlightReply};
use wk_rpc::serve::ServeError;
use wk_rpc::{ClusterDataClient, NodeTableWatch, RawHandler, ServeOptions};
use wk_telemetry::{LogHandle, Metrics};
use wk_types::{Incarnation, InstanceName, unit_status};

use crate::health::{Component, HealthRegistry};
use crate::hooks::{Hook, HookState};
use crate::last_exit::LastExit;
use crate::launch::Launch;
use crate::notify::Notifier;
use crate::reexec::{ReexecCommand, ReexecState, fixed_settings};

pub(crate) use node_lease::exit_superseded;
pub use node_lease::{NodeLease, run_after_standby};
pub use phase::Phase;

/// Numbers of items in flight: `wk.lifecycle.v1.InFlightReply`.
pub type InFlight = InFlightReply;

/// System interface that a daemon has chosen for its socket I/O.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IoBackend {
    /// Name of the interface, such as `io_uring`.
    pub name: String,
    /// Reason why the preferred interface is not used, and what to do about it. Empty: it is used.
    pub fallback_reason: String,
}

/// Handle to the lifecycle of this process. Cheap to clone; all clones share the state.
#[derive(Clone)]
pub struct Context {
    pub(crate) inner: Arc<Inner>,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("identity", &self.inner.identity).finish_non_exhaustive()
    }
}

type InFlightSource = Box<dyn Fn() -> InFlight + Send + Sync>;

pub(crate) struct Inner {
    /// Only the descriptors in it change, as their owners take them.
    launch: Mutex<Launch>,
    instance: InstanceName,
    identity: String,
    incarnation: Incarnation,
    generation: u64,
    config: Arc<Config>,
    config_fingerprints: Vec<u8>,
    runtime_dir: std::path::PathBuf,
    slots: Vec<u16>,
    is_supervised: bool,
    is_systemd_native: bool,
    last_exit: LastExit,
    pub(crate) health: Arc<HealthRegistry>,
    pub(crate) activate: Arc<HookState>,
    pub(crate) allow_clients: Arc<HookState>,
    pub(crate) quiesce: Arc<HookState>,
    in_flight_source: OnceLock<InFlightSource>,
    reload_hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
    io_backend: OnceLock<IoBackend>,
    /// Set when a worker is asked to stop. It continues to work until other workers have taken over its buckets.
    pub(crate) leave_token: CancellationToken,
    /// True while this process is connected to the cluster daemon that hosts the node table. Only used without a
    /// supervisor.
    pub(crate) is_connected_to_host: AtomicBool,
    shutdown: CancellationToken,
    /// Start of the drain.
    drain_started_at: OnceLock<Instant>,
    /// Set when the daemon only writes its remaining data to disk and waits for nothing else.
    is_flushing: AtomicBool,
    phase: watch::Sender<Phase>,
    tasks: TaskTracker,
    metrics: Metrics,
    pub(crate) log_handle: Option<LogHandle>,
    notifier: Notifier,
    /// Last status line for operators.
    status: Mutex<String>,
    node_table: OnceLock<NodeTableWatch>,
    /// Lease under which this daemon began to work.
    start_lease: OnceLock<NodeLease>,
    /// Serving term in which this daemon began work that only the serving node does.
    singleton_term: OnceLock<u64>,
    /// Most recently read lease.
    last_lease: Mutex<Option<NodeLease>>,
    /// State for a reexec to another program in this process, and for its rollback.
    pub(crate) reexec_state: Arc<ReexecState>,
    /// Number and result of the last reexec.
    pub(crate) last_reexec: Mutex<(u64, String)>,
    /// Receiver of reexec requests, with the state formats that this program can write.
    pub(crate) reexec_commands: Mutex<Option<(RangeInclusive<u32>, mpsc::Sender<ReexecCommand>)>>,
}

impl Context {
    /// Creates a context for a launch. Called by [`crate::run()`] and by tests of service functions.
    /// `components` are the daemon's health check names. `log_handle` is the log filter that `SetLogFilter` changes.
    pub fn new(launch: Launch, components: &[&str], log_handle: Option<LogHandle>) -> Self {
        let notifier = Notifier::new(&wk_config::Env::from_process(), launch.supervised);
        Self {
            inner: Arc::new(Inner {
                instance: launch.instance,
                identity: launch.identity(),
                incarnation: launch.incarnation,
                generation: launch.generation,
                config: Arc::clone(&launch.config),
                config_fingerprints: launch.config_fingerprints.clone(),
                runtime_dir: launch.runtime_dir.clone(),
                slots: launch.slots.clone(),
                is_supervised: launch.supervised,
                is_systemd_native: launch.is_systemd_native,
                last_exit: launch.last_exit,
                reexec_state: Arc::clone(&launch.reexec_state),
                last_reexec: Mutex::default(),
                reexec_commands: Mutex::default(),
                launch: Mutex::new(launch),
                health: Arc::new(HealthRegistry::new(components)),
                activate: Arc::default(),
                allow_clients: Arc::default(),
                quiesce: Arc::default(),
                in_flight_source: OnceLock::new(),
                reload_hook: OnceLock::new(),
                io_backend: OnceLock::new(),
                leave_token: CancellationToken::new(),
                is_connected_to_host: AtomicBool::new(false),
                shutdown: CancellationToken::new(),
                drain_started_at: OnceLock::new(),
                is_flushing: AtomicBool::new(false),
                phase: watch::channel(Phase::Starting).0,
                tasks: TaskTracker::new(),
                metrics: Metrics::new(),
                log_handle,
                notifier,
                status: Mutex::new(unit_status::READY.to_owned()),
                node_table: OnceLock::new(),
                start_lease: OnceLock::new(),
                singleton_term: OnceLock::new(),
                last_lease: Mutex::default(),
            }),
        }
    }

    /// Name of this instance.
    pub fn instance(&self) -> InstanceName {
        self.inner.instance
    }

    /// Random id of this run of the process, never 0.
    pub fn incarnation(&self) -> Incarnation {
        self.inner.incarnation
    }

    /// Spawn counter of the slot, from 1; 0 without a supervisor.
    pub fn generation(&self) -> u64 {
        self.inner.generation
    }

    /// `<instance>/<generation>/<nonce>`.
    pub fn identity(&self) -> &str {
        &self.inner.identity
    }

    /// Resolved configuration. It does not change while the process runs.
    pub fn config(&self) -> &Arc<Config> {
        &self.inner.config
    }

    /// See [`Launch::config_fingerprints`].
    pub fn config_fingerprints(&self) -> &[u8] {
        &self.inner.config_fingerprints
    }

    /// Slots of the pool at the start of this process. The node table has the current ones.
    pub fn slots(&self) -> &[u16] {
        &self.inner.slots
    }

    /// Runtime folder of the node.
    pub fn runtime_dir(&self) -> &Path {
        &self.inner.runtime_dir
    }

    /// True when a supervisor started this process.
    pub fn is_supervised(&self) -> bool {
        self.inner.is_supervised
    }

    /// True when systemd or a person started this process, and the cluster daemon hosts the node table.
    pub fn is_systemd_native(&self) -> bool {
        self.inner.is_systemd_native
    }

    /// How the previous run of this instance ended.
    pub fn last_exit(&self) -> LastExit {
        self.inner.last_exit
    }

    /// Takes an inherited descriptor, for example the listener `tcp` or `ws`. `None`: it does not exist or was taken
    /// before. Convert it by `std::net::TcpListener::from(fd)`.
    #[must_use]
    pub fn take_listener(&self, name: &str) -> Option<OwnedFd> {
        self.inner.launch.lock().fds.take(name)
    }

    /// Duplicates an inherited listener without taking it. `None`: it does not exist or was taken.
    ///
    /// # Errors
    /// The process has too many open descriptors.
    pub fn dup_listener(&self, name: &str) -> std::io::Result<Option<TcpListener>> {
        let launch = self.inner.launch.lock();
        if !launch.fds.contains(name) {
            return Ok(None);
        }
        Ok(Some(TcpListener::from(launch.fds.dup(name)?)))
    }

    /// Takes the listener of the link socket, on which other daemons of the node connect.
    pub fn take_link_listener(&self) -> Option<UnixListener> {
        self.take_listener("link").map(UnixListener::from)
    }

    /// Serves `routes` on the link socket until `shutdown` completes and the calls in flight have ended.
    /// `raw_handlers` take the connections that are not gRPC.
    ///
    /// # Errors
    /// [`ServeError`]; also when the listener was taken before.
    pub async fn serve_link_with(
        &self,
        routes: Routes,
        raw_handlers: impl IntoIterator<Item = RawHandler>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        let Some(listener) = self.take_link_listener() else {
            return Err(ServeError::Listener(std::io::Error::other("the descriptor link was not passed or is taken")));
        };
        let options = ServeOptions {
            identity: Some(self.inner.identity.clone()),
            raw_handlers: raw_handlers.into_iter().collect(),
        };
        wk_rpc::serve(listener, routes, options, shutdown).await
    }

    /// Watches the node table. The first call starts the watch, which all callers share. Must be called inside the
    /// runtime.
    #[must_use]
    pub fn node_table(&self) -> NodeTableWatch {
        self.inner.node_table.get_or_init(|| self.start_table_watch()).clone()
    }

    fn start_table_watch(&self) -> NodeTableWatch {
        let socket = self.inner.runtime_dir.join(wk_rpc::table::NODE_SOCKET);
        let instance = self.inner.instance.to_string();
        match self.config().cluster.is_multi_node() {
            true => wk_rpc::table::watch_in_cluster(socket, &instance, self.incarnation()),
            false => wk_rpc::table::watch(socket, &instance, self.incarnation()),
        }
    }

    /// Creates a client of the cluster daemon, with one stream. Create one for each process and clone it.
    pub fn cluster_client(&self) -> ClusterDataClient {
        ClusterDataClient::connect(self.node_table())
    }

    /// Returns the health state of a part of this daemon. The name must be in [`crate::DaemonSpec::components`].
    ///
    /// # Panics
    /// When the name is not in that list, which is a bug.
    pub fn component(&self, name: &str) -> Component {
        assert!(self.inner.health.contains(name), "component {name} is not in the daemon's list");
        Component::new(Arc::clone(&self.inner.health), name)
    }

    /// Sets a message for operators about a part of a ready daemon, shown by `wkctl status`. `is_serving` tells whether
    /// the part works.
    pub fn set_component_status(&self, component: &str, is_serving: bool, text: Option<Reason>) {
        self.inner.health.set_component_status(component, is_serving, text);
        self.publish_status();
    }

    /// Sets the function that reads external files again when an operator asks for it. Only the first call has an
    /// effect.
    pub fn set_reload_hook(&self, hook: impl Fn() + Send + Sync + 'static) {
        drop(self.inner.reload_hook.set(Box::new(hook)));
    }

    pub(crate) fn run_reload_hook(&self) {
        if let Some(hook) = self.inner.reload_hook.get() {
            hook();
        }
    }

    /// Completes when every required daemon is Ready. Without a supervisor it completes at once.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn wait_activated(&self) {
        self.inner.activate.wait_requested().await;
    }

    /// Completes when all required daemons are Ready and clients are allowed. Without a supervisor it completes at
    /// once.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn wait_clients_allowed(&self) {
        self.inner.allow_clients.wait_requested().await;
    }

    /// Registers a handler of `Activate`. The call is answered after [`Hook::done`].
    pub fn on_activate(&self) -> Hook {
        Hook::register(Arc::clone(&self.inner.activate))
    }

    /// Registers a handler of `Admit`, the request that allows clients.
    pub fn on_allow_clients(&self) -> Hook {
        Hook::register(Arc::clone(&self.inner.allow_clients))
    }

    /// Registers a handler of `Quiesce`. Acknowledge it when no new work is accepted.
    pub fn on_quiesce(&self) -> Hook {
        Hook::register(Arc::clone(&self.inner.quiesce))
    }

    /// True after a quiesce was requested.
    pub fn is_quiescing(&self) -> bool {
        self.inner.quiesce.is_requested()
    }

    /// Sets the function that counts the items in flight. It is called for each `InFlight` request, so it must be fast.
    /// Only the first call has an effect.
    pub fn set_in_flight_source(&self, source: impl Fn() -> InFlight + Send + Sync + 'static) {
        drop(self.inner.in_flight_source.set(Box::new(source)));
    }

    /// Sets the I/O backend that `wkctl status` shows. Call this before the activation is done. Only the first call has
    /// an effect.
    pub fn set_io_backend(&self, io_backend: IoBackend) {
        drop(self.inner.io_backend.set(io_backend));
    }

    pub(crate) fn activate_reply(&self) -> ActivateReply {
        let IoBackend { name, fallback_reason } = self.inner.io_backend.get().cloned().unwrap_or_default();
        let (reexec_number, reexec_result) = self.inner.last_reexec.lock().clone();
        let supports_reexec = self.inner.reexec_state.named_fds.lock().is_some();
        let fixed_settings =
            if supports_reexec { fixed_settings(self.config(), self.instance().daemon) } else { Vec::new() };
        ActivateReply {
            mechanism: name,
            fallback_reason,
            reexec_number,
            reexec_result,
            supports_reexec,
            fixed_settings,
            version: env!("CARGO_PKG_VERSION").into(),
            previous_program_fd: self.inner.reexec_state.previous_program_fd(),
        }
    }

    /// Sets a liveness check for a daemon that works on its own threads. The future from `check` must complete only
    /// when all threads have answered. `wk.live` and the keep-alives to systemd wait for it. Only the first call has an
    /// effect.
    pub fn set_liveness_check<F: Future<Output = ()> + Send + 'static>(
        &self,
        check: impl Fn() -> F + Send + Sync + 'static,
    ) {
        self.inner.health.set_liveness_check(Box::new(move || Box::pin(check())));
    }

    /// Number of items in flight; zeros without a source.
    pub fn in_flight(&self) -> InFlight {
        self.inner.in_flight_source.get().map(|source| source()).unwrap_or_default()
    }

    /// Task tracker of this process. Tasks that are spawned through it are joined after the service function has
    /// returned.
    pub fn tasks(&self) -> &TaskTracker {
        &self.inner.tasks
    }

    /// Metrics of this process.
    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    pub(crate) fn notifier(&self) -> Notifier {
        self.inner.notifier.clone()
    }

    /// Does what a supervisor would request: activates the daemon and allows clients.
    pub(crate) async fn activate_and_allow_clients(&self) {
        self.inner.activate.request(None).await;
        self.inner.allow_clients.request(None).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::READY_SERVICE;

    fn context(dir: &Path) -> Context {
        let launch = Launch::in_dir("api@0".parse().unwrap(), Arc::new(Config::default()), dir).unwrap();
        Context::new(launch, &["wk.api.http"], None)
    }

    #[tokio::test]
    async fn drain_clears_readiness_for_good() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        assert_eq!(context.phase(), Phase::Starting);
        assert!(!context.inner.health.is_serving(READY_SERVICE));
        context.set_ready();
        assert!(context.inner.health.is_serving(READY_SERVICE));
        assert!(context.drain_deadline().is_none());
        context.begin_drain();
        let deadline = context.drain_deadline();
        context.begin_drain();
        context.set_ready();
        assert!(context.shutdown_token().is_cancelled());
        assert!(!context.inner.health.is_serving(READY_SERVICE));
        assert_eq!((context.phase(), context.drain_deadline()), (Phase::Draining, deadline));
    }

    #[tokio::test]
    async fn context_exposes_fds_in_flight_and_components() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        assert!(context.take_link_listener().is_some());
        assert!(context.take_link_listener().is_none());
        assert!(context.take_listener("tcp").is_none());
        assert_eq!(context.in_flight(), InFlight::default());
        context.set_in_flight_source(|| InFlight { unsettled: 3, ..InFlight::default() });
        assert_eq!(context.in_flight().unsettled, 3);
        context.component("wk.api.http").set_serving();
        let components =
            || context.inner.health.components().into_iter().map(|c| (c.name, c.serving, c.why)).collect::<Vec<_>>();
        assert_eq!(components(), [("wk.api.http".to_owned(), true, String::new())]);
        context.set_problem("wk.api.http", Some("a disk is full".into()));
        assert_eq!(components(), [("wk.api.http".to_owned(), false, "a disk is full".to_owned())]);
        context.set_component_status("wk.api.http", true, Some("a disk is nearly full".into()));
        assert_eq!(components(), [("wk.api.http".to_owned(), true, "a disk is nearly full".to_owned())]);
        context.set_problem("wk.api.http", None);
        assert_eq!(components(), [("wk.api.http".to_owned(), true, String::new())]);
        context.activate_and_allow_clients().await;
        context.wait_activated().await;
        context.wait_clients_allowed().await;
    }
}
