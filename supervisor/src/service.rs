//! Builds the parts of the supervisor in this order, and runs them: folders and locks, takeover from an earlier supervisor, sockets,
//! control thread, engine.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{mpsc, oneshot};
use tonic::service::Routes;
use wk_config::Env;
use wk_ctl::installed;
use wk_node::password::PasswordFile;
use wk_proto::node::v1::node_table_server::NodeTableServer;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_server::SupervisorServer;
use wk_rpc::serve::ServeError;
use wk_types::Exit;

use crate::config::{Config, LoadError, Source};
use crate::console::Console;
use crate::control::{ControlService, Guard, NodeService, Shared, accepted};
use crate::engine::cgroup::Cgroups;
use crate::engine::own_sockets::{Socket, connections};
use crate::engine::{Engine, EngineParts, sandbox, sys};
use crate::failure::chain;
use crate::limits::{COMMANDS_MAX, EVENTS_QUEUE_MAX, NOFILE};
use crate::metrics::Counters;
use crate::observe::events::{Hub, Journal};
use crate::observe::logs;
use crate::runtime::{Runtime, RuntimeError};
use crate::systemd::notify::{self, Notifier, Passed};
use crate::table::plan::Experience;
use crate::table::{Kind, Request, Table};
use crate::takeover::overrides::Overrides;
use crate::takeover::predecessor::{self, Predecessor};
use crate::takeover::reexec::{self, Left, Origin, Sockets};
use crate::takeover::{last_config, orphans, resident};

/// Longest wait for the control thread to send its last messages.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Command line of `wksupervisor run`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// Where the configuration comes from.
    #[command(flatten)]
    pub source: Source,
    /// Replace a supervisor that still runs this node, if all its daemons are stopped
    #[arg(long)]
    pub replace: bool,
    /// Descriptor that gets a copy of the output, then `exit CODE` when the start is over
    #[arg(long, value_name = "N", hide = true)]
    pub detach_notify_fd: Option<i32>,
}

/// The supervisor cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// One of the supervisor's sockets, or another system resource, failed.
    #[error("{what}")]
    Io {
        what: String,
        #[source]
        source: io::Error,
    },
}

impl ServiceError {
    pub fn exit(&self) -> Exit {
        match self {
            Self::Load(_) => Exit::BadConfig,
            Self::Runtime(RuntimeError::Held { .. }) => Exit::Temporary,
            Self::Runtime(RuntimeError::Owner(_)) => Exit::Denied,
            Self::Runtime(RuntimeError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => Exit::Denied,
            Self::Runtime(RuntimeError::Io { .. }) | Self::Io { .. } => Exit::Bug,
        }
    }
}

fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> ServiceError {
    let what = what.into();
    move |source| ServiceError::Io { what, source }
}

/// Graph of the daemons in a configuration. Needs no running node.
pub fn graph(source: &Source, env: &Env) -> Result<pb::GraphReply, ServiceError> {
    Ok(graph_of(&Config::load(source, env)?))
}

/// Graph of a loaded configuration.
pub fn graph_of(config: &Config) -> pb::GraphReply {
    let down = Table::new(config.spec.clone(), config.slots.clone(), 1, 1);
    crate::control::graph(&config.spec, &down.views(Duration::ZERO))
}

/// Plan of a start with this configuration, with times from earlier starts.
pub fn plan(source: &Source, env: &Env) -> Result<pb::PlanReply, ServiceError> {
    let config = Config::load(source, env)?;
    let mut table = Table::new(config.spec.clone(), config.slots.clone(), 1, 1);
    table.preset(&Overrides::open(&config).over(&config.slots));
    let request = Request::new(Kind::Start, Vec::new());
    let starts = crate::observe::starts::load(&config.starts_path());
    Ok(crate::control::plan_reply(table.plan(&request, &Experience::of(&starts))))
}

/// Folders that the node writes. A script uses them to set their owner.
pub fn folders(source: &Source, env: &Env) -> Result<String, ServiceError> {
    let config = Config::load(source, env)?;
    let folders = [&config.data_dir, &config.raft_dir, &config.logs_dir].into_iter().chain(&config.plugin_dirs);
    Ok(folders.map(|folder| folder.display().to_string()).collect::<Vec<_>>().join("\n"))
}

/// Writes the manual pages of a command and its subcommands.
pub fn write_man(command: clap::Command, dir: &Path) -> Result<Exit, ServiceError> {
    fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir)).map_err(failed(dir.display().to_string()))?;
    Ok(Exit::Done)
}

