//! Builds the parts of the supervisor in this order, and runs them: folders and locks, takeover from an earlier
//! supervisor, sockets, control thread, engine.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::service::Routes;
use tower::ServiceExt as _;
use wk_config::Env;
use wk_ctl::installation;
use wk_os::error::error_chain;
use wk_proto::node::v1::node_table_server::NodeTableServer;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_server::SupervisorServer;
use wk_rpc::serve::ServeError;
use wk_telemetry::LogFormat;
use wk_topology::password::PasswordFile;
use wk_types::Exit;

use crate::check;
use crate::config::{Config, ConfigSource};
use crate::console::{Console, Output};
use crate::control::{AuthGuard, ControlService, ControlState, Forwarder, NodeService, identify_peers};
use crate::engine::control_sockets::{SocketKind, connections};
use crate::engine::watchdog::run_watchdog_pings;
use crate::engine::{Engine, EngineParts};
use crate::error::ServiceError;
use crate::limits::{COMMANDS_MAX, EVENTS_QUEUE_MAX, NOFILE_SOFT_LIMIT};
use crate::metrics::Counters;
use crate::node_dirs::{NodeDirs, NodeDirsError};
use crate::observe::events::{EventHub, Journal};
use crate::observe::logs;
use crate::os::cgroup::Cgroups;
use crate::os::{cpu, orphans, sys};
use crate::process_table::plan::StartEstimates;
use crate::process_table::{OpKind, ProcessTable, Request};
use crate::sandbox;
use crate::systemd::notify::{self, Notifier, PassedFds};
use crate::takeover::overrides::Overrides;
use crate::takeover::predecessor::{self, InitialState};
use crate::takeover::reexec::{self, InheritedResources, Invocation, ReexecContext};
use crate::takeover::{idle_supervisor, last_config};

/// Longest wait for the control thread to send its last messages.
const CONTROL_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Command line of `wksupervisor run`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// Where the configuration comes from.
    #[command(flatten)]
    pub source: ConfigSource,
    /// Replace a supervisor that still runs this node, if all its daemons are stopped
    #[arg(long)]
    pub replace: bool,
    /// Also print the new lines of all logs to standard output
    #[arg(long)]
    pub print_logs: bool,
    /// Descriptor that gets a copy of the output, then `exit CODE` when the start is over
    #[arg(long, value_name = "N", hide = true)]
    pub detach_notify_fd: Option<i32>,
}

fn io_error(context: impl Into<String>) -> impl FnOnce(io::Error) -> ServiceError {
    let context = context.into();
    move |source| ServiceError::Io { context, source }
}

/// Graph of the daemons in a configuration. Needs no running node.
pub fn graph(source: &ConfigSource, env: &Env) -> Result<pb::GraphReply, ServiceError> {
    Ok(graph_for_config(&Config::load(source, env)?))
}

/// Graph of a loaded configuration.
pub fn graph_for_config(config: &Config) -> pb::GraphReply {
    let table = ProcessTable::new(config.spec.clone(), config.slots.clone(), 1, 1);
    crate::control::graph(&config.spec, &table.views(Duration::ZERO))
}

/// Plan of a start with this configuration, with times from earlier starts.
pub fn plan(source: &ConfigSource, env: &Env) -> Result<pb::PlanReply, ServiceError> {
    let config = Config::load(source, env)?;
    let mut table = ProcessTable::new(config.spec.clone(), config.slots.clone(), 1, 1);
    table.preset_slots(&Overrides::open(&config).effective(&config.slots, &config.spec.pool_maxima));
    let request = Request::new(OpKind::Start, Vec::new());
    let starts = crate::observe::start_history::load(&config.start_history_path());
    Ok(crate::control::plan_response(table.plan(&request, &StartEstimates::from_history(&starts))))
}