/// Runs the supervisor to its end. Returns the exit code.
///
/// # Errors
/// The supervisor could not start. No daemon was started.
pub fn run(options: Options, env: &Env) -> Result<Exit, ServiceError> {
    crate::panic::abort_on_panic();
    reexec::hold_signals().map_err(failed("hold signals back"))?;
    sys::seal_inherited().map_err(failed("close inherited descriptors on exec"))?;
    let mut passed = Passed::take(env).map_err(failed("descriptors passed by systemd"))?;
    let origin = Origin::here().map_err(failed("find our own binary"))?;
    let before = reexec::take(env, &mut passed).map_err(failed("state of the previous binary"))?;
    // After an exec, the caller that waited for the first start is gone.
    let notify_fd = options.detach_notify_fd.filter(|_| before.is_none());
    let waiter = notify_fd.map(sys::inherited).transpose().map_err(failed("--detach-notify-fd"))?;
    let mut console = Console::new(env.get("NO_COLOR").is_some_and(|v| !v.is_empty()), waiter.map(File::from));
    let begun = begin(&options, env, before, &mut passed, &mut console);
    let (config, (runtime, predecessor), sockets, log) = begun.inspect_err(|error| {
        console.to_waiter(&chain(error));
        console.detached(error.exit().code());
    })?;
    if config.settings.wants_password() {
        console.make_password(PasswordFile::of(&config.data_dir));
    }
    serve(Arc::new(config), runtime, predecessor, console, Surroundings { env, passed, origin, sockets, log })
}

/// Checks whether this binary could replace a running supervisor, whose state is on standard input, with the present configuration.
pub fn trial(source: &Source, env: &Env) -> Result<Exit, ServiceError> {
    let config = reexec::trial(source, env).map_err(failed("state of the running supervisor"))??;
    config.spec.check().map_err(|e| failed(e.to_string())(io::Error::other("graph")))?;
    Ok(Exit::Done)
}

/// Resources of the supervisor that do not belong to its node.
struct Surroundings<'a> {
    env: &'a Env,
    passed: Passed,
    origin: Origin,
    /// Sockets for `wkctl` and for the daemons.
    sockets: [UnixListener; 2],
    /// New standard error.
    log: File,
}

/// Configuration; folders and the state left by a predecessor; sockets for `wkctl` and for the daemons; log file.
type Begun = (Config, (Runtime, Predecessor), [UnixListener; 2], File);

fn begin(options: &Options, env: &Env, before: Option<Left>, passed: &mut Passed, console: &mut Console) -> Result<Begun, ServiceError> {
    let config = match &before {
        Some(before) => before.config(&options.source, env)?,
        None => last_config::load(&options.source, env)?,
    };
    config.spec.check().map_err(|e| failed(e.to_string())(io::Error::other("graph")))?;
    let (runtime, sockets) = match before {
        Some(before) => {
            console.line(&format!("supervisor {} goes on with {} processes", env!("CARGO_PKG_VERSION"), before.processes()));
            (Runtime::inherit(&config.runtime_dir, &config.data_dir, before.locks), Some(before.sockets))
        }
        None => (open(&config, options.replace, console)?, None),
    };
    let log = logs::own(&config).map_err(failed(config.own_log_path().display().to_string()))?;
    let predecessor = predecessor::find(&config, &runtime, passed, sockets.is_some())?;
    if !predecessor.ended.is_empty() {
        console.line(&format!("ended stray processes: {}", predecessor.ended.join(", ")));
    }
    let bind = |which: Socket| which.bind(&config).map_err(failed(which.path(&config).display().to_string()));
    let sockets = match sockets {
        Some(sockets) => sockets,
        None => [bind(Socket::Control)?, bind(Socket::Nodes)?],
    };
    Ok((config, (runtime, predecessor), sockets, log))
}