/// Folders that the node writes. A script uses them to set their owner.
pub fn dirs(source: &ConfigSource, env: &Env) -> Result<String, ServiceError> {
    let config = Config::load(source, env)?;
    let plugin_dirs = config.plugin_dirs.iter().map(|(_, path)| path);
    let dirs = [&config.data_dir, &config.raft_dir, &config.logs_dir].into_iter().chain(plugin_dirs);
    Ok(dirs.map(|dir| dir.display().to_string()).collect::<Vec<_>>().join("\n"))
}

/// Writes the manual pages of a command and its subcommands.
pub fn write_man(command: clap::Command, dir: &Path) -> Result<Exit, ServiceError> {
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(command, dir))
        .map_err(io_error(dir.display().to_string()))?;
    Ok(Exit::Success)
}

/// Runs the supervisor to its end. Returns the exit code.
///
/// # Errors
/// The supervisor could not start. No daemon was started. If the output is JSON, the error is its last line instead.
pub fn run(options: Options, env: &Env) -> Result<Exit, ServiceError> {
    let reset = reset_inherited_state(&options, env);
    let format = LogFormat::from_name(env.get("WK_LOG_FORMAT"));
    let output = Arc::new(Output::new(io::stdout(), format, options.print_logs));
    let panic_output = output.clone();
    crate::panic::abort_on_panic(move |text| panic_output.finish(None, Some(text)));
    let result = reset.and_then(|()| run_node(&options, env, &output));
    let exit = result.as_ref().map_or_else(ServiceError::exit, |exit| *exit);
    output.finish(Some(exit), result.as_ref().err().map(|error| error_chain(error)));
    if output.is_json() { Ok(exit) } else { result }
}

/// Must run before the thread of the output starts, which inherits the signal mask and opens files.
fn reset_inherited_state(options: &Options, env: &Env) -> Result<(), ServiceError> {
    reexec::block_signals().map_err(io_error("block signals"))?;
    // In the background, it must not hold a lock or a pipe of its caller. After a reexec the descriptors are its own.
    let is_detaching = options.detach_notify_fd.is_some() && env.get(reexec::HANDOVER_FD_VAR).is_none();
    let is_kept = |fd| !is_detaching || Some(fd) == options.detach_notify_fd;
    sys::close_inherited_fds(is_kept).map_err(io_error("close inherited descriptors"))
}

fn run_node(options: &Options, env: &Env, output: &Arc<Output>) -> Result<Exit, ServiceError> {
    let mut passed_fds = PassedFds::from_env(env).map_err(io_error("descriptors passed by systemd"))?;
    let invocation = Invocation::current().map_err(io_error("find our own binary"))?;
    let handover = reexec::take_inherited(env, &mut passed_fds).map_err(io_error("state of the previous binary"))?;
    // After an exec, the caller that waited for the first start is gone.
    let notify_fd = if handover.is_none() { options.detach_notify_fd } else { None };
    let detach_pipe = notify_fd.map(sys::take_inherited_fd).transpose().map_err(io_error("--detach-notify-fd"))?;
    if detach_pipe.is_some() {
        // Leave the caller's terminal. This fails only if the caller has made this process a group leader already.
        rustix::process::setsid().ok();
    }
    let no_color = env.get("NO_COLOR").is_some_and(|v| !v.is_empty());
    let mut console = Console::new(output.clone(), no_color, detach_pipe.map(File::from));
    let prepared = prepare(options, env, handover, &mut passed_fds, &mut console);
    let (config, (node_dirs, initial_state), sockets, log) = prepared.inspect_err(|error| {
        console.write_to_detach_pipe(&error_chain(error));
        console.close_detach_pipe(error.exit().code());
    })?;
    if config.settings.needs_initial_password() {
        console.generate_password(PasswordFile::in_data_dir(&config.data_dir));
    }
    serve(
        Arc::new(config),
        node_dirs,
        initial_state,
        console,
        ProcessResources { env, passed_fds, invocation, sockets, log },
    )
    .inspect_err(|error| {
        // Standard error is the log by now. In the text format, the caller writes this line.
        if output.is_json() {
            writeln!(io::stderr(), "wksupervisor: {}", error_chain(error)).ok();
        }
    })
}