/// Opens the folders of a node that no other supervisor runs. With `replace`, first ends a supervisor whose daemons are all stopped.
fn open(config: &Config, replace: bool, console: &mut Console) -> Result<Runtime, ServiceError> {
    raise_nofile();
    let open = || Runtime::open(&config.runtime_dir, &config.data_dir, &config.logs_dir);
    let runtime = match open() {
        Err(RuntimeError::Held { .. }) if replace && resident::replace(&config.runtime_dir) => open()?,
        other => other?,
    };
    if let Some(base) = config.runtime_dir.parent() {
        installed::supervised(base);
    }
    console.banner(config.node_id, std::process::id(), &config.data_dir.display().to_string());
    for warning in config.left_out.iter().map(wk_config::Problem::as_left_out).chain(config.warnings.iter().cloned()) {
        console.line(&format!("warning: {warning}"));
    }
    Ok(runtime)
}

fn raise_nofile() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(NOFILE).min(NOFILE);
    if limit.current.is_some_and(|c| c < wanted)
        && let Err(err) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: limit.maximum })
    {
        tracing::warn!(%err, wanted, "limit of descriptors not raised");
    }
}

fn serve(
    config: Arc<Config>,
    runtime: Runtime,
    predecessor: Predecessor,
    console: Console,
    around: Surroundings<'_>,
) -> Result<Exit, ServiceError> {
    let Surroundings { env, passed, origin, sockets: [control, nodes], log } = around;
    rustix::stdio::dup2_stderr(log).map_err(|e| failed("log")(e.into()))?;
    let filter = env.get("WK_LOG").unwrap_or_else(|| config.settings.log_filter());
    let log = wk_telemetry::init(filter, wk_telemetry::Format::Text).map_err(|e| failed("log filter")(io::Error::other(e)))?;
    let copy = |socket: &UnixListener| socket.as_fd().try_clone_to_owned().map_err(failed("copy a socket"));
    let sockets = Sockets { origin, control: copy(&control)?, nodes: copy(&nodes)? };
    let (commands_in, commands) = mpsc::channel(COMMANDS_MAX);
    let (events_in, events) = mpsc::channel(EVENTS_QUEUE_MAX);
    let counters = Arc::new(Counters::default());
    if config.settings.supervisor.sandbox && !sandbox::available() {
        tracing::warn!("no Landlock: daemons can write wherever their user can; `wksupervisor check` says more");
    }
    let journal = Journal::open(&config.settings.supervisor.journal, env, counters.clone()).map_err(failed("a socket for the journal"))?;
    let hub = Hub::open(&config.logs_dir, counters.clone()).with_journal(journal);
    let executor = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed("start the engine"))?;
    orphans::become_parent().map_err(failed("become the parent of orphans"))?;
    let cgroups = Cgroups::open(&config.cgroup);
    let containment = match &cgroups {
        Ok(cgroups) => cgroups.describe(),
        Err(why) => format!("process groups and orphans, no limits (cgroup: {why})"),
    };
    tracing::info!(containment, "how processes are held together");
    let parts = EngineParts {
        config: config.clone(),
        runtime,
        predecessor,
        commands,
        events: events_in,
        counters: counters.clone(),
        console,
        notifier: Notifier::new(env),
        passed,
        sockets,
        cgroups: cgroups.ok(),
    };
    let engine = Engine::new(parts);
    let (snapshot, nodes_out) = engine.published();
    let shared = Shared {
        containment,
        config: config.clone(),
        began: Instant::now(),
        exec: crate::engine::spawn::nonce().map_err(failed("random number"))?,
        snapshot,
        nodes: nodes_out,
        commands: commands_in,
        counters,
        events: hub,
        sampler: Arc::default(),
    };
    let (end, ended) = oneshot::channel();
    let thread = control_thread([control, nodes], shared, events, ended, notify::watchdog(env))?;
    let (code, locks) = executor.block_on(engine.run()).map_err(failed("install signal handlers"))?;
    // The engine has ended, and with it every stream of the control thread. Give the thread a moment to send what is queued.
    drop(end);
    let until = Instant::now() + LAST_WORDS;
    while !thread.is_finished() && Instant::now() < until {
        std::thread::park_timeout(Duration::from_millis(5));
    }
    for path in [Socket::Control, Socket::Nodes].map(|which| which.path(&config)) {
        if let Err(err) = fs::remove_file(&path) {
            tracing::warn!(%err, path = %path.display(), "socket not removed");
        }
    }
    drop((log, locks));
    Ok(code)
}