/// Checks whether this binary could replace a running supervisor, whose state is on standard input, with the present
/// configuration.
pub fn reexec_trial(env: &Env) -> Result<Exit, ServiceError> {
    cpu::check().map_err(ServiceError::Processor)?;
    reexec::run_trial(env).map_err(io_error("state of the running supervisor"))??;
    Ok(Exit::Success)
}

/// Resources of the supervisor that do not belong to its node.
struct ProcessResources<'a> {
    env: &'a Env,
    passed_fds: PassedFds,
    invocation: Invocation,
    /// Sockets for `wkctl` and for the daemons.
    sockets: [UnixListener; 2],
    /// New standard error.
    log: File,
}

/// Configuration; folders and the state left by a predecessor; sockets for `wkctl` and for the daemons; log file.
type PreparedNode = (Config, (NodeDirs, InitialState), [UnixListener; 2], File);

fn prepare(
    options: &Options,
    env: &Env,
    handover: Option<InheritedResources>,
    passed_fds: &mut PassedFds,
    console: &mut Console,
) -> Result<PreparedNode, ServiceError> {
    cpu::check().map_err(ServiceError::Processor)?;
    let config = match &handover {
        Some(handover) => handover.load_config(env)?,
        None => {
            let source = options.source.for_start(env).map_err(crate::config::LoadError::from)?;
            if options.source.file.is_none()
                && let Some(file) = &source.file
            {
                console.print_line(&format!("using the configuration file {}", file.display()));
            }
            last_config::load(&source, env)?
        }
    };
    let mut programs = Vec::new();
    let (node_dirs, sockets) = match handover {
        Some(handover) => {
            console.print_line(&format!(
                "supervisor {} continues with {} processes",
                env!("CARGO_PKG_VERSION"),
                handover.process_count()
            ));
            programs = handover.programs;
            (NodeDirs::from_inherited(&config.runtime_dir, &config.data_dir, handover.locks), Some(handover.sockets))
        }
        None => {
            // `wkctl start` gets the error at once.
            if options.detach_notify_fd.is_none() {
                crate::disk_wait::wait_until_writable(&config.data_dir, env, console);
            }
            (open_node_dirs(&config, options.replace, console)?, None)
        }
    };
    // A configuration that stands in for a refused one has not passed the gate.
    if config.refusal_reason.is_none()
        && let Err(warning) = config.record_protections()
    {
        console.print_line(&format!("warning: {warning}"));
    }
    console.follow_logs(&config.logs_dir);
    let log =
        logs::open_supervisor_log(&config).map_err(io_error(config.supervisor_log_path().display().to_string()))?;
    let mut initial_state = predecessor::recover_state(&config, &node_dirs, passed_fds, sockets.is_some())?;
    initial_state.inherited.programs = programs;
    if !initial_state.terminated.is_empty() {
        console.print_line(&format!("ended stray processes: {}", initial_state.terminated.join(", ")));
    }
    let sockets = match sockets {
        Some(sockets) => sockets,
        None => [bind_socket(SocketKind::Control, &config)?, bind_socket(SocketKind::NodeTable, &config)?],
    };
    Ok((config, (node_dirs, initial_state), sockets, log))
}

fn bind_socket(kind: SocketKind, config: &Config) -> Result<UnixListener, ServiceError> {
    kind.bind(config).map_err(io_error(kind.path(config).display().to_string()))
}

/// Opens the folders of a node that no other supervisor runs, and validates the configuration against them. With
/// `replace`, first ends a supervisor whose daemons are all stopped.
fn open_node_dirs(config: &Config, replace: bool, console: &mut Console) -> Result<NodeDirs, ServiceError> {
    raise_nofile();
    let try_open = || NodeDirs::open(&config.runtime_dir, &config.data_dir, &config.logs_dir);
    let node_dirs = match try_open() {
        Err(NodeDirsError::Locked { .. }) if replace && idle_supervisor::replace(&config.runtime_dir) => try_open()?,
        // The other supervisor has locked the data folder that was kept, and not the one that this start names.
        Err(error) if config.pending_keys.iter().any(|key| key == "rootDir" || key == "dataDir") => {
            return Err(error.for_other_data().into());
        }
        other => other?,
    };
    // With running daemons, the configuration has been validated, or replaced by theirs.
    if config.earlier_settings.is_empty() {
        check::validate(config, None)?;
    }
    if let Some(base) = config.runtime_dir.parent() {
        installation::clear_units_marker(base);
    }
    console.print_banner(config.settings.cluster.node_id, std::process::id(), &config.data_dir.display().to_string());
    for warning in &config.warnings {
        console.print_line(&format!("warning: {warning}"));
    }
    Ok(node_dirs)
}

fn raise_nofile() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(NOFILE_SOFT_LIMIT).min(NOFILE_SOFT_LIMIT);
    if limit.current.is_some_and(|c| c < wanted)
        && let Err(err) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: limit.maximum })
    {
        tracing::warn!(%err, wanted, "limit of descriptors not raised");
    }
}

fn serve(
    config: Arc<Config>,
    node_dirs: NodeDirs,
    initial_state: InitialState,
    console: Console,
    resources: ProcessResources<'_>,
) -> Result<Exit, ServiceError> {
    let ProcessResources { env, passed_fds, invocation, sockets: [control, node_socket], log } = resources;
    rustix::stdio::dup2_stderr(log).map_err(|e| io_error("log")(e.into()))?;
    let filter = env.get("WK_LOG").unwrap_or_else(|| config.settings.log_filter());
    let log_guard =
        wk_telemetry::init_logging(filter, LogFormat::Text).map_err(|e| io_error("log filter")(io::Error::other(e)))?;
    let reexec_context =
        ReexecContext { invocation, control: dup_socket(&control)?, node_table: dup_socket(&node_socket)? };
    let (commands_tx, commands) = mpsc::channel(COMMANDS_MAX);
    let (events_tx, events) = mpsc::channel(EVENTS_QUEUE_MAX);
    let counters = Arc::new(Counters::default());
    if config.settings.supervisor.sandbox && !sandbox::is_available() {
        tracing::warn!("no Landlock: daemons can write wherever their user can; `wksupervisor check` says more");
    }
    let journal = Journal::open(&config.settings.supervisor.journal, env, counters.clone())
        .map_err(io_error("a socket for the journal"))?;
    let hub = EventHub::open(&config.logs_dir, counters.clone()).with_journal(journal);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io_error("start the engine"))?;
    orphans::become_subreaper().map_err(io_error("become the parent of orphans"))?;
    let cgroups = Cgroups::open(&config.cgroup);
    let containment = match &cgroups {
        Ok(cgroups) => cgroups.describe(),
        Err(reason) => format!("process groups and orphans, no limits (cgroup: {reason})"),
    };
    tracing::info!(containment, "process containment");
    let parts = EngineParts {
        config: config.clone(),
        node_dirs,
        initial_state,
        commands,
        events: events_tx,
        counters: counters.clone(),
        console,
        notifier: Notifier::new(env),
        passed_fds,
        reexec_context,
        cgroups: cgroups.ok(),
    };
    let (engine, inherited) = Engine::new(parts);
    let (snapshot, node_table_rx) = engine.subscribe_state();
    let state = ControlState {
        containment,
        config: config.clone(),
        started_at: Instant::now(),
        exec_id: crate::engine::spawn::nonce().map_err(io_error("random number"))?,
        snapshot,
        node_table: node_table_rx,
        commands: commands_tx,
        counters,
        forwarder: Forwarder::new(&config.runtime_dir, hub.clone()),
        events: hub,
        sampler: Arc::default(),
    };
    let (shutdown_tx, shutdown_rx) = oneshot::channel();
    let thread =
        spawn_control_thread([control, node_socket], state, events, shutdown_rx, notify::watchdog_interval(env))?;
    let (code, node_dirs) = runtime.block_on(engine.run(inherited)).map_err(io_error("install signal handlers"))?;
    // The engine has ended, and with it every stream of the control thread. Give the thread a moment to send what is
    // queued.
    drop(shutdown_tx);
    let deadline = Instant::now() + CONTROL_FLUSH_TIMEOUT;
    while !thread.is_finished() && Instant::now() < deadline {
        std::thread::park_timeout(Duration::from_millis(5));
    }
    for path in [SocketKind::Control, SocketKind::NodeTable].map(|kind| kind.path(&config)) {
        if let Err(err) = fs::remove_file(&path) {
            tracing::warn!(%err, path = %path.display(), "socket not removed");
        }
    }
    drop((log_guard, node_dirs));
    Ok(code)
}