fn control_thread(
    [control, nodes]: [UnixListener; 2],
    shared: Shared,
    events: mpsc::Receiver<pb::Event>,
    mut ended: oneshot::Receiver<()>,
    watchdog: Option<Duration>,
) -> Result<JoinHandle<()>, ServiceError> {
    let executor = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed("start the control thread"))?;
    let serve = async move {
        let (stop_in, stop) = tokio::sync::watch::channel(false);
        let stopped = |mut stop: tokio::sync::watch::Receiver<bool>| async move {
            // An error means that the sender is gone, which is also a request to stop.
            drop(stop.wait_for(|s| *s).await);
        };
        let hub = shared.events.clone();
        let inner = SupervisorServer::new(ControlService(shared.clone()));
        let service = Guard::new(inner, Arc::new(shared.config.roles.clone()), hub.clone(), shared.snapshot.clone());
        let incoming = |which, listener| connections(which, listener, shared.config.clone(), shared.commands.clone());
        let mut first = shared.snapshot.clone();
        let control = async {
            // Wait for the first snapshot. Until then the engine does not know the daemons of an earlier supervisor, so their calls would be refused.
            drop(first.changed().await);
            let incoming = incoming(Socket::Control, control).map_err(ServeError::Listener)?;
            let (routes, options) = (Routes::new(service), wk_rpc::ServeOptions::default());
            wk_rpc::serve_incoming(accepted(incoming), routes, options, stopped(stop.clone())).await
        };
        let table = async {
            let incoming = incoming(Socket::Nodes, nodes).map_err(ServeError::Listener)?;
            let (routes, options) = (Routes::new(NodeTableServer::new(NodeService(shared.clone()))), wk_rpc::ServeOptions::default());
            wk_rpc::serve_incoming(incoming.map(Ok), routes, options, stopped(stop.clone())).await
        };
        let (config, snapshot) = (shared.config.clone(), shared.snapshot.clone());
        let writers = move || logs::writers(&config, &snapshot.borrow());
        let keep =
            logs::keep(shared.config.logs_dir.clone(), shared.config.settings.supervisor.log_bytes.0, shared.counters.clone(), writers);
        let pings = notify::pings(watchdog, shared.commands.clone());
        let end = async move {
            // `pings` and `keep` never end by themselves. An error means that the engine is gone.
            tokio::select! {
                _ = &mut ended => stop_in.send_replace(true),
                () = pings => false,
                () = keep => false,
            };
        };
        let (control, table, (), ()) = tokio::join!(control, table, end, hub.run(events));
        for served in [control, table] {
            if let Err(err) = served {
                tracing::error!(err = &err as &dyn std::error::Error, "control socket failed");
            }
        }
    };
    std::thread::Builder::new().name("control".into()).spawn(move || executor.block_on(serve)).map_err(failed("start the control thread"))
}