fn dup_socket(socket: &UnixListener) -> Result<OwnedFd, ServiceError> {
    socket.as_fd().try_clone_to_owned().map_err(io_error("copy a socket"))
}

fn spawn_control_thread(
    [control, node_socket]: [UnixListener; 2],
    state: ControlState,
    events: mpsc::Receiver<pb::Event>,
    mut shutdown_rx: oneshot::Receiver<()>,
    watchdog: Option<Duration>,
) -> Result<JoinHandle<()>, ServiceError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(io_error("start the control thread"))?;
    let serve = async move {
        let (stop_tx, stop) = watch::channel(false);
        let hub = state.events.clone();
        let inner = SupervisorServer::new(ControlService(state.clone()));
        let policy = Arc::new(state.config.access_policy.clone());
        let service = AuthGuard::new(inner, policy.clone(), hub.clone(), state.snapshot.clone());
        let forwarder = AuthGuard::new(state.forwarder.clone(), policy, hub.clone(), state.snapshot.clone());
        let incoming = |kind, listener| connections(kind, listener, state.config.clone(), state.commands.clone());
        let mut snapshot_rx = state.snapshot.clone();
        let control = async {
            // Wait for the first snapshot. Until then the engine does not know the daemons of an earlier supervisor, so
            // their calls would be refused.
            drop(snapshot_rx.changed().await);
            let incoming = incoming(SocketKind::Control, control).map_err(ServeError::Listener)?;
            let forwarder = forwarder.map_request(|request: http::Request<_>| request.map(Body::new));
            let routes = Routes::new(service).into_axum_router().fallback_service(forwarder).into();
            let options = wk_rpc::ServeOptions::default();
            wk_rpc::serve_incoming(identify_peers(incoming), routes, options, stopped(stop.clone())).await
        };
        let node_table = async {
            let incoming = incoming(SocketKind::NodeTable, node_socket).map_err(ServeError::Listener)?;
            let routes = Routes::new(NodeTableServer::new(NodeService(state.clone())));
            let options = wk_rpc::ServeOptions::default();
            wk_rpc::serve_incoming(incoming.map(Ok), routes, options, stopped(stop.clone())).await
        };
        let config = state.config.clone();
        let snapshot = state.snapshot.clone();
        let writers = move || logs::writers(&config, &snapshot.borrow());
        let log_task = logs::maintain(
            state.config.logs_dir.clone(),
            state.config.settings.supervisor.log_bytes.0,
            state.counters.clone(),
            writers,
        );
        let pings = run_watchdog_pings(watchdog, state.commands.clone());
        let background = async move {
            // `pings` and `log_task` never end by themselves. An error means that the engine is gone.
            tokio::select! {
                _ = &mut shutdown_rx => stop_tx.send_replace(true),
                () = pings => false,
                () = log_task => false,
            };
        };
        let (control, node_table, (), ()) = tokio::join!(control, node_table, background, hub.run(events));
        for served in [control, node_table] {
            if let Err(err) = served {
                tracing::error!(err = &err as &dyn std::error::Error, "control socket failed");
            }
        }
    };
    std::thread::Builder::new()
        .name("control".into())
        .spawn(move || runtime.block_on(serve))
        .map_err(io_error("start the control thread"))
}

/// Waits for the request to stop.
async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error means that the sender is gone, which is also a request to stop.
    drop(stop.wait_for(|s| *s).await);
}
